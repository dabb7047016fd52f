//! Volumes whose size or StorageClass differs from the spec.

use crds::{
    EtcdClusterSpec,
    cluster::{AntiAffinity, LogLevel},
    status::condition,
};
use planner::names::{DEFRAGMENT, REPLACE, RETIRED_BY};
use serde_json::{Value, json};

use crate::model::{
    Do, End, Run, Scenario, created, from, moments, plan, play, play_to_end, play_with_faults,
    replicas,
    roll::Change,
    runtime, sized, some,
    world::{NAMESPACE, World, text},
};

const LARGER: fn(&mut EtcdClusterSpec) = |spec| spec.storage.size.0 = "16Gi".into();
const SMALLER: fn(&mut EtcdClusterSpec) = |spec| spec.storage.size.0 = "4Gi".into();
const ELASTIC: fn(&mut EtcdClusterSpec) = |spec| {
    spec.storage.storage_class_name = Some("elastic".into());
};

/// Plays a scenario and returns each final member with the StorageClass and size of its PVC.
fn disks(scenario: &Scenario) -> Vec<(String, String, String)> {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(scenario).await;
        let world = run.world.lock();
        let names = world.names().into_iter();
        let disks = names.map(|name| {
            let claim = world.store.get("persistentvolumeclaims", NAMESPACE, &name);
            let spec = &claim.unwrap()["spec"];
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            let size = text(&spec["resources"]["requests"]["storage"]);
            (name, text(&spec["storageClassName"]), size)
        });
        disks.collect()
    })
}

fn all(members: &[&str], class: &str, size: &str) -> Vec<(String, String, String)> {
    let members = members.iter();
    let disk = |name: &&str| ((*name).to_owned(), class.to_owned(), size.to_owned());
    members.map(disk).collect()
}

#[test]
fn claims_grow_where_their_class_lets_them() {
    let mut spec = sized(3);
    ELASTIC(&mut spec);
    let scenario = vec![
        (Do::Create(spec), End::Ready),
        (Do::Spec(LARGER), End::Ready),
    ];
    let same = ["db-0", "db-1", "db-2"];
    assert_eq!(disks(&scenario), all(&same, "elastic", "16Gi"));
    play_with_faults("storage grows", &scenario, from(1));
}

#[test]
fn members_move_to_other_disks_one_after_the_other() {
    let moved = ["db-3", "db-4", "db-5"];
    for (change, class, size) in [
        (ELASTIC, "elastic", "8Gi"),
        (SMALLER, "standard", "4Gi"),
        // This StorageClass does not allow expansion.
        (LARGER, "standard", "16Gi"),
    ] {
        let scenario = vec![created(3), (Do::Spec(change), End::Ready)];
        assert_eq!(disks(&scenario), all(&moved, class, size));
        play_with_faults("other disks", &scenario, some(1));
    }
    let scenario = vec![created(1), (Do::Spec(SMALLER), End::Ready)];
    assert_eq!(disks(&scenario), all(&["db-1"], "standard", "4Gi"));
    play_with_faults("another disk", &scenario, some(1));
}

#[test]
fn a_change_of_mind_about_disks_ends_as_the_spec_says() {
    const BACK: fn(&mut EtcdClusterSpec) = |spec| spec.storage.size.0 = "8Gi".into();
    for passes in moments(150, 7) {
        let scenario = vec![
            created(3),
            (Do::Spec(SMALLER), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::Spec(BACK), End::Ready),
        ];
        let mut sizes = disks(&scenario).into_iter().map(|(_, _, size)| size);
        assert!(sizes.all(|size| size == "8Gi"), "after {passes} passes");
    }
}

