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
    Do, End, NAME, Scenario, from, moments, play, play_to_end, play_with_faults, sized, some,
    world::{
        NAMESPACE, World,
        backups::{TOO_EARLY, is_of_backups},
        text,
    },
};

const HEALTHY: End = End::When(|world| has_reason(world, "Archiving"));
pub const COMPLETED: End = End::When(|world| restore_status(world)["phase"] == "Completed");
const FAILED: End = End::When(|world| restore_status(world)["phase"] == "Failed");
pub const RESTORE_IT: Do = Do::Hand(|world| restore(world, json!({ "to": { "revision": 7 } })));
const BACK_UP: Do = Do::Hand(|world| create(world, "etcdbackups", "manual", json!({})));
const SETTLE: (Do, End) = (Do::Passes(10), End::Ready);

pub fn backed_up(replicas: i32) -> Box<EtcdClusterSpec> {
    let mut spec = sized(replicas);
    spec.backup =
        from_value(json!({ "volume": { "size": "8Gi", "storageClassName": "elastic" } })).unwrap();
    spec
}

/// A cluster with healthy backups, and then `more`, from step 2 on.
pub fn with_backups(spec: Box<EtcdClusterSpec>, more: Scenario) -> Scenario {
    [vec![(Do::Create(spec), HEALTHY), SETTLE], more].concat()
}

fn object(world: &World, plural: &str, name: &str) -> Value {
    world
        .store
        .get(plural, NAMESPACE, name)
        .map_or(Value::Null, |object| object.as_ref().clone())
}

fn delete(world: &mut World, plural: &str, name: &str) {
    world
        .store
        .objects
        .remove(&[plural, NAMESPACE, name].map(str::to_owned).into());
}

fn has_reason(world: &World, reason: &str) -> bool {
    let conditions = world
        .cluster(NAME)
        .unwrap()
        .status
        .unwrap_or_default()
        .conditions;
    conditions
        .iter()
        .any(|condition| condition.type_ == BACKUP_HEALTHY && condition.reason == reason)
}

fn create(world: &mut World, plural: &str, name: &str, mut spec: Value) {
    spec["cluster"] = json!(NAME);
    world.store.create(
        plural,
        NAMESPACE,
        json!({ "metadata": { "name": name }, "spec": spec }),
    );
}

fn restore(world: &mut World, spec: Value) {
    delete(world, "etcdrestores", "undo");
    create(world, "etcdrestores", "undo", spec);
}

fn restore_status(world: &World) -> Value {
    object(world, "etcdrestores", "undo")["status"].clone()
}

fn backup_phase(world: &World) -> Value {
    object(world, "etcdbackups", "manual")["status"]["phase"].clone()
}

fn retired_by(world: &World, claim: &str) -> Value {
    object(world, "persistentvolumeclaims", claim)["metadata"]["annotations"][RETIRED_BY].clone()
}

/// Returns the world at the end of a scenario, and checks that no restore annotation is left.
fn end_of(scenario: &Scenario) -> World {
    let world = play_to_end(scenario).world.lock().clone();
    for claim in world.store.all("persistentvolumeclaims") {
        assert!(
            claim["metadata"]["annotations"][RESTORE].is_null(),
            "{claim}"
        );
    }
    world
}

/// Uses every kind of request that backups need.
pub fn whole_life() -> Scenario {
    let mut spec = backed_up(1);
    spec.tls.enabled = Some(true);
    let change: fn(&mut EtcdClusterSpec) = |spec| {
        let backup = spec.backup.as_mut().unwrap();
        (backup.keep.daily, backup.before_deletion) = (Some(7), true);
        backup.volume.as_mut().unwrap().size = from_value(json!("16Gi")).unwrap();
    };
    with_backups(
        spec,
        vec![
            (Do::Spec(change), End::Ready),
            (
                BACK_UP,
                End::When(|world| backup_phase(world) == "Completed"),
            ),
            (
                Do::Hand(|world| restore(world, json!({ "backup": "manual" }))),
                COMPLETED,
            ),
            (Do::Passes(10), HEALTHY),
            (Do::Spec(|spec| spec.backup = None), End::Ready),
        ],
    )
}

