//! Fenced members: an annotation stops them, unless the quorum needs them.

use planner::names::{FENCE, REPLACE};

use crate::model::{
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, HIBERNATE, PASSES_BEYOND_TIMEOUTS, PASSES_IN_5_MINUTES,
        PASSES_TO_FINISH_OPERATION, PASSES_TO_REACT, PASSES_TO_REPLACE_MEMBER, WAKE_UP,
        create_cluster_with_replicas,
    },
    simulation::{
        Simulation, member_names_after, paused_clock_runtime, run_scenario, try_run_scenario,
    },
    world::World,
};

#[test]
fn fence_stops_only_the_named_member() {
    let pod_count = |sim: &Simulation| sim.world.lock().store.list_objects("pods").len();
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let scenario = vec![
            create_cluster_with_replicas(3),
            // db-0 is the leader.
            Action::SetAnnotation(FENCE, "db-0").then_continue(),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
        ];
        sim.run_steps(&scenario).await;
        assert_eq!(pod_count(&sim), 2);

        // A second fence would lose the quorum.
        let second_fence = vec![
            Action::SetAnnotation(FENCE, "db-0, db-1")
                .then_wait_for(Expect::Stalled("FenceRefused")),
        ];
        sim.run_steps(&second_fence).await;
        assert_eq!(pod_count(&sim), 2);

        let unfence = vec![Action::RemoveAnnotation(FENCE).then_wait_for(Expect::Ready)];
        sim.run_steps(&unfence).await;
    });

    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::SetAnnotation(FENCE, "db-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_continue(),
        Action::RemoveAnnotation(FENCE).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults("fenced", &scenario, FaultPoints::sampled_after_steps(1));
}

#[test]
fn refused_fence_blocks_no_repair_or_scaling() {
    // The only member cannot be fenced.
    let refused =
        Action::SetAnnotation(FENCE, "db-0").then_wait_for(Expect::Stalled("FenceRefused"));
    let scale_out = vec![
        create_cluster_with_replicas(1),
        refused,
        Action::ScaleTo(3).then_continue(),
        Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_continue(),
    ];
    // Once two more members have joined, the fence takes effect and stops db-0.
    let sim = run_scenario(&scale_out);
    let world = sim.world.lock();
    assert_eq!(world.voters_and_learners(), (3, 0));
    assert_eq!(world.store.list_objects("pods").len(), 2);

    // db-2 loses its disk, and must be replaced. Meanwhile the quorum needs db-1, so its fence is refused.
    let repair = vec![
        create_cluster_with_replicas(3),
        Action::WipeDisk("db-2").then_continue(),
        Action::DeletePod("db-2-0").then_continue(),
        Action::SetAnnotation(FENCE, "db-1").then_continue(),
        Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_continue(),
        Action::RemoveAnnotation(FENCE).then_wait_for(Expect::Ready),
    ];
    let names = member_names_after(&repair);
    assert_eq!(names, ["db-0", "db-1", "db-3"]);
}

/// A member is fenced while scale-in removes it. Then another member loses its data, so the removal has no quorum
/// without the fenced member.
#[test]
fn fenced_leaving_member_restarts_for_quorum() {
    let wipe_db_1: fn(&mut World) = |world| {
        world.restart_all_and_wipe("db-1");
    };
    for delay_in_passes in sample_delays(1..12) {
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::ScaleTo(1).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::SetAnnotation(FENCE, "db-2").then_continue(),
            Action::ReconcileTimes(6).then_continue(),
            Action::ChangeWorld(wipe_db_1).then_continue(),
            Action::RemoveAnnotation(FENCE).then_wait_for(Expect::Ready),
        ];
        try_run_scenario(&scenario)
            .unwrap_or_else(|report| panic!("after {delay_in_passes} passes: {report}"));
    }
}

