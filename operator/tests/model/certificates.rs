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
    faults::{Faults, play_with_faults},
    scenario::{Action, Expect, ScenarioStep, SpecEdit, cluster_spec},
    simulation::{Planner, Simulation, play_to_end, runtime, try_play},
    world::{
        World,
        certificates::{DAYS_UNTIL_RENEWAL, certificate_names, secret_file},
    },
};

/// A spec that leaves TLS unset, which enables it.
pub fn default_tls_spec(size: i32) -> Box<EtcdClusterSpec> {
    let mut spec = cluster_spec(size);
    spec.tls.enabled = None;
    spec
}

pub fn create_tls_cluster(size: i32) -> ScenarioStep {
    (Action::CreateCluster(default_tls_spec(size)), Expect::Ready)
}

/// The names of the CAs that sign.
#[derive(Debug, PartialEq)]
struct SigningCas {
    client: String,
    peer: String,
}

fn signing_cas(sim: &Simulation) -> SigningCas {
    let world = sim.world.lock();
    let [client, peer] = [Side::Client, Side::Peer].map(|side| {
        let secret: Secret = world
            .read("secrets", &format!("{CLUSTER_NAME}-{}-ca", side.name()))
            .unwrap();
        certificate_names(&secret_file(&secret, "tls.crt"))
            .pop_first()
            .unwrap()
    });
    SigningCas { client, peer }
}

/// The number of CAs that members trust.
#[derive(Debug, PartialEq)]
struct TrustedCas {
    client: usize,
    peer: usize,
}

const ONE_CA_EACH: TrustedCas = TrustedCas { client: 1, peer: 1 };
const TWO_CLIENT_CAS: TrustedCas = TrustedCas { client: 2, peer: 1 };

fn trusted_cas(sim: &Simulation) -> TrustedCas {
    let world = sim.world.lock();
    let config_map: ConfigMap = world
        .read("configmaps", &format!("{CLUSTER_NAME}-trust"))
        .unwrap();
    let bundles = config_map.data.unwrap();
    let count = |side: Side| certificate_names(&bundles[side.bundle_file()]).len();
    TrustedCas {
        client: count(Side::Client),
        peer: count(Side::Peer),
    }
}

#[test]
fn a_cluster_with_tls_is_created() {
    play_with_faults(
        "create 1 with TLS",
        &vec![create_tls_cluster(1)],
        Faults::from_step(0),
    );
    play_with_faults(
        "create 3 with TLS",
        &vec![create_tls_cluster(3)],
        Faults::sparse_from_step(0),
    );
}

#[test]
fn tls_cluster_scales_and_recovers_objects() {
    let scenario = vec![
        create_tls_cluster(3),
        (Action::ScaleTo(5), Expect::Ready),
        (Action::ScaleTo(1), Expect::Ready),
        (Action::DeleteAllPods, Expect::Ready),
        (Action::WipeStatus, Expect::Ready),
        (Action::DeleteStatefulSet("db-0"), Expect::Ready),
    ];
    play_with_faults("TLS", &scenario, Faults::sparse_from_step(1));
}

/// A ResourceQuota may refuse one more Secret, and an admission policy may refuse a deletion.
#[test]
fn refused_member_secret_blocks_no_alarm_handling() {
    let refuse_secrets: fn(&mut World) =
        |world| world.refuses_request = Some(|resource, _| resource == "secrets");
    for (before, after) in [(3, 5), (5, 3)] {
        let scenario = vec![
            create_tls_cluster(before),
            (Action::Mutate(refuse_secrets), Expect::Anything),
            (Action::ScaleTo(after), Expect::Stalled("RequestRefused")),
            (
                Action::Mutate(World::fill_quota_with_history),
                Expect::Anything,
            ),
            (Action::Reconcile(90), Expect::Stalled("RequestRefused")),
        ];
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            sim.play(&scenario).await;
            let alarms = sim.world.lock().alarm_count();
            assert_eq!(
                alarms,
                0,
                "{}",
                sim.failure_report("the alarm was not disarmed")
            );
            assert_eq!(sim.world.lock().voters_and_learners(), (3, 0));
            sim.world.lock().refuses_request = None;
            sim.play(&vec![(Action::Reconcile(2), Expect::Ready)]).await;
        });
    }
}

