//! What is done next: pure and total, one step at a time.
//!
//! [`RULES`] is the planner. In each pass the rules are asked in that order, the first one that decides wins, and its one
//! step is done. The order is the point: it is documented there, beside each rule, and nowhere else. Each rule has a truth
//! table in `tests/planner/rules.rs`.
//!
//! What the next step rests on is reported first: an operation stands in the status before its first effect, the cluster's
//! ID before any member is told to run for good. A record says `new` only while no cluster of this object can exist, and
//! `join` only to a member that has not started. A member leaves etcd's list before anything of it is deleted, its volume
//! last and by the spec's rules.

mod alarms;
mod backup;
mod backup_status;
mod begin;
mod certificates;
mod defrag;
mod facts;
mod frame;
mod grow;
mod later;
mod leave;
mod operation;
mod recover;
mod remount;
mod repair;
mod restore;
mod roll;
mod step;
mod still;
mod storage;
mod tls;
mod upkeep;
mod version;

use crds::EtcdClusterStatus;

pub use backup_status::{condition as backup_condition, status as backup_status};
pub use begin::record;
pub use certificates::condition as certificates_condition;
pub use facts::{Facts, quorum};
pub use leave::{departing, leaving};
pub use recover::recovered;
pub use restore::is_restoring;
pub use roll::{Outlook, outlook, unmade};
pub use step::Step;
pub use still::is_asleep;
pub use storage::keeps;
pub use tls::nameless;

use crate::{
    observe::{Observed, Seen},
    report,
};

use self::{
    Decide::{Look, Note},
    alarms::alarms,
    backup::{back_up_before_deletion, maintain_backups},
    begin::{podless, undrained, unreached, unscheduled, unstarted},
    certificates::{certificates, is_pending, renew},
    defrag::defragment,
    frame::{
        is_known, isolate_foreign_members, maintain_shared_objects, mismatch, resolve_conflicts,
    },
    grow::scale_out,
    later::report_failed_requests,
    leave::{delete_retired_volumes, move_leadership, report_unknown_members, scale_in},
    operation::{operate, settle},
    recover::{recover_quorum, refuse_recovery, remember, report_stale_recovery},
    remount::remount_volumes,
    repair::{misnamed, replace_member, report_lost_quorum, wrong_flags},
    restore::{prepare_restore, switch_to_restored_member},
    roll::{note_halted, update_crowding_members, update_failed_members, update_member},
    still::{report_refused_fence, stop_or_start_members},
    storage::{
        cramped, grow_volumes, keep_volumes, set_volume_owners, snapshot_does_not_fit, ungrown,
    },
    upkeep::maintain_member_objects,
    version::{prepare_downgrade, refuse_version, version},
};

/// The next step, and what is told meanwhile.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The status as it is to be. When it differs from the one that was read, writing it is all
    /// that this pass does.
    pub status: EtcdClusterStatus,
    /// What is done once the status stands.
    pub step: Step,
    /// The name of the rule that decided.
    pub rule: &'static str,
}

/// Why nothing more happens, or what is under way: a reason and a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Because {
    /// One word.
    pub reason: &'static str,
    /// What to do, or what is waited for.
    pub message: String,
}

impl Because {
    /// A reason with its message.
    pub fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}

/// One rule of the planner.
pub struct Rule {
    /// For logs, metrics and tests.
    pub name: &'static str,
    decide: Decide,
    /// Whether later rules still decide when this one only reports.
    yields: bool,
}

