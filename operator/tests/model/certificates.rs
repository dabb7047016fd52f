//! Certificates that the operator issues.

mod external;
mod tls;

use std::collections::BTreeSet;

use contract::clients::Client;
use crds::{
    EtcdClusterSpec,
    status::{AuthorityStatus, Rotation, condition},
};
use k8s_openapi::{
    ByteString,
    api::core::v1::{ConfigMap, Secret},
};
use planner::{
    names::{CLIENTS_TRUST, LEAKED_CA, Side},
    pki::Certificate,
    plan::plan,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::model::{
    CLUSTER_NAME,
    faults::{FaultPoints, assert_survives_faults},
    scenario::{
        Action, Expect, PASSES_IN_5_MINUTES, PASSES_TO_CLEAR_ALARM, PASSES_TO_FINISH_OPERATION,
        PASSES_TO_MAKE_PROGRESS, PASSES_TO_REACT, PASSES_TO_RENEW_CERTIFICATES,
        PASSES_TO_REPLACE_EACH_CA, PASSES_TO_ROTATE_CA, PASSES_TO_STAY_STABLE, ScenarioStep,
        SpecEdit, spec_with_replicas,
    },
    simulation::{Planner, Simulation, paused_clock_runtime, run_scenario, try_run_with_planner},
    world::{
        World,
        certificates::{DAYS_UNTIL_RENEWAL, certificate_names, secret_file},
    },
};

/// A spec that leaves TLS unset, which enables it.
pub fn tls_spec_with_replicas(replicas: i32) -> Box<EtcdClusterSpec> {
    let mut spec = spec_with_replicas(replicas);
    spec.tls.enabled = None;
    spec
}

pub fn create_tls_cluster_with_replicas(replicas: i32) -> ScenarioStep {
    Action::CreateCluster(tls_spec_with_replicas(replicas)).then_wait_for(Expect::Ready)
}

/// The names of the CAs that currently sign client and peer certificates.
#[derive(Debug, PartialEq)]
struct SigningCaNames {
    client: String,
    peer: String,
}

fn signing_ca_names(sim: &Simulation) -> SigningCaNames {
    let world = sim.world.lock();
    let [client, peer] = [Side::Client, Side::Peer].map(|side| {
        let secret: Secret = world
            .read("secrets", &format!("{CLUSTER_NAME}-{}-ca", side.name()))
            .unwrap();
        certificate_names(&secret_file(&secret, "tls.crt"))
            .pop_first()
            .unwrap()
    });
    SigningCaNames { client, peer }
}

/// The number of CAs that members trust.
#[derive(Debug, PartialEq)]
struct TrustedCaCounts {
    client: usize,
    peer: usize,
}

const ONE_CA_EACH: TrustedCaCounts = TrustedCaCounts { client: 1, peer: 1 };
const OLD_AND_NEW_CLIENT_CA: TrustedCaCounts = TrustedCaCounts { client: 2, peer: 1 };

fn trusted_ca_counts(sim: &Simulation) -> TrustedCaCounts {
    let world = sim.world.lock();
    let config_map: ConfigMap = world
        .read("configmaps", &format!("{CLUSTER_NAME}-trust"))
        .unwrap();
    let bundles = config_map.data.unwrap();
    let count = |side: Side| certificate_names(&bundles[side.bundle_file()]).len();
    TrustedCaCounts {
        client: count(Side::Client),
        peer: count(Side::Peer),
    }
}

#[test]
fn a_cluster_with_tls_is_created() {
    assert_survives_faults(
        "create 1 with TLS",
        &vec![create_tls_cluster_with_replicas(1)],
        FaultPoints::every_write_after_steps(0),
    );
    assert_survives_faults(
        "create 3 with TLS",
        &vec![create_tls_cluster_with_replicas(3)],
        FaultPoints::sampled_after_steps(0),
    );
}

#[test]
fn tls_cluster_scales_and_recovers_objects() {
    let scenario = vec![
        create_tls_cluster_with_replicas(3),
        Action::ScaleTo(5).then_wait_for(Expect::Ready),
        Action::ScaleTo(1).then_wait_for(Expect::Ready),
        Action::DeleteAllPods.then_wait_for(Expect::Ready),
        Action::WipeStatus.then_wait_for(Expect::Ready),
        Action::DeleteStatefulSet("db-0").then_wait_for(Expect::Ready),
    ];
    assert_survives_faults("TLS", &scenario, FaultPoints::sampled_after_steps(1));
}

/// A ResourceQuota may refuse one more Secret, and an admission policy may refuse a deletion.
#[test]
fn alarm_is_handled_while_member_secret_is_refused() {
    let refuse_secrets: fn(&mut World) =
        |world| world.refusal_predicate = Some(|resource, _| resource == "secrets");
    for (initial_replicas, target_replicas) in [(3, 5), (5, 3)] {
        let scenario = vec![
            create_tls_cluster_with_replicas(initial_replicas),
            Action::ChangeWorld(refuse_secrets).then_continue(),
            Action::ScaleTo(target_replicas).then_wait_for(Expect::Stalled("RequestRefused")),
            Action::ChangeWorld(World::fill_quota_with_old_revisions).then_continue(),
            Action::ReconcileTimes(PASSES_TO_CLEAR_ALARM)
                .then_wait_for(Expect::Stalled("RequestRefused")),
        ];
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.run_steps(&scenario).await;
            sim.assert_no_alarms();
            // New members cannot start without their Secrets, but removed members have already left etcd.
            assert_eq!(sim.world.lock().voters_and_learners(), (3, 0));
            // Scaling completes once the API server accepts Secrets again.
            sim.world.lock().refusal_predicate = None;
            sim.run_steps(&vec![
                Action::ReconcileTimes(2).then_wait_for(Expect::Ready),
            ])
            .await;
        });
    }
}