/// An alarm must be disarmed while the renewal of certificates is refused.
#[test]
fn refused_renewal_blocks_no_alarm_handling() {
    let refuse_renewal_and_fill: fn(&mut World) = |world| {
        world.refuses_request = Some(|resource, _| resource == "secrets");
        world.skip_days(DAYS_UNTIL_RENEWAL);
        world.fill_quota_with_history();
    };
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![
            create_tls_cluster(3),
            (Action::Mutate(refuse_renewal_and_fill), Expect::Anything),
            (Action::Reconcile(90), Expect::Stalled("RequestRefused")),
        ])
        .await;
        let alarms = sim.world.lock().alarm_count();
        assert_eq!(
            alarms,
            0,
            "{}",
            sim.failure_report("the alarm was not disarmed")
        );
        sim.world.lock().refuses_request = None;
        sim.play(&vec![(Action::Reconcile(100), Expect::Ready)])
            .await;
        sim.world.lock().assert_certificates_are_fresh();
    });
}

/// For example, a user made one of the Secrets immutable.
#[test]
fn refused_renewal_affects_only_that_member() {
    let refuse_renewal_of_db_0: fn(&mut World) = |world| {
        let is_secret_of_db_0 = |resource: &str, body: &Value| {
            let file = ByteString::deserialize(&body["data"]["server.crt"]).unwrap_or_default();
            let pem = String::from_utf8(file.0).unwrap();
            resource == "secrets" && certificate_names(&pem).contains("db-0")
        };
        world.refuses_request = Some(is_secret_of_db_0);
        world.skip_days(DAYS_UNTIL_RENEWAL);
    };
    let scenario = vec![
        create_tls_cluster(3),
        (Action::Mutate(refuse_renewal_of_db_0), Expect::Anything),
        (Action::Reconcile(100), Expect::Stalled("RequestRefused")),
    ];
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&scenario).await;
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
    play_with_faults(
        "one cannot be renewed",
        &scenario,
        Faults::sparse_from_step(1),
    );
}

/// Advances the clock by the default `bundleGrace`.
const SKIP_A_WEEK: Action = Action::Mutate(|world| world.skip_days(7));

/// The names of the CAs whose certificates members present to clients.
fn cas_presented_to_clients(sim: &Simulation) -> BTreeSet<String> {
    let world = sim.world.lock();
    let mounted = world.mounted_certificates();
    mounted
        .map(|mounted| mounted.leaves[&Side::Client].issuer.clone())
        .collect()
}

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

/// The new peer CA replaces the old one when all members trust it. Clients may have read `ca.crt` only once, so
/// existing and new members keep presenting certificates of the old client CA.
#[test]
fn ca_rotation_waits_for_client_bundle_grace() {
    let scenario = vec![
        create_tls_cluster(3),
        (Action::RotateCa("1"), Expect::Anything),
        (Action::Reconcile(140), Expect::Ready),
        (Action::ScaleTo(5), Expect::Ready),
        (SKIP_A_WEEK, Expect::Anything),
        (Action::Reconcile(60), Expect::Ready),
        (SKIP_A_WEEK, Expect::Anything),
        (Action::Reconcile(30), Expect::Ready),
    ];

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&scenario[..1].to_vec()).await;
        let before = signing_cas(&sim);
        assert_eq!(trusted_cas(&sim), ONE_CA_EACH);

        // The rotation begins, and two members join.
        let started_at = sim.world.lock().now();
        sim.play(&scenario[1..4].to_vec()).await;
        let during = signing_cas(&sim);
        assert!(before.client == during.client && before.peer != during.peer);
        assert_eq!(
            trusted_cas(&sim),
            TWO_CLIENT_CAS,
            "{}",
            sim.failure_report("")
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
        sim.play(&scenario[4..6].to_vec()).await;
        let after = signing_cas(&sim);
        assert_eq!(Some(&after.client), ca_status.next.as_ref());
        assert_eq!(
            cas_presented_to_clients(&sim),
            [after.client.clone()].into()
        );
        // Clients may still have certificates of the old CA.
        assert_eq!(trusted_cas(&sim), TWO_CLIENT_CAS);
        assert_eq!(client_ca(&sim).waits_for_clients_until, None);

        // After another week the old one is dropped.
        sim.play(&scenario[6..].to_vec()).await;
        assert_eq!((signing_cas(&sim), trusted_cas(&sim)), (after, ONE_CA_EACH));
    });
    play_with_faults("CAs change", &scenario, Faults::sparse_from_step(1));
}

