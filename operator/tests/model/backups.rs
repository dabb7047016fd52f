//! Backups and restores. `world/backups.rs` checks at each tick that clients never reach two clusters.

use contract::backup::{BaseInfo, Gap};
use crds::{
    EtcdClusterSpec,
    backup::ExistingBackupPolicy,
    status::condition::{BACKUP_HEALTHY, MEMBERS_UPDATED, STALLED},
};
use planner::{
    names::{RESTORE, RETIRED_BY},
    plan::plan,
};
use serde_json::{Value, from_value, json};

use crate::model::{
    CLUSTER_NAME,
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, Scenario, ScenarioStep, SpecEdit, cluster_spec},
    simulation::{play_to_end, try_play},
    world::{
        NAMESPACE, World,
        backups::{TOO_EARLY, is_backup_pod},
        string_of,
    },
};

const BACKUP_IS_HEALTHY: Expect = Expect::Until(|world| has_backup_reason(world, "Archiving"));
pub const RESTORE_COMPLETED: Expect =
    Expect::Until(|world| restore_status(world)["phase"] == "Completed");
const RESTORE_FAILED: Expect = Expect::Until(|world| restore_status(world)["phase"] == "Failed");
pub const REQUEST_RESTORE: Action =
    Action::Mutate(|world| request_restore(world, json!({ "to": { "revision": 7 } })));
const REQUEST_BACKUP: Action =
    Action::Mutate(|world| create_request(world, "etcdbackups", "manual", json!({})));
const SETTLE: ScenarioStep = (Action::Reconcile(10), Expect::Ready);

pub fn spec_with_backups(replicas: i32) -> Box<EtcdClusterSpec> {
    let mut spec = cluster_spec(replicas);
    spec.backup =
        from_value(json!({ "volume": { "size": "8Gi", "storageClassName": "elastic" } })).unwrap();
    spec
}

/// A cluster with healthy backups, and then `more`, from step 2 on.
pub fn after_first_backup(spec: Box<EtcdClusterSpec>, steps: Scenario) -> Scenario {
    [
        vec![(Action::CreateCluster(spec), BACKUP_IS_HEALTHY), SETTLE],
        steps,
    ]
    .concat()
}

fn object_or_null(world: &World, plural: &str, name: &str) -> Value {
    world
        .store
        .get(plural, NAMESPACE, name)
        .map_or(Value::Null, |object| object.as_ref().clone())
}

