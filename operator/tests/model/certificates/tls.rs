//! Enabling and disabling TLS on a running cluster.

use crds::status::{TlsChange, condition};
use planner::{
    names::CLIENTS_MOVED,
    observed::Observed,
    pki::PresentedCertificates,
    plan::{Plan, plan},
};

use crate::model::{
    ADOPT, Do, End, NAME, Planner, Run, moments, play, play_to_end, play_with_faults, runtime,
    sized, some,
    world::{NAMESPACE, World},
};

use super::{Change, made, secure};

const ON: Change = |spec| spec.tls.enabled = Some(true);
const OFF: Change = |spec| spec.tls.enabled = Some(false);
const UNSET: Change = |spec| spec.tls.enabled = None;
/// The URL schemes that clients use.
const PLAIN_CLIENTS: Do = Do::Hand(|world| world.clients = ["http"].into());
const BOTH_CLIENTS: Do = Do::Hand(|world| world.clients = ["http", "https"].into());
const TLS_CLIENTS: Do = Do::Hand(|world| world.clients = ["https"].into());

/// From the status: whether clients are directed to TLS, and the stage of the change.
fn stage(run: &Run) -> (bool, Option<TlsChange>) {
    let status = run.world.lock().cluster(NAME).unwrap().status.unwrap();
    let tls = status.tls.unwrap();
    (tls.enabled, tls.change)
}

fn to_tls(size: i32) -> Vec<(Do, End)> {
    vec![
        (Do::Create(sized(size)), End::Ready),
        (PLAIN_CLIENTS, End::Ready),
        (Do::Spec(ON), End::Any),
        (Do::Passes(120), End::Ready),
        (BOTH_CLIENTS, End::Ready),
        (TLS_CLIENTS, End::Ready),
        (Do::Annotate(CLIENTS_MOVED, Some("tls")), End::Any),
        (Do::Passes(80), End::Ready),
    ]
}

fn from_tls(size: i32) -> Vec<(Do, End)> {
    vec![
        made(size),
        (TLS_CLIENTS, End::Ready),
        (Do::Spec(OFF), End::Any),
        (Do::Passes(120), End::Ready),
        (BOTH_CLIENTS, End::Ready),
        (PLAIN_CLIENTS, End::Ready),
        (Do::Annotate(CLIENTS_MOVED, Some("plain")), End::Any),
        (Do::Passes(80), End::Ready),
    ]
}

/// The model checks at each tick that clients and peers reach every member.
#[test]
fn a_running_cluster_changes_to_tls_and_away_from_it() {
    for (scenario, secure) in [(to_tls(3), true), (from_tls(3), false)] {
        runtime().block_on(async {
            let mut run = Run::new(plan);
            let mut play = async |steps: &[(Do, End)]| {
                run.live(&steps.to_vec()).await;
                stage(&run)
            };
            let changing = Some(TlsChange::ChangingOver);
            assert_eq!(play(&scenario[..2]).await, (!secure, None));
            assert_eq!(play(&scenario[2..6]).await, (secure, changing));
            // The operator waits indefinitely for the confirmation.
            assert_eq!(
                play(&[(Do::Passes(300), End::Ready)]).await,
                (secure, changing)
            );
            assert_eq!(play(&scenario[6..]).await, (secure, None));
            let world = run.world.lock();
            let scheme = if secure { "https" } else { "http" };
            for life in world.lives.values() {
                assert_eq!(life.takes, [scheme.to_owned()].into());
            }
            assert_eq!(world.store.all("secrets").is_empty(), !secure);
            let trust = world.store.get("configmaps", NAMESPACE, "db-trust");
            assert_eq!(trust.is_some(), secure);
        });
    }
    play_with_faults("to TLS", &to_tls(3), some(2));
    play_with_faults("from TLS", &from_tls(3), some(2));
    play_with_faults("the only one to TLS", &to_tls(1), some(2));
}

