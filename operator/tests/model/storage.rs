//! Volumes whose size or StorageClass differs from the spec.

use crds::{
    cluster::{AntiAffinity, LogLevel},
    status::condition,
};
use planner::names::{DEFRAGMENT, REPLACE, RETIRED_BY};
use serde_json::{Value, json};

use crate::model::{
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, PASSES_IN_5_MINUTES, PASSES_TO_FINISH_OPERATION, PASSES_TO_MAKE_PROGRESS,
        PASSES_TO_REACT, PASSES_TO_STAY_STABLE, PASSES_TO_SYNC_STATUS, Scenario, ScenarioStep,
        SpecEdit, create_cluster_with_replicas, spec_with_replicas,
    },
    simulation::{Simulation, member_names_after, paused_clock_runtime, run_scenario},
    world::{NAMESPACE, World, string_of},
};

const GROW_TO_16_GI: SpecEdit = |spec| spec.storage.size.0 = "16Gi".into();
const SHRINK_TO_4_GI: SpecEdit = |spec| spec.storage.size.0 = "4Gi".into();
const USE_EXPANDABLE_CLASS: SpecEdit = |spec| {
    spec.storage.storage_class_name = Some("expandable".into());
};

/// Plays a scenario and returns each final member with the StorageClass and size of its PVC.
fn pvcs_after(scenario: &Scenario) -> Vec<(String, String, String)> {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(scenario).await;
        let world = sim.world.lock();
        world
            .member_names()
            .into_iter()
            .map(|name| {
                let pvc = world.store.pvc(&name);
                let spec = &pvc.unwrap()["spec"];
                let size = string_of(&spec["resources"]["requests"]["storage"]);
                (name, string_of(&spec["storageClassName"]), size)
            })
            .collect()
    })
}

/// The result of [`pvcs_after`] if these members all have PVCs of this StorageClass and size.
fn expected_pvcs(members: &[&str], class: &str, size: &str) -> Vec<(String, String, String)> {
    let members = members.iter();
    let expected_pvc = |name: &&str| ((*name).to_owned(), class.to_owned(), size.to_owned());
    members.map(expected_pvc).collect()
}

#[test]
fn expandable_pvcs_grow_in_place() {
    let mut spec = spec_with_replicas(3);
    USE_EXPANDABLE_CLASS(&mut spec);
    let scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::EditSpec(GROW_TO_16_GI).then_wait_for(Expect::Ready),
    ];
    let original_members = ["db-0", "db-1", "db-2"];
    assert_eq!(
        pvcs_after(&scenario),
        expected_pvcs(&original_members, "expandable", "16Gi")
    );
    assert_survives_faults(
        "storage grows",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
}

#[test]
fn storage_change_replaces_members_in_turn() {
    let new_members = ["db-3", "db-4", "db-5"];
    for (change, class, size) in [
        (USE_EXPANDABLE_CLASS, "expandable", "8Gi"),
        (SHRINK_TO_4_GI, "standard", "4Gi"),
        // The default StorageClass does not allow expansion, so growth replaces the members too.
        (GROW_TO_16_GI, "standard", "16Gi"),
    ] {
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::EditSpec(change).then_wait_for(Expect::Ready),
        ];
        assert_eq!(
            pvcs_after(&scenario),
            expected_pvcs(&new_members, class, size)
        );
        assert_survives_faults(
            "storage changed",
            &scenario,
            FaultPoints::sampled_after_steps(1),
        );
    }

    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::EditSpec(SHRINK_TO_4_GI).then_wait_for(Expect::Ready),
    ];
    assert_eq!(
        pvcs_after(&scenario),
        expected_pvcs(&["db-1"], "standard", "4Gi")
    );
    assert_survives_faults(
        "storage of a single member changed",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

#[test]
fn reverted_storage_change_converges() {
    const REVERT_TO_8_GI: SpecEdit = |spec| spec.storage.size.0 = "8Gi".into();
    for delay_in_passes in sample_delays((1..150).step_by(7)) {
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::EditSpec(SHRINK_TO_4_GI).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::EditSpec(REVERT_TO_8_GI).then_wait_for(Expect::Ready),
        ];
        assert!(
            pvcs_after(&scenario)
                .into_iter()
                .map(|(_, _, size)| size)
                .all(|size| size == "8Gi"),
            "after {delay_in_passes} passes"
        );
    }
}