/// Its record still says `hold`, and the operation that removed it is lost with the status.
#[test]
fn a_new_member_whose_pvc_is_retired_does_not_join_any_more() {
    fn claim(world: &World) -> Option<Value> {
        let claim = world.store.get("persistentvolumeclaims", NAMESPACE, "db-3");
        claim.map(|claim| claim.as_ref().clone())
    }
    let is_retired: fn(&World) -> bool = |world| {
        claim(world).is_some_and(|claim| claim["metadata"]["annotations"][RETIRED_BY].is_string())
    };
    let forget_and_grow: fn(&mut World) = |world| {
        let record = world.store.get("configmaps", NAMESPACE, "db-3").unwrap();
        assert!(text(&record["data"]["record.json"]).contains("hold"));
        world
            .store
            .change("etcdclusters", NAMESPACE, "db", |cluster| {
                (cluster["status"], cluster["spec"]["replicas"]) = (json!({}), json!(5));
            });
    };
    let scenario = vec![
        created(3),
        (
            Do::Spec(replicas(5)),
            End::When(|world| claim(world).is_some()),
        ),
        (Do::Spec(replicas(3)), End::When(is_retired)),
        (Do::Hand(forget_and_grow), End::Ready),
    ];
    let names = play_to_end(&scenario).world.lock().names();
    assert!(!names.contains(&"db-3".to_owned()), "{names:?}");
}

/// A PVC of a StorageClass that does not exist is never bound, so its member has not started.
#[test]
fn a_wrong_storage_class_can_be_corrected() {
    let wrong: fn(&mut EtcdClusterSpec) = |spec| {
        spec.storage.storage_class_name = Some("elastik".into());
    };
    let unset: fn(&mut EtcdClusterSpec) = |spec| spec.storage.storage_class_name = None;
    let mut spec = sized(3);
    wrong(&mut spec);
    for (right, class) in [(ELASTIC, "elastic"), (unset, "standard")] {
        let scenario = vec![
            (Do::Create(spec.clone()), End::Any),
            (Do::Passes(30), End::Any),
            (Do::Spec(right), End::Ready),
        ];
        let first = ["db-0", "db-1", "db-2"];
        assert_eq!(disks(&scenario), all(&first, class, "8Gi"));
        play_with_faults("a new cluster's class corrected", &scenario, some(2));
    }
    let scenario = vec![
        created(3),
        (Do::Spec(wrong), End::Any),
        (Do::Passes(60), End::Any),
        (Do::Spec(ELASTIC), End::Ready),
    ];
    let moved = ["db-3", "db-4", "db-5"];
    assert_eq!(disks(&scenario), all(&moved, "elastic", "8Gi"));
    play_with_faults("a class corrected", &scenario, some(3));
    // After the revert, the replacement members are not needed.
    let scenario = vec![
        created(3),
        (Do::Spec(wrong), End::Any),
        (Do::Passes(60), End::Any),
        (Do::Spec(unset), End::Ready),
    ];
    let same = ["db-0", "db-1", "db-2"];
    assert_eq!(disks(&scenario), all(&same, "standard", "8Gi"));
}

/// The API server accepts an expansion that the CSI driver does not complete.
#[test]
fn a_stalled_pvc_resize_is_reported() {
    let mut spec = sized(3);
    ELASTIC(&mut spec);
    let small: fn(&mut World) = |world| {
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-1", |claim| {
                let waits = "a pod has to restart";
                let condition = json!({ "type": "FileSystemResizePending", "status": "True", "message": waits });
                claim["status"] = json!({ "capacity": { "storage": "8Gi" }, "conditions": [condition] });
            });
    };
    let grown: fn(&mut World) = |world| {
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-1", |claim| {
                claim["status"] = json!({ "capacity": { "storage": "16Gi" } });
            });
    };
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let scenario = vec![
            (Do::Create(spec), End::Ready),
            (Do::Hand(small), End::Ready),
            // An expansion may take a while.
            (Do::Spec(LARGER), End::Ready),
            (Do::Passes(130), End::Stalled("DiskNotGrown")),
        ];
        run.live(&scenario).await;
        let condition = run.world.lock().condition(condition::STALLED);
        let why = "FileSystemResizePending: a pod has to restart";
        assert!(condition.message.contains(why), "{}", condition.message);
        run.live(&vec![(Do::Hand(grown), End::Ready)]).await;
    });
}