#[test]
fn backups_are_set_up_used_and_removed_but_for_the_archive() {
    play_with_faults("backups", &whole_life(), some(0));
    let world = end_of(&whole_life());
    for (plural, name) in [
        ("deployments", "db-backup"),
        ("networkpolicies", "db-backup"),
        ("secrets", "db-backup-tls"),
    ] {
        assert!(object(&world, plural, name).is_null(), "{plural}");
    }
    let cluster = world.cluster(NAME).unwrap();
    assert!(
        cluster.metadata.finalizers.unwrap().is_empty() && cluster.status.unwrap().backup.is_none()
    );
    let archive = object(&world, "persistentvolumeclaims", "db-backup");
    assert_eq!(archive["spec"]["resources"]["requests"]["storage"], "16Gi");
    assert!(archive["metadata"]["ownerReferences"].is_null());
    assert_eq!(world.store.all("pods").len(), 1);
}

#[test]
fn a_cluster_is_restored_in_place() {
    let once = End::When(|world| world.archive.restores == 1);
    let scenario = with_backups(
        backed_up(3),
        vec![
            (RESTORE_IT, COMPLETED),
            SETTLE,
            (Do::WipeStatus, End::Ready),
            (Do::Passes(1), once),
        ],
    );
    play_with_faults("restore", &scenario, from(2));
    let world = end_of(&scenario);
    assert_eq!(retired_by(&world, "db-0"), "Restore");
    let status = restore_status(&world);
    assert!(
        status["member"] == "db-3" && status["previousHistory"].is_string(),
        "{status}"
    );
    let expire = (
        Do::Spec(|spec| spec.storage.retain.on_replace = "0s".into()),
        End::Ready,
    );
    let world = end_of(&[scenario, vec![expire, SETTLE]].concat());
    assert_eq!(world.store.all("persistentvolumeclaims").len(), 4);
}

#[test]
fn whatever_happens_during_a_restore_one_cluster_is_left() {
    let cancel = Do::Hand(|world| delete(world, "etcdrestores", "undo"));
    let mut cancelled = std::collections::BTreeSet::new();
    for passes in moments(56, 1) {
        let restores = |event: &Do| {
            let scenario = vec![
                (RESTORE_IT, End::Any),
                (Do::Passes(passes), End::Any),
                (event.clone(), End::Any),
                (Do::Passes(90), End::Ready),
            ];
            end_of(&with_backups(backed_up(3), scenario))
                .archive
                .restores
        };
        assert_eq!(restores(&Do::WipeStatus), 1, "{passes}");
        assert!(restores(&Do::DeleteAllPods) <= 1, "{passes}");
        cancelled.insert(restores(&cancel));
    }
    assert_eq!(cancelled, [0, 1].into());
}

