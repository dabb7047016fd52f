//! Volumes whose size or StorageClass differs from the spec.

use crds::{
    cluster::{AntiAffinity, LogLevel},
    status::condition,
};
use planner::{
    names::{DEFRAGMENT, REPLACE, RETIRED_BY},
    plan::plan,
};
use serde_json::{Value, json};

use crate::model::{
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, Scenario, ScenarioStep, SpecEdit, cluster_spec, create_cluster},
    simulation::{Simulation, final_members, play_to_end, runtime},
    world::{NAMESPACE, World, string_of},
};

const GROW_TO_16_GI: SpecEdit = |spec| spec.storage.size.0 = "16Gi".into();
const SHRINK_TO_4_GI: SpecEdit = |spec| spec.storage.size.0 = "4Gi".into();
const USE_EXPANDABLE_CLASS: SpecEdit = |spec| {
    spec.storage.storage_class_name = Some("elastic".into());
};

/// Plays a scenario and returns each final member with the StorageClass and size of its PVC.
fn final_pvcs(scenario: &Scenario) -> Vec<(String, String, String)> {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(scenario).await;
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

fn expected_pvcs(members: &[&str], class: &str, size: &str) -> Vec<(String, String, String)> {
    let members = members.iter();
    let disk = |name: &&str| ((*name).to_owned(), class.to_owned(), size.to_owned());
    members.map(disk).collect()
}

#[test]
fn expandable_pvcs_grow_in_place() {
    let mut spec = cluster_spec(3);
    USE_EXPANDABLE_CLASS(&mut spec);
    let scenario = vec![
        (Action::CreateCluster(spec), Expect::Ready),
        (Action::EditSpec(GROW_TO_16_GI), Expect::Ready),
    ];
    let original_members = ["db-0", "db-1", "db-2"];
    assert_eq!(
        final_pvcs(&scenario),
        expected_pvcs(&original_members, "elastic", "16Gi")
    );
    play_with_faults("storage grows", &scenario, Faults::from_step(1));
}

#[test]
fn storage_change_replaces_members_in_turn() {
    let new_members = ["db-3", "db-4", "db-5"];
    for (change, class, size) in [
        (USE_EXPANDABLE_CLASS, "elastic", "8Gi"),
        (SHRINK_TO_4_GI, "standard", "4Gi"),
        // This StorageClass does not allow expansion.
        (GROW_TO_16_GI, "standard", "16Gi"),
    ] {
        let scenario = vec![create_cluster(3), (Action::EditSpec(change), Expect::Ready)];
        assert_eq!(
            final_pvcs(&scenario),
            expected_pvcs(&new_members, class, size)
        );
        play_with_faults("storage changed", &scenario, Faults::sparse_from_step(1));
    }

    let scenario = vec![
        create_cluster(1),
        (Action::EditSpec(SHRINK_TO_4_GI), Expect::Ready),
    ];
    assert_eq!(
        final_pvcs(&scenario),
        expected_pvcs(&["db-1"], "standard", "4Gi")
    );
    play_with_faults(
        "storage of a single member changed",
        &scenario,
        Faults::sparse_from_step(1),
    );
}

#[test]
fn reverted_storage_change_converges() {
    const REVERT_TO_8_GI: SpecEdit = |spec| spec.storage.size.0 = "8Gi".into();
    for passes in sample_of((1..150).step_by(7)) {
        let scenario = vec![
            create_cluster(3),
            (Action::EditSpec(SHRINK_TO_4_GI), Expect::Anything),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::EditSpec(REVERT_TO_8_GI), Expect::Ready),
        ];
        assert!(
            final_pvcs(&scenario)
                .into_iter()
                .map(|(_, _, size)| size)
                .all(|size| size == "8Gi"),
            "after {passes} passes"
        );
    }
}

