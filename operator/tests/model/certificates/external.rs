//! External certificates, which users provide.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use crds::{
    EtcdClusterSpec,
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
    Do, End, NAME, PASSES, Run, moments, play, play_with_faults, replicas, runtime, some,
    world::{
        NAMESPACE, World,
        certificates::{names, text},
    },
};

use super::{Change, made, secure};

/// Stores an external Secret with a certificate for these hosts, and its CA.
fn give(run: &Run, issuer: &Issuer, name: &str, hosts: &[&str]) {
    give_for(run, issuer, name, hosts, LEAF_LIFE);
}

/// Like [`give`], with a certificate of this lifetime.
fn give_for(run: &Run, issuer: &Issuer, name: &str, hosts: &[&str], life: SignedDuration) {
    store(&mut run.world.lock(), issuer, name, hosts, life);
}

fn store(world: &mut World, issuer: &Issuer, name: &str, hosts: &[&str], life: SignedDuration) {
    let now = Timestamp::now();
    let hosts = hosts.iter().map(|&host| host.to_owned()).collect();
    let minted = issue::sign(issuer, "root", &hosts, Use::Member, now, life);
    let minted = minted.unwrap();
    let files = [
        ("tls.crt", minted.certificate),
        ("tls.key", minted.key),
        ("ca.crt", issuer.certificate.pem()),
    ];
    let files = files.map(|(file, text)| (file, ByteString(text.into_bytes())));
    let data: BTreeMap<&str, ByteString> = files.into();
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

fn tls_ready(run: &Run) -> (String, String) {
    let condition = run.world.lock().condition(condition::TLS_READY);
    (condition.status, condition.reason)
}

#[test]
fn external_certificates_are_validated_before_members_get_them() {
    let issuer = issuer();
    let mut spec = secure(3);
    spec.tls.client.secret_ref = Some(given());
    let peers = LocalObjectReference {
        name: "given-peer".into(),
    };
    spec.tls.peer.secret_ref = Some(peers);
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let play = async |run: &mut Run, what: Do, end: End| {
            run.live(&vec![(what, end)]).await;
        };
        play(&mut run, Do::Create(spec), End::Any).await;
        play(&mut run, Do::Passes(20), End::Any).await;
        assert_eq!(tls_ready(&run), ("False".into(), "SecretMissing".into()));
        give(&run, &issuer, "given-peer", &HOSTS);
        give(&run, &issuer, "given", &["*.db-peer.test.svc"]);
        play(&mut run, Do::Passes(20), End::Any).await;
        assert_eq!(tls_ready(&run), ("False".into(), "SANMismatch".into()));
        assert!(run.world.lock().store.all("pods").is_empty());
        give(&run, &issuer, "given", &HOSTS);
        play(&mut run, Do::Passes(20), End::Ready).await;
        assert_eq!(tls_ready(&run), ("True".into(), "CertificatesInUse".into()));
        // A renewed certificate that matches no member is not distributed.
        give(&run, &issuer, "given", &["db-client.prod.svc"]);
        play(&mut run, Do::Passes(20), End::Ready).await;
        assert_eq!(tls_ready(&run), ("False".into(), "SANMismatch".into()));
        // Switch the running cluster back to the operator's CAs.
        run.world.lock().books.allowed += 2;
        let own: fn(&mut EtcdClusterSpec) = |spec| {
            spec.tls.client.secret_ref = None;
            spec.tls.peer.secret_ref = None;
        };
        play(&mut run, Do::Spec(own), End::Any).await;
        play(&mut run, Do::Passes(200), End::Ready).await;
        assert_eq!(tls_ready(&run).0, "True");
    });
}

/// Replaces the CA bundle in an external Secret. `None` deletes the Secret.
fn trust(run: &Run, name: &str, pem: Option<&str>) {
    let mut world = run.world.lock();
    let Some(pem) = pem else {
        let key = ("secrets".to_owned(), NAMESPACE.to_owned(), name.to_owned());
        world.store.objects.remove(&key);
        return;
    };
    let file = json!(ByteString(pem.as_bytes().to_vec()));
    world.store.change("secrets", NAMESPACE, name, |secret| {
        secret["data"]["ca.crt"] = file;
    });
}

fn issuer() -> Issuer {
    let minted = issue::authority(Side::Client, Timestamp::now()).unwrap();
    Issuer::read(&minted.certificate, &minted.key).unwrap()
}

