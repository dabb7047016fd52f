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
    Do, End, NAME, Planner, Run, from, play, play_to_end, play_with_faults, replicas, runtime,
    sized, some,
    world::{
        NAMESPACE, World,
        certificates::{names, text},
    },
};

type Change = fn(&mut EtcdClusterSpec);

/// A spec that leaves TLS unset, which enables it.
pub fn secure(size: i32) -> Box<EtcdClusterSpec> {
    let mut spec = sized(size);
    spec.tls.enabled = None;
    spec
}

pub fn made(size: i32) -> (Do, End) {
    (Do::Create(secure(size)), End::Ready)
}

/// For each side: the name of the signing CA, and the number of CAs that members trust.
pub fn authorities(run: &Run) -> (Vec<String>, Vec<usize>) {
    let world = run.world.lock();
    let signs = Side::ALL.map(|side| {
        let secret: Secret = world
            .read("secrets", &format!("{NAME}-{}-ca", side.name()))
            .unwrap();
        names(&text(&secret, "tls.crt")).pop_first().unwrap()
    });
    let map: ConfigMap = world.read("configmaps", &format!("{NAME}-trust")).unwrap();
    let data = map.data.unwrap();
    let believed = Side::ALL.map(|side| names(&data[side.bundle_file()]).len());
    (signs.into(), believed.into())
}

#[test]
fn a_cluster_with_tls_is_created() {
    play_with_faults("create 1 with TLS", &vec![made(1)], from(0));
    play_with_faults("create 3 with TLS", &vec![made(3)], some(0));
}

#[test]
fn a_cluster_with_tls_lives_like_any_other() {
    let scenario = vec![
        made(3),
        (Do::Spec(replicas(5)), End::Ready),
        (Do::Spec(replicas(1)), End::Ready),
        (Do::DeleteAllPods, End::Ready),
        (Do::WipeStatus, End::Ready),
        (Do::DeleteSet("db-0"), End::Ready),
    ];
    play_with_faults("TLS", &scenario, some(1));
}

/// A ResourceQuota may refuse one more Secret, and an admission policy may refuse a deletion.
#[test]
fn refused_secrets_of_joining_or_removed_members_block_no_others() {
    let refuse: fn(&mut World) = |world| world.refuses = Some(|resource, _| resource == "secrets");
    let fill: fn(&mut World) = |world| world.space("db-0").0.fill(100, 950);
    for (before, after) in [(3, 5), (5, 3)] {
        let scenario = vec![
            made(before),
            (Do::Hand(refuse), End::Any),
            (Do::Spec(replicas(after)), End::Stalled("RequestRefused")),
            (Do::Hand(fill), End::Any),
            (Do::Passes(90), End::Stalled("RequestRefused")),
        ];
        runtime().block_on(async {
            let mut run = Run::new(plan);
            run.live(&scenario).await;
            let alarms = run.world.lock().space("db-0").0.alarms.len();
            assert_eq!(alarms, 0, "{}", run.story("the alarm stands"));
            assert_eq!(run.world.lock().counts(), (3, 0));
            run.world.lock().refuses = None;
            run.live(&vec![(Do::Passes(2), End::Ready)]).await;
        });
    }
}

/// An alarm must be disarmed while the renewal of certificates is refused.
#[test]
fn a_refused_renewal_holds_up_nothing_else() {
    let refuse: fn(&mut World) = |world| {
        world.refuses = Some(|resource, _| resource == "secrets");
        world.tick += 61 * 24 * 3600 / 5;
        world.space("db-0").0.fill(100, 950);
    };
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&vec![
            made(3),
            (Do::Hand(refuse), End::Any),
            (Do::Passes(90), End::Stalled("RequestRefused")),
        ])
        .await;
        let alarms = run.world.lock().space("db-0").0.alarms.len();
        assert_eq!(alarms, 0, "{}", run.story("the alarm stands"));
        run.world.lock().refuses = None;
        run.live(&vec![(Do::Passes(100), End::Ready)]).await;
        let world = run.world.lock();
        let now = world.now();
        for life in world.lives.values() {
            let leaves = &life.files.as_ref().unwrap().leaves;
            assert!(leaves.values().all(|leaf| leaf.renewal_time() > now));
        }
    });
}