/// Its record still says `hold`, and the operation that removed it is lost with the status.
#[test]
fn new_member_with_retired_pvc_never_joins() {
    fn new_pvc(world: &World) -> Option<Value> {
        let pvc = world.store.pvc("db-3");
        pvc.map(|pvc| pvc.as_ref().clone())
    }
    let is_retired: fn(&World) -> bool = |world| {
        new_pvc(world).is_some_and(|pvc| pvc["metadata"]["annotations"][RETIRED_BY].is_string())
    };
    let wipe_status_and_scale_out: fn(&mut World) = |world| {
        let record = world.store.get("configmaps", NAMESPACE, "db-3").unwrap();
        assert!(string_of(&record["data"]["record.json"]).contains("hold"));
        world
            .store
            .change("etcdclusters", NAMESPACE, "db", |cluster| {
                (cluster["status"], cluster["spec"]["replicas"]) = (json!({}), json!(5));
            });
    };

    let scenario = vec![
        create_cluster(3),
        (
            Action::ScaleTo(5),
            Expect::Until(|world| new_pvc(world).is_some()),
        ),
        (Action::ScaleTo(3), Expect::Until(is_retired)),
        (Action::Mutate(wipe_status_and_scale_out), Expect::Ready),
    ];
    let names = final_members(&scenario);
    assert!(!names.contains(&"db-3".to_owned()), "{names:?}");
}

/// A PVC of a StorageClass that does not exist is never bound, so its member has not started.
#[test]
fn a_wrong_storage_class_can_be_corrected() {
    let misspell_class: SpecEdit = |spec| {
        spec.storage.storage_class_name = Some("elastik".into());
    };
    let unset: SpecEdit = |spec| spec.storage.storage_class_name = None;
    let mut spec = cluster_spec(3);
    misspell_class(&mut spec);
    for (correction, class) in [(USE_EXPANDABLE_CLASS, "elastic"), (unset, "standard")] {
        let scenario = vec![
            (Action::CreateCluster(spec.clone()), Expect::Anything),
            (Action::Reconcile(30), Expect::Anything),
            (Action::EditSpec(correction), Expect::Ready),
        ];
        let original_members = ["db-0", "db-1", "db-2"];
        assert_eq!(
            final_pvcs(&scenario),
            expected_pvcs(&original_members, class, "8Gi")
        );
        play_with_faults(
            "a new cluster's class corrected",
            &scenario,
            Faults::sparse_from_step(2),
        );
    }

    let scenario = vec![
        create_cluster(3),
        (Action::EditSpec(misspell_class), Expect::Anything),
        (Action::Reconcile(60), Expect::Anything),
        (Action::EditSpec(USE_EXPANDABLE_CLASS), Expect::Ready),
    ];
    let new_members = ["db-3", "db-4", "db-5"];
    assert_eq!(
        final_pvcs(&scenario),
        expected_pvcs(&new_members, "elastic", "8Gi")
    );
    play_with_faults("a class corrected", &scenario, Faults::sparse_from_step(3));

    // After the revert, the replacement members are not needed.
    let scenario = vec![
        create_cluster(3),
        (Action::EditSpec(misspell_class), Expect::Anything),
        (Action::Reconcile(60), Expect::Anything),
        (Action::EditSpec(unset), Expect::Ready),
    ];
    let original_members = ["db-0", "db-1", "db-2"];
    assert_eq!(
        final_pvcs(&scenario),
        expected_pvcs(&original_members, "standard", "8Gi")
    );
}

/// The API server accepts an expansion that the CSI driver does not complete.
#[test]
fn a_stalled_pvc_resize_is_reported() {
    let mut spec = cluster_spec(3);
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

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let scenario = vec![
            (Action::CreateCluster(spec), Expect::Ready),
            (Action::Mutate(leave_resize_pending), Expect::Ready),
            // An expansion may take a while.
            (Action::EditSpec(GROW_TO_16_GI), Expect::Ready),
            (Action::Reconcile(130), Expect::Stalled("DiskNotGrown")),
        ];
        sim.play(&scenario).await;
        let condition = sim.world.lock().condition(condition::STALLED);
        let hint = "FileSystemResizePending: a pod has to restart";
        assert!(condition.message.contains(hint), "{}", condition.message);
        sim.play(&vec![(Action::Mutate(finish_resize), Expect::Ready)])
            .await;
    });
}