/// Takes all client certificates from the Secret `given`.
fn given() -> ClientSecrets {
    ClientSecrets {
        server: "given".into(),
        trusted_ca: "given".into(),
        operator_client: "given".into(),
    }
}

/// Takes them from three Secrets, which can change separately.
fn apart() -> ClientSecrets {
    ClientSecrets {
        server: "server".into(),
        trusted_ca: "ca".into(),
        operator_client: "root".into(),
    }
}

/// An external issuer may write the new CA before its certificates, or an empty bundle.
#[test]
fn an_external_ca_that_signed_nothing_in_use_reaches_no_member() {
    let (first, second) = (issuer(), issuer());
    let mut spec = secure(3);
    spec.tls.client.secret_ref = Some(apart());
    spec.tls.peer.secret_ref = Some(LocalObjectReference {
        name: "peer".into(),
    });
    let new = second.certificate.pem();
    runtime().block_on(async {
        let mut run = Run::new(plan);
        for name in ["server", "ca", "root", "peer"] {
            give(&run, &first, name, &HOSTS);
        }
        let play = async |run: &mut Run, what: Do| {
            run.live(&vec![(what, End::Ready)]).await;
        };
        let believed = |run: &Run| -> Vec<String> {
            let world = run.world.lock();
            let map: ConfigMap = world.read("configmaps", "db-trust").unwrap();
            map.data.unwrap().into_values().collect()
        };
        play(&mut run, Do::Create(spec)).await;
        let before = believed(&run);
        for (pem, reason) in [
            (Some(new.as_str()), "CertificateUnusable"),
            (Some(""), "CertificateUnusable"),
            (None, "SecretMissing"),
        ] {
            for name in ["ca", "peer"] {
                trust(&run, name, pem);
                play(&mut run, Do::Passes(20)).await;
                assert_eq!(tls_ready(&run), ("False".into(), reason.into()));
                // A restarted member gets the same files as the others.
                let again = vec![
                    (Do::DeletePod("db-1-0"), End::Any),
                    (Do::Passes(20), End::Any),
                ];
                run.live(&again).await;
                let status = run.world.lock().cluster(NAME).unwrap().status.unwrap();
                assert_eq!(status.ready.unwrap(), "3/3");
                assert_eq!(believed(&run), before);
                give(&run, &first, name, &HOSTS);
                play(&mut run, Do::Passes(20)).await;
                assert_eq!(tls_ready(&run).0, "True");
            }
        }
        // With these certificates members would accept each other, but not the operator.
        for name in ["server", "ca", "peer"] {
            give(&run, &second, name, &HOSTS);
        }
        play(&mut run, Do::Passes(20)).await;
        let reason = "CertificateUnusable".to_owned();
        assert_eq!(tls_ready(&run), ("False".into(), reason));
        give(&run, &second, "root", &HOSTS);
        play(&mut run, Do::Passes(60)).await;
        assert_eq!(tls_ready(&run), ("True".into(), "CARotation".into()));
        // Applications may still have certificates of the old CA.
        let both = first.certificate.pem() + &new;
        assert_eq!(believed(&run), [both, new.clone()]);
        run.world.lock().tick += 7 * 24 * 3600 / 5;
        play(&mut run, Do::Passes(20)).await;
        assert_eq!(tls_ready(&run), ("True".into(), "CertificatesInUse".into()));
        assert_eq!(believed(&run), [new.clone(), new]);
    });
}

/// An external issuer renews certificates one by one, and the operator's may be weeks ahead of the others.
#[test]
fn members_are_looked_after_while_only_the_operator_has_a_new_certificate() {
    let (first, second) = (issuer(), issuer());
    let mut spec = secure(3);
    spec.tls.client.secret_ref = Some(apart());
    runtime().block_on(async {
        let mut run = Run::new(plan);
        for name in ["server", "ca", "root"] {
            give(&run, &first, name, &HOSTS);
        }
        run.live(&vec![(Do::Create(spec), End::Ready)]).await;
        let others: fn(&mut World) = |world| {
            store(world, &EXTERNAL_CA, "root", &HOSTS, LEAF_LIFE);
        };
        for (change, reason) in [
            (Do::Hand(others), "CertificateUnusable"),
            (Do::DeleteSecret("root"), "SecretMissing"),
        ] {
            run.live(&vec![
                (change, End::Any),
                (Do::DeletePod("db-1-0"), End::Any),
                (Do::Passes(40), End::Ready),
            ])
            .await;
            assert_eq!(tls_ready(&run), ("False".into(), reason.into()));
        }
        for name in ["root", "server", "ca"] {
            give(&run, &second, name, &HOSTS);
        }
        run.live(&vec![(Do::Passes(60), End::Ready)]).await;
        assert_eq!(tls_ready(&run).0, "True");
        let kept = |run: &Run| -> Option<Secret> {
            let world = run.world.lock();
            world.read("secrets", "db-operator-tls")
        };
        let shown = Certificate::read(&text(&kept(&run).unwrap(), "tls.crt"));
        assert_eq!(shown[0].issuer, second.certificate.name);
        // With the cluster's own CA the saved certificate is not needed. Its bundle includes both external CAs.
        run.world.lock().books.allowed += 2;
        run.live(&vec![
            (Do::Spec(OWN), End::Any),
            (Do::Passes(200), End::Ready),
        ])
        .await;
        assert!(kept(&run).is_none());
    });
}

