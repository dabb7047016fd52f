//! Members that fail in various ways are replaced, without affecting the others.

use crds::{
    cluster::{ExtraArg, RepairMode},
    status::condition,
};
use planner::etcd::{Alarm, AlarmKind};
use serde_json::json;
use succession::Fence;

use crate::model::{
    edited_objects::RESTRICT_CLIENTS,
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, PASSES_BEYOND_TIMEOUTS, PASSES_IN_5_MINUTES, PASSES_IN_50_MINUTES,
        PASSES_TO_REACT, PASSES_TO_REPLACE_MEMBER, PASSES_TO_STAY_STABLE, PASSES_TO_SYNC_STATUS,
        Scenario, SpecEdit, create_cluster_with_replicas, spec_with_replicas,
    },
    simulation::{
        Simulation, member_names_after, paused_clock_runtime, run_scenario, try_run_scenario,
    },
    world::{World, string_of},
};

/// Fewer than the 120 passes (ten minutes) after which a member on a failed node is replaced.
const PASSES_BEFORE_REPLACEMENT: usize = 100;

/// Plays a scenario and returns the reasons of its events.
fn event_reasons(scenario: &Scenario) -> Vec<String> {
    let events = run_scenario(scenario)
        .world
        .lock()
        .store
        .list_objects("events");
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
            create_cluster_with_replicas(3),
            loss.then_continue(),
            // The loss takes effect only when the member's pod restarts.
            Action::DeleteAllPods.then_continue(),
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        ];
        let final_members = member_names_after(&scenario);
        assert!(final_members.len() == 3 && !final_members.contains(&lost_member.to_owned()));
        assert_survives_faults("disk lost", &scenario, FaultPoints::sampled_after_steps(1));
    }
}

#[test]
fn two_of_five_members_lose_their_disks_and_are_replaced() {
    let scenario = vec![
        create_cluster_with_replicas(5),
        Action::WipeDisk("db-1").then_continue(),
        Action::DeletePvc("db-3").then_continue(),
        Action::DeleteAllPods.then_continue(),
        Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
    ];
    let final_members = member_names_after(&scenario);
    assert_eq!(final_members.len(), 5);
    assert_eq!(final_members[..3], ["db-0", "db-2", "db-4"]);
    assert_survives_faults(
        "two disks lost",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

#[test]
fn member_with_deleted_pvc_awaits_its_successor() {
    for replicas in [1, 3] {
        let scenario = vec![
            create_cluster_with_replicas(replicas),
            Action::DeletePvc("db-0").then_continue(),
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        ];
        assert!(!member_names_after(&scenario).contains(&"db-0".to_owned()));
        assert_survives_faults(
            "PVC of a serving member deleted",
            &scenario,
            FaultPoints::every_write_after_steps(1),
        );
    }
}

#[test]
fn statefulset_of_leaving_voter_is_recreated() {
    // The StorageClass does not allow expansion, so db-0 is replaced. Its StatefulSet is deleted at each stage of that.
    let grow_storage: SpecEdit = |spec| spec.storage.size.0 = "16Gi".into();
    for delay_in_passes in sample_delays((1..60).step_by(4)) {
        let scenario = vec![
            create_cluster_with_replicas(1),
            Action::EditSpec(grow_storage).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::DeleteStatefulSet("db-0").then_wait_for(Expect::Ready),
        ];
        try_run_scenario(&scenario)
            .unwrap_or_else(|report| panic!("after {delay_in_passes} passes: {report}"));
    }
}

#[test]
fn member_on_dead_node_is_replaced() {
    for replicas in [3, 5] {
        let mut scenario = vec![
            create_cluster_with_replicas(replicas),
            Action::ChangeWorld(|world| world.fail_node_of("db-1-0")).then_continue(),
            Action::ReconcileTimes(PASSES_BEFORE_REPLACEMENT).then_continue(),
        ];
        // db-1 is not replaced before the timeout, because its node may return.
        assert!(member_names_after(&scenario).contains(&"db-1".to_owned()));
        scenario.push(Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready));
        assert!(!member_names_after(&scenario).contains(&"db-1".to_owned()));
        // The node returns, and db-1 finds that it was removed.
        scenario.push(Action::ChangeWorld(World::restore_nodes).then_wait_for(Expect::Ready));
        scenario.push(Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready));
        let faults = FaultPoints {
            first_step: 3,
            every_nth_write: 2,
            // The scenario makes many calls, so only a few of its reads get a fault.
            every_nth_call: 401,
        };
        assert_survives_faults("node dead", &scenario, faults);
    }
}

