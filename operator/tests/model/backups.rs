//! Backups and restores. `world/backups.rs` checks at each tick that clients never reach both the old cluster and the
//! restored one.

use contract::backup::{BaseInfo, Gap};
use crds::{
    EtcdClusterSpec,
    backup::ExistingBackupPolicy,
    cluster::RetainPolicy,
    status::condition::{BACKUP_HEALTHY, MEMBERS_UPDATED, STALLED},
};
use planner::names::{RESTORE, RETIRED_BY};
use serde_json::{Value, from_value, json};

use crate::model::{
    CLUSTER_NAME,
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, PASSES_IN_5_MINUTES, PASSES_TO_MAKE_PROGRESS, PASSES_TO_REACT,
        PASSES_TO_REPLACE_EACH_CA, PASSES_TO_ROTATE_CA, PASSES_TO_STAY_STABLE,
        PASSES_TO_SYNC_STATUS, Scenario, ScenarioStep, SpecEdit, spec_with_replicas,
    },
    simulation::{run_scenario, try_run_scenario},
    world::{
        NAMESPACE, World,
        backups::{TOO_EARLY, is_backup_pod},
        string_of,
    },
};

pub const BACKUP_IS_HEALTHY: Expect =
    Expect::Predicate(|world| backup_condition_has_reason(world, "Archiving"));
pub const RESTORE_COMPLETED: Expect =
    Expect::Predicate(|world| restore_status(world)["phase"] == "Completed");
pub const RESTORE_FAILED: Expect =
    Expect::Predicate(|world| restore_status(world)["phase"] == "Failed");
pub const REQUEST_RESTORE: Action =
    Action::ChangeWorld(|world| request_restore(world, json!({ "to": { "revision": 7 } })));
pub const REQUEST_BACKUP: Action = Action::ChangeWorld(|world| {
    create_backup_or_restore(world, "etcdbackups", "manual", json!({}))
});
pub const WAIT_UNTIL_SETTLED: ScenarioStep =
    Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready);

pub fn backup_spec_with_replicas(replicas: i32) -> Box<EtcdClusterSpec> {
    let mut spec = spec_with_replicas(replicas);
    spec.backup =
        from_value(json!({ "volume": { "size": "8Gi", "storageClassName": "expandable" } }))
            .unwrap();
    spec
}

/// Two steps that create a cluster and wait until its backups are healthy, followed by `steps`.
pub fn scenario_with_backups(spec: Box<EtcdClusterSpec>, steps: Scenario) -> Scenario {
    [
        vec![
            Action::CreateCluster(spec).then_wait_for(BACKUP_IS_HEALTHY),
            WAIT_UNTIL_SETTLED,
        ],
        steps,
    ]
    .concat()
}

pub fn object_or_null(world: &World, plural: &str, name: &str) -> Value {
    world
        .store
        .get(plural, NAMESPACE, name)
        .map_or(Value::Null, |object| object.as_ref().clone())
}

fn backup_condition_has_reason(world: &World, reason: &str) -> bool {
    let conditions = world
        .cluster(CLUSTER_NAME)
        .unwrap()
        .status
        .unwrap_or_default()
        .conditions;
    conditions
        .iter()
        .any(|condition| condition.type_ == BACKUP_HEALTHY && condition.reason == reason)
}

/// Creates an EtcdBackup or an EtcdRestore for the cluster.
fn create_backup_or_restore(world: &mut World, plural: &str, name: &str, mut spec: Value) {
    spec["cluster"] = json!(CLUSTER_NAME);
    world.store.create(
        plural,
        NAMESPACE,
        json!({ "metadata": { "name": name }, "spec": spec }),
    );
}

/// Creates the EtcdRestore `undo`, in place of an earlier one.
fn request_restore(world: &mut World, spec: Value) {
    world.store.remove("etcdrestores", "undo");
    create_backup_or_restore(world, "etcdrestores", "undo", spec);
}

pub fn restore_status(world: &World) -> Value {
    object_or_null(world, "etcdrestores", "undo")["status"].clone()
}

pub fn manual_backup_phase(world: &World) -> Value {
    object_or_null(world, "etcdbackups", "manual")["status"]["phase"].clone()
}

/// The operation that retired a PVC, from its annotation.
fn pvc_retirement_reason(world: &World, pvc: &str) -> Value {
    object_or_null(world, "persistentvolumeclaims", pvc)["metadata"]["annotations"][RETIRED_BY]
        .clone()
}

/// Returns the world at the end of a scenario, and checks that no restore annotation is left.
pub fn world_after(scenario: &Scenario) -> World {
    let world = run_scenario(scenario).world.lock().clone();
    for pvc in world.store.list_objects("persistentvolumeclaims") {
        assert!(pvc["metadata"]["annotations"][RESTORE].is_null(), "{pvc}");
    }
    world
}

/// A scenario in which the operator makes every kind of API request that backups need.
pub fn backup_lifecycle() -> Scenario {
    let mut spec = backup_spec_with_replicas(1);
    spec.tls.enabled = Some(true);
    let change_backup_settings: SpecEdit = |spec| {
        let backup = spec.backup.as_mut().unwrap();
        backup.keep.daily = Some(7);
        backup.before_deletion = true;
        backup.volume.as_mut().unwrap().size = from_value(json!("16Gi")).unwrap();
    };
    scenario_with_backups(
        spec,
        vec![
            Action::EditSpec(change_backup_settings).then_wait_for(Expect::Ready),
            REQUEST_BACKUP.then_wait_for(Expect::Predicate(|world| {
                manual_backup_phase(world) == "Completed"
            })),
            Action::ChangeWorld(|world| request_restore(world, json!({ "backup": "manual" })))
                .then_wait_for(RESTORE_COMPLETED),
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(BACKUP_IS_HEALTHY),
            Action::EditSpec(|spec| spec.backup = None).then_wait_for(Expect::Ready),
        ],
    )
}

#[test]
fn disabling_backups_keeps_only_the_archive() {
    assert_survives_faults(
        "backups",
        &backup_lifecycle(),
        FaultPoints::sampled_after_steps(0),
    );
    let world = world_after(&backup_lifecycle());

    for (plural, name) in [
        ("deployments", "db-backup"),
        ("networkpolicies", "db-backup"),
        ("secrets", "db-backup-tls"),
    ] {
        assert!(object_or_null(&world, plural, name).is_null(), "{plural}");
    }

    let cluster = world.cluster(CLUSTER_NAME).unwrap();
    assert!(
        cluster.metadata.finalizers.unwrap().is_empty() && cluster.status.unwrap().backup.is_none()
    );

    // The archive's PVC stays, with the size that the scenario gave it. Only the member's pod is left.
    let archive = object_or_null(&world, "persistentvolumeclaims", "db-backup");
    assert_eq!(archive["spec"]["resources"]["requests"]["storage"], "16Gi");
    assert!(archive["metadata"]["ownerReferences"].is_null());
    assert_eq!(world.store.list_objects("pods").len(), 1);
}

