//! The order in which the subjects choose the next step.

use crds::{EtcdClusterStatus, status::OperationType};

use self::Decide::{ReadOnly, WithStatus};
use crate::{
    backups::{
        archiver::maintain_backups,
        deletion::{back_up_before_deletion, set_finalizer},
        origin::check_own_archive,
        restore::{prepare::prepare_restore, switch::switch_to_restored_member},
    },
    certificates::{
        issue::{maintain_certificates, renew_certificates},
        loaded::is_reload_pending,
        tls::plan_tls_change,
    },
    facts::{
        Facts,
        members::are_all_ready,
        volumes::{depends_on_deleted_volumes, sizes_too_small},
    },
    maintenance::{
        alarms::clear_alarms,
        compaction::compact_early,
        defrag::{defragment, defragment_member, is_defragmentation_needed},
    },
    members::{
        disruption_budget::budget_step,
        grow::scale_out,
        leadership::move_leadership,
        objects::maintain_member_objects,
        operation::{change_membership, select_operation},
        repair::replace_member,
        restart::{remount_volumes, restart_unhealthy_member},
        scale_in::{report_unknown_members, scale_in},
        shared_objects::maintain_shared_objects,
        stopped::stop_or_start_members,
        waiting::{await_quorum, report_unknown_cluster},
    },
    message::Reason,
    ownership::{
        cluster_id::isolate_foreign_members,
        conflicts::{await_volumes, is_tls_mode_known, resolve_conflicts},
        moved::stop_moved_members,
        returned::{isolation_step, report_older_data},
    },
    plan::{problems::await_retries, standby::keep_site_role},
    recovery::{report::report_lost_quorum, request::refuse_recovery, steps::recover_quorum},
    rollout::{
        failed::update_failed_members,
        restart::{
            await_update, is_restart_needed, restart_member, update_member,
            update_to_lift_anti_affinity,
        },
        version::{prepare_downgrade, refuse_first_version, refuse_version},
    },
    sites::{
        migration::{cut_over, follow_source},
        roles::adopt_promoted_cluster,
    },
    step::{Step, deferred::first_not_deferred, operation::begin_operation, verdict::Verdict},
    volumes::{
        expansion::grow_volumes,
        owners::{keep_volumes, set_volume_owners},
        retention::delete_retired_volumes,
    },
};