#[test]
fn a_member_that_returns_in_time_stays() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(|world| world.fail_node_of("db-1-0")).then_continue(),
        // The node returns just before the timeout of 120 passes, and the run continues well beyond it.
        Action::ReconcileTimes(110).then_continue(),
        Action::ChangeWorld(World::restore_nodes).then_wait_for(Expect::Ready),
        Action::ReconcileTimes(140).then_wait_for(Expect::Ready),
    ];
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-2"]);

    // The node may also return at any stage of the replacement, which begins after about 120 passes.
    for delay_in_passes in (112..170).step_by(3) {
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::ChangeWorld(|world| world.fail_node_of("db-1-0")).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::ChangeWorld(World::restore_nodes).then_wait_for(Expect::Ready),
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        ];
        try_run_scenario(&scenario)
            .unwrap_or_else(|report| panic!("after {delay_in_passes} passes: {report}"));
    }
}

#[test]
fn unschedulable_successor_blocks_removal() {
    let mut spec = spec_with_replicas(3);
    spec.repair.unreachable_timeout = "1m".into();
    let mut scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::ChangeWorld(|world| {
            world.cordon_all();
            world.fail_node_of("db-1-0");
        })
        .then_continue(),
        Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_continue(),
    ];
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-2"]);
    // Once one node can take the successor, db-1 is replaced.
    scenario
        .push(Action::ChangeWorld(|world| world.uncordon("node-5")).then_wait_for(Expect::Ready));
    assert_eq!(member_names_after(&scenario), ["db-0", "db-2", "db-3"]);
}

#[test]
fn local_volume_member_is_replaced_unless_drained() {
    let local_volumes = || Action::ChangeWorld(World::use_local_volumes).then_continue();
    // The node is deleted, and the local volume with it.
    let scenario = vec![
        create_cluster_with_replicas(3),
        local_volumes(),
        Action::ChangeWorld(|world| world.delete_node_of("db-2-0")).then_continue(),
        Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
    ];
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-3"]);
    assert_survives_faults("node gone", &scenario, FaultPoints::sampled_after_steps(2));

    // The node is only drained, so the member waits for it.
    let scenario = vec![
        create_cluster_with_replicas(3),
        local_volumes(),
        Action::CordonNodeOf("db-2-0").then_continue(),
        Action::DeletePod("db-2-0").then_continue(),
        Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_continue(),
    ];
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-2"]);
}

/// The member has been down since a long drain, but the timeout counts only from the failure of its node.
#[test]
fn reboot_after_drain_restarts_the_timeout() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(World::use_local_volumes).then_continue(),
        Action::CordonNodeOf("db-2-0").then_continue(),
        Action::DeletePod("db-2-0").then_continue(),
        Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_continue(),
        Action::ChangeWorld(World::power_off_cordoned_nodes).then_continue(),
        Action::ReconcileTimes(PASSES_BEFORE_REPLACEMENT).then_continue(),
        Action::ChangeWorld(World::restore_nodes).then_continue(),
        Action::ChangeWorld(World::uncordon_all).then_wait_for(Expect::Ready),
    ];
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-2"]);

    // Repeat the steps before the node's return. If the node stays down beyond the timeout, db-2 is replaced.
    let mut scenario = scenario[..scenario.len() - 2].to_vec();
    scenario.push(Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready));
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-3"]);
}

#[test]
fn a_member_whose_pvc_is_lost_is_replaced() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(|world| world.mark_pvc_lost("db-1")).then_continue(),
        Action::DeletePod("db-1-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
    ];
    assert!(!member_names_after(&scenario).contains(&"db-1".to_owned()));
    assert_survives_faults("PVC lost", &scenario, FaultPoints::sampled_after_steps(1));
}

