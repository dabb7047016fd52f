//! One truth table for each rule of the planner: a change to a cluster of three healthy members, and the rule's
//! decision.

use std::collections::BTreeSet;

use contract::{
    Action, Termination,
    health::{
        self,
        Reason::{FarBehind, HungDisk, SlowDisk},
    },
};
use crds::{
    cluster::{AntiAffinity, RepairMode, RetainPolicy},
    requests::RestorePhase,
    status::{Operation, OperationType},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use planner::{
    etcd::{Alarm, AlarmKind, Member, StatusReport},
    facts::Facts,
    message::Reason,
    names::{ADOPT, CLIENTS_MOVED, DEFRAGMENT, FINAL_BACKUP_FINALIZER, RECOVER},
    observed::{
        DeferredStep, Foreign, Observed, ObservedNode,
        backups::{Progress, StagedMember, Task},
        member::{Drift, ObservedMember, ObservedStatefulSet, Volume},
        pod::{DATA_LOST, DISK_FAILED, ObservedPod},
    },
    plan::{
        plan,
        rules::{AT_REST, RULES},
    },
    step::{
        EtcdStep, Step, backup::BackupStep, change::StatusChange, verdict::Verdict, wait::Awaited,
    },
    versions::Release,
};
use serde_json::{from_value, json};

use crate::{
    UNKNOWN_MEMBER_ID,
    generate::{
        CURRENT_SPEC, FOREIGN_CLUSTER_ID, GIB, OLDER_SPEC, etcd_id_of, healthy_cluster, in_minutes,
        minutes_ago, template_of,
    },
    migration::{request_cutover, start_following},
    plan_until_stable, sites, with_stable_status,
};

/// A change to the healthy cluster, and the rule's expected decision.
type Row = (fn(&mut Observed), Decision);

struct TruthTable {
    rule: &'static str,
    rows: &'static [Row],
}

/// The step that a rule chooses, and the reason that it gives for the condition Reconciling or Stalled.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Decision {
    step: Option<&'static str>,
    reconciling: Option<&'static str>,
    stalled: Option<&'static str>,
}

/// The rule leaves the decision to the later rules.
const NO_DECISION: Decision = Decision {
    step: None,
    reconciling: None,
    stalled: None,
};

/// The decision to take the step of this name. "Wait" does nothing while something is in progress. "Rest" does nothing
/// because the cluster is in the desired state, or a user has to act.
const fn step(name: &'static str) -> Decision {
    Decision {
        step: Some(name),
        ..NO_DECISION
    }
}

/// The rule removes the operation from the status, and leaves the step to the later rules.
const NO_OPERATION: Decision = step("no operation");

/// The rule puts an operation into the status, and leaves the step to the later rules.
const fn begins(operation: OperationType) -> Decision {
    step(match operation {
        OperationType::Replace => "a replacement",
        OperationType::Abandon => "an abandonment",
        _ => "another operation",
    })
}

impl Decision {
    /// The operator makes progress by itself.
    const fn reconciling(self, reason: &'static str) -> Self {
        Self {
            reconciling: Some(reason),
            ..self
        }
    }

    /// A user has to act.
    const fn stalled(self, reason: &'static str) -> Self {
        Self {
            stalled: Some(reason),
            ..self
        }
    }
}

// The members of the cluster that the tables start from.
const LEADER: i64 = 0;
const FOLLOWER: i64 = 1;
const OTHER_FOLLOWER: i64 = 2;
/// The number that the next member gets.
const NEW_MEMBER: i64 = 3;
fn no_change(_: &mut Observed) {}

/// A release that implements an older etcd, and the running one.
const RELEASES: &[Release] = &[
    Release {
        cairn: (0, 2),
        etcd: (3, 6),
    },
    Release {
        cairn: (0, 3),
        etcd: (3, 7),
    },
];

fn member_mut(observed: &mut Observed, number: i64) -> &mut ObservedMember {
    observed.members.get_mut(&number).unwrap()
}

fn statefulset_mut(observed: &mut Observed, number: i64) -> &mut ObservedStatefulSet {
    member_mut(observed, number).stateful_set.as_mut().unwrap()
}

fn volume_mut(observed: &mut Observed, number: i64) -> &mut Volume {
    member_mut(observed, number).volume.as_mut().unwrap()
}

fn pod_mut(observed: &mut Observed, number: i64) -> &mut ObservedPod {
    member_mut(observed, number).pod.as_mut().unwrap()
}

fn response_mut(observed: &mut Observed, number: i64) -> &mut StatusReport {
    let report = member_mut(observed, number).response.as_mut().unwrap();
    report.as_mut().unwrap()
}

/// Its own PVC is an hour old.
fn unlist_last_member(observed: &mut Observed, minutes_since_first_pvc: u8) {
    observed
        .member_list
        .as_mut()
        .unwrap()
        .retain(|member| member.id != etcd_id_of(OTHER_FOLLOWER));
    volume_mut(observed, OTHER_FOLLOWER).created_at = Some(minutes_ago(60));
    volume_mut(observed, LEADER).created_at = Some(minutes_ago(minutes_since_first_pvc.into()));
}

fn outgrow_noted_revision(observed: &mut Observed) {
    let leader = response_mut(observed, LEADER);
    (leader.revision, leader.db_in_use, leader.db_quota) = (9, GIB, 2 * GIB);
    observed.status.next_compaction = from_value(json!({ "revision": 5, "atBytes": GIB })).unwrap();
    observed.compacted = Some(false);
}

/// Makes a member fail: its server does not answer, and its pod has not been ready for ten minutes.
fn fail_member(observed: &mut Observed, number: i64) {
    member_mut(observed, number).response = Some(Err(planner::etcd::CallError::Timeout));
    let pod = pod_mut(observed, number);
    pod.ready = false;
    pod.readiness_changed_at = Some(minutes_ago(10));
    pod.created = Some(minutes_ago(60));
    let name = observed.names.member(number);
    let status = observed
        .status
        .members
        .iter_mut()
        .find(|status| status.name == name)
        .unwrap();
    status.down_since = Some(Time(minutes_ago(10)));
}

/// Makes a member fail because its server exits with this reason.
fn crash_member(observed: &mut Observed, number: i64, reason: &str) {
    fail_member(observed, number);
    pod_mut(observed, number).start_refusal = Some(Termination {
        reason: reason.into(),
        message: "no data".into(),
        exit_code: 64,
    });
}

/// Makes a member drain its clients since ten minutes ago, in a pod that is a day old.
fn drain_member(observed: &mut Observed, number: i64, reason: health::Reason) {
    let mut response = response_mut(observed, number).clone();
    let problem = health::Problem {
        reason,
        is_draining: true,
    };
    response.errors.push(problem.to_string());
    response.health = Some(problem);
    fail_member(observed, number);
    member_mut(observed, number).response = Some(Ok(response));
    pod_mut(observed, number).created = Some(minutes_ago(24 * 60));
}

fn lose_quorum(observed: &mut Observed) {
    observed.member_list = None;
    crash_member(observed, FOLLOWER, DATA_LOST);
    crash_member(observed, OTHER_FOLLOWER, DATA_LOST);
}

fn annotate(observed: &mut Observed, key: &str, value: &str) {
    observed.annotations.insert(key.into(), value.into());
}

/// Makes a step deferred: the API server has refused it, and its backoff is not over.
fn defer_step(observed: &mut Observed, step: &'static str) {
    let deferred = DeferredStep {
        attempts: 1,
        until: in_minutes(1),
        message: "exceeded quota".into(),
        refused: Some(Reason::RequestRefused),
    };
    observed.deferred.insert(step.into(), deferred);
}

/// An object of an earlier cluster with the same name, whose UID was `old`.
fn foreign_object(kind: &'static str, name: &str) -> Foreign {
    Foreign {
        kind,
        name: name.into(),
        cluster_uid: "old".into(),
        ..Foreign::default()
    }
}

fn raise_alarm(observed: &mut Observed, kind: AlarmKind) {
    observed.alarms.push(Alarm {
        kind,
        member: etcd_id_of(FOLLOWER),
    });
}

/// Makes all members run an older spec.
fn outdate_all_members(observed: &mut Observed) {
    for number in 0..3 {
        statefulset_mut(observed, number).template = template_of(OLDER_SPEC);
        pod_mut(observed, number).template = template_of(OLDER_SPEC);
    }
}

