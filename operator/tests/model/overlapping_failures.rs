//! Events that happen during another operation, or after another failure.

use planner::names::REPLACE;

use crate::model::{
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, PASSES_TO_REACT, PASSES_TO_SYNC_STATUS, SpecEdit,
        create_cluster_with_replicas,
    },
    simulation::{
        Simulation, member_names_after, paused_clock_runtime, run_scenario, try_run_scenario,
    },
    world::World,
};

const GROW_STORAGE: SpecEdit = |spec| spec.storage.size.0 = "16Gi".into();

/// A healthy member is removed only when all others are healthy. A member on a dead node never becomes healthy, and
/// that must not block the replacement forever.
#[test]
fn node_failure_during_replacement_converges() {
    let fail_node_during = |change: Action, delay_in_passes| {
        vec![
            create_cluster_with_replicas(3),
            change.then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::ChangeWorld(|world| world.fail_node_of("db-2-0")).then_continue(),
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        ]
    };
    for delay_in_passes in sample_delays((1..150).step_by(7)) {
        for change in [
            Action::EditSpec(GROW_STORAGE),
            Action::SetAnnotation(REPLACE, "db-0"),
        ] {
            try_run_scenario(&fail_node_during(change, delay_in_passes))
                .unwrap_or_else(|report| panic!("after {delay_in_passes} passes: {report}"));
        }
    }

    // The node fails five passes into the replacement of db-0. Both db-0 and db-2 are replaced.
    let fail_node_after_passes =
        |delay_in_passes| fail_node_during(Action::SetAnnotation(REPLACE, "db-0"), delay_in_passes);
    assert_eq!(
        member_names_after(&fail_node_after_passes(5)),
        ["db-1", "db-3", "db-4"]
    );
    assert_survives_faults(
        "a node dies during a replacement",
        &fail_node_after_passes(5),
        FaultPoints::sampled_after_steps(3),
    );
}

/// A user may change the storage just after a volume was lost. The model checks that no serving member is removed
/// before it has a successor.
#[test]
fn storage_change_waits_for_lost_member_successor() {
    for delay_in_passes in sample_delays((1..100).step_by(9)) {
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::EditSpec(GROW_STORAGE).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::WipeDisk("db-2").then_continue(),
            Action::DeletePod("db-2-0").then_wait_for(Expect::Ready),
        ];
        try_run_scenario(&scenario)
            .unwrap_or_else(|report| panic!("after {delay_in_passes} passes: {report}"));
    }

    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::WipeDisk("db-1").then_continue(),
        Action::DeletePod("db-1-0").then_continue(),
        Action::EditSpec(GROW_STORAGE).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "disk lost during a storage change",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

/// Fails the node of a new member, if its pod exists yet.
fn fail_node_if_pod_exists(world: &mut World, pod: &str) {
    if world.store.pod(pod).is_some() {
        world.fail_node_of(pod);
    }
}

#[test]
fn new_member_on_dead_node_is_abandoned() {
    let fail_new_member: fn(&mut World) = |world| fail_node_if_pod_exists(world, "db-1-0");
    let fail_successor: fn(&mut World) = |world| fail_node_if_pod_exists(world, "db-3-0");
    for delay_in_passes in sample_delays((1..40).step_by(3)) {
        let scale_out = vec![
            create_cluster_with_replicas(1),
            Action::ScaleTo(3).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::ChangeWorld(fail_new_member).then_continue(),
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        ];
        let replacement = vec![
            create_cluster_with_replicas(3),
            Action::SetAnnotation(REPLACE, "db-0").then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::ChangeWorld(fail_successor).then_continue(),
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        ];
        for scenario in [scale_out, replacement] {
            try_run_scenario(&scenario)
                .unwrap_or_else(|report| panic!("after {delay_in_passes} passes: {report}"));
        }
    }
}

#[test]
fn new_member_without_usable_volume_is_abandoned() {
    let make_unattachable: fn(&mut World) =
        |world| _ = world.unattachable_pvcs.insert("db-1".to_owned());
    let delete_node: fn(&mut World) = |world| {
        world.delete_node_of("db-1-0");
    };
    let unattachable_volume = vec![
        create_cluster_with_replicas(1),
        Action::ChangeWorld(make_unattachable).then_continue(),
        Action::ScaleTo(3).then_continue(),
        Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
    ];
    assert_eq!(
        member_names_after(&unattachable_volume),
        ["db-0", "db-2", "db-3"]
    );

    let lost_local_volume = vec![
        create_cluster_with_replicas(1),
        Action::ChangeWorld(World::use_local_volumes).then_continue(),
        Action::ScaleTo(3).then_continue(),
        Action::ReconcileTimes(8).then_continue(),
        Action::ChangeWorld(delete_node).then_continue(),
        Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
    ];
    assert_eq!(
        member_names_after(&lost_local_volume),
        ["db-0", "db-2", "db-3"]
    );
}