/// For example, a user made one of the Secrets immutable.
#[test]
fn a_member_whose_certificates_cannot_be_renewed_lets_no_others_expire() {
    let refuse: fn(&mut World) = |world| {
        let is_first = |resource: &str, body: &Value| {
            let file = ByteString::deserialize(&body["data"]["server.crt"]).unwrap_or_default();
            let pem = String::from_utf8(file.0).unwrap();
            resource == "secrets" && names(&pem).contains("db-0")
        };
        world.refuses = Some(is_first);
        world.tick += 61 * 24 * 3600 / 5;
    };
    let scenario = vec![
        made(3),
        (Do::Hand(refuse), End::Any),
        (Do::Passes(100), End::Stalled("RequestRefused")),
    ];
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&scenario).await;
        let world = run.world.lock();
        let now = world.now();
        let files = world.lives.values().filter_map(|life| life.files.as_ref());
        let late =
            files.filter(|files| files.leaves.values().any(|leaf| leaf.renewal_time() <= now));
        let late = late.map(|files| files.leaves[&Side::Client].name.clone());
        assert_eq!(late.collect::<Vec<String>>(), ["db-0"]);
    });
    play_with_faults("one cannot be renewed", &scenario, some(1));
}

/// A week, in ticks.
const WEEK: u64 = 7 * 24 * 3600 / 5;
/// Advances the clock by the default `bundleGrace`.
const A_WEEK_LATER: Do = Do::Hand(|world| world.tick += WEEK);

/// The names of the CAs whose certificates members present to clients.
fn shown_to_clients(run: &Run) -> BTreeSet<String> {
    let world = run.world.lock();
    let files = world.lives.values().filter_map(|life| life.files.as_ref());
    let leaves = files.map(|files| files.leaves[&Side::Client].issuer.clone());
    leaves.collect()
}

fn client_ca(run: &Run) -> AuthorityStatus {
    let status = run.world.lock().cluster(NAME).unwrap().status.unwrap();
    status.tls.unwrap().client_ca.unwrap()
}

/// Annotates the cluster with the name of a CA.
fn name_ca(run: &Run, key: &str, ca: &str) {
    let annotate = |object: &mut Value| object["metadata"]["annotations"][key] = json!(ca);
    let mut world = run.world.lock();
    world
        .store
        .change("etcdclusters", NAMESPACE, NAME, annotate);
}

/// The new peer CA replaces the old one when all members trust it. Clients may have read `ca.crt` only once, so
/// existing and new members keep presenting certificates of the old client CA.
#[test]
fn clients_that_read_their_files_once_are_not_cut_off_by_a_new_ca() {
    let scenario = vec![
        made(3),
        (Do::Rotate("1"), End::Any),
        (Do::Passes(140), End::Ready),
        (Do::Spec(replicas(5)), End::Ready),
        (A_WEEK_LATER, End::Any),
        (Do::Passes(60), End::Ready),
        (A_WEEK_LATER, End::Any),
        (Do::Passes(30), End::Ready),
    ];
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&scenario[..1].to_vec()).await;
        let (before, believed) = authorities(&run);
        assert_eq!(believed, [1, 1]);
        let began = run.world.lock().now();
        run.live(&scenario[1..4].to_vec()).await;
        let (between, believed) = authorities(&run);
        assert!(before[0] == between[0] && before[1] != between[1]);
        assert_eq!(believed, [2, 1], "{}", run.story(""));
        assert_eq!(shown_to_clients(&run), [before[0].clone()].into());
        // The status reports what the rotation waits for, and until when.
        let ca_status = client_ca(&run);
        let until = ca_status.waits_for_clients_until.unwrap().0;
        let late = until.duration_since(began).as_secs() - 7 * 24 * 3600;
        assert!((0..300).contains(&late), "{until}");
        assert_eq!(ca_status.rotation, Some(Rotation::Announcing));
        let condition = run.world.lock().condition(condition::TLS_READY);
        assert_eq!(
            (&*condition.status, &*condition.reason),
            ("True", "CARotation")
        );
        for word in [until.to_string(), ca_status.next.clone().unwrap()] {
            assert!(condition.message.contains(&word), "{}", condition.message);
        }
        run.live(&scenario[4..6].to_vec()).await;
        let (after, believed) = authorities(&run);
        assert_eq!(Some(&after[0]), ca_status.next.as_ref());
        assert_eq!(shown_to_clients(&run), [after[0].clone()].into());
        // Clients may still have certificates of the old CA.
        assert_eq!(believed, [2, 1]);
        assert_eq!(client_ca(&run).waits_for_clients_until, None);
        run.live(&scenario[6..].to_vec()).await;
        assert_eq!(authorities(&run), (after, vec![1, 1]));
    });
    play_with_faults("CAs change", &scenario, some(1));
}