/// Two new members are unschedulable. Meanwhile PVCs are expanded, a full database is reported, and a node can be
/// drained.
#[test]
fn unschedulable_new_members_block_nothing_else() {
    let mut spec = sized(3);
    ELASTIC(&mut spec);
    let full: fn(&mut World) = |world| {
        for node in 0..7 {
            world.cordon(&format!("node-{node}"), true);
        }
    };
    let fill: fn(&mut World) = |world| world.space("db-0").0.fill(950, 100);
    let empty: fn(&mut World) = |world| world.space("db-0").0.fill(100, 950);
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let mut play = async |steps: Vec<(Do, End)>| {
            run.live(&steps).await;
            let world = run.world.lock();
            let claims = world.store.all("persistentvolumeclaims").into_iter();
            let sizes =
                claims.map(|claim| text(&claim["spec"]["resources"]["requests"]["storage"]));
            let budgets = world.store.all("poddisruptionbudgets");
            let kept = budgets[0]["spec"]["minAvailable"].clone();
            (
                world.condition(condition::STALLED).message,
                sizes.collect::<Vec<String>>(),
                kept,
            )
        };
        let waits = vec![
            (Do::Create(spec), End::Ready),
            (Do::Hand(full), End::Any),
            (Do::Spec(replicas(5)), End::Stalled("PodUnschedulable")),
            (Do::Spec(LARGER), End::Any),
            (Do::Passes(20), End::Stalled("PodUnschedulable")),
        ];
        let (message, sizes, kept) = play(waits).await;
        assert!(
            message.contains("db-3 is not scheduled: no node has room"),
            "{message}"
        );
        assert_eq!(sizes, ["16Gi"; 5]);
        assert_eq!(kept, 2);
        play(vec![(Do::Hand(fill), End::Stalled("NoSpace"))]).await;
        play(vec![
            (Do::Hand(empty), End::Any),
            (Do::Hand(World::uncordon_all), End::Ready),
        ])
        .await;
    });
}

/// One of two new members has a node and waits for the other. A restarted member could lose its node to the unscheduled
/// one. So updates wait, and the condition says how to apply them first.
#[test]
fn no_member_is_restarted_while_a_new_one_is_unschedulable() {
    let four: fn(&mut World) = |world| world.keep_nodes(4);
    let debug: Change = |spec| spec.etcd.log_level = LogLevel::Debug;
    let mut spec = sized(3);
    spec.pod.anti_affinity = AntiAffinity::Required;
    let mut scenario = vec![
        (Do::Create(spec), End::Ready),
        (Do::Hand(four), End::Any),
        (Do::Spec(replicas(5)), End::Stalled("PodUnschedulable")),
        (Do::Spec(debug), End::Any),
        (Do::Passes(60), End::Stalled("PodUnschedulable")),
    ];
    let run = play_to_end(&scenario);
    {
        let mut world = run.world.lock();
        assert_eq!(world.counts(), (3, 1));
        let budgets = world.store.all("poddisruptionbudgets");
        assert_eq!(budgets[0]["spec"]["minAvailable"], 2);
        let condition = world.condition(condition::STALLED);
        let hint = "set spec.replicas back to 3";
        assert!(condition.message.contains(hint), "{}", condition.message);
        assert!(world.drain("db-1-0"));
    }
    scenario.push((Do::Spec(replicas(3)), End::Ready));
    play_with_faults("no room for the fifth", &scenario, some(2));
}

