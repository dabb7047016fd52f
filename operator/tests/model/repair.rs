//! Members that fail in various ways are replaced, without affecting the others.

use crds::{
    cluster::{ExtraArg, RepairMode},
    status::condition,
};
use planner::plan::plan;
use serde_json::json;

use crate::model::{
    edited_objects::RESTRICT_CLIENTS,
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, Scenario, SpecEdit, cluster_spec, create_cluster},
    simulation::{Simulation, final_members, play_to_end, runtime, try_play},
    world::{World, string_of},
};

/// Plays a scenario and returns the reasons of its events.
fn event_reasons(scenario: &Scenario) -> Vec<String> {
    let events = play_to_end(scenario).world.lock().store.all("events");
    events
        .iter()
        .map(|event| string_of(&event["reason"]))
        .collect()
}

#[test]
fn a_member_that_lost_its_disk_is_replaced() {
    for (loss, lost_member) in [
        (Action::WipeDisk("db-1"), "db-1"),
        (Action::WipeDisk("db-0"), "db-0"),
        (Action::DeletePvc("db-0"), "db-0"),
        (Action::DeletePvc("db-2"), "db-2"),
    ] {
        let scenario = vec![
            create_cluster(3),
            (loss, Expect::Anything),
            (Action::DeleteAllPods, Expect::Anything),
            (Action::Reconcile(10), Expect::Ready),
        ];
        let remaining = final_members(&scenario);
        assert!(remaining.len() == 3 && !remaining.contains(&lost_member.to_owned()));
        play_with_faults("disk lost", &scenario, Faults::sparse_from_step(1));
    }
}

#[test]
fn two_of_five_lost_disks_are_replaced() {
    let scenario = vec![
        create_cluster(5),
        (Action::WipeDisk("db-1"), Expect::Anything),
        (Action::DeletePvc("db-3"), Expect::Anything),
        (Action::DeleteAllPods, Expect::Anything),
        (Action::Reconcile(10), Expect::Ready),
    ];
    let remaining = final_members(&scenario);
    assert_eq!(
        (remaining.len(), &remaining[..3]),
        (5, &["db-0", "db-2", "db-4"].map(String::from)[..])
    );
    play_with_faults("two disks lost", &scenario, Faults::sparse_from_step(1));
}

#[test]
fn member_with_deleted_pvc_awaits_its_successor() {
    for size in [1, 3] {
        let scenario = vec![
            create_cluster(size),
            (Action::DeletePvc("db-0"), Expect::Anything),
            (Action::Reconcile(10), Expect::Ready),
        ];
        assert!(!final_members(&scenario).contains(&"db-0".to_owned()));
        play_with_faults(
            "PVC of a serving member deleted",
            &scenario,
            Faults::from_step(1),
        );
    }
}

#[test]
fn statefulset_of_leaving_voter_is_recreated() {
    let grow_storage: SpecEdit = |spec| spec.storage.size.0 = "16Gi".into();
    for passes in sample_of((1..60).step_by(4)) {
        let scenario = vec![
            create_cluster(1),
            (Action::EditSpec(grow_storage), Expect::Anything),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::DeleteStatefulSet("db-0"), Expect::Ready),
        ];
        try_play(&scenario, plan)
            .unwrap_or_else(|report| panic!("after {passes} passes: {report}"));
    }
}

#[test]
fn member_on_dead_node_is_replaced() {
    for size in [3, 5] {
        let mut scenario = vec![
            create_cluster(size),
            (
                Action::Mutate(|world| world.fail_node_of("db-1-0")),
                Expect::Anything,
            ),
            (Action::Reconcile(100), Expect::Anything),
        ];
        // It is not replaced before the timeout, because it may return.
        assert!(final_members(&scenario).contains(&"db-1".to_owned()));
        scenario.push((Action::Reconcile(10), Expect::Ready));
        assert!(!final_members(&scenario).contains(&"db-1".to_owned()));
        // It returns, and finds that it was removed.
        scenario.push((Action::Mutate(World::restore_nodes), Expect::Ready));
        scenario.push((Action::Reconcile(10), Expect::Ready));
        let faults = Faults {
            first_step: 3,
            every_nth_write: 2,
            every_nth_call: 401,
        };
        play_with_faults("node dead", &scenario, faults);
    }
}

