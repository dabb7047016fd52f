//! What the Kubernetes around a cluster imposes: the scheduler, quotas and admission. The status says what follows.

use crds::status::{
    Phase,
    condition::{AVAILABLE, BACKUP_HEALTHY, FAULT_TOLERANT, READY},
};
use serde_json::{from_value, json};

use crate::model::{
    CLUSTER_NAME,
    backups::{
        BACKUP_IS_HEALTHY, REQUEST_RESTORE, RESTORE_COMPLETED, RESTORE_FAILED, WAIT_UNTIL_SETTLED,
        backup_spec_with_replicas, event_notes, restore_status, scenario_with_backups, world_after,
    },
    scenario::{
        Action, Expect, PASSES_TO_REACT, PASSES_TO_STAY_STABLE, SpecEdit, annotate_to_adopt_pvcs,
        create_cluster_with_replicas, spec_with_replicas,
    },
    simulation::try_run_scenario,
    world::{MISSING_PRIORITY_CLASS, World, backups::TOO_EARLY, string_of},
};

#[test]
fn restore_stops_no_member_for_one_that_no_node_takes() {
    let before = scenario_with_backups(
        backup_spec_with_replicas(3),
        vec![Action::ChangeWorld(|world| world.nodes.are_full = true).then_continue()],
    );
    let restore = vec![
        REQUEST_RESTORE.then_wait_for(RESTORE_FAILED),
        WAIT_UNTIL_SETTLED,
    ];
    let world = world_after(&[before.clone(), restore].concat());

    let message = string_of(&restore_status(&world)["message"]);
    assert!(
        message.contains("no node takes the restored member"),
        "{message}"
    );
    assert_eq!(
        world.store.list_objects("pods"),
        world_after(&before).store.list_objects("pods")
    );
}

#[test]
fn all_pods_obey_the_node_affinity() {
    let mut spec = backup_spec_with_replicas(1);
    let expression =
        json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": ["node-4"] });
    let required = json!({ "nodeSelectorTerms": [{ "matchExpressions": [expression] }] });
    spec.pod.affinity = from_value(
        json!({ "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": required } }),
    )
    .unwrap();
    let scenario = vec![
        Action::CreateCluster(spec).then_continue(),
        Action::ChangeWorld(World::use_local_volumes).then_wait_for(BACKUP_IS_HEALTHY),
        REQUEST_RESTORE.then_wait_for(RESTORE_COMPLETED),
        WAIT_UNTIL_SETTLED,
    ];
    for checkpoint in try_run_scenario(&scenario).unwrap() {
        for pod in checkpoint.world.store.list_objects("pods") {
            let node = &pod["spec"]["nodeName"];
            assert!(node.is_null() || node == "node-4", "{pod}");
        }
    }
}

#[test]
fn retired_volumes_give_their_quota_to_new_members() {
    let mut spec = backup_spec_with_replicas(3);
    spec.storage.retain = from_value(json!({ "onReplace": "5m" })).unwrap();
    let world = world_after(&scenario_with_backups(
        spec,
        vec![
            // Three members, the archive, and one to spare.
            Action::ChangeWorld(|world| world.store.pvc_quota = Some(5)).then_continue(),
            REQUEST_RESTORE.then_wait_for(RESTORE_COMPLETED),
            WAIT_UNTIL_SETTLED,
        ],
    ));
    assert_eq!(world.archive.restores, 1);
}

#[test]
fn what_admission_changed_in_a_pvc_counts_as_applied() {
    let policies: [fn(&mut World); 3] = [
        |world| {
            world.store.admission = Some(|plural, object| {
                if plural == "persistentvolumeclaims" {
                    object["spec"]["storageClassName"] = json!("standard");
                }
            })
        },
        |world| {
            world.store.admission = Some(|plural, object| {
                if plural == "persistentvolumeclaims" {
                    object["spec"]["resources"]["requests"]["storage"] = json!("10Gi");
                }
            })
        },
        |world| {
            world.store.admission = Some(|plural, object| {
                if plural == "persistentvolumeclaims" {
                    object["spec"]["resources"]["requests"]["storage"] = json!("7Gi");
                }
            })
        },
    ];
    for policy in policies {
        // A PVC of this class stays Pending until the class exists, as one that waits for its first consumer.
        let mut spec = spec_with_replicas(1);
        spec.storage.storage_class_name = Some("late".to_owned());
        let world = world_after(&vec![
            Action::CreateCluster(spec).then_continue(),
            Action::ChangeWorld(policy).then_continue(),
            Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_continue(),
        ]);
        let pvc_writes = world
            .log
            .iter()
            .filter(|line| line.contains("persistentvolumeclaims"));
        assert!(
            !pvc_writes.clone().any(|line| line.contains("DELETE")),
            "{:?}",
            world.log
        );
        assert_eq!(
            pvc_writes.filter(|line| line.contains("POST")).count(),
            1,
            "{:?}",
            world.log
        );
    }
}