#[test]
fn clients_of_the_old_ca_are_named_before_each_step() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&vec![made(1)]).await;
        let old = client_ca(&run).name;
        assert_eq!(client_ca(&run).outdated_clients, None);
        run.live(&vec![
            (Do::Rotate("1"), End::Any),
            (Do::Passes(100), End::Ready),
        ])
        .await;
        let message = |run: &Run| run.world.lock().condition(condition::TLS_READY).message;
        // A server that is too old to report its clients is not taken for one without any.
        assert!(message(&run).contains("The clients of db-0 are not known"));

        let client = |ca: &str, address: &str| Client {
            ca: ca.into(),
            name: "shop".into(),
            address: address.into(),
        };
        let new = client_ca(&run).next.unwrap();
        let connected = vec![client(&old, "10.0.0.1"), client(&new, "10.0.0.2")];
        run.world.lock().connected = Some(connected);
        for (before, step) in [
            (Do::Passes(1), Rotation::Announcing),
            (A_WEEK_LATER, Rotation::Retiring),
        ] {
            run.live(&vec![(before, End::Any), (Do::Passes(40), End::Ready)])
                .await;
            let ca = client_ca(&run);
            let outdated = ca.outdated_clients.unwrap();
            assert_eq!((ca.rotation, outdated.count), (Some(step), 1));
            assert_eq!(outdated.names, ["shop at 10.0.0.1"]);
            assert!(outdated.unchecked_members.is_empty());
            assert!(
                message(&run).contains("shop at 10.0.0.1"),
                "{}",
                message(&run)
            );
        }

        // Clients that come and go in each pass do not keep the rotation from ending.
        run.act(&A_WEEK_LATER);
        for port in 0..30 {
            run.world.lock().connected = Some(vec![client(&old, &format!("10.0.1.{port}"))]);
            run.pass().await;
        }
        let ca = client_ca(&run);
        assert_eq!((ca.rotation, ca.outdated_clients), (None, None));
    });
}

#[test]
fn users_end_the_wait_for_clients() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&vec![
            made(3),
            (Do::Rotate("1"), End::Any),
            (Do::Passes(140), End::Ready),
        ])
        .await;
        let (before, next) = (authorities(&run).0, client_ca(&run).next.unwrap());
        // The name of a CA from an earlier rotation does not end the wait.
        name_ca(&run, CLIENTS_TRUST, &before[0]);
        run.live(&vec![(Do::Passes(60), End::Ready)]).await;
        assert_eq!(authorities(&run).0[0], before[0]);
        name_ca(&run, CLIENTS_TRUST, &format!("{}, {next}", before[0]));
        run.live(&vec![(Do::Passes(60), End::Ready)]).await;
        assert_eq!(shown_to_clients(&run), [next.clone()].into());
        // Clients that trust the new CA may still have certificates of the old one.
        assert_eq!(
            authorities(&run),
            (vec![next, before[1].clone()], vec![2, 1])
        );
    });
    // The spec sets no grace period.
    let hasty: fn(&mut EtcdClusterSpec) = |spec| spec.tls.client.bundle_grace = "0s".into();
    let scenario = vec![
        made(3),
        (Do::Spec(hasty), End::Ready),
        (Do::Rotate("1"), End::Any),
        (Do::Passes(160), End::Ready),
    ];
    let run = play_to_end(&scenario);
    assert_eq!(authorities(&run).1, [1, 1]);
    assert_eq!(client_ca(&run).rotation, None);
}

/// This also applies during a rotation, when the next CA's key was stored beside the leaked one.
#[test]
fn a_ca_whose_key_has_leaked_is_replaced_at_once() {
    for (side, rotates) in [(0, false), (1, false), (0, true)] {
        runtime().block_on(async {
            let mut run = Run::new(plan);
            run.live(&vec![made(3)]).await;
            let before = authorities(&run).0;
            let mut leaked = before[side].clone();
            if rotates {
                run.live(&vec![
                    (Do::Rotate("1"), End::Any),
                    (Do::Passes(20), End::Ready),
                ])
                .await;
                leaked += &format!(",{}", client_ca(&run).next.unwrap());
            }
            run.world.lock().books.allowed += 1;
            name_ca(&run, LEAKED_CA, &leaked);
            run.live(&vec![(Do::Passes(140), End::Ready)]).await;
            let (after, believed) = authorities(&run);
            assert_eq!(believed, [1, 1], "{}", run.story("a leaked CA is trusted"));
            assert!(!leaked.contains(&after[side]));
            assert_eq!(before[1 - side] == after[1 - side], !rotates);
            // The annotation now names no current CA, so it has no further effect.
            run.live(&vec![(Do::Passes(140), End::Ready)]).await;
            assert_eq!(authorities(&run).0, after);
        });
    }
}