/// Two new members are unschedulable. Meanwhile PVCs are expanded, a full database is reported, and a node can be
/// drained.
#[test]
fn unschedulable_new_members_block_nothing_else() {
    let mut spec = cluster_spec(3);
    USE_EXPANDABLE_CLASS(&mut spec);

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let mut play_and_observe = async |steps: Vec<ScenarioStep>| {
            sim.play(&steps).await;
            let world = sim.world.lock();
            let sizes = world
                .store
                .all("persistentvolumeclaims")
                .into_iter()
                .map(|pvc| string_of(&pvc["spec"]["resources"]["requests"]["storage"]));
            let budgets = world.store.all("poddisruptionbudgets");
            let min_available = budgets[0]["spec"]["minAvailable"].clone();
            (
                world.condition(condition::STALLED).message,
                sizes.collect::<Vec<String>>(),
                min_available,
            )
        };

        let scale_out_without_nodes = vec![
            (Action::CreateCluster(spec), Expect::Ready),
            (Action::Mutate(World::cordon_all), Expect::Anything),
            (Action::ScaleTo(5), Expect::Stalled("PodUnschedulable")),
            (Action::EditSpec(GROW_TO_16_GI), Expect::Anything),
            (Action::Reconcile(20), Expect::Stalled("PodUnschedulable")),
        ];
        let (message, sizes, min_available) = play_and_observe(scale_out_without_nodes).await;
        assert!(
            message.contains("db-3 is not scheduled: no node has room"),
            "{message}"
        );
        assert_eq!(sizes, ["16Gi"; 5]);
        assert_eq!(min_available, 2);

        play_and_observe(vec![(
            Action::Mutate(World::fill_quota_with_live_keys),
            Expect::Stalled("NoSpace"),
        )])
        .await;
        play_and_observe(vec![
            (
                Action::Mutate(World::fill_quota_with_history),
                Expect::Anything,
            ),
            (Action::Mutate(World::uncordon_all), Expect::Ready),
        ])
        .await;
    });
}

/// One of two new members has a node and waits for the other. A restarted member could lose its node to the unscheduled
/// one. So updates wait, and the condition says how to apply them first.
#[test]
fn unschedulable_new_member_blocks_restarts() {
    let leave_four_nodes: fn(&mut World) = |world| world.limit_schedulable_nodes(4);
    let log_debug: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Debug;
    let mut spec = cluster_spec(3);
    spec.pod.anti_affinity = AntiAffinity::Required;
    let mut scenario = vec![
        (Action::CreateCluster(spec), Expect::Ready),
        (Action::Mutate(leave_four_nodes), Expect::Anything),
        (Action::ScaleTo(5), Expect::Stalled("PodUnschedulable")),
        (Action::EditSpec(log_debug), Expect::Anything),
        (Action::Reconcile(60), Expect::Stalled("PodUnschedulable")),
    ];
    let sim = play_to_end(&scenario);
    {
        let mut world = sim.world.lock();
        assert_eq!(world.voters_and_learners(), (3, 1));
        let budgets = world.store.all("poddisruptionbudgets");
        assert_eq!(budgets[0]["spec"]["minAvailable"], 2);
        let condition = world.condition(condition::STALLED);
        let hint = "set spec.replicas back to 3";
        assert!(condition.message.contains(hint), "{}", condition.message);
        assert!(world.try_evict("db-1-0"));
    }

    scenario.push((Action::ScaleTo(3), Expect::Ready));
    play_with_faults(
        "no room for the fifth",
        &scenario,
        Faults::sparse_from_step(2),
    );
}