/// A scale-out is reverted, so the PVC of the new member db-3 is marked as retired. Its bootstrap record still makes it
/// wait (`hold`). Then the status is lost, and with it the operation that was removing db-3.
#[test]
fn new_member_with_retired_pvc_never_joins() {
    fn pvc_of_db_3(world: &World) -> Option<Value> {
        let pvc = world.store.pvc("db-3");
        pvc.map(|pvc| pvc.as_ref().clone())
    }
    let is_retired: fn(&World) -> bool = |world| {
        pvc_of_db_3(world).is_some_and(|pvc| pvc["metadata"]["annotations"][RETIRED_BY].is_string())
    };
    let wipe_status_and_scale_out: fn(&mut World) = |world| {
        let record = world.store.get("configmaps", NAMESPACE, "db-3").unwrap();
        assert!(string_of(&record["data"]["record.json"]).contains("hold"));
        world
            .store
            .change("etcdclusters", NAMESPACE, "db", |cluster| {
                cluster["status"] = json!({});
                cluster["spec"]["replicas"] = json!(5);
            });
    };

    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ScaleTo(5).then_wait_for(Expect::Predicate(|world| pvc_of_db_3(world).is_some())),
        Action::ScaleTo(3).then_wait_for(Expect::Predicate(is_retired)),
        Action::ChangeWorld(wipe_status_and_scale_out).then_wait_for(Expect::Ready),
    ];
    let names = member_names_after(&scenario);
    assert!(!names.contains(&"db-3".to_owned()), "{names:?}");
}

/// A PVC of a StorageClass that does not exist is never bound, so its member has not started.
#[test]
fn a_wrong_storage_class_can_be_corrected() {
    let misspell_class: SpecEdit = |spec| {
        spec.storage.storage_class_name = Some("expandible".into());
    };
    let unset_class: SpecEdit = |spec| spec.storage.storage_class_name = None;
    let mut spec = spec_with_replicas(3);
    misspell_class(&mut spec);
    for (correction, class) in [
        (USE_EXPANDABLE_CLASS, "expandable"),
        (unset_class, "standard"),
    ] {
        let scenario = vec![
            Action::CreateCluster(spec.clone()).then_continue(),
            Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_continue(),
            Action::EditSpec(correction).then_wait_for(Expect::Ready),
        ];
        let original_members = ["db-0", "db-1", "db-2"];
        assert_eq!(
            pvcs_after(&scenario),
            expected_pvcs(&original_members, class, "8Gi")
        );
        assert_survives_faults(
            "a new cluster's class corrected",
            &scenario,
            FaultPoints::sampled_after_steps(2),
        );
    }

    // The class is misspelled on a running cluster. The correction replaces all members.
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(misspell_class).then_continue(),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
        Action::EditSpec(USE_EXPANDABLE_CLASS).then_wait_for(Expect::Ready),
    ];
    let new_members = ["db-3", "db-4", "db-5"];
    assert_eq!(
        pvcs_after(&scenario),
        expected_pvcs(&new_members, "expandable", "8Gi")
    );
    assert_survives_faults(
        "a class corrected",
        &scenario,
        FaultPoints::sampled_after_steps(3),
    );

    // If the misspelled class is reverted instead, the original members stay.
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(misspell_class).then_continue(),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
        Action::EditSpec(unset_class).then_wait_for(Expect::Ready),
    ];
    let original_members = ["db-0", "db-1", "db-2"];
    assert_eq!(
        pvcs_after(&scenario),
        expected_pvcs(&original_members, "standard", "8Gi")
    );
}

