//! The one order in which the subjects choose the next step, and report what needs a user.

use crds::replication::SiteRole;

use self::Sites::{Any, Passive, Primary, PrimaryOrStandby, Standby};
use crate::{
    backups::{
        archiver::maintain_backups,
        deletion::back_up_before_deletion,
        origin::check_own_archive,
        restore::{prepare::prepare_restore, switch::switch_to_restored_member},
    },
    certificates::{
        issue::maintain_certificates,
        status::unusable_certificates,
        tls::{authentication_lockout, plan_tls_change},
    },
    facts::{Facts, flags::invalid_flags, volumes::sizes_too_small},
    maintenance::{
        alarms::clear_alarms,
        compaction::compact_early,
        defrag::{defragment, invalid_windows},
    },
    members::{
        grow::scale_out,
        leadership::move_leadership,
        objects::{maintain_member_objects, revert_stateful_sets},
        operation::{abandon_learner, begin_operation},
        problems::{
            blocked_drain, missing_pod, pod_not_running, refused_writes,
            unknown_name_in_annotation, unresponsive_member, unschedulable_pod,
        },
        repair::replace_member,
        restart::{remount_volumes, restart_unhealthy_member},
        scale_in::{report_unknown_members, scale_in},
        shared_objects::maintain_shared_objects,
        standby::{
            arrange_standby, replace_standby_member, scale_in_standby, stop_or_start_standby,
        },
        stopped::{loss_in_hibernation, refused_fence, stop_or_start_members},
        waiting::{await_quorum, report_unknown_cluster},
    },
    message::stall::Stall,
    ownership::{
        cluster_id::isolate_foreign_members, moved::stop_moved_members, returned::report_older_data,
    },
    plan::combined::{
        await_deletion, await_members, await_retries, continue_operation, end_operation,
        refuse_small_sizes, refused_request, resolve_name_conflicts, suspend_reconciliation,
        update_standby_member,
    },
    recovery::{
        report::report_lost_quorum,
        request::{refuse_recovery, stale_recovery},
        steps::recover_quorum,
    },
    rollout::{
        failed::update_failed_members,
        restart::{await_update, halted_update, update_blocking_member, update_member},
        version::{prepare_downgrade, refuse_first_version, refuse_version},
    },
    sites::{
        migration::{cut_over, follow_source, migration_problem},
        roles::{adopt_promoted_cluster, demotion_problem, keep_site_role},
    },
    step::{deferred::name_conflict, verdict::Verdict},
    volumes::{
        expansion::{grow_volumes, lack_of_space, stalled_resize},
        owners::{keep_volumes, set_volume_owners},
        retention::{delete_retired_volumes, terminating_volumes},
    },
};

/// One rule of the planner.
pub struct Rule {
    /// For logs, metrics and tests.
    pub name: &'static str,
    sites: Sites,
    kind: Kind,
}

/// The roles of the sites that a rule serves. A site that is not the primary has no raft or accepts no changes, so the
/// rules of a primary would take it for a cluster without a quorum.
#[derive(Clone, Copy)]
enum Sites {
    Any,
    Primary,
    Standby,
    PrimaryOrStandby,
    /// All but the primary.
    Passive,
}

