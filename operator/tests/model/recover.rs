//! Quorum recovery: one member forces a new cluster if a user requests it, and never otherwise.

use crds::status::condition;
use planner::names::{FENCE, RECOVER};

use crate::model::{
    CLUSTER_NAME,
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, HIBERNATE, PASSES_IN_5_MINUTES, PASSES_TO_MAKE_PROGRESS, PASSES_TO_REACT,
        PASSES_TO_STAY_STABLE, PASSES_TO_SYNC_STATUS, Scenario, WAKE_UP, annotate_to_adopt_pvcs,
        create_cluster_with_replicas, spec_with_replicas,
    },
    simulation::{Simulation, member_names_after, paused_clock_runtime, try_run_scenario},
    world::World,
};

// Values of the recovery annotation. The second accepts that the discarded members may still run (split brain).
const RECOVER_FROM_DB_0: &str = r#"{"from":"db-0","discard":["db-1","db-2"]}"#;
const RECOVER_ACCEPTING_SPLIT: &str =
    r#"{"from":"db-0","discard":["db-1","db-2"],"acceptSplitRisk":"db"}"#;
/// The result if the operator refuses the annotation.
const RECOVERY_REFUSED: Expect = Expect::Stalled("RecoveryRefused");

fn request_recovery(annotation: &'static str) -> Action {
    Action::SetAnnotation(RECOVER, annotation)
}

/// Two of three members have lost their data.
fn scenario_losing_two_disks() -> Scenario {
    vec![
        create_cluster_with_replicas(3),
        Action::WipeDisk("db-1").then_continue(),
        Action::WipeDisk("db-2").then_continue(),
        Action::DeleteAllPods.then_wait_for(Expect::Stalled("QuorumLost")),
    ]
}

/// Two of three members are on failed nodes, with local volumes.
fn scenario_losing_two_nodes() -> Scenario {
    let fail_two_nodes: fn(&mut World) = |world| {
        world.use_local_volumes();
        world.fail_node_of("db-1-0");
        world.fail_node_of("db-2-0");
    };
    vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(fail_two_nodes).then_wait_for(Expect::Stalled("QuorumLost")),
    ]
}

/// Plays a scenario in a new world, and returns the simulation so that a test can continue it.
async fn simulation_after(scenario: &Scenario) -> Simulation {
    let mut sim = Simulation::new();
    sim.run_steps(scenario).await;
    sim
}

/// The message of the condition Stalled.
fn stalled_message(sim: &Simulation) -> String {
    sim.world.lock().condition(condition::STALLED).message
}

#[test]
fn survivor_forces_new_cluster_and_scales_out() {
    let mut scenario = scenario_losing_two_disks();
    scenario.push(request_recovery(RECOVER_FROM_DB_0).then_wait_for(Expect::Ready));
    assert_eq!(member_names_after(&scenario), ["db-0", "db-3", "db-4"]);
    // The annotation may stay: a later outage discards no member.
    scenario.push(Action::DeleteAllPods.then_wait_for(Expect::Ready));
    scenario.push(Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready));
    let faults = FaultPoints {
        first_step: 4,
        every_nth_write: 1,
        // The scenario makes many calls, so only a few of its reads get a fault.
        every_nth_call: 101,
    };
    assert_survives_faults("quorum recovery", &scenario, faults);
}