#[test]
fn a_cluster_is_restored_in_place() {
    let restored_once = Expect::Predicate(|world| world.archive.restores == 1);
    let scenario = scenario_with_backups(
        backup_spec_with_replicas(3),
        vec![
            REQUEST_RESTORE.then_wait_for(RESTORE_COMPLETED),
            WAIT_UNTIL_SETTLED,
            Action::WipeStatus.then_wait_for(Expect::Ready),
            Action::ReconcileTimes(1).then_wait_for(restored_once),
        ],
    );
    assert_survives_faults(
        "restore",
        &scenario,
        FaultPoints::every_write_after_steps(2),
    );

    // The old members are retired, and the restored cluster begins with a new member.
    let world = world_after(&scenario);
    assert_eq!(pvc_retirement_reason(&world, "db-0"), "Restore");
    let status = restore_status(&world);
    assert!(
        status["member"] == "db-3" && status["previousHistory"].is_string(),
        "{status}"
    );

    // Once the old PVCs expire, those of the three new members and that of the archive remain.
    let expire_old_volumes = Action::EditSpec(|spec| spec.storage.retain.on_replace = "0s".into())
        .then_wait_for(Expect::Ready);
    let world = world_after(&[scenario, vec![expire_old_volumes, WAIT_UNTIL_SETTLED]].concat());
    assert_eq!(world.store.list_objects("persistentvolumeclaims").len(), 4);
}

pub const REQUEST_UNDO: Action = Action::ChangeWorld(|world| {
    request_restore(
        world,
        json!({ "undo": { "prefix": "a/", "to": { "revision": 7 } } }),
    )
});

#[test]
fn undo_runs_once_and_replaces_no_member() {
    let ran_once =
        Expect::Predicate(|world| world.archive.undos == 1 && world.archive.restores == 0);
    let steps = vec![
        REQUEST_UNDO.then_wait_for(RESTORE_COMPLETED),
        WAIT_UNTIL_SETTLED,
        Action::WipeStatus.then_wait_for(Expect::Ready),
        Action::ReconcileTimes(1).then_wait_for(ran_once),
    ];
    let scenario = scenario_with_backups(backup_spec_with_replicas(1), steps);
    assert_survives_faults("undo", &scenario, FaultPoints::every_write_after_steps(2));

    let world = world_after(&scenario);
    assert_eq!(restore_status(&world)["previousRevision"], 9);
    // The pods are those of the member and of the archiver.
    assert_eq!(world.store.list_objects("pods").len(), 2);
    assert!(!object_or_null(&world, "pods", "db-0-0").is_null());
}

fn plan_volume(world: &World) -> Option<String> {
    let pvcs = world.store.list_objects("persistentvolumeclaims");
    pvcs.iter()
        .map(|pvc| string_of(&pvc["metadata"]["name"]))
        .find(|name| name.contains("-undo"))
}

#[test]
fn plan_of_an_undo_outlasts_its_pod_and_is_reverted() {
    // The pod has written, and is gone before the operator has read its result.
    let lose_result = Action::ChangeWorld(|world| {
        let status =
            json!({ "phase": "Restoring", "message": "", "planVolume": plan_volume(world) });
        world.store.set_status("etcdrestores", "undo", status);
    });
    let revert = Action::ChangeWorld(|world| {
        for (name, prefix, original) in [
            ("back", "a/", "undo"),
            ("narrower", "a/b/", "undo"),
            ("twice", "a/", "back"),
            ("typo", "a/", "udno"),
        ] {
            create_backup_or_restore(
                world,
                "etcdrestores",
                name,
                json!({ "undo": { "prefix": prefix, "revert": original } }),
            );
        }
    });
    let only_the_first_ran = Expect::Predicate(|world| {
        let phases = ["back", "narrower", "twice", "typo"]
            .map(|name| object_or_null(world, "etcdrestores", name)["status"]["phase"].clone());
        phases == ["Completed", "Failed", "Failed", "Failed"]
            && (world.archive.undos, world.archive.reverts) == (1, 1)
    });
    let steps = vec![
        REQUEST_UNDO.then_wait_for(RESTORE_COMPLETED),
        WAIT_UNTIL_SETTLED,
        lose_result.then_wait_for(RESTORE_COMPLETED),
        revert.then_wait_for(only_the_first_ran),
        Action::ChangeWorld(|world| world.store.remove("etcdrestores", "undo"))
            .then_wait_for(Expect::Predicate(|world| plan_volume(world).is_none())),
    ];
    let scenario = scenario_with_backups(backup_spec_with_replicas(1), steps);
    assert_survives_faults("revert", &scenario, FaultPoints::every_write_after_steps(4));
}

#[test]
fn undo_runs_once_without_a_volume_for_its_plan() {
    let refuse = Action::ChangeWorld(|world| {
        world.refusal_predicate = Some(|resource, _| resource == "persistentvolumeclaims")
    });
    let never_bind = Action::ChangeWorld(|world| {
        let name = plan_volume(world).unwrap();
        world.store.set_status(
            "persistentvolumeclaims",
            &name,
            json!({ "phase": "Pending" }),
        );
    });
    for steps in [
        vec![
            refuse.then_continue(),
            REQUEST_UNDO.then_wait_for(RESTORE_COMPLETED),
        ],
        vec![
            REQUEST_UNDO.then_wait_for(Expect::Predicate(|world| plan_volume(world).is_some())),
            never_bind.then_continue(),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(RESTORE_COMPLETED),
        ],
    ] {
        let world = world_after(&scenario_with_backups(backup_spec_with_replicas(1), steps));
        let status = restore_status(&world);
        assert!(
            string_of(&status["message"]).contains("has no PVC"),
            "{status}"
        );
        assert_eq!(world.archive.undos, 1);
    }
}