#[test]
fn a_member_that_returns_in_time_stays() {
    let scenario = vec![
        create_cluster(3),
        (
            Action::Mutate(|world| world.fail_node_of("db-1-0")),
            Expect::Anything,
        ),
        (Action::Reconcile(110), Expect::Anything),
        (Action::Mutate(World::restore_nodes), Expect::Ready),
        (Action::Reconcile(140), Expect::Ready),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-2"]);

    // It may return at any point of the replacement.
    for passes in (112..170).step_by(3) {
        let scenario = vec![
            create_cluster(3),
            (
                Action::Mutate(|world| world.fail_node_of("db-1-0")),
                Expect::Anything,
            ),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::Mutate(World::restore_nodes), Expect::Ready),
            (Action::Reconcile(10), Expect::Ready),
        ];
        try_play(&scenario, plan)
            .unwrap_or_else(|report| panic!("after {passes} passes: {report}"));
    }
}

#[test]
fn unschedulable_successor_blocks_removal() {
    let mut spec = cluster_spec(3);
    spec.repair.unreachable_timeout = "1m".into();
    let mut scenario = vec![
        (Action::CreateCluster(spec), Expect::Ready),
        (
            Action::Mutate(|world| {
                world.cordon_all();
                world.fail_node_of("db-1-0");
            }),
            Expect::Anything,
        ),
        (Action::Reconcile(200), Expect::Anything),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-2"]);
    scenario.push((
        Action::Mutate(|world| world.cordon("node-5", false)),
        Expect::Ready,
    ));
    assert_eq!(final_members(&scenario), ["db-0", "db-2", "db-3"]);
}

#[test]
fn local_volume_member_is_replaced_unless_drained() {
    let local_volumes = || (Action::Mutate(World::use_local_volumes), Expect::Anything);
    let scenario = vec![
        create_cluster(3),
        local_volumes(),
        (
            Action::Mutate(|world| world.delete_node_of("db-2-0")),
            Expect::Anything,
        ),
        (Action::Reconcile(10), Expect::Ready),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-3"]);
    play_with_faults("node gone", &scenario, Faults::sparse_from_step(2));

    let scenario = vec![
        create_cluster(3),
        local_volumes(),
        (Action::CordonNodeOf("db-2-0"), Expect::Anything),
        (Action::DeletePod("db-2-0"), Expect::Anything),
        (Action::Reconcile(200), Expect::Anything),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-2"]);
}

/// The member has been down since a long drain, but the timeout counts only from the failure of its node.
#[test]
fn reboot_after_drain_restarts_the_timeout() {
    let scenario = vec![
        create_cluster(3),
        (Action::Mutate(World::use_local_volumes), Expect::Anything),
        (Action::CordonNodeOf("db-2-0"), Expect::Anything),
        (Action::DeletePod("db-2-0"), Expect::Anything),
        (Action::Reconcile(200), Expect::Anything),
        (
            Action::Mutate(World::power_off_cordoned_nodes),
            Expect::Anything,
        ),
        (Action::Reconcile(100), Expect::Anything),
        (Action::Mutate(World::restore_nodes), Expect::Anything),
        (Action::Mutate(World::uncordon_all), Expect::Ready),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-2"]);

    // It is replaced if the node stays down too long.
    let mut scenario = scenario[..7].to_vec();
    scenario.push((Action::Reconcile(60), Expect::Ready));
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-3"]);
}

#[test]
fn a_member_whose_pvc_is_lost_is_replaced() {
    let scenario = vec![
        create_cluster(3),
        (
            Action::Mutate(|world| world.mark_pvc_lost("db-1")),
            Expect::Anything,
        ),
        (Action::DeletePod("db-1-0"), Expect::Anything),
        (Action::Reconcile(10), Expect::Ready),
    ];
    assert!(!final_members(&scenario).contains(&"db-1".to_owned()));
    play_with_faults("PVC lost", &scenario, Faults::sparse_from_step(1));
}

#[test]
fn unattachable_volume_is_replaced_after_timeout() {
    let detach: fn(&mut World) = |world| _ = world.unattachable.insert("db-1".to_owned());
    let mut scenario = vec![
        create_cluster(3),
        (Action::Mutate(detach), Expect::Anything),
        (Action::DeletePod("db-1-0"), Expect::Anything),
        (Action::Reconcile(100), Expect::Anything),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-2"]);
    scenario.push((Action::Reconcile(40), Expect::Ready));
    assert_eq!(final_members(&scenario), ["db-0", "db-2", "db-3"]);
}

#[test]
fn refused_network_policy_blocks_no_repair() {
    let refuse_policies: fn(&mut World) = |world| {
        world.refuses_request = Some(|resource, _| resource == "networkpolicies");
    };
    let mut scenario = vec![
        create_cluster(3),
        (Action::Mutate(refuse_policies), Expect::Ready),
        (
            Action::EditSpec(RESTRICT_CLIENTS),
            Expect::Stalled("RequestRefused"),
        ),
        (Action::WipeDisk("db-1"), Expect::Anything),
        (Action::DeletePod("db-1-0"), Expect::Anything),
        (Action::Reconcile(100), Expect::Stalled("RequestRefused")),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-2", "db-3"]);
    // The operator retries automatically.
    scenario.push((
        Action::Mutate(|world| world.refuses_request = None),
        Expect::Ready,
    ));
    play_with_faults("a policy refused", &scenario, Faults::sparse_from_step(2));
}

/// Neither an invalid pod template nor a deleted StatefulSet keeps the operator from managing the other members.
#[test]
fn refused_statefulset_blocks_no_other_member() {
    let add_refused_label: SpecEdit = |spec| {
        spec.pod.labels.insert("team".into(), "refused".into());
    };
    let refuse_label: fn(&mut World) = |world| {
        world.refuses_request = Some(|resource, body| {
            resource == "statefulsets"
                && body["spec"]["template"]["metadata"]["labels"]["team"] == "refused"
        });
    };
    let refuse_statefulsets: fn(&mut World) =
        |world| world.refuses_request = Some(|resource, _| resource == "statefulsets");
    let block_start: fn(&mut World) = |world| world.block_pod_start("db-1");

    let invalid_template = vec![
        (Action::Mutate(refuse_label), Expect::Anything),
        (Action::Mutate(block_start), Expect::Anything),
        (Action::DeletePod("db-1-0"), Expect::Anything),
        (
            Action::EditSpec(add_refused_label),
            Expect::Stalled("RequestRefused"),
        ),
    ];
    let deleted_statefulset = vec![
        (Action::Mutate(refuse_statefulsets), Expect::Anything),
        (
            Action::DeleteStatefulSet("db-1"),
            Expect::Stalled("RequestRefused"),
        ),
    ];

    for steps in [invalid_template, deleted_statefulset] {
        let mut scenario = vec![create_cluster(5)];
        scenario.extend(steps);
        scenario.push((
            Action::Mutate(World::fill_quota_with_history),
            Expect::Anything,
        ));
        scenario.push((Action::Reconcile(60), Expect::Stalled("RequestRefused")));

        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            sim.play(&scenario).await;
            let alarms = sim.world.lock().alarm_count();
            assert_eq!(
                alarms,
                0,
                "{}",
                sim.failure_report("the alarm was not disarmed")
            );
            sim.world.lock().refuses_request = None;
            sim.world.lock().unblock_pod_starts();
            sim.play(&vec![(Action::Reconcile(2), Expect::Ready)]).await;
        });
    }
}

#[test]
fn unknown_flag_blocks_no_repair() {
    let add_unknown_flag: SpecEdit = |spec| {
        spec.etcd.extra_args = vec![ExtraArg {
            name: "frobnicate".into(),
            value: "yes".into(),
        }];
    };
    let stalled = || Expect::Stalled("InvalidExtraArgs");
    let mut scenario = vec![
        create_cluster(5),
        (Action::EditSpec(add_unknown_flag), stalled()),
        (
            Action::Mutate(World::fill_quota_with_history),
            Expect::Anything,
        ),
        (Action::Reconcile(60), stalled()),
        (Action::WipeDisk("db-3"), Expect::Anything),
        (Action::DeletePod("db-3-0"), Expect::Anything),
        (Action::Reconcile(100), stalled()),
    ];
    let sim = play_to_end(&scenario);
    assert_eq!(
        sim.world.lock().member_names(),
        ["db-0", "db-1", "db-2", "db-4"]
    );
    assert_eq!(sim.world.lock().alarm_count(), 0);
    scenario.push((
        Action::EditSpec(|spec| spec.etcd.extra_args.clear()),
        Expect::Ready,
    ));
    assert_eq!(
        play_to_end(&scenario).world.lock().voters_and_learners(),
        (5, 0)
    );
}

#[test]
fn drain_moves_leadership_and_blocks_second_eviction() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![
            create_cluster(3),
            (Action::Mutate(World::use_local_volumes), Expect::Anything),
        ])
        .await;

        let leader = sim.world.lock().leader_name();
        let pod = format!("{leader}-0");
        sim.world.lock().cordon_node_of(&pod);
        for _ in 0..6 {
            sim.reconcile().await;
        }
        let new_leader = sim.world.lock().leader_name();
        assert_ne!(
            leader,
            new_leader,
            "{}",
            sim.failure_report("the leader on the cordoned node still leads")
        );

        assert!(sim.world.lock().try_evict(&pod));
        for _ in 0..20 {
            sim.reconcile().await;
        }
        assert_eq!(sim.world.lock().leader_name(), new_leader);
        assert!(
            !sim.world.lock().try_evict(&format!("{new_leader}-0")),
            "a second eviction was allowed"
        );

        sim.world.lock().uncordon_all();
        sim.play(&vec![(Action::Reconcile(10), Expect::Ready)])
            .await;
        assert!(sim.world.lock().try_evict(&format!("{new_leader}-0")));
    });

    let scenario = vec![
        create_cluster(5),
        (Action::CordonNodeOf("db-0-0"), Expect::Anything),
        (Action::Reconcile(10), Expect::Ready),
    ];
    play_with_faults("node cordoned", &scenario, Faults::from_step(1));
}

