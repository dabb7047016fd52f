//! The rules that need more than one subject.

use crds::{replication::SiteRole, status::OperationType};

use crate::{
    access::pending_access,
    backups::deletion::set_finalizer,
    certificates::{
        issue::{self, renew_certificates},
        loaded::is_reload_pending,
    },
    facts::{
        Facts,
        members::{are_all_ready, is_recovering},
        pods::READY_TIMEOUT,
        updates::is_update_awaited,
        volumes::{depends_on_deleted_volumes, sizes_too_small},
    },
    maintenance::defrag::{defragment, defragment_member, is_defragmentation_needed},
    members::{
        disruption_budget::budget_step,
        objects::{drift_steps, missing_stateful_set_steps},
        operation::{change_membership, is_change_needed, with_learner_time},
        repair::is_preempted,
        shared_objects::shared_object_steps,
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    observed::member::ObservedMember,
    ownership::{
        cluster_id::cluster_id_mismatch,
        conflicts::{await_volumes, is_tls_mode_known, resolve_conflicts},
        returned::isolation_step,
    },
    recovery::{report::report_lost_quorum, request::refuse_recovery},
    rollout::restart::{is_restart_needed, restart_member, update_standby},
    sites::following::report_following,
    step::{
        Step,
        change::StatusChange,
        deferred::{first_not_deferred, report_deferred, report_refusal},
        verdict::Verdict,
        wait::Awaited,
    },
    time::saturating_add,
    volumes::{expansion::volume_steps, owners::retention_steps, retention::expired_volume_steps},
};

pub(super) fn await_deletion(facts: &Facts<'_>) -> Option<Verdict> {
    let message = "the cluster is being deleted; Kubernetes removes what belongs to it";
    let deleting = facts.observed.deleting;
    deleting.then(|| Verdict::working(Step::Rest, Reason::Deleting, message))
}

pub(super) fn suspend_reconciliation(facts: &Facts<'_>) -> Option<Verdict> {
    if !facts.observed.spec.paused {
        return None;
    }
    let finalizer = || first_not_deferred(facts, set_finalizer(facts).map(Step::from).into_iter());
    let step = protective_step(facts).or_else(finalizer);
    Some(
        Verdict::without_reason(step.unwrap_or(Step::Rest))
            .stalled_by(problem_of_paused_cluster(facts)),
    )
}

/// What needs the operator although the cluster is paused.
fn problem_of_paused_cluster(facts: &Facts<'_>) -> Option<Stall> {
    let observed = facts.observed;
    let resume = || Remedy::set("spec.paused", false);
    if observed.backups.is_switching() {
        let cause = "spec.paused is true in the middle of a restore, which stops the old members";
        return Some(Stall::new(Reason::Paused, cause, resume()));
    }
    // A user may stop all members on purpose, or hibernate them.
    let is_stopped =
        |member: &ObservedMember| member.stateful_set.as_ref().is_some_and(|set| set.stopped);
    let are_all_stopped =
        observed.members.values().all(is_stopped) && !is_recovering(&observed.status);
    let stall_of = |verdict: Option<Verdict>| verdict?.stalled;
    let problem = stall_of(resolve_conflicts(facts))
        .or_else(|| cluster_id_mismatch(facts))
        .or_else(|| stall_of(refuse_recovery(facts)))
        .or_else(|| stall_of(report_lost_quorum(facts).filter(|_| !are_all_stopped)));
    if let Some(problem) = problem {
        let case = "The operator repairs nothing and follows no annotation while spec.paused is true. To go on";
        return Some(problem.in_case(case, resume()));
    }

    let available = observed
        .status
        .condition(crds::status::condition::AVAILABLE)?;
    let is_down = available.status == "False"
        && saturating_add(available.last_transition_time.0, READY_TIMEOUT) < observed.now;
    (is_down && !are_all_stopped && observed.site_role() == SiteRole::Primary).then(|| {
        Stall::new(
            Reason::Paused,
            "the cluster accepts no writes, and spec.paused is true",
            resume(),
        )
    })
}

/// Handles objects that have a name which the cluster needs.
pub(super) fn resolve_name_conflicts(facts: &Facts<'_>) -> Option<Verdict> {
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

/// Removes the operation from the status if the cluster no longer needs it, or needs a replacement first.
pub(super) fn end_operation(facts: &Facts<'_>) -> Option<Verdict> {
    let operation = facts.status.operation.as_ref()?;
    let is_needed = match operation.r#type {
        OperationType::Defragment => is_defragmentation_needed(facts, operation),
        OperationType::Roll => is_restart_needed(facts, operation.member),
        _ => is_change_needed(facts, operation),
    };
    let helps_replacement = operation.r#type == OperationType::Roll && is_update_awaited(facts);
    (!is_needed || (!helps_replacement && is_preempted(facts, operation)))
        .then(|| Verdict::pass().with(StatusChange::Operation(None)))
}

/// Takes the next step of the operation, and removes it from the status once it has no step left.
pub(super) fn continue_operation(facts: &Facts<'_>) -> Option<Verdict> {
    let operation = facts.status.operation.as_ref()?;
    let verdict = match operation.r#type {
        OperationType::Defragment => defragment_member(facts, operation),
        OperationType::Roll => restart_member(facts, operation),
        _ => change_membership(facts, operation),
    };
    Some(match verdict {
        Some(verdict) => verdict.in_operation(with_learner_time(facts, operation)),
        None => Verdict::pass().with(StatusChange::Operation(None)),
    })
}