/// The function of a rule. It returns `None` if the rule does not apply.
enum Kind {
    /// Later rules wait while this one does.
    Holding(fn(&Facts<'_>) -> Option<Verdict>),
    /// No other rule depends on it. While it has no step, later rules decide, and its stall stays reported.
    Aside(fn(&Facts<'_>) -> Option<Verdict>),
    /// It finds what needs a user, whichever step is next.
    Report(fn(&Facts<'_>) -> Option<Stall>),
}

const fn rule(name: &'static str, sites: Sites, decide: fn(&Facts<'_>) -> Option<Verdict>) -> Rule {
    Rule {
        name,
        sites,
        kind: Kind::Holding(decide),
    }
}

const fn aside(
    name: &'static str,
    sites: Sites,
    decide: fn(&Facts<'_>) -> Option<Verdict>,
) -> Rule {
    Rule {
        name,
        sites,
        kind: Kind::Aside(decide),
    }
}

const fn report(name: &'static str, find: fn(&Facts<'_>) -> Option<Stall>) -> Rule {
    Rule {
        name,
        sites: Any,
        kind: Kind::Report(find),
    }
}

impl Rule {
    /// Evaluates only this rule.
    pub fn decide(&self, facts: &Facts<'_>) -> Option<Verdict> {
        match self.kind {
            Kind::Holding(decide) | Kind::Aside(decide) => decide(facts),
            Kind::Report(find) => find(facts).map(Verdict::from),
        }
    }

    /// Whether the rule never has a step.
    pub fn only_reports(&self) -> bool {
        matches!(self.kind, Kind::Report(_))
    }

    pub(super) fn serves(&self, role: SiteRole) -> bool {
        match self.sites {
            Any => true,
            Primary => role == SiteRole::Primary,
            Standby => role == SiteRole::Standby,
            PrimaryOrStandby => matches!(role, SiteRole::Primary | SiteRole::Standby),
            Passive => role != SiteRole::Primary,
        }
    }

    /// Leaves the step to later rules, if this rule has none and does not hold them up.
    pub(super) fn hold_or_pass(&self, mut verdict: Verdict) -> Verdict {
        verdict.passes |= !matches!(self.kind, Kind::Holding(_)) && !verdict.changes_anything();
        verdict
    }
}

/// All rules, in order. The first step wins, and so does the first stall.
pub const RULES: &[Rule] = &[
    // Any restart that a later message asks for would destroy data.
    report("ReportTerminatingVolumes", terminating_volumes),
    // The cluster can be deleted at any moment, also while it is paused or stalled.
    aside("KeepVolumes", Any, keep_volumes),
    rule("BackUpBeforeDeletion", Any, back_up_before_deletion),
    rule("AwaitDeletion", Any, await_deletion),
    // A paused cluster, or one with a name conflict, is not changed. If it is running, its certificates are still
    // renewed, because they would expire.
    rule("SuspendReconciliation", Any, suspend_reconciliation),
    rule("ResolveNameConflicts", Any, resolve_name_conflicts),
    // Copies of members may answer for the original cluster, which no later rule may change.
    rule("StopMovedMembers", Any, stop_moved_members),
    // This comes before every rule that can wait for a long time, because certificates expire whatever else is wrong.
    aside("MaintainCertificates", Any, maintain_certificates),
    // While a restore stops the old members and starts the new one, there are two etcd clusters. No later rule may see
    // that state.
    rule("SwitchToRestoredMember", Any, switch_to_restored_member),
    // The member list of an older backup must remove no member.
    rule("ReportOlderData", Any, report_older_data),
    // A promoted standby has a new cluster ID, which its PVCs must get before the next rule compares them.
    rule("AdoptPromotedCluster", Any, adopt_promoted_cluster),
    // Members with another cluster ID are removed from the client Service, and nothing else is changed.
    rule("IsolateForeignMembers", Any, isolate_foreign_members),
    // Clients wait for each step of a cut-over, and for a Service that Helm has reverted.
    rule("CutOver", Any, cut_over),
    // Services, NetworkPolicy and PodDisruptionBudget. The budget is raised before the change that needs it.
    rule("MaintainSharedObjects", Any, maintain_shared_objects),
    // While the role of the site needs no step, later rules keep its members up.
    rule("KeepSiteRole", Any, keep_site_role),
    // No later rule may start a pod from a template that was edited by hand.
    aside("RevertStatefulSets", PrimaryOrStandby, revert_stateful_sets),
    rule("MaintainMemberObjects", Primary, maintain_member_objects),
    rule("StopOrStartStandby", Passive, stop_or_start_standby),
    aside("SetVolumeOwners", Any, set_volume_owners),
    // These three rules come early, so that backups continue while a later rule waits. They block later rules only in a
    // new cluster, which must not start empty if it is to be restored from a backup, or if its archive may have one.
    aside("MaintainBackups", Any, maintain_backups),
    rule("CheckOwnArchive", Primary, check_own_archive),
    rule("PrepareRestore", Primary, prepare_restore),
    // Most later rules need a quorum. If an annotation requests a recovery, one member continues as the whole cluster.
    rule("RecoverQuorum", Primary, recover_quorum),
    // Stops the members of a hibernated cluster and fenced members, and starts them again.
    rule("StopOrStartMembers", Primary, stop_or_start_members),
    // Volumes are expanded early: members with a full volume may be waiting for it, and it restarts no pod.
    aside("GrowVolumes", Any, grow_volumes),
    rule("RefuseStandbyVersion", Standby, refuse_version),
    rule("ArrangeStandby", Standby, arrange_standby),
    // A failed member gets the newest spec, which may fix it. A new pod remounts a failed volume.
    rule(
        "UpdateFailedMembers",
        PrimaryOrStandby,
        update_failed_members,
    ),
    rule("RemountVolumes", PrimaryOrStandby, remount_volumes),
    rule("RestartUnhealthyMember", Primary, restart_unhealthy_member),
    // Only a user can restore a quorum, or choose a version that this operator supports.
    rule("RefuseRecovery", Primary, refuse_recovery),
    rule("ReportLostQuorum", Primary, report_lost_quorum),
    rule("RefuseFirstVersion", Primary, refuse_first_version),
    // An active alarm blocks all writes. If only a user can clear it, it stays reported while later rules decide.
    aside("ClearAlarms", Primary, clear_alarms),
    // Clients keep writing during long operations.
    aside("CompactEarly", Primary, compact_early),
    // Leadership is transferred away from a cordoned node before the pod is evicted.
    rule("MoveLeadership", Primary, move_leadership),
    // An operation may be waiting for the quota or the volumes that retired PVCs hold.
    aside(
        "DeleteRetiredVolumes",
        PrimaryOrStandby,
        delete_retired_volumes,
    ),
    // The members of a standby come and go without a membership change.
    rule("ReplaceStandbyMember", Standby, replace_standby_member),
    rule("ScaleInStandby", Standby, scale_in_standby),
    rule("UpdateStandby", Standby, update_standby_member),
    // An operation may be waiting for what only the current spec brings: a free node, or members that accept writes.
    rule("UpdateBlockingMember", Primary, update_blocking_member),
    // The bootstrap of a member that follows a running etcd ends only after the cut-over.
    rule("FollowSource", Primary, follow_source),
    // One operation runs at a time, and the observed state determines which. The order is: clean up removed members,
    // replace members, scale the cluster to `spec.replicas`.
    rule("AbandonLearner", Primary, abandon_learner),
    rule("EndOperation", Primary, end_operation),
    rule("BeginOperation", Primary, begin_operation),
    rule("ContinueOperation", Primary, continue_operation),
    // From here on no operation is in progress. A cluster that should hibernate stops here, before it begins a new one.
    rule("HibernateCluster", Primary, stop_or_start_members),
    rule("ReplaceMember", Primary, replace_member),
    // No pod or PVC is created while the databases exceed the spec's volume size or quota.
    rule("RefuseSmallSizes", Primary, refuse_small_sizes),
    rule("RefuseVersion", Primary, refuse_version),
    // The etcd cluster must be downgraded before a member starts with an older etcd version.
    rule("PrepareDowngrade", Primary, prepare_downgrade),
    rule("ChangeTLS", Primary, plan_tls_change),
    rule("UpdateMember", Primary, update_member),
    // Members that the operator did not add count towards the quorum, so they block scaling.
    rule("ReportUnknownMembers", Primary, report_unknown_members),
    rule("ScaleIn", Primary, scale_in),
    rule("ScaleOut", Primary, scale_out),
    // Defragmentation does not start while an alarm is active.
    rule("AwaitAlarms", Primary, clear_alarms),
    rule("DefragmentMembers", Primary, defragment),
    // Nothing is left for the operator to do. These rules say what it waits for.
    rule("ReportFailedRequests", Primary, await_retries),
    rule("ReportUnknownCluster", Primary, report_unknown_cluster),
    rule("AwaitQuorum", Primary, await_quorum),
    rule("AwaitUpdate", Primary, await_update),
    rule("AwaitMembers", Primary, await_members),
    // These problems have a better explanation than a wait that is overdue.
    report("ReportLossInHibernation", loss_in_hibernation),
    report("ReportMigration", migration_problem),
    report("ReportDemotion", demotion_problem),
    report("ReportStaleRecovery", stale_recovery),
    report("ReportRefusedFence", refused_fence),
    report("ReportRefusedRequest", refused_request),
    report("ReportNameConflict", name_conflict),
    report("ReportInvalidWindows", invalid_windows),
    report("ReportSmallSizes", sizes_too_small),
    report("ReportInvalidFlags", invalid_flags),
    report("ReportBlockedDrain", blocked_drain),
    report("ReportUnschedulablePod", unschedulable_pod),
    report("ReportMissingPod", missing_pod),
    report("ReportPodNotRunning", pod_not_running),
    report("ReportUnresponsiveMember", unresponsive_member),
    report("ReportHaltedUpdate", halted_update),
    report("ReportRefusedWrites", refused_writes),
    report("ReportLockout", authentication_lockout),
    report("ReportUnusableCertificates", unusable_certificates),
    report("ReportStalledResize", stalled_resize),
    report("ReportUnknownName", unknown_name_in_annotation),
    report("ReportLackOfSpace", lack_of_space),
];

/// The rule name when no rule decides: the cluster is in the desired state.
pub const AT_REST: &str = "AtRest";