/// The API server accepts an expansion that the CSI driver does not complete.
#[test]
fn a_stalled_pvc_resize_is_reported() {
    let mut spec = spec_with_replicas(3);
    USE_EXPANDABLE_CLASS(&mut spec);
    let leave_resize_pending: fn(&mut World) = |world| {
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-1", |pvc| {
                let message = "a pod has to restart";
                let condition = json!({ "type": "FileSystemResizePending", "status": "True", "message": message });
                pvc["status"] = json!({ "capacity": { "storage": "8Gi" }, "conditions": [condition] });
            });
    };
    let finish_resize: fn(&mut World) = |world| {
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-1", |pvc| {
                pvc["status"] = json!({ "capacity": { "storage": "16Gi" } });
            });
    };

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let scenario = vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
            Action::ChangeWorld(leave_resize_pending).then_wait_for(Expect::Ready),
            // A pending expansion is reported only after ten minutes, which are 120 passes.
            Action::EditSpec(GROW_TO_16_GI).then_wait_for(Expect::Ready),
            Action::ReconcileTimes(130).then_wait_for(Expect::Stalled("DiskNotGrown")),
        ];
        sim.run_steps(&scenario).await;
        let condition = sim.world.lock().condition(condition::STALLED);
        let hint = "FileSystemResizePending: a pod has to restart";
        assert!(condition.message.contains(hint), "{}", condition.message);
        sim.run_steps(&vec![
            Action::ChangeWorld(finish_resize).then_wait_for(Expect::Ready),
        ])
        .await;
    });
}

/// Two new members are unschedulable. Meanwhile PVCs are expanded, a full database is reported, and a node can be
/// drained.
#[test]
fn unschedulable_new_members_block_nothing_else() {
    let mut spec = spec_with_replicas(3);
    USE_EXPANDABLE_CLASS(&mut spec);

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let mut play_and_observe = async |steps: Vec<ScenarioStep>| {
            sim.run_steps(&steps).await;
            let world = sim.world.lock();
            let sizes = world
                .store
                .list_objects("persistentvolumeclaims")
                .into_iter()
                .map(|pvc| string_of(&pvc["spec"]["resources"]["requests"]["storage"]));
            let budgets = world.store.list_objects("poddisruptionbudgets");
            let min_available = budgets[0]["spec"]["minAvailable"].clone();
            (
                world.condition(condition::STALLED).message,
                sizes.collect::<Vec<String>>(),
                min_available,
            )
        };

        let scale_out_without_nodes = vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
            Action::ChangeWorld(World::cordon_all).then_continue(),
            Action::ScaleTo(5).then_wait_for(Expect::Stalled("PodUnschedulable")),
            Action::EditSpec(GROW_TO_16_GI).then_continue(),
            Action::ReconcileTimes(PASSES_TO_REACT)
                .then_wait_for(Expect::Stalled("PodUnschedulable")),
        ];
        let (message, sizes, min_available) = play_and_observe(scale_out_without_nodes).await;
        assert!(
            message.contains("db-3 is not scheduled: no node has room"),
            "{message}"
        );
        assert_eq!(sizes, ["16Gi"; 5]);
        // The unscheduled members do not vote, so the budget keeps a quorum of three.
        assert_eq!(min_available, 2);

        // A full database is reported in place of the unschedulable pods.
        play_and_observe(vec![
            Action::ChangeWorld(World::fill_quota_with_live_keys)
                .then_wait_for(Expect::Stalled("NoSpace")),
        ])
        .await;
        // The user deletes most keys, which turns them into old revisions, and nodes become available.
        play_and_observe(vec![
            Action::ChangeWorld(World::fill_quota_with_old_revisions).then_continue(),
            Action::ChangeWorld(World::uncordon_all).then_wait_for(Expect::Ready),
        ])
        .await;
    });
}

