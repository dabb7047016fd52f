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
    pki::{Certificate, Issuer, LEAF_LIFE},
    plan::plan,
};
use serde_json::json;

use crate::model::{
    certificates::{
        ONE_CA_EACH, TWO_CLIENT_CAS, create_tls_cluster, default_tls_spec, trusted_cas,
    },
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, SpecEdit},
    simulation::{MAX_PASSES, Simulation, runtime, try_play},
    world::{
        NAMESPACE, TICK_SECONDS, World,
        certificates::{DAYS_UNTIL_RENEWAL, certificate_names, secret_file},
    },
};

/// Stores an external Secret with a certificate for these hosts, and its CA.
fn provide_secret(sim: &Simulation, issuer: &Issuer, name: &str, hosts: &[&str]) {
    provide_secret_valid_for(sim, issuer, name, hosts, LEAF_LIFE);
}

/// Like [`provide_secret`], with a certificate of this lifetime.
fn provide_secret_valid_for(
    sim: &Simulation,
    issuer: &Issuer,
    name: &str,
    hosts: &[&str],
    lifetime: SignedDuration,
) {
    store_secret(&mut sim.world.lock(), issuer, name, hosts, lifetime);
}

fn store_secret(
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
const HOSTS: [&str; 2] = ["*.db-peer.prod.svc", "db-client.prod.svc"];

/// The status and the reason of the condition TLSReady.
fn tls_ready_condition(sim: &Simulation) -> (String, String) {
    let condition = sim.world.lock().condition(condition::TLS_READY);
    (condition.status, condition.reason)
}

#[test]
fn invalid_external_certificates_reach_no_member() {
    let issuer = new_ca();
    let mut spec = default_tls_spec(3);
    spec.tls.client.secret_ref = Some(one_secret());
    let peers = LocalObjectReference {
        name: "external-peer".into(),
    };
    spec.tls.peer.secret_ref = Some(peers);

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let step = async |sim: &mut Simulation, action: Action, expected: Expect| {
            sim.play(&vec![(action, expected)]).await;
        };
        step(&mut sim, Action::CreateCluster(spec), Expect::Anything).await;
        step(&mut sim, Action::Reconcile(20), Expect::Anything).await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SecretMissing".into())
        );

        provide_secret(&sim, &issuer, "external-peer", &HOSTS);
        provide_secret(&sim, &issuer, "external", &["*.db-peer.test.svc"]);
        step(&mut sim, Action::Reconcile(20), Expect::Anything).await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SANMismatch".into())
        );
        assert!(sim.world.lock().store.all("pods").is_empty());

        provide_secret(&sim, &issuer, "external", &HOSTS);
        step(&mut sim, Action::Reconcile(20), Expect::Ready).await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CertificatesInUse".into())
        );

        // A renewed certificate that matches no member is not distributed.
        provide_secret(&sim, &issuer, "external", &["db-client.prod.svc"]);
        step(&mut sim, Action::Reconcile(20), Expect::Ready).await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SANMismatch".into())
        );

        // Switch the running cluster back to the operator's CAs.
        sim.world.lock().ca_ledger.extra_cas_allowed += 2;
        step(
            &mut sim,
            Action::EditSpec(USE_OPERATOR_CAS),
            Expect::Anything,
        )
        .await;
        step(&mut sim, Action::Reconcile(200), Expect::Ready).await;
        assert_eq!(tls_ready_condition(&sim).0, "True");
    });
}

/// Replaces the CA bundle in an external Secret. `None` deletes the Secret.
fn set_ca_bundle(sim: &Simulation, name: &str, pem: Option<&str>) {
    let mut world = sim.world.lock();
    let Some(pem) = pem else {
        world.store.remove("secrets", name);
        return;
    };
    let file = json!(ByteString(pem.as_bytes().to_vec()));
    world.store.change("secrets", NAMESPACE, name, |secret| {
        secret["data"]["ca.crt"] = file;
    });
}

fn new_ca() -> Issuer {
    let issued = issue::authority(Side::Client, Timestamp::now()).unwrap();
    Issuer::read(&issued.certificate, &issued.key).unwrap()
}

/// Takes all client certificates from the Secret `external`.
fn one_secret() -> ClientSecrets {
    ClientSecrets {
        server: "external".into(),
        trusted_ca: "external".into(),
        operator_client: "external".into(),
    }
}