#[test]
fn unattachable_volume_is_replaced_after_timeout() {
    let make_unattachable: fn(&mut World) =
        |world| _ = world.unattachable_pvcs.insert("db-1".to_owned());
    let mut scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(make_unattachable).then_continue(),
        Action::DeletePod("db-1-0").then_continue(),
        Action::ReconcileTimes(PASSES_BEFORE_REPLACEMENT).then_continue(),
    ];
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-2"]);
    // The timeout expires during these passes.
    scenario.push(Action::ReconcileTimes(40).then_wait_for(Expect::Ready));
    assert_eq!(member_names_after(&scenario), ["db-0", "db-2", "db-3"]);
}

#[test]
fn refused_network_policy_blocks_no_repair() {
    let refuse_policies: fn(&mut World) = |world| {
        world.refusal_predicate = Some(|resource, _| resource == "networkpolicies");
    };
    let mut scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(refuse_policies).then_wait_for(Expect::Ready),
        Action::EditSpec(RESTRICT_CLIENTS).then_wait_for(Expect::Stalled("RequestRefused")),
        Action::WipeDisk("db-1").then_continue(),
        Action::DeletePod("db-1-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_REPLACE_MEMBER)
            .then_wait_for(Expect::Stalled("RequestRefused")),
    ];
    assert_eq!(member_names_after(&scenario), ["db-0", "db-2", "db-3"]);
    // The operator retries automatically.
    scenario.push(
        Action::ChangeWorld(|world| world.refusal_predicate = None).then_wait_for(Expect::Ready),
    );
    assert_survives_faults(
        "a policy refused",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );
}

/// Neither an invalid pod template nor a deleted StatefulSet keeps the operator from managing the other members.
#[test]
fn refused_statefulset_blocks_no_other_member() {
    let add_refused_label: SpecEdit = |spec| {
        spec.pod.labels.insert("team".into(), "refused".into());
    };
    let refuse_label: fn(&mut World) = |world| {
        world.refusal_predicate = Some(|resource, body| {
            resource == "statefulsets"
                && body["spec"]["template"]["metadata"]["labels"]["team"] == "refused"
        });
    };
    let refuse_statefulsets: fn(&mut World) =
        |world| world.refusal_predicate = Some(|resource, _| resource == "statefulsets");
    let block_start: fn(&mut World) = |world| world.block_pod_start("db-1");

    let invalid_template = vec![
        Action::ChangeWorld(refuse_label).then_continue(),
        Action::ChangeWorld(block_start).then_continue(),
        Action::DeletePod("db-1-0").then_continue(),
        Action::EditSpec(add_refused_label).then_wait_for(Expect::Stalled("RequestRefused")),
    ];
    let deleted_statefulset = vec![
        Action::ChangeWorld(refuse_statefulsets).then_continue(),
        Action::DeleteStatefulSet("db-1").then_wait_for(Expect::Stalled("RequestRefused")),
    ];

    // In both cases db-1 is down and cannot be repaired. A NOSPACE alarm must still be resolved.
    for steps in [invalid_template, deleted_statefulset] {
        let mut scenario = vec![create_cluster_with_replicas(5)];
        scenario.extend(steps);
        scenario.push(Action::ChangeWorld(World::fill_quota_with_old_revisions).then_continue());
        scenario.push(
            Action::ReconcileTimes(PASSES_IN_5_MINUTES)
                .then_wait_for(Expect::Stalled("RequestRefused")),
        );

        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.run_steps(&scenario).await;
            sim.assert_no_alarms();
            sim.world.lock().refusal_predicate = None;
            sim.world.lock().unblock_pod_starts();
            sim.run_steps(&vec![
                Action::ReconcileTimes(2).then_wait_for(Expect::Ready),
            ])
            .await;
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
        create_cluster_with_replicas(5),
        Action::EditSpec(add_unknown_flag).then_wait_for(stalled()),
        // This raises a NOSPACE alarm.
        Action::ChangeWorld(World::fill_quota_with_old_revisions).then_continue(),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(stalled()),
        Action::WipeDisk("db-3").then_continue(),
        Action::DeletePod("db-3-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_REPLACE_MEMBER).then_wait_for(stalled()),
    ];
    // The alarm is disarmed and db-3 is replaced by a member without the unknown flag.
    let sim = run_scenario(&scenario);
    assert_eq!(
        sim.world.lock().member_names(),
        ["db-0", "db-1", "db-2", "db-4", "db-5"]
    );
    assert_eq!(sim.world.lock().alarm_count(), 0);
    scenario
        .push(Action::EditSpec(|spec| spec.etcd.extra_args.clear()).then_wait_for(Expect::Ready));
    assert_eq!(
        run_scenario(&scenario).world.lock().voters_and_learners(),
        (5, 0)
    );
}

#[test]
fn drain_moves_leadership_and_blocks_second_eviction() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![
            create_cluster_with_replicas(3),
            Action::ChangeWorld(World::use_local_volumes).then_continue(),
        ])
        .await;

        // Leadership moves away from the cordoned node.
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

        // The former leader can be evicted. While it waits for the node with its volume, no other member can be.
        assert!(sim.world.lock().try_evict(&pod));
        for _ in 0..20 {
            sim.reconcile().await;
        }
        assert_eq!(sim.world.lock().leader_name(), new_leader);
        assert!(
            !sim.world.lock().try_evict(&format!("{new_leader}-0")),
            "a second eviction was allowed"
        );

        // When the evicted member is back, the next eviction is allowed.
        sim.world.lock().uncordon_all();
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        ])
        .await;
        assert!(sim.world.lock().try_evict(&format!("{new_leader}-0")));
    });

    let scenario = vec![
        create_cluster_with_replicas(5),
        Action::CordonNodeOf("db-0-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "node cordoned",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
}

#[test]
fn a_member_is_replaced_once_on_request() {
    for replicas in [1, 3, 5] {
        let scenario = vec![
            create_cluster_with_replicas(replicas),
            Action::ChangeWorld(|world| request_replacement(world, "db-0")).then_continue(),
            Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(Expect::Ready),
        ];
        let final_members = member_names_after(&scenario);
        assert!(
            !final_members.contains(&"db-0".to_owned()),
            "{final_members:?}"
        );
        // The successor has the next free number, so there was only one replacement.
        assert!(
            final_members.contains(&format!("db-{replicas}")),
            "{final_members:?}"
        );
        assert_survives_faults(
            "replaced by hand",
            &scenario,
            FaultPoints::sampled_after_steps(1),
        );
    }
}

#[test]
fn manual_repair_replaces_a_member_only_on_request() {
    let mut spec = spec_with_replicas(3);
    spec.repair.mode = RepairMode::Manual;
    let mut scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::WipeDisk("db-1").then_continue(),
        Action::DeletePod("db-1-0").then_wait_for(Expect::Stalled("DataLost")),
        Action::ReconcileTimes(PASSES_TO_REPLACE_MEMBER).then_wait_for(Expect::Stalled("DataLost")),
    ];
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-2"]);
    scenario.push(
        Action::ChangeWorld(|world| request_replacement(world, "db-1"))
            .then_wait_for(Expect::Ready),
    );
    assert_eq!(member_names_after(&scenario), ["db-0", "db-2", "db-3"]);
}

