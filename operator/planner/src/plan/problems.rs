//! The problems that need a user. They are found apart from the next step, and no problem holds a step up.

use crds::EtcdClusterStatus;

use crate::{
    certificates::{cleanup::delete_unused, issue, tls::authentication_lockout},
    facts::{Facts, flags::invalid_flags, volumes::sizes_too_small},
    maintenance::defrag::invalid_windows,
    members::{
        objects::missing_stateful_set_steps,
        problems::{
            blocked_drain, missing_pod, pod_not_running, unknown_name_in_annotation,
            unresponsive_member, unschedulable_pod,
        },
        shared_objects::shared_object_steps,
        stopped::refused_fence,
    },
    message::{ConditionReason, Reason},
    observed::member::ObservedMember,
    ownership::{cluster_id::cluster_id_mismatch, conflicts::resolve_conflicts},
    recovery::{
        report::report_lost_quorum,
        request::{refuse_recovery, stale_recovery},
    },
    sites::{migration::migration_problem, roles::demotion_problem},
    step::{
        Step,
        deferred::{report_deferred, report_refusal},
        verdict::Verdict,
    },
    volumes::{
        expansion::{snapshot_does_not_fit, stalled_resize, volume_steps},
        owners::retention_steps,
        retention::{expired_volume_steps, terminating_volumes},
    },
};

/// The problem that the condition Stalled shows. The most urgent one comes first.
pub(super) fn most_urgent(
    facts: &Facts<'_>,
    status: &EtcdClusterStatus,
    verdict: &Verdict,
) -> Option<ConditionReason> {
    let mut problems = [
        terminating_volumes(facts),
        verdict.stalled.clone(),
        problem_of_paused_cluster(facts),
        migration_problem(facts, status),
        demotion_problem(facts),
        stale_recovery(facts),
        refused_fence(facts),
        refused_request(facts, &verdict.step),
        invalid_windows(facts),
        sizes_too_small(facts),
        invalid_flags(facts),
        blocked_drain(facts),
        unschedulable_pod(facts),
        missing_pod(facts),
        pod_not_running(facts),
        unresponsive_member(facts),
        authentication_lockout(facts),
        stalled_resize(facts),
        unknown_name_in_annotation(facts),
        snapshot_does_not_fit(facts),
    ]
    .into_iter()
    .flatten();

    let mut first = problems.next()?;
    // That problem ends only after others, whose remedy may be the very restart that it warns of.
    if first.reason == Reason::VolumesTerminating
        && let Some(next) = problems.next()
    {
        first.message += &format!(". Also, {}", next.message);
    }
    Some(first)
}

/// What would stall a cluster that was not paused.
fn problem_of_paused_cluster(facts: &Facts<'_>) -> Option<ConditionReason> {
    if !facts.observed.spec.paused || facts.observed.deleting {
        return None;
    }

    // If all members were stopped on purpose, the missing quorum is no problem.
    let is_stopped =
        |member: &ObservedMember| member.stateful_set.as_ref().is_some_and(|set| set.stopped);
    let are_all_stopped = facts.observed.members.values().all(is_stopped);
    let stall_of = |verdict: Option<Verdict>| verdict?.stalled;
    let mut problem = stall_of(resolve_conflicts(facts))
        .or_else(|| cluster_id_mismatch(facts))
        .or_else(|| stall_of(refuse_recovery(facts)))
        .or_else(|| stall_of(report_lost_quorum(facts).filter(|_| !are_all_stopped)))?;
    problem.message += ". spec.paused is true: the operator repairs nothing and follows no annotation until you set it to false";
    Some(problem)
}

/// The steps that are due and that other work does not depend on, so that it continues while they fail.
fn deferrable_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    // A StatefulSet that cannot be recreated counts even without a quorum, because it may be the cause.
    let with_quorum = facts.observed.has_quorum().then(|| {
        shared_object_steps(facts)
            .chain(volume_steps(facts))
            .chain(expired_volume_steps(facts))
            .chain(delete_unused(facts).map(Step::Certificates))
    });
    missing_stateful_set_steps(facts, None).chain(with_quorum.into_iter().flatten())
}

/// Reports a step that is refused until a user acts: the next one, or another that is due.
fn refused_request(facts: &Facts<'_>, next: &Step) -> Option<ConditionReason> {
    if facts.observed.deferred.is_empty() {
        return None;
    }
    let certificates = issue::due_steps(facts).map(Step::Certificates);
    let mut due = deferrable_steps(facts)
        .chain(certificates)
        .chain(retention_steps(facts));
    report_refusal(facts, next).or_else(|| due.find_map(|step| report_refusal(facts, &step)))
}

/// Waits for the retry of a step that has failed, if no user has to act.
pub(super) fn await_retries(facts: &Facts<'_>) -> Option<Verdict> {
    let mut deferred = deferrable_steps(facts).filter_map(|step| report_deferred(facts, &step));
    deferred.find(|verdict| verdict.stalled.is_none())
}