/// A problem with the certificates of one side must not let those of the other side expire.
#[test]
fn peer_certificates_are_renewed_while_external_client_certificates_are_invalid() {
    let (issuer, names) = (issuer(), HOSTS);
    let mut spec = secure(3);
    spec.tls.client.secret_ref = Some(given());
    runtime().block_on(async {
        let mut run = Run::new(plan);
        give(&run, &issuer, "given", &names);
        run.play(&vec![(Do::Create(spec), End::Ready)])
            .await
            .unwrap_or_else(|story| panic!("{story}"));
        let shown = |run: &Run, side: Side| -> Vec<Certificate> {
            let world = run.world.lock();
            let files = world.lives.values().map(|life| life.files.as_ref());
            files
                .map(|files| files.unwrap().leaves[&side].clone())
                .collect()
        };
        let before = shown(&run, Side::Client);
        give(&run, &issuer, "given", &["db-client.prod.svc"]);
        run.world.lock().tick += 61 * 24 * 3600 / 5;
        run.play(&vec![(Do::Passes(100), End::Ready)])
            .await
            .unwrap_or_else(|story| panic!("{story}"));
        assert_eq!(tls_ready(&run), ("False".into(), "SANMismatch".into()));
        assert_eq!(shown(&run, Side::Client), before);
        let now = run.world.lock().now();
        let mut peers = shown(&run, Side::Peer).into_iter();
        assert!(peers.all(|leaf| leaf.renewal_time() > now));
    });
}

static EXTERNAL_CA: LazyLock<Issuer> = LazyLock::new(issuer);
const USE_EXTERNAL: Change = |spec| {
    spec.tls.client.secret_ref = Some(given());
    spec.tls.peer.secret_ref = Some(LocalObjectReference {
        name: "given".into(),
    });
};
const OWN: Change = |spec| {
    spec.tls.client.secret_ref = None;
    spec.tls.peer.secret_ref = None;
};
/// Stores external certificates. Also allows two more CAs for each side: switching back needs one, and so does each
/// revert.
const GIVE: Do = Do::Hand(|world| {
    world.books.allowed += 2;
    store(world, &EXTERNAL_CA, "given", &HOSTS, LEAF_LIFE);
});

/// After a change of the CA, returns how many seconds clients knew the new CA before members presented its
/// certificates.
async fn seconds_of_notice(run: &mut Run) -> u64 {
    let shown = |world: &World| -> BTreeSet<String> {
        let files = world.lives.values().filter_map(|life| life.files.as_ref());
        files
            .map(|files| files.leaves[&Side::Client].issuer.clone())
            .collect()
    };
    let before = shown(&run.world.lock());
    let mut known = BTreeMap::new();
    for _ in 0..PASSES {
        run.pass().await;
        let world = run.world.lock();
        assert!(world.broken.is_empty(), "{:?}", world.broken);
        let clients: Option<Secret> = world.read("secrets", "db-client-tls");
        let trust: ConfigMap = world.read("configmaps", "db-trust").unwrap();
        let believed = match clients {
            Some(clients) => text(&clients, "ca.crt"),
            None => trust.data.unwrap()[Side::Client.bundle_file()].clone(),
        };
        for name in names(&believed) {
            known.entry(name).or_insert(world.tick);
        }
        if let Some(new) = shown(&world).difference(&before).next() {
            return (world.tick - known[new]) * 5;
        }
    }
    panic!("{}", run.story("members show what they did"));
}