#[test]
fn a_member_named_in_the_annotation_is_replaced_once() {
    for size in [1, 3, 5] {
        let scenario = vec![
            create_cluster(size),
            (
                Action::Mutate(|world| request_replacement(world, "db-0")),
                Expect::Anything,
            ),
            (Action::Reconcile(40), Expect::Ready),
        ];
        let remaining = final_members(&scenario);
        assert!(!remaining.contains(&"db-0".to_owned()), "{remaining:?}");
        assert!(remaining.contains(&format!("db-{size}")), "{remaining:?}");
        play_with_faults("replaced by hand", &scenario, Faults::sparse_from_step(1));
    }
}

#[test]
fn manual_repair_replaces_a_member_only_on_request() {
    let mut spec = cluster_spec(3);
    spec.repair.mode = RepairMode::Manual;
    let mut scenario = vec![
        (Action::CreateCluster(spec), Expect::Ready),
        (Action::WipeDisk("db-1"), Expect::Anything),
        (Action::DeletePod("db-1-0"), Expect::Stalled("DataLost")),
        (Action::Reconcile(100), Expect::Stalled("DataLost")),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-2"]);
    scenario.push((
        Action::Mutate(|world| request_replacement(world, "db-1")),
        Expect::Ready,
    ));
    assert_eq!(final_members(&scenario), ["db-0", "db-2", "db-3"]);
}

/// Five members keep a quorum without two. A third failure would lose it.
#[test]
fn a_deferred_replacement_blocks_no_other() {
    let lose_disk = |member, pod| {
        [
            (Action::WipeDisk(member), Expect::Anything),
            (Action::DeletePod(pod), Expect::Anything),
        ]
    };

    // The operator waits a day for the volume to be restored.
    let mut long_grace = cluster_spec(5);
    long_grace.repair.disk_grace = "24h".into();
    let mut scenario = vec![(Action::CreateCluster(long_grace), Expect::Ready)];
    scenario.extend(lose_disk("db-1", "db-1-0"));
    scenario.push((
        Action::Mutate(|world| world.fail_node_of("db-3-0")),
        Expect::Anything,
    ));
    scenario.push((Action::Reconcile(200), Expect::Anything));
    let sim = play_to_end(&scenario);
    let remaining = ["db-0", "db-1", "db-2", "db-4", "db-5"];
    assert_eq!(sim.world.lock().member_names(), remaining);
    assert_eq!(sim.world.lock().voters_and_learners(), (5, 0));
    play_with_faults(
        "one waits, another one is replaced",
        &scenario,
        Faults::sparse_from_step(3),
    );

    // The annotation does not name the first failed member, and automatic replacement is off or at its limit.
    let mut manual = cluster_spec(5);
    manual.repair.mode = RepairMode::Manual;
    let mut one_per_hour = cluster_spec(5);
    one_per_hour.repair.max_per_hour = 1;
    for (spec, earlier_loss) in [(manual, None), (one_per_hour, Some(("db-4", "db-4-0")))] {
        let mut scenario = vec![(Action::CreateCluster(spec), Expect::Ready)];
        if let Some((member, pod)) = earlier_loss {
            scenario.extend(lose_disk(member, pod));
            scenario.push((Action::Reconcile(10), Expect::Ready));
        }

        scenario.extend(lose_disk("db-1", "db-1-0"));
        scenario.extend(lose_disk("db-2", "db-2-0"));
        scenario.push((
            Action::Mutate(|world| request_replacement(world, "db-2")),
            Expect::Anything,
        ));
        scenario.push((Action::Reconcile(100), Expect::Anything));

        let sim = play_to_end(&scenario);
        let names = sim.world.lock().member_names();
        assert!(names.contains(&"db-1".to_owned()), "{names:?}");
        assert!(!names.contains(&"db-2".to_owned()), "{names:?}");
        assert_eq!(sim.world.lock().voters_and_learners(), (5, 0));
    }
}

#[test]
fn replacements_per_hour_are_limited() {
    let mut spec = cluster_spec(3);
    spec.repair.max_per_hour = 1;
    let mut scenario = vec![
        (Action::CreateCluster(spec), Expect::Ready),
        (Action::WipeDisk("db-1"), Expect::Anything),
        (Action::DeletePod("db-1-0"), Expect::Anything),
        (Action::Reconcile(10), Expect::Ready),
        (Action::WipeDisk("db-2"), Expect::Anything),
        (Action::DeletePod("db-2-0"), Expect::Anything),
        (Action::Reconcile(600), Expect::Anything),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-2", "db-3"]);
    scenario.push((Action::Reconcile(10), Expect::Ready));
    assert_eq!(final_members(&scenario), ["db-0", "db-3", "db-4"]);
}

#[test]
fn only_member_is_never_replaced_empty() {
    for (loss, reason) in [
        (Action::WipeDisk("db-0"), "DataLost"),
        (Action::DeletePvc("db-0"), "VolumeLost"),
    ] {
        let scenario = vec![
            create_cluster(1),
            (loss, Expect::Anything),
            (Action::DeleteAllPods, Expect::Stalled(reason)),
            (
                Action::Mutate(|world| request_replacement(world, "db-0")),
                Expect::Anything,
            ),
            (Action::Reconcile(100), Expect::Stalled(reason)),
        ];
        play_with_faults("the only disk lost", &scenario, Faults::sparse_from_step(1));
    }
}

#[test]
fn lost_quorum_is_only_reported() {
    let scenario = vec![
        create_cluster(3),
        (Action::WipeDisk("db-0"), Expect::Anything),
        (Action::WipeDisk("db-2"), Expect::Anything),
        (Action::DeleteAllPods, Expect::Stalled("QuorumLost")),
        (Action::WipeStatus, Expect::Stalled("QuorumLost")),
        (Action::Reconcile(200), Expect::Stalled("QuorumLost")),
    ];
    play_with_faults("quorum lost", &scenario, Faults::sparse_from_step(1));
}

#[test]
fn dead_nodes_report_unavailable_until_they_return() {
    let mut scenario = vec![
        create_cluster(3),
        (
            Action::Mutate(|world| {
                world.fail_node_of("db-0-0");
                world.fail_node_of("db-2-0");
            }),
            Expect::Anything,
        ),
        (Action::Reconcile(4), Expect::Anything),
    ];

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&scenario).await;
        let status = sim.status();
        let condition = status
            .conditions
            .iter()
            .find(|condition| condition.type_ == condition::AVAILABLE)
            .unwrap();
        assert_eq!(condition.status, "False");
        for member in ["db-0 is not ready", "db-2 is not ready"] {
            assert!(condition.message.contains(member), "{}", condition.message);
        }
    });

    scenario.push((Action::Reconcile(200), Expect::Anything));
    scenario.push((Action::Mutate(World::restore_nodes), Expect::Ready));
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-2"]);
}