#[test]
fn incomplete_undo_is_reported_as_failed() {
    let too_early = Action::ChangeWorld(|world| {
        request_restore(
            world,
            json!({ "undo": { "prefix": "a/", "to": { "time": TOO_EARLY } } }),
        )
    });
    let with_conflicts = Action::ChangeWorld(|world| world.archive.undo_conflicts = 4);
    // The request has begun, but its pod is gone.
    let without_pod = Action::ChangeWorld(|world| {
        request_restore(
            world,
            json!({ "undo": { "prefix": "a/", "to": { "revision": 2 } } }),
        );
        world.store.set_status(
            "etcdrestores",
            "undo",
            json!({ "phase": "Restoring", "message": "" }),
        )
    });
    for (actions, message) in [
        (vec![too_early], "does not have this moment"),
        (vec![with_conflicts, REQUEST_UNDO], "skipped 4"),
        (vec![without_pod], "its pod was deleted"),
    ] {
        let mut steps: Scenario = actions.into_iter().map(Action::then_continue).collect();
        steps.push(Action::ReconcileTimes(1).then_wait_for(RESTORE_FAILED));
        let world = world_after(&scenario_with_backups(backup_spec_with_replicas(1), steps));
        let status = restore_status(&world);
        assert!(string_of(&status["message"]).contains(message), "{status}");
    }
}

#[test]
fn disrupted_restore_leaves_one_cluster() {
    let cancel = Action::ChangeWorld(|world| world.store.remove("etcdrestores", "undo"));
    let mut restores_after_cancel = std::collections::BTreeSet::new();
    // At each stage of a restore: wipe the status, delete all pods, or cancel the restore.
    for delay_in_passes in sample_delays(1..56) {
        let restores_after = |event: &Action| {
            let scenario = vec![
                REQUEST_RESTORE.then_continue(),
                Action::ReconcileTimes(delay_in_passes).then_continue(),
                event.clone().then_continue(),
                // Enough passes for the restore to finish or to be rolled back.
                Action::ReconcileTimes(90).then_wait_for(Expect::Ready),
            ];
            world_after(&scenario_with_backups(
                backup_spec_with_replicas(3),
                scenario,
            ))
            .archive
            .restores
        };
        assert_eq!(restores_after(&Action::WipeStatus), 1, "{delay_in_passes}");
        assert!(
            restores_after(&Action::DeleteAllPods) <= 1,
            "{delay_in_passes}"
        );
        restores_after_cancel.insert(restores_after(&cancel));
    }
    // An early cancellation prevents the restore, and a late one does not.
    assert_eq!(restores_after_cancel, [0, 1].into());
}

