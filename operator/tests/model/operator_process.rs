//! The operator process: its Lease, its check of the CRD, and its shutdown.

use std::time::Duration;

use crds::{EtcdCluster, manifests};
use kube::{Client, CustomResourceExt};
use operator::{
    Error, kind,
    lease::{Candidate, Fence, LENGTH},
    reconcile::{Context, PassOutcome},
    telemetry::Telemetry,
};
use planner::plan::plan;
use serde_json::json;

use crate::model::{
    CLUSTER_NAME,
    api::ModelApi,
    operator_settings,
    scenario::{Action, cluster_spec},
    simulation::{Simulation, runtime},
    world::{NAMESPACE, World, members::ModelEtcd},
};

#[test]
fn second_operator_waits_for_the_lease() {
    runtime().block_on(async {
        let world = World::new();
        let candidate = |identity: &str| {
            let client = Client::new(ModelApi(world.clone()), NAMESPACE);
            let fence = Fence::closed();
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

        // The first hangs. When the second acquires the Lease, the first is fenced.
        second.acquire().await.unwrap();
        assert!(first_fence.remaining().is_err() && second_fence.remaining().is_ok());
        assert!(matches!(first.keep_renewing().await, Error::LeaseLost));

        // A released Lease can be acquired at once.
        second.release().await;
        assert!(second_fence.remaining().is_err());
        let (mut third, _) = candidate("third");
        let started_at = tokio::time::Instant::now();
        third.acquire().await.unwrap();
        assert!(started_at.elapsed() < LENGTH);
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
fn missing_crd_is_awaited_and_older_refused() {
    runtime().block_on(async {
        let world = World::new();
        let client = Client::new(ModelApi(world.clone()), NAMESPACE);
        let install_crd = |crd: serde_json::Value| {
            let mut world = world.lock();
            let plural = "customresourcedefinitions";
            let name = planner::names::CRD;
            if world.store.get(plural, "", name).is_none() {
                world.store.create(plural, "", crd);
            } else {
                world.store.change(plural, "", name, |stored| *stored = crd);
            }
        };

        assert!(matches!(kind::wait(&client).await, Err(Error::NoKind)));

        // The CRD is created during the wait, and becomes established later.
        let mut not_established = established_crd(manifests::SCHEMA);
        not_established["status"] = json!({});
        let install_later = async {
            tokio::time::sleep(Duration::from_secs(10)).await;
            install_crd(not_established);
            tokio::time::sleep(Duration::from_secs(10)).await;
            install_crd(established_crd(manifests::SCHEMA));
        };
        let (result, ()) = tokio::join!(kind::wait(&client), install_later);
        result.unwrap();
        kind::check(&client).await.unwrap();

        // A newer CRD has all the fields that the operator needs.
        install_crd(established_crd(manifests::SCHEMA + 1));
        kind::check(&client).await.unwrap();
        tokio::select! {
            error = kind::wait_until_outdated(&client) => panic!("{error}"),
            () = tokio::time::sleep(Duration::from_secs(600)) => {}
        }

        // A CRD with an older schema, or with none, is refused at any time.
        let mut without_schema = established_crd(0);
        without_schema["metadata"]["annotations"] = json!({});
        for old_crd in [established_crd(0), without_schema] {
            install_crd(established_crd(manifests::SCHEMA));
            kind::check(&client).await.unwrap();
            install_crd(old_crd);
            for error in [
                kind::wait(&client).await.unwrap_err(),
                kind::check(&client).await.unwrap_err(),
                kind::wait_until_outdated(&client).await,
            ] {
                assert!(matches!(error, Error::OldKind { found: 0 }), "{error}");
                assert!(error.to_string().contains("Upgrade the CRD first"));
            }
        }
    });
}

#[test]
fn expired_lease_blocks_all_writes() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.apply(&Action::CreateCluster(cluster_spec(1)));
        let fence = Fence::open_for(Duration::from_secs(5));
        let client = Client::new(ModelApi(sim.world.clone()), NAMESPACE);
        let etcd = ModelEtcd::new(&sim.world);
        sim.context = Context::new(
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
            let result = sim.context.run_pass(NAMESPACE, CLUSTER_NAME).await;
            assert!(matches!(result, Err(Error::LeaseLost)), "{result:?}");
        }
        assert_eq!(sim.world.lock().writes, writes);
    });
}

#[test]
fn shutdown_starts_no_new_pass() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.apply(&Action::CreateCluster(cluster_spec(1)));
        sim.reconcile().await;
        let log_length = sim.world.lock().log.len();
        assert!(log_length > 0);
        sim.context.begin_shutdown();
        let outcome = sim.context.reconcile(NAMESPACE, CLUSTER_NAME).await;
        assert_eq!(outcome.unwrap(), PassOutcome::Waiting);
        assert_eq!(sim.world.lock().log.len(), log_length);
    });
}