/// Clients that mount the client Secret get the new CA early enough to switch.
#[test]
fn switching_to_external_certificates_and_back_locks_out_no_client() {
    let rotation = |run: &Run| {
        let status = run.world.lock().cluster(NAME).unwrap().status.unwrap();
        status.tls.unwrap().client_ca.unwrap().rotation
    };
    let secret = |run: &Run, name: &str| {
        let world = run.world.lock();
        world.store.get("secrets", NAMESPACE, name).is_some()
    };
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&vec![made(3), (GIVE, End::Any)]).await;
        run.act(&Do::Spec(USE_EXTERNAL));
        assert!(seconds_of_notice(&mut run).await >= 300);
        run.live(&vec![(Do::Passes(100), End::Ready)]).await;
        assert_eq!(tls_ready(&run), ("True".into(), "CARotation".into()));
        assert_eq!(rotation(&run), Some(Rotation::Retiring));
        let believed = |run: &Run| {
            let world = run.world.lock();
            let map: ConfigMap = world.read("configmaps", "db-trust").unwrap();
            let data = map.data.unwrap();
            Side::ALL.map(|side| names(&data[side.bundle_file()]).len())
        };
        assert_eq!(believed(&run), [2, 1]);
        assert!(secret(&run, "db-client-tls"));
        // The old CAs are kept until the grace period ends.
        run.world.lock().tick += 7 * 24 * 3600 / 5;
        run.live(&vec![(Do::Passes(40), End::Ready)]).await;
        assert_eq!(tls_ready(&run), ("True".into(), "CertificatesInUse".into()));
        assert_eq!(believed(&run), [1, 1]);
        let left = ["db-client-tls", "db-client-ca", "db-peer-ca"];
        assert!(left.iter().all(|name| !secret(&run, name)));
        run.act(&Do::Spec(OWN));
        assert!(seconds_of_notice(&mut run).await >= 300);
        run.live(&vec![(Do::Passes(100), End::Ready)]).await;
        assert_eq!(believed(&run), [2, 1]);
        assert!(secret(&run, "db-client-tls"));
    });
    let scenario = vec![
        made(3),
        (GIVE, End::Ready),
        (Do::Spec(USE_EXTERNAL), End::Any),
        (Do::Passes(140), End::Ready),
        (Do::Spec(OWN), End::Any),
        (Do::Passes(200), End::Ready),
    ];
    play_with_faults("external certificates", &scenario, some(2));
}

/// Members trust only their current CA. The operator still reaches them, and renews their certificates.
#[test]
fn a_running_cluster_is_managed_while_external_certificates_are_missing() {
    let scenario = vec![
        made(3),
        (Do::Spec(USE_EXTERNAL), End::Any),
        (Do::Passes(20), End::Ready),
        (Do::DeletePod("db-1-0"), End::Any),
        (Do::Passes(20), End::Ready),
        (Do::Hand(|world| world.tick += 61 * 24 * 3600 / 5), End::Any),
        (Do::Passes(100), End::Ready),
    ];
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&scenario).await;
        assert_eq!(tls_ready(&run), ("False".into(), "SecretMissing".into()));
        let now = run.world.lock().now();
        let first = run.world.lock().cluster(NAME).unwrap().status.unwrap();
        let first = first.tls.unwrap().not_after.unwrap().0;
        assert!(first.duration_since(now) > SignedDuration::from_hours(60 * 24));
        run.live(&vec![(GIVE, End::Any), (Do::Passes(140), End::Ready)])
            .await;
        assert_eq!(tls_ready(&run), ("True".into(), "CARotation".into()));
    });
}

/// Members trust each other throughout.
#[test]
fn a_switch_to_external_certificates_can_be_reverted_at_any_moment() {
    for passes in moments(130, 11) {
        let scenario = vec![
            made(3),
            (GIVE, End::Ready),
            (Do::Spec(USE_EXTERNAL), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::Spec(OWN), End::Any),
            (Do::Passes(200), End::Ready),
        ];
        play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes} passes: {story}"));
    }
}