/// Of two new members, only one gets a node. A restarted member could lose its node to the unscheduled one. So updates
/// wait, and the condition says how to apply them first.
#[test]
fn unschedulable_new_member_blocks_restarts() {
    let leave_four_nodes: fn(&mut World) = |world| world.limit_schedulable_nodes(4);
    let log_debug: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Debug;
    let mut spec = spec_with_replicas(3);
    spec.pod.anti_affinity = AntiAffinity::Required;
    let mut scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::ChangeWorld(leave_four_nodes).then_continue(),
        Action::ScaleTo(5).then_wait_for(Expect::Stalled("PodUnschedulable")),
        Action::EditSpec(log_debug).then_continue(),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES)
            .then_wait_for(Expect::Stalled("PodUnschedulable")),
    ];
    let sim = run_scenario(&scenario);
    {
        let mut world = sim.world.lock();
        assert_eq!(world.voters_and_learners(), (3, 1));
        let budgets = world.store.list_objects("poddisruptionbudgets");
        assert_eq!(budgets[0]["spec"]["minAvailable"], 2);
        let condition = world.condition(condition::STALLED);
        let hint = "set spec.replicas to 3";
        assert!(condition.message.contains(hint), "{}", condition.message);
        assert!(world.try_evict("db-1-0"));
    }

    scenario.push(Action::ScaleTo(3).then_wait_for(Expect::Ready));
    assert_survives_faults(
        "no room for the fifth",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );
}

/// With required anti-affinity and as many nodes as members, a replaced member frees its node for its successor.
#[test]
fn successor_takes_node_of_replaced_member() {
    let mut spec = spec_with_replicas(3);
    spec.pod.anti_affinity = AntiAffinity::Required;
    // (what causes the replacement, members in the end)
    for (trigger, final_members) in [
        (
            Action::SetAnnotation(REPLACE, "db-1"),
            ["db-0", "db-2", "db-3"],
        ),
        // db-0 is the leader.
        (
            Action::SetAnnotation(REPLACE, "db-0"),
            ["db-1", "db-2", "db-3"],
        ),
        (Action::DeletePvc("db-1"), ["db-0", "db-2", "db-3"]),
        (
            Action::EditSpec(USE_EXPANDABLE_CLASS),
            ["db-3", "db-4", "db-5"],
        ),
    ] {
        let scenario = vec![
            Action::CreateCluster(spec.clone()).then_wait_for(Expect::Ready),
            Action::ChangeWorld(|world| world.limit_schedulable_nodes(3)).then_continue(),
            trigger.then_continue(),
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        ];
        assert_eq!(member_names_after(&scenario), final_members);
        assert_survives_faults(
            "no free node for the successor",
            &scenario,
            FaultPoints::sampled_after_steps(2),
        );
    }

    spec.replicas = 5;
    let scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::ChangeWorld(|world| world.limit_schedulable_nodes(5)).then_continue(),
        Action::SetAnnotation(REPLACE, "db-1").then_continue(),
        Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
    ];
    let final_members = ["db-0", "db-2", "db-3", "db-4", "db-5"];
    assert_eq!(member_names_after(&scenario), final_members);
}

/// db-1 is stopped to free its node for a successor. The successor never starts, so db-1 is started again.
#[test]
fn successor_that_never_starts_is_abandoned() {
    let mut spec = spec_with_replicas(3);
    spec.pod.anti_affinity = AntiAffinity::Required;
    let block_successor: fn(&mut World) = |world| world.block_pod_start("db-3");
    let mut scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::ChangeWorld(|world| world.limit_schedulable_nodes(3)).then_continue(),
        Action::ChangeWorld(block_successor).then_continue(),
        Action::SetAnnotation(REPLACE, "db-1").then_continue(),
        Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION).then_continue(),
    ];

    let sim = run_scenario(&scenario);
    assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-2"]);
    assert_eq!(sim.world.lock().store.list_objects("pods").len(), 3);

    // The user may cancel the replacement.
    scenario.push(Action::RemoveAnnotation(REPLACE).then_wait_for(Expect::Ready));
    let after_cancel = member_names_after(&scenario);
    assert_eq!(after_cancel, ["db-0", "db-1", "db-2"]);

    // Without the cancellation, the operator tries another successor.
    scenario.pop();
    scenario.push(Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready));
    let after_retry = member_names_after(&scenario);
    assert_eq!(after_retry, ["db-0", "db-2", "db-4"]);
}

