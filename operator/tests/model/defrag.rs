//! Defragmentation: by annotation, by schedule, and when free space exceeds a threshold (`spec.defrag.rule`).

use crds::{
    EtcdClusterSpec,
    cluster::{Defrag, DefragRule},
    status::DefragCause,
};
use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use planner::names::DEFRAGMENT;
use serde_json::{Value, json};

use crate::model::{
    faults::{FaultPoints, assert_survives_faults},
    roll::{SET_HOURLY_WINDOW, is_window_open},
    scenario::{
        Action, Expect, PASSES_IN_25_MINUTES, PASSES_IN_50_MINUTES, PASSES_TO_REACT, SpecEdit,
        create_cluster_with_replicas,
    },
    simulation::{Simulation, paused_clock_runtime, try_run_scenario},
    world::World,
};

fn schedule_every_twenty_minutes(spec: &mut EtcdClusterSpec) {
    spec.defrag = Some(Defrag {
        schedule: Some("*/20 * * * *".into()),
        ..Defrag::default()
    });
}

fn defragment_above_512_mib_free(spec: &mut EtcdClusterSpec) {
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
        create_cluster_with_replicas(3),
        Action::SetReclaimableMib("db-0", 700).then_continue(),
        Action::SetReclaimableMib("db-2", 100).then_continue(),
        Action::SetAnnotation(DEFRAGMENT, "now").then_wait_for(Expect::CompletedDefragRuns(1)),
        // The same value requests no new run.
        Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::CompletedDefragRuns(1)),
        Action::SetAnnotation(DEFRAGMENT, "again").then_wait_for(Expect::CompletedDefragRuns(2)),
    ];
    assert_survives_faults(
        "defragment by annotation",
        &scenario,
        FaultPoints::every_write_after_steps(3),
    );

    let single_member = vec![
        create_cluster_with_replicas(1),
        Action::SetReclaimableMib("db-0", 700).then_continue(),
        Action::SetAnnotation(DEFRAGMENT, "now").then_wait_for(Expect::CompletedDefragRuns(1)),
    ];
    assert_survives_faults(
        "defragment the only member",
        &single_member,
        FaultPoints::every_write_after_steps(2),
    );
}

#[test]
fn schedule_defragments_all_members() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::SetReclaimableMib("db-1", 10).then_continue(),
        Action::EditSpec(schedule_every_twenty_minutes)
            .then_wait_for(Expect::CompletedDefragRuns(1)),
    ];
    assert_survives_faults(
        "defragment by schedule",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );
}

#[test]
fn rule_defragments_only_matching_members() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::EditSpec(defragment_above_512_mib_free).then_wait_for(Expect::Ready),
            // 500 MiB are below the rule's threshold, and 600 MiB are above it.
            Action::SetReclaimableMib("db-2", 500).then_continue(),
            Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Ready),
            Action::SetReclaimableMib("db-2", 600).then_wait_for(Expect::CompletedDefragRuns(1)),
            // The rule starts no second run within an hour, however much space is free.
            Action::SetReclaimableMib("db-1", 600).then_continue(),
            Action::ReconcileTimes(PASSES_IN_50_MINUTES).then_wait_for(Expect::Ready),
        ];
        sim.run_steps(&scenario).await;

        let runs = sim.world.lock().defrag_history();
        assert_eq!(runs.len(), 1, "{runs:?}");
        assert_eq!(runs[0].cause, DefragCause::Rule);
        // The model's databases have 256 MiB in use and 600 MiB free. The size before, 856 MiB, is reported rounded.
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

        // The 50 minutes above and these 25 exceed the hour, so the rule starts the run for db-1.
        let later = vec![
            Action::ReconcileTimes(PASSES_IN_25_MINUTES)
                .then_wait_for(Expect::CompletedDefragRuns(2)),
        ];
        sim.run_steps(&later).await;
    });
}

#[test]
fn free_space_rule_waits_for_a_maintenance_window() {
    let rule_and_window: SpecEdit = |spec| {
        defragment_above_512_mib_free(spec);
        SET_HOURLY_WINDOW(spec);
    };
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::EditSpec(rule_and_window).then_wait_for(Expect::Ready),
            Action::SetReclaimableMib("db-2", 700).then_continue(),
            // These passes end before the window opens at half past the hour.
            Action::ReconcileTimes(100).then_wait_for(Expect::Ready),
        ];
        sim.run_steps(&scenario).await;
        assert!(!is_window_open(&sim) && sim.world.lock().defrag_history().is_empty());
        sim.run_steps(&vec![
            Action::ReconcileTimes(1).then_wait_for(Expect::CompletedDefragRuns(1)),
        ])
        .await;
        assert!(is_window_open(&sim));
    });
}

#[test]
fn defragmentation_completes_despite_disruptions() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::SetReclaimableMib("db-0", 700).then_continue(),
        Action::SetAnnotation(DEFRAGMENT, "now").then_continue(),
        Action::DeletePod("db-1-0").then_wait_for(Expect::CompletedDefragRuns(1)),
    ];
    assert_survives_faults(
        "pod deleted during defragmentation",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );

    // A scale-out at any stage of the run does not keep it from completing.
    for delay_in_passes in 1..30 {
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::SetReclaimableMib("db-0", 700).then_continue(),
            Action::SetAnnotation(DEFRAGMENT, "now").then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::ScaleTo(5).then_continue(),
            Action::ReconcileTimes(2).then_wait_for(Expect::CompletedDefragRuns(1)),
        ];
        try_run_scenario(&scenario).unwrap_or_else(|report| panic!("{delay_in_passes}: {report}"));
    }
}

#[test]
fn an_invalid_schedule_is_reported() {
    let impossible_schedule: SpecEdit = |spec| {
        spec.defrag = Some(Defrag {
            // There is no 31 February.
            schedule: Some("0 3 31 2 *".into()),
            ..Defrag::default()
        });
    };
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::EditSpec(impossible_schedule).then_wait_for(Expect::Stalled("InvalidSchedule")),
        Action::EditSpec(|spec| spec.defrag = None).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "bad schedule",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
}

/// After the clock goes back, the run's start is in the future, so no member seems to have been defragmented since
/// then. The run must still end.
#[test]
fn clock_going_back_does_not_loop_defragmentation() {
    let move_run_start_into_future: fn(&mut World) = |world| {
        let later = world.now() + SignedDuration::from_hours(2);
        let change = |object: &mut Value| {
            object["status"]["defrag"]["run"]["startedAt"] = json!(later.to_string());
        };
        world.edit_cluster(change);
    };
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::SetReclaimableMib("db-0", 700).then_continue(),
        Action::SetAnnotation(DEFRAGMENT, "now").then_continue(),
        Action::ChangeWorld(move_run_start_into_future)
            .then_wait_for(Expect::CompletedDefragRuns(1)),
    ];
    assert_survives_faults(
        "the clock goes back",
        &scenario,
        FaultPoints::sampled_after_steps(3),
    );
}