/// An alarm must be disarmed even while the renewal of certificates is refused.
#[test]
fn alarm_is_handled_while_renewal_is_refused() {
    let refuse_renewal_and_raise_nospace: fn(&mut World) = |world| {
        world.refusal_predicate = Some(|resource, _| resource == "secrets");
        world.skip_days(DAYS_UNTIL_RENEWAL);
        world.fill_quota_with_old_revisions();
    };
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![
            create_tls_cluster_with_replicas(3),
            Action::ChangeWorld(refuse_renewal_and_raise_nospace).then_continue(),
            Action::ReconcileTimes(PASSES_TO_CLEAR_ALARM)
                .then_wait_for(Expect::Stalled("RequestRefused")),
        ])
        .await;
        sim.assert_no_alarms();
        sim.world.lock().refusal_predicate = None;
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_TO_RENEW_CERTIFICATES).then_wait_for(Expect::Ready),
        ])
        .await;
        sim.world.lock().assert_certificates_are_fresh();
    });
}

/// The API server refuses changes of one member's Secret, for example because a user made it immutable.
#[test]
fn refused_renewal_affects_only_that_member() {
    let refuse_renewal_of_db_0: fn(&mut World) = |world| {
        let is_secret_of_db_0 = |resource: &str, body: &Value| {
            let file = ByteString::deserialize(&body["data"]["server.crt"]).unwrap_or_default();
            let pem = String::from_utf8(file.0).unwrap();
            resource == "secrets" && certificate_names(&pem).contains("db-0")
        };
        world.refusal_predicate = Some(is_secret_of_db_0);
        world.skip_days(DAYS_UNTIL_RENEWAL);
    };
    let scenario = vec![
        create_tls_cluster_with_replicas(3),
        Action::ChangeWorld(refuse_renewal_of_db_0).then_continue(),
        Action::ReconcileTimes(PASSES_TO_RENEW_CERTIFICATES)
            .then_wait_for(Expect::Stalled("RequestRefused")),
    ];
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&scenario).await;
        let world = sim.world.lock();
        let now = world.now();
        let mounted = world.mounted_certificates();
        let overdue = mounted
            .filter(|mounted| {
                mounted
                    .leaves
                    .values()
                    .any(|leaf| leaf.renewal_time() <= now)
            })
            .map(|mounted| mounted.leaves[&Side::Client].name.clone());
        assert_eq!(overdue.collect::<Vec<String>>(), ["db-0"]);
    });
    assert_survives_faults(
        "one cannot be renewed",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

/// Advances the clock by a week, the default `bundleGrace`: the time that clients get to load a new CA.
const SKIP_GRACE_PERIOD: Action = Action::ChangeWorld(|world| world.skip_days(7));

/// The names of the CAs that issued the certificates that members present to clients.
fn cas_presented_to_clients(sim: &Simulation) -> BTreeSet<String> {
    let world = sim.world.lock();
    let mounted = world.mounted_certificates();
    mounted
        .map(|mounted| mounted.leaves[&Side::Client].issuer.clone())
        .collect()
}

/// The status of the client CA.
fn client_ca(sim: &Simulation) -> AuthorityStatus {
    let status = sim.status();
    status.tls.unwrap().client_ca.unwrap()
}

/// Annotates the cluster with the name of a CA.
fn annotate_with_ca(sim: &Simulation, key: &str, ca: &str) {
    let annotate = |object: &mut Value| object["metadata"]["annotations"][key] = json!(ca);
    let mut world = sim.world.lock();
    world.edit_cluster(annotate);
}

/// The new peer CA replaces the old one when all members trust it. A client might read `ca.crt` only at its start, so
/// until the grace period ends, existing and new members present certificates of the old client CA.
#[test]
fn ca_rotation_waits_for_client_bundle_grace() {
    let scenario = vec![
        create_tls_cluster_with_replicas(3),
        Action::AnnotateRotateCa("any-token").then_continue(),
        Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(Expect::Ready),
        Action::ScaleTo(5).then_wait_for(Expect::Ready),
        SKIP_GRACE_PERIOD.then_continue(),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        SKIP_GRACE_PERIOD.then_continue(),
        Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_wait_for(Expect::Ready),
    ];

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let (creation, rotation_start) = (&scenario[..1], &scenario[1..4]);
        let (first_week, second_week) = (&scenario[4..6], &scenario[6..]);
        sim.run_steps(&creation.to_vec()).await;
        let before = signing_ca_names(&sim);
        assert_eq!(trusted_ca_counts(&sim), ONE_CA_EACH);

        // The rotation begins, and two members join. The peer CA is replaced. The new client CA is trusted, but does
        // not sign yet.
        let started_at = sim.world.lock().now();
        sim.run_steps(&rotation_start.to_vec()).await;
        let during = signing_ca_names(&sim);
        assert!(before.client == during.client && before.peer != during.peer);
        assert_eq!(
            trusted_ca_counts(&sim),
            OLD_AND_NEW_CLIENT_CA,
            "{}",
            sim.failure_report("the wrong CAs are trusted")
        );
        assert_eq!(cas_presented_to_clients(&sim), [before.client].into());

        // The status reports what the rotation waits for, and until when.
        let ca_status = client_ca(&sim);
        let until = ca_status.waits_for_clients_until.unwrap().0;
        let seconds_beyond_a_week = until.duration_since(started_at).as_secs() - 7 * 24 * 3600;
        assert!((0..300).contains(&seconds_beyond_a_week), "{until}");
        assert_eq!(ca_status.rotation, Some(Rotation::Announcing));
        let condition = sim.world.lock().condition(condition::TLS_READY);
        assert_eq!(
            (&*condition.status, &*condition.reason),
            ("True", "CARotation")
        );
        for expected in [until.to_string(), ca_status.next.clone().unwrap()] {
            assert!(
                condition.message.contains(&expected),
                "{}",
                condition.message
            );
        }

        // After a week the new client CA signs.
        sim.run_steps(&first_week.to_vec()).await;
        let after = signing_ca_names(&sim);
        assert_eq!(Some(&after.client), ca_status.next.as_ref());
        assert_eq!(
            cas_presented_to_clients(&sim),
            [after.client.clone()].into()
        );
        // Clients may still have certificates of the old CA.
        assert_eq!(trusted_ca_counts(&sim), OLD_AND_NEW_CLIENT_CA);
        assert_eq!(client_ca(&sim).waits_for_clients_until, None);

        // After another week the old client CA is no longer trusted.
        sim.run_steps(&second_week.to_vec()).await;
        assert_eq!(
            (signing_ca_names(&sim), trusted_ca_counts(&sim)),
            (after, ONE_CA_EACH)
        );
    });
    assert_survives_faults("CAs change", &scenario, FaultPoints::sampled_after_steps(1));
}

