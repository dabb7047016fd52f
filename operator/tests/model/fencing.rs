//! Fenced members: an annotation stops them, unless the quorum needs them.

use planner::{
    names::{FENCE, REPLACE},
    plan::plan,
};

use crate::model::{
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, HIBERNATE, WAKE_UP, create_cluster},
    simulation::{Simulation, final_members, play_to_end, runtime, try_play},
    world::World,
};

#[test]
fn fence_stops_only_the_named_member() {
    let pod_count = |sim: &Simulation| sim.world.lock().store.all("pods").len();
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let scenario = vec![
            create_cluster(3),
            // It is the leader.
            (Action::Annotate(FENCE, Some("db-0")), Expect::Anything),
            (Action::Reconcile(60), Expect::Anything),
        ];
        sim.play(&scenario).await;
        assert_eq!(pod_count(&sim), 2);

        // A second fence would lose the quorum.
        let second_fence = vec![(
            Action::Annotate(FENCE, Some("db-0, db-1")),
            Expect::Stalled("FenceRefused"),
        )];
        sim.play(&second_fence).await;
        assert_eq!(pod_count(&sim), 2);

        let unfence = vec![(Action::Annotate(FENCE, None), Expect::Ready)];
        sim.play(&unfence).await;
    });

    let scenario = vec![
        create_cluster(3),
        (Action::Annotate(FENCE, Some("db-0")), Expect::Anything),
        (Action::Reconcile(20), Expect::Anything),
        (Action::Annotate(FENCE, None), Expect::Ready),
    ];
    play_with_faults("fenced", &scenario, Faults::sparse_from_step(1));
}

#[test]
fn refused_fence_blocks_no_repair_or_scaling() {
    let refused = (
        Action::Annotate(FENCE, Some("db-0")),
        Expect::Stalled("FenceRefused"),
    );
    let scale_out = vec![
        create_cluster(1),
        refused,
        (Action::ScaleTo(3), Expect::Anything),
        (Action::Reconcile(200), Expect::Anything),
    ];
    // Once there are other members, it can stop.
    let sim = play_to_end(&scale_out);
    let world = sim.world.lock();
    assert_eq!(
        (world.voters_and_learners(), world.store.all("pods").len()),
        ((3, 0), 2)
    );

    let repair = vec![
        create_cluster(3),
        (Action::WipeDisk("db-2"), Expect::Anything),
        (Action::DeletePod("db-2-0"), Expect::Anything),
        (Action::Annotate(FENCE, Some("db-1")), Expect::Anything),
        (Action::Reconcile(200), Expect::Anything),
        (Action::Annotate(FENCE, None), Expect::Ready),
    ];
    let names = final_members(&repair);
    assert_eq!(names, ["db-0", "db-1", "db-3"]);
}

/// Another member has lost its data, so the removal has no quorum without the fenced member.
#[test]
fn fenced_leaving_member_restarts_for_quorum() {
    let wipe_db_1: fn(&mut World) = |world| {
        world.restart_all_and_wipe("db-1");
    };
    for passes in sample_of(1..12) {
        let scenario = vec![
            create_cluster(3),
            (Action::ScaleTo(1), Expect::Anything),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::Annotate(FENCE, Some("db-2")), Expect::Anything),
            (Action::Reconcile(6), Expect::Anything),
            (Action::Mutate(wipe_db_1), Expect::Anything),
            (Action::Annotate(FENCE, None), Expect::Ready),
        ];
        try_play(&scenario, plan)
            .unwrap_or_else(|report| panic!("after {passes} passes: {report}"));
    }
}

#[test]
fn annotations_accept_pod_names_and_report_unknown() {
    let no_such_member = Expect::Stalled("NoSuchMember");
    let scenario = vec![
        create_cluster(3),
        (Action::Annotate(FENCE, Some("db-1-0")), Expect::Anything),
        (Action::Reconcile(60), Expect::Anything),
    ];
    let pods = play_to_end(&scenario).world.lock().store.all("pods");
    assert_eq!(pods.len(), 2);

    let mut scenario = vec![create_cluster(3)];
    for name in ["db1", "db-7", "db-0, prod/db-1"] {
        scenario.push((Action::Annotate(FENCE, Some(name)), no_such_member));
        scenario.push((Action::Annotate(FENCE, None), Expect::Ready));
        scenario.push((Action::Annotate(REPLACE, Some(name)), no_such_member));
        scenario.push((Action::Annotate(REPLACE, None), Expect::Anything));
        scenario.push((Action::Reconcile(60), Expect::Ready));
    }

    // The name of a replaced member may stay in the annotation.
    scenario.push((Action::Annotate(REPLACE, Some("db-2-0")), Expect::Anything));
    scenario.push((Action::Reconcile(100), Expect::Ready));
    let names = final_members(&scenario);
    assert!(!names.contains(&"db-2".to_owned()), "{names:?}");
}

/// A user fences it to inspect its volume, and find out why it does not catch up.
#[test]
fn fenced_learner_is_not_abandoned() {
    let scenario = vec![
        create_cluster(1),
        (Action::NeverCatchUp("db-2"), Expect::Anything),
        (Action::ScaleTo(3), Expect::Anything),
        (Action::Reconcile(100), Expect::Anything),
        (Action::Annotate(FENCE, Some("db-2")), Expect::Anything),
        (Action::Reconcile(400), Expect::Anything),
        (
            Action::Mutate(|world| world.lagging_learners.clear()),
            Expect::Anything,
        ),
        (Action::Annotate(FENCE, None), Expect::Ready),
    ];
    let sim = play_to_end(&scenario);
    assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-2"]);
}

/// Their pods keep responding until the StatefulSet controller sees the scale-down.
#[test]
fn double_fence_stops_only_one_member() {
    let scenario = vec![
        create_cluster(3),
        (
            Action::Mutate(|world| world.scale_down_lag_ticks = 20),
            Expect::Anything,
        ),
        (
            Action::Annotate(FENCE, Some("db-1, db-2")),
            Expect::Anything,
        ),
        (Action::Reconcile(60), Expect::Stalled("FenceRefused")),
    ];
    let pods = play_to_end(&scenario).world.lock().store.all("pods");
    assert_eq!(pods.len(), 2);
}

/// A member whose fence was refused hibernates with the others, and must resume with them.
#[test]
fn refused_fence_survives_hibernation() {
    let refused = Expect::Stalled("FenceRefused");
    for (size, fenced, deleted) in [(3, "db-1, db-2", "db-2"), (1, "db-0", "db-0")] {
        let scenario = vec![
            create_cluster(size),
            (Action::Annotate(FENCE, Some(fenced)), Expect::Anything),
            (Action::Reconcile(60), refused),
            (Action::EditSpec(HIBERNATE), Expect::Hibernated),
            (Action::EditSpec(WAKE_UP), Expect::Anything),
            (Action::Reconcile(60), refused),
            // The StatefulSet is recreated for a member that the fence names.
            (Action::DeleteStatefulSet(deleted), Expect::Anything),
            (Action::Reconcile(60), refused),
        ];
        let sim = play_to_end(&scenario);
        let pods = sim.world.lock().store.all("pods").len();
        assert_eq!(pods, if size == 1 { 1 } else { 2 });
        assert!(
            !sim.world.lock().leader_name().is_empty(),
            "{}",
            sim.failure_report("no quorum")
        );
        play_with_faults(
            "fenced and hibernated",
            &scenario,
            Faults::sparse_from_step(3),
        );
    }
}