/// A member whose replacement has to wait does not delay that of another. Five members keep a quorum without both.
#[test]
fn a_deferred_replacement_blocks_no_other() {
    let lose_disk = |member, pod| {
        [
            Action::WipeDisk(member).then_continue(),
            Action::DeletePod(pod).then_continue(),
        ]
    };

    // The operator waits a day for the volume of db-1 to be restored. Meanwhile it replaces db-3, whose node fails.
    let mut long_grace_spec = spec_with_replicas(5);
    long_grace_spec.repair.disk_grace = "24h".into();
    let mut scenario = vec![Action::CreateCluster(long_grace_spec).then_wait_for(Expect::Ready)];
    scenario.extend(lose_disk("db-1", "db-1-0"));
    scenario.push(Action::ChangeWorld(|world| world.fail_node_of("db-3-0")).then_continue());
    scenario.push(Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_continue());
    let sim = run_scenario(&scenario);
    let final_members = ["db-0", "db-1", "db-2", "db-4", "db-5"];
    assert_eq!(sim.world.lock().member_names(), final_members);
    assert_eq!(sim.world.lock().voters_and_learners(), (5, 0));
    assert_survives_faults(
        "one waits, another one is replaced",
        &scenario,
        FaultPoints::sampled_after_steps(3),
    );

    // Automatic replacement is off or at its limit, so db-1 stays. db-2 fails later, and is replaced on request.
    let mut manual_spec = spec_with_replicas(5);
    manual_spec.repair.mode = RepairMode::Manual;
    let mut one_per_hour_spec = spec_with_replicas(5);
    one_per_hour_spec.repair.max_per_hour = 1;
    for (spec, earlier_loss) in [
        (manual_spec, None),
        (one_per_hour_spec, Some(("db-4", "db-4-0"))),
    ] {
        let mut scenario = vec![Action::CreateCluster(spec).then_wait_for(Expect::Ready)];
        // An earlier replacement uses up the hourly limit.
        if let Some((member, pod)) = earlier_loss {
            scenario.extend(lose_disk(member, pod));
            scenario
                .push(Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready));
        }

        scenario.extend(lose_disk("db-1", "db-1-0"));
        scenario.extend(lose_disk("db-2", "db-2-0"));
        scenario
            .push(Action::ChangeWorld(|world| request_replacement(world, "db-2")).then_continue());
        scenario.push(Action::ReconcileTimes(PASSES_TO_REPLACE_MEMBER).then_continue());

        let sim = run_scenario(&scenario);
        let names = sim.world.lock().member_names();
        assert!(names.contains(&"db-1".to_owned()), "{names:?}");
        assert!(!names.contains(&"db-2".to_owned()), "{names:?}");
        assert_eq!(sim.world.lock().voters_and_learners(), (5, 0));
    }
}