#[test]
fn pvcs_of_discarded_members_are_kept() {
    let mut spec = spec_with_replicas(3);
    // The PVCs of replaced members would be deleted at once. Those that a recovery discards must still be kept.
    spec.storage.retain.on_replace = "0s".into();
    let mut scenario = scenario_losing_two_nodes();
    // Replace the step that creates the cluster.
    scenario[0] = Action::CreateCluster(spec).then_wait_for(Expect::Ready);
    let taint_out_of_service: fn(&mut World) = |world| {
        world.put_node_out_of_service("db-1-0");
        world.put_node_out_of_service("db-2-0");
    };
    scenario.push(Action::ChangeWorld(taint_out_of_service).then_continue());
    scenario.push(request_recovery(RECOVER_FROM_DB_0).then_wait_for(Expect::Ready));
    scenario.push(Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_wait_for(Expect::Ready));

    paused_clock_runtime().block_on(async {
        let sim = simulation_after(&scenario).await;
        let world = sim.world.lock();
        assert_eq!(world.member_names(), ["db-0", "db-3", "db-4"]);
        for pvc in ["db-1", "db-2"] {
            let pvc = world.store.pvc(pvc);
            let annotations = &pvc.unwrap()["metadata"]["annotations"];
            assert_eq!(annotations["cairn.dev/retired-by"], "Recover");
        }
    });
    assert_survives_faults(
        "nodes out of service",
        &scenario,
        FaultPoints::sampled_after_steps(3),
    );
}

#[test]
fn discarding_partitioned_members_needs_accepted_split_risk() {
    let partition_majority: fn(&mut World) = |world| {
        for pod in ["db-2-0", "db-3-0", "db-4-0"] {
            world.partition_node_of(pod);
        }
    };
    let request = r#"{"from":"db-0","discard":["db-2","db-3","db-4"]}"#;
    // A user accepts the risk by giving the cluster's name.
    let request_accepting_split =
        r#"{"from":"db-0","discard":["db-2","db-3","db-4"],"acceptSplitRisk":"db"}"#;
    let mut scenario = vec![
        create_cluster_with_replicas(5),
        Action::ChangeWorld(partition_majority).then_wait_for(Expect::Stalled("QuorumLost")),
        request_recovery(request).then_wait_for(RECOVERY_REFUSED),
        Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_wait_for(RECOVERY_REFUSED),
    ];

    paused_clock_runtime().block_on(async {
        let mut sim = simulation_after(&scenario).await;
        assert!(
            stalled_message(&sim).contains("out-of-service"),
            "{}",
            stalled_message(&sim)
        );
        // The three members keep running behind the partition, and the operator has not scaled them down.
        let sets = sim.world.lock().store.list_objects("statefulsets");
        assert!(sets.iter().all(|set| set["spec"]["replicas"] == 1));
        assert_eq!(sim.world.lock().count_partitioned(), 3);

        let heal_partition = vec![
            Action::ChangeWorld(World::restore_nodes).then_wait_for(RECOVERY_REFUSED),
            Action::RemoveAnnotation(RECOVER).then_wait_for(Expect::Ready),
        ];
        sim.run_steps(&heal_partition).await;
        let names = sim.world.lock().member_names();
        assert_eq!(names, ["db-0", "db-1", "db-2", "db-3", "db-4"]);
    });

    // With `acceptSplitRisk` the recovery proceeds. `accepts_split_brain` only disables the model's invariant.
    scenario.push(Action::ChangeWorld(|world| world.accepts_split_brain = true).then_continue());
    scenario.push(request_recovery(request_accepting_split).then_wait_for(Expect::Ready));
    // When the partition heals, the three old members find that they were discarded.
    scenario.push(Action::ChangeWorld(World::restore_nodes).then_wait_for(Expect::Ready));
    scenario.push(Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready));
    assert_eq!(
        member_names_after(&scenario),
        ["db-0", "db-5", "db-6", "db-7", "db-8"]
    );
    assert_survives_faults(
        "split accepted",
        &scenario,
        FaultPoints::sampled_after_steps(5),
    );
}

