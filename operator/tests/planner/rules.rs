//! One truth table for each rule of the planner: a change to a cluster of three healthy members, and the rule's
//! decision.

use std::collections::BTreeSet;

use contract::{Action, Termination};
use crds::{
    cluster::{AntiAffinity, RepairMode, RetainPolicy},
    requests::RestorePhase,
    status::{Operation, OperationType},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use planner::{
    backup::Step as BackupStep,
    etcd::{Alarm, AlarmKind, Member, StatusReport},
    names::{ADOPT, CLIENTS_MOVED, DEFRAGMENT, FINAL_BACKUP, RECOVER},
    observed::{
        DeferredStep, Foreign, Observed, ObservedNode,
        backups::{Progress, StagedMember, Task},
        member::{ObservedMember, ObservedStatefulSet, Volume},
        pod::{DATA_LOST, DISK_FAILED, ObservedPod},
    },
    plan::{AT_REST, Facts, RULES, Step, Verdict, plan},
    versions::Release,
};
use serde_json::{from_value, json};

use crate::planner::{
    picture::{ago, healthy_cluster, made},
    settled,
};

/// A change and the expected decision: the step, then the reason. `!` marks a reason that needs a user's action. `-`
/// means that the rule does not decide.
type Row = (fn(&mut Observed), &'static str);

/// A release that implements an older etcd, and the running one.
const RELEASES: &[Release] = &[
    Release {
        cairn: (0, 0),
        etcd: (3, 6),
    },
    Release {
        cairn: (0, 1),
        etcd: (3, 7),
    },
];

fn member(seen: &mut Observed, number: i64) -> &mut ObservedMember {
    seen.members.get_mut(&number).unwrap()
}

fn set(seen: &mut Observed, number: i64) -> &mut ObservedStatefulSet {
    member(seen, number).set.as_mut().unwrap()
}

fn volume(seen: &mut Observed, number: i64) -> &mut Volume {
    member(seen, number).volume.as_mut().unwrap()
}

fn pod(seen: &mut Observed, number: i64) -> &mut ObservedPod {
    member(seen, number).pod.as_mut().unwrap()
}

fn answer(seen: &mut Observed, number: i64) -> &mut StatusReport {
    let answer = member(seen, number).response.as_mut().unwrap();
    answer.as_mut().unwrap()
}

/// Its server does not answer, and its pod has not been ready for ten minutes.
fn fail(seen: &mut Observed, number: i64) {
    member(seen, number).response = Some(Err("cannot connect".into()));
    let pod = pod(seen, number);
    (pod.ready, pod.since, pod.created) = (false, Some(ago(10)), Some(ago(60)));
    let name = seen.names.member(number);
    let mut members = seen.status.members.iter_mut();
    let status = members.find(|status| status.name == name).unwrap();
    status.down_since = Some(Time(ago(10)));
}

/// Its server exits with this reason.
fn refuse(seen: &mut Observed, number: i64, reason: &str) {
    fail(seen, number);
    pod(seen, number).refused = Some(Termination {
        reason: reason.into(),
        message: "no data".into(),
        exit_code: 64,
    });
}

fn lose_quorum(seen: &mut Observed) {
    seen.member_list = None;
    refuse(seen, 1, DATA_LOST);
    refuse(seen, 2, DATA_LOST);
}

fn annotate(seen: &mut Observed, key: &str, value: &str) {
    seen.annotations.insert(key.into(), value.into());
}

fn defer(seen: &mut Observed, step: &'static str) {
    let deferred = DeferredStep {
        attempts: 1,
        until: ago(-1),
        message: "exceeded quota".into(),
        refused: Some("RequestRefused"),
    };
    seen.deferred.insert(step.into(), deferred);
}

fn foreign(kind: &'static str, name: &str) -> Foreign {
    Foreign {
        kind,
        name: name.into(),
        cluster_uid: "old".into(),
        ..Foreign::default()
    }
}

fn raise(seen: &mut Observed, kind: AlarmKind) {
    seen.alarms.push(Alarm { kind, member: 2 });
}

/// Makes all members run an older spec.
fn change_spec(seen: &mut Observed) {
    for number in 0..3 {
        set(seen, number).template = made("other");
        pod(seen, number).template = made("other");
    }
}

fn cordon(seen: &mut Observed, number: i64) {
    let node = ObservedNode {
        ready: true,
        cordoned: true,
        ..ObservedNode::default()
    };
    let name = format!("cordoned-{number}");
    pod(seen, number).node = Some(name.clone());
    seen.nodes.insert(name, node);
}

fn operate(seen: &mut Observed, r#type: OperationType, member: i64) {
    seen.status.operation = Some(Operation {
        id: "operation".into(),
        member_name: None,
        r#type,
        member,
        partner: None,
        step: String::new(),
        spec_hash: "spec".into(),
        started_at: Time(ago(1)),
        attempt: 1,
        deadline: Time(ago(-9)),
        learner_since: None,
    });
}

/// Removes it from etcd's member list, as a user might.
fn remove(seen: &mut Observed, number: usize) {
    seen.member_list.as_mut().unwrap().remove(number);
}

fn forget_cluster(seen: &mut Observed) {
    seen.status.cluster_id = None;
    for number in 0..3 {
        volume(seen, number).cluster_id = None;
        fail(seen, number);
    }
}

fn back_up(seen: &mut Observed) {
    seen.spec.backup = from_value(json!({ "volume": { "claimName": "backups" } })).unwrap();
    seen.spec.network_policy.enabled = false;
}

fn delete_after_base(seen: &mut Observed, minutes: i64) {
    back_up(seen);
    seen.spec.backup.as_mut().unwrap().before_deletion = true;
    seen.backups.finalizers = vec![FINAL_BACKUP.into()];
    seen.backups.deleted = Some(ago(minutes));
}

/// A restore in this phase, whose status is not written now.
fn restore(seen: &mut Observed, phase: RestorePhase) {
    back_up(seen);
    let request =
        json!({ "metadata": { "name": "undo", "uid": "r" }, "spec": { "cluster": "db" } });
    seen.backups.restores = vec![from_value(request).unwrap()];
    let progress = Progress {
        request: "r".into(),
        phase,
        since: ago(1),
        peer_url: seen.names.peer_url(3),
        ..Progress::default()
    };
    seen.backups.staged = (phase != RestorePhase::Pending).then(|| StagedMember {
        member: 3,
        volume: Volume::default(),
        progress,
    });
    defer(seen, "ReportRestore");
}

/// A new cluster with backups, whose check of the archive has this result.
fn check_archive(seen: &mut Observed, policy: &str, ended: Option<Result<&str, &str>>) {
    back_up(seen);
    seen.members.clear();
    seen.status.cluster_id = None;
    let rule = RULES.iter().find(|rule| rule.name == "CheckOwnArchive");
    let verdict = rule
        .unwrap()
        .decide(&Facts::of(seen), &mut seen.status.clone());
    let Step::Backup(step) = verdict.unwrap().step else {
        panic!("no step for backups");
    };
    let BackupStep::CheckArchive(pod) = *step else {
        panic!("no check");
    };
    let task = Task {
        pod: ObservedPod {
            created: Some(ago(1)),
            ..ObservedPod::default()
        },
        ended: ended.map(|ended| ended.map(str::to_owned).map_err(str::to_owned)),
    };
    seen.backups.tasks.insert(pod, task);
    seen.spec.bootstrap = from_value(json!({ "onExistingBackup": policy })).unwrap();
}

const EMPTY: Option<Result<&str, &str>> = Some(Err("Error: there is no archive in s3://a/b"));
const USED: Option<Result<&str, &str>> = Some(Ok(""));
const DAMAGED: Option<Result<&str, &str>> = Some(Err("Error: history.json is damaged"));

/// In the order of the planner.
const TABLES: &[(&str, &[Row])] = &[
    (
        "KeepVolumes",
        &[
            (|_| {}, "-"),
            (|seen| volume(seen, 0).owned = true, "OwnVolume Arranging"),
            (
                |seen| {
                    volume(seen, 0).owned = true;
                    seen.deleting = true;
                },
                "OwnVolume Arranging",
            ),
            (
                |seen| {
                    volume(seen, 0).owned = true;
                    seen.spec.storage.retain.on_delete = RetainPolicy::Delete;
                },
                "-",
            ),
            (
                |seen| {
                    volume(seen, 0).owned = true;
                    defer(seen, "OwnVolume");
                },
                "-",
            ),
        ],
    ),
    (
        "BackUpBeforeDeletion",
        &[
            (|seen| seen.backups.deleted = Some(ago(1)), "-"),
            (|seen| delete_after_base(seen, 1), "StartBackup Deleting"),
            (
                |seen| {
                    delete_after_base(seen, 1);
                    seen.backups
                        .tasks
                        .insert("db-backup-final".into(), Task::default());
                },
                "Wait Deleting",
            ),
            (
                |seen| {
                    delete_after_base(seen, 1);
                    defer(seen, "StartBackup");
                },
                "SetFinalizer Deleting",
            ),
            (|seen| delete_after_base(seen, 16), "SetFinalizer Deleting"),
        ],
    ),
    (
        "AwaitDeletion",
        &[
            (|_| {}, "-"),
            (|seen| seen.deleting = true, "Rest Deleting"),
        ],
    ),
    (
        "SuspendReconciliation",
        &[
            (|_| {}, "-"),
            (lose_quorum, "-"),
            (|seen| seen.spec.paused = true, "Rest"),
            (
                |seen| {
                    seen.spec.paused = true;
                    lose_quorum(seen);
                },
                "Rest !QuorumLost",
            ),
            (
                |seen| {
                    seen.spec.paused = true;
                    answer(seen, 1).cluster_id = 0xb;
                },
                "Rest !ClusterIDMismatch",
            ),
        ],
    ),
    (
        "ResolveNameConflicts",
        &[
            (|_| {}, "-"),
            (
                |seen| seen.foreign.push(foreign("Service", "db-client")),
                "Rest !NameConflict",
            ),
            (
                |seen| {
                    let going = foreign("Service", "db-client");
                    seen.foreign.push(Foreign {
                        will_be_deleted: true,
                        ..going
                    });
                },
                "Wait AwaitingRemoval",
            ),
            // A running cluster does not need this name.
            (
                |seen| seen.foreign.push(foreign("PersistentVolumeClaim", "db-7")),
                "-",
            ),
            (
                |seen| {
                    seen.members.clear();
                    seen.foreign.push(foreign("PersistentVolumeClaim", "db-7"));
                },
                "Rest !AdoptionRequired",
            ),
            (
                |seen| {
                    seen.members.clear();
                    seen.foreign.push(foreign("PersistentVolumeClaim", "db-7"));
                    annotate(seen, ADOPT, "old");
                },
                "AdoptVolume Adopting",
            ),
        ],
    ),
    (
        "MaintainCertificates",
        &[
            (|_| {}, "-"),
            (|seen| seen.names.secure = true, "FoundAuthority Certifying"),
        ],
    ),
    (
        "SwitchToRestoredMember",
        &[
            (|_| {}, "-"),
            (|seen| restore(seen, RestorePhase::Restoring), "-"),
            (
                |seen| restore(seen, RestorePhase::Stopping),
                "ScaleSet Restoring",
            ),
            (
                |seen| {
                    restore(seen, RestorePhase::Stopping);
                    seen.backups.restores.clear();
                },
                "AdvanceRestore Restoring",
            ),
            (
                |seen| {
                    restore(seen, RestorePhase::Starting);
                    seen.members.insert(3, ObservedMember::default());
                },
                "WriteRecord Restoring",
            ),
            (
                |seen| {
                    restore(seen, RestorePhase::CuttingOver);
                    seen.backups.restores.clear();
                },
                "DeleteSet Restoring",
            ),
            // Users are not applied to the restored data yet.
            (
                |seen| {
                    restore(seen, RestorePhase::CuttingOver);
                    seen.status.access = from_value(json!({ "clusterID": "old" })).unwrap();
                },
                "Wait Restoring",
            ),
            (
                |seen| {
                    restore(seen, RestorePhase::CuttingOver);
                    seen.status.access = from_value(json!({ "clusterID": "old" })).unwrap();
                    seen.backups.staged.as_mut().unwrap().progress.since = ago(3);
                },
                "DeleteSet Restoring",
            ),
            (|seen| restore(seen, RestorePhase::Failed), "-"),
        ],
    ),
    (
        "IsolateForeignMembers",
        &[
            (|_| {}, "-"),
            (
                |seen| answer(seen, 1).cluster_id = 0xb,
                "UnserveSet ClusterIDMismatch",
            ),
            (
                |seen| {
                    answer(seen, 1).cluster_id = 0xb;
                    set(seen, 1).serving = false;
                    pod(seen, 1).serving = false;
                },
                "Rest !ClusterIDMismatch",
            ),
        ],
    ),
    (
        "MaintainSharedObjects",
        &[
            (|_| {}, "-"),
            (
                |seen| seen.peer_service = None,
                "CreatePeerService Arranging",
            ),
            (
                |seen| seen.peer_service = Some(false),
                "ApplyPeerService Arranging",
            ),
            (
                |seen| seen.client_service = None,
                "CreateClientService Arranging",
            ),
            (|seen| seen.budget = None, "CreateBudget Arranging"),
            (
                |seen| seen.budget.as_mut().unwrap().min_available = 1,
                "ApplyBudget Arranging",
            ),
            (
                |seen| seen.network_policy = None,
                "CreateNetworkPolicy Arranging",
            ),
            (
                |seen| seen.spec.network_policy.enabled = false,
                "DeleteNetworkPolicy Arranging",
            ),
            (
                |seen| {
                    seen.network_policy = None;
                    defer(seen, "CreateNetworkPolicy");
                },
                "-",
            ),
        ],
    ),
    (
        "MaintainMemberObjects",
        &[
            (|_| {}, "-"),
            (
                |seen| volume(seen, 1).cluster_id = None,
                "NoteCluster Arranging",
            ),
            (
                |seen| member(seen, 1).record = None,
                "WriteRecord Arranging",
            ),
            (|seen| pod(seen, 1).record = None, "Announce Arranging"),
            (|seen| set(seen, 1).serving = false, "ServeSet Arranging"),
            (|seen| pod(seen, 1).serving = false, "ServePod Arranging"),
            (|seen| member(seen, 1).set = None, "CreateSet Arranging"),
            (
                |seen| {
                    seen.member_list.as_mut().unwrap()[1].peer_urls =
                        vec!["http://10.0.0.7:2380".into()]
                },
                "MoveMember Arranging",
            ),
            // It is leaving, and gets no client traffic.
            (
                |seen| {
                    operate(seen, OperationType::Shrink, 1);
                    set(seen, 1).serving = false;
                },
                "-",
            ),
        ],
    ),
    (
        "SetVolumeOwners",
        &[
            (|_| {}, "-"),
            (
                |seen| seen.spec.storage.retain.on_delete = RetainPolicy::Delete,
                "OwnVolume Arranging",
            ),
        ],
    ),
    (
        "MaintainBackups",
        &[
            (|_| {}, "-"),
            (back_up, "WriteArchiver"),
            (
                |seen| {
                    back_up(seen);
                    defer(seen, "WriteArchiver");
                },
                "-",
            ),
            (
                |seen| {
                    back_up(seen);
                    seen.backups.unreadable = Some("no CRD".into());
                },
                "-",
            ),
            (
                |seen| seen.backups.archiver = Some(Default::default()),
                "DeleteArchiver",
            ),
        ],
    ),
    (
        "CheckOwnArchive",
        &[
            (back_up, "-"),
            (
                |seen| check_archive(seen, "Refuse", None),
                "Wait CheckingArchive",
            ),
            (|seen| check_archive(seen, "Refuse", EMPTY), "-"),
            (
                |seen| check_archive(seen, "Refuse", USED),
                "Wait !ArchiveHasBackup",
            ),
            (
                |seen| check_archive(seen, "Refuse", DAMAGED),
                "Wait !ArchiveUnreadable",
            ),
            (|seen| check_archive(seen, "Restore", USED), "-"),
            (
                |seen| check_archive(seen, "Restore", DAMAGED),
                "Wait !ArchiveUnreadable",
            ),
            (|seen| check_archive(seen, "Ignore", None), "-"),
            // The answer was about another archive.
            (
                |seen| {
                    check_archive(seen, "Refuse", EMPTY);
                    let other = json!({ "volume": { "claimName": "other" } });
                    seen.spec.backup = from_value(other).unwrap();
                },
                "CheckArchive CheckingArchive",
            ),
            (
                |seen| {
                    check_archive(seen, "Refuse", None);
                    seen.backups.tasks.clear();
                    defer(seen, "CheckArchive");
                },
                "Wait !ArchiveUnreadable",
            ),
            // Its pod never starts.
            (
                |seen| {
                    check_archive(seen, "Refuse", None);
                    seen.now = ago(-10);
                },
                "DeleteTask !ArchiveUnreadable",
            ),
        ],
    ),
    (
        "PrepareRestore",
        &[
            (|seen| check_archive(seen, "Restore", EMPTY), "-"),
            (
                |seen| check_archive(seen, "Restore", USED),
                "BeginRestore Restoring",
            ),
            (back_up, "-"),
            (|seen| restore(seen, RestorePhase::Pending), "BeginRestore"),
            (
                |seen| {
                    restore(seen, RestorePhase::Pending);
                    seen.deferred.clear();
                    seen.spec.hibernated = true;
                },
                "ReportRestore",
            ),
            (
                |seen| {
                    restore(seen, RestorePhase::Failed);
                    seen.backups.restores.clear();
                },
                "DeleteVolume",
            ),
            (
                |seen| seen.spec.bootstrap = from_value(json!({ "restore": {} })).unwrap(),
                "-",
            ),
            (
                |seen| {
                    seen.spec.bootstrap = from_value(json!({ "restore": {} })).unwrap();
                    seen.members.clear();
                    seen.status.cluster_id = None;
                },
                "BeginRestore Restoring",
            ),
        ],
    ),
    (
        "RecoverQuorum",
        &[
            (|_| {}, "-"),
            (lose_quorum, "-"),
            (
                |seen| {
                    lose_quorum(seen);
                    annotate(
                        seen,
                        RECOVER,
                        r#"{"from":"db-0","discard":["db-1","db-2"]}"#,
                    );
                },
                "UnserveSet RecoveringQuorum",
            ),
            // The cluster has a quorum, so no member is discarded.
            (
                |seen| {
                    annotate(
                        seen,
                        RECOVER,
                        r#"{"from":"db-0","discard":["db-1","db-2"]}"#,
                    )
                },
                "-",
            ),
        ],
    ),
    (
        "StopOrStartMembers",
        &[
            (|_| {}, "-"),
            (|seen| seen.spec.hibernated = true, "ScaleSet Stopping"),
            // The current operation finishes first.
            (
                |seen| {
                    seen.spec.hibernated = true;
                    operate(seen, OperationType::Roll, 1);
                },
                "-",
            ),
            (|seen| set(seen, 1).stopped = true, "ScaleSet Resuming"),
            (|seen| _ = seen.fenced.insert(1), "UnserveSet Stopping"),
            // The others would have no quorum.
            (
                |seen| {
                    seen.fenced.insert(1);
                    fail(seen, 2);
                },
                "-",
            ),
        ],
    ),
    (
        "GrowVolumes",
        &[
            (|_| {}, "-"),
            (
                |seen| {
                    seen.spec.storage.size.0 = "16Gi".into();
                    volume(seen, 1).class = Some("elastic".into());
                    seen.expandable_classes.insert("elastic".into(), true);
                },
                "GrowVolume GrowingStorage",
            ),
            // Its StorageClass does not allow expansion.
            (|seen| seen.spec.storage.size.0 = "16Gi".into(), "-"),
        ],
    ),
    (
        "UpdateFailedMembers",
        &[
            (|_| {}, "-"),
            (change_spec, "-"),
            (|seen| fail(seen, 1), "-"),
            (
                |seen| {
                    change_spec(seen);
                    fail(seen, 1);
                },
                "ReplaceSet Updating",
            ),
            (
                |seen| {
                    change_spec(seen);
                    fail(seen, 1);
                    set(seen, 1).template = made("same");
                },
                "DeletePod Updating",
            ),
            (
                |seen| {
                    change_spec(seen);
                    fail(seen, 1);
                    seen.spec.update.paused = true;
                },
                "-",
            ),
        ],
    ),
    (
        "RemountVolumes",
        &[
            (|_| {}, "-"),
            (|seen| refuse(seen, 1, DISK_FAILED), "DeletePod Remounting"),
            (|seen| refuse(seen, 1, DATA_LOST), "-"),
            // This pod has already remounted the volume.
            (
                |seen| {
                    refuse(seen, 1, DISK_FAILED);
                    pod(seen, 1).created = Some(ago(5));
                },
                "-",
            ),
        ],
    ),
    (
        "RefuseRecovery",
        &[
            (|_| {}, "-"),
            (lose_quorum, "-"),
            (
                |seen| {
                    lose_quorum(seen);
                    annotate(seen, RECOVER, "db-0");
                },
                "Rest !RecoveryRefused",
            ),
        ],
    ),
    (
        "ReportLostQuorum",
        &[
            (|_| {}, "-"),
            (lose_quorum, "Rest !QuorumLost"),
            // The others are a quorum.
            (|seen| refuse(seen, 1, DATA_LOST), "-"),
        ],
    ),
    (
        "RefuseFirstVersion",
        &[
            (|seen| seen.members.clear(), "-"),
            (
                |seen| {
                    seen.members.clear();
                    seen.spec.version = Some("9.0.0".into());
                },
                "Rest !VersionRefused",
            ),
            // Existing members keep their version.
            (|seen| seen.spec.version = Some("9.0.0".into()), "-"),
        ],
    ),
    (
        "ClearAlarms",
        &[
            (|_| {}, "-"),
            (
                |seen| raise(seen, AlarmKind::NoSpace),
                "Wait ReclaimingSpace",
            ),
            (
                |seen| {
                    raise(seen, AlarmKind::NoSpace);
                    seen.spec.repair.mode = RepairMode::Manual;
                },
                "Rest !NoSpace",
            ),
            (
                |seen| raise(seen, AlarmKind::Corrupt),
                "Rest !CorruptUndecided",
            ),
            (
                |seen| {
                    raise(seen, AlarmKind::Corrupt);
                    seen.is_hashing = true;
                },
                "Wait ComparingKeys",
            ),
        ],
    ),
    (
        "MoveLeadership",
        &[
            (|_| {}, "-"),
            (|seen| cordon(seen, 0), "MoveLeader VacatingNode"),
            (|seen| cordon(seen, 1), "-"),
            // No other member can lead.
            (|seen| (0..3).for_each(|number| cordon(seen, number)), "-"),
        ],
    ),
    (
        "UpdateCrowdingMembers",
        &[
            (|_| {}, "-"),
            (
                |seen| {
                    change_spec(seen);
                    crowd_out(seen);
                },
                "ReplaceSet Updating",
            ),
            // The members already run the current spec.
            (crowd_out, "-"),
            (
                |seen| {
                    change_spec(seen);
                    crowd_out(seen);
                    seen.spec.pod.anti_affinity = AntiAffinity::Required;
                },
                "-",
            ),
            // One is being updated already.
            (
                |seen| {
                    change_spec(seen);
                    crowd_out(seen);
                    operate(seen, OperationType::Roll, 1);
                },
                "-",
            ),
        ],
    ),
    (
        "ContinueOperation",
        &[
            (|_| {}, "-"),
            // The objects of a manually removed member are deleted.
            (|seen| remove(seen, 1), "DeleteSet Replacing"),
            (|seen| refuse(seen, 1, DATA_LOST), "UnserveSet Replacing"),
            (
                |seen| {
                    change_spec(seen);
                    operate(seen, OperationType::Roll, 1);
                },
                "ReplaceSet Updating",
            ),
            // Its successor is unschedulable, and gets this member's node.
            (|seen| replace_crowded(seen, 1), "UnserveSet Replacing"),
            (
                |seen| {
                    replace_crowded(seen, 1);
                    set(seen, 1).serving = false;
                    pod(seen, 1).serving = false;
                },
                "ScaleSet Replacing",
            ),
            // The others would have no quorum without it, or its node is cordoned.
            (
                |seen| {
                    replace_crowded(seen, 1);
                    fail(seen, 2);
                },
                "Wait Replacing",
            ),
            (
                |seen| {
                    replace_crowded(seen, 1);
                    cordon(seen, 1);
                },
                "Wait Replacing",
            ),
            // The updated member is ready again.
            (|seen| operate(seen, OperationType::Roll, 1), "-"),
            // The spec has the old number of replicas again.
            (|seen| operate(seen, OperationType::Shrink, 1), "-"),
        ],
    ),
    (
        "HibernateCluster",
        &[
            (|_| {}, "-"),
            (|seen| seen.spec.hibernated = true, "ScaleSet Stopping"),
        ],
    ),
    (
        "DeleteRetiredVolumes",
        &[
            (|_| {}, "-"),
            (|seen| retire(seen, "Shrink", 0), "DeleteVolume Arranging"),
            (
                |seen| {
                    retire(seen, "Shrink", 0);
                    seen.spec.storage.retain.on_scale_down = RetainPolicy::Retain;
                },
                "-",
            ),
            (|seen| retire(seen, "Replace", 23), "-"),
            (|seen| retire(seen, "Replace", 25), "DeleteVolume Arranging"),
            (|seen| retire(seen, "Recover", 900), "-"),
        ],
    ),
    (
        "ReplaceMember",
        &[
            (|_| {}, "-"),
            (|seen| fail(seen, 1), "-"),
            (
                |seen| {
                    refuse(seen, 1, DATA_LOST);
                    seen.spec.repair.mode = RepairMode::Manual;
                },
                "Rest !DataLost",
            ),
            (
                |seen| {
                    refuse(seen, 1, DATA_LOST);
                    seen.spec.repair.disk_grace = "1h".into();
                },
                "Wait DataLost",
            ),
            (|seen| _ = seen.replace.insert(1), "Hold Replacing"),
        ],
    ),
    (
        "RefuseSmallSizes",
        &[
            (|_| {}, "-"),
            (
                |seen| {
                    volume(seen, 1).size = Some(8 << 30);
                    seen.spec.storage.size.0 = "256Mi".into();
                },
                "Rest !StorageTooSmall",
            ),
            // The spec never had a larger size.
            (|seen| seen.spec.storage.size.0 = "256Mi".into(), "-"),
        ],
    ),
    (
        "RefuseVersion",
        &[
            (|_| {}, "-"),
            (
                |seen| seen.spec.version = Some("9.0.0".into()),
                "Rest !VersionRefused",
            ),
        ],
    ),
    (
        "PrepareDowngrade",
        &[
            (|_| {}, "-"),
            (
                |seen| {
                    seen.settings.releases = RELEASES;
                    seen.spec.version = Some("0.0.1".into());
                },
                "Downgrade Updating",
            ),
            // The downgrade was reverted.
            (
                |seen| {
                    seen.settings.releases = RELEASES;
                    answer(seen, 0).downgrade_target = Some((3, 6));
                },
                "Downgrade Updating",
            ),
        ],
    ),
    (
        "ChangeTLS",
        &[
            (|_| {}, "-"),
            (
                |seen| seen.spec.tls.enabled = Some(true),
                "Wait ChangingTLS",
            ),
            // The annotation is set although no change of TLS is in progress.
            (|seen| annotate(seen, CLIENTS_MOVED, "tls"), "-"),
        ],
    ),
    (
        "UpdateMember",
        &[
            (|_| {}, "-"),
            (change_spec, "ReplaceSet Updating"),
            (
                |seen| {
                    change_spec(seen);
                    fail(seen, 2);
                },
                "-",
            ),
            (
                |seen| {
                    change_spec(seen);
                    seen.spec.update.paused = true;
                },
                "-",
            ),
        ],
    ),
    (
        "ReportUnknownMembers",
        &[
            (|_| {}, "-"),
            (
                |seen| {
                    let outside = Member {
                        id: 77,
                        name: "outside".into(),
                        peer_urls: vec!["http://outside:2380".into()],
                        learner: false,
                    };
                    seen.member_list.as_mut().unwrap().push(outside);
                },
                "Rest !UnknownMember",
            ),
        ],
    ),
    (
        "ScaleIn",
        &[
            (|_| {}, "-"),
            (|seen| seen.spec.replicas = 1, "UnserveSet Shrinking"),
            (
                |seen| {
                    seen.spec.replicas = 1;
                    seen.fenced.insert(2);
                },
                "Wait Shrinking",
            ),
            (|seen| seen.spec.replicas = 5, "-"),
        ],
    ),
    (
        "ScaleOut",
        &[
            (|_| {}, "-"),
            (|seen| seen.spec.replicas = 5, "Hold Growing"),
            (
                |seen| {
                    seen.spec.replicas = 5;
                    fail(seen, 1);
                },
                "Wait Growing",
            ),
            (|seen| seen.spec.replicas = 1, "-"),
        ],
    ),
    (
        "AwaitAlarms",
        &[
            (|_| {}, "-"),
            (
                |seen| raise(seen, AlarmKind::NoSpace),
                "Wait ReclaimingSpace",
            ),
        ],
    ),
    (
        "DefragmentMembers",
        &[
            (|_| {}, "-"),
            (
                |seen| annotate(seen, DEFRAGMENT, "now"),
                "Defragment Defragmenting",
            ),
            (
                |seen| {
                    annotate(seen, DEFRAGMENT, "now");
                    fail(seen, 1);
                },
                "-",
            ),
        ],
    ),
    (
        "ReportStaleRecovery",
        &[
            (|_| {}, "-"),
            (
                |seen| annotate(seen, RECOVER, r#"{"from":"db-0","discard":["db-1"]}"#),
                "Rest !RecoveryRefused",
            ),
            (
                |seen| annotate(seen, RECOVER, r#"{"from":"db-0","discard":["db-7"]}"#),
                "-",
            ),
        ],
    ),
    (
        "ReportRefusedFence",
        &[
            (|_| {}, "-"),
            (|seen| _ = seen.fenced.insert(1), "Rest !FenceRefused"),
        ],
    ),
    (
        "ReportFailedRequests",
        &[
            (|_| {}, "-"),
            (
                |seen| {
                    seen.network_policy = None;
                    defer(seen, "CreateNetworkPolicy");
                },
                "Rest !RequestRefused",
            ),
            // It is no longer needed.
            (|seen| defer(seen, "CreateNetworkPolicy"), "-"),
        ],
    ),
    (
        "ReportInvalidWindows",
        &[
            (|_| {}, "-"),
            (
                |seen| seen.maintenance.parse_error = Some("found 25".into()),
                "Rest !InvalidSchedule",
            ),
        ],
    ),
    (
        "ReportUnknownCluster",
        &[(|_| {}, "-"), (forget_cluster, "Rest !AdoptionRequired")],
    ),
    (
        "AwaitQuorum",
        &[
            (|_| {}, "-"),
            (|seen| seen.member_list = None, "Wait NoQuorum"),
        ],
    ),
    (
        "AwaitUpdate",
        &[
            (|_| {}, "-"),
            (
                |seen| {
                    change_spec(seen);
                    fail(seen, 1);
                    set(seen, 1).template = made("same");
                    pod(seen, 1).template = made("same");
                },
                "Rest !UpdateHalted",
            ),
            // The next member can be restarted.
            (change_spec, "-"),
        ],
    ),
    (
        "AwaitMembers",
        &[
            (|_| {}, "-"),
            (|seen| fail(seen, 1), "Wait MembersNotReady"),
        ],
    ),
];

/// Adds a new member that is unschedulable because of the anti-affinity of the others.
fn crowd_out(seen: &mut Observed) {
    let mut new = seen.members[&1].clone();
    let record = new.record.as_mut().unwrap().record.as_mut().unwrap();
    record.action = Action::Hold;
    new.response = None;
    let set = new.set.as_mut().unwrap();
    (set.serving, set.template) = (false, made("same"));
    new.volume.as_mut().unwrap().cluster_id = None;
    new.pod = Some(ObservedPod {
        since: Some(ago(6)),
        template: made("same"),
        problem: Some("not scheduled: 3 node(s) didn't match pod anti-affinity rules".into()),
        ..ObservedPod::default()
    });
    seen.members.insert(3, new);
}

/// Makes the unschedulable member the successor of a healthy one.
fn replace_crowded(seen: &mut Observed, number: i64) {
    crowd_out(seen);
    seen.spec.pod.anti_affinity = AntiAffinity::Required;
    seen.replace.insert(number);
    operate(seen, OperationType::Replace, number);
    seen.status.operation.as_mut().unwrap().partner = Some(3);
}

fn retire(seen: &mut Observed, by: &str, hours: i64) {
    let volume = Volume {
        retired_by: Some(by.into()),
        retired_at: Some(ago(60 * hours)),
        ..Volume::default()
    };
    seen.retired.insert(7, volume);
}

/// Formats a decision as in the tables.
fn text(decided: Option<Verdict>) -> String {
    let Some(verdict) = decided else {
        return "-".to_owned();
    };
    let stalled = verdict
        .stalled
        .map(|because| format!(" !{}", because.reason));
    let working = verdict
        .working
        .map(|because| format!(" {}", because.reason));
    let reason = stalled.or(working).unwrap_or_default();
    format!("{}{reason}", verdict.step.name())
}

fn idle_cluster() -> Observed {
    let mut seen = healthy_cluster(3);
    // This operator created all objects, so no update is pending.
    for number in 0..3 {
        set(&mut seen, number).template = made("same");
        pod(&mut seen, number).template = made("same");
    }
    settled(seen).0
}

#[test]
fn each_rule_decides_as_its_table_says() {
    let mut wrong = Vec::new();
    for (name, rows) in TABLES {
        let rule = RULES.iter().find(|rule| rule.name == *name).unwrap();
        for (index, (change, expected)) in rows.iter().enumerate() {
            let mut seen = idle_cluster();
            change(&mut seen);
            let mut status = seen.status.clone();
            let decided = text(rule.decide(&Facts::of(&seen), &mut status));
            if decided != *expected {
                wrong.push(format!("{name}, row {index}: {decided}, not {expected}"));
            }
        }
        let decides = rows.iter().any(|(_, decision)| *decision != "-");
        let yields = rows.iter().any(|(_, decision)| *decision == "-");
        assert!(decides && yields, "{name} has only one answer");
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_rule_has_a_table_and_a_name_of_its_own() {
    let rules: Vec<&str> = RULES.iter().map(|rule| rule.name).collect();
    let tables: Vec<&str> = TABLES.iter().map(|(name, _)| *name).collect();
    assert_eq!(rules, tables);
    let names: BTreeSet<&str> = rules.iter().copied().chain([AT_REST]).collect();
    assert_eq!(names.len(), rules.len() + 1);
}

/// If several rules would decide, the first one wins, and the plan has its name.
#[test]
fn the_first_rule_that_decides_wins() {
    let won = |change: fn(&mut Observed)| {
        let mut seen = idle_cluster();
        change(&mut seen);
        plan(&seen).rule
    };
    assert_eq!(won(|_| {}), AT_REST);
    let all: fn(&mut Observed) = |seen| {
        seen.spec.replicas = 5;
        change_spec(seen);
        seen.peer_service = None;
    };
    assert_eq!(won(all), "MaintainSharedObjects");
    let two: fn(&mut Observed) = |seen| {
        seen.spec.replicas = 5;
        seen.spec.update.paused = true;
        change_spec(seen);
    };
    assert_eq!(won(two), "ScaleOut");
}

/// An alarm that only a user can clear blocks no other rule, and stays reported.
#[test]
fn what_people_have_to_clear_stays_reported_while_others_decide() {
    let mut seen = idle_cluster();
    raise(&mut seen, AlarmKind::NoSpace);
    seen.spec.repair.mode = RepairMode::Manual;
    refuse(&mut seen, 1, DATA_LOST);
    seen.replace.insert(1);
    let (seen, step) = settled(seen);
    assert_eq!(step.name(), "UnserveSet");
    let mut conditions = seen.status.conditions.iter();
    assert!(
        conditions.any(|condition| condition.type_ == "Stalled" && condition.reason == "NoSpace")
    );
}

/// A record that says `run` is what makes a member one of the cluster.
#[test]
fn the_tables_begin_with_a_cluster_at_rest() {
    let seen = idle_cluster();
    assert_eq!(plan(&seen).rule, AT_REST);
    let said = seen
        .members
        .values()
        .filter_map(ObservedMember::bootstrap_record);
    assert_eq!(said.filter(|said| said.action == Action::Run).count(), 3);
}
