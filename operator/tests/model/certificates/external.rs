//! External certificates, which users provide.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use crds::{
    cluster::ClientSecrets,
    status::{Rotation, condition},
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    ByteString,
    api::core::v1::{ConfigMap, LocalObjectReference, Secret},
};
use mtls::issue::{self, Use};
use planner::{
    names::Side,
    pki::{Certificate, Issuer, LEAF_LIFETIME},
};
use serde_json::json;

use crate::model::{
    certificates::{
        OLD_AND_NEW_CLIENT_CA, ONE_CA_EACH, create_tls_cluster_with_replicas,
        tls_spec_with_replicas, trusted_ca_counts,
    },
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, PASSES_IN_5_MINUTES, PASSES_TO_FINISH_OPERATION, PASSES_TO_REACT,
        PASSES_TO_RENEW_CERTIFICATES, PASSES_TO_REPLACE_EACH_CA, PASSES_TO_ROTATE_CA,
        PASSES_TO_STAY_STABLE, SpecEdit,
    },
    simulation::{MAX_PASSES, Simulation, paused_clock_runtime, try_run_scenario},
    world::{
        NAMESPACE, TICK_SECONDS, World,
        certificates::{DAYS_UNTIL_RENEWAL, certificate_names, secret_file},
    },
};

/// Stores an external Secret with a certificate for these hosts, and its CA.
fn provide_secret(sim: &Simulation, issuer: &Issuer, name: &str, hosts: &[&str]) {
    provide_secret_valid_for(sim, issuer, name, hosts, LEAF_LIFETIME);
}

/// Like [`provide_secret`], with a certificate of this lifetime.
fn provide_secret_valid_for(
    sim: &Simulation,
    issuer: &Issuer,
    name: &str,
    hosts: &[&str],
    lifetime: SignedDuration,
) {
    provide_secret_in_world(&mut sim.world.lock(), issuer, name, hosts, lifetime);
}

fn provide_secret_in_world(
    world: &mut World,
    issuer: &Issuer,
    name: &str,
    hosts: &[&str],
    lifetime: SignedDuration,
) {
    let now = Timestamp::now();
    let hosts = hosts.iter().map(|&host| host.to_owned()).collect();
    let issued = issue::sign(issuer, "root", &hosts, Use::Member, now, lifetime).unwrap();
    let data: BTreeMap<&str, ByteString> = [
        ("tls.crt", issued.certificate),
        ("tls.key", issued.key),
        ("ca.crt", issuer.certificate.pem()),
    ]
    .map(|(file, text)| (file, ByteString(text.into_bytes())))
    .into();
    let secret = json!({ "metadata": { "name": name }, "data": data });
    if world.store.get("secrets", NAMESPACE, name).is_none() {
        world.store.create("secrets", NAMESPACE, secret);
    } else {
        world.store.change("secrets", NAMESPACE, name, |old| {
            old["data"] = secret["data"].clone();
        });
    }
}

/// The host names that peers and clients use.
const WILDCARD_HOSTS: [&str; 2] = ["*.db-peer.prod.svc", "db-client.prod.svc"];

/// The status and the reason of the condition TLSReady.
fn tls_ready_condition(sim: &Simulation) -> (String, String) {
    let condition = sim.world.lock().condition(condition::TLS_READY);
    (condition.status, condition.reason)
}

#[track_caller]
fn assert_tls_is_ready(sim: &Simulation) {
    let (status, _) = tls_ready_condition(sim);
    assert_eq!(status, "True");
}