#[test]
fn ca_rotation_reports_outdated_clients() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_tls_cluster_with_replicas(1)])
            .await;
        let old_ca = client_ca(&sim).name;
        assert_eq!(client_ca(&sim).outdated_clients, None);
        sim.run_steps(&vec![
            Action::AnnotateRotateCa("any-token").then_continue(),
            Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION).then_wait_for(Expect::Ready),
        ])
        .await;
        let message = |sim: &Simulation| sim.world.lock().condition(condition::TLS_READY).message;
        // Until `connected_clients` is set, servers do not report their clients. That must not be read as "no clients".
        assert!(message(&sim).contains("The clients of db-0 are not known"));

        let client = |ca: &str, address: &str| Client {
            ca: ca.into(),
            name: "shop".into(),
            address: address.into(),
        };
        // Of two connected clients, the one with a certificate of the old CA is reported at both stages.
        let new_ca = client_ca(&sim).next.unwrap();
        let connected = vec![client(&old_ca, "10.0.0.1"), client(&new_ca, "10.0.0.2")];
        sim.world.lock().connected_clients = Some(connected);
        for (wait, stage) in [
            (Action::ReconcileTimes(1), Rotation::Announcing),
            (SKIP_GRACE_PERIOD, Rotation::Retiring),
        ] {
            sim.run_steps(&vec![
                wait.then_continue(),
                Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(Expect::Ready),
            ])
            .await;
            let ca = client_ca(&sim);
            let outdated = ca.outdated_clients.unwrap();
            assert_eq!((ca.rotation, outdated.count), (Some(stage), 1));
            assert_eq!(outdated.names, ["shop at 10.0.0.1"]);
            assert!(outdated.unchecked_members.is_empty());
            assert!(
                message(&sim).contains("shop at 10.0.0.1"),
                "{}",
                message(&sim)
            );
        }

        // Clients that come and go in each pass do not keep the rotation from ending.
        sim.apply(&SKIP_GRACE_PERIOD);
        for host_number in 0..30 {
            sim.world.lock().connected_clients =
                Some(vec![client(&old_ca, &format!("10.0.1.{host_number}"))]);
            sim.reconcile().await;
        }
        let ca = client_ca(&sim);
        assert_eq!((ca.rotation, ca.outdated_clients), (None, None));
    });
}