/// One of three members is down, and the other two have different keys. Only a user can decide which one is correct.
/// `accused` is the member that the CORRUPT alarm names, which need not be the corrupt one.
#[test]
fn corrupt_member_is_replaced_on_request_despite_outage() {
    let members = ["db-0", "db-1", "db-2"];
    for failed in members {
        for corrupted in members.into_iter().filter(|corrupted| *corrupted != failed) {
            for accused in members.into_iter().filter(|accused| *accused != failed) {
                let case = async {
                    let mut sim = Simulation::new();
                    sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
                    {
                        let mut world = sim.world.lock();
                        world.fail_node_of(&format!("{failed}-0"));
                        world.corrupt_member_with_alarm_on(corrupted, accused);
                    }

                    let stalled = Expect::Stalled("CorruptUndecided");
                    let scenario = vec![
                        Action::ReconcileTimes(5).then_wait_for(stalled),
                        Action::SetAnnotation(REPLACE, corrupted).then_wait_for(Expect::Ready),
                    ];
                    sim.run_steps(&scenario).await;
                    let remaining = sim.world.lock().member_names();
                    assert_eq!(remaining.len(), 3);
                    assert!(
                        remaining
                            .iter()
                            .all(|name| name != failed && name != corrupted)
                    );
                };
                paused_clock_runtime().block_on(case);
            }
        }
    }

    let fail_one_and_corrupt_another: fn(&mut World) = |world| {
        world.fail_node_of("db-2-0");
        world.corrupt_member_with_alarm_on("db-0", "db-1");
    };
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(fail_one_and_corrupt_another)
            .then_wait_for(Expect::Stalled("CorruptUndecided")),
        Action::SetAnnotation(REPLACE, "db-0").then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "corrupt while another member is down",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

#[test]
fn alarm_is_reported_while_a_member_is_down() {
    let fail_node_and_fill_quota: fn(&mut World) = |world| {
        world.fail_node_of("db-2-0");
        world.fill_quota_with_live_keys();
    };
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(fail_node_and_fill_quota).then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Stalled("NoSpace")),
    ];
    let sim = run_scenario(&scenario);
    assert!(sim.world.lock().member_names().contains(&"db-2".to_owned()));
}

#[test]
fn corrupt_member_is_removed_among_surplus_voters() {
    // db-3 becomes corrupt when it has just been promoted to replace db-0, which still votes.
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        sim.apply(&Action::SetAnnotation(REPLACE, "db-0"));
        while sim.world.lock().voters_and_learners() != (4, 0) {
            sim.reconcile().await;
        }
        sim.world.lock().corrupt_member("db-3");
        sim.run_steps(&vec![
            Action::ReconcileTimes(2).then_wait_for(Expect::Ready),
        ])
        .await;
        // db-0 leaves as requested, and db-4 replaces the corrupt db-3.
        assert_eq!(sim.world.lock().member_names(), ["db-1", "db-2", "db-4"]);
    });

    // Scale-in normally begins with a member that is down. It must also remove the corrupt one.
    let fail_one_and_corrupt_another: fn(&mut World) = |world| {
        world.fail_node_of("db-4-0");
        world.corrupt_member("db-1");
    };
    let scenario = vec![
        create_cluster_with_replicas(5),
        Action::ChangeWorld(fail_one_and_corrupt_another).then_continue(),
        Action::ScaleTo(3).then_wait_for(Expect::Ready),
    ];
    assert_eq!(member_names_after(&scenario), ["db-0", "db-2", "db-3"]);
    assert_survives_faults(
        "corrupt during scale-in",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

/// During the replacement of db-0, a user removes its successor or another member from etcd. db-0 is still replaced.
#[test]
fn replacement_survives_manual_member_removal() {
    let remove_db_1: fn(&mut World) = |world| remove_if_allowed(world, "db-1");
    let remove_db_2: fn(&mut World) = |world| remove_if_allowed(world, "db-2");
    let remove_db_3: fn(&mut World) = |world| remove_if_allowed(world, "db-3");
    // db-1 is the successor in a cluster of one, and db-3 in a cluster of three. db-2 is an ordinary member.
    for (replicas, removal) in [(1, remove_db_1), (3, remove_db_2), (3, remove_db_3)] {
        for delay_in_passes in sample_delays(1..30) {
            let scenario = vec![
                create_cluster_with_replicas(replicas),
                Action::SetAnnotation(REPLACE, "db-0").then_continue(),
                Action::ReconcileTimes(delay_in_passes).then_continue(),
                Action::ChangeWorld(removal).then_wait_for(Expect::Ready),
            ];
            let names = member_names_after(&scenario);
            assert!(!names.contains(&"db-0".to_owned()), "{names:?}");
        }
    }
}

/// Removes a member from etcd, unless etcd would refuse that.
fn remove_if_allowed(world: &mut World, member: &str) {
    if world.may_remove(member) {
        world.remove_member(member);
    }
}

/// The hashes for the first alarm do not show the second corruption, so the operator must request new ones.
#[test]
fn second_corruption_during_replacement_is_repaired() {
    for delay_in_passes in sample_delays(1..60) {
        let scenario = vec![
            create_cluster_with_replicas(5),
            Action::ChangeWorld(|world| world.corrupt_member("db-1")).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::ChangeWorld(|world| world.corrupt_member("db-2")).then_wait_for(Expect::Ready),
        ];
        assert_eq!(
            member_names_after(&scenario),
            ["db-0", "db-3", "db-4", "db-5", "db-6"],
            "{delay_in_passes}"
        );
    }
}

/// db-2 is leaving, and loses its bootstrap record and its pod while db-1 loses its data. The operator must recreate
/// that record and pod, because the removal has no quorum without db-2.
#[test]
fn leaving_member_keeps_running_for_quorum() {
    let wipe_db_1_and_delete_record_of_db_2: fn(&mut World) = |world| {
        let is_wiped = world.restart_all_and_wipe("db-1");
        if is_wiped {
            world.store.remove("configmaps", "db-2");
        }
    };
    for delay_in_passes in sample_delays(1..12) {
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::ScaleTo(1).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::ChangeWorld(wipe_db_1_and_delete_record_of_db_2).then_wait_for(Expect::Ready),
        ];
        try_run_scenario(&scenario)
            .unwrap_or_else(|report| panic!("after {delay_in_passes} passes: {report}"));
    }
}