#[test]
fn ca_rotation_reports_outdated_clients() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_tls_cluster(1)]).await;
        let old_ca = client_ca(&sim).name;
        assert_eq!(client_ca(&sim).outdated_clients, None);
        sim.play(&vec![
            (Action::RotateCa("1"), Expect::Anything),
            (Action::Reconcile(100), Expect::Ready),
        ])
        .await;
        let message = |sim: &Simulation| sim.world.lock().condition(condition::TLS_READY).message;
        // A server that is too old to report its clients is not taken for one without any.
        assert!(message(&sim).contains("The clients of db-0 are not known"));

        let client = |ca: &str, address: &str| Client {
            ca: ca.into(),
            name: "shop".into(),
            address: address.into(),
        };
        let new_ca = client_ca(&sim).next.unwrap();
        let connected = vec![client(&old_ca, "10.0.0.1"), client(&new_ca, "10.0.0.2")];
        sim.world.lock().connected_clients = Some(connected);
        for (wait, stage) in [
            (Action::Reconcile(1), Rotation::Announcing),
            (SKIP_A_WEEK, Rotation::Retiring),
        ] {
            sim.play(&vec![
                (wait, Expect::Anything),
                (Action::Reconcile(40), Expect::Ready),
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
        sim.apply(&SKIP_A_WEEK);
        for port in 0..30 {
            sim.world.lock().connected_clients =
                Some(vec![client(&old_ca, &format!("10.0.1.{port}"))]);
            sim.reconcile().await;
        }
        let ca = client_ca(&sim);
        assert_eq!((ca.rotation, ca.outdated_clients), (None, None));
    });
}

#[test]
fn annotation_or_zero_grace_ends_client_wait() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![
            create_tls_cluster(3),
            (Action::RotateCa("1"), Expect::Anything),
            (Action::Reconcile(140), Expect::Ready),
        ])
        .await;
        let before = signing_cas(&sim);
        let next = client_ca(&sim).next.unwrap();

        // The name of a CA from an earlier rotation does not end the wait.
        annotate_with_ca(&sim, CLIENTS_TRUST, &before.client);
        sim.play(&vec![(Action::Reconcile(60), Expect::Ready)])
            .await;
        assert_eq!(signing_cas(&sim).client, before.client);

        annotate_with_ca(&sim, CLIENTS_TRUST, &format!("{}, {next}", before.client));
        sim.play(&vec![(Action::Reconcile(60), Expect::Ready)])
            .await;
        assert_eq!(cas_presented_to_clients(&sim), [next.clone()].into());
        assert_eq!(
            signing_cas(&sim),
            SigningCas {
                client: next,
                ..before
            }
        );
        // Clients that trust the new CA may still have certificates of the old one.
        assert_eq!(trusted_cas(&sim), TWO_CLIENT_CAS);
    });

    // The spec sets no grace period.
    let no_grace: SpecEdit = |spec| spec.tls.client.bundle_grace = "0s".into();
    let scenario = vec![
        create_tls_cluster(3),
        (Action::EditSpec(no_grace), Expect::Ready),
        (Action::RotateCa("1"), Expect::Anything),
        (Action::Reconcile(160), Expect::Ready),
    ];
    let sim = play_to_end(&scenario);
    assert_eq!(trusted_cas(&sim), ONE_CA_EACH);
    assert_eq!(client_ca(&sim).rotation, None);
}

/// This also applies during a rotation, when the next CA's key was stored beside the leaked one.
#[test]
fn leaked_ca_is_replaced_at_once() {
    for (side, is_rotating) in [
        (Side::Client, false),
        (Side::Peer, false),
        (Side::Client, true),
    ] {
        let leaked_and_other = |cas: SigningCas| match side {
            Side::Client => (cas.client, cas.peer),
            Side::Peer => (cas.peer, cas.client),
        };
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            sim.play(&vec![create_tls_cluster(3)]).await;
            let (mut leaked, other_before) = leaked_and_other(signing_cas(&sim));
            if is_rotating {
                sim.play(&vec![
                    (Action::RotateCa("1"), Expect::Anything),
                    (Action::Reconcile(20), Expect::Ready),
                ])
                .await;
                leaked += &format!(",{}", client_ca(&sim).next.unwrap());
            }

            sim.world.lock().ca_ledger.extra_cas_allowed += 1;
            annotate_with_ca(&sim, LEAKED_CA, &leaked);
            sim.play(&vec![(Action::Reconcile(140), Expect::Ready)])
                .await;
            assert_eq!(
                trusted_cas(&sim),
                ONE_CA_EACH,
                "{}",
                sim.failure_report("a leaked CA is trusted")
            );
            let after = signing_cas(&sim);
            let (replacement, other_after) = leaked_and_other(signing_cas(&sim));
            assert!(!leaked.contains(&replacement));
            assert_eq!(other_before == other_after, !is_rotating);

            // The annotation now names no current CA, so it has no further effect.
            sim.play(&vec![(Action::Reconcile(140), Expect::Ready)])
                .await;
            assert_eq!(signing_cas(&sim), after);
        });
    }
}