/// With required anti-affinity and as many nodes as members, a replaced member frees its node for its successor.
#[test]
fn a_successor_gets_the_node_of_the_member_that_it_replaces() {
    let mut spec = sized(3);
    spec.pod.anti_affinity = AntiAffinity::Required;
    for (asks, left) in [
        (
            Do::Annotate(REPLACE, Some("db-1")),
            ["db-0", "db-2", "db-3"],
        ),
        // It is the leader.
        (
            Do::Annotate(REPLACE, Some("db-0")),
            ["db-1", "db-2", "db-3"],
        ),
        (Do::DeleteClaim("db-1"), ["db-0", "db-2", "db-3"]),
        (Do::Spec(ELASTIC), ["db-3", "db-4", "db-5"]),
    ] {
        let scenario = vec![
            (Do::Create(spec.clone()), End::Ready),
            (Do::Hand(|world| world.keep_nodes(3)), End::Any),
            (asks, End::Any),
            (Do::Passes(10), End::Ready),
        ];
        assert_eq!(play_to_end(&scenario).world.lock().names(), left);
        play_with_faults("no node but its own", &scenario, some(2));
    }
    spec.replicas = 5;
    let scenario = vec![
        (Do::Create(spec), End::Ready),
        (Do::Hand(|world| world.keep_nodes(5)), End::Any),
        (Do::Annotate(REPLACE, Some("db-1")), End::Any),
        (Do::Passes(10), End::Ready),
    ];
    let left = ["db-0", "db-2", "db-3", "db-4", "db-5"];
    assert_eq!(play_to_end(&scenario).world.lock().names(), left);
}

/// The member that freed the node starts again.
#[test]
fn a_successor_that_does_not_run_on_the_node_that_it_was_given_is_given_up() {
    let mut spec = sized(3);
    spec.pod.anti_affinity = AntiAffinity::Required;
    let freeze: fn(&mut World) = |world| _ = world.frozen.insert("db-3".into());
    let mut scenario = vec![
        (Do::Create(spec), End::Ready),
        (Do::Hand(|world| world.keep_nodes(3)), End::Any),
        (Do::Hand(freeze), End::Any),
        (Do::Annotate(REPLACE, Some("db-1")), End::Any),
        (Do::Passes(100), End::Any),
    ];
    let run = play_to_end(&scenario);
    assert_eq!(run.world.lock().names(), ["db-0", "db-1", "db-2"]);
    assert_eq!(run.world.lock().store.all("pods").len(), 3);
    scenario.push((Do::Annotate(REPLACE, None), End::Ready));
    let same = play_to_end(&scenario).world.lock().names();
    assert_eq!(same, ["db-0", "db-1", "db-2"]);
    // Or the operator tries another successor.
    scenario.pop();
    scenario.push((Do::Passes(10), End::Ready));
    let next = play_to_end(&scenario).world.lock().names();
    assert_eq!(next, ["db-0", "db-2", "db-4"]);
}

/// The only member cannot be stopped. The reported advice lets its successor share the node.
#[test]
fn what_is_advised_where_no_node_is_free_helps() {
    let mut spec = sized(1);
    spec.pod.anti_affinity = AntiAffinity::Required;
    let together: Change = |spec| spec.pod.anti_affinity = AntiAffinity::Preferred;
    let mut scenario = vec![
        (Do::Create(spec), End::Ready),
        (Do::Hand(|world| world.keep_nodes(1)), End::Any),
        (
            Do::Annotate(REPLACE, Some("db-0")),
            End::Stalled("PodUnschedulable"),
        ),
    ];
    let condition = play_to_end(&scenario)
        .world
        .lock()
        .condition(condition::STALLED);
    let hint = "set spec.pod.antiAffinity to Preferred";
    assert!(condition.message.contains(hint), "{}", condition.message);
    scenario.push((Do::Spec(together), End::Ready));
    assert_eq!(play_to_end(&scenario).world.lock().names(), ["db-1"]);
    play_with_faults("no second node", &scenario, some(3));
}

/// The pod of a leaving member must not push its successor onto the node of a member that stays.
#[test]
fn a_successor_shares_no_node_with_a_member_that_stays() {
    for asks in [
        vec![Do::Annotate(REPLACE, Some("db-1"))],
        vec![Do::Annotate(REPLACE, Some("db-0"))],
        vec![Do::DeleteClaim("db-2")],
        vec![Do::Spec(ELASTIC)],
        vec![Do::EmptyDisk("db-1"), Do::DeletePod("db-1-0")],
    ] {
        let mut scenario = vec![
            created(3),
            (Do::Hand(|world| world.keep_nodes(3)), End::Any),
        ];
        scenario.extend(asks.into_iter().map(|act| (act, End::Any)));
        scenario.push((Do::Passes(10), End::Ready));
        let run = play_to_end(&scenario);
        let crowded = run.world.lock().is_crowded();
        assert!(!crowded, "{}", run.story("two share a node"));
    }
}