#[test]
fn scale_in_leaves_each_member_its_own_node() {
    let mut spec = spec_with_replicas(1);
    spec.pod.topology_spread_constraints = Some(Vec::new());
    let world = world_after(&vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        // The first three members share two nodes, and the newest ones have theirs alone.
        Action::ChangeWorld(|world| world.limit_schedulable_nodes(2)).then_continue(),
        Action::ScaleTo(3).then_wait_for(Expect::Ready),
        Action::ReconcileTimes(1).then_wait_for(Expect::Predicate(|world| {
            world.condition(FAULT_TOLERANT).reason == "SharedNode"
        })),
        Action::ChangeWorld(|world| {
            // All nodes have one zone, which so cannot decide.
            for node in world.store.list_objects("nodes") {
                let name = string_of(&node["metadata"]["name"]);
                world.store.change("nodes", "", &name, |node| {
                    node["metadata"]["labels"]["topology.kubernetes.io/zone"] = json!("a")
                });
            }
            world.uncordon_all();
        })
        .then_continue(),
        Action::ScaleTo(5).then_wait_for(Expect::Ready),
        Action::ScaleTo(3).then_wait_for(Expect::Ready),
    ]);
    assert!(!world.has_shared_node());
    assert_eq!(world.condition(FAULT_TOLERANT).reason, "SharedZone");
}

#[test]
fn scheduler_reason_shows_at_once() {
    let world = world_after(&vec![
        create_cluster_with_replicas(3),
        Action::ReconcileTimes(1).then_wait_for(Expect::Predicate(|world| {
            world.condition(FAULT_TOLERANT).reason == "Spread"
        })),
        Action::ChangeWorld(World::cordon_all).then_continue(),
        Action::ScaleTo(5).then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_continue(),
    ]);
    let ready = world.condition(READY);
    assert!(ready.message.contains("no node has room"), "{ready:?}");
}

#[test]
fn planned_work_is_no_warning_and_no_repair() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(|spec| spec.storage.size.0 = "16Gi".into()).then_wait_for(Expect::Ready),
        Action::SetAnnotation("cairn.dev/restart", "1").then_wait_for(Expect::Ready),
        Action::ScaleTo(5).then_wait_for(Expect::Ready),
        Action::ScaleTo(3).then_wait_for(Expect::Ready),
    ];
    for checkpoint in try_run_scenario(&scenario).unwrap() {
        let status = checkpoint
            .world
            .cluster(CLUSTER_NAME)
            .unwrap()
            .status
            .unwrap_or_default();
        assert_ne!(status.phase, Some(Phase::Repairing));
        for condition in status
            .conditions
            .iter()
            .filter(|condition| condition.status == "False")
        {
            assert!(!condition.message.contains("3 of 3"), "{condition:?}");
        }
    }

    let world = world_after(&scenario);
    assert_eq!(event_notes(&world, "ReplacingMember").len(), 3);
    for event in world.store.list_objects("events") {
        assert_eq!(event["type"], "Normal", "{event}");
    }
}

#[test]
fn change_from_the_default_size_is_reverted() {
    let mut spec = spec_with_replicas(1);
    spec.storage.size.0 = crds::cluster::DEFAULT_VOLUME_SIZE.into();
    let world = world_after(&vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::EditSpec(|spec| spec.storage.size.0 = "8Gi".into())
            .then_wait_for(Expect::Predicate(|world| world.store.pvc("db-1").is_some())),
        Action::EditSpec(|spec| spec.storage.size.0 = crds::cluster::DEFAULT_VOLUME_SIZE.into())
            .then_wait_for(Expect::Ready),
    ]);
    assert_eq!(world.member_names(), ["db-0"]);
}