/// A planner that does not wait for clients: the new CA signs five minutes after its creation.
const HASTY: Planner = |seen| {
    let mut seen = seen.clone();
    let client = seen.pki.client.iter();
    let next = client.filter_map(|client| client.next.as_ref().or(client.current.as_ref()));
    seen.pki.clients_trust = next.map(|next| next.certificate.name.clone()).collect();
    plan(&seen)
};

/// The older operator may have stopped at any stage, and the old CA may no longer sign. Members keep their certificates
/// of the old CA as long as clients may need them.
#[test]
fn a_change_of_cas_that_an_older_operator_began_goes_on() {
    let hurry: fn(&mut World) = |world| world.books.hurry();
    for passes in (2..90).step_by(6) {
        runtime().block_on(async {
            let mut run = Run::new(HASTY);
            run.live(&vec![made(3), (Do::Hand(hurry), End::Any)]).await;
            let old = authorities(&run).0[0].clone();
            run.live(&vec![
                (Do::Rotate("1"), End::Any),
                (Do::Passes(passes), End::Any),
            ])
            .await;
            let shown = |run: &Run| {
                let world = run.world.lock();
                let files = world.lives.values().filter_map(|life| life.files.as_ref());
                let mut leaves = files.map(|files| &files.leaves[&Side::Client].issuer);
                let of_old = leaves.by_ref().filter(|issuer| **issuer == old).count();
                (of_old, world.store.all("pods").len())
            };
            let (kept, _) = shown(&run);
            run.planner = plan;
            run.context = Run::operator(&run.world, plan);
            run.live(&vec![(Do::Passes(140), End::Ready)]).await;
            // A renewal in progress is completed.
            let (now, all) = shown(&run);
            assert!(
                now + 1 >= kept && all == 3,
                "{now} of {kept} after {passes} passes"
            );
            run.live(&vec![
                (A_WEEK_LATER, End::Any),
                (Do::Passes(60), End::Ready),
                (A_WEEK_LATER, End::Any),
                (Do::Passes(30), End::Ready),
            ])
            .await;
            let (signs, believed) = authorities(&run);
            assert_eq!(believed, [1, 1], "after {passes} passes");
            assert_eq!(shown_to_clients(&run), [signs[0].clone()].into());
        });
    }
}

/// The model must detect an operator that locks clients out.
#[test]
fn a_planner_that_waits_for_no_client_is_caught() {
    let scenario = vec![
        made(3),
        (Do::Rotate("1"), End::Any),
        (Do::Passes(140), End::Ready),
    ];
    let story = play(&scenario, HASTY).err().unwrap();
    assert!(story.contains("and clients know"), "{story}");
}

/// An admission policy refuses changes of the client Secret. If the new CA signed, clients would trust no member.
#[test]
fn a_ca_that_clients_cannot_learn_of_signs_nothing() {
    let refuse: fn(&mut World) = |world| {
        let is_theirs = |resource: &str, body: &Value| {
            resource == "secrets" && body["data"]["ca.crt"].is_string()
        };
        world.refuses = Some(is_theirs);
    };
    for act in [Do::Rotate("1"), Do::DeleteSecret("db-client-ca")] {
        let scenario = vec![
            made(3),
            (Do::Hand(refuse), End::Any),
            (act, End::Any),
            (Do::Passes(200), End::Stalled("RequestRefused")),
            (A_WEEK_LATER, End::Any),
            (Do::Passes(20), End::Stalled("RequestRefused")),
            (Do::Hand(|world| world.refuses = None), End::Any),
            (Do::Passes(200), End::Ready),
            (A_WEEK_LATER, End::Any),
            (Do::Passes(60), End::Ready),
        ];
        runtime().block_on(async {
            let mut run = Run::new(plan);
            run.live(&scenario[..1].to_vec()).await;
            let before = authorities(&run).0;
            run.live(&scenario[1..].to_vec()).await;
            assert_ne!(authorities(&run).0[0], before[0]);
        });
        play_with_faults("clients cannot learn", &scenario, some(2));
    }
}