#[test]
fn invalid_external_certificates_reach_no_member() {
    let issuer = new_ca();
    let mut spec = tls_spec_with_replicas(3);
    spec.tls.client.secret_ref = Some(refs_to_one_secret());
    let peer_secret_ref = LocalObjectReference {
        name: "external-peer".into(),
    };
    spec.tls.peer.secret_ref = Some(peer_secret_ref);

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let run_step = async |sim: &mut Simulation, action: Action, expected: Expect| {
            sim.run_steps(&vec![action.then_wait_for(expected)]).await;
        };
        // No member starts while the Secrets are missing.
        run_step(&mut sim, Action::CreateCluster(spec), Expect::AnyState).await;
        run_step(
            &mut sim,
            Action::ReconcileTimes(PASSES_TO_REACT),
            Expect::AnyState,
        )
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SecretMissing".into())
        );

        // No member starts either if the certificate for the client port names the wrong namespace.
        provide_secret(&sim, &issuer, "external-peer", &WILDCARD_HOSTS);
        provide_secret(&sim, &issuer, "external", &["*.db-peer.test.svc"]);
        run_step(
            &mut sim,
            Action::ReconcileTimes(PASSES_TO_REACT),
            Expect::AnyState,
        )
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SANMismatch".into())
        );
        assert!(sim.world.lock().store.list_objects("pods").is_empty());

        // With valid certificates the cluster starts.
        provide_secret(&sim, &issuer, "external", &WILDCARD_HOSTS);
        run_step(
            &mut sim,
            Action::ReconcileTimes(PASSES_TO_REACT),
            Expect::Ready,
        )
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CertificatesInUse".into())
        );

        // A renewed certificate that matches no member is not distributed.
        provide_secret(&sim, &issuer, "external", &["db-client.prod.svc"]);
        run_step(
            &mut sim,
            Action::ReconcileTimes(PASSES_TO_REACT),
            Expect::Ready,
        )
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SANMismatch".into())
        );

        // Switch the running cluster back to the operator's CAs, which the invariant on their number must allow.
        sim.world.lock().ca_history.extra_cas_allowed += 2;
        run_step(
            &mut sim,
            Action::EditSpec(USE_OPERATOR_ISSUER),
            Expect::AnyState,
        )
        .await;
        run_step(
            &mut sim,
            Action::ReconcileTimes(PASSES_TO_REPLACE_EACH_CA),
            Expect::Ready,
        )
        .await;
        assert_tls_is_ready(&sim);
    });
}

/// Replaces the CA bundle in an external Secret. `None` deletes the Secret.
fn set_ca_bundle(sim: &Simulation, name: &str, pem: Option<&str>) {
    let mut world = sim.world.lock();
    let Some(pem) = pem else {
        world.store.remove("secrets", name);
        return;
    };
    let encoded_bundle = json!(ByteString(pem.as_bytes().to_vec()));
    world.store.change("secrets", NAMESPACE, name, |secret| {
        secret["data"]["ca.crt"] = encoded_bundle;
    });
}

fn new_ca() -> Issuer {
    let issued = issue::authority(Side::Client, Timestamp::now()).unwrap();
    Issuer::read(&issued.certificate, &issued.key).unwrap()
}

/// References the Secret `external` for the server certificate, the CA bundle and the operator's certificate.
fn refs_to_one_secret() -> ClientSecrets {
    ClientSecrets {
        server: "external".into(),
        trusted_ca: "external".into(),
        operator_client: "external".into(),
    }
}

/// References a Secret of its own for each, so that they can change separately.
fn refs_to_three_secrets() -> ClientSecrets {
    ClientSecrets {
        server: "server".into(),
        trusted_ca: "ca".into(),
        operator_client: "operator".into(),
    }
}