#[test]
fn a_change_of_tls_may_be_reverted_and_its_status_lost_at_any_moment() {
    for (first, there, back, word) in [(sized(3), ON, OFF, "plain"), (secure(3), OFF, ON, "tls")] {
        for passes in moments(130, 3) {
            let scenario = vec![
                (Do::Create(first.clone()), End::Ready),
                (Do::Spec(there), End::Any),
                (Do::Passes(passes), End::Any),
                (Do::Spec(back), End::Any),
                (Do::Passes(60), End::Any),
                (Do::Annotate(CLIENTS_MOVED, Some(word)), End::Any),
                (Do::Passes(100), End::Ready),
            ];
            let run = play_to_end(&scenario);
            assert_eq!(stage(&run), (word == "tls", None), "after {passes} passes");
            let scenario = vec![
                (Do::Create(first.clone()), End::Ready),
                // A CA that no pod uses yet is recreated.
                (Do::Hand(|world| world.books.allowed += 1), End::Ready),
                (Do::Spec(there), End::Any),
                (Do::Passes(passes), End::Any),
                (Do::WipeStatus, End::Any),
                (Do::Passes(120), End::Ready),
            ];
            play(&scenario, plan).unwrap_or_else(|story| panic!("lost after {passes}: {story}"));
        }
    }
}

/// The annotation is stale: clients have switched back since it was set.
#[test]
fn a_confirmation_from_an_earlier_change_of_tls_is_ignored() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let mut play = async |steps: &[(Do, End)]| {
            run.live(&steps.to_vec()).await;
            stage(&run)
        };
        let changing = Some(TlsChange::ChangingOver);
        assert_eq!(play(&to_tls(3)).await, (true, None));
        for (change, secure) in [(OFF, false), (ON, true)] {
            let steps = [(Do::Spec(change), End::Any), (Do::Passes(150), End::Ready)];
            assert_eq!(play(&steps).await, (secure, changing));
        }
        let again = [
            (Do::Annotate(CLIENTS_MOVED, None), End::Any),
            (Do::Annotate(CLIENTS_MOVED, Some("tls")), End::Any),
            (Do::Passes(80), End::Ready),
        ];
        assert_eq!(play(&again).await, (true, None));
    });
}

/// Only a client certificate can identify the operator. Members serve all other clients, so this is not reported as an
/// outage.
#[test]
fn authentication_that_locks_out_the_operator_is_reported_and_keeps_tls() {
    let available = |run: &Run| run.world.lock().condition(condition::AVAILABLE).status == "True";
    let on = || Do::Hand(|world| world.authenticates = true);
    let off = || Do::Hand(|world| world.authenticates = false);
    let stalled = End::Stalled("AuthenticationOn");
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&vec![
            (Do::Create(sized(3)), End::Ready),
            (on(), stalled),
            (Do::Passes(100), stalled),
        ])
        .await;
        assert!(available(&run));
        run.live(&vec![
            (off(), End::Ready),
            (Do::Spec(ON), End::Any),
            (Do::Passes(120), End::Ready),
            (on(), End::Ready),
            (Do::Annotate(CLIENTS_MOVED, Some("tls")), End::Any),
            (Do::Passes(80), End::Ready),
        ])
        .await;
        assert_eq!(stage(&run), (true, None));
        run.live(&vec![(Do::Spec(OFF), stalled), (Do::Passes(100), stalled)])
            .await;
        assert!(available(&run));
        assert_eq!(stage(&run), (true, None));
        run.live(&vec![(off(), End::Any), (Do::Passes(120), End::Ready)])
            .await;
        assert_eq!(stage(&run), (false, Some(TlsChange::ChangingOver)));
    });
}