/// Takes them from three Secrets, which can change separately.
fn separate_secrets() -> ClientSecrets {
    ClientSecrets {
        server: "server".into(),
        trusted_ca: "ca".into(),
        operator_client: "root".into(),
    }
}

/// An external issuer may write the new CA before its certificates, or an empty bundle.
#[test]
fn unrelated_external_ca_reaches_no_member() {
    let first_ca = new_ca();
    let second_ca = new_ca();
    let mut spec = default_tls_spec(3);
    spec.tls.client.secret_ref = Some(separate_secrets());
    spec.tls.peer.secret_ref = Some(LocalObjectReference {
        name: "peer".into(),
    });
    let second_pem = second_ca.certificate.pem();

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        for name in ["server", "ca", "root", "peer"] {
            provide_secret(&sim, &first_ca, name, &HOSTS);
        }
        let step = async |sim: &mut Simulation, action: Action| {
            sim.play(&vec![(action, Expect::Ready)]).await;
        };
        let bundles = |sim: &Simulation| -> Vec<String> {
            let world = sim.world.lock();
            let config_map: ConfigMap = world.read("configmaps", "db-trust").unwrap();
            config_map.data.unwrap().into_values().collect()
        };

        step(&mut sim, Action::CreateCluster(spec)).await;
        let before = bundles(&sim);
        for (pem, reason) in [
            (Some(second_pem.as_str()), "CertificateUnusable"),
            (Some(""), "CertificateUnusable"),
            (None, "SecretMissing"),
        ] {
            for name in ["ca", "peer"] {
                set_ca_bundle(&sim, name, pem);
                step(&mut sim, Action::Reconcile(20)).await;
                assert_eq!(tls_ready_condition(&sim), ("False".into(), reason.into()));

                // A restarted member gets the same files as the others.
                let restart = vec![
                    (Action::DeletePod("db-1-0"), Expect::Anything),
                    (Action::Reconcile(20), Expect::Anything),
                ];
                sim.play(&restart).await;
                let status = sim.status();
                assert_eq!(status.ready.unwrap(), "3/3");
                assert_eq!(bundles(&sim), before);
                provide_secret(&sim, &first_ca, name, &HOSTS);
                step(&mut sim, Action::Reconcile(20)).await;
                assert_eq!(tls_ready_condition(&sim).0, "True");
            }
        }

        // With these certificates members would accept each other, but not the operator.
        for name in ["server", "ca", "peer"] {
            provide_secret(&sim, &second_ca, name, &HOSTS);
        }
        step(&mut sim, Action::Reconcile(20)).await;
        let reason = "CertificateUnusable".to_owned();
        assert_eq!(tls_ready_condition(&sim), ("False".into(), reason));

        provide_secret(&sim, &second_ca, "root", &HOSTS);
        step(&mut sim, Action::Reconcile(60)).await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CARotation".into())
        );

        // Applications may still have certificates of the old CA.
        let both_pems = first_ca.certificate.pem() + &second_pem;
        assert_eq!(bundles(&sim), [both_pems, second_pem.clone()]);
        sim.world.lock().skip_days(7);
        step(&mut sim, Action::Reconcile(20)).await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CertificatesInUse".into())
        );
        assert_eq!(bundles(&sim), [second_pem.clone(), second_pem]);
    });
}