/// A planner that does not wait for clients: the new CA signs five minutes after its creation.
const IGNORES_CLIENTS: Planner = |observed| {
    let mut observed = observed.clone();
    let client = observed.pki.client.iter();
    let next = client.filter_map(|client| client.next.as_ref().or(client.current.as_ref()));
    observed.pki.clients_trust = next.map(|next| next.certificate.name.clone()).collect();
    plan(&observed)
};

/// The older operator may have stopped at any stage, and the old CA may no longer sign. Members keep their certificates
/// of the old CA as long as clients may need them.
#[test]
fn rotation_of_older_operator_is_completed() {
    let waive_grace: fn(&mut World) = |world| world.ca_ledger.waive_grace_period();
    for passes in (2..90).step_by(6) {
        runtime().block_on(async {
            let mut sim = Simulation::new(IGNORES_CLIENTS);
            sim.play(&vec![
                create_tls_cluster(3),
                (Action::Mutate(waive_grace), Expect::Anything),
            ])
            .await;
            let old_ca = signing_cas(&sim).client;
            sim.play(&vec![
                (Action::RotateCa("1"), Expect::Anything),
                (Action::Reconcile(passes), Expect::Anything),
            ])
            .await;

            let members_on_old_ca_and_pods = |sim: &Simulation| {
                let world = sim.world.lock();
                let of_old = world
                    .mounted_certificates()
                    .filter(|mounted| mounted.leaves[&Side::Client].issuer == old_ca)
                    .count();
                (of_old, world.store.all("pods").len())
            };
            let (on_old_ca_before, _) = members_on_old_ca_and_pods(&sim);

            // The operator is upgraded.
            sim.planner = plan;
            sim.context = Simulation::new_operator(&sim.world, plan);
            sim.play(&vec![(Action::Reconcile(140), Expect::Ready)])
                .await;
            // A renewal in progress is completed.
            let (on_old_ca, pods) = members_on_old_ca_and_pods(&sim);
            assert!(
                on_old_ca + 1 >= on_old_ca_before && pods == 3,
                "{on_old_ca} of {on_old_ca_before} after {passes} passes"
            );

            sim.play(&vec![
                (SKIP_A_WEEK, Expect::Anything),
                (Action::Reconcile(60), Expect::Ready),
                (SKIP_A_WEEK, Expect::Anything),
                (Action::Reconcile(30), Expect::Ready),
            ])
            .await;
            assert_eq!(trusted_cas(&sim), ONE_CA_EACH, "after {passes} passes");
            assert_eq!(
                cas_presented_to_clients(&sim),
                [signing_cas(&sim).client].into()
            );
        });
    }
}

/// The model must detect an operator that locks clients out.
#[test]
fn planner_that_ignores_clients_is_caught() {
    let scenario = vec![
        create_tls_cluster(3),
        (Action::RotateCa("1"), Expect::Anything),
        (Action::Reconcile(140), Expect::Ready),
    ];
    let report = try_play(&scenario, IGNORES_CLIENTS).err().unwrap();
    assert!(report.contains("and clients know"), "{report}");
}

/// An admission policy refuses changes of the client Secret. If the new CA signed, clients would trust no member.
#[test]
fn unpublished_ca_signs_nothing() {
    let refuse_client_secret: fn(&mut World) = |world| {
        let is_client_secret = |resource: &str, body: &Value| {
            resource == "secrets" && body["data"]["ca.crt"].is_string()
        };
        world.refuses_request = Some(is_client_secret);
    };
    for trigger in [Action::RotateCa("1"), Action::DeleteSecret("db-client-ca")] {
        let scenario = vec![
            create_tls_cluster(3),
            (Action::Mutate(refuse_client_secret), Expect::Anything),
            (trigger, Expect::Anything),
            (Action::Reconcile(200), Expect::Stalled("RequestRefused")),
            (SKIP_A_WEEK, Expect::Anything),
            (Action::Reconcile(20), Expect::Stalled("RequestRefused")),
            (
                Action::Mutate(|world| world.refuses_request = None),
                Expect::Anything,
            ),
            (Action::Reconcile(200), Expect::Ready),
            (SKIP_A_WEEK, Expect::Anything),
            (Action::Reconcile(60), Expect::Ready),
        ];

        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            sim.play(&scenario[..1].to_vec()).await;
            let before = signing_cas(&sim);
            sim.play(&scenario[1..].to_vec()).await;
            assert_ne!(signing_cas(&sim).client, before.client);
        });
        play_with_faults(
            "client Secret refused",
            &scenario,
            Faults::sparse_from_step(2),
        );
    }
}

