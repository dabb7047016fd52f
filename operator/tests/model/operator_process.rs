//! The operator process: its Lease, its check of the CRD, and its shutdown.

use std::time::Duration;

use crds::{EtcdCluster, manifests};
use kube::{Client, CustomResourceExt};
use operator::{
    Error, kind as crd_check,
    lease::{Candidate, LEASE_DURATION, LeaseDeadline},
    reconcile::{Context, PassOutcome},
    telemetry::Telemetry,
};
use serde_json::json;

use crate::model::{
    CLUSTER_NAME,
    api::ModelApi,
    operator_settings,
    scenario::{Action, spec_with_replicas},
    simulation::{Simulation, paused_clock_runtime},
    world::{CLUSTER_SCOPED, NAMESPACE, World, members::ModelEtcd},
};

#[test]
fn second_operator_waits_for_the_lease() {
    paused_clock_runtime().block_on(async {
        let world = World::new();
        let candidate = |identity: &str| {
            let client = Client::new(ModelApi(world.clone()), NAMESPACE);
            // The fence allows writes only while its candidate holds the Lease.
            let fence = LeaseDeadline::expired();
            (
                Candidate::new(client, NAMESPACE, "lease", identity, fence.clone()),
                fence,
            )
        };

        let (mut first, first_fence) = candidate("first");
        let (mut second, second_fence) = candidate("second");
        assert!(first_fence.remaining().is_err());
        first.acquire().await.unwrap();

        // While the first candidate renews the Lease, the second cannot acquire it.
        tokio::select! {
            lost = first.keep_renewing() => panic!("{lost}"),
            acquired = second.acquire() => panic!("two hold it: {acquired:?}"),
            () = tokio::time::sleep(Duration::from_secs(120)) => {}
        }
        assert!(first_fence.remaining().is_ok() && second_fence.remaining().is_err());

        // The first candidate stops renewing. By the time the second acquires the Lease, the first may no longer write.
        second.acquire().await.unwrap();
        assert!(first_fence.remaining().is_err() && second_fence.remaining().is_ok());
        assert!(matches!(first.keep_renewing().await, Error::LeaseLost));

        // A released Lease can be acquired at once.
        second.release().await;
        assert!(second_fence.remaining().is_err());
        let (mut third, _) = candidate("third");
        let started_at = tokio::time::Instant::now();
        third.acquire().await.unwrap();
        assert!(started_at.elapsed() < LEASE_DURATION);
    });
}

/// An established CRD with this schema number, as a chart installs it.
pub fn established_crd(schema: u32) -> serde_json::Value {
    let mut crd = serde_json::to_value(EtcdCluster::crd()).unwrap();
    crd["metadata"]["annotations"] = json!({ manifests::SCHEMA_ANNOTATION: schema.to_string() });
    crd["status"] = json!({ "conditions": [{
        "type": "Established", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z",
        "reason": "", "message": "",
    }] });
    crd
}

#[test]
fn missing_crd_is_awaited_and_outdated_crd_is_refused() {
    paused_clock_runtime().block_on(async {
        let world = World::new();
        let client = Client::new(ModelApi(world.clone()), NAMESPACE);
        let install_crd = |crd: serde_json::Value| {
            let mut world = world.lock();
            let plural = "customresourcedefinitions";
            let name = planner::names::CRD;
            if world.store.get(plural, CLUSTER_SCOPED, name).is_none() {
                world.store.create(plural, CLUSTER_SCOPED, crd);
            } else {
                world
                    .store
                    .change(plural, CLUSTER_SCOPED, name, |stored| *stored = crd);
            }
        };

        // The wait times out if the CRD never appears.
        assert!(matches!(
            crd_check::wait(&client).await,
            Err(Error::MissingCrd)
        ));

        // The CRD is created during the wait, and becomes established later.
        let mut not_established = established_crd(manifests::SCHEMA);
        not_established["status"] = json!({});
        let install_later = async {
            tokio::time::sleep(Duration::from_secs(10)).await;
            install_crd(not_established);
            tokio::time::sleep(Duration::from_secs(10)).await;
            install_crd(established_crd(manifests::SCHEMA));
        };
        let (result, ()) = tokio::join!(crd_check::wait(&client), install_later);
        result.unwrap();
        crd_check::check(&client).await.unwrap();

        // A newer CRD has all the fields that the operator needs, so it is never reported as outdated.
        install_crd(established_crd(manifests::SCHEMA + 1));
        crd_check::check(&client).await.unwrap();
        tokio::select! {
            error = crd_check::wait_until_outdated(&client) => panic!("{error}"),
            () = tokio::time::sleep(Duration::from_secs(600)) => {}
        }

        // A CRD with an older schema, or with none, is refused at any time.
        let mut without_schema = established_crd(0);
        without_schema["metadata"]["annotations"] = json!({});
        for old_crd in [established_crd(0), without_schema] {
            install_crd(established_crd(manifests::SCHEMA));
            crd_check::check(&client).await.unwrap();
            install_crd(old_crd);
            for error in [
                crd_check::wait(&client).await.unwrap_err(),
                crd_check::check(&client).await.unwrap_err(),
                crd_check::wait_until_outdated(&client).await,
            ] {
                assert!(matches!(error, Error::OutdatedCrd { found: 0 }), "{error}");
                assert!(error.to_string().contains("Upgrade the CRD first"));
            }
        }
    });
}

#[test]
fn expired_lease_blocks_all_writes() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.apply(&Action::CreateCluster(spec_with_replicas(1)));
        // This operator holds the Lease for five seconds, and does not renew it.
        let fence = LeaseDeadline::valid_for(Duration::from_secs(5));
        let client = Client::new(ModelApi(sim.world.clone()), NAMESPACE);
        let etcd = ModelEtcd::new(&sim.world);
        sim.operator = Context::new(
            client,
            etcd,
            operator_settings(),
            fence,
            Telemetry::new(),
            "model",
        );

        for _ in 0..4 {
            sim.reconcile().await;
        }
        let writes = sim.world.lock().writes;
        assert!(writes > 0);

        // The Lease expires.
        tokio::time::sleep(Duration::from_secs(6)).await;
        for _ in 0..4 {
            let result = sim.operator.run_pass(NAMESPACE, CLUSTER_NAME).await;
            assert!(matches!(result, Err(Error::LeaseLost)), "{result:?}");
        }
        assert_eq!(sim.world.lock().writes, writes);
    });
}

#[test]
fn shutdown_starts_no_new_pass() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.apply(&Action::CreateCluster(spec_with_replicas(1)));
        sim.reconcile().await;
        let log_length = sim.world.lock().log.len();
        assert!(log_length > 0);
        sim.operator.begin_shutdown();
        let outcome = sim.operator.reconcile(NAMESPACE, CLUSTER_NAME).await;
        assert_eq!(outcome.unwrap(), PassOutcome::Waiting);
        assert_eq!(sim.world.lock().log.len(), log_length);
    });
}