#[test]
fn annotation_or_zero_grace_ends_wait_for_clients() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![
            create_tls_cluster_with_replicas(3),
            Action::AnnotateRotateCa("any-token").then_continue(),
            Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(Expect::Ready),
        ])
        .await;
        let before = signing_ca_names(&sim);
        let next = client_ca(&sim).next.unwrap();

        // The name of a CA from an earlier rotation does not end the wait.
        annotate_with_ca(&sim, CLIENTS_TRUST, &before.client);
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(signing_ca_names(&sim).client, before.client);

        // Adding the next CA to the annotation confirms that clients trust it, so it begins to sign certificates.
        annotate_with_ca(&sim, CLIENTS_TRUST, &format!("{}, {next}", before.client));
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(cas_presented_to_clients(&sim), [next.clone()].into());
        assert_eq!(
            signing_ca_names(&sim),
            SigningCaNames {
                client: next,
                ..before
            }
        );
        // Clients that trust the new CA may still have certificates of the old one.
        assert_eq!(trusted_ca_counts(&sim), OLD_AND_NEW_CLIENT_CA);
    });

    // With a grace period of zero, the rotation completes without any wait for clients.
    let no_grace: SpecEdit = |spec| spec.tls.client.bundle_grace = "0s".into();
    let scenario = vec![
        create_tls_cluster_with_replicas(3),
        Action::EditSpec(no_grace).then_wait_for(Expect::Ready),
        Action::AnnotateRotateCa("any-token").then_continue(),
        // Enough passes for all stages, including the removal of the old CAs.
        Action::ReconcileTimes(160).then_wait_for(Expect::Ready),
    ];
    let sim = run_scenario(&scenario);
    assert_eq!(trusted_ca_counts(&sim), ONE_CA_EACH);
    assert_eq!(client_ca(&sim).rotation, None);
}