#[test]
fn replacements_per_hour_are_limited() {
    let mut spec = spec_with_replicas(3);
    spec.repair.max_per_hour = 1;
    let mut scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::WipeDisk("db-1").then_continue(),
        Action::DeletePod("db-1-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        Action::WipeDisk("db-2").then_continue(),
        Action::DeletePod("db-2-0").then_continue(),
        Action::ReconcileTimes(PASSES_IN_50_MINUTES).then_continue(),
    ];
    // db-1 was replaced. db-2 must wait until an hour has passed since then.
    assert_eq!(member_names_after(&scenario), ["db-0", "db-2", "db-3"]);
    scenario.push(Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready));
    assert_eq!(member_names_after(&scenario), ["db-0", "db-3", "db-4"]);
}

#[test]
fn sole_member_is_never_replaced_by_an_empty_one() {
    for (loss, reason) in [
        (Action::WipeDisk("db-0"), "DataLost"),
        (Action::DeletePvc("db-0"), "VolumeLost"),
    ] {
        let scenario = vec![
            create_cluster_with_replicas(1),
            loss.then_continue(),
            Action::DeleteAllPods.then_wait_for(Expect::Stalled(reason)),
            Action::ChangeWorld(|world| request_replacement(world, "db-0")).then_continue(),
            Action::ReconcileTimes(PASSES_TO_REPLACE_MEMBER).then_wait_for(Expect::Stalled(reason)),
        ];
        assert_survives_faults(
            "the only disk lost",
            &scenario,
            FaultPoints::sampled_after_steps(1),
        );
    }
}

#[test]
fn lost_quorum_is_only_reported() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::WipeDisk("db-0").then_continue(),
        Action::WipeDisk("db-2").then_continue(),
        Action::DeleteAllPods.then_wait_for(Expect::Stalled("QuorumLost")),
        // The operator must reach the same conclusion without its previous status.
        Action::WipeStatus.then_wait_for(Expect::Stalled("QuorumLost")),
        Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_wait_for(Expect::Stalled("QuorumLost")),
    ];
    assert_survives_faults(
        "quorum lost",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

#[test]
fn dead_nodes_report_unavailable_until_they_return() {
    let mut scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(|world| {
            world.fail_node_of("db-0-0");
            world.fail_node_of("db-2-0");
        })
        .then_continue(),
        Action::ReconcileTimes(4).then_continue(),
    ];

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&scenario).await;
        let status = sim.status();
        let condition = status
            .conditions
            .iter()
            .find(|condition| condition.type_ == condition::AVAILABLE)
            .unwrap();
        assert_eq!(condition.status, "False");
        for expected_text in ["db-0 is not ready", "db-2 is not ready"] {
            assert!(
                condition.message.contains(expected_text),
                "{}",
                condition.message
            );
        }
    });

    scenario.push(Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_continue());
    scenario.push(Action::ChangeWorld(World::restore_nodes).then_wait_for(Expect::Ready));
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-2"]);
}