/// The only member cannot be stopped to free its node, because that would stop the cluster. The condition advises to
/// let the successor share the node.
#[test]
fn preferred_anti_affinity_unblocks_single_member_replacement() {
    let mut spec = spec_with_replicas(1);
    spec.pod.anti_affinity = AntiAffinity::Required;
    let allow_shared_node: SpecEdit = |spec| spec.pod.anti_affinity = AntiAffinity::Preferred;
    let mut scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::ChangeWorld(|world| world.limit_schedulable_nodes(1)).then_continue(),
        Action::SetAnnotation(REPLACE, "db-0").then_wait_for(Expect::Stalled("PodUnschedulable")),
    ];
    let condition = run_scenario(&scenario)
        .world
        .lock()
        .condition(condition::STALLED);
    let hint = "set spec.pod.antiAffinity to Preferred";
    assert!(condition.message.contains(hint), "{}", condition.message);
    scenario.push(Action::EditSpec(allow_shared_node).then_wait_for(Expect::Ready));
    assert_eq!(member_names_after(&scenario), ["db-1"]);
    assert_survives_faults(
        "no second node",
        &scenario,
        FaultPoints::sampled_after_steps(3),
    );
}

/// A successor must prefer the node of the leaving member to that of a member that stays.
#[test]
fn successor_avoids_nodes_of_remaining_members() {
    for actions in [
        vec![Action::SetAnnotation(REPLACE, "db-1")],
        vec![Action::SetAnnotation(REPLACE, "db-0")],
        vec![Action::DeletePvc("db-2")],
        vec![Action::EditSpec(USE_EXPANDABLE_CLASS)],
        vec![Action::WipeDisk("db-1"), Action::DeletePod("db-1-0")],
    ] {
        let mut scenario = vec![
            create_cluster_with_replicas(3),
            Action::ChangeWorld(|world| world.limit_schedulable_nodes(3)).then_continue(),
        ];
        scenario.extend(actions.into_iter().map(|action| action.then_continue()));
        scenario.push(Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready));
        let sim = run_scenario(&scenario);
        let has_shared_node = sim.world.lock().has_shared_node();
        assert!(
            !has_shared_node,
            "{}",
            sim.failure_report("two share a node")
        );
    }
}

/// Two members with local volumes share a drained node. The first evicted pod cannot start on another node, so the
/// PodDisruptionBudget would block the second eviction forever.
#[test]
fn blocked_drain_is_reported_with_advice() {
    // With only two nodes, db-0 and db-2 are both on node-0.
    let drain: fn(&mut World) = |world| {
        world.use_local_volumes();
        world.cordon("node-0");
        assert!(world.try_evict("db-0-0") && !world.try_evict("db-2-0"));
    };
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.world.lock().limit_schedulable_nodes(2);
        let scenario = vec![
            create_cluster_with_replicas(3),
            // The other nodes become available, so that a successor has room.
            Action::ChangeWorld(World::uncordon_all).then_wait_for(Expect::Ready),
            Action::ChangeWorld(drain).then_wait_for(Expect::Stalled("DrainBlocked")),
        ];
        sim.run_steps(&scenario).await;
        let message = sim.world.lock().condition(condition::STALLED).message;
        assert!(message.contains("cairn.dev/replace=db-0"), "{message}");
        // Following the advice unblocks the drain.
        let replace = vec![
            Action::SetAnnotation(REPLACE, "db-0").then_continue(),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ];
        sim.run_steps(&replace).await;
        assert!(sim.world.lock().try_evict("db-2-0"));
    });
}