/// An external issuer renews certificates one by one, and the operator's may be weeks ahead of the others.
#[test]
fn early_operator_certificate_keeps_members_reachable() {
    let first_ca = new_ca();
    let second_ca = new_ca();
    let mut spec = default_tls_spec(3);
    spec.tls.client.secret_ref = Some(separate_secrets());

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        for name in ["server", "ca", "root"] {
            provide_secret(&sim, &first_ca, name, &HOSTS);
        }
        sim.play(&vec![(Action::CreateCluster(spec), Expect::Ready)])
            .await;

        let renew_with_other_ca: fn(&mut World) = |world| {
            store_secret(world, &EXTERNAL_CA, "root", &HOSTS, LEAF_LIFE);
        };
        for (change, reason) in [
            (Action::Mutate(renew_with_other_ca), "CertificateUnusable"),
            (Action::DeleteSecret("root"), "SecretMissing"),
        ] {
            sim.play(&vec![
                (change, Expect::Anything),
                (Action::DeletePod("db-1-0"), Expect::Anything),
                (Action::Reconcile(40), Expect::Ready),
            ])
            .await;
            assert_eq!(tls_ready_condition(&sim), ("False".into(), reason.into()));
        }

        for name in ["root", "server", "ca"] {
            provide_secret(&sim, &second_ca, name, &HOSTS);
        }
        sim.play(&vec![(Action::Reconcile(60), Expect::Ready)])
            .await;
        assert_eq!(tls_ready_condition(&sim).0, "True");
        let saved_secret = |sim: &Simulation| -> Option<Secret> {
            let world = sim.world.lock();
            world.read("secrets", "db-operator-tls")
        };
        let saved = Certificate::read(&secret_file(&saved_secret(&sim).unwrap(), "tls.crt"));
        assert_eq!(saved[0].issuer, second_ca.certificate.name);

        // With the cluster's own CA the saved certificate is not needed. Its bundle includes both external CAs.
        sim.world.lock().ca_ledger.extra_cas_allowed += 2;
        sim.play(&vec![
            (Action::EditSpec(USE_OPERATOR_CAS), Expect::Anything),
            (Action::Reconcile(200), Expect::Ready),
        ])
        .await;
        assert!(saved_secret(&sim).is_none());
    });
}

/// A problem with the certificates of one side must not let those of the other side expire.
#[test]
fn invalid_client_certificates_block_no_peer_renewal() {
    let issuer = new_ca();
    let mut spec = default_tls_spec(3);
    spec.tls.client.secret_ref = Some(one_secret());

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        provide_secret(&sim, &issuer, "external", &HOSTS);
        sim.play(&vec![(Action::CreateCluster(spec), Expect::Ready)])
            .await;
        let presented = |sim: &Simulation, side: Side| -> Vec<Certificate> {
            let world = sim.world.lock();
            let mounted = world
                .processes
                .values()
                .map(|life| life.certificates.as_ref());
            mounted
                .map(|mounted| mounted.unwrap().leaves[&side].clone())
                .collect()
        };

        let before = presented(&sim, Side::Client);
        provide_secret(&sim, &issuer, "external", &["db-client.prod.svc"]);
        sim.world.lock().skip_days(DAYS_UNTIL_RENEWAL);
        sim.play(&vec![(Action::Reconcile(100), Expect::Ready)])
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
const USE_EXTERNAL: SpecEdit = |spec| {
    spec.tls.client.secret_ref = Some(one_secret());
    spec.tls.peer.secret_ref = Some(LocalObjectReference {
        name: "external".into(),
    });
};
const USE_OPERATOR_CAS: SpecEdit = |spec| {
    spec.tls.client.secret_ref = None;
    spec.tls.peer.secret_ref = None;
};
/// Stores external certificates. Also allows two more CAs for each side: switching back needs one, and so does each
/// revert.
const PROVIDE_CERTIFICATES: Action = Action::Mutate(|world| {
    world.ca_ledger.extra_cas_allowed += 2;
    store_secret(world, &EXTERNAL_CA, "external", &HOSTS, LEAF_LIFE);
});

/// After a change of the CA, returns how many seconds clients knew the new CA before members presented its
/// certificates.
async fn seconds_of_notice(sim: &mut Simulation) -> u64 {
    let presented_cas = |world: &World| -> BTreeSet<String> {
        let mounted = world
            .processes
            .values()
            .filter_map(|life| life.certificates.as_ref());
        mounted
            .map(|mounted| mounted.leaves[&Side::Client].issuer.clone())
            .collect()
    };
    let before = presented_cas(&sim.world.lock());
    let mut known_since = BTreeMap::new();
    for _ in 0..MAX_PASSES {
        sim.reconcile().await;
        let world = sim.world.lock();
        assert!(world.violations.is_empty(), "{:?}", world.violations);
        let client_secret: Option<Secret> = world.read("secrets", "db-client-tls");
        let trust: ConfigMap = world.read("configmaps", "db-trust").unwrap();
        let client_bundle = match client_secret {
            Some(client_secret) => secret_file(&client_secret, "ca.crt"),
            None => trust.data.unwrap()[Side::Client.bundle_file()].clone(),
        };
        for name in certificate_names(&client_bundle) {
            known_since.entry(name).or_insert(world.tick);
        }
        if let Some(new_issuer) = presented_cas(&world).difference(&before).next() {
            return (world.tick - known_since[new_issuer]) * TICK_SECONDS.unsigned_abs();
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

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![
            create_tls_cluster(3),
            (PROVIDE_CERTIFICATES, Expect::Anything),
        ])
        .await;
        sim.apply(&Action::EditSpec(USE_EXTERNAL));
        assert!(seconds_of_notice(&mut sim).await >= 300);
        sim.play(&vec![(Action::Reconcile(100), Expect::Ready)])
            .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CARotation".into())
        );
        assert_eq!(rotation(&sim), Some(Rotation::Retiring));
        assert_eq!(trusted_cas(&sim), TWO_CLIENT_CAS);
        assert!(has_secret(&sim, "db-client-tls"));

        // The old CAs are kept until the grace period ends.
        sim.world.lock().skip_days(7);
        sim.play(&vec![(Action::Reconcile(40), Expect::Ready)])
            .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CertificatesInUse".into())
        );
        assert_eq!(trusted_cas(&sim), ONE_CA_EACH);
        let obsolete = ["db-client-tls", "db-client-ca", "db-peer-ca"];
        assert!(obsolete.iter().all(|name| !has_secret(&sim, name)));

        // Switch back to the operator's CAs.
        sim.apply(&Action::EditSpec(USE_OPERATOR_CAS));
        assert!(seconds_of_notice(&mut sim).await >= 300);
        sim.play(&vec![(Action::Reconcile(100), Expect::Ready)])
            .await;
        assert_eq!(trusted_cas(&sim), TWO_CLIENT_CAS);
        assert!(has_secret(&sim, "db-client-tls"));
    });

    let scenario = vec![
        create_tls_cluster(3),
        (PROVIDE_CERTIFICATES, Expect::Ready),
        (Action::EditSpec(USE_EXTERNAL), Expect::Anything),
        (Action::Reconcile(140), Expect::Ready),
        (Action::EditSpec(USE_OPERATOR_CAS), Expect::Anything),
        (Action::Reconcile(200), Expect::Ready),
    ];
    play_with_faults(
        "external certificates",
        &scenario,
        Faults::sparse_from_step(2),
    );
}