#[test]
fn impossible_restore_stops_no_member() {
    // Each case: a request for a restore, and a part of the message with which it fails.
    type Case = (fn(&mut World), &'static str);
    let cases: [Case; 8] = [
        (
            |world| request_restore(world, json!({ "to": { "time": TOO_EARLY } })),
            "does not have this moment",
        ),
        (
            |world| request_restore(world, json!({ "backup": "typo" })),
            "no completed EtcdBackup typo",
        ),
        // The archive has no room for the safety backup that precedes a restore.
        (
            |world| {
                world.archive.is_full = true;
                request_restore(world, json!({ "to": {} }));
            },
            "skipSafetyBackup",
        ),
        // The API server refuses the pod that would do the restore. Its message is passed on.
        (
            |world| {
                world.refusal_predicate = Some(|resource, _| resource == "pods");
                request_restore(world, json!({ "to": {} }));
            },
            "exceeded quota",
        ),
        // It refuses an object of the restored member.
        (
            |world| {
                world.refusal_predicate = Some(|resource, _| resource == "statefulsets");
                request_restore(world, json!({ "to": {} }));
            },
            "no member was stopped",
        ),
        (
            |world| {
                world.refusal_predicate = Some(|_, object| object["kind"] == "ConfigMap");
                request_restore(world, json!({ "to": {} }));
            },
            "no member was stopped",
        ),
        (
            |world| {
                world.give_bucket_to_stranger();
                request_restore(world, json!({ "to": {}, "skipSafetyBackup": true }));
            },
            "backups of another cluster",
        ),
        (
            |world| {
                request_restore(world, json!({ "to": {} }));
                // 1000 ticks are more than the hour within which a restore must begin.
                world.tick += 1000;
            },
            "within an hour",
        ),
    ];

    let world_without_restore = world_after(&scenario_with_backups(
        backup_spec_with_replicas(3),
        Vec::new(),
    ));
    for (request, expected_message) in cases {
        let world = world_after(&scenario_with_backups(
            backup_spec_with_replicas(3),
            vec![
                Action::ChangeWorld(request).then_wait_for(RESTORE_FAILED),
                WAIT_UNTIL_SETTLED,
            ],
        ));
        let message = string_of(&restore_status(&world)["message"]);
        assert!(message.contains(expected_message), "{message}");
        assert_eq!(
            world.store.list_objects("statefulsets"),
            world_without_restore.store.list_objects("statefulsets")
        );
        assert_eq!(
            world.store.list_objects("pods"),
            world_without_restore.store.list_objects("pods")
        );
    }
}

#[test]
fn failed_restore_restarts_old_members() {
    let request_failing_restore: fn(&mut World) = |world| {
        // The restored member `db-3` never starts, so the restore exceeds its `maxDowntime`.
        world.block_pod_start("db-3");
        request_restore(world, json!({ "to": {}, "maxDowntime": "3m" }));
    };
    let scenario = scenario_with_backups(
        backup_spec_with_replicas(3),
        vec![
            Action::ChangeWorld(request_failing_restore).then_wait_for(RESTORE_FAILED),
            WAIT_UNTIL_SETTLED,
        ],
    );

    assert_survives_faults(
        "failed restore",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );
    let world = world_after(&scenario);
    assert!(
        string_of(&restore_status(&world)["message"])
            .contains("while starting the restored member")
    );
    // There was no cut-over, and the old members run again.
    assert_eq!(world.archive.restores, 0);
    assert!(object_or_null(&world, "pods", "db-0-0").is_object());

    // A second request succeeds.
    let retry = vec![
        REQUEST_RESTORE.then_wait_for(RESTORE_COMPLETED),
        WAIT_UNTIL_SETTLED,
    ];
    let world = world_after(&[scenario, retry].concat());
    assert_eq!(world.archive.restores, 1);
}

#[test]
fn restore_after_a_cancelled_one_takes_its_safety_backup() {
    let request_restore_that_hangs = Action::ChangeWorld(|world| {
        world.block_pod_start("db-3");
        request_restore(world, json!({ "to": {} }));
    });
    let is_starting = Expect::Predicate(|world| restore_status(world)["phase"] == "Starting");
    // The old members need two minutes to start again, as when their volumes attach slowly.
    let cancel = Action::ChangeWorld(|world| {
        for member in ["db-0", "db-1", "db-2"] {
            world.block_pod_start(member);
        }
        world.store.remove("etcdrestores", "undo");
    });
    // The second restore begins while the members are stopped, or when their new pods exist.
    for passes_between_restores in [0, 12] {
        let world = world_after(&scenario_with_backups(
            backup_spec_with_replicas(3),
            vec![
                request_restore_that_hangs
                    .clone()
                    .then_wait_for(is_starting),
                Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
                cancel.clone().then_continue(),
                Action::ReconcileTimes(passes_between_restores).then_continue(),
                REQUEST_RESTORE.then_continue(),
                Action::ReconcileTimes(24).then_continue(),
                Action::ChangeWorld(World::unblock_pod_starts).then_wait_for(RESTORE_COMPLETED),
                WAIT_UNTIL_SETTLED,
            ],
        ));
        let status = restore_status(&world);
        assert!(status["previousHistory"].is_string(), "{status}");
        assert_eq!(pvc_retirement_reason(&world, "db-0"), "Restore");
    }
}

#[test]
fn the_warnings_of_a_restore_are_reported() {
    let warn =
        Action::ChangeWorld(|world| world.archive.warnings.push("it has later writes".into()));
    let scenario = vec![
        warn.then_continue(),
        REQUEST_RESTORE.then_wait_for(RESTORE_COMPLETED),
        WAIT_UNTIL_SETTLED,
    ];
    let world = world_after(&scenario_with_backups(
        backup_spec_with_replicas(1),
        scenario,
    ));
    let message = string_of(&restore_status(&world)["message"]);
    assert!(
        message.ends_with("Warning: it has later writes"),
        "{message}"
    );
    assert_eq!(
        event_notes(&world, "RestoreInexact"),
        ["it has later writes"]
    );
}

#[test]
fn second_concurrent_restore_fails() {
    let request_first_restore = Action::ChangeWorld(|world| {
        create_backup_or_restore(world, "etcdrestores", "first", json!({ "to": {} }))
    });
    let world = world_after(&scenario_with_backups(
        backup_spec_with_replicas(1),
        vec![
            request_first_restore.then_continue(),
            REQUEST_RESTORE.then_wait_for(RESTORE_FAILED),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ],
    ));
    assert_eq!(
        restore_status(&world)["message"],
        "the EtcdRestore first is in progress"
    );
    assert_eq!(world.archive.restores, 1);
}

#[test]
fn restore_without_quorum_keeps_old_volumes() {
    let wipe_two_disks: fn(&mut World) = |world| {
        world.wipe_disk("db-1");
        world.wipe_disk("db-2");
    };
    let scenario = scenario_with_backups(
        backup_spec_with_replicas(3),
        vec![
            Action::ChangeWorld(wipe_two_disks).then_continue(),
            Action::DeleteAllPods.then_wait_for(Expect::Stalled("QuorumLost")),
            REQUEST_RESTORE.then_wait_for(RESTORE_COMPLETED),
            WAIT_UNTIL_SETTLED,
        ],
    );
    assert_survives_faults(
        "restore without a quorum",
        &scenario,
        FaultPoints::sampled_after_steps(3),
    );
    // The old PVC still exists, marked like those that a quorum recovery discards.
    assert_eq!(
        pvc_retirement_reason(&world_after(&scenario), "db-0"),
        "Recover"
    );
}

#[test]
fn restore_waits_for_partitioned_quorum() {
    let waits_for_old_members = Expect::Predicate(|world| {
        string_of(&restore_status(world)["message"]).contains("may still run")
    });
    world_after(&scenario_with_backups(
        backup_spec_with_replicas(3),
        vec![
            Action::ChangeWorld(|world| world.partition_node_of("db-1-0")).then_continue(),
            Action::ChangeWorld(|world| world.partition_node_of("db-2-0")).then_continue(),
            REQUEST_RESTORE.then_wait_for(waits_for_old_members),
            Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_wait_for(waits_for_old_members),
            // Once one partitioned member is known to be down, the other cannot form a quorum.
            Action::ChangeWorld(|world| world.put_node_out_of_service("db-1-0"))
                .then_wait_for(RESTORE_COMPLETED),
            Action::ChangeWorld(World::restore_nodes).then_wait_for(Expect::Ready),
        ],
    ));
}

#[test]
fn bootstrap_from_backup_never_starts_empty() {
    let mut spec = spec_with_replicas(3);
    spec.tls.enabled = Some(true);
    let source = json!({ "volume": { "claimName": "old-backup" }, "to": { "time": TOO_EARLY } });
    spec.bootstrap = from_value(json!({ "restore": source })).unwrap();
    let remove_target_time: SpecEdit = |spec| {
        let bootstrap = spec.bootstrap.as_mut().unwrap();
        bootstrap.restore.as_mut().unwrap().to.time = None;
    };

    // The archive does not cover the target time. The cluster stalls instead of starting empty, until that is
    // corrected.
    let scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Stalled("RestoreFailed")),
        Action::ReconcileTimes(PASSES_TO_STAY_STABLE)
            .then_wait_for(Expect::Stalled("RestoreFailed")),
        Action::EditSpec(remove_target_time).then_wait_for(Expect::Ready),
        Action::WipeStatus.then_wait_for(Expect::Ready),
        // `bootstraps` counts only clusters that started empty.
        Action::ReconcileTimes(1).then_wait_for(Expect::Predicate(|world| {
            world.bootstraps.is_empty() && world.archive.restores == 1
        })),
    ];
    assert_survives_faults(
        "bootstrap from a backup",
        &scenario,
        FaultPoints::sampled_after_steps(0),
    );
    assert_eq!(
        world_after(&scenario)
            .store
            .list_objects("networkpolicies")
            .len(),
        1
    );
}

/// Leaves a backup in the archive before the cluster is created, as after the loss of a namespace.
pub const PUT_BACKUP_IN_ARCHIVE: ScenarioStep =
    Action::ChangeWorld(|world| world.archive.bases.push(BaseInfo::default()))
        .then_wait_for(Expect::NoCluster);
const STALLED_BY_EXISTING_BACKUP: Expect = Expect::Stalled("ArchiveHasBackup");

pub fn set_existing_backup_policy(spec: &mut EtcdClusterSpec, policy: ExistingBackupPolicy) {
    spec.bootstrap.get_or_insert_default().on_existing_backup = Some(policy);
}

/// How many clusters started empty, and how many from a backup.
#[derive(Debug, PartialEq)]
struct StartCounts {
    empty: usize,
    restored: usize,
}

const STARTED_EMPTY: StartCounts = StartCounts {
    empty: 1,
    restored: 0,
};
const STARTED_FROM_BACKUP: StartCounts = StartCounts {
    empty: 0,
    restored: 1,
};