#[test]
fn a_restore_that_cannot_work_stops_no_member() {
    type Case = (fn(&mut World), &'static str);
    let cases: [Case; 5] = [
        (
            |world| restore(world, json!({ "to": { "time": TOO_EARLY } })),
            "does not have this moment",
        ),
        (
            |world| restore(world, json!({ "backup": "typo" })),
            "no completed EtcdBackup typo",
        ),
        (
            |world| {
                world.archive.is_full = true;
                restore(world, json!({ "to": {} }));
            },
            "skipSafetyBackup",
        ),
        (
            |world| {
                world.refuses = Some(|resource, _| resource == "pods");
                restore(world, json!({ "to": {} }));
            },
            "exceeded quota",
        ),
        (
            |world| {
                restore(world, json!({ "to": {} }));
                world.tick += 1000;
            },
            "within an hour",
        ),
    ];
    let before = end_of(&with_backups(backed_up(3), Vec::new()));
    for (request, words) in cases {
        let world = end_of(&with_backups(
            backed_up(3),
            vec![(Do::Hand(request), FAILED), SETTLE],
        ));
        let message = text(&restore_status(&world)["message"]);
        assert!(message.contains(words), "{message}");
        assert_eq!(
            world.store.all("statefulsets"),
            before.store.all("statefulsets")
        );
        assert_eq!(world.store.all("pods"), before.store.all("pods"));
    }
}

#[test]
fn the_old_members_return_when_the_new_one_does_not_start() {
    let request: fn(&mut World) = |world| {
        world.frozen.insert("db-3".to_owned());
        restore(world, json!({ "to": {}, "maxDowntime": "3m" }));
    };
    let scenario = with_backups(backed_up(3), vec![(Do::Hand(request), FAILED), SETTLE]);
    play_with_faults("failed restore", &scenario, some(2));
    let world = end_of(&scenario);
    assert!(
        text(&restore_status(&world)["message"]).contains("while starting the restored member")
    );
    assert!(world.archive.restores == 0 && object(&world, "pods", "db-0-0").is_object());
    assert_eq!(
        end_of(&[scenario, vec![(RESTORE_IT, COMPLETED), SETTLE]].concat())
            .archive
            .restores,
        1
    );
}

#[test]
fn the_warnings_of_a_restore_are_reported() {
    let warn = Do::Hand(|world| world.archive.warnings.push("it has later writes".into()));
    let scenario = vec![(warn, End::Any), (RESTORE_IT, COMPLETED), SETTLE];
    let world = end_of(&with_backups(backed_up(1), scenario));
    let message = text(&restore_status(&world)["message"]);
    assert!(
        message.ends_with("Warning: it has later writes"),
        "{message}"
    );
    assert_eq!(events(&world, "RestoreInexact"), ["it has later writes"]);
}

#[test]
fn only_one_of_two_restores_is_carried_out() {
    let first = Do::Hand(|world| create(world, "etcdrestores", "first", json!({ "to": {} })));
    let world = end_of(&with_backups(
        backed_up(1),
        vec![
            (first, End::Any),
            (RESTORE_IT, FAILED),
            (Do::Passes(60), End::Ready),
        ],
    ));
    assert_eq!(
        restore_status(&world)["message"],
        "the EtcdRestore first is in progress"
    );
    assert_eq!(world.archive.restores, 1);
}

#[test]
fn a_cluster_without_a_quorum_is_restored_and_its_volumes_are_kept() {
    let lose: fn(&mut World) = |world| {
        world.empty_disk("db-1");
        world.empty_disk("db-2");
    };
    let scenario = with_backups(
        backed_up(3),
        vec![
            (Do::Hand(lose), End::Any),
            (Do::DeleteAllPods, End::Stalled("QuorumLost")),
            (RESTORE_IT, COMPLETED),
            SETTLE,
        ],
    );
    play_with_faults("restore without a quorum", &scenario, some(3));
    assert_eq!(retired_by(&end_of(&scenario), "db-0"), "Recover");
}

#[test]
fn a_restore_waits_for_a_quorum_that_may_run_beyond_a_partition() {
    let waits =
        End::When(|world| text(&restore_status(world)["message"]).contains("may still run"));
    end_of(&with_backups(
        backed_up(3),
        vec![
            (Do::Hand(|world| world.cut_node("db-1-0")), End::Any),
            (Do::Hand(|world| world.cut_node("db-2-0")), End::Any),
            (RESTORE_IT, waits),
            (Do::Passes(30), waits),
            (
                Do::Hand(|world| world.put_out_of_service("db-1-0")),
                COMPLETED,
            ),
            (Do::Hand(World::return_nodes), End::Ready),
        ],
    ));
}

#[test]
fn a_new_cluster_starts_from_a_backup_and_never_empty() {
    let mut spec = sized(3);
    spec.tls.enabled = Some(true);
    let source = json!({ "volume": { "claimName": "old-backup" }, "to": { "time": TOO_EARLY } });
    spec.bootstrap = from_value(json!({ "restore": source })).unwrap();
    let correct: fn(&mut EtcdClusterSpec) = |spec| {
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
        (Do::Create(spec), End::Stalled("RestoreFailed")),
        (Do::Passes(40), End::Stalled("RestoreFailed")),
        (Do::Spec(correct), End::Ready),
        (Do::WipeStatus, End::Ready),
        (
            Do::Passes(1),
            End::When(|world| world.founded.is_empty() && world.archive.restores == 1),
        ),
    ];
    play_with_faults("bootstrap from a backup", &scenario, some(0));
    assert_eq!(end_of(&scenario).store.all("networkpolicies").len(), 1);
}

/// The archive of a cluster whose namespace was lost.
pub const USED_ARCHIVE: (Do, End) = (
    Do::Hand(|world| world.archive.bases.push(BaseInfo::default())),
    End::Gone,
);
const HAS_BACKUP: End = End::Stalled("ArchiveHasBackup");

pub fn on_existing_backup(spec: &mut EtcdClusterSpec, policy: ExistingBackupPolicy) {
    spec.bootstrap.get_or_insert_default().on_existing_backup = Some(policy);
}

/// How many clusters started empty, and how many from a backup.
fn starts(scenario: &Scenario) -> (usize, usize) {
    let world = end_of(scenario);
    (world.founded.len(), world.archive.restores)
}

/// The notes of the events with this reason.
pub fn events(world: &World, reason: &str) -> Vec<String> {
    let all = world.store.all("events");
    let same = all.iter().filter(|event| event["reason"] == reason);
    same.map(|event| text(&event["note"])).collect()
}

#[test]
fn a_new_cluster_does_not_start_empty_on_a_used_archive() {
    let refused = vec![
        USED_ARCHIVE,
        (Do::Create(backed_up(1)), HAS_BACKUP),
        (Do::WipeStatus, HAS_BACKUP),
    ];
    play_with_faults("a used archive", &refused, some(1));
    // The check is repeated, and the refusal stands meanwhile.
    let since = |world: &World| world.condition(STALLED).last_transition_time;
    let later = end_of(&[refused.clone(), vec![(Do::Passes(70), HAS_BACKUP)]].concat());
    assert_eq!(since(&later), since(&end_of(&refused)));
    assert!(
        later.store.all("statefulsets").is_empty() && later.store.all("deployments").is_empty()
    );
    assert!(
        later
            .condition(STALLED)
            .message
            .contains("onExistingBackup")
    );

    let restore = Do::Spec(|spec| on_existing_backup(spec, ExistingBackupPolicy::Restore));
    let ignore = Do::Spec(|spec| on_existing_backup(spec, ExistingBackupPolicy::Ignore));
    let empty_it = Do::Hand(|world| world.archive.bases.clear());
    for (decision, expected) in [(restore, (0, 1)), (ignore, (1, 0)), (empty_it, (1, 0))] {
        let scenario = [refused.clone(), vec![(decision, HEALTHY), SETTLE]].concat();
        assert_eq!(starts(&scenario), expected, "{scenario:?}");
    }
}

#[test]
fn one_manifest_starts_empty_at_first_and_from_the_backup_later() {
    let mut spec = backed_up(1);
    on_existing_backup(&mut spec, ExistingBackupPolicy::Restore);
    let first = with_backups(spec, Vec::new());
    assert_eq!(starts(&first), (1, 0));
    let again = [vec![USED_ARCHIVE], first].concat();
    assert_eq!(starts(&again), (0, 1));
    play_with_faults("restore if there is a backup", &again, some(1));

    for passes in moments(30, 2) {
        let mut scenario = again.clone();
        scenario[1].1 = End::Any;
        let lose_pods = [(Do::Passes(passes), End::Any), (Do::DeleteAllPods, HEALTHY)];
        scenario.splice(2..2, lose_pods);
        assert_eq!(starts(&scenario), (0, 1), "{passes}");
    }
}

#[test]
fn an_unreadable_archive_is_not_empty() {
    let mut spec = backed_up(1);
    on_existing_backup(&mut spec, ExistingBackupPolicy::Restore);
    let unreadable = End::Stalled("ArchiveUnreadable");
    let scenario = vec![
        USED_ARCHIVE,
        (
            Do::Hand(|world| world.archive.is_unreadable = true),
            End::Gone,
        ),
        (Do::Create(spec), unreadable),
        (Do::Passes(40), unreadable),
        (
            Do::Hand(|world| world.archive.is_unreadable = false),
            HEALTHY,
        ),
        SETTLE,
    ];
    assert_eq!(starts(&scenario), (0, 1));
}

/// The manifest of a cluster that began as a copy still names the original.
#[test]
fn a_copy_is_not_made_again_over_its_own_backups() {
    let with_source = |claim: &str| {
        let mut spec = backed_up(1);
        let source = json!({ "volume": { "claimName": claim } });
        spec.bootstrap = from_value(json!({ "restore": source })).unwrap();
        Do::Create(spec)
    };
    let restore = Do::Spec(|spec| on_existing_backup(spec, ExistingBackupPolicy::Restore));
    let restores = End::When(|world| object(world, "pods", "db-0-restore").is_object());
    let copy = vec![
        USED_ARCHIVE,
        (with_source("original"), HAS_BACKUP),
        (restore, restores),
    ];
    let pod = object(&play_to_end(&copy).world.lock(), "pods", "db-0-restore").to_string();
    assert!(
        pod.contains(r#""claimName":"db-backup""#) && !pod.contains("original"),
        "{pod}"
    );

    let own = vec![USED_ARCHIVE, (with_source("db-backup"), HEALTHY), SETTLE];
    assert_eq!(starts(&own), (0, 1));
}

#[test]
fn a_lost_archive_and_each_gap_are_reported_once() {
    let add_gap: fn(&mut World) = |world| {
        let (from, cause) = (world.now().as_millisecond(), "an object is lost".to_owned());
        world.archive.gaps.insert(
            0,
            Gap {
                from,
                to: from + 1500,
                cause,
            },
        );
    };
    let lose: fn(&mut World) = |world| {
        world.archive.bases.clear();
        world.archive.is_lost = true;
    };
    let world = end_of(&with_backups(
        backed_up(1),
        vec![
            (Do::Hand(add_gap), End::Any),
            SETTLE,
            (Do::Hand(add_gap), End::Any),
            SETTLE,
            (
                Do::Hand(lose),
                End::When(|world| has_reason(world, "ArchiveLost")),
            ),
            SETTLE,
        ],
    ));
    let backup = world.cluster(NAME).unwrap().status.unwrap().backup.unwrap();
    assert_eq!(
        (backup.recoverable_from, backup.recoverable_to),
        (None, None)
    );
    assert_eq!((backup.last_base, backup.gaps.len()), (None, 2));
    let gaps = events(&world, "BackupGap");
    let names_one = |note: &String| note.matches(".5Z (an object is lost)").count() == 1;
    assert!(gaps.len() == 2 && gaps.iter().all(names_one), "{gaps:?}");
    assert_eq!(events(&world, "BackupUnhealthy"), ["ArchiveLost: it fails"]);
}

#[test]
fn all_pods_of_an_archive_get_its_former_keys_and_its_proxy() {
    let mut spec = sized(1);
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
            Do::Create(spec),
            End::When(|world| has_reason(world, "SecretMissing")),
        ),
        (Do::Hand(create_keys), HEALTHY),
        SETTLE,
        (RESTORE_IT, COMPLETED),
    ];
    let mut commands = std::collections::BTreeSet::new();
    for moment in play(&scenario, plan).unwrap() {
        for pod in moment.world.store.all("pods") {
            if !is_of_backups(&pod) {
                continue;
            }
            let (shown, command) = (
                pod.to_string(),
                text(&pod["spec"]["containers"][0]["args"][1]),
            );
            for part in [
                "--former-encryption-key-file=/former-key-1/key",
                r#""secretName":"second""#,
                r#"{"name":"HTTPS_PROXY","value":"http://proxy.example:3128"}"#,
                r#"{"name":"NO_PROXY","value":".svc,.svc.cluster.local,10.0.0.0/8"}"#,
            ] {
                assert!(shown.contains(part), "{part}: {shown}");
            }
            let writes = command == "run" || command == "now";
            assert_eq!(shown.contains("--allow-unencrypted"), writes, "{shown}");
            let policy = object(&moment.world, "networkpolicies", "db-backup");
            assert!(policy.to_string().contains(r#""port":3128"#), "{policy}");
            commands.insert(command);
        }
    }
    assert_eq!(Vec::from_iter(commands), ["list", "now", "restore", "run"]);
}

#[test]
fn a_server_that_is_too_old_for_a_field_is_reported() {
    let refuse_flag: fn(&mut World) = |world| {
        let help = "  --user string    username[:password]\n  --verify    verify each new base\n";
        let ended = json!({ "terminated": { "exitCode": 1, "message": help } });
        let container = json!({
            "name": "cairn", "image": "", "imageID": "", "ready": false, "restartCount": 1, "state": ended,
        });
        let status = json!({ "phase": "Running", "containerStatuses": [container] });
        world.store.set_status("pods", "db-backup-g1", status);
    };
    let fails = End::When(|world| has_reason(world, "ArchiverFailing"));
    let world = end_of(&with_backups(
        backed_up(1),
        vec![(Do::Hand(refuse_flag), fails)],
    ));
    let message = world.condition(BACKUP_HEALTHY).message;
    assert!(message.contains("Set a newer spec.version"), "{message}");
}

#[test]
fn objects_follow_the_bases_in_the_archive() {
    let world = end_of(&with_backups(
        backed_up(1),
        vec![
            (
                BACK_UP,
                End::When(|world| backup_phase(world) == "Completed"),
            ),
            (
                Do::Hand(|world| drop(world.take_base(true))),
                End::When(|world| world.store.all("etcdbackups").len() == 3),
            ),
            (
                Do::Hand(|world| world.archive.bases.truncate(1)),
                End::When(|world| backup_phase(world) == "Expired"),
            ),
        ],
    ));
    let shown = world.store.all("etcdbackups");
    assert_eq!(shown.len(), 2);
    assert_eq!(shown[0]["status"]["base"], world.archive.bases[0].name);
}

#[test]
fn failing_backups_are_reported_and_hold_up_no_repair() {
    let encrypt: fn(&mut EtcdClusterSpec) = |spec| {
        spec.backup.as_mut().unwrap().encryption_key_secret_ref =
            from_value(json!({ "name": "key" })).unwrap()
    };
    let refuse: fn(&mut World) = |world| {
        world.refuses = Some(|resource, _| resource == "deployments");
        world.store.create(
            "secrets",
            NAMESPACE,
            json!({ "metadata": { "name": "key" }, "data": { "key": "YQ==" } }),
        );
    };
    let rotate: fn(&mut World) = |world| {
        world.store.change("secrets", NAMESPACE, "key", |secret| {
            secret["data"]["key"] = json!("Yg==")
        })
    };
    end_of(&with_backups(
        backed_up(3),
        vec![
            (
                Do::Hand(|world| world.archive.is_full = true),
                End::When(|world| has_reason(world, "StoreFailing")),
            ),
            (
                Do::Spec(encrypt),
                End::When(|world| has_reason(world, "SecretMissing")),
            ),
            (
                Do::Hand(refuse),
                End::When(|world| has_reason(world, "RequestRefused")),
            ),
            (Do::EmptyDisk("db-1"), End::Ready),
            (
                Do::Hand(|world| (world.refuses, world.archive.is_full) = (None, false)),
                HEALTHY,
            ),
            (
                Do::Hand(rotate),
                End::When(|world| object(world, "pods", "db-backup-g3").is_object()),
            ),
            (Do::Spec(|spec| spec.hibernated = true), End::Asleep),
            (Do::Spec(|spec| spec.hibernated = false), HEALTHY),
        ],
    ));
}

#[test]
fn the_archiver_gets_a_certificate_of_a_new_ca() {
    let mut spec = backed_up(1);
    (spec.tls.enabled, spec.tls.client.bundle_grace) = (Some(true), "1m".into());
    let certificate = |more| {
        object(
            &end_of(&with_backups(spec.clone(), more)),
            "secrets",
            "db-backup-tls",
        )["data"]
            .clone()
    };
    assert_ne!(
        certificate(Vec::new()),
        certificate(vec![
            (Do::Rotate("now"), End::Any),
            (Do::Passes(200), HEALTHY)
        ])
    );
}

#[test]
fn an_upgrade_waits_for_its_base() {
    let mut spec = backed_up(3);
    spec.backup.as_mut().unwrap().before_upgrade = true;
    let held = with_backups(
        spec,
        vec![
            (Do::Hand(|world| world.archive.is_full = true), End::Any),
            (
                Do::Spec(|spec| spec.version = Some("0.2.0".into())),
                End::Any,
            ),
            (
                Do::Passes(30),
                End::When(|world| {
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
        delete(world, "etcdbackups", "db-before-upgrade-2");
    };
    let state = |world: World| {
        (
            world
                .cluster(NAME)
                .unwrap()
                .status
                .unwrap()
                .version
                .unwrap(),
            world.archive.bases.len(),
        )
    };
    assert_eq!(state(end_of(&held)), ("0.1.0".to_owned(), 1));
    assert_eq!(
        state(end_of(
            &[held, vec![(Do::Hand(retry), End::Ready)]].concat()
        )),
        ("0.2.0".to_owned(), 2)
    );
}

#[test]
fn a_deletion_waits_only_for_a_base_that_can_finish() {
    let mut spec = backed_up(1);
    spec.backup.as_mut().unwrap().before_deletion = true;
    let delete: fn(&mut World) = |world| {
        let now = json!(world.store.now);
        world
            .store
            .change("etcdclusters", NAMESPACE, NAME, |cluster| {
                cluster["metadata"]["deletionTimestamp"] = now
            });
    };
    for (before, bases) in [
        ((Do::Passes(1), End::Any), 2),
        (
            (Do::Hand(|world| world.archive.is_full = true), End::Any),
            1,
        ),
        // As in a namespace that is being deleted.
        (
            (
                Do::Hand(|world| world.refuses = Some(|resource, _| resource == "pods")),
                End::Any,
            ),
            1,
        ),
        ((Do::Spec(|spec| spec.hibernated = true), End::Asleep), 1),
    ] {
        let scenario = with_backups(spec.clone(), vec![before]);
        let began = end_of(&scenario).tick;
        let world = end_of(&[scenario, vec![(Do::Hand(delete), End::Gone)]].concat());
        assert_eq!(world.archive.bases.len(), bases);
        assert!(world.tick - began < 15, "{}", world.tick - began);
        assert!(object(&world, "persistentvolumeclaims", "db-backup").is_object());
    }
}