#[test]
fn corrupt_member_is_replaced_and_alarm_disarmed() {
    for (replicas, corrupted) in [(3, "db-0"), (3, "db-1"), (5, "db-3")] {
        let corrupt: fn(&mut World) = match corrupted {
            // A corrupt leader raises the alarm for another member, because it assumes its own keys are correct.
            "db-0" => |world| world.corrupt_member_with_alarm_on("db-0", "db-1"),
            "db-1" => |world| world.corrupt_member("db-1"),
            _ => |world| world.corrupt_member("db-3"),
        };
        let scenario = vec![
            create_cluster_with_replicas(replicas),
            Action::ChangeWorld(corrupt).then_continue(),
            Action::ReconcileTimes(3).then_wait_for(Expect::Ready),
        ];
        assert!(!member_names_after(&scenario).contains(&corrupted.to_owned()));
        assert!(!event_reasons(&scenario).contains(&"CorruptUndecided".to_owned()));
        assert_survives_faults("corrupt", &scenario, FaultPoints::sampled_after_steps(1));
    }

    // The only member cannot be replaced, so its corruption is only reported.
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::ChangeWorld(|world| world.corrupt_member("db-0")).then_continue(),
        Action::ReconcileTimes(PASSES_TO_STAY_STABLE)
            .then_wait_for(Expect::Stalled("MemberCorrupt")),
    ];
    run_scenario(&scenario);

    // The hashes have no majority, so a user must decide which members are correct.
    let scenario = vec![
        create_cluster_with_replicas(5),
        Action::ChangeWorld(|world| {
            for member in ["db-0", "db-1", "db-2"] {
                world.corrupt_member(member);
            }
            let (databases, _) = world.databases_and_member_id("db-0");
            databases.has_distinct_corruptions = true;
        })
        .then_continue(),
        Action::ReconcileTimes(PASSES_TO_STAY_STABLE)
            .then_wait_for(Expect::Stalled("CorruptUndecided")),
        Action::ChangeWorld(|world| request_replacement(world, "db-0,db-1,db-2"))
            .then_wait_for(Expect::Ready),
    ];
    assert_eq!(
        member_names_after(&scenario),
        ["db-3", "db-4", "db-5", "db-6", "db-7"]
    );
}

#[test]
fn fence_of_a_migration_stays_until_its_owner_lifts_it() {
    let raise: fn(&mut World) = |world| {
        world
            .databases_and_member_id("db-0")
            .0
            .alarms
            .insert(Alarm {
                kind: AlarmKind::Corrupt,
                member: Fence::for_return(1).alarm().member_id,
            });
    };
    let lift: fn(&mut World) = |world| world.databases_and_member_id("db-0").0.alarms.clear();
    for (replicas, members) in [(1, "db-0"), (3, "db-0 db-1 db-2")] {
        let scenario = vec![
            create_cluster_with_replicas(replicas),
            Action::ChangeWorld(raise).then_continue(),
            Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS)
                .then_wait_for(Expect::Stalled("FencedByMigration")),
            Action::ChangeWorld(lift).then_wait_for(Expect::Ready),
        ];
        assert_eq!(member_names_after(&scenario).join(" "), members);
    }
}

#[test]
fn full_database_is_compacted_and_alarm_disarmed() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(World::fill_quota_with_old_revisions).then_continue(),
        Action::ReconcileTimes(3).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "no space",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );

    // The database is full of live keys. A user must delete some, and the operator does the rest.
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(World::fill_quota_with_live_keys).then_continue(),
        Action::ReconcileTimes(3).then_wait_for(Expect::Stalled("NoSpace")),
        // The user deletes most keys, which turns them into old revisions.
        Action::ChangeWorld(World::fill_quota_with_old_revisions).then_continue(),
        Action::ReconcileTimes(3).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "no space for keys",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );

    // Other files fill the volume. The alarm returns, and the operator stops disarming it.
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(|world| {
            let (databases, member) = world.databases_and_member_id("db-1");
            databases.member_with_full_disk = Some(member);
        })
        .then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Stalled("NoSpace")),
        Action::ChangeWorld(|world| {
            let (databases, _) = world.databases_and_member_id("db-1");
            databases.member_with_full_disk = None;
        })
        .then_continue(),
        Action::ReconcileTimes(3).then_wait_for(Expect::Ready),
    ];
    run_scenario(&scenario);
}