/// A member that is down must not be called with a scheme that it would not accept.
#[test]
fn a_change_of_tls_waits_for_a_member_that_is_down() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let mut play = async |steps: &[(Do, End)]| {
            run.live(&steps.to_vec()).await;
            stage(&run)
        };
        let preparing = (false, Some(TlsChange::Preparing));
        let freeze: fn(&mut World) = |world| _ = world.frozen.insert("db-1".to_owned());
        play(&[
            (Do::Create(sized(3)), End::Ready),
            (Do::Hand(freeze), End::Any),
        ])
        .await;
        let held = [
            (Do::DeletePod("db-1-0"), End::Any),
            (Do::Spec(ON), End::Any),
            (Do::Passes(300), End::Any),
        ];
        assert_eq!(play(&held).await, preparing);
        let on = [
            (Do::Hand(|world| world.frozen.clear()), End::Any),
            (Do::Passes(120), End::Ready),
        ];
        assert_eq!(play(&on).await, (true, Some(TlsChange::ChangingOver)));
    });
}

/// An adopted cluster first uses the URLs in its stored member list, regardless of the new spec, and then changes.
#[test]
fn a_cluster_that_is_taken_over_speaks_as_before_and_then_changes() {
    let with = |tls| {
        let mut spec = sized(3);
        spec.tls.enabled = Some(tls);
        spec
    };
    for asked in [true, false] {
        let scenario = vec![
            (Do::Create(with(!asked)), End::Ready),
            (Do::Delete, End::Gone),
            (Do::Create(with(asked)), End::Stalled("AdoptionRequired")),
            (Do::Hand(ADOPT), End::Any),
            (Do::Passes(200), End::Ready),
        ];
        runtime().block_on(async {
            let mut run = Run::new(plan);
            run.live(&scenario).await;
            assert_eq!(stage(&run), (asked, Some(TlsChange::ChangingOver)));
        });
    }
}

/// If the spec leaves TLS unset, a cluster keeps its current mode, even when its status is lost.
#[test]
fn what_a_cluster_speaks_is_latched() {
    for (first, secure) in [(sized(1), false), (secure(1), true)] {
        let scenario = vec![
            (Do::Create(first), End::Ready),
            (Do::Spec(UNSET), End::Ready),
            (Do::WipeStatus, End::Ready),
            (Do::Passes(60), End::Ready),
        ];
        runtime().block_on(async {
            let mut run = Run::new(plan);
            run.live(&scenario).await;
            assert_eq!(stage(&run), (secure, None));
            let world = run.world.lock();
            let mut log = world.log.iter();
            assert!(
                !log.any(|line| line.contains("/eviction")),
                "a restart for nothing"
            );
        });
    }
}

/// The model must detect a planner that assumes that members have loaded new files.
#[test]
fn a_planner_that_ignores_the_ca_bundles_of_members_is_caught() {
    let blind: Planner = |seen: &Observed| -> Plan {
        let mut seen = seen.clone();
        let numbers: Vec<i64> = seen.pki.pods.keys().copied().collect();
        for number in numbers {
            let shown = seen.pki.expected_certificates(number);
            if let Some(pod) = seen.pki.pods.get_mut(&number) {
                pod.confirmed = shown.as_ref().map(PresentedCertificates::to_string);
                pod.presented = shown;
            }
        }
        plan(&seen)
    };
    // A pod's refresh time depends on its creation time, so all three may refresh at the same tick.
    let scenario = |before, after| {
        vec![
            made(3),
            (Do::Passes(before), End::Any),
            (Do::DeletePod("db-1-0"), End::Any),
            (Do::Passes(after), End::Any),
            (Do::Rotate("1"), End::Any),
            (Do::Passes(140), End::Any),
        ]
    };
    play(&scenario(2, 20), plan).unwrap();
    let moments = (2..14).flat_map(|before| [20, 24, 28].map(|after| (before, after)));
    let mut stories =
        moments.filter_map(|(before, after)| play(&scenario(before, after), blind).err());
    let story = stories.next().unwrap();
    assert!(story.contains("does not trust"), "{story}");
}
