//! Reports of failures: they last as long as they matter, and always name the cluster.

use std::{collections::BTreeSet, fs, sync::Arc};

use crds::EtcdClusterSpec;
use kube::core::DeserializeGuard;
use operator::reconcile::run;
use serde_json::json;
use tracing_subscriber::EnvFilter;

use crate::model::{
    Do, End, NAME, Run, created, faults_of, from, plan, play, play_to_end, play_with_faults,
    runtime,
    world::{Fate, Fault, NAMESPACE, World, find_slip, text},
};

/// The call took effect, but the operator never got the response.
#[test]
fn a_lost_response_is_not_reported_forever() {
    let scenario = vec![created(3), (Do::Cordon("db-0-0"), End::Ready)];
    let moments = play(&scenario, plan).unwrap();
    let mut faults = faults_of(&moments, from(1));
    faults.retain(|(_, fault)| matches!(fault.fate, Fate::LoseAnswer));
    let mut moves = 0;
    for (moment, fault) in faults {
        runtime().block_on(async {
            let mut run = Run::from(moment, fault);
            let played = run.play_on(&scenario, moment.at, &mut |_, _| true).await;
            played.unwrap_or_else(|story| panic!("{fault:?}: {story}"));
            let lost = |line: &String| line.contains("LoseAnswer at transfer leadership");
            moves += usize::from(run.world.lock().log.iter().any(lost));
        });
    }
    assert!(moves > 0, "leadership was never transferred");
}

/// A foreign NetworkPolicy has the cluster's name. The conflict ends when the spec disables the policy.
#[test]
fn a_conflict_is_reported_until_the_spec_ends_it() {
    let take: fn(&mut World) = |world| {
        let key = ["networkpolicies", NAMESPACE, NAME].map(str::to_owned);
        world.store.objects.remove(&key.into());
        let policy = json!({ "metadata": { "name": NAME }, "spec": { "podSelector": {} } });
        world.store.create("networkpolicies", NAMESPACE, policy);
    };
    let without: fn(&mut EtcdClusterSpec) = |spec| spec.network_policy.enabled = false;
    let scenario = vec![
        created(1),
        (Do::Hand(take), End::Stalled("NameConflict")),
        (Do::Spec(without), End::Ready),
    ];
    play_with_faults("a policy of another one", &scenario, from(1));
}

#[test]
fn each_member_has_an_event_of_its_own() {
    let run = play_to_end(&vec![created(3)]);
    let events = run.world.lock().store.all("events");
    let notes = |reason: &str| {
        let of = events.iter().filter(|event| event["reason"] == reason);
        of.map(|event| text(&event["note"]))
            .collect::<BTreeSet<String>>()
    };
    let made = ["db-0", "db-1", "db-2"].map(|name| format!("member {name}: creating its pod"));
    assert_eq!(notes("MemberCreated"), BTreeSet::from(made));
    assert_eq!(notes("MemberPromoted").len(), 2);
}

/// A repeated event increments a counter instead of creating more objects.
#[test]
fn an_event_that_repeats_itself_is_counted() {
    let restart = || (Do::DeletePod("db-1-0"), End::Ready);
    let run = play_to_end(&vec![created(3), restart(), restart(), restart()]);
    let events = run.world.lock().store.all("events");
    let not_ready: Vec<_> = events
        .iter()
        .filter(|event| event["reason"] == "NotReady")
        .collect();
    assert!(
        not_ready
            .iter()
            .any(|event| event["series"]["count"].as_i64() > Some(1)),
        "{not_ready:?}"
    );
}

#[test]
fn a_member_that_is_out_of_memory_is_named() {
    let run = play_to_end(&vec![
        created(3),
        (Do::Hunger, End::Any),
        (Do::Passes(20), End::Any),
    ]);
    let world = run.world.lock();
    let events = world.store.all("events");
    let notes = events
        .iter()
        .filter(|event| event["reason"] == "OutOfMemory");
    let notes: BTreeSet<String> = notes.map(|event| text(&event["note"])).collect();
    for name in ["db-0", "db-1", "db-2"] {
        let own = notes.iter().find(|note| note.contains(name));
        assert!(
            own.is_some_and(|note| note.contains("out of memory")),
            "{notes:?}"
        );
    }
}

#[test]
fn debug_output_in_a_message_is_detected() {
    let refused = r#"ApiError: no: Invalid (Status { status: Some(Failure), code: 422 })"#;
    assert_eq!(find_slip(refused), Some("{ "));
    assert_eq!(find_slip("no node has room.. Make room"), Some(".."));
    assert_eq!(
        find_slip(r#"its form is {"from":"<member>"}. Correct it"#),
        None
    );
}

#[test]
fn a_failure_is_logged_with_its_cluster_also_when_only_warnings_are() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new("warn"))
        .with_writer(log.reopen().unwrap())
        .with_ansi(false)
        .finish();
    // While there is only one subscriber, tracing switches a line off for all threads if another test reaches it first.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let subscribed = tracing::subscriber::set_default(subscriber);
    runtime().block_on(async {
        let operator = Run::new(plan);
        operator.act(&created(1).0);
        let cluster = operator.world.lock().cluster(NAME).unwrap();
        operator.world.lock().fault = Some(Fault {
            at: 1,
            changes: false,
            fate: Fate::Refuse(500),
        });
        let cluster = Arc::new(DeserializeGuard(Ok(cluster)));
        run(cluster, Arc::new(operator.context)).await.unwrap_err();
    });
    drop(subscribed);
    let said = fs::read_to_string(log.path()).unwrap();
    let named = format!("cluster=\"{NAME}\"");
    let failed = said
        .lines()
        .find(|line| line.contains("reconciliation failed"));
    assert!(failed.is_some_and(|line| line.contains(&named)), "{said}");
}