#[test]
fn rebuild_to_a_moment_left_in_the_spec_warns() {
    let mut spec = backup_spec_with_replicas(1);
    let restore = json!({ "volume": { "claimName": "db-backup" }, "to": { "revision": 7 } });
    spec.bootstrap =
        from_value(json!({ "onExistingBackup": "Restore", "restore": restore })).unwrap();
    let world = world_after(&scenario_with_backups(spec, Vec::new()));

    let warning = "spec.bootstrap.restore.to names a moment";
    assert!(event_notes(&world, "RestoreInexact")[0].contains(warning));
    assert!(world.condition(BACKUP_HEALTHY).message.contains(warning));
}

#[test]
fn cluster_starts_from_an_uploaded_snapshot() {
    let mut spec = spec_with_replicas(3);
    spec.bootstrap = from_value(json!({ "snapshot": { "sha256": "ab".repeat(32) } })).unwrap();
    let world = world_after(&vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
    ]);
    assert_eq!((world.archive.restores, world.bootstraps.len()), (1, 0));
}

#[test]
fn restore_starts_no_settings_that_never_ran() {
    let cases: [(SpecEdit, Expect); 3] = [
        (
            |spec| spec.pod.priority_class_name = Some("high".to_owned()),
            RESTORE_COMPLETED,
        ),
        (
            |spec| spec.pod.priority_class_name = Some(MISSING_PRIORITY_CLASS.to_owned()),
            RESTORE_COMPLETED,
        ),
        (
            |spec| {
                spec.update.paused = true;
                spec.replication =
                    from_value(json!({ "site": "east", "role": "Primary", "source": { "endpoints": ["http://west:2379"] } })).unwrap();
            },
            RESTORE_FAILED,
        ),
    ];
    for (edit, end) in cases {
        let world = world_after(&scenario_with_backups(
            backup_spec_with_replicas(3),
            vec![
                Action::EditSpec(edit).then_continue(),
                REQUEST_RESTORE.then_wait_for(end),
                Action::ReconcileTimes(PASSES_TO_REACT).then_continue(),
            ],
        ));
        assert_eq!(world.condition(AVAILABLE).status, "True");
    }
}

#[test]
fn pvc_of_a_failed_restore_does_not_switch_tls_off() {
    let mut spec = spec_with_replicas(1);
    spec.tls.enabled = None;
    let source = json!({ "volume": { "claimName": "old" }, "to": { "time": TOO_EARLY } });
    spec.bootstrap = from_value(json!({ "restore": source })).unwrap();
    let mut mended = spec.clone();
    mended.bootstrap =
        from_value(json!({ "restore": { "volume": { "claimName": "old" } } })).unwrap();
    let world = world_after(&vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Stalled("RestoreFailed")),
        Action::DeleteCluster.then_wait_for(Expect::NoCluster),
        Action::ChangeWorld(|world| {
            world
                .store
                .objects
                .retain(|(plural, ..), _| plural != "secrets")
        })
        .then_wait_for(Expect::NoCluster),
        Action::CreateCluster(mended).then_wait_for(Expect::Stalled("AdoptionRequired")),
        Action::ChangeWorld(|world| world.ca_history.extra_cas_allowed += 2).then_continue(),
        Action::ChangeWorld(annotate_to_adopt_pvcs).then_wait_for(Expect::Ready),
    ]);
    let status = world.cluster(CLUSTER_NAME).unwrap().status.unwrap();
    assert!(status.tls.unwrap().enabled);
}

#[test]
fn new_zone_labels_are_noticed() {
    world_after(&vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(|world| {
            for node in world.store.list_objects("nodes") {
                let name = string_of(&node["metadata"]["name"]);
                world.store.change("nodes", "", &name, |node| {
                    node["metadata"]["labels"]["topology.kubernetes.io/zone"] = json!("a")
                });
            }
        })
        .then_wait_for(Expect::Predicate(|world| {
            world.condition(FAULT_TOLERANT).reason == "SharedZone"
        })),
    ]);
}
