//! Defragmentation: by annotation, by schedule and by rule.

use crds::{
    EtcdClusterSpec,
    cluster::{Defrag, DefragRule},
    status::DefragCause,
};
use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use planner::{names::DEFRAGMENT, plan::plan};
use serde_json::{Value, json};

use crate::model::{
    faults::{Faults, play_with_faults},
    roll::{SET_HOURLY_WINDOW, is_window_open},
    scenario::{Action, Expect, SpecEdit, create_cluster},
    simulation::{Simulation, runtime, try_play},
    world::World,
};

fn every_twenty_minutes(spec: &mut EtcdClusterSpec) {
    spec.defrag = Some(Defrag {
        schedule: Some("*/20 * * * *".into()),
        ..Defrag::default()
    });
}

fn above_half_a_gibibyte(spec: &mut EtcdClusterSpec) {
    let rule = DefragRule {
        free_space_above: Some(Quantity("512Mi".into())),
        ..DefragRule::default()
    };
    spec.defrag = Some(Defrag {
        rule: Some(rule),
        ..Defrag::default()
    });
}

#[test]
fn annotation_defragments_all_members() {
    let scenario = vec![
        create_cluster(3),
        (Action::FragmentMib("db-0", 700), Expect::Anything),
        (Action::FragmentMib("db-2", 100), Expect::Anything),
        (
            Action::Annotate(DEFRAGMENT, Some("now")),
            Expect::DefragRuns(1),
        ),
        // The same value requests no new run.
        (Action::Reconcile(20), Expect::DefragRuns(1)),
        (
            Action::Annotate(DEFRAGMENT, Some("again")),
            Expect::DefragRuns(2),
        ),
    ];
    play_with_faults("defragment by annotation", &scenario, Faults::from_step(3));

    let single_member = vec![
        create_cluster(1),
        (Action::FragmentMib("db-0", 700), Expect::Anything),
        (
            Action::Annotate(DEFRAGMENT, Some("now")),
            Expect::DefragRuns(1),
        ),
    ];
    play_with_faults(
        "defragment the only member",
        &single_member,
        Faults::from_step(2),
    );
}

#[test]
fn schedule_defragments_all_members() {
    let scenario = vec![
        create_cluster(3),
        (Action::FragmentMib("db-1", 10), Expect::Anything),
        (
            Action::EditSpec(every_twenty_minutes),
            Expect::DefragRuns(1),
        ),
    ];
    play_with_faults(
        "defragment by schedule",
        &scenario,
        Faults::sparse_from_step(2),
    );
}

#[test]
fn rule_defragments_only_matching_members() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let scenario = vec![
            create_cluster(3),
            (Action::EditSpec(above_half_a_gibibyte), Expect::Ready),
            (Action::FragmentMib("db-2", 500), Expect::Anything),
            (Action::Reconcile(20), Expect::Ready),
            (Action::FragmentMib("db-2", 600), Expect::DefragRuns(1)),
            // Not again within the hour, however much is free.
            (Action::FragmentMib("db-1", 600), Expect::Anything),
            (Action::Reconcile(600), Expect::Ready),
        ];
        sim.play(&scenario).await;

        let runs = sim.world.lock().defrag_history();
        assert_eq!(runs.len(), 1, "{runs:?}");
        assert_eq!(runs[0].cause, DefragCause::Rule);
        assert_eq!(runs[0].size_before.as_deref(), Some("864Mi"));
        assert_eq!(runs[0].size_after.as_deref(), Some("256Mi"));

        let world = sim.world.lock().clone();
        let is_marked_defragmented = |pvc: &str| {
            let pvc = world.store.pvc(pvc);
            pvc.unwrap()["metadata"]["annotations"]["cairn.dev/defragmented"].is_string()
        };
        assert!(
            is_marked_defragmented("db-2")
                && !is_marked_defragmented("db-0")
                && !is_marked_defragmented("db-1")
        );

        let later = vec![(Action::Reconcile(300), Expect::DefragRuns(2))];
        sim.play(&later).await;
    });
}

#[test]
fn the_rule_waits_for_a_maintenance_window() {
    let rule_and_window: SpecEdit = |spec| {
        above_half_a_gibibyte(spec);
        SET_HOURLY_WINDOW(spec);
    };
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let scenario = vec![
            create_cluster(3),
            (Action::EditSpec(rule_and_window), Expect::Ready),
            (Action::FragmentMib("db-2", 700), Expect::Anything),
            (Action::Reconcile(100), Expect::Ready),
        ];
        sim.play(&scenario).await;
        assert!(!is_window_open(&sim) && sim.world.lock().defrag_history().is_empty());
        sim.play(&vec![(Action::Reconcile(1), Expect::DefragRuns(1))])
            .await;
        assert!(is_window_open(&sim));
    });
}

#[test]
fn failed_member_blocks_defragmentation() {
    let scenario = vec![
        create_cluster(3),
        (Action::FragmentMib("db-0", 700), Expect::Anything),
        (Action::Annotate(DEFRAGMENT, Some("now")), Expect::Anything),
        (Action::DeletePod("db-1-0"), Expect::DefragRuns(1)),
    ];
    play_with_faults(
        "defragment while pods go",
        &scenario,
        Faults::sparse_from_step(2),
    );

    for passes in 1..30 {
        let scenario = vec![
            create_cluster(3),
            (Action::FragmentMib("db-0", 700), Expect::Anything),
            (Action::Annotate(DEFRAGMENT, Some("now")), Expect::Anything),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::ScaleTo(5), Expect::Anything),
            (Action::Reconcile(2), Expect::DefragRuns(1)),
        ];
        try_play(&scenario, plan).unwrap_or_else(|report| panic!("{passes}: {report}"));
    }
}

#[test]
fn an_invalid_schedule_is_reported() {
    let impossible_schedule: SpecEdit = |spec| {
        spec.defrag = Some(Defrag {
            schedule: Some("0 3 31 2 *".into()),
            ..Defrag::default()
        });
    };
    let scenario = vec![
        create_cluster(1),
        (
            Action::EditSpec(impossible_schedule),
            Expect::Stalled("InvalidSchedule"),
        ),
        (Action::EditSpec(|spec| spec.defrag = None), Expect::Ready),
    ];
    play_with_faults("bad schedule", &scenario, Faults::from_step(1));
}

/// If a run starts in the future, no member seems to be defragmented since its start.
#[test]
fn clock_going_back_does_not_loop_defragmentation() {
    let move_start_into_future: fn(&mut World) = |world| {
        let later = world.now() + SignedDuration::from_hours(2);
        let change = |object: &mut Value| {
            object["status"]["defrag"]["run"]["startedAt"] = json!(later.to_string());
        };
        world.edit_cluster(change);
    };
    let scenario = vec![
        create_cluster(3),
        (Action::FragmentMib("db-0", 700), Expect::Anything),
        (Action::Annotate(DEFRAGMENT, Some("now")), Expect::Anything),
        (
            Action::Mutate(move_start_into_future),
            Expect::DefragRuns(1),
        ),
    ];
    play_with_faults(
        "the clock goes back",
        &scenario,
        Faults::sparse_from_step(3),
    );
}