/// An external issuer may publish a new CA before it renews the certificates, or may write an empty bundle. Members
/// must keep their working files in both cases.
#[test]
fn unrelated_external_ca_reaches_no_member() {
    let first_ca = new_ca();
    let second_ca = new_ca();
    let mut spec = tls_spec_with_replicas(3);
    spec.tls.client.secret_ref = Some(refs_to_three_secrets());
    spec.tls.peer.secret_ref = Some(LocalObjectReference {
        name: "peer".into(),
    });
    let second_pem = second_ca.certificate.pem();

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        for name in ["server", "ca", "operator", "peer"] {
            provide_secret(&sim, &first_ca, name, &WILDCARD_HOSTS);
        }
        let run_until_ready = async |sim: &mut Simulation, action: Action| {
            sim.run_steps(&vec![action.then_wait_for(Expect::Ready)])
                .await;
        };
        let bundles = |sim: &Simulation| -> Vec<String> {
            let world = sim.world.lock();
            let config_map: ConfigMap = world.read("configmaps", "db-trust").unwrap();
            config_map.data.unwrap().into_values().collect()
        };

        run_until_ready(&mut sim, Action::CreateCluster(spec)).await;
        let before = bundles(&sim);
        // (content of `ca.crt` or `None` to delete the Secret, expected reason of TLSReady)
        for (pem, reason) in [
            (Some(second_pem.as_str()), "CertificateUnusable"),
            (Some(""), "CertificateUnusable"),
            (None, "SecretMissing"),
        ] {
            for name in ["ca", "peer"] {
                set_ca_bundle(&sim, name, pem);
                run_until_ready(&mut sim, Action::ReconcileTimes(PASSES_TO_REACT)).await;
                assert_eq!(tls_ready_condition(&sim), ("False".into(), reason.into()));

                // A restarted member gets the same files as the others.
                let restart = vec![
                    Action::DeletePod("db-1-0").then_continue(),
                    Action::ReconcileTimes(PASSES_TO_REACT).then_continue(),
                ];
                sim.run_steps(&restart).await;
                let status = sim.status();
                assert_eq!(status.ready.unwrap(), "3/3");
                assert_eq!(bundles(&sim), before);
                provide_secret(&sim, &first_ca, name, &WILDCARD_HOSTS);
                run_until_ready(&mut sim, Action::ReconcileTimes(PASSES_TO_REACT)).await;
                assert_tls_is_ready(&sim);
            }
        }

        // With these certificates members would accept each other, but not the operator.
        for name in ["server", "ca", "peer"] {
            provide_secret(&sim, &second_ca, name, &WILDCARD_HOSTS);
        }
        run_until_ready(&mut sim, Action::ReconcileTimes(PASSES_TO_REACT)).await;
        let reason = "CertificateUnusable".to_owned();
        assert_eq!(tls_ready_condition(&sim), ("False".into(), reason));

        // Once the operator's certificate has the new CA too, the rotation begins.
        provide_secret(&sim, &second_ca, "operator", &WILDCARD_HOSTS);
        run_until_ready(&mut sim, Action::ReconcileTimes(PASSES_IN_5_MINUTES)).await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CARotation".into())
        );

        // The client bundle keeps both CAs for a week, because applications may still have certificates of the old one.
        let both_pems = first_ca.certificate.pem() + &second_pem;
        // The client bundle is listed first, and the peer bundle second.
        assert_eq!(bundles(&sim), [both_pems, second_pem.clone()]);
        sim.world.lock().skip_days(7);
        run_until_ready(&mut sim, Action::ReconcileTimes(PASSES_TO_REACT)).await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CertificatesInUse".into())
        );
        assert_eq!(bundles(&sim), [second_pem.clone(), second_pem]);
    });
}