/// With required anti-affinity and as many nodes as members, a replaced member frees its node for its successor.
#[test]
fn successor_takes_node_of_replaced_member() {
    let mut spec = cluster_spec(3);
    spec.pod.anti_affinity = AntiAffinity::Required;
    for (trigger, remaining) in [
        (
            Action::Annotate(REPLACE, Some("db-1")),
            ["db-0", "db-2", "db-3"],
        ),
        // It is the leader.
        (
            Action::Annotate(REPLACE, Some("db-0")),
            ["db-1", "db-2", "db-3"],
        ),
        (Action::DeletePvc("db-1"), ["db-0", "db-2", "db-3"]),
        (
            Action::EditSpec(USE_EXPANDABLE_CLASS),
            ["db-3", "db-4", "db-5"],
        ),
    ] {
        let scenario = vec![
            (Action::CreateCluster(spec.clone()), Expect::Ready),
            (
                Action::Mutate(|world| world.limit_schedulable_nodes(3)),
                Expect::Anything,
            ),
            (trigger, Expect::Anything),
            (Action::Reconcile(10), Expect::Ready),
        ];
        assert_eq!(final_members(&scenario), remaining);
        play_with_faults(
            "no free node for the successor",
            &scenario,
            Faults::sparse_from_step(2),
        );
    }

    spec.replicas = 5;
    let scenario = vec![
        (Action::CreateCluster(spec), Expect::Ready),
        (
            Action::Mutate(|world| world.limit_schedulable_nodes(5)),
            Expect::Anything,
        ),
        (Action::Annotate(REPLACE, Some("db-1")), Expect::Anything),
        (Action::Reconcile(10), Expect::Ready),
    ];
    let remaining = ["db-0", "db-2", "db-3", "db-4", "db-5"];
    assert_eq!(final_members(&scenario), remaining);
}

/// The member that freed the node starts again.
#[test]
fn successor_that_never_starts_is_abandoned() {
    let mut spec = cluster_spec(3);
    spec.pod.anti_affinity = AntiAffinity::Required;
    let block_successor: fn(&mut World) = |world| world.block_pod_start("db-3");
    let mut scenario = vec![
        (Action::CreateCluster(spec), Expect::Ready),
        (
            Action::Mutate(|world| world.limit_schedulable_nodes(3)),
            Expect::Anything,
        ),
        (Action::Mutate(block_successor), Expect::Anything),
        (Action::Annotate(REPLACE, Some("db-1")), Expect::Anything),
        (Action::Reconcile(100), Expect::Anything),
    ];

    let sim = play_to_end(&scenario);
    assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-2"]);
    assert_eq!(sim.world.lock().store.all("pods").len(), 3);

    scenario.push((Action::Annotate(REPLACE, None), Expect::Ready));
    let after_cancel = final_members(&scenario);
    assert_eq!(after_cancel, ["db-0", "db-1", "db-2"]);

    // Or the operator tries another successor.
    scenario.pop();
    scenario.push((Action::Reconcile(10), Expect::Ready));
    let after_retry = final_members(&scenario);
    assert_eq!(after_retry, ["db-0", "db-2", "db-4"]);
}

/// The only member cannot be stopped. The reported advice lets its successor share the node.
#[test]
fn preferred_anti_affinity_unblocks_single_member_replacement() {
    let mut spec = cluster_spec(1);
    spec.pod.anti_affinity = AntiAffinity::Required;
    let allow_shared_node: SpecEdit = |spec| spec.pod.anti_affinity = AntiAffinity::Preferred;
    let mut scenario = vec![
        (Action::CreateCluster(spec), Expect::Ready),
        (
            Action::Mutate(|world| world.limit_schedulable_nodes(1)),
            Expect::Anything,
        ),
        (
            Action::Annotate(REPLACE, Some("db-0")),
            Expect::Stalled("PodUnschedulable"),
        ),
    ];
    let condition = play_to_end(&scenario)
        .world
        .lock()
        .condition(condition::STALLED);
    let hint = "set spec.pod.antiAffinity to Preferred";
    assert!(condition.message.contains(hint), "{}", condition.message);
    scenario.push((Action::EditSpec(allow_shared_node), Expect::Ready));
    assert_eq!(final_members(&scenario), ["db-1"]);
    play_with_faults("no second node", &scenario, Faults::sparse_from_step(3));
}

/// The pod of a leaving member must not push its successor onto the node of a member that stays.
#[test]
fn successor_avoids_nodes_of_remaining_members() {
    for actions in [
        vec![Action::Annotate(REPLACE, Some("db-1"))],
        vec![Action::Annotate(REPLACE, Some("db-0"))],
        vec![Action::DeletePvc("db-2")],
        vec![Action::EditSpec(USE_EXPANDABLE_CLASS)],
        vec![Action::WipeDisk("db-1"), Action::DeletePod("db-1-0")],
    ] {
        let mut scenario = vec![
            create_cluster(3),
            (
                Action::Mutate(|world| world.limit_schedulable_nodes(3)),
                Expect::Anything,
            ),
        ];
        scenario.extend(actions.into_iter().map(|action| (action, Expect::Anything)));
        scenario.push((Action::Reconcile(10), Expect::Ready));
        let sim = play_to_end(&scenario);
        let has_shared_node = sim.world.lock().has_shared_node();
        assert!(
            !has_shared_node,
            "{}",
            sim.failure_report("two share a node")
        );
    }
}