/// A provider rounds sizes up, or the volumes were provisioned in advance. So the capacity may exceed the request.
#[test]
fn oversized_volume_is_kept() {
    let provision_20_gi: fn(&mut World) = |world| {
        for name in ["db-0", "db-1", "db-2"] {
            let change = |pvc: &mut Value| {
                pvc["status"] = json!({ "phase": "Bound", "capacity": { "storage": "20Gi" } });
            };
            world
                .store
                .change("persistentvolumeclaims", NAMESPACE, name, change);
        }
    };
    let grow_to_24_gi: SpecEdit = |spec| spec.storage.size.0 = "24Gi".into();
    let revert_to_8_gi: SpecEdit = |spec| spec.storage.size.0 = "8Gi".into();

    let original_members = ["db-0", "db-1", "db-2"];
    for class in ["standard", "expandable"] {
        let mut spec = spec_with_replicas(3);
        spec.storage.storage_class_name = Some(class.into());
        let mut scenario = vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
            Action::ChangeWorld(provision_20_gi).then_wait_for(Expect::Ready),
            Action::EditSpec(GROW_TO_16_GI).then_continue(),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ];
        // The capacity of 20Gi already exceeds the desired 16Gi, so the PVCs keep their original request.
        assert_eq!(
            pvcs_after(&scenario),
            expected_pvcs(&original_members, class, "8Gi")
        );

        // Reverting the size does not replace them either.
        let mut reverted = scenario.clone();
        reverted.push(Action::EditSpec(revert_to_8_gi).then_wait_for(Expect::Ready));
        assert_eq!(
            pvcs_after(&reverted),
            expected_pvcs(&original_members, class, "8Gi")
        );

        // Beyond their capacity, the PVCs are expanded if the class allows it. Otherwise the members are replaced.
        scenario.push(Action::EditSpec(grow_to_24_gi).then_wait_for(Expect::Ready));
        let members = match class {
            "expandable" => original_members,
            _ => ["db-3", "db-4", "db-5"],
        };
        assert_eq!(
            pvcs_after(&scenario),
            expected_pvcs(&members, class, "24Gi")
        );
    }
}

#[test]
fn a_manually_expanded_pvc_stays() {
    let grow: fn(&mut World) = |world| {
        let change = |pvc: &mut Value| {
            pvc["spec"]["resources"]["requests"]["storage"] = json!("32Gi");
        };
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-1", change);
    };
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(grow).then_continue(),
        Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(Expect::Ready),
    ];
    let sizes: Vec<String> = pvcs_after(&scenario)
        .into_iter()
        .map(|(_, _, size)| size)
        .collect();
    assert_eq!(sizes, ["8Gi", "32Gi", "8Gi"]);
}

#[test]
fn volume_smaller_than_data_is_refused() {
    let shrink_to_700_mi: SpecEdit = |spec| spec.storage.size.0 = "700Mi".into();
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(shrink_to_700_mi).then_wait_for(Expect::Stalled("StorageTooSmall")),
        Action::ReconcileTimes(PASSES_TO_STAY_STABLE)
            .then_wait_for(Expect::Stalled("StorageTooSmall")),
        Action::EditSpec(SHRINK_TO_4_GI).then_wait_for(Expect::Ready),
    ];
    run_scenario(&scenario);

    // A replacement member does not get such a volume either.
    let revert_to_8_gi: SpecEdit = |spec| spec.storage.size.0 = "8Gi".into();
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(shrink_to_700_mi).then_wait_for(Expect::Stalled("StorageTooSmall")),
        Action::SetAnnotation(REPLACE, "db-1").then_continue(),
        Action::ReconcileTimes(PASSES_TO_STAY_STABLE)
            .then_wait_for(Expect::Stalled("StorageTooSmall")),
        Action::EditSpec(revert_to_8_gi).then_wait_for(Expect::Ready),
    ];
    let db_1_replaced = ["db-0", "db-2", "db-3"];
    assert_eq!(
        pvcs_after(&scenario),
        expected_pvcs(&db_1_replaced, "standard", "8Gi")
    );

    // Free space makes a database too large for the new size. Defragmentation runs despite the stall, and ends it.
    let shrink_to_2_gi: SpecEdit = |spec| spec.storage.size.0 = "2Gi".into();
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::SetReclaimableMib("db-0", 700).then_continue(),
        Action::EditSpec(shrink_to_2_gi).then_wait_for(Expect::Stalled("StorageTooSmall")),
        Action::SetAnnotation(DEFRAGMENT, "now").then_wait_for(Expect::Ready),
    ];
    assert!(
        pvcs_after(&scenario)
            .iter()
            .all(|(_, _, size)| size == "2Gi")
    );

    // A change of volumes does not start while updates are paused.
    let shrink_while_paused: SpecEdit = |spec| {
        SHRINK_TO_4_GI(spec);
        spec.update.paused = true;
    };
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(shrink_while_paused)
            .then_wait_for(Expect::MembersUpdatedReason("UpdatePaused")),
        Action::ReconcileTimes(PASSES_TO_STAY_STABLE)
            .then_wait_for(Expect::MembersUpdatedReason("UpdatePaused")),
    ];
    let original_members = ["db-0", "db-1", "db-2"];
    assert_eq!(
        pvcs_after(&scenario),
        expected_pvcs(&original_members, "standard", "8Gi")
    );
}