#[test]
fn corrupt_member_is_replaced_and_alarm_disarmed() {
    for (size, corrupted) in [(3, "db-0"), (3, "db-1"), (5, "db-3")] {
        let corrupt: fn(&mut World) = match corrupted {
            // A corrupt leader raises the alarm for another member.
            "db-0" => |world| world.corrupt("db-0", "db-1"),
            "db-1" => |world| world.corrupt("db-1", "db-1"),
            _ => |world| world.corrupt("db-3", "db-3"),
        };
        let scenario = vec![
            create_cluster(size),
            (Action::Mutate(corrupt), Expect::Anything),
            (Action::Reconcile(3), Expect::Ready),
        ];
        assert!(!final_members(&scenario).contains(&corrupted.to_owned()));
        assert!(!event_reasons(&scenario).contains(&"CorruptUndecided".to_owned()));
        play_with_faults("corrupt", &scenario, Faults::sparse_from_step(1));
    }

    let scenario = vec![
        create_cluster(1),
        (
            Action::Mutate(|world| world.corrupt("db-0", "db-0")),
            Expect::Anything,
        ),
        (Action::Reconcile(40), Expect::Stalled("MemberCorrupt")),
    ];
    play_to_end(&scenario);

    // The hashes have no majority, so a user must decide which members are correct.
    let scenario = vec![
        create_cluster(5),
        (
            Action::Mutate(|world| {
                for member in ["db-0", "db-1", "db-2"] {
                    world.corrupt(member, member);
                }
                let (databases, _) = world.databases_and_member_id("db-0");
                databases.has_distinct_corruptions = true;
            }),
            Expect::Anything,
        ),
        (Action::Reconcile(40), Expect::Stalled("CorruptUndecided")),
        (
            Action::Mutate(|world| request_replacement(world, "db-0,db-1,db-2")),
            Expect::Ready,
        ),
    ];
    assert_eq!(
        final_members(&scenario),
        ["db-3", "db-4", "db-5", "db-6", "db-7"]
    );
}