/// Two members with local volumes share a drained node. The second eviction would be blocked forever.
#[test]
fn a_drain_that_cannot_end_is_reported_with_a_way_out() {
    let drain: fn(&mut World) = |world| {
        world.keep_disks_on_nodes();
        world.cordon("node-0", true);
        assert!(world.drain("db-0-0") && !world.drain("db-2-0"));
    };
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.world.lock().keep_nodes(2);
        let scenario = vec![
            created(3),
            (Do::Hand(World::uncordon_all), End::Ready),
            (Do::Hand(drain), End::Stalled("DrainBlocked")),
        ];
        run.live(&scenario).await;
        let message = run.world.lock().condition(condition::STALLED).message;
        assert!(message.contains("cairn.dev/replace=db-0"), "{message}");
        let replace = vec![
            (Do::Annotate(REPLACE, Some("db-0")), End::Any),
            (Do::Passes(60), End::Ready),
        ];
        run.live(&replace).await;
        assert!(run.world.lock().drain("db-2-0"));
    });
}

/// A provider rounds sizes up, or the volumes were provisioned in advance. So the capacity may exceed the request.
#[test]
fn a_volume_that_is_large_enough_stays_whatever_was_requested() {
    let roomy: fn(&mut World) = |world| {
        for name in ["db-0", "db-1", "db-2"] {
            let change = |claim: &mut Value| {
                claim["status"] = json!({ "phase": "Bound", "capacity": { "storage": "20Gi" } });
            };
            world
                .store
                .change("persistentvolumeclaims", NAMESPACE, name, change);
        }
    };
    let beyond: fn(&mut EtcdClusterSpec) = |spec| spec.storage.size.0 = "24Gi".into();
    let back: fn(&mut EtcdClusterSpec) = |spec| spec.storage.size.0 = "8Gi".into();
    let same = ["db-0", "db-1", "db-2"];
    for class in ["standard", "elastic"] {
        let mut spec = sized(3);
        spec.storage.storage_class_name = Some(class.into());
        let mut scenario = vec![
            (Do::Create(spec), End::Ready),
            (Do::Hand(roomy), End::Ready),
            (Do::Spec(LARGER), End::Any),
            (Do::Passes(60), End::Ready),
        ];
        assert_eq!(disks(&scenario), all(&same, class, "8Gi"));
        // Reverting the size does not replace them either.
        let mut reverted = scenario.clone();
        reverted.push((Do::Spec(back), End::Ready));
        assert_eq!(disks(&reverted), all(&same, class, "8Gi"));
        scenario.push((Do::Spec(beyond), End::Ready));
        let (members, size) = match class {
            "elastic" => (same, "24Gi"),
            _ => (["db-3", "db-4", "db-5"], "24Gi"),
        };
        assert_eq!(disks(&scenario), all(&members, class, size));
    }
}

#[test]
fn a_manually_expanded_pvc_stays() {
    let grow: fn(&mut World) = |world| {
        let change = |claim: &mut Value| {
            claim["spec"]["resources"]["requests"]["storage"] = json!("32Gi");
        };
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-1", change);
    };
    let scenario = vec![
        created(3),
        (Do::Hand(grow), End::Any),
        (Do::Passes(40), End::Ready),
    ];
    let sizes: Vec<String> = disks(&scenario).into_iter().map(|disk| disk.2).collect();
    assert_eq!(sizes, ["8Gi", "32Gi", "8Gi"]);
}