/// The members' certificates are valid for the endpoints in the status, and missing host names are reported.
#[test]
fn endpoints_are_those_that_an_external_certificate_covers() {
    let long = [
        "*.db-peer.prod.svc",
        "*.db-peer.prod.svc.cluster.local",
        "db-client.prod.svc",
        "db-client.prod.svc.cluster.local",
        "etcd.example.com",
        "10.0.0.9",
    ];
    let mut spec = secure(3);
    USE_EXTERNAL(&mut spec);
    let more: Change = |spec| {
        spec.tls.client.extra_sans = vec!["etcd.example.com".into(), "10.0.0.9".into()];
    };
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let endpoints = |run: &Run| {
            run.world
                .lock()
                .cluster(NAME)
                .unwrap()
                .status
                .unwrap()
                .endpoints
        };
        give(&run, &EXTERNAL_CA, "given", &HOSTS);
        run.live(&vec![(Do::Create(spec), End::Ready)]).await;
        assert_eq!(
            endpoints(&run),
            [
                "https://db-client.prod.svc:2379",
                "https://db-0-0.db-peer.prod.svc:2379",
                "https://db-1-0.db-peer.prod.svc:2379",
                "https://db-2-0.db-peer.prod.svc:2379",
            ]
        );
        assert_eq!(tls_ready(&run).0, "True");
        run.live(&vec![(Do::Spec(more), End::Ready)]).await;
        assert_eq!(tls_ready(&run), ("False".into(), "SANMismatch".into()));
        give(&run, &EXTERNAL_CA, "given", &long);
        run.live(&vec![(Do::Passes(60), End::Ready)]).await;
        assert_eq!(tls_ready(&run).0, "True");
        let all = endpoints(&run);
        assert_eq!(all.len(), 4);
        assert!(
            all.iter()
                .all(|url| url.ends_with(".svc.cluster.local:2379"))
        );
    });
}

/// The certificate lists members by name, and its issuer does not know of new members.
#[test]
fn an_external_certificate_reaches_the_members_that_it_names() {
    let names = [
        "db-0-0.db-peer.prod.svc",
        "db-1-0.db-peer.prod.svc",
        "db-2-0.db-peer.prod.svc",
        "db-client.prod.svc",
    ];
    let mut spec = secure(3);
    USE_EXTERNAL(&mut spec);
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let shown = |run: &Run| -> BTreeSet<String> {
            let world = run.world.lock();
            let files = world.lives.values().filter_map(|life| life.files.as_ref());
            let leaves = files.flat_map(|files| files.leaves.values());
            leaves.map(Certificate::sha256).collect()
        };
        give(&run, &EXTERNAL_CA, "given", &names);
        run.live(&vec![
            (Do::Create(spec), End::Ready),
            (Do::Spec(replicas(5)), End::Any),
            (Do::Passes(60), End::Any),
        ])
        .await;
        assert_eq!(tls_ready(&run), ("False".into(), "SANMismatch".into()));
        let before = shown(&run);
        give(&run, &EXTERNAL_CA, "given", &names);
        run.live(&vec![(Do::Passes(60), End::Any)]).await;
        let after = shown(&run);
        assert!(after.len() == 1 && after != before, "{}", run.story(""));
        give(&run, &EXTERNAL_CA, "given", &HOSTS);
        run.live(&vec![(Do::Passes(60), End::Ready)]).await;
        assert_eq!(tls_ready(&run).0, "True");
    });
}

/// This happens after a long hibernation. The members' certificates are rejected, so their health is unknown. The
/// issuer has renewed the Secrets meanwhile, perhaps with another CA.
#[test]
fn expired_external_certificates_are_replaced() {
    let (first, second) = (issuer(), issuer());
    let pause: fn(&mut EtcdClusterSpec) = |spec| spec.paused = true;
    let days = |count: i64| SignedDuration::from_hours(24 * count);
    for (both, next, paused) in [
        (true, &first, false),
        (false, &first, false),
        (true, &second, false),
        (true, &second, true),
    ] {
        let mut spec = secure(3);
        USE_EXTERNAL(&mut spec);
        spec.tls.peer.secret_ref = spec.tls.peer.secret_ref.take().filter(|_| both);
        runtime().block_on(async {
            let mut run = Run::new(plan);
            give(&run, &first, "given", &HOSTS);
            run.live(&vec![(Do::Create(spec), End::Ready)]).await;
            if paused {
                run.live(&vec![(Do::Spec(pause), End::Any)]).await;
            }
            // Certificates are checked against the real clock.
            let late = Timestamp::now() + days(100);
            let late = late.duration_since(run.world.lock().now()).as_secs() / 5;
            run.world.lock().tick += u64::try_from(late).unwrap();
            give_for(&run, next, "given", &HOSTS, days(400));
            let end = if paused { End::Any } else { End::Ready };
            run.live(&vec![(Do::Passes(100), end)]).await;
            let world = run.world.lock();
            let now = world.now();
            for life in world.lives.values() {
                let leaves = &life.files.as_ref().unwrap().leaves;
                assert!(leaves.values().all(|leaf| leaf.renewal_time() > now));
            }
        });
    }
}