/// An external issuer renews certificates one by one. The operator's certificate may get a new CA weeks before the
/// members' certificates do.
#[test]
fn early_operator_certificate_keeps_members_reachable() {
    let first_ca = new_ca();
    let second_ca = new_ca();
    let mut spec = tls_spec_with_replicas(3);
    spec.tls.client.secret_ref = Some(refs_to_three_secrets());

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        for name in ["server", "ca", "operator"] {
            provide_secret(&sim, &first_ca, name, &WILDCARD_HOSTS);
        }
        sim.run_steps(&vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        ])
        .await;

        // The operator's Secret gets a certificate of a CA that members do not trust, or disappears. The operator must
        // use its saved copy of the last working certificate, even for a restarted member.
        let renew_with_untrusted_ca: fn(&mut World) = |world| {
            provide_secret_in_world(
                world,
                &EXTERNAL_CA,
                "operator",
                &WILDCARD_HOSTS,
                LEAF_LIFETIME,
            );
        };
        for (change, reason) in [
            (
                Action::ChangeWorld(renew_with_untrusted_ca),
                "CertificateUnusable",
            ),
            (Action::DeleteSecret("operator"), "SecretMissing"),
        ] {
            sim.run_steps(&vec![
                change.then_continue(),
                Action::DeletePod("db-1-0").then_continue(),
                Action::ReconcileTimes(PASSES_TO_STAY_STABLE)
                    .then_wait_for(Expect::Stalled(reason)),
            ])
            .await;
            assert_eq!(sim.status().ready_replicas, 3);
            assert_eq!(tls_ready_condition(&sim), ("False".into(), reason.into()));
        }

        // When all Secrets have the new CA, the operator saves its new certificate.
        for name in ["operator", "server", "ca"] {
            provide_secret(&sim, &second_ca, name, &WILDCARD_HOSTS);
        }
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_tls_is_ready(&sim);
        let saved_secret = |sim: &Simulation| -> Option<Secret> {
            let world = sim.world.lock();
            world.read("secrets", "db-operator-tls")
        };
        let saved = Certificate::read(&secret_file(&saved_secret(&sim).unwrap(), "tls.crt"));
        assert_eq!(saved[0].issuer, second_ca.certificate.name);

        // With the cluster's own CA, the operator needs no saved copy of its certificate. The invariant on the number
        // of CAs must allow the two external ones, which remain in the new CA's bundle.
        sim.world.lock().ca_history.extra_cas_allowed += 2;
        sim.run_steps(&vec![
            Action::EditSpec(USE_OPERATOR_ISSUER).then_continue(),
            Action::ReconcileTimes(PASSES_TO_REPLACE_EACH_CA).then_wait_for(Expect::Ready),
        ])
        .await;
        assert!(saved_secret(&sim).is_none());
    });
}

/// A problem with the certificates of one side must not let those of the other side expire.
#[test]
fn invalid_client_certificates_block_no_peer_renewal() {
    let issuer = new_ca();
    let mut spec = tls_spec_with_replicas(3);
    spec.tls.client.secret_ref = Some(refs_to_one_secret());

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        provide_secret(&sim, &issuer, "external", &WILDCARD_HOSTS);
        sim.run_steps(&vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        ])
        .await;
        let presented = |sim: &Simulation, side: Side| -> Vec<Certificate> {
            let world = sim.world.lock();
            let mounted = world
                .processes
                .values()
                .map(|process| process.certificates.as_ref());
            mounted
                .map(|mounted| mounted.unwrap().leaves[&side].clone())
                .collect()
        };

        // The new certificate for the client port names no member, so it must not be used. The peer certificates
        // become due, and must still be renewed.
        let before = presented(&sim, Side::Client);
        provide_secret(&sim, &issuer, "external", &["db-client.prod.svc"]);
        sim.world.lock().skip_days(DAYS_UNTIL_RENEWAL);
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_TO_RENEW_CERTIFICATES)
                .then_wait_for(Expect::Stalled("SANMismatch")),
        ])
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SANMismatch".into())
        );
        assert_eq!(presented(&sim, Side::Client), before);
        let now = sim.world.lock().now();
        assert!(
            presented(&sim, Side::Peer)
                .into_iter()
                .all(|leaf| leaf.renewal_time() > now)
        );
    });
}

static EXTERNAL_CA: LazyLock<Issuer> = LazyLock::new(new_ca);
const USE_EXTERNAL_SECRETS: SpecEdit = |spec| {
    spec.tls.client.secret_ref = Some(refs_to_one_secret());
    spec.tls.peer.secret_ref = Some(LocalObjectReference {
        name: "external".into(),
    });
};
const USE_OPERATOR_ISSUER: SpecEdit = |spec| {
    spec.tls.client.secret_ref = None;
    spec.tls.peer.secret_ref = None;
};
/// Stores external certificates. Also lets the invariant on the number of CAs allow those that the operator creates
/// when a test switches back.
const PROVIDE_CERTIFICATES: Action = Action::ChangeWorld(|world| {
    world.ca_history.extra_cas_allowed += 2;
    provide_secret_in_world(
        world,
        &EXTERNAL_CA,
        "external",
        &WILDCARD_HOSTS,
        LEAF_LIFETIME,
    );
});