/// Members trust only their current CA. The operator still reaches them, and renews their certificates.
#[test]
fn missing_external_certificates_block_no_management() {
    let scenario = vec![
        create_tls_cluster(3),
        (Action::EditSpec(USE_EXTERNAL), Expect::Anything),
        (Action::Reconcile(20), Expect::Ready),
        (Action::DeletePod("db-1-0"), Expect::Anything),
        (Action::Reconcile(20), Expect::Ready),
        (
            Action::Mutate(|world| world.skip_days(DAYS_UNTIL_RENEWAL)),
            Expect::Anything,
        ),
        (Action::Reconcile(100), Expect::Ready),
    ];
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&scenario).await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SecretMissing".into())
        );
        let now = sim.world.lock().now();
        let first_expiry = sim.status().tls.unwrap().not_after.unwrap().0;
        assert!(first_expiry.duration_since(now) > SignedDuration::from_hours(60 * 24));
        sim.play(&vec![
            (PROVIDE_CERTIFICATES, Expect::Anything),
            (Action::Reconcile(140), Expect::Ready),
        ])
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("True".into(), "CARotation".into())
        );
    });
}

/// Members trust each other throughout.
#[test]
fn switch_to_external_certificates_is_revertible() {
    for passes in sample_of((1..130).step_by(11)) {
        let scenario = vec![
            create_tls_cluster(3),
            (PROVIDE_CERTIFICATES, Expect::Ready),
            (Action::EditSpec(USE_EXTERNAL), Expect::Anything),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::EditSpec(USE_OPERATOR_CAS), Expect::Anything),
            (Action::Reconcile(200), Expect::Ready),
        ];
        try_play(&scenario, plan)
            .unwrap_or_else(|report| panic!("after {passes} passes: {report}"));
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
    let mut spec = default_tls_spec(3);
    USE_EXTERNAL(&mut spec);
    let add_extra_sans: SpecEdit = |spec| {
        spec.tls.client.extra_sans = vec!["etcd.example.com".into(), "10.0.0.9".into()];
    };

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let endpoints = |sim: &Simulation| sim.status().endpoints;

        provide_secret(&sim, &EXTERNAL_CA, "external", &HOSTS);
        sim.play(&vec![(Action::CreateCluster(spec), Expect::Ready)])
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
        assert_eq!(tls_ready_condition(&sim).0, "True");

        sim.play(&vec![(Action::EditSpec(add_extra_sans), Expect::Ready)])
            .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SANMismatch".into())
        );

        provide_secret(&sim, &EXTERNAL_CA, "external", &all_hosts);
        sim.play(&vec![(Action::Reconcile(60), Expect::Ready)])
            .await;
        assert_eq!(tls_ready_condition(&sim).0, "True");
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
fn external_certificate_reaches_only_named_members() {
    let three_members = [
        "db-0-0.db-peer.prod.svc",
        "db-1-0.db-peer.prod.svc",
        "db-2-0.db-peer.prod.svc",
        "db-client.prod.svc",
    ];
    let mut spec = default_tls_spec(3);
    USE_EXTERNAL(&mut spec);

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let fingerprints = |sim: &Simulation| -> BTreeSet<String> {
            let world = sim.world.lock();
            let mounted = world
                .processes
                .values()
                .filter_map(|life| life.certificates.as_ref());
            mounted
                .flat_map(|mounted| mounted.leaves.values())
                .map(Certificate::sha256)
                .collect()
        };
        provide_secret(&sim, &EXTERNAL_CA, "external", &three_members);
        sim.play(&vec![
            (Action::CreateCluster(spec), Expect::Ready),
            (Action::ScaleTo(5), Expect::Anything),
            (Action::Reconcile(60), Expect::Anything),
        ])
        .await;
        assert_eq!(
            tls_ready_condition(&sim),
            ("False".into(), "SANMismatch".into())
        );

        let before = fingerprints(&sim);
        provide_secret(&sim, &EXTERNAL_CA, "external", &three_members);
        sim.play(&vec![(Action::Reconcile(60), Expect::Anything)])
            .await;
        let after = fingerprints(&sim);
        assert!(
            after.len() == 1 && after != before,
            "{}",
            sim.failure_report("")
        );

        provide_secret(&sim, &EXTERNAL_CA, "external", &HOSTS);
        sim.play(&vec![(Action::Reconcile(60), Expect::Ready)])
            .await;
        assert_eq!(tls_ready_condition(&sim).0, "True");
    });
}