#[test]
fn full_database_is_compacted_and_alarm_disarmed() {
    let scenario = vec![
        create_cluster(3),
        (
            Action::Mutate(World::fill_quota_with_history),
            Expect::Anything,
        ),
        (Action::Reconcile(3), Expect::Ready),
    ];
    play_with_faults("no space", &scenario, Faults::from_step(1));

    // The database is full of live keys. A user must delete some, and the operator does the rest.
    let scenario = vec![
        create_cluster(3),
        (
            Action::Mutate(World::fill_quota_with_live_keys),
            Expect::Anything,
        ),
        (Action::Reconcile(3), Expect::Stalled("NoSpace")),
        (
            Action::Mutate(World::fill_quota_with_history),
            Expect::Anything,
        ),
        (Action::Reconcile(3), Expect::Ready),
    ];
    play_with_faults("no space for keys", &scenario, Faults::sparse_from_step(1));

    // Other files fill the volume. The alarm returns, and the operator stops disarming it.
    let scenario = vec![
        create_cluster(3),
        (
            Action::Mutate(|world| {
                let (databases, member) = world.databases_and_member_id("db-1");
                databases.member_with_full_disk = Some(member);
            }),
            Expect::Anything,
        ),
        (Action::Reconcile(20), Expect::Stalled("NoSpace")),
        (
            Action::Mutate(|world| {
                world
                    .databases_and_member_id("db-1")
                    .0
                    .member_with_full_disk = None
            }),
            Expect::Anything,
        ),
        (Action::Reconcile(3), Expect::Ready),
    ];
    play_to_end(&scenario);
}