/// Reconciles until a member presents a certificate of a new CA. Returns how many seconds earlier that CA was
/// published to clients.
async fn measure_ca_lead_time_seconds(sim: &mut Simulation) -> u64 {
    let presented_cas = |world: &World| -> BTreeSet<String> {
        let mounted = world
            .processes
            .values()
            .filter_map(|process| process.certificates.as_ref());
        mounted
            .map(|mounted| mounted.leaves[&Side::Client].issuer.clone())
            .collect()
    };
    let before = presented_cas(&sim.world.lock());
    let mut published_at_tick = BTreeMap::new();
    // Record the tick at which each CA first appears in the clients' bundle, until a member presents a new CA.
    for _ in 0..MAX_PASSES {
        sim.reconcile().await;
        let world = sim.world.lock();
        assert!(world.violations.is_empty(), "{:?}", world.violations);
        let client_secret: Option<Secret> = world.read("secrets", "db-client-tls");
        let trust_config_map: ConfigMap = world.read("configmaps", "db-trust").unwrap();
        let client_bundle = match client_secret {
            Some(client_secret) => secret_file(&client_secret, "ca.crt"),
            None => trust_config_map.data.unwrap()[Side::Client.bundle_file()].clone(),
        };
        for name in certificate_names(&client_bundle) {
            published_at_tick.entry(name).or_insert(world.tick);
        }
        if let Some(new_issuer) = presented_cas(&world).difference(&before).next() {
            return (world.tick - published_at_tick[new_issuer]) * TICK_SECONDS.unsigned_abs();
        }
    }
    panic!(
        "{}",
        sim.failure_report("members still present the old certificates")
    );
}

/// Clients that mount the client Secret get the new CA early enough to switch.
#[test]
fn switching_certificate_source_locks_out_no_client() {
    let rotation = |sim: &Simulation| {
        let status = sim.status();
        status.tls.unwrap().client_ca.unwrap().rotation
    };
    let has_secret = |sim: &Simulation, name: &str| {
        let world = sim.world.lock();
        world.store.get("secrets", NAMESPACE, name).is_some()
    };

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![
            create_tls_cluster_with_replicas(3),
            PROVIDE_CERTIFICATES.then_continue(),
        ])
        .await;
        // Clients get five minutes to load the new CA.
        sim.apply(&Action::EditSpec(USE_EXTERNAL_SECRETS));
        assert!(measure_ca_lead_time_seconds(&mut sim).await >= 300);
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CARotation".into())
        );
        assert_eq!(rotation(&sim), Some(Rotation::Retiring));
        assert_eq!(trusted_ca_counts(&sim), OLD_AND_NEW_CLIENT_CA);
        assert!(has_secret(&sim, "db-client-tls"));

        // The old CAs are kept until the grace period of a week ends.
        sim.world.lock().skip_days(7);
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CertificatesInUse".into())
        );
        assert_eq!(trusted_ca_counts(&sim), ONE_CA_EACH);
        let obsolete = ["db-client-tls", "db-client-ca", "db-peer-ca"];
        assert!(obsolete.iter().all(|name| !has_secret(&sim, name)));

        // Switch back to the operator's CAs.
        sim.apply(&Action::EditSpec(USE_OPERATOR_ISSUER));
        assert!(measure_ca_lead_time_seconds(&mut sim).await >= 300);
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(trusted_ca_counts(&sim), OLD_AND_NEW_CLIENT_CA);
        assert!(has_secret(&sim, "db-client-tls"));
    });

    let scenario = vec![
        create_tls_cluster_with_replicas(3),
        PROVIDE_CERTIFICATES.then_wait_for(Expect::Ready),
        Action::EditSpec(USE_EXTERNAL_SECRETS).then_continue(),
        Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(Expect::Ready),
        Action::EditSpec(USE_OPERATOR_ISSUER).then_continue(),
        Action::ReconcileTimes(PASSES_TO_REPLACE_EACH_CA).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "external certificates",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );
}