/// How a rule decides. `None`: it has nothing to decide.
enum Decide {
    /// By what is seen of the cluster.
    Look(fn(&Facts<'_>) -> Option<Verdict>),
    /// The same, and it notes in the status what must be known later: the operation that it begins.
    Note(fn(&Facts<'_>, &mut EtcdClusterStatus) -> Option<Verdict>),
}

impl Rule {
    const fn new(name: &'static str, decide: Decide) -> Self {
        Self {
            name,
            decide,
            yields: false,
        }
    }

    /// Asks this rule alone.
    pub fn decide(&self, facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
        match self.decide {
            Decide::Look(decide) => decide(facts),
            Decide::Note(decide) => decide(facts, status),
        }
    }
}

/// All rules, in order. The first one that decides wins.
pub const RULES: &[Rule] = &[
    // The cluster may be deleted at any moment, also while it is paused or something is wrong.
    Rule::new("KeepVolumes", Look(keep_volumes)),
    Rule::new("BackUpBeforeDeletion", Look(back_up_before_deletion)),
    Rule::new("AwaitDeletion", Look(await_deletion)),
    // Nothing is changed of a cluster that is paused, or that needs a name that another object has. Of one that runs
    // the certificates are renewed: they expire all the same.
    Rule::new("SuspendReconciliation", Look(suspend_reconciliation)),
    Rule::new("ResolveNameConflicts", Look(resolve_name_conflicts)),
    // Before every rule that may wait for long: certificates expire whatever else is wrong.
    Rule::new("MaintainCertificates", Look(maintain_certificates)),
    // While a restore stops the old members and starts the new one there are two clusters. No rule below may see that.
    Rule::new("SwitchToRestoredMember", Note(switch_to_restored_member)),
    // Clients are led away from members of another cluster, and nothing else is changed.
    Rule::new("IsolateForeignMembers", Look(isolate_foreign_members)),
    // Services, NetworkPolicy and PodDisruptionBudget. The budget is raised before the change that it is for.
    Rule::new("MaintainSharedObjects", Look(maintain_shared_objects)),
    Rule::new("MaintainMemberObjects", Note(maintain_member_objects)),
    Rule::new("SetVolumeOwners", Look(set_volume_owners)),
    // Backups matter most while something below waits. These two never wait, except that a cluster that is to start from a
    // backup is never created empty.
    Rule::new("MaintainBackups", Look(maintain_backups)),
    Rule::new("PrepareRestore", Look(prepare_restore)),
    // Without a quorum hardly anything below can be done. One member goes on alone when an annotation asks for it.
    Rule::new("RecoverQuorum", Note(recover_quorum)),
    // Hibernation and fenced members.
    Rule::new("StopOrStartMembers", Note(stop_or_start_members)),
    // Members with a full volume may wait for this, and it restarts none.
    Rule::new("GrowVolumes", Look(grow_volumes)),
    // A member that does not run gets the newest spec, which may be what mends it. Another pod mounts a failed volume again.
    Rule::new("UpdateFailedMembers", Note(update_failed_members)),
    Rule::new("RemountVolumes", Look(remount_volumes)),
    // Only people can bring back a quorum, and a version that this operator runs.
    Rule::new("RefuseRecovery", Look(refuse_recovery)),
    Rule::new("ReportLostQuorum", Look(report_lost_quorum)),
    Rule::new("RefuseFirstVersion", Look(refuse_first_version)),
    // No member takes writes while an alarm stands. One that only people can clear stays reported while later rules decide.
    Rule {
        yields: true,
        ..Rule::new("ClearAlarms", Note(alarms))
    },
    // Leadership leaves a cordoned node before the pod is evicted.
    Rule::new("MoveLeadership", Note(move_leadership)),
    // An operation may wait for a node that members keep from it by an anti-affinity that the spec no longer has.
    Rule::new("UpdateCrowdingMembers", Note(update_crowding_members)),
    // One operation at a time. Which one is in flight follows from what is there: removed members are cleared away before
    // others are replaced, and these before any are added or removed for the size that the spec asks for.
    Rule::new("ContinueOperation", Note(continue_operation)),
    // From here on no operation is in flight. A cluster that is to hibernate begins none.
    Rule::new("HibernateCluster", Note(stop_or_start_members)),
    Rule::new("DeleteRetiredVolumes", Look(delete_retired_volumes)),
    Rule::new("ReplaceMember", Note(replace_member)),
    // No pod or volume is made while the databases do not fit into the sizes of the spec.
    Rule::new("RefuseSmallSizes", Note(refuse_small_sizes)),
    Rule::new("RefuseVersion", Look(refuse_version)),
    // etcd has to know before a member starts with an older release.
    Rule::new("PrepareDowngrade", Look(prepare_downgrade)),
    Rule::new("ChangeTLS", Note(tls::change)),
    Rule::new("UpdateMember", Note(update_member)),
    // Members that the operator has not added count in every quorum: none is added or removed before they are explained.
    Rule::new("ReportUnknownMembers", Look(report_unknown_members)),
    Rule::new("ScaleIn", Note(scale_in)),
    Rule::new("ScaleOut", Note(scale_out)),
    // Defragmentation waits for alarms.
    Rule::new("AwaitAlarms", Note(alarms)),
    Rule::new("DefragmentMembers", Note(defragment)),
    // What the spec or an annotation asks for and does not get.
    Rule::new("ReportStaleRecovery", Look(report_stale_recovery)),
    Rule::new("ReportRefusedFence", Look(report_refused_fence)),
    Rule::new("ReportFailedRequests", Look(report_failed_requests)),
    Rule::new("ReportInvalidWindows", Look(report_invalid_windows)),
    // Nothing can be done but wait.
    Rule::new("ReportUnknownCluster", Look(report_unknown_cluster)),
    Rule::new("AwaitQuorum", Look(await_quorum)),
    Rule::new("AwaitUpdate", Look(await_update)),
    Rule::new("AwaitMembers", Look(await_members)),
];

/// The name when no rule decides: the cluster is as it should be.
pub const AT_REST: &str = "AtRest";

/// Plans.
pub fn plan(seen: &Observed) -> Plan {
    let facts = Facts::of(seen);
    let mut status = seen.status.clone();
    latch(&facts, &mut status);
    let (rule, mut verdict) = decide(&facts, &mut status);
    if verdict.stalled.is_none() {
        let refusal = later::refusal(&facts, &verdict.step);
        // Whatever waits for a new pod or disk waits for this.
        let waits = refusal.or_else(|| cramped(&facts));
        let waits = waits.or_else(|| later::uncertified(&facts));
        let waits = waits.or_else(|| later::unkept(&facts).or_else(|| wrong_flags(&facts)));
        let waits = waits.or_else(|| undrained(&facts).or_else(|| unscheduled(&facts)));
        let waits = waits.or_else(|| podless(&facts));
        let waits = waits.or_else(|| unstarted(&facts).or_else(|| unreached(&facts)));
        let waits = waits.or_else(|| nameless(&facts));
        let waits = waits.or_else(|| ungrown(&facts).or_else(|| misnamed(&facts)));
        verdict.stalled = waits.or_else(|| snapshot_does_not_fit(&facts));
    }
    if let Some(operation) = &mut status.operation {
        operation.step = verdict.step.name().to_owned();
        operation.attempt = 1 + match &seen.failure {
            Some(failure) if failure.step == operation.step => failure.attempts,
            _ => 0,
        };
    }
    report::write(&facts, &verdict, &mut status);
    Plan {
        status,
        step: verdict.step,
        rule,
    }
}

/// What is decided, and why.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The step.
    pub step: Step,
    /// Why somebody has to act.
    pub stalled: Option<Because>,
    /// What is under way.
    pub working: Option<Because>,
}

impl Verdict {
    fn stalled(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            step: Step::Rest,
            stalled: Some(Because::new(reason, message)),
            working: None,
        }
    }

    /// Nothing is under way.
    fn waiting(step: Step) -> Self {
        Self {
            step,
            stalled: None,
            working: None,
        }
    }

    /// Whether it changes anything.
    pub(crate) fn acts(&self) -> bool {
        !matches!(self.step, Step::Wait | Step::Rest)
    }

    fn working(step: Step, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            step,
            stalled: None,
            working: Some(Because::new(reason, message)),
        }
    }
}

/// What never changes once it is known.
fn latch(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let seen = facts.seen;
    status.version = Some(version(facts));
    status.cluster_id.clone_from(&facts.cluster_id);
    if status.tls.is_some() || is_known(facts) {
        status.tls = Some(certificates::status(facts));
    }
    remember(facts, status);
    note_halted(facts, status);
    let there = seen.members.keys().chain(seen.retired.keys());
    let there = there.chain(seen.backups.staged.as_ref().map(|staged| &staged.member));
    let highest = there.copied().chain(facts.enlisted()).max();
    let next = highest.map_or(0, |highest| highest.saturating_add(1));
    status.next_member = status.next_member.max(next);
}

/// The name of the first rule that decides, and its decision. What a yielding rule has reported before it goes first.
fn decide(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> (&'static str, Verdict) {
    let mut reported = None;
    for rule in RULES {
        let Some(verdict) = rule.decide(facts, status) else {
            continue;
        };
        if rule.yields && !verdict.acts() {
            reported = verdict.stalled;
            continue;
        }
        let stalled = reported.or(verdict.stalled);
        return (rule.name, Verdict { stalled, ..verdict });
    }
    (AT_REST, Verdict::waiting(Step::Rest))
}

fn await_deletion(facts: &Facts<'_>) -> Option<Verdict> {
    let message = "the cluster is being deleted; Kubernetes removes what belongs to it";
    let deleting = facts.seen.deleting;
    deleting.then(|| Verdict::working(Step::Rest, "Deleting", message))
}

/// A cluster that is paused. What only people can put right is reported all the same.
fn suspend_reconciliation(facts: &Facts<'_>) -> Option<Verdict> {
    if !facts.seen.spec.paused {
        return None;
    }
    let stalled = |verdict: Option<Verdict>| verdict.and_then(|verdict| verdict.stalled);
    let wrong = stalled(resolve_conflicts(facts)).or_else(|| mismatch(facts));
    let wrong = wrong.or_else(|| stalled(refuse_recovery(facts)));
    // Stopped members are no quorum, as somebody asked.
    let stands = |seen: &Seen| seen.set.as_ref().is_some_and(|set| set.stopped);
    let asleep = facts.seen.members.values().all(stands);
    let wrong = wrong.or_else(|| stalled(report_lost_quorum(facts).filter(|_| !asleep)));
    let told = wrong.map(|Because { reason, message }| {
        let message = format!(
            "{message}. spec.paused is true: the operator repairs nothing and follows no annotation until you set it \
             to false"
        );
        Because::new(reason, message)
    });
    let suspended = Verdict::waiting(Step::Rest);
    Some(renewing(
        facts,
        Verdict {
            stalled: told,
            ..suspended
        },
    ))
}

fn resolve_name_conflicts(facts: &Facts<'_>) -> Option<Verdict> {
    resolve_conflicts(facts).map(|verdict| renewing(facts, verdict))
}

/// Renews certificates first where a cluster runs on while nothing else of it is changed.
fn renewing(facts: &Facts<'_>, verdict: Verdict) -> Verdict {
    let renewed = renew(facts).filter(|_| is_known(facts));
    Verdict {
        step: renewed.map_or(verdict.step, Step::Certificates),
        ..verdict
    }
}

fn maintain_certificates(facts: &Facts<'_>) -> Option<Verdict> {
    let step = Step::Certificates(certificates(facts)?);
    let message = "certificates are being brought up to date";
    Some(Verdict::working(step, "Certifying", message))
}

fn refuse_first_version(facts: &Facts<'_>) -> Option<Verdict> {
    refuse_version(facts).filter(|_| facts.seen.members.is_empty())
}

fn continue_operation(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    settle(facts, status);
    let verdict = operate(facts, status);
    if verdict.is_none() {
        status.operation = None;
    }
    verdict
}

/// Space that the databases do not use is reclaimed meanwhile: then they may fit.
fn refuse_small_sizes(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let told = cramped(facts)?;
    let told = Verdict::stalled(told.reason, told.message);
    Some(match defragment(facts, status) {
        Some(given) => Verdict {
            stalled: told.stalled,
            ..given
        },
        None => told,
    })
}

/// Windows that never open, since they cannot be read.
fn report_invalid_windows(facts: &Facts<'_>) -> Option<Verdict> {
    let wrong = facts.seen.maintenance.wrong.as_ref()?;
    let message = format!("{wrong}. Correct spec.maintenanceWindows");
    Some(Verdict::stalled("InvalidSchedule", message))
}

fn report_unknown_cluster(facts: &Facts<'_>) -> Option<Verdict> {
    let message = "members of this cluster exist, but their etcd cluster ID is unknown, so no new cluster is created \
                   over their data. Bring one member up, or delete the EtcdCluster with its PVCs and create it again";
    let unknown = facts.cluster_id.is_none();
    unknown.then(|| Verdict::stalled("AdoptionRequired", message))
}

fn await_quorum(facts: &Facts<'_>) -> Option<Verdict> {
    let lost = facts.seen.list.is_none();
    lost.then(|| Verdict::working(Step::Wait, "NoQuorum", report::no_quorum(facts)))
}

/// An update that is halted, or that waits though all members are ready.
fn await_update(facts: &Facts<'_>) -> Option<Verdict> {
    match outlook(facts) {
        Outlook::Halted(because) => {
            let because = wrong_flags(facts).unwrap_or(because);
            Some(Verdict::stalled(because.reason, because.message))
        }
        Outlook::Waits(because) if report::all_ready(facts) => Some(Verdict::working(
            Step::Wait,
            because.reason,
            because.message,
        )),
        _ => None,
    }
}

fn await_members(facts: &Facts<'_>) -> Option<Verdict> {
    if !report::all_ready(facts) {
        let message = "waiting for members to become ready";
        return Some(Verdict::working(Step::Wait, "MembersNotReady", message));
    }
    is_pending(facts).then(|| Verdict::waiting(Step::Wait))
}