fn cordon_node_of(observed: &mut Observed, number: i64) {
    let node = ObservedNode {
        ready: true,
        cordoned: true,
        ..ObservedNode::default()
    };
    let name = format!("cordoned-{number}");
    pod_mut(observed, number).node = Some(name.clone());
    observed.nodes.insert(name, node);
}

fn start_operation(observed: &mut Observed, r#type: OperationType, member: i64) {
    observed.status.operation = Some(Operation {
        id: "operation".into(),
        member_name: None,
        r#type,
        member,
        partner: None,
        step: String::new(),
        spec_hash: "spec".into(),
        started_at: Time(minutes_ago(1)),
        attempt: 1,
        deadline: Time(in_minutes(9)),
        learner_since: None,
    });
}

/// Removes a member from etcd's member list, as a user might.
fn remove_from_etcd(observed: &mut Observed, number: i64) {
    let index = usize::try_from(number).unwrap();
    observed.member_list.as_mut().unwrap().remove(index);
}

/// Removes every source of the cluster ID: the status, the PVCs, and the responses of the members.
fn forget_cluster_id(observed: &mut Observed) {
    observed.status.cluster_id = None;
    for number in 0..3 {
        volume_mut(observed, number).cluster_id = None;
        fail_member(observed, number);
    }
}

fn enable_backups(observed: &mut Observed) {
    observed.spec.backup = from_value(json!({ "volume": { "claimName": "backups" } })).unwrap();
    observed.spec.network_policy.enabled = false;
}

fn delete_with_final_backup(observed: &mut Observed, minutes_since_deletion: i64) {
    enable_backups(observed);
    observed.spec.backup.as_mut().unwrap().before_deletion = true;
    observed.backups.finalizers = vec![FINAL_BACKUP_FINALIZER.into()];
    observed.backups.deleted = Some(minutes_ago(minutes_since_deletion));
}

/// Adds an EtcdRestore in this phase. The write of its status is deferred, because it would otherwise come first.
fn start_restore(observed: &mut Observed, phase: RestorePhase) {
    enable_backups(observed);
    let request =
        json!({ "metadata": { "name": "undo", "uid": "r" }, "spec": { "cluster": "db" } });
    observed.backups.restores = vec![from_value(request).unwrap()];
    let progress = Progress {
        request: "r".into(),
        phase,
        since: minutes_ago(1),
        peer_url: observed.names.peer_url(NEW_MEMBER),
        ..Progress::default()
    };
    observed.backups.staged = (phase != RestorePhase::Pending).then(|| StagedMember {
        member: NEW_MEMBER,
        volume: Volume::default(),
        progress,
    });
    defer_step(observed, "ReportRestore");
}

fn delete_old_sets(observed: &mut Observed) {
    for member in observed.members.values_mut() {
        (member.stateful_set, member.pod) = (None, None);
    }
}

/// Makes the cluster a new one with backups. `policy` is `spec.bootstrap.onExistingBackup`, and `pod_result` is the
/// result of the pod that checks the archive.
fn set_archive_check(
    observed: &mut Observed,
    policy: &str,
    pod_result: Option<Result<&str, &str>>,
) {
    enable_backups(observed);
    observed.members.clear();
    observed.status.cluster_id = None;
    // Ask the rule for the name of the pod that checks the archive.
    let verdict = RULES
        .iter()
        .find(|rule| rule.name == "CheckOwnArchive")
        .unwrap()
        .decide(&Facts::of(observed));
    let Step::Backup(step) = verdict.unwrap().step else {
        panic!("no step for backups");
    };
    let BackupStep::CheckArchive(pod) = *step else {
        panic!("the step does not check the archive");
    };
    let task = Task {
        pod: ObservedPod {
            created: Some(minutes_ago(1)),
            ..ObservedPod::default()
        },
        ended: pod_result.map(|result| {
            result
                .map(str::to_owned)
                .map_err(|error| planner::observed::backups::TaskError {
                    failure: (pod_result == NO_ARCHIVE)
                        .then_some(contract::backup::TaskFailure::NoArchive),
                    message: error.to_owned(),
                })
        }),
        ..Task::default()
    };
    observed.backups.tasks.insert(pod, task);
    observed.spec.bootstrap = from_value(json!({ "onExistingBackup": policy })).unwrap();
}

// The results of the pod that checks the archive.
const CHECK_RUNNING: Option<Result<&str, &str>> = None;
const NO_ARCHIVE: Option<Result<&str, &str>> = Some(Err("Error: there is no archive in s3://a/b"));
const ARCHIVE_WITH_BACKUP: Option<Result<&str, &str>> = Some(Ok(""));
const DAMAGED_ARCHIVE: Option<Result<&str, &str>> = Some(Err("Error: history.json is damaged"));