/// The spec names external Secrets that do not exist. The members keep the operator's CAs, so the operator still
/// reaches them and renews their certificates.
#[test]
fn cluster_is_managed_while_external_certificates_are_missing() {
    let scenario = vec![
        create_tls_cluster_with_replicas(3),
        Action::EditSpec(USE_EXTERNAL_SECRETS).then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Ready),
        Action::DeletePod("db-1-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Ready),
        Action::ChangeWorld(|world| world.skip_days(DAYS_UNTIL_RENEWAL)).then_continue(),
        Action::ReconcileTimes(PASSES_TO_RENEW_CERTIFICATES)
            .then_wait_for(Expect::Stalled("SecretMissing")),
    ];
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&scenario).await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SecretMissing".into())
        );
        let now = sim.world.lock().now();
        let first_expiry = sim.status().tls.unwrap().not_after.unwrap().0;
        // The certificates were renewed: more than 60 of their 90 days are left.
        assert!(first_expiry.duration_since(now) > SignedDuration::from_hours(60 * 24));
        sim.run_steps(&vec![
            PROVIDE_CERTIFICATES.then_continue(),
            Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CARotation".into())
        );
    });
}

/// The switch is reverted at any stage. The model checks that members trust each other throughout.
#[test]
fn switch_to_external_certificates_is_revertible() {
    for delay_in_passes in sample_delays((1..130).step_by(11)) {
        let scenario = vec![
            create_tls_cluster_with_replicas(3),
            PROVIDE_CERTIFICATES.then_wait_for(Expect::Ready),
            Action::EditSpec(USE_EXTERNAL_SECRETS).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::EditSpec(USE_OPERATOR_ISSUER).then_continue(),
            Action::ReconcileTimes(PASSES_TO_REPLACE_EACH_CA).then_wait_for(Expect::Ready),
        ];
        try_run_scenario(&scenario)
            .unwrap_or_else(|report| panic!("after {delay_in_passes} passes: {report}"));
    }
}

/// The members' certificates are valid for the endpoints in the status, and missing host names are reported.
#[test]
fn endpoints_follow_external_certificate_names() {
    let all_hosts = [
        "*.db-peer.prod.svc",
        "*.db-peer.prod.svc.cluster.local",
        "db-client.prod.svc",
        "db-client.prod.svc.cluster.local",
        "etcd.example.com",
        "10.0.0.9",
    ];
    let mut spec = tls_spec_with_replicas(3);
    USE_EXTERNAL_SECRETS(&mut spec);
    let add_extra_sans: SpecEdit = |spec| {
        spec.tls.client.extra_sans = vec!["etcd.example.com".into(), "10.0.0.9".into()];
    };

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let endpoints = |sim: &Simulation| sim.status().endpoints;

        // The certificate has only the short host names, so the endpoints use those.
        provide_secret(&sim, &EXTERNAL_CA, "external", &WILDCARD_HOSTS);
        sim.run_steps(&vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(
            endpoints(&sim),
            [
                "https://db-client.prod.svc:2379",
                "https://db-0-0.db-peer.prod.svc:2379",
                "https://db-1-0.db-peer.prod.svc:2379",
                "https://db-2-0.db-peer.prod.svc:2379",
            ]
        );
        assert_tls_is_ready(&sim);

        // The spec asks for names that the certificate lacks.
        sim.run_steps(&vec![
            Action::EditSpec(add_extra_sans).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SANMismatch".into())
        );

        // With a certificate for all names, the endpoints use the full cluster domain.
        provide_secret(&sim, &EXTERNAL_CA, "external", &all_hosts);
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_tls_is_ready(&sim);
        let long_endpoints = endpoints(&sim);
        assert_eq!(long_endpoints.len(), 4);
        assert!(
            long_endpoints
                .iter()
                .all(|url| url.ends_with(".svc.cluster.local:2379"))
        );
    });
}