#[test]
fn clients_reach_no_member_of_another_cluster() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::ChangeWorld(|world| world.give_data_of_other_cluster("db-1")).then_continue(),
            Action::DeletePod("db-1-0").then_wait_for(Expect::Stalled("ClusterIDMismatch")),
        ];
        sim.run_steps(&scenario).await;
        let world = sim.world.lock();
        let is_serving = |pod: &str| {
            let pod = world.store.pod(pod).unwrap();
            pod["metadata"]["labels"]["cairn.dev/serving"] == "true"
        };
        // Only the member with the foreign data gets no client traffic.
        assert!(is_serving("db-0-0"));
        assert!(!is_serving("db-1-0"));
        assert!(is_serving("db-2-0"));
    });
}

#[test]
fn foreign_disk_is_retired_and_kept() {
    let mut spec = spec_with_replicas(3);
    // The PVCs of replaced members would be deleted at once. One with foreign data must still be kept.
    spec.storage.retain.on_replace = "0s".into();
    let scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::ChangeWorld(|world| world.give_identity_of_other_member("db-1")).then_continue(),
        Action::DeletePod("db-1-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        // The PVC must still exist long after the replacement.
        Action::ReconcileTimes(50).then_wait_for(Expect::Ready),
    ];
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&scenario).await;
        let world = sim.world.lock();
        assert_eq!(world.member_names(), ["db-0", "db-2", "db-3"]);
        let pvc = world.store.pvc("db-1");
        let annotations = &pvc.unwrap()["metadata"]["annotations"];
        assert_eq!(annotations["cairn.dev/retired-by"], "ForeignData");
    });
    assert_survives_faults(
        "foreign disk",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

fn request_replacement(world: &mut World, members: &str) {
    let change = |object: &mut serde_json::Value| {
        object["metadata"]["annotations"] = json!({ "cairn.dev/replace": members });
    };
    world.edit_cluster(change);
}

/// A restarted container keeps a broken mount, so the operator first recreates the pod. It replaces the member only if
/// the volume still fails.
#[test]
fn failing_volume_is_remounted_then_replaced() {
    let broken_mount: fn(&mut World) = |world| world.break_mount("db-1");
    let broken_disk: fn(&mut World) = |world| world.break_disk("db-1");
    for (fail, final_members) in [
        (broken_mount, ["db-0", "db-1", "db-2"]),
        (broken_disk, ["db-0", "db-2", "db-3"]),
    ] {
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::ChangeWorld(fail).then_continue(),
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        ];
        assert_eq!(member_names_after(&scenario), final_members);
        assert_survives_faults(
            "a disk that fails",
            &scenario,
            FaultPoints::sampled_after_steps(1),
        );
    }

    // A new pod also repairs the mount of the only member.
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::ChangeWorld(|world| world.break_mount("db-0")).then_continue(),
        Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
    ];
    assert_eq!(member_names_after(&scenario), ["db-0"]);
}

#[test]
fn slow_member_is_restarted_and_replaced_only_if_it_stays_slow() {
    let is_restarted = Expect::Predicate(|world| {
        let created = |pod| {
            world
                .store
                .pod(pod)
                .map(|pod| string_of(&pod["metadata"]["creationTimestamp"]))
        };
        created("db-1-0") > created("db-2-0")
    });
    let recover = Action::ChangeWorld(|world| world.slow_members.clear());
    for (after_restart, members) in [
        (recover, ["db-0", "db-1", "db-2"]),
        (Action::ReconcileTimes(1), ["db-0", "db-2", "db-3"]),
    ] {
        let scenario = vec![
            create_cluster_with_replicas(3),
            // Only a pod that is older than an hour is restarted.
            Action::ReconcileTimes(PASSES_IN_50_MINUTES + 3 * PASSES_IN_5_MINUTES)
                .then_wait_for(Expect::Ready),
            Action::ChangeWorld(|world| _ = world.slow_members.insert("db-1".into()))
                .then_wait_for(is_restarted),
            after_restart.then_continue(),
            Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_wait_for(Expect::Ready),
        ];
        assert_eq!(member_names_after(&scenario), members);
    }
}
