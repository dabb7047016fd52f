//! The planner: a pure and total function from the observed state to the next step.
//!
//! Each reconciliation evaluates [`RULES`] in order. The first rule that decides wins, and its one step is executed.
//! The reasons for the order are documented beside each rule, and nowhere else. Each rule has a truth table in
//! `operator/planner/tests/planner/rules.rs`.
//!
//! Invariants:
//!
//! - The status is written before a step that depends on it. An operation is stored before its first step runs, and the
//!   cluster ID is stored before any member's bootstrap record (the ConfigMap that says how it starts) says `run`.
//! - A bootstrap record says `new` only while this EtcdCluster cannot have an etcd cluster yet, and `join` only for a
//!   member that has not started.
//! - A member is removed from etcd's member list before any of its objects is deleted. Its PVC is deleted last,
//!   according to `spec.storage.retain`.

mod alarms;
mod backup;
mod backup_status;
mod bootstrap;
mod certificates;
mod cluster_id;
mod compaction;
mod conflicts;
mod copies;
mod create;
mod deferred;
mod defrag;
mod disruption_budget;
mod facts;
mod grow;
mod leadership;
mod leave;
mod member_objects;
mod migration;
mod moved;
mod operation;
mod origin;
mod outdated_clients;
mod pod_problems;
mod recover;
mod remount;
mod repair;
pub mod report;
mod restore;
mod retention;
mod returned;
mod roll;
mod scale_in;
mod shared_objects;
mod site;
mod step;
mod stopped;
mod storage;
mod tls;
mod undo;
mod unhealthy;
mod version;
mod wal;

use crds::EtcdClusterStatus;

use crate::{
    message::ConditionReason,
    observed::{Observed, member::ObservedMember},
};

use self::{
    Decide::{ReadOnly, WithStatus},
    alarms::clear_alarms,
    backup::{back_up_before_deletion, maintain_backups},
    certificates::{
        is_reload_pending, next_certificate_step, renew_certificates, status::tls_status,
    },
    cluster_id::{cluster_id_mismatch, isolate_foreign_members},
    conflicts::{is_tls_mode_known, resolve_conflicts},
    deferred::report_failed_requests,
    defrag::defragment,
    grow::scale_out,
    leadership::move_leadership,
    member_objects::maintain_member_objects,
    operation::{run_operation, select_operation},
    origin::check_own_archive,
    pod_problems::{
        blocked_drain, missing_pod, pod_not_running, unresponsive_member, unschedulable_pod,
    },
    recover::{record_recovery_state, recover_quorum, refuse_recovery, report_stale_recovery},
    remount::remount_volumes,
    repair::{invalid_flags, replace_member, report_lost_quorum, unknown_name_in_annotation},
    restore::{prepare_restore, switch_to_restored_member},
    retention::delete_retired_volumes,
    roll::{
        UpdateState, record_halt, update_failed_members, update_member, update_state,
        update_to_lift_anti_affinity,
    },
    scale_in::report_unknown_members,
    shared_objects::maintain_shared_objects,
    stopped::{report_refused_fence, stop_or_start_members},
    storage::{
        grow_volumes, keep_volumes, set_volume_owners, sizes_too_small, snapshot_does_not_fit,
        stalled_resize,
    },
    tls::authentication_lockout,
    version::{prepare_downgrade, refuse_version, target_version},
};

pub use self::{
    copies::merge_completed_restores,
    create::new_record,
    facts::{Facts, quorum},
    leave::departing_members,
    migration::is_cutting_over,
    recover::{hash_recovery_request, recovery_message},
    step::{EtcdStep, PodStep, RecordStep, SetStep, SharedStep, Step, VolumeStep, WalStep},
};

/// The next step and the status to report.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The desired status. If it differs from the observed status, it is written and the step is not executed yet.
    pub status: EtcdClusterStatus,
    /// The step to execute once the status is up to date.
    pub step: Step,
    /// The name of the rule that decided.
    pub rule: &'static str,
}

