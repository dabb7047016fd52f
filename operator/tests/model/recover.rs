//! Quorum recovery: one member forces a new cluster if a user requests it, and never otherwise.

use crds::status::condition;
use planner::{
    names::{FENCE, RECOVER},
    plan::plan,
};

use crate::model::{
    CLUSTER_NAME,
    faults::{Faults, play_with_faults, sample_of},
    scenario::{
        Action, Expect, HIBERNATE, Scenario, WAKE_UP, adopt_old_pvcs, cluster_spec, create_cluster,
    },
    simulation::{Simulation, final_members, runtime, try_play},
    world::World,
};

const RECOVER_FROM_DB_0: &str = r#"{"from":"db-0","discard":["db-1","db-2"]}"#;
const RECOVER_ACCEPTING_SPLIT: &str =
    r#"{"from":"db-0","discard":["db-1","db-2"],"acceptSplitRisk":"db"}"#;
/// The result if the operator refuses the annotation.
const RECOVERY_REFUSED: Expect = Expect::Stalled("RecoveryRefused");

fn request_recovery(annotation: &'static str) -> Action {
    Action::Annotate(RECOVER, Some(annotation))
}

/// Two of three members have lost their data.
fn two_disks_lost() -> Scenario {
    vec![
        create_cluster(3),
        (Action::WipeDisk("db-1"), Expect::Anything),
        (Action::WipeDisk("db-2"), Expect::Anything),
        (Action::DeleteAllPods, Expect::Stalled("QuorumLost")),
    ]
}

/// Two of three members are on failed nodes, with local volumes.
fn two_nodes_dead() -> Scenario {
    let fail: fn(&mut World) = |world| {
        world.use_local_volumes();
        world.fail_node_of("db-1-0");
        world.fail_node_of("db-2-0");
    };
    vec![
        create_cluster(3),
        (Action::Mutate(fail), Expect::Stalled("QuorumLost")),
    ]
}

/// Plays a scenario to its end.
async fn play_new(scenario: &Scenario) -> Simulation {
    let mut sim = Simulation::new(plan);
    sim.play(scenario).await;
    sim
}

/// The message of the condition Stalled.
fn stalled_message(sim: &Simulation) -> String {
    sim.world.lock().condition(condition::STALLED).message
}

#[test]
fn survivor_forces_new_cluster_and_scales_out() {
    let mut scenario = two_disks_lost();
    scenario.push((request_recovery(RECOVER_FROM_DB_0), Expect::Ready));
    assert_eq!(final_members(&scenario), ["db-0", "db-3", "db-4"]);
    // The annotation may stay: a later outage discards no member.
    scenario.push((Action::DeleteAllPods, Expect::Ready));
    scenario.push((Action::Reconcile(10), Expect::Ready));
    let faults = Faults {
        first_step: 4,
        every_nth_write: 1,
        every_nth_call: 101,
    };
    play_with_faults("quorum recovery", &scenario, faults);
}