#[test]
fn annotations_accept_pod_names_and_report_unknown() {
    let no_such_member = Expect::Stalled("NoSuchMember");
    // The name of a pod fences its member.
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::SetAnnotation(FENCE, "db-1-0").then_continue(),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
    ];
    let pods = run_scenario(&scenario)
        .world
        .lock()
        .store
        .list_objects("pods");
    assert_eq!(pods.len(), 2);

    // Names that match no member are reported, for both annotations.
    let mut scenario = vec![create_cluster_with_replicas(3)];
    for name in ["db1", "db-7", "db-0, prod/db-1"] {
        scenario.push(Action::SetAnnotation(FENCE, name).then_wait_for(no_such_member));
        scenario.push(Action::RemoveAnnotation(FENCE).then_wait_for(Expect::Ready));
        scenario.push(Action::SetAnnotation(REPLACE, name).then_wait_for(no_such_member));
        scenario.push(Action::RemoveAnnotation(REPLACE).then_continue());
        scenario.push(Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready));
    }

    // The name of a replaced member may stay in the annotation.
    scenario.push(Action::SetAnnotation(REPLACE, "db-2-0").then_continue());
    scenario.push(Action::ReconcileTimes(PASSES_TO_REPLACE_MEMBER).then_wait_for(Expect::Ready));
    let names = member_names_after(&scenario);
    assert!(!names.contains(&"db-2".to_owned()), "{names:?}");
}

/// A user fences a lagging learner to inspect its volume. The learner timeout must not remove it meanwhile.
#[test]
fn fenced_learner_is_not_abandoned() {
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::KeepLearnerLagging("db-2").then_continue(),
        Action::ScaleTo(3).then_continue(),
        Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION).then_continue(),
        Action::SetAnnotation(FENCE, "db-2").then_continue(),
        // More than twice the learner timeout of 15 minutes.
        Action::ReconcileTimes(400).then_continue(),
        Action::ChangeWorld(|world| world.lagging_learners.clear()).then_continue(),
        Action::RemoveAnnotation(FENCE).then_wait_for(Expect::Ready),
    ];
    let sim = run_scenario(&scenario);
    assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-2"]);
}

/// Two members are fenced at once. The first one's pod keeps responding until the StatefulSet controller sees the
/// scale-down, which must not make it look safe to stop the second.
#[test]
fn double_fence_stops_only_one_member() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(|world| world.scale_down_lag_ticks = 20).then_continue(),
        Action::SetAnnotation(FENCE, "db-1, db-2").then_continue(),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Stalled("FenceRefused")),
    ];
    let pods = run_scenario(&scenario)
        .world
        .lock()
        .store
        .list_objects("pods");
    assert_eq!(pods.len(), 2);
}

/// A member whose fence was refused hibernates with the others, and must resume with them.
#[test]
fn refused_fence_survives_hibernation() {
    let fence_refused = Expect::Stalled("FenceRefused");
    for (replicas, fenced_members, deleted_statefulset) in
        [(3, "db-1, db-2", "db-2"), (1, "db-0", "db-0")]
    {
        let scenario = vec![
            create_cluster_with_replicas(replicas),
            Action::SetAnnotation(FENCE, fenced_members).then_continue(),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(fence_refused),
            Action::EditSpec(HIBERNATE).then_wait_for(Expect::Hibernated),
            Action::EditSpec(WAKE_UP).then_continue(),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(fence_refused),
            // A member that the annotation names loses its StatefulSet, which the operator must recreate.
            Action::DeleteStatefulSet(deleted_statefulset).then_continue(),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(fence_refused),
        ];
        let sim = run_scenario(&scenario);
        let pods = sim.world.lock().store.list_objects("pods").len();
        // The only member keeps running. Of three members, just one is stopped.
        assert_eq!(pods, if replicas == 1 { 1 } else { 2 });
        assert!(
            !sim.world.lock().leader_name().is_empty(),
            "{}",
            sim.failure_report("no quorum")
        );
        assert_survives_faults(
            "fenced and hibernated",
            &scenario,
            FaultPoints::sampled_after_steps(3),
        );
    }
}