/// If the leak happens during a rotation, the next CA has leaked too, because its key is in the same Secret.
#[test]
fn leaked_ca_is_replaced_at_once() {
    // (the side whose CA leaks, whether a rotation is in progress)
    for (side, is_rotating) in [
        (Side::Client, false),
        (Side::Peer, false),
        (Side::Client, true),
    ] {
        let leaked_and_other = |cas: SigningCaNames| match side {
            Side::Client => (cas.client, cas.peer),
            Side::Peer => (cas.peer, cas.client),
        };
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.run_steps(&vec![create_tls_cluster_with_replicas(3)])
                .await;
            let (mut leaked, other_before) = leaked_and_other(signing_ca_names(&sim));
            if is_rotating {
                sim.run_steps(&vec![
                    Action::AnnotateRotateCa("any-token").then_continue(),
                    Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Ready),
                ])
                .await;
                // The next CA leaks too. The annotation takes a comma-separated list.
                leaked += &format!(",{}", client_ca(&sim).next.unwrap());
            }

            sim.world.lock().ca_history.extra_cas_allowed += 1;
            annotate_with_ca(&sim, LEAKED_CA, &leaked);
            sim.run_steps(&vec![
                Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(Expect::Ready),
            ])
            .await;
            assert_eq!(
                trusted_ca_counts(&sim),
                ONE_CA_EACH,
                "{}",
                sim.failure_report("a leaked CA is trusted")
            );
            let after = signing_ca_names(&sim);
            let (replacement, other_after) = leaked_and_other(signing_ca_names(&sim));
            assert!(!leaked.contains(&replacement));
            // The CA of the other side changes only if a rotation was in progress.
            assert_eq!(other_before == other_after, !is_rotating);

            // The annotation now names no current CA, so it has no further effect.
            sim.run_steps(&vec![
                Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(Expect::Ready),
            ])
            .await;
            assert_eq!(signing_ca_names(&sim), after);
        });
    }
}

/// A planner that does not wait for clients: the new CA signs five minutes after its creation.
const PLANNER_IGNORING_CLIENTS: Planner = |observed| {
    let mut observed = observed.clone();
    // Pretend that a user has confirmed that clients trust the newest client CA.
    let client_ca = observed.pki.client.iter();
    let newest_ca = client_ca.filter_map(|ca| ca.next.as_ref().or(ca.current.as_ref()));
    observed.pki.clients_trust = newest_ca.map(|ca| ca.certificate.name.clone()).collect();
    plan(&observed)
};

/// The model must detect an operator that locks clients out.
#[test]
fn planner_that_ignores_clients_is_caught() {
    let scenario = vec![
        create_tls_cluster_with_replicas(3),
        Action::AnnotateRotateCa("any-token").then_continue(),
        Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(Expect::Ready),
    ];
    let report = try_run_with_planner(&scenario, PLANNER_IGNORING_CLIENTS)
        .err()
        .unwrap();
    assert!(report.contains("and clients know"), "{report}");
}

/// An admission policy refuses changes of the client Secret, so clients never get the new CA. If it signed the members'
/// certificates, clients would trust no member.
#[test]
fn unpublished_ca_signs_nothing() {
    let refuse_client_secret: fn(&mut World) = |world| {
        let is_client_secret = |resource: &str, body: &Value| {
            resource == "secrets" && body["data"]["ca.crt"].is_string()
        };
        world.refusal_predicate = Some(is_client_secret);
    };
    for trigger in [
        Action::AnnotateRotateCa("any-token"),
        Action::DeleteSecret("db-client-ca"),
    ] {
        let scenario = vec![
            create_tls_cluster_with_replicas(3),
            Action::ChangeWorld(refuse_client_secret).then_continue(),
            trigger.then_continue(),
            Action::ReconcileTimes(PASSES_TO_REPLACE_EACH_CA)
                .then_wait_for(Expect::Stalled("RequestRefused")),
            SKIP_GRACE_PERIOD.then_continue(),
            Action::ReconcileTimes(PASSES_TO_REACT)
                .then_wait_for(Expect::Stalled("RequestRefused")),
            Action::ChangeWorld(|world| world.refusal_predicate = None).then_continue(),
            Action::ReconcileTimes(PASSES_TO_REPLACE_EACH_CA).then_wait_for(Expect::Ready),
            SKIP_GRACE_PERIOD.then_continue(),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ];

        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.run_steps(&scenario[..1].to_vec()).await;
            let before = signing_ca_names(&sim);
            sim.run_steps(&scenario[1..].to_vec()).await;
            assert_ne!(signing_ca_names(&sim).client, before.client);
        });
        assert_survives_faults(
            "client Secret refused",
            &scenario,
            FaultPoints::sampled_after_steps(2),
        );
    }
}