/// Two members with local volumes share a drained node. The second eviction would be blocked forever.
#[test]
fn blocked_drain_is_reported_with_advice() {
    let drain: fn(&mut World) = |world| {
        world.use_local_volumes();
        world.cordon("node-0", true);
        assert!(world.try_evict("db-0-0") && !world.try_evict("db-2-0"));
    };
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.world.lock().limit_schedulable_nodes(2);
        let scenario = vec![
            create_cluster(3),
            (Action::Mutate(World::uncordon_all), Expect::Ready),
            (Action::Mutate(drain), Expect::Stalled("DrainBlocked")),
        ];
        sim.play(&scenario).await;
        let message = sim.world.lock().condition(condition::STALLED).message;
        assert!(message.contains("cairn.dev/replace=db-0"), "{message}");
        let replace = vec![
            (Action::Annotate(REPLACE, Some("db-0")), Expect::Anything),
            (Action::Reconcile(60), Expect::Ready),
        ];
        sim.play(&replace).await;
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
    for class in ["standard", "elastic"] {
        let mut spec = cluster_spec(3);
        spec.storage.storage_class_name = Some(class.into());
        let mut scenario = vec![
            (Action::CreateCluster(spec), Expect::Ready),
            (Action::Mutate(provision_20_gi), Expect::Ready),
            (Action::EditSpec(GROW_TO_16_GI), Expect::Anything),
            (Action::Reconcile(60), Expect::Ready),
        ];
        assert_eq!(
            final_pvcs(&scenario),
            expected_pvcs(&original_members, class, "8Gi")
        );

        // Reverting the size does not replace them either.
        let mut reverted = scenario.clone();
        reverted.push((Action::EditSpec(revert_to_8_gi), Expect::Ready));
        assert_eq!(
            final_pvcs(&reverted),
            expected_pvcs(&original_members, class, "8Gi")
        );

        scenario.push((Action::EditSpec(grow_to_24_gi), Expect::Ready));
        let (members, size) = match class {
            "elastic" => (original_members, "24Gi"),
            _ => (["db-3", "db-4", "db-5"], "24Gi"),
        };
        assert_eq!(final_pvcs(&scenario), expected_pvcs(&members, class, size));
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
        create_cluster(3),
        (Action::Mutate(grow), Expect::Anything),
        (Action::Reconcile(40), Expect::Ready),
    ];
    let sizes: Vec<String> = final_pvcs(&scenario)
        .into_iter()
        .map(|(_, _, size)| size)
        .collect();
    assert_eq!(sizes, ["8Gi", "32Gi", "8Gi"]);
}