/// The API server refuses to delete the PVCs of removed members, for example because an admission policy protects them.
#[test]
fn refused_pvc_deletion_blocks_nothing() {
    let refuse_pvc_deletion: fn(&mut World) = |world| {
        world.refusal_predicate = Some(|resource, body| {
            // Only the body of a DELETE has preconditions.
            resource == "persistentvolumeclaims" && body["preconditions"].is_object()
        });
    };
    let log_debug: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Debug;
    let scenario = vec![
        create_cluster_with_replicas(5),
        Action::ChangeWorld(refuse_pvc_deletion).then_wait_for(Expect::Ready),
        Action::ScaleTo(3).then_wait_for(Expect::Stalled("RequestRefused")),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES)
            .then_wait_for(Expect::Stalled("RequestRefused")),
        Action::EditSpec(log_debug).then_continue(),
        Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION)
            .then_wait_for(Expect::MembersUpdatedReason("AllMembersUpdated")),
    ];
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&scenario).await;
        assert_eq!(sim.world.lock().voters_and_learners(), (3, 0));
        let pvc_count = |sim: &Simulation| {
            sim.world
                .lock()
                .store
                .list_objects("persistentvolumeclaims")
                .len()
        };
        assert_eq!(pvc_count(&sim), 5);
        sim.world.lock().refusal_predicate = None;
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(pvc_count(&sim), 3);
    });
}

/// The API server refuses larger PVCs, as a ResourceQuota may. Other changes must still proceed.
#[test]
fn refused_pvc_expansion_blocks_nothing() {
    let mut spec = spec_with_replicas(3);
    USE_EXPANDABLE_CLASS(&mut spec);
    let refuse_expansion: fn(&mut World) = |world| {
        world.refusal_predicate = Some(|resource, body| {
            let requested = &body["spec"]["resources"]["requests"]["storage"];
            resource == "persistentvolumeclaims" && requested == "16Gi"
        });
    };
    let log_debug: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Debug;
    let scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::ChangeWorld(refuse_expansion).then_wait_for(Expect::Ready),
        Action::EditSpec(GROW_TO_16_GI).then_wait_for(Expect::Stalled("RequestRefused")),
        Action::EditSpec(log_debug).then_continue(),
        Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION)
            .then_wait_for(Expect::MembersUpdatedReason("AllMembersUpdated")),
        Action::ScaleTo(1).then_continue(),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES)
            .then_wait_for(Expect::Stalled("RequestRefused")),
    ];
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&scenario).await;
        assert_eq!(sim.world.lock().voters_and_learners(), (1, 0));
        sim.world.lock().refusal_predicate = None;
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready),
        ])
        .await;
    });
}