/// The rotation waits indefinitely for a member that has not confirmed that it trusts the new CA.
#[test]
fn failed_member_blocks_ca_rotation() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_tls_cluster(3)]).await;
        let before = signing_cas(&sim);

        sim.world.lock().block_pod_start("db-1");
        sim.play(&vec![
            (Action::DeletePod("db-1-0"), Expect::Anything),
            (Action::RotateCa("1"), Expect::Anything),
            (Action::Reconcile(400), Expect::Anything),
        ])
        .await;
        let two_cas_each = TrustedCas { client: 2, peer: 2 };
        assert_eq!(signing_cas(&sim), before);
        assert_eq!(trusted_cas(&sim), two_cas_each);

        // It still waits after the grace period for clients.
        sim.play(&vec![
            (SKIP_A_WEEK, Expect::Anything),
            (Action::Reconcile(60), Expect::Anything),
        ])
        .await;
        assert_eq!(signing_cas(&sim), before);
        assert_eq!(trusted_cas(&sim), two_cas_each);

        sim.world.lock().unblock_pod_starts();
        // Only now can clients get a certificate of the new CA. Their week starts here.
        sim.play(&vec![
            (Action::Reconcile(140), Expect::Ready),
            (SKIP_A_WEEK, Expect::Anything),
            (Action::Reconcile(60), Expect::Ready),
        ])
        .await;
        let after = signing_cas(&sim);
        assert!(before.client != after.client && before.peer != after.peer);
    });
}

#[test]
fn lost_ca_is_replaced_without_outage() {
    for lost in ["db-peer-ca", "db-client-ca"] {
        let scenario = vec![
            create_tls_cluster(3),
            (Action::DeleteSecret(lost), Expect::Anything),
            (Action::Reconcile(140), Expect::Ready),
            (Action::ScaleTo(5), Expect::Ready),
        ];
        play_with_faults(lost, &scenario, Faults::sparse_from_step(1));
    }
}

/// This happens after a long time without an operator. The members' certificates are rejected, so no member can confirm
/// that it trusts the next CA.
#[test]
fn lost_ca_with_expired_certificates_is_replaced() {
    for lost in ["db-peer-ca", "db-client-ca"] {
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            sim.play(&vec![create_tls_cluster(3)]).await;
            sim.world.lock().skip_days(100);
            sim.play(&vec![(Action::DeleteSecret(lost), Expect::Anything)])
                .await;
            sim.try_play(&vec![(Action::Reconcile(140), Expect::Ready)])
                .await
                .unwrap_or_else(|report| panic!("{lost}: {report}"));
            sim.world.lock().assert_certificates_are_fresh();
        });
    }
}

#[test]
fn deleted_or_aging_certificates_are_reissued() {
    let scenario = vec![
        create_tls_cluster(3),
        (Action::DeleteSecret("db-1-tls"), Expect::Ready),
        (Action::DeleteSecret("db-client-tls"), Expect::Ready),
        (Action::DeletePod("db-1-0"), Expect::Ready),
    ];
    play_with_faults(
        "certificates deleted",
        &scenario,
        Faults::sparse_from_step(1),
    );

    // First past two thirds of their lifetime, then expired. Even the operator rejects expired certificates.
    for days in [DAYS_UNTIL_RENEWAL, 100] {
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            sim.play(&vec![create_tls_cluster(3)]).await;
            sim.world.lock().skip_days(days);
            sim.try_play(&vec![(Action::Reconcile(60), Expect::Ready)])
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
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![
            create_tls_cluster(3),
            (Action::EditSpec(pause), Expect::Anything),
        ])
        .await;
        sim.apply(&Action::ScaleTo(5));
        sim.world.lock().skip_days(DAYS_UNTIL_RENEWAL);
        sim.play(&vec![(Action::Reconcile(100), Expect::Anything)])
            .await;

        let world = sim.world.lock();
        let now = world.now();
        world.assert_certificates_are_fresh();
        let client_secret: Secret = world.read("secrets", "db-client-tls").unwrap();
        let certificates = Certificate::read(&secret_file(&client_secret, "tls.crt"));
        assert!(certificates[0].renewal_time() > now);
        assert_eq!(world.processes.len(), 3);
    });
}