/// Formats a cluster or member ID as etcd prints it.
fn hex(id: u64) -> String {
    format!("{id:x}")
}

/// One rule of the planner.
pub struct Rule {
    /// For logs, metrics and tests.
    pub name: &'static str,
    decide: Decide,
    /// Whether later rules are still evaluated when this rule only reports a problem and has no step to execute.
    continues_after_stall: bool,
}

/// The function of a rule. It returns `None` if the rule does not apply.
enum Decide {
    /// Reads only the observed state.
    ReadOnly(fn(&Facts<'_>) -> Option<Verdict>),
    /// Also updates the status with what later reconciliations need, such as the operation that it begins.
    WithStatus(fn(&Facts<'_>, &mut EtcdClusterStatus) -> Option<Verdict>),
}

impl Rule {
    const fn new(name: &'static str, decide: Decide) -> Self {
        Self {
            name,
            decide,
            continues_after_stall: false,
        }
    }

    /// Evaluates only this rule.
    pub fn decide(&self, facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
        match self.decide {
            Decide::ReadOnly(decide) => decide(facts),
            Decide::WithStatus(decide) => decide(facts, status),
        }
    }
}

/// All rules, in order. The first one that decides wins.
pub const RULES: &[Rule] = &[
    // The cluster can be deleted at any moment, also while it is paused or stalled.
    Rule::new("KeepVolumes", ReadOnly(keep_volumes)),
    Rule::new("BackUpBeforeDeletion", ReadOnly(back_up_before_deletion)),
    Rule::new("AwaitDeletion", ReadOnly(await_deletion)),
    // A paused cluster, or one with a name conflict, is not changed. If it is running, its certificates are still
    // renewed, because they would expire.
    Rule::new("SuspendReconciliation", ReadOnly(suspend_reconciliation)),
    Rule::new("ResolveNameConflicts", ReadOnly(resolve_name_conflicts)),
    // Copies of members may answer for the original cluster, which no later rule may change.
    Rule::new("StopMovedMembers", ReadOnly(moved::stop_moved_members)),
    // This comes before every rule that can wait for a long time, because certificates expire whatever else is wrong.
    Rule::new("MaintainCertificates", ReadOnly(maintain_certificates)),
    // While a restore stops the old members and starts the new one, there are two etcd clusters. No later rule may see
    // that state.
    Rule::new(
        "SwitchToRestoredMember",
        WithStatus(switch_to_restored_member),
    ),
    // The member list of an older backup must remove no member.
    Rule::new("ReportOlderData", ReadOnly(returned::report_older_data)),
    // A promoted standby has a new cluster ID, which its PVCs must get before the next rule compares them.
    Rule::new(
        "AdoptPromotedCluster",
        ReadOnly(site::adopt_promoted_cluster),
    ),
    // Members with another cluster ID are removed from the client Service, and nothing else is changed.
    Rule::new("IsolateForeignMembers", ReadOnly(isolate_foreign_members)),
    // Clients wait for each step of a cut-over, and for a Service that Helm has reverted.
    Rule::new("CutOver", WithStatus(migration::cut_over)),
    // Services, NetworkPolicy and PodDisruptionBudget. The budget is raised before the change that needs it.
    Rule::new("MaintainSharedObjects", ReadOnly(maintain_shared_objects)),
    // A site that is not the primary has no raft or accepts no changes, so no later rule may decide for it.
    Rule::new("KeepSiteRole", WithStatus(site::keep_role)),
    Rule::new("MaintainMemberObjects", WithStatus(maintain_member_objects)),
    Rule::new("SetVolumeOwners", ReadOnly(set_volume_owners)),
    // These three rules come early, so that backups continue while a later rule waits. They block later rules only in a
    // new cluster, which must not start empty if it is to be restored from a backup, or if its archive may have one.
    Rule::new("MaintainBackups", ReadOnly(maintain_backups)),
    Rule::new("CheckOwnArchive", ReadOnly(check_own_archive)),
    Rule::new("PrepareRestore", ReadOnly(prepare_restore)),
    // Most later rules need a quorum. If an annotation requests a recovery, one member continues as the whole cluster.
    Rule::new("RecoverQuorum", WithStatus(recover_quorum)),
    // Stops the members of a hibernated cluster and fenced members, and starts them again.
    Rule::new("StopOrStartMembers", WithStatus(stop_or_start_members)),
    // Volumes are expanded early: members with a full volume may be waiting for it, and it restarts no pod.
    Rule::new("GrowVolumes", ReadOnly(grow_volumes)),
    // A failed member gets the newest spec, which may fix it. A new pod remounts a failed volume.
    Rule::new("UpdateFailedMembers", WithStatus(update_failed_members)),
    Rule::new("RemountVolumes", ReadOnly(remount_volumes)),
    Rule::new(
        "RestartUnhealthyMember",
        ReadOnly(unhealthy::restart_member),
    ),
    // Only a user can restore a quorum, or choose a version that this operator supports.
    Rule::new("RefuseRecovery", ReadOnly(refuse_recovery)),
    Rule::new("ReportLostQuorum", ReadOnly(report_lost_quorum)),
    Rule::new("RefuseFirstVersion", ReadOnly(refuse_first_version)),
    // An active alarm blocks all writes. If only a user can clear it, it stays reported while later rules decide.
    Rule {
        continues_after_stall: true,
        ..Rule::new("ClearAlarms", WithStatus(clear_alarms))
    },
    // Clients keep writing during long operations.
    Rule::new("CompactEarly", WithStatus(compaction::compact_early)),
    // Leadership is transferred away from a cordoned node before the pod is evicted.
    Rule::new("MoveLeadership", WithStatus(move_leadership)),
    // An operation may be waiting for a node, because existing pods have an anti-affinity that the spec no longer has.
    Rule::new(
        "UpdateCrowdingMembers",
        WithStatus(update_to_lift_anti_affinity),
    ),
    // The bootstrap of a member that follows a running etcd ends only after the cut-over.
    Rule::new("FollowSource", WithStatus(migration::follow_source)),
    // One operation runs at a time, and the observed state determines which. The order is: clean up removed members,
    // replace members, scale the cluster to `spec.replicas`.
    Rule::new("ContinueOperation", WithStatus(continue_operation)),
    // From here on no operation is in progress. A cluster that should hibernate stops here, before it begins a new one.
    Rule::new("HibernateCluster", WithStatus(stop_or_start_members)),
    Rule::new("DeleteRetiredVolumes", ReadOnly(delete_retired_volumes)),
    Rule::new("ReplaceMember", WithStatus(replace_member)),
    // No pod or PVC is created while the databases exceed the spec's volume size or quota.
    Rule::new("RefuseSmallSizes", WithStatus(refuse_small_sizes)),
    Rule::new("RefuseVersion", ReadOnly(refuse_version)),
    // The etcd cluster must be downgraded before a member starts with an older etcd version.
    Rule::new("PrepareDowngrade", ReadOnly(prepare_downgrade)),
    Rule::new("ChangeTLS", WithStatus(tls::plan_tls_change)),
    Rule::new("UpdateMember", WithStatus(update_member)),
    // Members that the operator did not add count towards the quorum, so they block scaling.
    Rule::new("ReportUnknownMembers", ReadOnly(report_unknown_members)),
    Rule::new("ScaleIn", WithStatus(scale_in::scale_in)),
    Rule::new("ScaleOut", WithStatus(scale_out)),
    // Defragmentation does not start while an alarm is active.
    Rule::new("AwaitAlarms", WithStatus(clear_alarms)),
    Rule::new("DefragmentMembers", WithStatus(defragment)),
    // These rules report what the spec or an annotation asks for, but the operator cannot do.
    Rule::new("ReportStaleRecovery", ReadOnly(report_stale_recovery)),
    Rule::new("ReportRefusedFence", ReadOnly(report_refused_fence)),
    Rule::new("ReportFailedRequests", ReadOnly(report_failed_requests)),
    Rule::new("ReportInvalidWindows", ReadOnly(report_invalid_windows)),
    // Nothing is left for the operator to do. These rules report what it waits for.
    Rule::new("ReportUnknownCluster", ReadOnly(report_unknown_cluster)),
    Rule::new("AwaitQuorum", ReadOnly(await_quorum)),
    Rule::new("AwaitUpdate", ReadOnly(await_update)),
    Rule::new("AwaitMembers", ReadOnly(await_members)),
];

/// The rule name when no rule decides: the cluster is in the desired state.
pub const AT_REST: &str = "AtRest";

/// Computes the next step and the status from the observed state.
pub fn plan(observed: &Observed) -> Plan {
    let facts = Facts::of(observed);
    let mut status = observed.status.clone();
    record_known_state(&facts, &mut status);
    let (rule, mut verdict) = decide(&facts, &mut status);
    if verdict.stalled.is_none() {
        let refusal = deferred::report_refusal(&facts, &verdict.step);
        // Report problems that need a user, whichever rule decided: they block any step that waits for a new pod or
        // volume. The first one wins.
        verdict.stalled = migration::find_problem(&facts, &status)
            .or_else(|| site::find_problem(&facts))
            .or(refusal)
            .or_else(|| sizes_too_small(&facts))
            .or_else(|| deferred::certificate_refusal(&facts))
            .or_else(|| deferred::retention_refusal(&facts))
            .or_else(|| invalid_flags(&facts))
            .or_else(|| blocked_drain(&facts))
            .or_else(|| unschedulable_pod(&facts))
            .or_else(|| missing_pod(&facts))
            .or_else(|| pod_not_running(&facts))
            .or_else(|| unresponsive_member(&facts))
            .or_else(|| authentication_lockout(&facts))
            .or_else(|| stalled_resize(&facts))
            .or_else(|| unknown_name_in_annotation(&facts))
            .or_else(|| snapshot_does_not_fit(&facts));
    }
    // The remedy for another problem may be a restart, so this one comes first.
    if let Some(danger) = storage::terminating_volumes(&facts) {
        let other = verdict
            .stalled
            .map(|other| format!(". Also, {}", other.message));
        verdict.stalled = Some(ConditionReason::new(
            danger.reason,
            danger.message + &other.unwrap_or_default(),
        ));
    }

    if let Some(operation) = &mut status.operation {
        // Set the name in each pass, because an earlier operator may have begun the operation without it.
        operation.member_name = Some(observed.names.member(operation.member));
        operation.step = verdict.step.name().to_owned();
        let failed_attempts = match &observed.failure {
            Some(failure) if failure.step == operation.step => failure.attempts,
            _ => 0,
        };
        operation.attempt = 1 + failed_attempts;
    }

    report::write(&facts, &verdict, &mut status);
    Plan {
        status,
        step: verdict.step,
        rule,
    }
}

/// The decision of a rule, with its reasons.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The step to execute.
    pub step: Step,
    /// Why a user has to act.
    pub stalled: Option<ConditionReason>,
    /// What is in progress.
    pub working: Option<ConditionReason>,
}

impl Verdict {
    /// A verdict that does nothing and reports that a user has to act.
    fn stalled(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            step: Step::Rest,
            stalled: Some(ConditionReason::new(reason, message)),
            working: None,
        }
    }

    /// A verdict that executes a step and reports nothing.
    fn without_reason(step: Step) -> Self {
        Self {
            step,
            stalled: None,
            working: None,
        }
    }

    /// Whether the step changes anything.
    pub(crate) fn changes_anything(&self) -> bool {
        !matches!(self.step, Step::Wait | Step::Rest)
    }

    /// A verdict that executes a step and reports what is in progress.
    fn working(step: Step, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            step,
            stalled: None,
            working: Some(ConditionReason::new(reason, message)),
        }
    }
}

/// Stores in the status the facts that later reconciliations may no longer be able to observe.
fn record_known_state(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let observed = facts.observed;
    // Members that are adopted later keep their version and their resource requests.
    if status.version.is_some() || is_tls_mode_known(facts) {
        status.version = Some(target_version(facts));
    }
    status.cluster_id.clone_from(&facts.cluster_id);
    if status.tls.is_some() || is_tls_mode_known(facts) {
        status.tls = Some(tls_status(facts));
    }
    record_recovery_state(facts, status);
    record_halt(facts, status);
    site::record_role(facts, status);

    // Member numbers are never reused, so the next one is above every number that is in use or retired.
    let staged_member = observed
        .backups
        .staged
        .as_ref()
        .map(|staged| &staged.member);
    let used_numbers = observed
        .members
        .keys()
        .chain(observed.retired.keys())
        .chain(staged_member);
    let highest = used_numbers
        .copied()
        .chain(facts.numbers_in_member_list())
        .max();
    let next_number = highest.map_or(0, |highest| highest.saturating_add(1));
    status.next_member = status.next_member.max(next_number);
}

/// Returns the name and verdict of the first rule that decides. If an earlier rule with `continues_after_stall`
/// reported a stall, that stall replaces the one in the verdict.
fn decide(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> (&'static str, Verdict) {
    let mut earlier_stall = None;
    for rule in RULES {
        let Some(verdict) = rule.decide(facts, status) else {
            continue;
        };
        if rule.continues_after_stall && !verdict.changes_anything() {
            earlier_stall = verdict.stalled;
            continue;
        }
        let stalled = earlier_stall.or(verdict.stalled);
        return (rule.name, Verdict { stalled, ..verdict });
    }
    (AT_REST, Verdict::without_reason(Step::Rest))
}

fn await_deletion(facts: &Facts<'_>) -> Option<Verdict> {
    let message = "the cluster is being deleted; Kubernetes removes what belongs to it";
    let deleting = facts.observed.deleting;
    deleting.then(|| Verdict::working(Step::Rest, "Deleting", message))
}

/// Suspends reconciliation of a paused cluster. Problems that only a user can fix are still reported.
fn suspend_reconciliation(facts: &Facts<'_>) -> Option<Verdict> {
    if !facts.observed.spec.paused {
        return None;
    }
    let stall_of = |verdict: Option<Verdict>| verdict.and_then(|verdict| verdict.stalled);
    let problem = stall_of(resolve_conflicts(facts))
        .or_else(|| cluster_id_mismatch(facts))
        .or_else(|| stall_of(refuse_recovery(facts)));
    // If all members were stopped on purpose, the missing quorum is no problem.
    let is_stopped =
        |member: &ObservedMember| member.stateful_set.as_ref().is_some_and(|set| set.stopped);
    let all_stopped = facts.observed.members.values().all(is_stopped);
    let problem = problem.or_else(|| stall_of(report_lost_quorum(facts).filter(|_| !all_stopped)));

    let problem_with_hint = problem.map(|ConditionReason { reason, message }| {
        let message = format!(
            "{message}. spec.paused is true: the operator repairs nothing and follows no annotation until you set it \
             to false"
        );
        ConditionReason::new(reason, message)
    });
    let suspended = Verdict::without_reason(Step::Rest);
    Some(with_urgent_step(
        facts,
        Verdict {
            stalled: problem_with_hint,
            ..suspended
        },
    ))
}

/// Handles objects that have a name which the cluster needs. Certificates are still renewed meanwhile.
fn resolve_name_conflicts(facts: &Facts<'_>) -> Option<Verdict> {
    let Some(verdict) = resolve_conflicts(facts) else {
        return origin::await_volumes(facts);
    };
    Some(with_urgent_step(facts, verdict))
}

/// Replaces the verdict's step with a certificate renewal, if one is due. A cluster that the operator otherwise leaves
/// alone needs this, because its certificates would expire. It also needs the budget that protects deleted volumes,
/// and its clients must not reach a member that a backup has brought back.
fn with_urgent_step(facts: &Facts<'_>, verdict: Verdict) -> Verdict {
    let renewal_step = renew_certificates(facts).filter(|_| is_tls_mode_known(facts));
    let budget_step = storage::terminating_volumes(facts).and_then(|_| {
        deferred::first_not_deferred(facts, disruption_budget::budget_step(facts).into_iter())
    });
    Verdict {
        step: budget_step
            .or(renewal_step.map(Step::Certificates))
            .or_else(|| returned::isolation_step(facts))
            .unwrap_or(verdict.step),
        ..verdict
    }
}

fn maintain_certificates(facts: &Facts<'_>) -> Option<Verdict> {
    let step = Step::Certificates(next_certificate_step(facts)?);
    let message = "updating certificates";
    Some(Verdict::working(step, "Certifying", message))
}

/// Refuses an unsupported version before the first member of a cluster is created.
fn refuse_first_version(facts: &Facts<'_>) -> Option<Verdict> {
    refuse_version(facts).filter(|_| facts.observed.members.is_empty())
}

/// Continues the current operation or begins the next, and removes it from the status once it has no step left.
fn continue_operation(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    select_operation(facts, status);
    let verdict = run_operation(facts, status);
    if verdict.is_none() {
        status.operation = None;
    }
    verdict
}

/// Refuses a volume size or quota that is too small. Defragmentation still runs, because the databases may fit
/// afterwards.
fn refuse_small_sizes(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let refusal = sizes_too_small(facts)?;
    let refusal = Verdict::stalled(refusal.reason, refusal.message);
    Some(match defragment(facts, status) {
        Some(defragmenting) => Verdict {
            stalled: refusal.stalled,
            ..defragmenting
        },
        None => refusal,
    })
}

/// Reports maintenance windows that cannot be parsed, and so never open.
fn report_invalid_windows(facts: &Facts<'_>) -> Option<Verdict> {
    let error = facts.observed.maintenance.parse_error.as_ref()?;
    let message = format!("{error}. Correct spec.maintenanceWindows");
    Some(Verdict::stalled("InvalidSchedule", message))
}

fn report_unknown_cluster(facts: &Facts<'_>) -> Option<Verdict> {
    let message = "members of this cluster exist, but their etcd cluster ID is unknown, so no new cluster is created \
                   over their data. Bring one member up, or delete the EtcdCluster with its PVCs and create it again";
    let is_cluster_id_unknown = facts.cluster_id.is_none();
    is_cluster_id_unknown.then(|| Verdict::stalled("AdoptionRequired", message))
}

fn await_quorum(facts: &Facts<'_>) -> Option<Verdict> {
    // The member list is known only if a quorum returned it.
    let is_quorum_lost = !facts.observed.has_quorum();
    is_quorum_lost
        .then(|| Verdict::working(Step::Wait, "NoQuorum", report::no_quorum_message(facts)))
}

/// Reports a rolling update that is halted, or that waits although all members are ready.
fn await_update(facts: &Facts<'_>) -> Option<Verdict> {
    match update_state(facts) {
        UpdateState::Halted(cause) => {
            // Refused flags are the more specific explanation.
            let cause = invalid_flags(facts).unwrap_or(cause);
            Some(Verdict::stalled(cause.reason, cause.message))
        }
        UpdateState::Waits(cause) if report::are_all_ready(facts) => {
            Some(Verdict::working(Step::Wait, cause.reason, cause.message))
        }
        _ => None,
    }
}

/// A verdict to wait, unless all members are ready and have loaded their current certificates.
fn await_members(facts: &Facts<'_>) -> Option<Verdict> {
    if !report::are_all_ready(facts) {
        let message = "waiting for members to become ready";
        return Some(Verdict::working(Step::Wait, "MembersNotReady", message));
    }
    is_reload_pending(facts).then(|| Verdict::without_reason(Step::Wait))
}