/// Refuses a volume size or quota that is too small. Defragmentation still runs, because the databases may fit
/// afterwards.
pub(super) fn refuse_small_sizes(facts: &Facts<'_>) -> Option<Verdict> {
    let refusal = sizes_too_small(facts)?;
    let verdict = defragment(facts).unwrap_or_else(Verdict::pass);
    Some(Verdict {
        passes: false,
        ..verdict.stalled_by(refusal)
    })
}

/// Updates the next member of a standby. A member that does not follow is the better explanation for a wait.
pub(super) fn update_standby_member(facts: &Facts<'_>) -> Option<Verdict> {
    update_standby(facts, report_following(facts).working.is_none())
}

/// The steps that are due and that other work does not depend on, so that it continues while they fail.
fn deferrable_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    // A StatefulSet that cannot be recreated counts even without a quorum, because it may be the cause.
    let with_quorum = facts.observed.has_quorum().then(|| {
        shared_object_steps(facts)
            .chain(volume_steps(facts))
            .chain(expired_volume_steps(facts))
    });
    missing_stateful_set_steps(facts, None)
        .chain(drift_steps(facts))
        .chain(with_quorum.into_iter().flatten())
        .chain(issue::due_steps(facts).map(Step::Certificates))
}

/// Reports a step that is due, and is refused until a user acts.
pub(super) fn refused_request(facts: &Facts<'_>) -> Option<Stall> {
    if facts.observed.deferred.is_empty() {
        return None;
    }
    let mut due = deferrable_steps(facts).chain(retention_steps(facts));
    due.find_map(|step| report_refusal(facts, &step))
}

/// Waits for the retry of a step that has failed, if no user has to act.
pub(super) fn await_retries(facts: &Facts<'_>) -> Option<Verdict> {
    if facts.observed.deferred.is_empty() {
        return None;
    }
    let mut deferred = deferrable_steps(facts).filter_map(|step| report_deferred(facts, &step));
    deferred.find(|verdict| verdict.stalled.is_none())
}

/// Waits until all members are ready, have loaded their current certificates, and have the users of the spec.
pub(super) fn await_members(facts: &Facts<'_>) -> Option<Verdict> {
    if !are_all_ready(facts) {
        let message = "waiting for members to become ready";
        let awaited = if facts.observed.fenced.is_empty() {
            Awaited::Members
        } else {
            Awaited::Unfenced
        };
        return Some(Verdict::wait(awaited, Reason::MembersNotReady, message));
    }
    if is_reload_pending(facts) {
        return Some(Verdict::without_reason(Step::Wait(Awaited::Certificates)));
    }
    let pending = pending_access(facts.observed)?;
    Some(Verdict::wait(
        Awaited::Access,
        pending.reason,
        pending.message,
    ))
}