#[test]
fn clients_reach_no_member_of_another_cluster() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let scenario = vec![
            create_cluster(3),
            (
                Action::Mutate(|world| world.graft_foreign_data("db-1")),
                Expect::Anything,
            ),
            (
                Action::DeletePod("db-1-0"),
                Expect::Stalled("ClusterIDMismatch"),
            ),
        ];
        sim.play(&scenario).await;
        let world = sim.world.lock();
        let serving = |pod: &str| {
            let pod = world.store.pod(pod).unwrap();
            pod["metadata"]["labels"]["cairn.dev/serving"] == "true"
        };
        let all = ["db-0-0", "db-1-0", "db-2-0"].map(serving);
        assert_eq!(all, [true, false, true]);
    });
}

#[test]
fn foreign_disk_is_retired_and_kept() {
    let mut spec = cluster_spec(3);
    spec.storage.retain.on_replace = "0s".into();
    let scenario = vec![
        (Action::CreateCluster(spec), Expect::Ready),
        (
            Action::Mutate(|world| world.mislabel_disk("db-1")),
            Expect::Anything,
        ),
        (Action::DeletePod("db-1-0"), Expect::Anything),
        (Action::Reconcile(10), Expect::Ready),
        (Action::Reconcile(50), Expect::Ready),
    ];
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&scenario).await;
        let world = sim.world.lock();
        assert_eq!(world.member_names(), ["db-0", "db-2", "db-3"]);
        let pvc = world.store.pvc("db-1");
        let annotations = &pvc.unwrap()["metadata"]["annotations"];
        assert_eq!(annotations["cairn.dev/retired-by"], "ForeignData");
    });
    play_with_faults("foreign disk", &scenario, Faults::sparse_from_step(1));
}