#[test]
fn pvcs_of_discarded_members_are_kept() {
    let mut spec = cluster_spec(3);
    spec.storage.retain.on_replace = "0s".into();
    let mut scenario = two_nodes_dead();
    scenario[0] = (Action::CreateCluster(spec), Expect::Ready);
    let taint_out_of_service: fn(&mut World) = |world| {
        world.put_out_of_service("db-1-0");
        world.put_out_of_service("db-2-0");
    };
    scenario.push((Action::Mutate(taint_out_of_service), Expect::Anything));
    scenario.push((request_recovery(RECOVER_FROM_DB_0), Expect::Ready));
    scenario.push((Action::Reconcile(30), Expect::Ready));

    runtime().block_on(async {
        let sim = play_new(&scenario).await;
        let world = sim.world.lock();
        assert_eq!(world.member_names(), ["db-0", "db-3", "db-4"]);
        for pvc in ["db-1", "db-2"] {
            let pvc = world.store.pvc(pvc);
            let annotations = &pvc.unwrap()["metadata"]["annotations"];
            assert_eq!(annotations["cairn.dev/retired-by"], "Recover");
        }
    });
    play_with_faults(
        "nodes out of service",
        &scenario,
        Faults::sparse_from_step(3),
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
    let request_accepting_split =
        r#"{"from":"db-0","discard":["db-2","db-3","db-4"],"acceptSplitRisk":"db"}"#;
    let mut scenario = vec![
        create_cluster(5),
        (
            Action::Mutate(partition_majority),
            Expect::Stalled("QuorumLost"),
        ),
        (request_recovery(request), RECOVERY_REFUSED),
        (Action::Reconcile(30), RECOVERY_REFUSED),
    ];

    runtime().block_on(async {
        let mut sim = play_new(&scenario).await;
        assert!(
            stalled_message(&sim).contains("out-of-service"),
            "{}",
            stalled_message(&sim)
        );
        // They keep running behind the partition, and the operator has not touched them.
        let sets = sim.world.lock().store.all("statefulsets");
        assert!(sets.iter().all(|set| set["spec"]["replicas"] == 1));
        assert_eq!(sim.world.lock().count_partitioned(), 3);

        let heal_partition = vec![
            (Action::Mutate(World::restore_nodes), RECOVERY_REFUSED),
            (Action::Annotate(RECOVER, None), Expect::Ready),
        ];
        sim.play(&heal_partition).await;
        let names = sim.world.lock().member_names();
        assert_eq!(names, ["db-0", "db-1", "db-2", "db-3", "db-4"]);
    });

    scenario.push((
        Action::Mutate(|world| world.accepts_split_brain = true),
        Expect::Anything,
    ));
    scenario.push((request_recovery(request_accepting_split), Expect::Ready));
    // When the partition heals, they find that they were discarded.
    scenario.push((Action::Mutate(World::restore_nodes), Expect::Ready));
    scenario.push((Action::Reconcile(10), Expect::Ready));
    assert_eq!(
        final_members(&scenario),
        ["db-0", "db-5", "db-6", "db-7", "db-8"]
    );
    play_with_faults("split accepted", &scenario, Faults::sparse_from_step(5));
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
        // No member ever had this number, and it does not substitute for another.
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

    runtime().block_on(async {
        let mut sim = play_new(&two_nodes_dead()).await;
        let before = sim.world.lock().store.all("statefulsets");
        for (annotation, expected_message) in cases {
            sim.try_play(&vec![
                (request_recovery(annotation), RECOVERY_REFUSED),
                (Action::Reconcile(3), RECOVERY_REFUSED),
            ])
            .await
            .unwrap_or_else(|report| panic!("{annotation}: {report}"));
            let message = stalled_message(&sim);
            assert!(
                message.contains(expected_message),
                "{annotation}: {message}"
            );
        }
        assert_eq!(before, sim.world.lock().store.all("statefulsets"));
    });
}

#[test]
fn recovery_is_refused_while_quorum_exists() {
    // This also holds if the quorum is lost briefly later, while the annotation is still set.
    let scenario = vec![
        create_cluster(3),
        (request_recovery(RECOVER_ACCEPTING_SPLIT), RECOVERY_REFUSED),
        (Action::DeleteAllPods, Expect::Anything),
        (Action::Reconcile(20), RECOVERY_REFUSED),
        (Action::Annotate(RECOVER, None), Expect::Ready),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-2"]);
    play_with_faults(
        "annotation beside a quorum",
        &scenario,
        Faults::sparse_from_step(1),
    );

    let mut scenario = scenario;
    scenario.truncate(2);
    scenario.extend(two_nodes_dead().into_iter().skip(1));
    scenario.push((Action::Reconcile(60), Expect::Stalled("QuorumLost")));
    runtime().block_on(async {
        let mut sim = play_new(&scenario).await;
        assert!(
            stalled_message(&sim).contains("set it again"),
            "{}",
            stalled_message(&sim)
        );
        // Setting the annotation again confirms it.
        let accept_split: fn(&mut World) = |world| world.accepts_split_brain = true;
        let confirm = vec![
            (Action::Mutate(accept_split), Expect::Anything),
            (Action::Annotate(RECOVER, None), Expect::Anything),
            (request_recovery(RECOVER_ACCEPTING_SPLIT), Expect::Ready),
        ];
        sim.play(&confirm).await;
    });
}

/// A refused annotation may stay while the nodes are repaired. It is stale afterwards.
#[test]
fn returning_member_with_data_is_not_discarded() {
    let mut requested = two_nodes_dead();
    requested.push((request_recovery(RECOVER_FROM_DB_0), RECOVERY_REFUSED));
    let mut hibernated = requested.clone();
    hibernated.push((Action::EditSpec(HIBERNATE), Expect::Anything));
    hibernated.push((Action::Reconcile(20), Expect::Anything));
    hibernated.push((Action::Mutate(World::restore_nodes), Expect::Hibernated));
    hibernated.push((Action::EditSpec(WAKE_UP), RECOVERY_REFUSED));

    // Their nodes return long before their servers.
    let restore_nodes_only: fn(&mut World) = |world| {
        world
            .unstartable
            .extend(["db-1".to_owned(), "db-2".to_owned()]);
        world.restore_nodes();
    };
    let mut slow_return = requested;
    slow_return.push((Action::Reconcile(70), RECOVERY_REFUSED));
    slow_return.push((Action::Mutate(restore_nodes_only), RECOVERY_REFUSED));
    slow_return.push((Action::Reconcile(40), RECOVERY_REFUSED));
    slow_return.push((Action::Mutate(World::unblock_pod_starts), RECOVERY_REFUSED));

    for mut scenario in [hibernated, slow_return] {
        let return_step = scenario.len() - 1;
        scenario.push((Action::Reconcile(30), RECOVERY_REFUSED));
        scenario.push((Action::Annotate(RECOVER, None), Expect::Ready));
        assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-2"]);
        play_with_faults(
            "back with their data",
            &scenario,
            Faults::sparse_from_step(return_step),
        );
    }
}

/// Three of five members are permanently down.
fn fail_three_of_five(world: &mut World) {
    world.use_local_volumes();
    for pod in ["db-2-0", "db-3-0", "db-4-0"] {
        world.fail_node_of(pod);
        world.put_out_of_service(pod);
    }
}

#[test]
fn member_with_longest_log_survives() {
    assert_longest_log_survives(95, 100, |world| {
        world.with_short_log.insert("db-0".to_owned());
        fail_three_of_five(world);
    });
}

/// It has the last acknowledged writes, but no remaining member can confirm that they are committed.
#[test]
fn uncommitted_entries_count_for_survivor_choice() {
    assert_longest_log_survives(100, 103, |world| {
        world.with_uncommitted_entries.insert("db-1".to_owned());
        fail_three_of_five(world);
    });
}

/// The last log entry of db-1 is newer than that of db-0.
fn assert_longest_log_survives(index_of_db_0: i64, index_of_db_1: i64, fail: fn(&mut World)) {
    let from_db_0 = r#"{"from":"db-0","discard":["db-2","db-3","db-4"]}"#;
    let from_db_1 = r#"{"from":"db-1","discard":["db-2","db-3","db-4"]}"#;
    let mut scenario = vec![
        create_cluster(5),
        (Action::Mutate(fail), Expect::Stalled("QuorumLost")),
    ];

    runtime().block_on(async {
        let mut sim = play_new(&scenario).await;
        let message = stalled_message(&sim);
        for expected in [
            format!("db-0 has entry {index_of_db_0} of term 2"),
            format!("db-1 has entry {index_of_db_1} of term 2"),
            "the last entry seen before the failure is entry 100 of term 2".to_owned(),
        ] {
            assert!(message.contains(&expected), "{message}");
        }

        // Another member responds, and has a longer log.
        sim.play(&vec![(request_recovery(from_db_0), RECOVERY_REFUSED)])
            .await;
        assert!(stalled_message(&sim).contains("must also name db-1"));
        sim.play(&vec![(request_recovery(from_db_1), Expect::Ready)])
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
            ("db-1", index_of_db_1)
        );
    });

    scenario.push((request_recovery(from_db_1), Expect::Ready));
    play_with_faults(
        "one of two survives",
        &scenario,
        Faults::sparse_from_step(2),
    );
}

#[test]
fn recovery_is_cancellable_before_force_new() {
    for passes in sample_of((1..45).step_by(2)) {
        let accept_split: fn(&mut World) = |world| world.accepts_split_brain = true;
        let mut scenario = two_nodes_dead();
        scenario.push((Action::Mutate(accept_split), Expect::Anything));
        scenario.push((request_recovery(RECOVER_ACCEPTING_SPLIT), Expect::Anything));
        scenario.push((Action::Reconcile(passes), Expect::Anything));
        scenario.push((Action::Annotate(RECOVER, None), Expect::Anything));
        scenario.push((Action::Reconcile(passes % 7 + 1), Expect::Anything));
        scenario.push((Action::Mutate(World::restore_nodes), Expect::Ready));
        try_play(&scenario, plan)
            .unwrap_or_else(|report| panic!("after {passes} passes: {report}"));
    }
}

#[test]
fn recovery_survives_status_wipe_and_hibernation() {
    for passes in sample_of((1..60).step_by(4)) {
        let mut scenario = two_disks_lost();
        scenario.push((request_recovery(RECOVER_FROM_DB_0), Expect::Anything));
        scenario.push((Action::Reconcile(passes), Expect::Anything));
        let mut hibernated = scenario.clone();
        scenario.push((Action::WipeStatus, Expect::Ready));
        try_play(&scenario, plan)
            .unwrap_or_else(|report| panic!("after {passes} passes: {report}"));
        hibernated.push((Action::EditSpec(HIBERNATE), Expect::Hibernated));
        hibernated.push((Action::EditSpec(WAKE_UP), Expect::Ready));
        try_play(&hibernated, plan)
            .unwrap_or_else(|report| panic!("asleep after {passes}: {report}"));
    }
}

#[test]
fn failed_survivor_can_be_replaced_by_another() {
    let block_survivor: fn(&mut World) = |world| {
        world.accepts_split_brain = true;
        world.block_pod_start("db-0");
    };
    let mut scenario = two_nodes_dead();
    scenario.push((Action::Mutate(block_survivor), Expect::Anything));
    scenario.push((
        request_recovery(RECOVER_ACCEPTING_SPLIT),
        Expect::Stalled("RecoveryFailed"),
    ));
    scenario.push((Action::Mutate(World::restore_nodes), Expect::Anything));
    let from_db_1 = r#"{"from":"db-1","discard":["db-0","db-2"]}"#;
    scenario.push((request_recovery(from_db_1), Expect::Ready));
    assert_eq!(final_members(&scenario), ["db-1", "db-3", "db-4"]);
    play_with_faults(
        "another survivor named",
        &scenario,
        Faults::sparse_from_step(4),
    );
}

#[test]
fn fenced_member_cannot_be_survivor() {
    let mut scenario = vec![
        create_cluster(3),
        (Action::Annotate(FENCE, Some("db-1")), Expect::Anything),
        (Action::Reconcile(30), Expect::Anything),
        (Action::WipeDisk("db-2"), Expect::Anything),
        (Action::DeletePod("db-2-0"), Expect::Stalled("QuorumLost")),
    ];

    runtime().block_on(async {
        let mut sim = play_new(&scenario).await;
        for (annotation, expected_message) in [
            (r#"{"from":"db-1","discard":["db-0","db-2"]}"#, "is fenced"),
            (
                r#"{"from":"db-0","discard":["db-2"]}"#,
                "must also name db-1",
            ),
        ] {
            sim.try_play(&vec![
                (request_recovery(annotation), RECOVERY_REFUSED),
                (Action::Reconcile(3), RECOVERY_REFUSED),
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

    // It was only fenced, and restores the quorum when the fence is removed.
    scenario.push((Action::Annotate(FENCE, None), Expect::Ready));
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-3"]);
}

/// Only a minority of the PVCs of a deleted cluster is left.
#[test]
fn adopted_minority_can_recover() {
    let discard_four = r#"{"from":"db-0","discard":["db-1","db-2","db-3","db-4"]}"#;
    let two_pvcs = vec!["db-1", "db-2"];
    for (replicas, deleted_pvcs, request, first_new_number) in [
        (3, two_pvcs.clone(), RECOVER_FROM_DB_0, 3),
        (3, two_pvcs, r#"{"from":"db-0"}"#, 1),
        (5, vec!["db-2", "db-3", "db-4"], discard_four, 5),
    ] {
        let mut scenario = vec![
            create_cluster(replicas),
            (Action::DeleteCluster, Expect::NoCluster),
        ];
        scenario.extend(
            deleted_pvcs
                .iter()
                .map(|pvc| (Action::DeletePvc(pvc), Expect::NoCluster)),
        );
        scenario.extend([
            (
                Action::CreateCluster(cluster_spec(replicas)),
                Expect::Stalled("AdoptionRequired"),
            ),
            (
                Action::Mutate(adopt_old_pvcs),
                Expect::Stalled("QuorumLost"),
            ),
        ]);

        runtime().block_on(async {
            let mut sim = play_new(&scenario).await;
            let message = stalled_message(&sim);
            assert!(message.contains("found no leader"), "{message}");
            assert!(
                message.contains("db-0 has entry 100 of term 2"),
                "{message}"
            );

            sim.play(&vec![
                (request_recovery(request), Expect::Ready),
                (Action::Reconcile(10), Expect::Ready),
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

        scenario.push((request_recovery(request), Expect::Ready));
        play_with_faults(
            "a minority adopted",
            &scenario,
            Faults::sparse_from_step(scenario.len() - 2),
        );
    }
}