/// This happens after a long hibernation. The members' certificates are rejected, so their health is unknown. The
/// issuer has renewed the Secrets meanwhile, perhaps with another CA.
#[test]
fn expired_external_certificates_are_replaced() {
    let first_ca = new_ca();
    let second_ca = new_ca();
    let pause: SpecEdit = |spec| spec.paused = true;
    let days = |count: i64| SignedDuration::from_hours(24 * count);

    for (has_external_peer_ca, renewing_ca, is_paused) in [
        (true, &first_ca, false),
        (false, &first_ca, false),
        (true, &second_ca, false),
        (true, &second_ca, true),
    ] {
        let mut spec = default_tls_spec(3);
        USE_EXTERNAL(&mut spec);
        spec.tls.peer.secret_ref = spec
            .tls
            .peer
            .secret_ref
            .take()
            .filter(|_| has_external_peer_ca);

        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            provide_secret(&sim, &first_ca, "external", &HOSTS);
            sim.play(&vec![(Action::CreateCluster(spec), Expect::Ready)])
                .await;
            if is_paused {
                sim.play(&vec![(Action::EditSpec(pause), Expect::Anything)])
                    .await;
            }

            // Certificates are checked against the real clock.
            let later = Timestamp::now() + days(100);
            let ticks = later.duration_since(sim.world.lock().now()).as_secs() / TICK_SECONDS;
            sim.world.lock().tick += u64::try_from(ticks).unwrap();
            provide_secret_valid_for(&sim, renewing_ca, "external", &HOSTS, days(400));
            let expected = if is_paused {
                Expect::Anything
            } else {
                Expect::Ready
            };
            sim.play(&vec![(Action::Reconcile(100), expected)]).await;
            sim.world.lock().assert_certificates_are_fresh();
        });
    }
}