fn has_backup_reason(world: &World, reason: &str) -> bool {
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

fn create_request(world: &mut World, plural: &str, name: &str, mut spec: Value) {
    spec["cluster"] = json!(CLUSTER_NAME);
    world.store.create(
        plural,
        NAMESPACE,
        json!({ "metadata": { "name": name }, "spec": spec }),
    );
}

fn request_restore(world: &mut World, spec: Value) {
    world.store.remove("etcdrestores", "undo");
    create_request(world, "etcdrestores", "undo", spec);
}

fn restore_status(world: &World) -> Value {
    object_or_null(world, "etcdrestores", "undo")["status"].clone()
}

fn backup_phase(world: &World) -> Value {
    object_or_null(world, "etcdbackups", "manual")["status"]["phase"].clone()
}

fn retired_by(world: &World, pvc: &str) -> Value {
    object_or_null(world, "persistentvolumeclaims", pvc)["metadata"]["annotations"][RETIRED_BY]
        .clone()
}

/// Returns the world at the end of a scenario, and checks that no restore annotation is left.
fn final_world(scenario: &Scenario) -> World {
    let world = play_to_end(scenario).world.lock().clone();
    for pvc in world.store.all("persistentvolumeclaims") {
        assert!(pvc["metadata"]["annotations"][RESTORE].is_null(), "{pvc}");
    }
    world
}

/// Uses every kind of request that backups need.
pub fn backup_lifecycle() -> Scenario {
    let mut spec = spec_with_backups(1);
    spec.tls.enabled = Some(true);
    let change: SpecEdit = |spec| {
        let backup = spec.backup.as_mut().unwrap();
        (backup.keep.daily, backup.before_deletion) = (Some(7), true);
        backup.volume.as_mut().unwrap().size = from_value(json!("16Gi")).unwrap();
    };
    after_first_backup(
        spec,
        vec![
            (Action::EditSpec(change), Expect::Ready),
            (
                REQUEST_BACKUP,
                Expect::Until(|world| backup_phase(world) == "Completed"),
            ),
            (
                Action::Mutate(|world| request_restore(world, json!({ "backup": "manual" }))),
                RESTORE_COMPLETED,
            ),
            (Action::Reconcile(10), BACKUP_IS_HEALTHY),
            (Action::EditSpec(|spec| spec.backup = None), Expect::Ready),
        ],
    )
}

#[test]
fn removing_backups_keeps_only_the_archive() {
    play_with_faults("backups", &backup_lifecycle(), Faults::sparse_from_step(0));
    let world = final_world(&backup_lifecycle());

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

    let archive = object_or_null(&world, "persistentvolumeclaims", "db-backup");
    assert_eq!(archive["spec"]["resources"]["requests"]["storage"], "16Gi");
    assert!(archive["metadata"]["ownerReferences"].is_null());
    assert_eq!(world.store.all("pods").len(), 1);
}

#[test]
fn a_cluster_is_restored_in_place() {
    let restored_once = Expect::Until(|world| world.archive.restores == 1);
    let scenario = after_first_backup(
        spec_with_backups(3),
        vec![
            (REQUEST_RESTORE, RESTORE_COMPLETED),
            SETTLE,
            (Action::WipeStatus, Expect::Ready),
            (Action::Reconcile(1), restored_once),
        ],
    );
    play_with_faults("restore", &scenario, Faults::from_step(2));

    let world = final_world(&scenario);
    assert_eq!(retired_by(&world, "db-0"), "Restore");
    let status = restore_status(&world);
    assert!(
        status["member"] == "db-3" && status["previousHistory"].is_string(),
        "{status}"
    );

    let expire_old_volumes = (
        Action::EditSpec(|spec| spec.storage.retain.on_replace = "0s".into()),
        Expect::Ready,
    );
    let world = final_world(&[scenario, vec![expire_old_volumes, SETTLE]].concat());
    assert_eq!(world.store.all("persistentvolumeclaims").len(), 4);
}

#[test]
fn disrupted_restore_leaves_one_cluster() {
    let cancel = Action::Mutate(|world| world.store.remove("etcdrestores", "undo"));
    let mut restores_after_cancel = std::collections::BTreeSet::new();
    for passes in sample_of(1..56) {
        let restores_after = |event: &Action| {
            let scenario = vec![
                (REQUEST_RESTORE, Expect::Anything),
                (Action::Reconcile(passes), Expect::Anything),
                (event.clone(), Expect::Anything),
                (Action::Reconcile(90), Expect::Ready),
            ];
            final_world(&after_first_backup(spec_with_backups(3), scenario))
                .archive
                .restores
        };
        assert_eq!(restores_after(&Action::WipeStatus), 1, "{passes}");
        assert!(restores_after(&Action::DeleteAllPods) <= 1, "{passes}");
        restores_after_cancel.insert(restores_after(&cancel));
    }
    // An early cancellation prevents the restore, and a late one does not.
    assert_eq!(restores_after_cancel, [0, 1].into());
}

#[test]
fn impossible_restore_stops_no_member() {
    // Each case: a request for a restore, and a part of the message with which it fails.
    type Case = (fn(&mut World), &'static str);
    let cases: [Case; 5] = [
        (
            |world| request_restore(world, json!({ "to": { "time": TOO_EARLY } })),
            "does not have this moment",
        ),
        (
            |world| request_restore(world, json!({ "backup": "typo" })),
            "no completed EtcdBackup typo",
        ),
        (
            |world| {
                world.archive.is_full = true;
                request_restore(world, json!({ "to": {} }));
            },
            "skipSafetyBackup",
        ),
        (
            |world| {
                world.refuses_request = Some(|resource, _| resource == "pods");
                request_restore(world, json!({ "to": {} }));
            },
            "exceeded quota",
        ),
        (
            |world| {
                request_restore(world, json!({ "to": {} }));
                // More than an hour passes.
                world.tick += 1000;
            },
            "within an hour",
        ),
    ];

    let before = final_world(&after_first_backup(spec_with_backups(3), Vec::new()));
    for (request, expected_message) in cases {
        let world = final_world(&after_first_backup(
            spec_with_backups(3),
            vec![(Action::Mutate(request), RESTORE_FAILED), SETTLE],
        ));
        let message = string_of(&restore_status(&world)["message"]);
        assert!(message.contains(expected_message), "{message}");
        assert_eq!(
            world.store.all("statefulsets"),
            before.store.all("statefulsets")
        );
        assert_eq!(world.store.all("pods"), before.store.all("pods"));
    }
}

#[test]
fn failed_restore_restarts_old_members() {
    let request: fn(&mut World) = |world| {
        world.block_pod_start("db-3");
        request_restore(world, json!({ "to": {}, "maxDowntime": "3m" }));
    };
    let scenario = after_first_backup(
        spec_with_backups(3),
        vec![(Action::Mutate(request), RESTORE_FAILED), SETTLE],
    );

    play_with_faults("failed restore", &scenario, Faults::sparse_from_step(2));
    let world = final_world(&scenario);
    assert!(
        string_of(&restore_status(&world)["message"])
            .contains("while starting the restored member")
    );
    assert!(world.archive.restores == 0 && object_or_null(&world, "pods", "db-0-0").is_object());

    assert_eq!(
        final_world(&[scenario, vec![(REQUEST_RESTORE, RESTORE_COMPLETED), SETTLE]].concat())
            .archive
            .restores,
        1
    );
}

#[test]
fn the_warnings_of_a_restore_are_reported() {
    let warn = Action::Mutate(|world| world.archive.warnings.push("it has later writes".into()));
    let scenario = vec![
        (warn, Expect::Anything),
        (REQUEST_RESTORE, RESTORE_COMPLETED),
        SETTLE,
    ];
    let world = final_world(&after_first_backup(spec_with_backups(1), scenario));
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
    let first =
        Action::Mutate(|world| create_request(world, "etcdrestores", "first", json!({ "to": {} })));
    let world = final_world(&after_first_backup(
        spec_with_backups(1),
        vec![
            (first, Expect::Anything),
            (REQUEST_RESTORE, RESTORE_FAILED),
            (Action::Reconcile(60), Expect::Ready),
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
    let scenario = after_first_backup(
        spec_with_backups(3),
        vec![
            (Action::Mutate(wipe_two_disks), Expect::Anything),
            (Action::DeleteAllPods, Expect::Stalled("QuorumLost")),
            (REQUEST_RESTORE, RESTORE_COMPLETED),
            SETTLE,
        ],
    );
    play_with_faults(
        "restore without a quorum",
        &scenario,
        Faults::sparse_from_step(3),
    );
    assert_eq!(retired_by(&final_world(&scenario), "db-0"), "Recover");
}

#[test]
fn restore_waits_for_partitioned_quorum() {
    let waits_for_old_members = Expect::Until(|world| {
        string_of(&restore_status(world)["message"]).contains("may still run")
    });
    final_world(&after_first_backup(
        spec_with_backups(3),
        vec![
            (
                Action::Mutate(|world| world.partition_node_of("db-1-0")),
                Expect::Anything,
            ),
            (
                Action::Mutate(|world| world.partition_node_of("db-2-0")),
                Expect::Anything,
            ),
            (REQUEST_RESTORE, waits_for_old_members),
            (Action::Reconcile(30), waits_for_old_members),
            (
                Action::Mutate(|world| world.put_out_of_service("db-1-0")),
                RESTORE_COMPLETED,
            ),
            (Action::Mutate(World::restore_nodes), Expect::Ready),
        ],
    ));
}

#[test]
fn bootstrap_from_backup_never_starts_empty() {
    let mut spec = cluster_spec(3);
    spec.tls.enabled = Some(true);
    let source = json!({ "volume": { "claimName": "old-backup" }, "to": { "time": TOO_EARLY } });
    spec.bootstrap = from_value(json!({ "restore": source })).unwrap();
    let remove_target_time: SpecEdit = |spec| {
        spec.bootstrap
            .as_mut()
            .unwrap()
            .restore
            .as_mut()
            .unwrap()
            .to
            .time = None
    };

    let scenario = vec![
        (
            Action::CreateCluster(spec),
            Expect::Stalled("RestoreFailed"),
        ),
        (Action::Reconcile(40), Expect::Stalled("RestoreFailed")),
        (Action::EditSpec(remove_target_time), Expect::Ready),
        (Action::WipeStatus, Expect::Ready),
        (
            Action::Reconcile(1),
            Expect::Until(|world| world.bootstraps.is_empty() && world.archive.restores == 1),
        ),
    ];
    play_with_faults(
        "bootstrap from a backup",
        &scenario,
        Faults::sparse_from_step(0),
    );
    assert_eq!(final_world(&scenario).store.all("networkpolicies").len(), 1);
}

/// The archive of a cluster whose namespace was lost.
pub const EXISTING_ARCHIVE: ScenarioStep = (
    Action::Mutate(|world| world.archive.bases.push(BaseInfo::default())),
    Expect::NoCluster,
);
const STALLED_BY_EXISTING_BACKUP: Expect = Expect::Stalled("ArchiveHasBackup");

pub fn set_existing_backup_policy(spec: &mut EtcdClusterSpec, policy: ExistingBackupPolicy) {
    spec.bootstrap.get_or_insert_default().on_existing_backup = Some(policy);
}

/// How many clusters started empty, and how many from a backup.
fn empty_and_restored_starts(scenario: &Scenario) -> (usize, usize) {
    let world = final_world(scenario);
    (world.bootstraps.len(), world.archive.restores)
}

/// The notes of the events with this reason.
pub fn event_notes(world: &World, reason: &str) -> Vec<String> {
    let events = world.store.all("events");
    events
        .iter()
        .filter(|event| event["reason"] == reason)
        .map(|event| string_of(&event["note"]))
        .collect()
}

#[test]
fn existing_archive_blocks_empty_bootstrap() {
    let blocked = vec![
        EXISTING_ARCHIVE,
        (
            Action::CreateCluster(spec_with_backups(1)),
            STALLED_BY_EXISTING_BACKUP,
        ),
        (Action::WipeStatus, STALLED_BY_EXISTING_BACKUP),
    ];
    play_with_faults("existing archive", &blocked, Faults::sparse_from_step(1));

    // The check is repeated, and the refusal stands meanwhile.
    let stalled_since = |world: &World| world.condition(STALLED).last_transition_time;
    let later = final_world(
        &[
            blocked.clone(),
            vec![(Action::Reconcile(70), STALLED_BY_EXISTING_BACKUP)],
        ]
        .concat(),
    );
    assert_eq!(stalled_since(&later), stalled_since(&final_world(&blocked)));
    assert!(
        later.store.all("statefulsets").is_empty() && later.store.all("deployments").is_empty()
    );
    assert!(
        later
            .condition(STALLED)
            .message
            .contains("onExistingBackup")
    );

    let use_backup =
        Action::EditSpec(|spec| set_existing_backup_policy(spec, ExistingBackupPolicy::Restore));
    let ignore_backup =
        Action::EditSpec(|spec| set_existing_backup_policy(spec, ExistingBackupPolicy::Ignore));
    let clear_archive = Action::Mutate(|world| world.archive.bases.clear());
    for (decision, expected) in [
        (use_backup, (0, 1)),
        (ignore_backup, (1, 0)),
        (clear_archive, (1, 0)),
    ] {
        let scenario = [blocked.clone(), vec![(decision, BACKUP_IS_HEALTHY), SETTLE]].concat();
        assert_eq!(
            empty_and_restored_starts(&scenario),
            expected,
            "{scenario:?}"
        );
    }
}

#[test]
fn restore_policy_restores_only_existing_backups() {
    let mut spec = spec_with_backups(1);
    set_existing_backup_policy(&mut spec, ExistingBackupPolicy::Restore);
    let without_archive = after_first_backup(spec, Vec::new());
    assert_eq!(empty_and_restored_starts(&without_archive), (1, 0));
    let with_archive = [vec![EXISTING_ARCHIVE], without_archive].concat();
    assert_eq!(empty_and_restored_starts(&with_archive), (0, 1));
    play_with_faults(
        "restore if there is a backup",
        &with_archive,
        Faults::sparse_from_step(1),
    );

    for passes in sample_of((1..30).step_by(2)) {
        let mut scenario = with_archive.clone();
        scenario[1].1 = Expect::Anything;
        let lose_pods = [
            (Action::Reconcile(passes), Expect::Anything),
            (Action::DeleteAllPods, BACKUP_IS_HEALTHY),
        ];
        scenario.splice(2..2, lose_pods);
        assert_eq!(empty_and_restored_starts(&scenario), (0, 1), "{passes}");
    }
}

#[test]
fn unreadable_archive_blocks_bootstrap() {
    let mut spec = spec_with_backups(1);
    set_existing_backup_policy(&mut spec, ExistingBackupPolicy::Restore);
    let unreadable = Expect::Stalled("ArchiveUnreadable");
    let scenario = vec![
        EXISTING_ARCHIVE,
        (
            Action::Mutate(|world| world.archive.is_unreadable = true),
            Expect::NoCluster,
        ),
        (Action::CreateCluster(spec), unreadable),
        (Action::Reconcile(40), unreadable),
        (
            Action::Mutate(|world| world.archive.is_unreadable = false),
            BACKUP_IS_HEALTHY,
        ),
        SETTLE,
    ];
    assert_eq!(empty_and_restored_starts(&scenario), (0, 1));
}

/// The manifest of a cluster that began as a copy still names the original.
#[test]
fn copied_cluster_prefers_its_own_backups() {
    let with_source = |pvc: &str| {
        let mut spec = spec_with_backups(1);
        let source = json!({ "volume": { "claimName": pvc } });
        spec.bootstrap = from_value(json!({ "restore": source })).unwrap();
        Action::CreateCluster(spec)
    };
    let use_backup =
        Action::EditSpec(|spec| set_existing_backup_policy(spec, ExistingBackupPolicy::Restore));
    let restore_pod_exists =
        Expect::Until(|world| object_or_null(world, "pods", "db-0-restore").is_object());
    let copy = vec![
        EXISTING_ARCHIVE,
        (with_source("original"), STALLED_BY_EXISTING_BACKUP),
        (use_backup, restore_pod_exists),
    ];
    let pod = object_or_null(&play_to_end(&copy).world.lock(), "pods", "db-0-restore").to_string();
    assert!(
        pod.contains(r#""claimName":"db-backup""#) && !pod.contains("original"),
        "{pod}"
    );

    let from_own_archive = vec![
        EXISTING_ARCHIVE,
        (with_source("db-backup"), BACKUP_IS_HEALTHY),
        SETTLE,
    ];
    assert_eq!(empty_and_restored_starts(&from_own_archive), (0, 1));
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

    let world = final_world(&after_first_backup(
        spec_with_backups(1),
        vec![
            (Action::Mutate(add_gap), Expect::Anything),
            SETTLE,
            (Action::Mutate(add_gap), Expect::Anything),
            SETTLE,
            (
                Action::Mutate(lose_archive),
                Expect::Until(|world| has_backup_reason(world, "ArchiveLost")),
            ),
            SETTLE,
        ],
    ));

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
    let mut spec = cluster_spec(1);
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
        (
            Action::CreateCluster(spec),
            Expect::Until(|world| has_backup_reason(world, "SecretMissing")),
        ),
        (Action::Mutate(create_keys), BACKUP_IS_HEALTHY),
        SETTLE,
        (REQUEST_RESTORE, RESTORE_COMPLETED),
    ];

    let mut commands = std::collections::BTreeSet::new();
    for checkpoint in try_play(&scenario, plan).unwrap() {
        for pod in checkpoint.world.store.all("pods") {
            if !is_backup_pod(&pod) {
                continue;
            }
            let manifest = pod.to_string();
            let command = string_of(&pod["spec"]["containers"][0]["args"][1]);

            for part in [
                "--former-encryption-key-file=/former-key-1/key",
                r#""secretName":"second""#,
                r#"{"name":"HTTPS_PROXY","value":"http://proxy.example:3128"}"#,
                r#"{"name":"NO_PROXY","value":".svc,.svc.cluster.local,10.0.0.0/8"}"#,
            ] {
                assert!(manifest.contains(part), "{part}: {manifest}");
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
fn too_old_archiver_is_reported() {
    let refuse_flag: fn(&mut World) = |world| {
        let help = "  --user string    username[:password]\n  --verify    verify each new base\n";
        let terminated = json!({ "terminated": { "exitCode": 1, "message": help } });
        let container = json!({
            "name": "cairn", "image": "", "imageID": "", "ready": false, "restartCount": 1, "state": terminated,
        });
        let status = json!({ "phase": "Running", "containerStatuses": [container] });
        world.store.set_status("pods", "db-backup-g1", status);
    };

    let archiver_fails = Expect::Until(|world| has_backup_reason(world, "ArchiverFailing"));
    let world = final_world(&after_first_backup(
        spec_with_backups(1),
        vec![(Action::Mutate(refuse_flag), archiver_fails)],
    ));
    let message = world.condition(BACKUP_HEALTHY).message;
    assert!(message.contains("Set a newer spec.version"), "{message}");
}

#[test]
fn etcdbackups_mirror_bases_in_archive() {
    let world = final_world(&after_first_backup(
        spec_with_backups(1),
        vec![
            (
                REQUEST_BACKUP,
                Expect::Until(|world| backup_phase(world) == "Completed"),
            ),
            (
                Action::Mutate(|world| drop(world.take_base(true))),
                Expect::Until(|world| world.store.all("etcdbackups").len() == 3),
            ),
            (
                Action::Mutate(|world| world.archive.bases.truncate(1)),
                Expect::Until(|world| backup_phase(world) == "Expired"),
            ),
        ],
    ));
    let objects = world.store.all("etcdbackups");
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
        world.refuses_request = Some(|resource, _| resource == "deployments");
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

    final_world(&after_first_backup(
        spec_with_backups(3),
        vec![
            (
                Action::Mutate(|world| world.archive.is_full = true),
                Expect::Until(|world| has_backup_reason(world, "StoreFailing")),
            ),
            (
                Action::EditSpec(encrypt),
                Expect::Until(|world| has_backup_reason(world, "SecretMissing")),
            ),
            (
                Action::Mutate(add_key_and_refuse_deployments),
                Expect::Until(|world| has_backup_reason(world, "RequestRefused")),
            ),
            (Action::WipeDisk("db-1"), Expect::Ready),
            (
                Action::Mutate(|world| {
                    (world.refuses_request, world.archive.is_full) = (None, false)
                }),
                BACKUP_IS_HEALTHY,
            ),
            (
                Action::Mutate(rotate_key),
                Expect::Until(|world| object_or_null(world, "pods", "db-backup-g3").is_object()),
            ),
            (
                Action::EditSpec(|spec| spec.hibernated = true),
                Expect::Hibernated,
            ),
            (
                Action::EditSpec(|spec| spec.hibernated = false),
                BACKUP_IS_HEALTHY,
            ),
        ],
    ));
}

#[test]
fn ca_rotation_renews_archiver_certificate() {
    let mut spec = spec_with_backups(1);
    (spec.tls.enabled, spec.tls.client.bundle_grace) = (Some(true), "1m".into());
    let certificate = |steps| {
        object_or_null(
            &final_world(&after_first_backup(spec.clone(), steps)),
            "secrets",
            "db-backup-tls",
        )["data"]
            .clone()
    };
    assert_ne!(
        certificate(Vec::new()),
        certificate(vec![
            (Action::RotateCa("now"), Expect::Anything),
            (Action::Reconcile(200), BACKUP_IS_HEALTHY)
        ])
    );
}

#[test]
fn an_upgrade_waits_for_its_base() {
    let mut spec = spec_with_backups(3);
    spec.backup.as_mut().unwrap().before_upgrade = true;
    let blocked_upgrade = after_first_backup(
        spec,
        vec![
            (
                Action::Mutate(|world| world.archive.is_full = true),
                Expect::Anything,
            ),
            (
                Action::EditSpec(|spec| spec.version = Some("0.2.0".into())),
                Expect::Anything,
            ),
            (
                Action::Reconcile(30),
                Expect::Until(|world| {
                    world
                        .condition(MEMBERS_UPDATED)
                        .message
                        .contains("which failed")
                }),
            ),
        ],
    );

    let retry: fn(&mut World) = |world| {
        world.archive.is_full = false;
        world.store.remove("etcdbackups", "db-before-upgrade-2");
    };
    let version_and_base_count = |world: World| {
        (
            world
                .cluster(CLUSTER_NAME)
                .unwrap()
                .status
                .unwrap()
                .version
                .unwrap(),
            world.archive.bases.len(),
        )
    };

    assert_eq!(
        version_and_base_count(final_world(&blocked_upgrade)),
        ("0.1.0".to_owned(), 1)
    );
    assert_eq!(
        version_and_base_count(final_world(
            &[
                blocked_upgrade,
                vec![(Action::Mutate(retry), Expect::Ready)]
            ]
            .concat()
        )),
        ("0.2.0".to_owned(), 2)
    );
}

#[test]
fn deletion_waits_only_for_feasible_backup() {
    let mut spec = spec_with_backups(1);
    spec.backup.as_mut().unwrap().before_deletion = true;
    let delete_cluster: fn(&mut World) = |world| {
        let now = json!(world.store.now);
        world.edit_cluster(|cluster| cluster["metadata"]["deletionTimestamp"] = now);
    };

    for (precondition, expected_bases) in [
        ((Action::Reconcile(1), Expect::Anything), 2),
        (
            (
                Action::Mutate(|world| world.archive.is_full = true),
                Expect::Anything,
            ),
            1,
        ),
        // As in a namespace that is being deleted.
        (
            (
                Action::Mutate(|world| {
                    world.refuses_request = Some(|resource, _| resource == "pods")
                }),
                Expect::Anything,
            ),
            1,
        ),
        (
            (
                Action::EditSpec(|spec| spec.hibernated = true),
                Expect::Hibernated,
            ),
            1,
        ),
    ] {
        let scenario = after_first_backup(spec.clone(), vec![precondition]);
        let start_tick = final_world(&scenario).tick;
        let world = final_world(
            &[
                scenario,
                vec![(Action::Mutate(delete_cluster), Expect::NoCluster)],
            ]
            .concat(),
        );
        assert_eq!(world.archive.bases.len(), expected_bases);
        assert!(world.tick - start_tick < 15, "{}", world.tick - start_tick);
        assert!(object_or_null(&world, "persistentvolumeclaims", "db-backup").is_object());
    }
}