fn count_cluster_starts(scenario: &Scenario) -> StartCounts {
    let world = world_after(scenario);
    StartCounts {
        empty: world.bootstraps.len(),
        restored: world.archive.restores,
    }
}

/// The notes of the events with this reason.
pub fn event_notes(world: &World, reason: &str) -> Vec<String> {
    let events = world.store.list_objects("events");
    events
        .iter()
        .filter(|event| event["reason"] == reason)
        .map(|event| string_of(&event["note"]))
        .collect()
}

#[test]
fn existing_archive_blocks_empty_bootstrap() {
    let stalled_scenario = vec![
        PUT_BACKUP_IN_ARCHIVE,
        Action::CreateCluster(backup_spec_with_replicas(1))
            .then_wait_for(STALLED_BY_EXISTING_BACKUP),
        Action::WipeStatus.then_wait_for(STALLED_BY_EXISTING_BACKUP),
    ];
    assert_survives_faults(
        "existing archive",
        &stalled_scenario,
        FaultPoints::sampled_after_steps(1),
    );

    // The operator checks the archive again every two minutes (24 passes). The condition must not flap meanwhile.
    let stalled_since = |world: &World| world.condition(STALLED).last_transition_time;
    let world_later = world_after(
        &[
            stalled_scenario.clone(),
            vec![Action::ReconcileTimes(70).then_wait_for(STALLED_BY_EXISTING_BACKUP)],
        ]
        .concat(),
    );
    assert_eq!(
        stalled_since(&world_later),
        stalled_since(&world_after(&stalled_scenario))
    );
    assert!(
        world_later.store.list_objects("statefulsets").is_empty()
            && world_later.store.list_objects("deployments").is_empty()
    );
    assert!(
        world_later
            .condition(STALLED)
            .message
            .contains("onExistingBackup")
    );

    // Each of these decisions of a user ends the stall.
    let use_backup =
        Action::EditSpec(|spec| set_existing_backup_policy(spec, ExistingBackupPolicy::Restore));
    let ignore_backup =
        Action::EditSpec(|spec| set_existing_backup_policy(spec, ExistingBackupPolicy::Ignore));
    let clear_archive = Action::ChangeWorld(|world| world.archive.bases.clear());
    for (decision, expected) in [
        (use_backup, STARTED_FROM_BACKUP),
        (ignore_backup, STARTED_EMPTY),
        (clear_archive, STARTED_EMPTY),
    ] {
        let scenario = [
            stalled_scenario.clone(),
            vec![
                decision.then_wait_for(BACKUP_IS_HEALTHY),
                WAIT_UNTIL_SETTLED,
            ],
        ]
        .concat();
        assert_eq!(count_cluster_starts(&scenario), expected, "{scenario:?}");
    }
}

#[test]
fn restore_policy_restores_only_existing_backups() {
    let mut spec = backup_spec_with_replicas(1);
    set_existing_backup_policy(&mut spec, ExistingBackupPolicy::Restore);
    let without_archive = scenario_with_backups(spec, Vec::new());
    assert_eq!(count_cluster_starts(&without_archive), STARTED_EMPTY);
    let with_archive = [vec![PUT_BACKUP_IN_ARCHIVE], without_archive].concat();
    assert_eq!(count_cluster_starts(&with_archive), STARTED_FROM_BACKUP);
    assert_survives_faults(
        "restore if there is a backup",
        &with_archive,
        FaultPoints::sampled_after_steps(1),
    );

    // Losing all pods at any stage of the restore never leads to an empty cluster.
    for delay_in_passes in sample_delays((1..30).step_by(2)) {
        let mut scenario = with_archive.clone();
        // Do not wait for the end of the creation, which is step 1, and insert the disruption after it.
        let (_, expected_after_creation) = &mut scenario[1];
        *expected_after_creation = Expect::AnyState;
        let lose_pods = [
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::DeleteAllPods.then_wait_for(BACKUP_IS_HEALTHY),
        ];
        scenario.splice(2..2, lose_pods);
        assert_eq!(
            count_cluster_starts(&scenario),
            STARTED_FROM_BACKUP,
            "{delay_in_passes}"
        );
    }
}

#[test]
fn unreadable_archive_blocks_bootstrap() {
    let mut spec = backup_spec_with_replicas(1);
    set_existing_backup_policy(&mut spec, ExistingBackupPolicy::Restore);
    let unreadable = Expect::Stalled("ArchiveUnreadable");
    let scenario = vec![
        PUT_BACKUP_IN_ARCHIVE,
        Action::ChangeWorld(|world| world.archive.is_unreadable = true)
            .then_wait_for(Expect::NoCluster),
        Action::CreateCluster(spec).then_wait_for(unreadable),
        Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(unreadable),
        Action::ChangeWorld(|world| world.archive.is_unreadable = false)
            .then_wait_for(BACKUP_IS_HEALTHY),
        WAIT_UNTIL_SETTLED,
    ];
    assert_eq!(count_cluster_starts(&scenario), STARTED_FROM_BACKUP);
}