fn request_replacement(world: &mut World, members: &str) {
    let change = |object: &mut serde_json::Value| {
        object["metadata"]["annotations"] = json!({ "cairn.dev/replace": members });
    };
    world.edit_cluster(change);
}

/// A restarted container keeps the broken mount.
#[test]
fn failing_volume_is_remounted_then_replaced() {
    let broken_mount: fn(&mut World) = |world| world.break_mount("db-1");
    let broken_disk: fn(&mut World) = |world| world.break_disk("db-1");
    for (fail, remaining) in [
        (broken_mount, ["db-0", "db-1", "db-2"]),
        (broken_disk, ["db-0", "db-2", "db-3"]),
    ] {
        let scenario = vec![
            create_cluster(3),
            (Action::Mutate(fail), Expect::Anything),
            (Action::Reconcile(10), Expect::Ready),
        ];
        assert_eq!(final_members(&scenario), remaining);
        play_with_faults("a disk that fails", &scenario, Faults::sparse_from_step(1));
    }

    let scenario = vec![
        create_cluster(1),
        (
            Action::Mutate(|world| world.break_mount("db-0")),
            Expect::Anything,
        ),
        (Action::Reconcile(10), Expect::Ready),
    ];
    assert_eq!(final_members(&scenario), ["db-0"]);
}