/// The certificate lists members by name, and its issuer does not know of new members.
#[test]
fn external_certificate_is_given_only_to_named_members() {
    let hosts_of_three_members = [
        "db-0-0.db-peer.prod.svc",
        "db-1-0.db-peer.prod.svc",
        "db-2-0.db-peer.prod.svc",
        "db-client.prod.svc",
    ];
    let mut spec = tls_spec_with_replicas(3);
    USE_EXTERNAL_SECRETS(&mut spec);

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let fingerprints = |sim: &Simulation| -> BTreeSet<String> {
            let world = sim.world.lock();
            let mounted = world
                .processes
                .values()
                .filter_map(|process| process.certificates.as_ref());
            mounted
                .flat_map(|mounted| mounted.leaves.values())
                .map(Certificate::sha256)
                .collect()
        };
        provide_secret(&sim, &EXTERNAL_CA, "external", &hosts_of_three_members);
        sim.run_steps(&vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
            Action::ScaleTo(5).then_continue(),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
        ])
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SANMismatch".into())
        );

        // The three named members still get a renewed certificate. They all share it, so there is one fingerprint.
        let before = fingerprints(&sim);
        provide_secret(&sim, &EXTERNAL_CA, "external", &hosts_of_three_members);
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
        ])
        .await;
        let after = fingerprints(&sim);
        assert!(
            after.len() == 1 && after != before,
            "{}",
            sim.failure_report("the certificate was not renewed")
        );

        // A wildcard certificate lets the two new members join.
        provide_secret(&sim, &EXTERNAL_CA, "external", &WILDCARD_HOSTS);
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_tls_is_ready(&sim);
    });
}

/// After a long hibernation, the members' certificates have expired and are rejected, so their health is unknown. The
/// issuer has renewed the Secrets meanwhile, perhaps with another CA.
#[test]
fn expired_external_certificates_are_replaced() {
    let first_ca = new_ca();
    let second_ca = new_ca();
    let pause: SpecEdit = |spec| spec.paused = true;
    let days = |count: i64| SignedDuration::from_hours(24 * count);

    // (whether peer certificates are external too, CA of the renewed Secret, whether the cluster is paused)
    for (has_external_peer_ca, renewing_ca, is_paused) in [
        (true, &first_ca, false),
        (false, &first_ca, false),
        (true, &second_ca, false),
        (true, &second_ca, true),
    ] {
        let mut spec = tls_spec_with_replicas(3);
        USE_EXTERNAL_SECRETS(&mut spec);
        if !has_external_peer_ca {
            spec.tls.peer.secret_ref = None;
        }

        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            provide_secret(&sim, &first_ca, "external", &WILDCARD_HOSTS);
            sim.run_steps(&vec![
                Action::CreateCluster(spec).then_wait_for(Expect::Ready),
            ])
            .await;
            if is_paused {
                sim.run_steps(&vec![Action::EditSpec(pause).then_continue()])
                    .await;
            }

            // The lifetime of external certificates starts at the real time. Move the model's clock past their 90 days.
            let later = Timestamp::now() + days(100);
            let ticks = later.duration_since(sim.world.lock().now()).as_secs() / TICK_SECONDS;
            sim.world.lock().tick += u64::try_from(ticks).unwrap();
            provide_secret_valid_for(&sim, renewing_ca, "external", &WILDCARD_HOSTS, days(400));
            let expected = if is_paused {
                Expect::AnyState
            } else {
                Expect::Ready
            };
            sim.run_steps(&vec![
                Action::ReconcileTimes(PASSES_TO_RENEW_CERTIFICATES).then_wait_for(expected),
            ])
            .await;
            sim.world.lock().assert_certificates_are_fresh();
        });
    }
}