/// One rule of the planner.
pub struct Rule {
    /// For logs, metrics and tests.
    pub name: &'static str,
    decide: Decide,
    /// Whether later rules wait while this one does.
    holds_up_others: bool,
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
            holds_up_others: true,
        }
    }

    /// A rule that no other depends on. While it has no step, later rules decide, and its stall stays reported.
    const fn aside(name: &'static str, decide: Decide) -> Self {
        Self {
            holds_up_others: false,
            ..Self::new(name, decide)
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
    Rule::aside("KeepVolumes", ReadOnly(keep_volumes)),
    Rule::new("BackUpBeforeDeletion", ReadOnly(back_up_before_deletion)),
    Rule::new("AwaitDeletion", ReadOnly(await_deletion)),
    // A paused cluster, or one with a name conflict, is not changed. If it is running, its certificates are still
    // renewed, because they would expire.
    Rule::new("SuspendReconciliation", ReadOnly(suspend_reconciliation)),
    Rule::new("ResolveNameConflicts", ReadOnly(resolve_name_conflicts)),
    // Copies of members may answer for the original cluster, which no later rule may change.
    Rule::new("StopMovedMembers", ReadOnly(stop_moved_members)),
    // This comes before every rule that can wait for a long time, because certificates expire whatever else is wrong.
    Rule::aside("MaintainCertificates", ReadOnly(maintain_certificates)),
    // While a restore stops the old members and starts the new one, there are two etcd clusters. No later rule may see
    // that state.
    Rule::new(
        "SwitchToRestoredMember",
        WithStatus(switch_to_restored_member),
    ),
    // The member list of an older backup must remove no member.
    Rule::new("ReportOlderData", ReadOnly(report_older_data)),
    // A promoted standby has a new cluster ID, which its PVCs must get before the next rule compares them.
    Rule::new("AdoptPromotedCluster", ReadOnly(adopt_promoted_cluster)),
    // Members with another cluster ID are removed from the client Service, and nothing else is changed.
    Rule::new("IsolateForeignMembers", ReadOnly(isolate_foreign_members)),
    // Clients wait for each step of a cut-over, and for a Service that Helm has reverted.
    Rule::new("CutOver", WithStatus(cut_over)),
    // Services, NetworkPolicy and PodDisruptionBudget. The budget is raised before the change that needs it.
    Rule::new("MaintainSharedObjects", ReadOnly(maintain_shared_objects)),
    // A site that is not the primary has no raft or accepts no changes, so no later rule may decide for it.
    Rule::new("KeepSiteRole", WithStatus(keep_site_role)),
    Rule::new("MaintainMemberObjects", WithStatus(maintain_member_objects)),
    Rule::aside("SetVolumeOwners", ReadOnly(set_volume_owners)),
    // These three rules come early, so that backups continue while a later rule waits. They block later rules only in a
    // new cluster, which must not start empty if it is to be restored from a backup, or if its archive may have one.
    Rule::aside("MaintainBackups", ReadOnly(maintain_backups)),
    Rule::new("CheckOwnArchive", ReadOnly(check_own_archive)),
    Rule::new("PrepareRestore", ReadOnly(prepare_restore)),
    // Most later rules need a quorum. If an annotation requests a recovery, one member continues as the whole cluster.
    Rule::new("RecoverQuorum", WithStatus(recover_quorum)),
    // Stops the members of a hibernated cluster and fenced members, and starts them again.
    Rule::new("StopOrStartMembers", WithStatus(stop_or_start_members)),
    // Volumes are expanded early: members with a full volume may be waiting for it, and it restarts no pod.
    Rule::aside("GrowVolumes", ReadOnly(grow_volumes)),
    // A failed member gets the newest spec, which may fix it. A new pod remounts a failed volume.
    Rule::new("UpdateFailedMembers", WithStatus(update_failed_members)),
    Rule::new("RemountVolumes", ReadOnly(remount_volumes)),
    Rule::new("RestartUnhealthyMember", ReadOnly(restart_unhealthy_member)),
    // Only a user can restore a quorum, or choose a version that this operator supports.
    Rule::new("RefuseRecovery", ReadOnly(refuse_recovery)),
    Rule::new("ReportLostQuorum", ReadOnly(report_lost_quorum)),
    Rule::new("RefuseFirstVersion", ReadOnly(refuse_first_version)),
    // An active alarm blocks all writes. If only a user can clear it, it stays reported while later rules decide.
    Rule::aside("ClearAlarms", WithStatus(clear_alarms)),
    // Clients keep writing during long operations.
    Rule::aside("CompactEarly", WithStatus(compact_early)),
    // Leadership is transferred away from a cordoned node before the pod is evicted.
    Rule::new("MoveLeadership", WithStatus(move_leadership)),
    // An operation may be waiting for the quota or the volumes that retired PVCs hold.
    Rule::aside("DeleteRetiredVolumes", ReadOnly(delete_retired_volumes)),
    // An operation may be waiting for a node, because existing pods have an anti-affinity that the spec no longer has.
    Rule::new(
        "UpdateCrowdingMembers",
        WithStatus(update_to_lift_anti_affinity),
    ),
    // The bootstrap of a member that follows a running etcd ends only after the cut-over.
    Rule::new("FollowSource", WithStatus(follow_source)),
    // One operation runs at a time, and the observed state determines which. The order is: clean up removed members,
    // replace members, scale the cluster to `spec.replicas`.
    Rule::new("ContinueOperation", WithStatus(continue_operation)),
    // From here on no operation is in progress. A cluster that should hibernate stops here, before it begins a new one.
    Rule::new("HibernateCluster", WithStatus(stop_or_start_members)),
    Rule::new("ReplaceMember", WithStatus(replace_member)),
    // No pod or PVC is created while the databases exceed the spec's volume size or quota.
    Rule::new("RefuseSmallSizes", WithStatus(refuse_small_sizes)),
    Rule::new("RefuseVersion", ReadOnly(refuse_version)),
    // The etcd cluster must be downgraded before a member starts with an older etcd version.
    Rule::new("PrepareDowngrade", ReadOnly(prepare_downgrade)),
    Rule::new("ChangeTLS", WithStatus(plan_tls_change)),
    Rule::new("UpdateMember", WithStatus(update_member)),
    // Members that the operator did not add count towards the quorum, so they block scaling.
    Rule::new("ReportUnknownMembers", ReadOnly(report_unknown_members)),
    Rule::new("ScaleIn", WithStatus(scale_in)),
    Rule::new("ScaleOut", WithStatus(scale_out)),
    // Defragmentation does not start while an alarm is active.
    Rule::new("AwaitAlarms", WithStatus(clear_alarms)),
    Rule::new("DefragmentMembers", WithStatus(defragment)),
    // Nothing is left for the operator to do. These rules report what it waits for.
    Rule::new("ReportFailedRequests", ReadOnly(await_retries)),
    Rule::new("ReportUnknownCluster", ReadOnly(report_unknown_cluster)),
    Rule::new("AwaitQuorum", ReadOnly(await_quorum)),
    Rule::new("AwaitUpdate", ReadOnly(await_update)),
    Rule::new("AwaitMembers", ReadOnly(await_members)),
];

/// The rule name when no rule decides: the cluster is in the desired state.
pub const AT_REST: &str = "AtRest";

/// The name and the verdict of the first rule that decides.
pub(crate) fn decide(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> (&'static str, Verdict) {
    let mut earlier_stall = None;
    for rule in RULES {
        let Some(verdict) = rule.decide(facts, status) else {
            continue;
        };
        let stalled = earlier_stall.or(verdict.stalled.clone());
        if rule.holds_up_others || verdict.changes_anything() {
            return (rule.name, Verdict { stalled, ..verdict });
        }
        earlier_stall = stalled;
    }
    (
        AT_REST,
        Verdict {
            stalled: earlier_stall,
            ..Verdict::without_reason(Step::Rest)
        },
    )
}

fn await_deletion(facts: &Facts<'_>) -> Option<Verdict> {
    let message = "the cluster is being deleted; Kubernetes removes what belongs to it";
    let deleting = facts.observed.deleting;
    deleting.then(|| Verdict::working(Step::Rest, Reason::Deleting, message))
}

fn suspend_reconciliation(facts: &Facts<'_>) -> Option<Verdict> {
    let finalizer = || first_not_deferred(facts, set_finalizer(facts).map(Step::from).into_iter());
    let step = || {
        protective_step(facts)
            .or_else(finalizer)
            .unwrap_or(Step::Rest)
    };
    facts
        .observed
        .spec
        .paused
        .then(|| Verdict::without_reason(step()))
}

/// Handles objects that have a name which the cluster needs.
fn resolve_name_conflicts(facts: &Facts<'_>) -> Option<Verdict> {
    let Some(verdict) = resolve_conflicts(facts) else {
        return await_volumes(facts);
    };
    let step = protective_step(facts).unwrap_or(verdict.step);
    Some(Verdict { step, ..verdict })
}

/// What even a cluster that is otherwise left alone needs: the budget that protects deleted volumes, certificates that
/// do not expire, and no clients at a member that a backup has brought back.
fn protective_step(facts: &Facts<'_>) -> Option<Step> {
    let budget = budget_step(facts).filter(|_| depends_on_deleted_volumes(facts));
    let renewal = renew_certificates(facts).filter(|_| is_tls_mode_known(facts));
    first_not_deferred(facts, budget.into_iter())
        .or(renewal.map(Step::Certificates))
        .or_else(|| isolation_step(facts))
}

/// Continues the current operation or begins the next, and removes it from the status once it has no step left.
fn continue_operation(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    status.operation = status
        .operation
        .take()
        .filter(|operation| match operation.r#type {
            OperationType::Defragment => is_defragmentation_needed(facts, status, operation),
            OperationType::Roll => is_restart_needed(facts, operation.member),
            _ => true,
        });
    select_operation(facts, status);

    let operation = status.operation.take()?;
    begin_operation(status, &operation);
    let verdict = match operation.r#type {
        OperationType::Defragment => defragment_member(facts, &operation),
        OperationType::Roll => restart_member(facts, &operation),
        _ => change_membership(facts, &operation),
    };
    status.operation.take_if(|_| verdict.is_none());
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

/// A verdict to wait, unless all members are ready and have loaded their current certificates.
fn await_members(facts: &Facts<'_>) -> Option<Verdict> {
    if !are_all_ready(facts) {
        let message = "waiting for members to become ready";
        return Some(Verdict::working(
            Step::Wait,
            Reason::MembersNotReady,
            message,
        ));
    }
    is_reload_pending(facts).then(|| Verdict::without_reason(Step::Wait))
}