/// A cluster was bootstrapped from another cluster's archive, which its spec still names. If the cluster is recreated,
/// it must be restored from its own, newer backups.
#[test]
fn copied_cluster_prefers_its_own_backups() {
    let create_restoring_from = |pvc: &str| {
        let mut spec = backup_spec_with_replicas(1);
        let source = json!({ "volume": { "claimName": pvc } });
        spec.bootstrap = from_value(json!({ "restore": source })).unwrap();
        Action::CreateCluster(spec)
    };
    let use_backup =
        Action::EditSpec(|spec| set_existing_backup_policy(spec, ExistingBackupPolicy::Restore));
    let restore_pod_exists =
        Expect::Predicate(|world| object_or_null(world, "pods", "db-0-restore").is_object());
    let recreate_copied_cluster = vec![
        PUT_BACKUP_IN_ARCHIVE,
        create_restoring_from("original").then_wait_for(STALLED_BY_EXISTING_BACKUP),
        use_backup.then_wait_for(restore_pod_exists),
    ];
    let pod = object_or_null(
        &run_scenario(&recreate_copied_cluster).world.lock(),
        "pods",
        "db-0-restore",
    )
    .to_string();
    assert!(
        pod.contains(r#""claimName":"db-backup""#) && !pod.contains("original"),
        "{pod}"
    );

    // If the spec names the cluster's own archive, no decision of a user is needed.
    let from_own_archive = vec![
        PUT_BACKUP_IN_ARCHIVE,
        create_restoring_from("db-backup").then_wait_for(BACKUP_IS_HEALTHY),
        WAIT_UNTIL_SETTLED,
    ];
    assert_eq!(count_cluster_starts(&from_own_archive), STARTED_FROM_BACKUP);
}

#[test]
fn lost_archive_and_gaps_are_reported_once() {
    let add_gap: fn(&mut World) = |world| {
        let from = world.now().as_millisecond();
        let cause = "an object is lost".to_owned();
        world.archive.gaps.insert(
            0,
            Gap {
                from,
                to: from + 1500,
                cause,
            },
        );
    };
    let lose_archive: fn(&mut World) = |world| {
        world.archive.bases.clear();
        world.archive.is_lost = true;
    };

    let world = world_after(&scenario_with_backups(
        backup_spec_with_replicas(1),
        vec![
            Action::ChangeWorld(add_gap).then_continue(),
            WAIT_UNTIL_SETTLED,
            Action::ChangeWorld(add_gap).then_continue(),
            WAIT_UNTIL_SETTLED,
            Action::ChangeWorld(lose_archive).then_wait_for(Expect::Predicate(|world| {
                backup_condition_has_reason(world, "ArchiveLost")
            })),
            WAIT_UNTIL_SETTLED,
        ],
    ));

    // The status shows that nothing can be restored, and still lists both gaps.
    let backup = world
        .cluster(CLUSTER_NAME)
        .unwrap()
        .status
        .unwrap()
        .backup
        .unwrap();
    assert_eq!(
        (backup.recoverable_from, backup.recoverable_to),
        (None, None)
    );
    assert_eq!((backup.last_base, backup.gaps.len()), (None, 2));

    // Each gap has an event of its own. A gap starts on a whole second and lasts 1.5 seconds, so it ends at ".5Z".
    let gaps = event_notes(&world, "BackupGap");
    let names_one_gap = |note: &String| note.matches(".5Z (an object is lost)").count() == 1;
    assert!(
        gaps.len() == 2 && gaps.iter().all(names_one_gap),
        "{gaps:?}"
    );
    assert_eq!(
        event_notes(&world, "BackupUnhealthy"),
        ["ArchiveLost: it fails"]
    );
}

#[test]
fn backup_pods_get_former_keys_and_proxy() {
    let mut spec = spec_with_replicas(1);
    let proxy = json!({ "url": "http://proxy.example:3128", "noProxy": ["10.0.0.0/8"] });
    spec.backup = from_value(json!({
        "s3": { "bucket": "b", "serviceAccountName": "a", "proxy": proxy },
        "formerEncryptionKeySecretRefs": [{ "name": "first" }, { "name": "second" }],
        "allowUnencrypted": true,
    }))
    .unwrap();

    let create_keys: fn(&mut World) = |world| {
        for name in ["first", "second"] {
            let secret = json!({ "metadata": { "name": name }, "data": { "key": "YQ==" } });
            world.store.create("secrets", NAMESPACE, secret);
        }
    };
    let scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Predicate(|world| {
            backup_condition_has_reason(world, "SecretMissing")
        })),
        Action::ChangeWorld(create_keys).then_wait_for(BACKUP_IS_HEALTHY),
        WAIT_UNTIL_SETTLED,
        REQUEST_RESTORE.then_wait_for(RESTORE_COMPLETED),
    ];

    // Check every backup pod that existed at any time of the scenario.
    let mut commands = std::collections::BTreeSet::new();
    for checkpoint in try_run_scenario(&scenario).unwrap() {
        for pod in checkpoint.world.store.list_objects("pods") {
            // The pod that only asks for a node opens no archive.
            if !is_backup_pod(&pod) || pod["spec"]["containers"][0]["args"][0] == "--version" {
                continue;
            }
            let manifest = pod.to_string();
            // The arguments begin with `backup <command>`.
            let command = string_of(&pod["spec"]["containers"][0]["args"][1]);

            for expected_fragment in [
                "--former-encryption-key-file=/former-key-1/key",
                r#""secretName":"second""#,
                r#"{"name":"HTTPS_PROXY","value":"http://proxy.example:3128"}"#,
                r#"{"name":"NO_PROXY","value":".svc,.svc.cluster.local,10.0.0.0/8"}"#,
            ] {
                assert!(
                    manifest.contains(expected_fragment),
                    "{expected_fragment}: {manifest}"
                );
            }
            let is_writer = command == "run" || command == "now";
            assert_eq!(
                manifest.contains("--allow-unencrypted"),
                is_writer,
                "{manifest}"
            );
            let policy = object_or_null(&checkpoint.world, "networkpolicies", "db-backup");
            assert!(policy.to_string().contains(r#""port":3128"#), "{policy}");
            commands.insert(command);
        }
    }
    assert_eq!(Vec::from_iter(commands), ["list", "now", "restore", "run"]);
}

#[test]
fn each_cloud_gets_its_identity_and_no_other() {
    const AMBIENT: &str = r#"{"name":"CAIRN_AMBIENT_CREDENTIALS","value":"true"}"#;
    const AZURE_LABEL: &str = r#""azure.workload.identity/use":"true""#;
    const NODE_RULE: &str = "169.254.169.252/30";
    let secret = json!({ "name": "cloud" });
    // (spec.backup, what the archiver and its NetworkPolicy have)
    for (backup, expected) in [
        (
            json!({ "s3": { "bucket": "b", "serviceAccountName": "a" } }),
            &[NODE_RULE][..],
        ),
        (
            json!({ "s3": { "bucket": "b", "ambientCredentials": true } }),
            &[AMBIENT, NODE_RULE],
        ),
        (
            json!({ "gcs": { "bucket": "b", "serviceAccountName": "a" } }),
            &["--archive=gs://b/", AMBIENT, NODE_RULE],
        ),
        (
            json!({ "gcs": { "bucket": "b", "serviceAccountName": "a", "credentialsSecretRef": secret } }),
            &["/store-credentials/key.json"],
        ),
        (
            json!({ "azure": { "account": "x", "container": "c", "serviceAccountName": "a" } }),
            &["--archive=az://c/", AZURE_LABEL],
        ),
        (
            json!({ "azure": { "account": "x", "container": "c", "ambientCredentials": true } }),
            &[AMBIENT, NODE_RULE],
        ),
        (
            json!({ "azure": { "account": "x", "container": "c", "credentialsSecretRef": secret } }),
            &[r#""key":"AZURE_STORAGE_KEY""#],
        ),
    ] {
        let mut spec = spec_with_replicas(1);
        spec.backup = from_value(backup.clone()).unwrap();
        spec.network_policy.enabled = true;
        let create_secret: fn(&mut World) = |world| {
            let data = json!({ "key.json": "YQ==", "AZURE_STORAGE_SAS_TOKEN": "YQ==" });
            let secret = json!({ "metadata": { "name": "cloud" }, "data": data });
            world.store.create("secrets", NAMESPACE, secret);
        };
        let world = world_after(&vec![
            Action::CreateCluster(spec).then_continue(),
            Action::ChangeWorld(create_secret).then_wait_for(BACKUP_IS_HEALTHY),
            WAIT_UNTIL_SETTLED,
        ]);

        let objects =
            ["deployments", "networkpolicies"].map(|plural| world.store.list_objects(plural));
        let objects = json!(objects).to_string();
        for fragment in expected.iter().chain(&[AMBIENT, AZURE_LABEL, NODE_RULE]) {
            assert_eq!(
                objects.contains(fragment),
                expected.contains(fragment),
                "{backup}: {fragment}"
            );
        }
    }
}

#[test]
fn etcdbackups_mirror_bases_in_archive() {
    let world = world_after(&scenario_with_backups(
        backup_spec_with_replicas(1),
        vec![
            REQUEST_BACKUP.then_wait_for(Expect::Predicate(|world| {
                manual_backup_phase(world) == "Completed"
            })),
            // A third base backup is added to the first scheduled one and the manual one. Each gets an EtcdBackup.
            Action::ChangeWorld(|world| {
                let is_scheduled = true;
                drop(world.create_base_backup(is_scheduled));
            })
            .then_wait_for(Expect::Predicate(|world| {
                world.store.list_objects("etcdbackups").len() == 3
            })),
            // Only the newest base backup, which is listed first, stays. The manual EtcdBackup is kept, as Expired.
            Action::ChangeWorld(|world| world.archive.bases.truncate(1)).then_wait_for(
                Expect::Predicate(|world| manual_backup_phase(world) == "Expired"),
            ),
        ],
    ));
    let objects = world.store.list_objects("etcdbackups");
    assert_eq!(objects.len(), 2);
    assert_eq!(objects[0]["status"]["base"], world.archive.bases[0].name);
}

#[test]
fn failing_backups_block_no_repair() {
    let encrypt: SpecEdit = |spec| {
        spec.backup.as_mut().unwrap().encryption_key_secret_ref =
            from_value(json!({ "name": "key" })).unwrap()
    };
    let add_key_and_refuse_deployments: fn(&mut World) = |world| {
        world.refusal_predicate = Some(|resource, _| resource == "deployments");
        world.store.create(
            "secrets",
            NAMESPACE,
            json!({ "metadata": { "name": "key" }, "data": { "key": "YQ==" } }),
        );
    };
    let rotate_key: fn(&mut World) = |world| {
        world.store.change("secrets", NAMESPACE, "key", |secret| {
            secret["data"]["key"] = json!("Yg==")
        })
    };

    world_after(&scenario_with_backups(
        backup_spec_with_replicas(3),
        vec![
            // Backups fail in three ways in turn. A member that loses its disk is still replaced.
            Action::ChangeWorld(|world| world.archive.is_full = true).then_wait_for(
                Expect::Predicate(|world| backup_condition_has_reason(world, "StoreFailing")),
            ),
            Action::EditSpec(encrypt).then_wait_for(Expect::Predicate(|world| {
                backup_condition_has_reason(world, "SecretMissing")
            })),
            Action::ChangeWorld(add_key_and_refuse_deployments).then_wait_for(Expect::Predicate(
                |world| backup_condition_has_reason(world, "RequestRefused"),
            )),
            Action::WipeDisk("db-1").then_wait_for(Expect::Ready),
            // Backups recover when the failures end.
            Action::ChangeWorld(|world| {
                world.refusal_predicate = None;
                world.archive.is_full = false;
            })
            .then_wait_for(BACKUP_IS_HEALTHY),
            // A new key restarts the archiver: `g3` is the pod of the third generation of its Deployment.
            Action::ChangeWorld(rotate_key).then_wait_for(Expect::Predicate(|world| {
                object_or_null(world, "pods", "db-backup-g3").is_object()
            })),
            Action::EditSpec(|spec| spec.hibernated = true).then_wait_for(Expect::Hibernated),
            Action::EditSpec(|spec| spec.hibernated = false).then_wait_for(BACKUP_IS_HEALTHY),
        ],
    ));
}

#[test]
fn ca_rotation_renews_archiver_certificate() {
    let mut spec = backup_spec_with_replicas(1);
    spec.tls.enabled = Some(true);
    spec.tls.client.bundle_grace = "1m".into();
    let archiver_certificate_after = |steps| {
        let world = world_after(&scenario_with_backups(spec.clone(), steps));
        object_or_null(&world, "secrets", "db-backup-tls")["data"].clone()
    };
    let rotate_ca = vec![
        Action::AnnotateRotateCa("any-token").then_continue(),
        Action::ReconcileTimes(PASSES_TO_REPLACE_EACH_CA).then_wait_for(BACKUP_IS_HEALTHY),
    ];
    assert_ne!(
        archiver_certificate_after(Vec::new()),
        archiver_certificate_after(rotate_ca)
    );
}

#[test]
fn an_upgrade_waits_for_its_backup() {
    let mut spec = backup_spec_with_replicas(3);
    spec.backup.as_mut().unwrap().before_upgrade = true;
    // The archive is full, so the backup before the upgrade fails and the upgrade waits.
    let blocked_upgrade = scenario_with_backups(
        spec,
        vec![
            Action::ChangeWorld(|world| world.archive.is_full = true).then_continue(),
            Action::EditSpec(|spec| spec.version = Some("0.2.0".into())).then_continue(),
            Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_wait_for(Expect::Predicate(
                |world| {
                    world
                        .condition(MEMBERS_UPDATED)
                        .message
                        .contains("which failed")
                },
            )),
        ],
    );

    // A user makes room and deletes the failed EtcdBackup, so that the operator creates it again.
    let retry: fn(&mut World) = |world| {
        world.archive.is_full = false;
        world.store.remove("etcdbackups", "db-before-upgrade-2");
    };
    let running_version = |world: &World| {
        let status = world.cluster(CLUSTER_NAME).unwrap().status.unwrap();
        status.version.unwrap()
    };

    let world_while_blocked = world_after(&blocked_upgrade);
    assert_eq!(running_version(&world_while_blocked), "0.1.0");
    assert_eq!(world_while_blocked.archive.bases.len(), 1);

    // One that a tool has restored is of an earlier upgrade.
    let mark_as_copy: fn(&mut World) = |world| {
        world.archive.is_full = false;
        world
            .store
            .change("etcdbackups", NAMESPACE, "db-before-upgrade-2", |backup| {
                backup["metadata"]["labels"]["velero.io/restore-name"] = json!("monday")
            });
    };
    for change in [retry, mark_as_copy] {
        let step = Action::ChangeWorld(change).then_wait_for(Expect::Ready);
        let upgraded = world_after(&[blocked_upgrade.clone(), vec![step]].concat());
        assert_eq!(running_version(&upgraded), "0.2.0");
        assert_eq!(upgraded.archive.bases.len(), 2);
    }

    let neglect = vec![
        Action::ChangeWorld(|world| world.skip_days(1))
            .then_wait_for(Expect::Stalled("AwaitingBackup")),
        Action::ChangeWorld(retry).then_wait_for(Expect::Ready),
    ];
    run_scenario(&[blocked_upgrade, neglect].concat());
}

#[test]
fn volumes_go_only_after_the_final_base() {
    let mut spec = backup_spec_with_replicas(1);
    spec.backup.as_mut().unwrap().before_deletion = true;
    spec.storage.retain.on_delete = RetainPolicy::Delete;
    let delete = Action::ChangeWorld(|world| {
        let now = json!(world.store.now);
        world.edit_cluster(|cluster| cluster["metadata"]["deletionTimestamp"] = now);
    });
    let fill_store = Action::ChangeWorld(|world| world.archive.is_full = true).then_continue();
    let refuse_pods = Action::ChangeWorld(|world| {
        world.refusal_predicate = Some(|resource, _| resource == "pods")
    });
    let stalled = delete
        .clone()
        .then_wait_for(Expect::Stalled("FinalBaseFailed"));
    let skip = Action::EditSpec(|spec| spec.backup.as_mut().unwrap().before_deletion = false);
    let wait = Action::ReconcileTimes(1);
    let in_foreground = Action::ChangeWorld(|world| {
        // The garbage collector removes all that the cluster owns, while its finalizer waits.
        let uid = object_or_null(world, "etcdclusters", CLUSTER_NAME)["metadata"]["uid"].clone();
        world
            .store
            .objects
            .retain(|_, object| object["metadata"]["ownerReferences"][0]["uid"] != uid);
        world.delete_all_pods();
        let now = json!(world.store.now);
        world.edit_cluster(|cluster| cluster["metadata"]["deletionTimestamp"] = now);
    });

    // Each case: the steps before, the action that ends the cluster, whether a last base is taken, and whether the PVC stays.
    let cases = [
        (vec![], delete.clone(), true, false),
        (
            vec![fill_store.clone(), stalled.clone()],
            Action::ChangeWorld(|world| world.archive.is_full = false),
            true,
            false,
        ),
        (
            vec![fill_store.clone(), stalled.clone()],
            wait.clone(),
            false,
            true,
        ),
        (vec![fill_store, stalled.clone()], skip, false, false),
        (
            vec![refuse_pods.then_continue(), stalled],
            wait,
            false,
            true,
        ),
        (
            vec![Action::EditSpec(|spec| spec.hibernated = true).then_wait_for(Expect::Hibernated)],
            delete.clone(),
            false,
            true,
        ),
        (vec![], in_foreground, false, true),
        (
            vec![
                Action::EditSpec(|spec| spec.backup.as_mut().unwrap().before_deletion = false)
                    .then_wait_for(Expect::Ready),
                Action::EditSpec(|spec| {
                    spec.paused = true;
                    spec.backup.as_mut().unwrap().before_deletion = true;
                })
                .then_continue(),
                Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_continue(),
            ],
            delete,
            true,
            false,
        ),
    ];
    for (case, (mut steps, end, has_base, does_stay)) in cases.into_iter().enumerate() {
        steps.push(end.then_wait_for(Expect::NoCluster));
        let mut world = world_after(&scenario_with_backups(spec.clone(), steps));
        world.tick();
        assert_eq!(
            world.archive.bases.len(),
            1 + usize::from(has_base),
            "case {case}"
        );
        assert_eq!(world.store.pvc("db-0").is_some(), does_stay, "case {case}");
        assert_eq!(
            event_notes(&world, "FinalBaseSkipped").len(),
            usize::from(does_stay),
            "case {case}"
        );
        assert!(world.store.pvc("db-backup").is_some());
    }
}

#[test]
fn cluster_that_is_rebuilt_from_its_archive_repeats_no_restore() {
    let mut spec = backup_spec_with_replicas(1);
    set_existing_backup_policy(&mut spec, ExistingBackupPolicy::Restore);
    let wait = Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue();
    let sync = Action::ChangeWorld(|world| {
        REQUEST_RESTORE.apply_to(world);
        world
            .store
            .change("etcdrestores", NAMESPACE, "undo", |request| {
                request["metadata"]["labels"] =
                    json!({ "kustomize.toolkit.fluxcd.io/name": "prod" });
            });
    });
    let scenario = vec![
        PUT_BACKUP_IN_ARCHIVE,
        Action::CreateCluster(spec).then_continue(),
        REQUEST_RESTORE.then_wait_for(RESTORE_FAILED),
        wait,
        sync.then_wait_for(RESTORE_FAILED),
        REQUEST_RESTORE.then_wait_for(RESTORE_COMPLETED),
        WAIT_UNTIL_SETTLED,
    ];
    assert_eq!(count_cluster_starts(&scenario).restored, 2);
}

#[test]
fn archiver_restarts_for_new_ca_and_for_its_certificate() {
    let mut spec = backup_spec_with_replicas(1);
    spec.tls.enabled = Some(true);
    spec.tls.client.bundle_grace = "0s".into();
    let generation_after = |steps: Scenario| {
        let world = world_after(&scenario_with_backups(spec.clone(), steps));
        object_or_null(&world, "deployments", "db-backup")["metadata"]["generation"]
            .as_i64()
            .unwrap()
    };
    let rotation = vec![
        Action::AnnotateRotateCa("1").then_continue(),
        Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(BACKUP_IS_HEALTHY),
    ];
    assert_eq!(generation_after(rotation), generation_after(vec![]) + 2);
}

#[test]
fn annotation_without_effect_causes_one_event() {
    let steps = vec![
        Action::SetAnnotation("cairn.dev/take-archiv", "1").then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Ready),
    ];
    let world = world_after(&scenario_with_backups(backup_spec_with_replicas(1), steps));
    let notes = event_notes(&world, "NoEffect");
    assert!(
        matches!(&notes[..], [note] if note.contains("cairn.dev/take-archiv ")),
        "{notes:?}"
    );
}