/// The rotation waits indefinitely for a member that has not confirmed that it trusts the new CA.
#[test]
fn failed_member_blocks_ca_rotation() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_tls_cluster_with_replicas(3)])
            .await;
        let before = signing_ca_names(&sim);

        sim.world.lock().block_pod_start("db-1");
        sim.run_steps(&vec![
            Action::DeletePod("db-1-0").then_continue(),
            Action::AnnotateRotateCa("any-token").then_continue(),
            // More than half an hour, far longer than a rotation takes.
            Action::ReconcileTimes(400).then_continue(),
        ])
        .await;
        let two_cas_each = TrustedCaCounts { client: 2, peer: 2 };
        assert_eq!(signing_ca_names(&sim), before);
        assert_eq!(trusted_ca_counts(&sim), two_cas_each);

        // It still waits after the grace period for clients.
        sim.run_steps(&vec![
            SKIP_GRACE_PERIOD.then_continue(),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
        ])
        .await;
        assert_eq!(signing_ca_names(&sim), before);
        assert_eq!(trusted_ca_counts(&sim), two_cas_each);

        sim.world.lock().unblock_pod_starts();
        // Clients can get a certificate of the new CA only after the member returns, so their grace period starts here.
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(Expect::Ready),
            SKIP_GRACE_PERIOD.then_continue(),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ])
        .await;
        let after = signing_ca_names(&sim);
        assert!(before.client != after.client && before.peer != after.peer);
    });
}

#[test]
fn lost_ca_is_replaced_without_outage() {
    for lost_secret in ["db-peer-ca", "db-client-ca"] {
        let scenario = vec![
            create_tls_cluster_with_replicas(3),
            Action::DeleteSecret(lost_secret).then_continue(),
            Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(Expect::Ready),
            // New members need certificates, which only a working CA can issue.
            Action::ScaleTo(5).then_wait_for(Expect::Ready),
        ];
        assert_survives_faults(lost_secret, &scenario, FaultPoints::sampled_after_steps(1));
    }
}

/// After a long time without an operator, all certificates have expired. They are rejected, so no member can confirm
/// that it trusts the next CA.
#[test]
fn lost_ca_with_expired_certificates_is_replaced() {
    for lost_secret in ["db-peer-ca", "db-client-ca"] {
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.run_steps(&vec![create_tls_cluster_with_replicas(3)])
                .await;
            // Certificates last 90 days, so all have expired.
            sim.world.lock().skip_days(100);
            sim.run_steps(&vec![Action::DeleteSecret(lost_secret).then_continue()])
                .await;
            sim.try_run_steps(&vec![
                Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(Expect::Ready),
            ])
            .await
            .unwrap_or_else(|report| panic!("{lost_secret}: {report}"));
            sim.world.lock().assert_certificates_are_fresh();
        });
    }
}

#[test]
fn deleted_or_aging_certificates_are_reissued() {
    let scenario = vec![
        create_tls_cluster_with_replicas(3),
        Action::DeleteSecret("db-1-tls").then_wait_for(Expect::Ready),
        Action::DeleteSecret("db-client-tls").then_wait_for(Expect::Ready),
        Action::DeletePod("db-1-0").then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "certificates deleted",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );

    // Certificates last 90 days. In one run they are due for renewal. In the other they have expired, so the operator
    // must renew them without being able to connect to a member.
    for days in [DAYS_UNTIL_RENEWAL, 100] {
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.run_steps(&vec![create_tls_cluster_with_replicas(3)])
                .await;
            sim.world.lock().skip_days(days);
            sim.try_run_steps(&vec![
                Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
            ])
            .await
            .unwrap_or_else(|report| panic!("after {days} days: {report}"));
            sim.world.lock().assert_certificates_are_fresh();
        });
    }
}

/// Renewal is the only thing that the operator does for a paused cluster.
#[test]
fn certificates_of_a_paused_cluster_are_renewed() {
    let pause: SpecEdit = |spec| spec.paused = true;
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![
            create_tls_cluster_with_replicas(3),
            Action::EditSpec(pause).then_continue(),
        ])
        .await;
        // The paused cluster must ignore this change.
        sim.apply(&Action::ScaleTo(5));
        sim.world.lock().skip_days(DAYS_UNTIL_RENEWAL);
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_TO_RENEW_CERTIFICATES).then_continue(),
        ])
        .await;

        let world = sim.world.lock();
        let now = world.now();
        world.assert_certificates_are_fresh();
        let client_secret: Secret = world.read("secrets", "db-client-tls").unwrap();
        let certificates = Certificate::read(&secret_file(&client_secret, "tls.crt"));
        assert!(certificates[0].renewal_time() > now);
        // The scale-out to five members has not begun.
        assert_eq!(world.processes.len(), 3);
    });
}