/// The rotation waits indefinitely for a member that has not confirmed that it trusts the new CA.
#[test]
fn a_member_that_is_down_holds_the_change_of_cas() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.play(&vec![made(3)]).await.unwrap();
        let before = authorities(&run);
        run.world.lock().frozen.insert("db-1".to_owned());
        run.play(&vec![
            (Do::DeletePod("db-1-0"), End::Any),
            (Do::Rotate("1"), End::Any),
            (Do::Passes(400), End::Any),
        ])
        .await
        .unwrap_or_else(|story| panic!("{story}"));
        let held = authorities(&run);
        assert_eq!(held, (before.0.clone(), vec![2, 2]));
        // It still waits after the grace period for clients.
        run.live(&vec![(A_WEEK_LATER, End::Any), (Do::Passes(60), End::Any)])
            .await;
        assert_eq!(authorities(&run), held);
        run.world.lock().frozen.clear();
        // Only now can clients get a certificate of the new CA. Their week starts here.
        run.live(&vec![
            (Do::Passes(140), End::Ready),
            (A_WEEK_LATER, End::Any),
            (Do::Passes(60), End::Ready),
        ])
        .await;
        let after = authorities(&run).0;
        assert!(before.0[0] != after[0] && before.0[1] != after[1]);
    });
}

#[test]
fn a_lost_ca_is_replaced_without_a_break() {
    for lost in ["db-peer-ca", "db-client-ca"] {
        let scenario = vec![
            made(3),
            (Do::DeleteSecret(lost), End::Any),
            (Do::Passes(140), End::Ready),
            (Do::Spec(replicas(5)), End::Ready),
        ];
        play_with_faults(lost, &scenario, some(1));
    }
}

/// This happens after a long time without an operator. The members' certificates are rejected, so no member can confirm
/// that it trusts the next CA.
#[test]
fn a_ca_that_is_lost_when_its_certificates_have_expired_is_replaced() {
    for lost in ["db-peer-ca", "db-client-ca"] {
        runtime().block_on(async {
            let mut run = Run::new(plan);
            run.play(&vec![made(3)]).await.unwrap();
            run.world.lock().tick += 100 * 24 * 3600 / 5;
            run.play(&vec![(Do::DeleteSecret(lost), End::Any)])
                .await
                .unwrap_or_else(|story| panic!("{story}"));
            run.play(&vec![(Do::Passes(140), End::Ready)])
                .await
                .unwrap_or_else(|story| panic!("{lost}: {story}"));
            let world = run.world.lock();
            let now = world.now();
            for life in world.lives.values() {
                let leaves = &life.files.as_ref().unwrap().leaves;
                assert!(leaves.values().all(|leaf| leaf.renewal_time() > now));
            }
        });
    }
}

#[test]
fn deleted_or_aging_certificates_are_reissued() {
    let scenario = vec![
        made(3),
        (Do::DeleteSecret("db-1-tls"), End::Ready),
        (Do::DeleteSecret("db-client-tls"), End::Ready),
        (Do::DeletePod("db-1-0"), End::Ready),
    ];
    play_with_faults("certificates deleted", &scenario, some(1));
    // First past two thirds of their lifetime, then expired. Even the operator rejects expired certificates.
    for days in [61, 100] {
        runtime().block_on(async {
            let mut run = Run::new(plan);
            run.play(&vec![made(3)]).await.unwrap();
            run.world.lock().tick += days * 24 * 3600 / 5;
            run.play(&vec![(Do::Passes(60), End::Ready)])
                .await
                .unwrap_or_else(|story| panic!("after {days} days: {story}"));
            let world = run.world.lock();
            let now = world.now();
            for life in world.lives.values() {
                let leaves = &life.files.as_ref().unwrap().leaves;
                assert!(leaves.values().all(|leaf| leaf.renewal_time() > now));
            }
        });
    }
}

/// Renewal is the only thing that the operator does for a paused cluster.
#[test]
fn certificates_of_a_paused_cluster_are_renewed() {
    let pause: fn(&mut EtcdClusterSpec) = |spec| spec.paused = true;
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.play(&vec![made(3), (Do::Spec(pause), End::Any)])
            .await
            .unwrap();
        run.act(&Do::Spec(replicas(5)));
        run.world.lock().tick += 61 * 24 * 3600 / 5;
        run.live(&vec![(Do::Passes(100), End::Any)]).await;
        let world = run.world.lock();
        let now = world.now();
        for life in world.lives.values() {
            let leaves = &life.files.as_ref().unwrap().leaves;
            assert!(leaves.values().all(|leaf| leaf.renewal_time() > now));
        }
        let clients: Secret = world.read("secrets", "db-client-tls").unwrap();
        let clients = Certificate::read(&text(&clients, "tls.crt"));
        assert!(clients[0].renewal_time() > now);
        assert_eq!(world.lives.len(), 3);
    });
}