#[test]
fn volume_smaller_than_data_is_refused() {
    let shrink_to_700_mi: SpecEdit = |spec| spec.storage.size.0 = "700Mi".into();
    let scenario = vec![
        create_cluster(3),
        (
            Action::EditSpec(shrink_to_700_mi),
            Expect::Stalled("StorageTooSmall"),
        ),
        (Action::Reconcile(40), Expect::Stalled("StorageTooSmall")),
        (Action::EditSpec(SHRINK_TO_4_GI), Expect::Ready),
    ];
    play_to_end(&scenario);

    // A replacement member does not get such a volume either.
    let revert_to_8_gi: SpecEdit = |spec| spec.storage.size.0 = "8Gi".into();
    let scenario = vec![
        create_cluster(3),
        (
            Action::EditSpec(shrink_to_700_mi),
            Expect::Stalled("StorageTooSmall"),
        ),
        (Action::Annotate(REPLACE, Some("db-1")), Expect::Anything),
        (Action::Reconcile(40), Expect::Stalled("StorageTooSmall")),
        (Action::EditSpec(revert_to_8_gi), Expect::Ready),
    ];
    let db_1_replaced = ["db-0", "db-2", "db-3"];
    assert_eq!(
        final_pvcs(&scenario),
        expected_pvcs(&db_1_replaced, "standard", "8Gi")
    );

    // Defragmentation still runs, and then the databases fit.
    let shrink_to_2_gi: SpecEdit = |spec| spec.storage.size.0 = "2Gi".into();
    let scenario = vec![
        create_cluster(3),
        (Action::FragmentMib("db-0", 700), Expect::Anything),
        (
            Action::EditSpec(shrink_to_2_gi),
            Expect::Stalled("StorageTooSmall"),
        ),
        (Action::Annotate(DEFRAGMENT, Some("now")), Expect::Ready),
    ];
    assert!(
        final_pvcs(&scenario)
            .iter()
            .all(|(_, _, size)| size == "2Gi")
    );

    // A change of volumes does not start while updates are paused.
    let shrink_while_paused: SpecEdit = |spec| {
        SHRINK_TO_4_GI(spec);
        spec.update.paused = true;
    };
    let scenario = vec![
        create_cluster(3),
        (
            Action::EditSpec(shrink_while_paused),
            Expect::UpdateReason("UpdatePaused"),
        ),
        (Action::Reconcile(40), Expect::UpdateReason("UpdatePaused")),
    ];
    let original_members = ["db-0", "db-1", "db-2"];
    assert_eq!(
        final_pvcs(&scenario),
        expected_pvcs(&original_members, "standard", "8Gi")
    );
}

/// For example, an admission policy protects PVCs.
#[test]
fn refused_pvc_deletion_blocks_nothing() {
    let refuse_pvc_deletion: fn(&mut World) = |world| {
        world.refuses_request = Some(|resource, body| {
            resource == "persistentvolumeclaims" && body["preconditions"].is_object()
        });
    };
    let log_debug: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Debug;
    let scenario = vec![
        create_cluster(5),
        (Action::Mutate(refuse_pvc_deletion), Expect::Ready),
        (Action::ScaleTo(3), Expect::Stalled("RequestRefused")),
        (Action::Reconcile(60), Expect::Stalled("RequestRefused")),
        (Action::EditSpec(log_debug), Expect::Anything),
        (
            Action::Reconcile(100),
            Expect::UpdateReason("AllMembersUpdated"),
        ),
    ];
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&scenario).await;
        assert_eq!(sim.world.lock().voters_and_learners(), (3, 0));
        let pvc_count =
            |sim: &Simulation| sim.world.lock().store.all("persistentvolumeclaims").len();
        assert_eq!(pvc_count(&sim), 5);
        sim.world.lock().refuses_request = None;
        sim.play(&vec![(Action::Reconcile(100), Expect::Ready)])
            .await;
        assert_eq!(pvc_count(&sim), 3);
    });
}

/// A ResourceQuota that refuses larger PVCs blocks no other change.
#[test]
fn refused_pvc_expansion_blocks_nothing() {
    let mut spec = cluster_spec(3);
    USE_EXPANDABLE_CLASS(&mut spec);
    let refuse_expansion: fn(&mut World) = |world| {
        world.refuses_request = Some(|resource, body| {
            let requested = &body["spec"]["resources"]["requests"]["storage"];
            resource == "persistentvolumeclaims" && requested == "16Gi"
        });
    };
    let log_debug: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Debug;
    let scenario = vec![
        (Action::CreateCluster(spec), Expect::Ready),
        (Action::Mutate(refuse_expansion), Expect::Ready),
        (
            Action::EditSpec(GROW_TO_16_GI),
            Expect::Stalled("RequestRefused"),
        ),
        (Action::EditSpec(log_debug), Expect::Anything),
        (
            Action::Reconcile(100),
            Expect::UpdateReason("AllMembersUpdated"),
        ),
        (Action::ScaleTo(1), Expect::Anything),
        (Action::Reconcile(60), Expect::Stalled("RequestRefused")),
    ];
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&scenario).await;
        assert_eq!(sim.world.lock().voters_and_learners(), (1, 0));
        sim.world.lock().refuses_request = None;
        sim.play(&vec![(Action::Reconcile(10), Expect::Ready)])
            .await;
    });
}
