//! Reports of failures: they disappear once their cause is gone, and always name the cluster.

use std::{collections::BTreeSet, fs, sync::Arc};

use operator::reconcile::run;
use serde_json::json;
use tracing_subscriber::EnvFilter;

use crate::model::{
    CLUSTER_NAME,
    faults::{FaultPoints, assert_survives_faults, list_faults},
    scenario::{Action, Expect, PASSES_TO_REACT, SpecEdit, create_cluster_with_replicas},
    simulation::{Simulation, paused_clock_runtime, run_scenario, try_run_scenario},
    world::{Fault, FaultKind, NAMESPACE, World, invariants::find_formatting_flaw, string_of},
};

/// A leadership transfer takes effect, but the operator never gets the response. The cluster must still become ready.
#[test]
fn a_lost_response_is_not_reported_forever() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::CordonNodeOf("db-0-0").then_wait_for(Expect::Ready),
    ];
    let checkpoints = try_run_scenario(&scenario).unwrap();
    let mut faults = list_faults(&checkpoints, FaultPoints::every_write_after_steps(1));
    faults.retain(|(_, fault)| matches!(fault.kind, FaultKind::LoseResponse));
    let mut lost_transfers = 0;
    for (checkpoint, fault) in faults {
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::with_fault(checkpoint, fault);
            let result = sim
                .play_from(&scenario, checkpoint.position, &mut |_, _| true)
                .await;
            result.unwrap_or_else(|report| panic!("{fault:?}: {report}"));
            let is_lost_transfer =
                |line: &String| line.contains("LoseResponse at transfer leadership");
            lost_transfers += usize::from(sim.world.lock().log.iter().any(is_lost_transfer));
        });
    }
    assert!(lost_transfers > 0, "leadership was never transferred");
}

/// A foreign NetworkPolicy has the cluster's name. The conflict ends when the spec disables the policy.
#[test]
fn name_conflict_ends_when_policy_is_disabled() {
    let replace_with_foreign_policy: fn(&mut World) = |world| {
        world.store.remove("networkpolicies", CLUSTER_NAME);
        let policy = json!({ "metadata": { "name": CLUSTER_NAME }, "spec": { "podSelector": {} } });
        world.store.create("networkpolicies", NAMESPACE, policy);
    };
    let disable_policy: SpecEdit = |spec| spec.network_policy.enabled = false;
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::ChangeWorld(replace_with_foreign_policy)
            .then_wait_for(Expect::Stalled("NameConflict")),
        Action::EditSpec(disable_policy).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "foreign NetworkPolicy",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
}

#[test]
fn each_member_gets_its_own_event() {
    let sim = run_scenario(&vec![create_cluster_with_replicas(3)]);
    let events = sim.world.lock().store.list_objects("events");
    let notes = |reason: &str| {
        events
            .iter()
            .filter(|event| event["reason"] == reason)
            .map(|event| string_of(&event["note"]))
            .collect::<BTreeSet<String>>()
    };
    let expected = ["db-0", "db-1", "db-2"].map(|name| format!("member {name}: creating its pod"));
    assert_eq!(notes("MemberCreated"), BTreeSet::from(expected));
    // The first member starts as a voter, so only the other two are promoted.
    assert_eq!(notes("MemberPromoted").len(), 2);
}

/// A repeated event increments a counter instead of creating more objects.
#[test]
fn repeated_event_increments_its_count() {
    let restart = || Action::DeletePod("db-1-0").then_wait_for(Expect::Ready);
    let sim = run_scenario(&vec![
        create_cluster_with_replicas(3),
        restart(),
        restart(),
        restart(),
    ]);
    let events = sim.world.lock().store.list_objects("events");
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
fn out_of_memory_event_names_the_member() {
    let sim = run_scenario(&vec![
        create_cluster_with_replicas(3),
        Action::RaiseMemoryNeedTo4Gi.then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_continue(),
    ]);
    assert!(
        sim.status()
            .members
            .iter()
            .all(|member| member.out_of_memory)
    );
    let world = sim.world.lock();
    let events = world.store.list_objects("events");
    let notes: BTreeSet<String> = events
        .iter()
        .filter(|event| event["reason"] == "OutOfMemory")
        // The status is written many times during one outage, and the event is not repeated.
        .filter(|event| event["series"].is_null())
        .map(|event| string_of(&event["note"]))
        .collect();
    for name in ["db-0", "db-1", "db-2"] {
        assert!(
            notes
                .iter()
                .find(|note| note.contains(name))
                .is_some_and(|note| note.contains("out of memory")),
            "{notes:?}"
        );
    }
}

#[test]
fn debug_output_in_a_message_is_detected() {
    let debug_output = r#"ApiError: no: Invalid (Status { status: Some(Failure), code: 422 })"#;
    assert_eq!(find_formatting_flaw(debug_output), Some("{ "));
    assert_eq!(
        find_formatting_flaw("no node has room.. Make room"),
        Some("..")
    );
    assert_eq!(
        find_formatting_flaw(r#"its form is {"from":"<member>"}. Correct it"#),
        None
    );
}

#[test]
fn failure_log_names_cluster_at_warn_level() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new("warn"))
        .with_writer(log.reopen().unwrap())
        .with_ansi(false)
        .finish();
    // While there is only one subscriber, tracing disables a log statement for all threads if another test reaches it
    // first. A second subscriber prevents that.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let subscriber_guard = tracing::subscriber::set_default(subscriber);

    paused_clock_runtime().block_on(async {
        let sim = Simulation::new();
        let (create, _) = create_cluster_with_replicas(1);
        sim.apply(&create);
        let cluster = sim.world.lock().cluster(CLUSTER_NAME).unwrap();
        sim.world.lock().fault = Some(Fault {
            call_number: 1,
            counts_only_writes: false,
            kind: FaultKind::Refuse(500),
        });
        let cluster = Arc::new(cluster.into());
        run(cluster, Arc::new(sim.operator)).await.unwrap_err();
    });

    drop(subscriber_guard);
    let logged = fs::read_to_string(log.path()).unwrap();
    let cluster_field = format!("cluster=\"{CLUSTER_NAME}\"");
    assert!(
        logged
            .lines()
            .find(|line| line.contains("reconciliation failed"))
            .is_some_and(|line| line.contains(&cluster_field)),
        "{logged}"
    );
}