/// One table for each rule, in the order of the planner. A row is (a change to the idle cluster, the rule's decision).
const TABLES: &[TruthTable] = &[
    TruthTable {
        rule: "KeepVolumes",
        rows: &[
            (no_change, NO_DECISION),
            // The spec retains PVCs by default, so an owner reference is removed, even while the cluster is deleted.
            (
                |observed| volume_mut(observed, LEADER).owned = true,
                step("OwnVolume").reconciling("Arranging"),
            ),
            (
                |observed| {
                    volume_mut(observed, LEADER).owned = true;
                    observed.deleting = true;
                },
                step("OwnVolume").reconciling("Arranging"),
            ),
            (
                |observed| {
                    volume_mut(observed, LEADER).owned = true;
                    observed.spec.storage.retain.on_delete = RetainPolicy::Delete;
                },
                NO_DECISION,
            ),
            (
                |observed| {
                    volume_mut(observed, LEADER).owned = true;
                    defer_step(observed, "OwnVolume");
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "BackUpBeforeDeletion",
        rows: &[
            // The cluster is deleted without the finalizer for a final backup.
            (
                |observed| observed.backups.deleted = Some(minutes_ago(1)),
                NO_DECISION,
            ),
            (
                |observed| delete_with_final_backup(observed, 1),
                step("StartBackup").reconciling("Deleting"),
            ),
            // The pod of the final backup is running.
            (
                |observed| {
                    delete_with_final_backup(observed, 1);
                    observed
                        .backups
                        .tasks
                        .insert("db-backup-final".into(), Task::default());
                },
                step("Wait").reconciling("Deleting"),
            ),
            // The API server refuses the backup pod, which is retried.
            (
                |observed| {
                    delete_with_final_backup(observed, 1);
                    defer_step(observed, "StartBackup");
                },
                step("Wait").stalled("FinalBaseFailed"),
            ),
            // The final backup times out 15 minutes after the deletion.
            (
                |observed| delete_with_final_backup(observed, 16),
                step("SkipFinalBase").reconciling("Deleting"),
            ),
        ],
    },
    TruthTable {
        rule: "AwaitDeletion",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| observed.deleting = true,
                step("Rest").reconciling("Deleting"),
            ),
        ],
    },
    TruthTable {
        rule: "SuspendReconciliation",
        rows: &[
            (no_change, NO_DECISION),
            (lose_quorum, NO_DECISION),
            (|observed| observed.spec.paused = true, step("Rest")),
        ],
    },
    TruthTable {
        rule: "ResolveNameConflicts",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| {
                    observed
                        .foreign
                        .push(foreign_object("Service", "db-client"))
                },
                step("Rest").stalled("NameConflict"),
            ),
            (
                |observed| {
                    let service = foreign_object("Service", "db-client");
                    observed.foreign.push(Foreign {
                        will_be_deleted: true,
                        ..service
                    });
                },
                step("Wait").reconciling("AwaitingRemoval"),
            ),
            (
                |observed| {
                    member_mut(observed, FOLLOWER).stateful_set = None;
                    response_mut(observed, FOLLOWER).cluster_id = FOREIGN_CLUSTER_ID;
                    observed.foreign.push(Foreign {
                        cluster_uid: observed.names.label_uid.clone(),
                        ..foreign_object("StatefulSet", "db-1")
                    });
                },
                step("UnservePod").stalled("NameConflict"),
            ),
            // The running cluster has no member db-7, so it ignores a foreign PVC of that name.
            (
                |observed| {
                    observed
                        .foreign
                        .push(foreign_object("PersistentVolumeClaim", "db-7"))
                },
                NO_DECISION,
            ),
            // A new cluster adopts the PVC of an earlier one only if an annotation has that cluster's UID, here "old".
            (
                |observed| {
                    observed.members.clear();
                    observed
                        .foreign
                        .push(foreign_object("PersistentVolumeClaim", "db-7"));
                },
                step("Rest").stalled("AdoptionRequired"),
            ),
            (
                |observed| {
                    observed.members.clear();
                    observed
                        .foreign
                        .push(foreign_object("PersistentVolumeClaim", "db-7"));
                    annotate(observed, ADOPT, "old");
                },
                step("AdoptVolume").reconciling("Adopting"),
            ),
        ],
    },
    TruthTable {
        rule: "StopMovedMembers",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| {
                    (0..3).for_each(|number| {
                        volume_mut(observed, number).moved_from = Some("old".into())
                    })
                },
                step("ScaleSet").reconciling("Stopping"),
            ),
        ],
    },
    TruthTable {
        rule: "MaintainCertificates",
        rows: &[
            (no_change, NO_DECISION),
            (
                // TLS is enabled and there is no CA yet, so one is created.
                |observed| observed.names.uses_tls = true,
                step("FoundAuthority").reconciling("Certifying"),
            ),
        ],
    },
    TruthTable {
        rule: "SwitchToRestoredMember",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| start_restore(observed, RestorePhase::Restoring),
                NO_DECISION,
            ),
            (
                |observed| start_restore(observed, RestorePhase::Stopping),
                step("ScaleSet").reconciling("Restoring"),
            ),
            // Deleting the EtcdRestore before the cut-over advances the restore to the phase Failed.
            (
                |observed| {
                    start_restore(observed, RestorePhase::Stopping);
                    observed.backups.restores.clear();
                },
                step("AdvanceRestore").reconciling("Restoring"),
            ),
            (
                |observed| {
                    start_restore(observed, RestorePhase::Starting);
                    delete_old_sets(observed);
                    observed
                        .members
                        .insert(NEW_MEMBER, ObservedMember::default());
                },
                step("WriteRecord").reconciling("Restoring"),
            ),
            // An old member that runs again is stopped first.
            (
                |observed| start_restore(observed, RestorePhase::Starting),
                step("ScaleSet").reconciling("Restoring"),
            ),
            // Once the cut-over has begun, it continues even without the EtcdRestore.
            (
                |observed| {
                    start_restore(observed, RestorePhase::CuttingOver);
                    observed.backups.restores.clear();
                },
                step("DeleteSet").reconciling("Restoring"),
            ),
            // The status shows that users were last applied to the old cluster ID, so the cut-over waits for them.
            (
                |observed| {
                    start_restore(observed, RestorePhase::CuttingOver);
                    delete_old_sets(observed);
                    observed.status.access = from_value(json!({ "clusterID": "old" })).unwrap();
                },
                step("Wait").reconciling("Restoring"),
            ),
            // The wait for users ends after two minutes.
            (
                |observed| {
                    start_restore(observed, RestorePhase::CuttingOver);
                    delete_old_sets(observed);
                    observed.status.access = from_value(json!({ "clusterID": "old" })).unwrap();
                    observed.backups.staged.as_mut().unwrap().progress.since = minutes_ago(3);
                },
                step("DeleteRecord").reconciling("Restoring"),
            ),
            (
                |observed| start_restore(observed, RestorePhase::Failed),
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "ReportOlderData",
        rows: &[
            (no_change, NO_DECISION),
            (|observed| unlist_last_member(observed, 90), NO_DECISION),
            (
                |observed| unlist_last_member(observed, 1),
                step("UnserveSet").stalled("OlderDataRestored"),
            ),
            (
                |observed| {
                    unlist_last_member(observed, 1);
                    response_mut(observed, OTHER_FOLLOWER).leader = 0;
                },
                step("Rest").stalled("OlderDataRestored"),
            ),
            (
                |observed| {
                    unlist_last_member(observed, 1);
                    observed.members_to_replace.insert(OTHER_FOLLOWER);
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "AdoptPromotedCluster",
        rows: &[
            (no_change, NO_DECISION),
            (sites::make_standby, NO_DECISION),
            (
                sites::complete_promotion,
                step("NoteCluster").reconciling("Promoting"),
            ),
        ],
    },
    TruthTable {
        rule: "IsolateForeignMembers",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| response_mut(observed, FOLLOWER).cluster_id = FOREIGN_CLUSTER_ID,
                step("UnserveSet").reconciling("ClusterIDMismatch"),
            ),
            // The foreign member is already out of the client Service.
            (
                |observed| {
                    response_mut(observed, FOLLOWER).cluster_id = FOREIGN_CLUSTER_ID;
                    statefulset_mut(observed, FOLLOWER).serving = false;
                    pod_mut(observed, FOLLOWER).serving = false;
                },
                step("Rest").stalled("ClusterIDMismatch"),
            ),
        ],
    },
    TruthTable {
        rule: "CutOver",
        rows: &[
            (no_change, NO_DECISION),
            (start_following, NO_DECISION),
            (
                request_cutover,
                step("PrepareCutover").reconciling("CuttingOver"),
            ),
        ],
    },
    TruthTable {
        rule: "MaintainSharedObjects",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| observed.peer_service = None,
                step("CreatePeerService").reconciling("Arranging"),
            ),
            // The Service exists, but is not up to date.
            (
                |observed| observed.peer_service = Some(false),
                step("ApplyPeerService").reconciling("Arranging"),
            ),
            (
                |observed| observed.client_service = None,
                step("CreateClientService").reconciling("Arranging"),
            ),
            (
                |observed| observed.budget = None,
                step("CreateBudget").reconciling("Arranging"),
            ),
            (
                |observed| observed.budget.as_mut().unwrap().min_available = 1,
                step("ApplyBudget").reconciling("Arranging"),
            ),
            (
                |observed| observed.network_policy = None,
                step("CreateNetworkPolicy").reconciling("Arranging"),
            ),
            (
                |observed| observed.spec.network_policy.enabled = false,
                step("DeleteNetworkPolicy").reconciling("Arranging"),
            ),
            (
                |observed| {
                    observed.network_policy = None;
                    defer_step(observed, "CreateNetworkPolicy");
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "KeepSiteRole",
        rows: &[
            (no_change, NO_DECISION),
            (sites::make_primary, NO_DECISION),
            (
                sites::request_demotion,
                step("DemoteSite").reconciling("Demoting"),
            ),
            (sites::make_standby, NO_OPERATION),
            (
                sites::request_promotion,
                step("PromoteSite").reconciling("Promoting"),
            ),
            (sites::make_superseded, step("Rest").stalled("Superseded")),
        ],
    },
    TruthTable {
        rule: "RevertStatefulSets",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| statefulset_mut(observed, FOLLOWER).drift = Drift::Unrecorded,
                step("NoteSet"),
            ),
            (
                |observed| statefulset_mut(observed, FOLLOWER).drift = Drift::Edited(None),
                step("RevertSet").reconciling("Arranging"),
            ),
        ],
    },
    TruthTable {
        rule: "MaintainMemberObjects",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| volume_mut(observed, FOLLOWER).cluster_id = None,
                step("NoteCluster").reconciling("Arranging"),
            ),
            (
                |observed| member_mut(observed, FOLLOWER).record = None,
                step("WriteRecord").reconciling("Arranging"),
            ),
            (
                |observed| pod_mut(observed, FOLLOWER).record = None,
                step("Announce").reconciling("Arranging"),
            ),
            (
                |observed| statefulset_mut(observed, FOLLOWER).serving = false,
                step("ServeSet").reconciling("Arranging"),
            ),
            (
                |observed| pod_mut(observed, FOLLOWER).serving = false,
                step("ServePod").reconciling("Arranging"),
            ),
            (
                |observed| member_mut(observed, FOLLOWER).stateful_set = None,
                step("CreateSet").reconciling("Arranging"),
            ),
            (
                |observed| {
                    observed.member_list.as_mut().unwrap()[1].peer_urls =
                        vec!["http://10.0.0.7:2380".into()]
                },
                step("MoveMember").reconciling("Arranging"),
            ),
            // A leaving member is not added to the client Service again.
            (
                |observed| {
                    start_operation(observed, OperationType::Shrink, FOLLOWER);
                    statefulset_mut(observed, FOLLOWER).serving = false;
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "StopOrStartStandby",
        rows: &[
            (sites::make_standby, NO_DECISION),
            (
                |observed| {
                    sites::make_standby(observed);
                    observed.spec.hibernated = true;
                },
                step("ScaleSet").reconciling("Stopping"),
            ),
        ],
    },
    TruthTable {
        rule: "SetVolumeOwners",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| observed.spec.storage.retain.on_delete = RetainPolicy::Delete,
                step("OwnVolume").reconciling("Arranging"),
            ),
        ],
    },
    TruthTable {
        rule: "MaintainBackups",
        rows: &[
            (no_change, NO_DECISION),
            (enable_backups, step("WriteArchiver")),
            (
                |observed| {
                    enable_backups(observed);
                    defer_step(observed, "WriteArchiver");
                },
                NO_DECISION,
            ),
            (
                |observed| {
                    enable_backups(observed);
                    observed.backups.unreadable = Some("no CRD".into());
                },
                NO_DECISION,
            ),
            // An archiver still exists although the spec has no backups.
            (
                |observed| observed.backups.archiver = Some(Default::default()),
                step("DeleteArchiver"),
            ),
        ],
    },
    TruthTable {
        rule: "CheckOwnArchive",
        rows: &[
            (enable_backups, NO_DECISION),
            (
                |observed| set_archive_check(observed, "Refuse", CHECK_RUNNING),
                step("Wait").reconciling("CheckingArchive"),
            ),
            (
                |observed| set_archive_check(observed, "Refuse", NO_ARCHIVE),
                NO_DECISION,
            ),
            (
                |observed| set_archive_check(observed, "Refuse", ARCHIVE_WITH_BACKUP),
                step("Wait").stalled("ArchiveHasBackup"),
            ),
            (
                |observed| set_archive_check(observed, "Refuse", DAMAGED_ARCHIVE),
                step("Wait").stalled("ArchiveUnreadable"),
            ),
            (
                |observed| set_archive_check(observed, "Restore", ARCHIVE_WITH_BACKUP),
                NO_DECISION,
            ),
            (
                |observed| set_archive_check(observed, "Restore", DAMAGED_ARCHIVE),
                step("Wait").stalled("ArchiveUnreadable"),
            ),
            (
                |observed| set_archive_check(observed, "Ignore", CHECK_RUNNING),
                NO_DECISION,
            ),
            // The spec names another archive than the one that was checked.
            (
                |observed| {
                    set_archive_check(observed, "Refuse", NO_ARCHIVE);
                    let other = json!({ "volume": { "claimName": "other" } });
                    observed.spec.backup = from_value(other).unwrap();
                },
                step("CheckArchive").reconciling("CheckingArchive"),
            ),
            // The API server refuses the pod that checks the archive.
            (
                |observed| {
                    set_archive_check(observed, "Refuse", CHECK_RUNNING);
                    observed.backups.tasks.clear();
                    defer_step(observed, "CheckArchive");
                },
                step("Wait").stalled("ArchiveUnreadable"),
            ),
            // The pod that checks the archive has no result after ten minutes, so it is deleted.
            (
                |observed| {
                    set_archive_check(observed, "Refuse", CHECK_RUNNING);
                    observed.now = in_minutes(10);
                },
                step("DeleteTask").stalled("ArchiveUnreadable"),
            ),
        ],
    },
    TruthTable {
        rule: "PrepareRestore",
        rows: &[
            (
                |observed| set_archive_check(observed, "Restore", NO_ARCHIVE),
                NO_DECISION,
            ),
            (
                |observed| set_archive_check(observed, "Restore", ARCHIVE_WITH_BACKUP),
                step("BeginRestore").reconciling("Restoring"),
            ),
            (enable_backups, NO_DECISION),
            (
                |observed| start_restore(observed, RestorePhase::Pending),
                step("BeginRestore"),
            ),
            // The restore of a hibernated cluster is refused in its status, so that write must not be deferred here.
            (
                |observed| {
                    start_restore(observed, RestorePhase::Pending);
                    observed.deferred.clear();
                    observed.spec.hibernated = true;
                },
                step("ReportRestore"),
            ),
            // The PVC of a failed restore is deleted.
            (
                |observed| {
                    start_restore(observed, RestorePhase::Failed);
                    observed.backups.restores.clear();
                },
                step("DeleteVolume"),
            ),
            // An existing cluster ignores `spec.bootstrap.restore`. A new one begins the restore.
            (
                |observed| observed.spec.bootstrap = from_value(json!({ "restore": {} })).unwrap(),
                NO_DECISION,
            ),
            (
                |observed| {
                    observed.spec.bootstrap = from_value(json!({ "restore": {} })).unwrap();
                    observed.members.clear();
                    observed.status.cluster_id = None;
                },
                step("BeginRestore").reconciling("Restoring"),
            ),
        ],
    },
    TruthTable {
        rule: "RecoverQuorum",
        rows: &[
            (no_change, NO_DECISION),
            (lose_quorum, NO_DECISION),
            (
                |observed| {
                    lose_quorum(observed);
                    annotate(
                        observed,
                        RECOVER,
                        r#"{"from":"db-0","discard":["db-1","db-2"]}"#,
                    );
                },
                step("UnserveSet").reconciling("RecoveringQuorum"),
            ),
            // The cluster has a quorum, so no member is discarded.
            (
                |observed| {
                    annotate(
                        observed,
                        RECOVER,
                        r#"{"from":"db-0","discard":["db-1","db-2"]}"#,
                    )
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "StopOrStartMembers",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| observed.spec.hibernated = true,
                step("ScaleSet").reconciling("Stopping"),
            ),
            // The current operation finishes first.
            (
                |observed| {
                    observed.spec.hibernated = true;
                    start_operation(observed, OperationType::Roll, FOLLOWER);
                },
                NO_DECISION,
            ),
            (
                |observed| statefulset_mut(observed, FOLLOWER).stopped = true,
                step("ScaleSet").reconciling("Resuming"),
            ),
            (
                |observed| _ = observed.fenced.insert(FOLLOWER),
                step("UnserveSet").reconciling("Stopping"),
            ),
            // The fenced member keeps running, because the others would have no quorum without it.
            (
                |observed| {
                    observed.fenced.insert(FOLLOWER);
                    fail_member(observed, OTHER_FOLLOWER);
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "GrowVolumes",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| {
                    observed.spec.storage.size.0 = "16Gi".into();
                    volume_mut(observed, FOLLOWER).class = Some("elastic".into());
                    observed.expandable_classes.insert("elastic".into(), true);
                },
                step("GrowVolume").reconciling("GrowingStorage"),
            ),
            // The StorageClass of the PVCs does not allow expansion.
            (
                |observed| observed.spec.storage.size.0 = "16Gi".into(),
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "RefuseStandbyVersion",
        rows: &[
            (sites::make_standby, NO_DECISION),
            (
                |observed| {
                    sites::make_standby(observed);
                    observed.spec.version = Some("9.0.0".into());
                },
                step("Rest").stalled("VersionRefused"),
            ),
        ],
    },
    TruthTable {
        rule: "ArrangeStandby",
        rows: &[
            (sites::make_standby, NO_DECISION),
            (
                |observed| {
                    sites::make_standby(observed);
                    observed.spec.replicas = 5;
                },
                step("Hold").reconciling("Arranging"),
            ),
            // A hibernated standby gets no member, and holds up the later rules.
            (
                |observed| {
                    sites::make_standby(observed);
                    (observed.spec.replicas, observed.spec.hibernated) = (5, true);
                },
                step("Rest"),
            ),
        ],
    },
    TruthTable {
        rule: "UpdateFailedMembers",
        rows: &[
            (no_change, NO_DECISION),
            (outdate_all_members, NO_DECISION),
            (|observed| fail_member(observed, FOLLOWER), NO_DECISION),
            // A member that is both outdated and failed gets a new StatefulSet template, and then a new pod.
            (
                |observed| {
                    outdate_all_members(observed);
                    fail_member(observed, FOLLOWER);
                },
                step("ReplaceSet").reconciling("Updating"),
            ),
            (
                |observed| {
                    outdate_all_members(observed);
                    fail_member(observed, FOLLOWER);
                    statefulset_mut(observed, FOLLOWER).template = template_of(CURRENT_SPEC);
                },
                step("DeletePod").reconciling("Updating"),
            ),
            (
                |observed| {
                    outdate_all_members(observed);
                    fail_member(observed, FOLLOWER);
                    observed.spec.update.paused = true;
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "RemountVolumes",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| crash_member(observed, FOLLOWER, DISK_FAILED),
                step("DeletePod").reconciling("Remounting"),
            ),
            (
                |observed| crash_member(observed, FOLLOWER, DATA_LOST),
                NO_DECISION,
            ),
            // The pod was recreated five minutes after the member failed, so it has already remounted the volume.
            (
                |observed| {
                    crash_member(observed, FOLLOWER, DISK_FAILED);
                    pod_mut(observed, FOLLOWER).created = Some(minutes_ago(5));
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "RestartUnhealthyMember",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| drain_member(observed, FOLLOWER, SlowDisk),
                step("DeletePod").reconciling("RestartingUnhealthy"),
            ),
            // It may be receiving a snapshot.
            (
                |observed| drain_member(observed, FOLLOWER, FarBehind),
                NO_DECISION,
            ),
            // The words of its error decide nothing.
            (
                |observed| {
                    drain_member(observed, FOLLOWER, SlowDisk);
                    response_mut(observed, FOLLOWER).health = None;
                },
                NO_DECISION,
            ),
            // A restart has not helped.
            (
                |observed| {
                    drain_member(observed, FOLLOWER, SlowDisk);
                    pod_mut(observed, FOLLOWER).created = Some(minutes_ago(11));
                },
                NO_DECISION,
            ),
            // The quorum needs it.
            (
                |observed| {
                    drain_member(observed, FOLLOWER, SlowDisk);
                    fail_member(observed, OTHER_FOLLOWER);
                },
                NO_DECISION,
            ),
            (
                |observed| {
                    drain_member(observed, FOLLOWER, SlowDisk);
                    observed.spec.repair.mode = RepairMode::Manual;
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "RefuseRecovery",
        rows: &[
            (no_change, NO_DECISION),
            (lose_quorum, NO_DECISION),
            // The annotation is not valid JSON.
            (
                |observed| {
                    lose_quorum(observed);
                    annotate(observed, RECOVER, "db-0");
                },
                step("Rest").stalled("RecoveryRefused"),
            ),
        ],
    },
    TruthTable {
        rule: "ReportLostQuorum",
        rows: &[
            (no_change, NO_DECISION),
            (lose_quorum, step("Rest").stalled("QuorumLost")),
            // The other two members are a quorum.
            (
                |observed| crash_member(observed, FOLLOWER, DATA_LOST),
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "RefuseFirstVersion",
        rows: &[
            (|observed| observed.members.clear(), NO_DECISION),
            (
                |observed| {
                    observed.members.clear();
                    observed.spec.version = Some("9.0.0".into());
                },
                step("Rest").stalled("VersionRefused"),
            ),
            // Existing members keep their version.
            (
                |observed| observed.spec.version = Some("9.0.0".into()),
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "ClearAlarms",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| raise_alarm(observed, AlarmKind::NoSpace),
                step("Wait").reconciling("ReclaimingSpace"),
            ),
            (
                |observed| {
                    raise_alarm(observed, AlarmKind::NoSpace);
                    observed.spec.repair.mode = RepairMode::Manual;
                },
                step("Rest").stalled("NoSpace"),
            ),
            (
                |observed| raise_alarm(observed, AlarmKind::Corrupt),
                step("Rest").stalled("CorruptUndecided"),
            ),
            (
                |observed| {
                    raise_alarm(observed, AlarmKind::Corrupt);
                    observed.alarms[0].member = succession::Fence::for_return(1).alarm().member_id;
                },
                step("Rest").stalled("FencedByMigration"),
            ),
            (
                |observed| {
                    raise_alarm(observed, AlarmKind::Corrupt);
                    observed.is_hashing = true;
                },
                step("Wait").reconciling("ComparingKeys"),
            ),
        ],
    },
    TruthTable {
        rule: "CompactEarly",
        rows: &[
            (no_change, NO_DECISION),
            (outgrow_noted_revision, step("CompactEarly")),
            (
                |observed| {
                    outgrow_noted_revision(observed);
                    observed.spec.repair.early_compaction = Some(false);
                },
                NO_DECISION,
            ),
            (
                |observed| {
                    outgrow_noted_revision(observed);
                    observed.spec.repair.mode = RepairMode::Manual;
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "MoveLeadership",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| cordon_node_of(observed, LEADER),
                step("MoveLeader").reconciling("VacatingNode"),
            ),
            (|observed| cordon_node_of(observed, FOLLOWER), NO_DECISION),
            (
                |observed| {
                    cordon_node_of(observed, LEADER);
                    cordon_node_of(observed, OTHER_FOLLOWER);
                    drain_member(observed, FOLLOWER, SlowDisk);
                },
                NO_DECISION,
            ),
            // All nodes are cordoned, so there is no better leader.
            (
                |observed| (0..3).for_each(|number| cordon_node_of(observed, number)),
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "DeleteRetiredVolumes",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| add_retired_volume(observed, "Shrink", 0),
                step("DeleteVolume").reconciling("Arranging"),
            ),
            (
                |observed| {
                    add_retired_volume(observed, "Shrink", 0);
                    observed.spec.storage.retain.on_scale_down = RetainPolicy::Retain;
                },
                NO_DECISION,
            ),
            // The last argument is the hours since the PVC was retired. A PVC is kept for 24 hours after a replacement,
            // and for ever after a recovery.
            (
                |observed| add_retired_volume(observed, "Replace", 23),
                NO_DECISION,
            ),
            (
                |observed| add_retired_volume(observed, "Replace", 25),
                step("DeleteVolume").reconciling("Arranging"),
            ),
            (
                |observed| add_retired_volume(observed, "Recover", 900),
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "ReplaceStandbyMember",
        rows: &[
            (sites::make_standby, NO_DECISION),
            (
                |observed| {
                    sites::make_standby(observed);
                    observed.members_to_replace.insert(FOLLOWER);
                },
                step("RetireVolume").reconciling("Replacing"),
            ),
            // The only copy stays until another member has one.
            (
                |observed| {
                    sites::make_standby(observed);
                    observed.members_to_replace.insert(FOLLOWER);
                    observed.sites.retain(|number, _| *number == FOLLOWER);
                },
                step("Hold").reconciling("Replacing"),
            ),
        ],
    },
    TruthTable {
        rule: "ScaleInStandby",
        rows: &[
            (sites::make_standby, NO_DECISION),
            (
                |observed| {
                    sites::make_standby(observed);
                    observed.spec.replicas = 1;
                },
                step("RetireVolume").reconciling("Arranging"),
            ),
            // No member has shown a copy.
            (
                |observed| {
                    sites::make_standby(observed);
                    observed.spec.replicas = 1;
                    observed.sites.clear();
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "UpdateStandby",
        rows: &[
            (sites::make_standby, NO_DECISION),
            (
                |observed| {
                    sites::make_standby(observed);
                    outdate_all_members(observed);
                },
                step("ReplaceSet").reconciling("Updating"),
            ),
        ],
    },
    TruthTable {
        rule: "UpdateBlockingMember",
        rows: &[
            (no_change, NO_DECISION),
            // The spec no longer requires anti-affinity, but the outdated pods still block the new member.
            (
                |observed| {
                    outdate_all_members(observed);
                    add_unschedulable_member(observed);
                },
                step("ReplaceSet").reconciling("Updating"),
            ),
            // The same in a scale-out, whose quorum the members are too few for.
            (
                |observed| {
                    outdate_all_members(observed);
                    add_unschedulable_member(observed);
                    observed.spec.replicas = 5;
                },
                step("ReplaceSet").reconciling("Updating"),
            ),
            // The members already run the current spec.
            (add_unschedulable_member, NO_DECISION),
            // The spec still requires anti-affinity, so an update would not help.
            (
                |observed| {
                    outdate_all_members(observed);
                    add_unschedulable_member(observed);
                    observed.spec.pod.anti_affinity = AntiAffinity::Required;
                },
                NO_DECISION,
            ),
            // A member is being updated already.
            (
                |observed| {
                    outdate_all_members(observed);
                    add_unschedulable_member(observed);
                    start_operation(observed, OperationType::Roll, FOLLOWER);
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "FollowSource",
        rows: &[
            (no_change, NO_DECISION),
            (start_following, step("Rest").reconciling("Following")),
        ],
    },
    TruthTable {
        rule: "AbandonLearner",
        rows: &[
            (
                |observed| replace_without_free_node(observed, FOLLOWER),
                NO_DECISION,
            ),
            (
                |observed| {
                    replace_without_free_node(observed, FOLLOWER);
                    volume_mut(observed, NEW_MEMBER).lost = true;
                },
                begins(OperationType::Abandon),
            ),
        ],
    },
    TruthTable {
        rule: "EndOperation",
        rows: &[
            (
                |observed| {
                    outdate_all_members(observed);
                    start_operation(observed, OperationType::Roll, FOLLOWER);
                },
                NO_DECISION,
            ),
            // A requested replacement does not wait behind an update.
            (
                |observed| {
                    outdate_all_members(observed);
                    start_operation(observed, OperationType::Roll, FOLLOWER);
                    observed.members_to_replace.insert(OTHER_FOLLOWER);
                },
                NO_OPERATION,
            ),
            // The spec wants three replicas again, so the scale-in is cancelled.
            (
                |observed| start_operation(observed, OperationType::Shrink, FOLLOWER),
                NO_OPERATION,
            ),
            // The member that was to leave has the only PVC that is not deleted.
            (
                |observed| {
                    observed.spec.replicas = 1;
                    start_operation(observed, OperationType::Shrink, FOLLOWER);
                    delete_volume(observed, LEADER);
                    delete_volume(observed, OTHER_FOLLOWER);
                },
                NO_OPERATION,
            ),
        ],
    },
    TruthTable {
        rule: "BeginOperation",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| remove_from_etcd(observed, FOLLOWER),
                begins(OperationType::Replace),
            ),
            (
                |observed| crash_member(observed, FOLLOWER, DATA_LOST),
                begins(OperationType::Replace),
            ),
        ],
    },
    TruthTable {
        rule: "ContinueOperation",
        rows: &[
            (no_change, NO_DECISION),
            // The objects of a manually removed member are deleted.
            (
                |observed| {
                    remove_from_etcd(observed, FOLLOWER);
                    start_operation(observed, OperationType::Replace, FOLLOWER);
                },
                step("DeleteSet").reconciling("Replacing"),
            ),
            // A member that has lost its data is replaced. First it leaves the client Service.
            (
                |observed| {
                    crash_member(observed, FOLLOWER, DATA_LOST);
                    start_operation(observed, OperationType::Replace, FOLLOWER);
                },
                step("UnserveSet").reconciling("Replacing"),
            ),
            // The successor needs more than the old member would leave.
            (
                |observed| {
                    replace_without_free_node(observed, FOLLOWER);
                    pod_mut(observed, NEW_MEMBER).needs = "more".into();
                },
                step("Wait").reconciling("Replacing"),
            ),
            // The successor's StorageClass provides no volume.
            (
                |observed| {
                    replace_without_free_node(observed, FOLLOWER);
                    volume_mut(observed, NEW_MEMBER).pending = true;
                },
                step("Wait").reconciling("Replacing"),
            ),
            (
                |observed| {
                    outdate_all_members(observed);
                    start_operation(observed, OperationType::Roll, FOLLOWER);
                },
                step("ReplaceSet").reconciling("Updating"),
            ),
            // The successor is unschedulable. The old member leaves the client Service and is stopped, to free its
            // node.
            (
                |observed| replace_without_free_node(observed, FOLLOWER),
                step("UnserveSet").reconciling("Replacing"),
            ),
            (
                |observed| {
                    replace_without_free_node(observed, FOLLOWER);
                    statefulset_mut(observed, FOLLOWER).serving = false;
                    pod_mut(observed, FOLLOWER).serving = false;
                },
                step("ScaleSet").reconciling("Replacing"),
            ),
            // The old member is not stopped if the others would have no quorum without it, or if its node is cordoned.
            (
                |observed| {
                    replace_without_free_node(observed, FOLLOWER);
                    fail_member(observed, OTHER_FOLLOWER);
                },
                step("Wait").reconciling("Replacing"),
            ),
            (
                |observed| {
                    replace_without_free_node(observed, FOLLOWER);
                    cordon_node_of(observed, FOLLOWER);
                },
                step("Wait").reconciling("Replacing"),
            ),
            // The member is up to date and ready, so its update is over.
            (
                |observed| start_operation(observed, OperationType::Roll, FOLLOWER),
                NO_OPERATION,
            ),
        ],
    },
    TruthTable {
        rule: "HibernateCluster",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| observed.spec.hibernated = true,
                step("ScaleSet").reconciling("Stopping"),
            ),
        ],
    },
    TruthTable {
        rule: "ReplaceMember",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| drain_member(observed, FOLLOWER, SlowDisk),
                step("Hold").reconciling("Replacing"),
            ),
            // The words of its error decide nothing.
            (
                |observed| {
                    drain_member(observed, FOLLOWER, SlowDisk);
                    response_mut(observed, FOLLOWER).health = None;
                },
                NO_DECISION,
            ),
            // On a hung disk, it does not answer after its restart.
            (
                |observed| {
                    drain_member(observed, FOLLOWER, HungDisk);
                    observed.status.members = plan(observed).status.members;
                    fail_member(observed, FOLLOWER);
                    observed.spec.repair.unreachable_timeout = "1h".into();
                },
                step("Wait").reconciling("MemberUnhealthy"),
            ),
            // A member that is down without a known cause is not replaced.
            (|observed| fail_member(observed, FOLLOWER), NO_DECISION),
            (
                |observed| {
                    crash_member(observed, FOLLOWER, DATA_LOST);
                    observed.spec.repair.mode = RepairMode::Manual;
                },
                step("Rest").stalled("DataLost"),
            ),
            // The grace period for a lost volume is not over.
            (
                |observed| {
                    crash_member(observed, FOLLOWER, DATA_LOST);
                    observed.spec.repair.disk_grace = "1h".into();
                },
                step("Wait").reconciling("DataLost"),
            ),
            (
                |observed| _ = observed.members_to_replace.insert(FOLLOWER),
                step("Hold").reconciling("Replacing"),
            ),
        ],
    },
    TruthTable {
        rule: "RefuseSmallSizes",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| {
                    volume_mut(observed, FOLLOWER).size = Some(8 * GIB);
                    observed.spec.storage.size.0 = "256Mi".into();
                },
                step("Rest").stalled("StorageTooSmall"),
            ),
            // The PVCs record no larger size from an earlier spec, so this is no reduction.
            (
                |observed| observed.spec.storage.size.0 = "256Mi".into(),
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "RefuseVersion",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| observed.spec.version = Some("9.0.0".into()),
                step("Rest").stalled("VersionRefused"),
            ),
        ],
    },
    TruthTable {
        rule: "PrepareDowngrade",
        rows: &[
            (no_change, NO_DECISION),
            // In these releases, Cairn 0.2 implements etcd 3.6, so the cluster must be downgraded first.
            (
                |observed| {
                    observed.settings.releases = RELEASES;
                    observed.spec.version = Some("0.2.1".into());
                },
                step("Downgrade").reconciling("Updating"),
            ),
            // The spec no longer needs the enabled downgrade. The step "Downgrade" also serves to cancel it.
            (
                |observed| {
                    observed.settings.releases = RELEASES;
                    response_mut(observed, LEADER).downgrade_target = Some((3, 6));
                },
                step("Downgrade").reconciling("Updating"),
            ),
        ],
    },
    TruthTable {
        rule: "ChangeTLS",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| observed.spec.tls.enabled = Some(true),
                step("Wait").reconciling("ChangingTLS"),
            ),
            // The annotation is set although no change of TLS is in progress.
            (
                |observed| annotate(observed, CLIENTS_MOVED, "tls"),
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "UpdateMember",
        rows: &[
            (no_change, NO_DECISION),
            (
                outdate_all_members,
                step("ReplaceSet").reconciling("Updating"),
            ),
            (
                |observed| {
                    outdate_all_members(observed);
                    fail_member(observed, OTHER_FOLLOWER);
                },
                NO_DECISION,
            ),
            (
                |observed| {
                    outdate_all_members(observed);
                    observed.spec.update.paused = true;
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "ReportUnknownMembers",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| {
                    let unknown_member = Member {
                        id: UNKNOWN_MEMBER_ID,
                        name: "outside".into(),
                        peer_urls: vec!["http://outside:2380".into()],
                        learner: false,
                    };
                    observed.member_list.as_mut().unwrap().push(unknown_member);
                },
                step("Rest").stalled("UnknownMember"),
            ),
        ],
    },
    TruthTable {
        rule: "ScaleIn",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| observed.spec.replicas = 1,
                step("UnserveSet").reconciling("Shrinking"),
            ),
            // The member to remove is fenced.
            (
                |observed| {
                    observed.spec.replicas = 1;
                    observed.fenced.insert(OTHER_FOLLOWER);
                },
                step("Wait").reconciling("Shrinking"),
            ),
            (|observed| observed.spec.replicas = 5, NO_DECISION),
        ],
    },
    TruthTable {
        rule: "ScaleOut",
        rows: &[
            (no_change, NO_DECISION),
            // The step "Hold" creates the new member's bootstrap record, which does not let it start yet.
            (
                |observed| observed.spec.replicas = 5,
                step("Hold").reconciling("Growing"),
            ),
            (
                |observed| {
                    observed.spec.replicas = 5;
                    fail_member(observed, FOLLOWER);
                },
                step("Wait").reconciling("Growing"),
            ),
            (|observed| observed.spec.replicas = 1, NO_DECISION),
        ],
    },
    TruthTable {
        rule: "AwaitAlarms",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| raise_alarm(observed, AlarmKind::NoSpace),
                step("Wait").reconciling("ReclaimingSpace"),
            ),
        ],
    },
    TruthTable {
        rule: "DefragmentMembers",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| annotate(observed, DEFRAGMENT, "now"),
                step("Defragment").reconciling("Defragmenting"),
            ),
            (
                |observed| {
                    annotate(observed, DEFRAGMENT, "now");
                    fail_member(observed, FOLLOWER);
                },
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "ReportFailedRequests",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| {
                    observed.network_policy = None;
                    defer_step(observed, "CreateNetworkPolicy");
                    observed
                        .deferred
                        .values_mut()
                        .for_each(|step| step.refused = None);
                },
                step("Wait").reconciling("RequestFailed"),
            ),
            // The failed step is no longer needed.
            (
                |observed| defer_step(observed, "CreateNetworkPolicy"),
                NO_DECISION,
            ),
        ],
    },
    TruthTable {
        rule: "ReportUnknownCluster",
        rows: &[
            (no_change, NO_DECISION),
            (forget_cluster_id, step("Rest").stalled("AdoptionRequired")),
        ],
    },
    TruthTable {
        rule: "AwaitQuorum",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| observed.member_list = None,
                step("Wait").reconciling("MemberOutOfReach"),
            ),
            (lose_quorum, step("Wait").reconciling("NoQuorum")),
        ],
    },
    TruthTable {
        rule: "AwaitUpdate",
        rows: &[
            (no_change, NO_DECISION),
            // Only one member has the new spec, and it has failed.
            (
                |observed| {
                    outdate_all_members(observed);
                    fail_member(observed, FOLLOWER);
                    statefulset_mut(observed, FOLLOWER).template = template_of(CURRENT_SPEC);
                    pod_mut(observed, FOLLOWER).template = template_of(CURRENT_SPEC);
                },
                step("Rest").stalled("UpdateHalted"),
            ),
            // The next member can be restarted.
            (outdate_all_members, NO_DECISION),
        ],
    },
    TruthTable {
        rule: "AwaitMembers",
        rows: &[
            (no_change, NO_DECISION),
            (
                |observed| fail_member(observed, FOLLOWER),
                step("Wait").reconciling("MembersNotReady"),
            ),
        ],
    },
];

/// Deletes a member's PVC, which its pod keeps.
fn delete_volume(observed: &mut Observed, number: i64) {
    volume_mut(observed, number).deleting = true;
    pod_mut(observed, number).node = Some("node".into());
}

/// Adds a new member that is unschedulable. The others have a required anti-affinity, which the scheduler does not name.
fn add_unschedulable_member(observed: &mut Observed) {
    pod_mut(observed, LEADER).has_required_anti_affinity = true;
    let mut joining = observed.members[&FOLLOWER].clone();
    let record = joining.record.as_mut().unwrap().record.as_mut().unwrap();
    record.action = Action::Hold;
    joining.response = None;
    let stateful_set = joining.stateful_set.as_mut().unwrap();
    (stateful_set.serving, stateful_set.template) = (false, template_of(CURRENT_SPEC));
    joining.volume.as_mut().unwrap().cluster_id = None;
    joining.pod = Some(ObservedPod {
        readiness_changed_at: Some(minutes_ago(6)),
        template: template_of(CURRENT_SPEC),
        problem: Some("not scheduled: 3 Insufficient cpu".into()),
        ..ObservedPod::default()
    });
    observed.members.insert(NEW_MEMBER, joining);
}

/// Makes the unschedulable member the successor of a healthy one.
fn replace_without_free_node(observed: &mut Observed, number: i64) {
    add_unschedulable_member(observed);
    observed.spec.pod.anti_affinity = AntiAffinity::Required;
    observed.members_to_replace.insert(number);
    start_operation(observed, OperationType::Replace, number);
    observed.status.operation.as_mut().unwrap().partner = Some(NEW_MEMBER);
}

/// Adds the PVC of a former member, db-7, that `operation` retired `hours_ago`.
fn add_retired_volume(observed: &mut Observed, operation: &str, hours_ago: i64) {
    let volume = Volume {
        retired_by: Some(operation.into()),
        retired_at: Some(minutes_ago(60 * hours_ago)),
        ..Volume::default()
    };
    observed.retired.insert(7, volume);
}

fn decision_of(verdict: Option<Verdict>) -> Decision {
    let Some(verdict) = verdict else {
        return NO_DECISION;
    };
    if verdict.passes && verdict.step == Step::Rest && verdict.stalled.is_none() {
        let operation = verdict.changes.iter().find_map(|change| match change {
            StatusChange::Operation(Some(operation)) => Some(begins(operation.r#type)),
            StatusChange::Operation(None) => Some(NO_OPERATION),
            _ => None,
        });
        return operation.unwrap_or(NO_DECISION);
    }
    let decision = step(verdict.step.name());
    match (verdict.stalled, verdict.working) {
        (Some(cause), _) => decision.stalled(cause.reason.name()),
        (None, Some(cause)) => decision.reconciling(cause.reason.name()),
        (None, None) => decision,
    }
}

/// Three healthy members, for which no rule decides.
fn idle_cluster() -> Observed {
    let mut observed = healthy_cluster(3);
    // This operator created all objects, so no update is pending.
    for number in 0..3 {
        statefulset_mut(&mut observed, number).template = template_of(CURRENT_SPEC);
        pod_mut(&mut observed, number).template = template_of(CURRENT_SPEC);
    }
    with_stable_status(observed)
}

#[test]
fn each_rule_matches_its_truth_table() {
    let mut mismatches = Vec::new();
    for TruthTable { rule: name, rows } in TABLES {
        let rule = RULES.iter().find(|rule| rule.name == *name).unwrap();
        for (index, (change, expected)) in rows.iter().enumerate() {
            let mut observed = idle_cluster();
            change(&mut observed);
            let actual = decision_of(rule.decide(&Facts::of(&observed)));
            if actual != *expected {
                mismatches.push(format!("{name}, row {index}: {actual:?}, not {expected:?}"));
            }
        }

        // Each table must have a row in which the rule decides, and one in which it does not.
        let decides = rows.iter().any(|(_, decision)| *decision != NO_DECISION);
        let passes_on = rows.iter().any(|(_, decision)| *decision == NO_DECISION);
        assert!(
            decides && passes_on,
            "the table of {name} lacks one of the two outcomes"
        );
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// The rules that only report are in [`PROBLEMS`], and in the scenarios of the model.
#[test]
fn every_rule_has_table_and_unique_name() {
    let deciding = RULES.iter().filter(|rule| !rule.only_reports());
    let rules: Vec<&str> = deciding.map(|rule| rule.name).collect();
    let tables: Vec<&str> = TABLES.iter().map(|table| table.rule).collect();
    assert_eq!(rules, tables);
    // A duplicate name would make the set smaller.
    let names: BTreeSet<&str> = RULES
        .iter()
        .map(|rule| rule.name)
        .chain([AT_REST])
        .collect();
    assert_eq!(names.len(), RULES.len() + 1);
}

/// If several rules would decide, the first one wins, and the plan has its name.
#[test]
fn the_first_rule_that_decides_wins() {
    let winning_rule = |change: fn(&mut Observed)| {
        let mut observed = idle_cluster();
        change(&mut observed);
        plan(&observed).rule
    };
    assert_eq!(winning_rule(|_| {}), AT_REST);
    // A scale-out, an update and a missing Service.
    let three_rules_apply: fn(&mut Observed) = |observed| {
        observed.spec.replicas = 5;
        outdate_all_members(observed);
        observed.peer_service = None;
    };
    assert_eq!(winning_rule(three_rules_apply), "MaintainSharedObjects");
    let update_is_paused: fn(&mut Observed) = |observed| {
        observed.spec.replicas = 5;
        observed.spec.update.paused = true;
        outdate_all_members(observed);
    };
    assert_eq!(winning_rule(update_is_paused), "ScaleOut");
}

/// An alarm that only a user can clear blocks no other rule, and stays reported.
#[test]
fn manual_alarm_stays_reported_during_repair() {
    let mut observed = idle_cluster();
    raise_alarm(&mut observed, AlarmKind::NoSpace);
    observed.spec.repair.mode = RepairMode::Manual;
    crash_member(&mut observed, FOLLOWER, DATA_LOST);
    observed.members_to_replace.insert(FOLLOWER);
    let (observed, step) = plan_until_stable(observed);
    assert_eq!(step.name(), "UnserveSet");
    assert!(
        observed
            .status
            .conditions
            .iter()
            .any(|condition| condition.type_ == "Stalled" && condition.reason == "NoSpace")
    );
}

/// In the cluster that the truth tables start from, no rule decides, and all three bootstrap records say `run`.
#[test]
fn tables_start_from_idle_cluster() {
    let observed = idle_cluster();
    assert_eq!(plan(&observed).rule, AT_REST);
    let running = observed
        .members
        .values()
        .filter_map(ObservedMember::bootstrap_record)
        .filter(|record| record.action == Action::Run);
    assert_eq!(running.count(), 3);
}

/// Each revision is one byte of history. Between two reconciliations, up to a quarter of the room is written.
#[test]
fn hundred_quotas_of_writes_never_fill_the_quota() {
    const QUOTA: i64 = 100_000;
    for (live, burst) in [
        (0, 25_000),
        (24_000, 7_000),
        (60_000, 10_000),
        (90_000, 2_000),
    ] {
        let (mut observed, mut compacted) = (idle_cluster(), 0);
        for revision in (0..100 * QUOTA).step_by(burst) {
            loop {
                let used = live + revision - compacted;
                assert!(used < QUOTA, "{live} {burst}: full at {revision}");
                let leader = response_mut(&mut observed, LEADER);
                (leader.revision, leader.db_in_use, leader.db_quota) =
                    (revision, used.unsigned_abs(), QUOTA.unsigned_abs());
                let next = observed.status.next_compaction.as_ref();
                observed.compacted = next.map(|next| next.revision <= compacted);

                let planned = plan(&observed);
                if planned.status != observed.status {
                    observed.status = planned.status;
                } else if let Step::Etcd(EtcdStep::CompactEarly(before)) = planned.step {
                    assert!(
                        revision - before >= (QUOTA - live) / 8,
                        "watchers keep too little history"
                    );
                    compacted = before;
                } else {
                    break;
                }
            }
        }
    }
}

#[test]
fn crowded_database_with_storage_limits_is_compacted_without_growth() {
    let limits = json!({ "prefixes": [{ "prefix": "a/", "storedBytes": "1Mi" }] });
    for (limits, percent, minutes, compacts) in [
        (&limits, 76, 3, true),
        (&limits, 76, 1, false),
        (&limits, 60, 3, false),
        (&limits, 60, 16, true),
        (&limits, 35, 16, false),
        (&json!({}), 76, 3, false),
    ] {
        let mut observed = idle_cluster();
        observed.spec.client_limits = from_value(limits.clone()).unwrap();
        let leader = response_mut(&mut observed, LEADER);
        (leader.revision, leader.db_in_use, leader.db_quota) = (9, GIB * percent / 100, GIB);
        observed.compacted = Some(false);
        observed.status = plan(&observed).status;

        observed.now += jiff::SignedDuration::from_mins(minutes);
        observed.status = plan(&observed).status;
        assert_eq!(
            plan(&observed).step == Step::Etcd(EtcdStep::CompactEarly(9)),
            compacts,
            "{limits} {percent} {minutes}"
        );
    }
}

/// A change to the healthy cluster, and the reason of the condition Stalled after it.
type ProblemRow = (fn(&mut Observed), Option<&'static str>);

const PROBLEMS: &[ProblemRow] = &[
    (no_change, None),
    (
        |observed| {
            start_restore(observed, RestorePhase::Stopping);
            observed.spec.paused = true;
        },
        Some("Paused"),
    ),
    (
        |observed| drain_member(observed, FOLLOWER, health::Reason::LowSpace),
        Some("NoSpace"),
    ),
    (
        |observed| {
            observed.status.members[1].down_since = Some(Time(minutes_ago(2)));
            member_mut(observed, FOLLOWER).write =
                Some(Err(planner::etcd::CallError::Refused("no audit".into())));
        },
        Some("WritesRefused"),
    ),
    (
        |observed| {
            observed.spec.paused = true;
            lose_quorum(observed);
        },
        Some("QuorumLost"),
    ),
    (
        |observed| {
            observed.spec.paused = true;
            response_mut(observed, FOLLOWER).cluster_id = FOREIGN_CLUSTER_ID;
        },
        Some("ClusterIDMismatch"),
    ),
    (
        |observed| annotate(observed, RECOVER, r#"{"from":"db-0","discard":["db-1"]}"#),
        Some("RecoveryRefused"),
    ),
    // The annotation discards no current member.
    (
        |observed| annotate(observed, RECOVER, r#"{"from":"db-0","discard":["db-7"]}"#),
        None,
    ),
    (|observed| _ = observed.fenced.insert(FOLLOWER), None),
    (
        |observed| {
            observed.fenced.insert(FOLLOWER);
            member_mut(observed, OTHER_FOLLOWER).response = None;
        },
        Some("FenceRefused"),
    ),
    (
        |observed| {
            observed.network_policy = None;
            defer_step(observed, "CreateNetworkPolicy");
        },
        Some("RequestRefused"),
    ),
    (|observed| defer_step(observed, "CreateNetworkPolicy"), None),
    (
        |observed| observed.maintenance.parse_error = Some("found 25".into()),
        Some("InvalidSchedule"),
    ),
];

#[test]
fn problems_are_reported_whatever_the_next_step_is() {
    for (index, (change, expected)) in PROBLEMS.iter().enumerate() {
        for peer_service in [Some(true), None] {
            let mut observed = idle_cluster();
            change(&mut observed);
            observed.peer_service = peer_service;
            let observed = with_stable_status(observed);
            assert_eq!(crate::stalled_reason(&observed), *expected, "row {index}");
        }
    }
}

/// The rolling update has no guard of its own for this.
#[test]
fn no_rule_ends_the_pod_that_holds_a_deleted_volume() {
    let mut observed = idle_cluster();
    observed.spec.repair.mode = RepairMode::Manual;
    outdate_all_members(&mut observed);
    statefulset_mut(&mut observed, FOLLOWER).template = template_of(CURRENT_SPEC);
    start_operation(&mut observed, OperationType::Roll, FOLLOWER);
    assert_eq!(plan(&observed).step.name(), "EvictPod");

    volume_mut(&mut observed, FOLLOWER).deleting = true;
    pod_mut(&mut observed, FOLLOWER).node = Some("node".into());
    assert_eq!(plan(&observed).step, Step::Wait(Awaited::OtherCopy));
}