#[test]
fn invalid_recovery_requests_are_refused_with_advice() {
    // Each case: the annotation, and a part of the message that refuses it.
    let cases: [(&'static str, &str); 10] = [
        ("db-0", "is invalid"),
        (
            r#"{"from":"db-0","discards":[]}"#,
            "unknown field `discards`",
        ),
        (r#"{"from":"db-7"}"#, "Members with data: db-0, db-1, db-2"),
        (r#"{"from":"db-0"}"#, "must also name db-1, db-2"),
        (
            r#"{"from":"db-0","discard":["db-1"]}"#,
            "must also name db-2",
        ),
        (
            r#"{"from":"db-0","discard":["db-1","db-2","db-0"]}"#,
            "\"db-0\", which is not one of the other members",
        ),
        // There is no db-3, and naming it does not make up for the missing db-2.
        (
            r#"{"from":"db-0","discard":["db-1","db-3"]}"#,
            "must also name db-2",
        ),
        (
            r#"{"from":"db-1","discard":["db-0","db-2"]}"#,
            "Name another member",
        ),
        (
            r#"{"from":"db-0","discard":["db-1","db-2"],"acceptSplitRisk":"yes"}"#,
            "the cluster's name, db",
        ),
        (RECOVER_FROM_DB_0, "may still run and accept writes"),
    ];

    paused_clock_runtime().block_on(async {
        let mut sim = simulation_after(&scenario_losing_two_nodes()).await;
        let before = sim.world.lock().store.list_objects("statefulsets");
        for (annotation, expected_message) in cases {
            sim.try_run_steps(&vec![
                request_recovery(annotation).then_wait_for(RECOVERY_REFUSED),
                Action::ReconcileTimes(3).then_wait_for(RECOVERY_REFUSED),
            ])
            .await
            .unwrap_or_else(|report| panic!("{annotation}: {report}"));
            let message = stalled_message(&sim);
            assert!(
                message.contains(expected_message),
                "{annotation}: {message}"
            );
        }
        assert_eq!(before, sim.world.lock().store.list_objects("statefulsets"));
    });
}

#[test]
fn recovery_is_refused_while_quorum_exists() {
    // The request stays refused even if the quorum is lost briefly while the annotation is still set.
    let scenario = vec![
        create_cluster_with_replicas(3),
        request_recovery(RECOVER_ACCEPTING_SPLIT).then_wait_for(RECOVERY_REFUSED),
        Action::DeleteAllPods.then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(RECOVERY_REFUSED),
        Action::RemoveAnnotation(RECOVER).then_wait_for(Expect::Ready),
    ];
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-2"]);
    assert_survives_faults(
        "recovery requested despite a quorum",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );

    // Keep the creation and the refused request, and then lose two nodes. The stale request must not take effect.
    let mut scenario = scenario;
    scenario.truncate(2);
    let steps_after_creation = scenario_losing_two_nodes().into_iter().skip(1);
    scenario.extend(steps_after_creation);
    scenario.push(
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Stalled("QuorumLost")),
    );
    paused_clock_runtime().block_on(async {
        let mut sim = simulation_after(&scenario).await;
        assert!(
            stalled_message(&sim).contains("set it again"),
            "{}",
            stalled_message(&sim)
        );
        // Setting the annotation again confirms it.
        let waive_split_brain_invariant: fn(&mut World) = |world| world.accepts_split_brain = true;
        let confirm = vec![
            Action::ChangeWorld(waive_split_brain_invariant).then_continue(),
            Action::RemoveAnnotation(RECOVER).then_continue(),
            request_recovery(RECOVER_ACCEPTING_SPLIT).then_wait_for(Expect::Ready),
        ];
        sim.run_steps(&confirm).await;
    });
}

/// A refused recovery annotation stays set while the nodes are repaired. It must not discard the members that return.
#[test]
fn returning_member_with_data_is_not_discarded() {
    let mut refused_scenario = scenario_losing_two_nodes();
    refused_scenario.push(request_recovery(RECOVER_FROM_DB_0).then_wait_for(RECOVERY_REFUSED));
    let mut with_hibernation = refused_scenario.clone();
    with_hibernation.push(Action::EditSpec(HIBERNATE).then_continue());
    with_hibernation.push(Action::ReconcileTimes(PASSES_TO_REACT).then_continue());
    with_hibernation
        .push(Action::ChangeWorld(World::restore_nodes).then_wait_for(Expect::Hibernated));
    with_hibernation.push(Action::EditSpec(WAKE_UP).then_wait_for(RECOVERY_REFUSED));

    // The nodes of the two members return long before their servers start.
    let restore_nodes_without_servers: fn(&mut World) = |world| {
        world
            .unstartable_members
            .extend(["db-1".to_owned(), "db-2".to_owned()]);
        world.restore_nodes();
    };
    let mut with_slow_start = refused_scenario;
    // The nodes stay down for more than five minutes.
    with_slow_start.push(Action::ReconcileTimes(70).then_wait_for(RECOVERY_REFUSED));
    with_slow_start
        .push(Action::ChangeWorld(restore_nodes_without_servers).then_wait_for(RECOVERY_REFUSED));
    with_slow_start
        .push(Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(RECOVERY_REFUSED));
    with_slow_start
        .push(Action::ChangeWorld(World::unblock_pod_starts).then_wait_for(RECOVERY_REFUSED));

    for mut scenario in [with_hibernation, with_slow_start] {
        let members_return_step = scenario.len() - 1;
        scenario
            .push(Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_wait_for(RECOVERY_REFUSED));
        scenario.push(Action::RemoveAnnotation(RECOVER).then_wait_for(Expect::Ready));
        assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-2"]);
        assert_survives_faults(
            "back with their data",
            &scenario,
            FaultPoints::sampled_after_steps(members_return_step),
        );
    }
}

/// Three of five members are permanently down.
fn fail_three_of_five(world: &mut World) {
    world.use_local_volumes();
    for pod in ["db-2-0", "db-3-0", "db-4-0"] {
        world.fail_node_of(pod);
        world.put_node_out_of_service(pod);
    }
}

#[test]
fn member_with_longest_log_survives() {
    // The model's logs end at index 100, and a short one at 95.
    let (last_index_of_db_0, last_index_of_db_1) = (95, 100);
    assert_longest_log_survives(last_index_of_db_0, last_index_of_db_1, |world| {
        world.short_log_members.insert("db-0".to_owned());
        fail_three_of_five(world);
    });
}

/// db-1 has the last acknowledged writes, but no remaining member can confirm that they are committed.
#[test]
fn uncommitted_entries_count_for_survivor_choice() {
    // The model's logs end at index 100, and three uncommitted entries follow on db-1.
    let (last_index_of_db_0, last_index_of_db_1) = (100, 103);
    assert_longest_log_survives(last_index_of_db_0, last_index_of_db_1, |world| {
        world
            .members_with_uncommitted_entries
            .insert("db-1".to_owned());
        fail_three_of_five(world);
    });
}

/// Asserts that after `lose_quorum` the operator reports the last log index of db-0 and db-1, and recovers from db-1,
/// which has the longer log. All entries in the model have term 2.
fn assert_longest_log_survives(
    last_index_of_db_0: i64,
    last_index_of_db_1: i64,
    lose_quorum: fn(&mut World),
) {
    let from_db_0 = r#"{"from":"db-0","discard":["db-2","db-3","db-4"]}"#;
    let from_db_1 = r#"{"from":"db-1","discard":["db-2","db-3","db-4"]}"#;
    let mut scenario = vec![
        create_cluster_with_replicas(5),
        Action::ChangeWorld(lose_quorum).then_wait_for(Expect::Stalled("QuorumLost")),
    ];

    paused_clock_runtime().block_on(async {
        let mut sim = simulation_after(&scenario).await;
        let message = stalled_message(&sim);
        for expected in [
            format!("db-0 has entry {last_index_of_db_0} of term 2"),
            format!("db-1 has entry {last_index_of_db_1} of term 2"),
            "the last entry seen before the failure is entry 100 of term 2".to_owned(),
        ] {
            assert!(message.contains(&expected), "{message}");
        }

        // Recovery from db-0 is refused, because db-1 responds too and has a longer log.
        sim.run_steps(&vec![
            request_recovery(from_db_0).then_wait_for(RECOVERY_REFUSED),
        ])
        .await;
        assert!(stalled_message(&sim).contains("must also name db-1"));
        sim.run_steps(&vec![
            request_recovery(from_db_1).then_wait_for(Expect::Ready),
        ])
        .await;

        let world = sim.world.lock();
        assert_eq!(
            world.member_names(),
            ["db-1", "db-5", "db-6", "db-7", "db-8"]
        );
        let status = world.cluster(CLUSTER_NAME).unwrap().status.unwrap();
        let survivor = status.recovery.unwrap().survivor.unwrap();
        assert_eq!(
            (survivor.member.as_str(), survivor.index),
            ("db-1", last_index_of_db_1)
        );
    });

    scenario.push(request_recovery(from_db_1).then_wait_for(Expect::Ready));
    assert_survives_faults(
        "one of two survives",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );
}

#[test]
fn recovery_is_cancellable_before_force_new() {
    for delay_in_passes in sample_delays((1..45).step_by(2)) {
        let waive_split_brain_invariant: fn(&mut World) = |world| world.accepts_split_brain = true;
        let mut scenario = scenario_losing_two_nodes();
        scenario.push(Action::ChangeWorld(waive_split_brain_invariant).then_continue());
        scenario.push(request_recovery(RECOVER_ACCEPTING_SPLIT).then_continue());
        scenario.push(Action::ReconcileTimes(delay_in_passes).then_continue());
        scenario.push(Action::RemoveAnnotation(RECOVER).then_continue());
        // The nodes return between one and seven passes after the cancellation.
        scenario.push(Action::ReconcileTimes(delay_in_passes % 7 + 1).then_continue());
        scenario.push(Action::ChangeWorld(World::restore_nodes).then_wait_for(Expect::Ready));
        try_run_scenario(&scenario)
            .unwrap_or_else(|report| panic!("after {delay_in_passes} passes: {report}"));
    }
}

#[test]
fn recovery_survives_status_wipe_and_hibernation() {
    for delay_in_passes in sample_delays((1..60).step_by(4)) {
        let mut scenario = scenario_losing_two_disks();
        scenario.push(request_recovery(RECOVER_FROM_DB_0).then_continue());
        scenario.push(Action::ReconcileTimes(delay_in_passes).then_continue());
        let mut with_hibernation = scenario.clone();
        scenario.push(Action::WipeStatus.then_wait_for(Expect::Ready));
        try_run_scenario(&scenario)
            .unwrap_or_else(|report| panic!("after {delay_in_passes} passes: {report}"));
        with_hibernation.push(Action::EditSpec(HIBERNATE).then_wait_for(Expect::Hibernated));
        with_hibernation.push(Action::EditSpec(WAKE_UP).then_wait_for(Expect::Ready));
        try_run_scenario(&with_hibernation)
            .unwrap_or_else(|report| panic!("hibernated after {delay_in_passes} passes: {report}"));
    }
}

#[test]
fn failed_survivor_can_be_replaced_by_another() {
    let keep_survivor_from_starting: fn(&mut World) = |world| {
        world.accepts_split_brain = true;
        world.block_pod_start("db-0");
    };
    let mut scenario = scenario_losing_two_nodes();
    scenario.push(Action::ChangeWorld(keep_survivor_from_starting).then_continue());
    scenario.push(
        request_recovery(RECOVER_ACCEPTING_SPLIT).then_wait_for(Expect::Stalled("RecoveryFailed")),
    );
    // db-0 cannot start. After the other nodes return, the user chooses db-1 instead.
    scenario.push(Action::ChangeWorld(World::restore_nodes).then_continue());
    let from_db_1 = r#"{"from":"db-1","discard":["db-0","db-2"]}"#;
    scenario.push(request_recovery(from_db_1).then_wait_for(Expect::Ready));
    assert_eq!(member_names_after(&scenario), ["db-1", "db-3", "db-4"]);
    assert_survives_faults(
        "another survivor named",
        &scenario,
        FaultPoints::sampled_after_steps(4),
    );
}

#[test]
fn fenced_member_cannot_be_survivor() {
    let mut scenario = vec![
        create_cluster_with_replicas(3),
        // Fencing stops db-1 and keeps its data.
        Action::SetAnnotation(FENCE, "db-1").then_continue(),
        Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_continue(),
        Action::WipeDisk("db-2").then_continue(),
        Action::DeletePod("db-2-0").then_wait_for(Expect::Stalled("QuorumLost")),
    ];

    paused_clock_runtime().block_on(async {
        let mut sim = simulation_after(&scenario).await;
        for (annotation, expected_message) in [
            (r#"{"from":"db-1","discard":["db-0","db-2"]}"#, "is fenced"),
            (
                r#"{"from":"db-0","discard":["db-2"]}"#,
                "must also name db-1",
            ),
        ] {
            sim.try_run_steps(&vec![
                request_recovery(annotation).then_wait_for(RECOVERY_REFUSED),
                Action::ReconcileTimes(3).then_wait_for(RECOVERY_REFUSED),
            ])
            .await
            .unwrap_or_else(|report| panic!("{annotation}: {report}"));
            assert!(
                stalled_message(&sim).contains(expected_message),
                "{}",
                stalled_message(&sim)
            );
        }
    });

    // db-1 still has its data, and restores the quorum when the fence is removed.
    scenario.push(Action::RemoveAnnotation(FENCE).then_wait_for(Expect::Ready));
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-3"]);
}

/// A new EtcdCluster takes over the PVCs of a deleted one, but only a minority of them still exists.
#[test]
fn adopted_minority_can_recover() {
    let discard_four = r#"{"from":"db-0","discard":["db-1","db-2","db-3","db-4"]}"#;
    let two_deleted_pvcs = vec!["db-1", "db-2"];
    // (replicas, deleted PVCs, recovery annotation, number of the first new member)
    for (replicas, deleted_pvcs, request, first_new_number) in [
        // New members are numbered after the highest name that the annotation mentions.
        (3, two_deleted_pvcs.clone(), RECOVER_FROM_DB_0, 3),
        (3, two_deleted_pvcs, r#"{"from":"db-0"}"#, 1),
        (5, vec!["db-2", "db-3", "db-4"], discard_four, 5),
    ] {
        let mut scenario = vec![
            create_cluster_with_replicas(replicas),
            Action::DeleteCluster.then_wait_for(Expect::NoCluster),
        ];
        scenario.extend(
            deleted_pvcs
                .iter()
                .map(|pvc| Action::DeletePvc(pvc).then_wait_for(Expect::NoCluster)),
        );
        scenario.extend([
            Action::CreateCluster(spec_with_replicas(replicas))
                .then_wait_for(Expect::Stalled("AdoptionRequired")),
            Action::ChangeWorld(annotate_to_adopt_pvcs)
                .then_wait_for(Expect::Stalled("QuorumLost")),
        ]);

        paused_clock_runtime().block_on(async {
            let mut sim = simulation_after(&scenario).await;
            let message = stalled_message(&sim);
            assert!(message.contains("found no leader"), "{message}");
            assert!(
                message.contains("db-0 has entry 100 of term 2"),
                "{message}"
            );

            sim.run_steps(&vec![
                request_recovery(request).then_wait_for(Expect::Ready),
                Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
            ])
            .await;
            // The names of discarded members are not reused.
            let others = first_new_number..first_new_number + i64::from(replicas) - 1;
            let names: Vec<String> = std::iter::once(0)
                .chain(others)
                .map(|number| format!("db-{number}"))
                .collect();
            assert_eq!(sim.world.lock().member_names(), names);
        });

        scenario.push(request_recovery(request).then_wait_for(Expect::Ready));
        assert_survives_faults(
            "a minority adopted",
            &scenario,
            FaultPoints::sampled_after_steps(scenario.len() - 2),
        );
    }
}