#[test]
fn no_member_gets_a_volume_too_small_for_its_data() {
    let tiny: fn(&mut EtcdClusterSpec) = |spec| spec.storage.size.0 = "700Mi".into();
    let scenario = vec![
        created(3),
        (Do::Spec(tiny), End::Stalled("StorageTooSmall")),
        (Do::Passes(40), End::Stalled("StorageTooSmall")),
        (Do::Spec(SMALLER), End::Ready),
    ];
    play(&scenario, plan).unwrap_or_else(|story| panic!("{story}"));
    // A replacement member does not get such a volume either.
    let back: fn(&mut EtcdClusterSpec) = |spec| spec.storage.size.0 = "8Gi".into();
    let scenario = vec![
        created(3),
        (Do::Spec(tiny), End::Stalled("StorageTooSmall")),
        (Do::Annotate(REPLACE, Some("db-1")), End::Any),
        (Do::Passes(40), End::Stalled("StorageTooSmall")),
        (Do::Spec(back), End::Ready),
    ];
    let next = ["db-0", "db-2", "db-3"];
    assert_eq!(disks(&scenario), all(&next, "standard", "8Gi"));
    // Defragmentation still runs, and then the databases fit.
    let small: fn(&mut EtcdClusterSpec) = |spec| spec.storage.size.0 = "2Gi".into();
    let scenario = vec![
        created(3),
        (Do::Free("db-0", 700), End::Any),
        (Do::Spec(small), End::Stalled("StorageTooSmall")),
        (Do::Annotate(DEFRAGMENT, Some("now")), End::Ready),
    ];
    assert!(disks(&scenario).iter().all(|disk| disk.2 == "2Gi"));
    // A change of volumes does not start while updates are paused.
    let paused: fn(&mut EtcdClusterSpec) = |spec| {
        SMALLER(spec);
        spec.update.paused = true;
    };
    let scenario = vec![
        created(3),
        (Do::Spec(paused), End::Rests("UpdatePaused")),
        (Do::Passes(40), End::Rests("UpdatePaused")),
    ];
    let same = ["db-0", "db-1", "db-2"];
    assert_eq!(disks(&scenario), all(&same, "standard", "8Gi"));
}

/// For example, an admission policy protects PVCs.
#[test]
fn disks_that_may_not_be_deleted_hold_up_nothing() {
    let refuse: fn(&mut World) = |world| {
        world.refuses = Some(|resource, body| {
            resource == "persistentvolumeclaims" && body["preconditions"].is_object()
        });
    };
    let level: fn(&mut EtcdClusterSpec) = |spec| spec.etcd.log_level = LogLevel::Debug;
    let scenario = vec![
        created(5),
        (Do::Hand(refuse), End::Ready),
        (Do::Spec(replicas(3)), End::Stalled("RequestRefused")),
        (Do::Passes(60), End::Stalled("RequestRefused")),
        (Do::Spec(level), End::Any),
        (Do::Passes(100), End::Rests("AllMembersUpdated")),
    ];
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&scenario).await;
        assert_eq!(run.world.lock().counts(), (3, 0));
        let claims = |run: &Run| run.world.lock().store.all("persistentvolumeclaims").len();
        assert_eq!(claims(&run), 5);
        run.world.lock().refuses = None;
        run.live(&vec![(Do::Passes(100), End::Ready)]).await;
        assert_eq!(claims(&run), 3);
    });
}

/// A ResourceQuota that refuses larger PVCs blocks no other change.
#[test]
fn disks_that_may_not_grow_hold_up_nothing() {
    let mut spec = sized(3);
    ELASTIC(&mut spec);
    let refuse: fn(&mut World) = |world| {
        world.refuses = Some(|resource, body| {
            let asked = &body["spec"]["resources"]["requests"]["storage"];
            resource == "persistentvolumeclaims" && asked == "16Gi"
        });
    };
    let level: fn(&mut EtcdClusterSpec) = |spec| spec.etcd.log_level = LogLevel::Debug;
    let scenario = vec![
        (Do::Create(spec), End::Ready),
        (Do::Hand(refuse), End::Ready),
        (Do::Spec(LARGER), End::Stalled("RequestRefused")),
        (Do::Spec(level), End::Any),
        (Do::Passes(100), End::Rests("AllMembersUpdated")),
        (Do::Spec(replicas(1)), End::Any),
        (Do::Passes(60), End::Stalled("RequestRefused")),
    ];
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&scenario).await;
        assert_eq!(run.world.lock().counts(), (1, 0));
        run.world.lock().refuses = None;
        run.live(&vec![(Do::Passes(10), End::Ready)]).await;
    });
}
