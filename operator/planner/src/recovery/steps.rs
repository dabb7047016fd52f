//! The steps of a recovery: stop all other members, then start the survivor alone.

use contract::Action;
use crds::status::{LogEntry, OperationType};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    facts::{Facts, members::is_recovering},
    message::{Reason, remedy::Remedy, stall::Stall},
    names::RECOVER,
    observed::{member::ObservedMember, pod::ObservedPod},
    recovery::request::{
        POD_TIMEOUT, Recovery, bootstrap_action, is_pod_timeout_over, other_members,
        refuse_recovery, reinstate_survivor, requested_recovery, split_risk_hint,
        unreachable_pod_node,
    },
    step::{
        PodStep, RecordStep, SetStep, Step,
        change::StatusChange,
        members::{new_record, remove_from_service, start_member, stop_member},
        operation::new_operation,
        verdict::Verdict,
        wait::Awaited,
    },
};

/// Lets one member continue alone, if there is no quorum and the annotation requests it.
pub(crate) fn recover_quorum(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    if let Some(step) = reinstate_survivor(facts) {
        return Some(Verdict::working(
            step,
            Reason::RecoveringQuorum,
            "taking a retired PVC back",
        ));
    }
    let current = facts
        .status
        .operation
        .as_ref()
        .filter(|_| is_recovering(&facts.status));
    let recovery = match requested_recovery(facts) {
        Some(Ok(recovery)) => recovery,
        // Discarded members must not be started again by later rules.
        Some(Err(_)) if facts.recovery_survivors().next().is_some() => {
            return refuse_recovery(facts);
        }
        // Continue as if there were no request.
        _ => return current.map(|_| Verdict::pass().with(StatusChange::Operation(None))),
    };
    if current.is_some_and(|current| current.member == recovery.survivor) {
        return Some(next_step(facts, facts.status.next_member, &recovery));
    }

    // The names of discarded members are never reused, even if none of their objects is left.
    let next_member = facts.status.next_member.max(recovery.highest_number + 1);
    let mut operation = new_operation(observed, OperationType::Recover, recovery.survivor, None);
    // The same survivor may recover again later, when `next_member` has risen.
    operation.id = format!("{}-{next_member}", operation.id);
    let entry = observed.entry(recovery.survivor).unwrap_or(LogEntry {
        member: observed.names.member(recovery.survivor),
        term: 0,
        index: 0,
        seen_at: Time(observed.now),
    });
    let verdict = next_step(facts, next_member, &recovery).in_operation(operation);
    Some(
        verdict
            .with(StatusChange::NextMember(next_member))
            .with(StatusChange::Survivor(entry)),
    )
}

/// The next step of a recovery: first stop the others, then restart the survivor.
fn next_step(facts: &Facts<'_>, next_member: i64, recovery: &Recovery) -> Verdict {
    let survivor = recovery.survivor;
    let name = |number| facts.observed.names.member(number);
    let termination =
        |number| Step::Wait(Awaited::Removal("pod", facts.observed.names.pod(number)));
    let working = |step, message: String| Verdict::working(step, Reason::RecoveringQuorum, message);
    // Step 1: take all other members out of the client Service, and stop them.
    for (number, member) in other_members(facts, survivor) {
        if let Some(step) = stop_client_traffic(number, member) {
            let message = format!("{}: removing it from the client Service", name(number));
            return working(step, message);
        }
        if let Some(step) = stop_member(number, member) {
            return working(
                step,
                format!("{}: discarding and stopping it", name(number)),
            );
        }
    }

    // Wait until their pods are gone. With `acceptSplitRisk`, a pod that may never terminate is not waited for.
    let mut remaining = other_members(facts, survivor).filter(|(_, member)| !is_terminated(member));
    let overdue_termination = |number| facts.stuck_terminating(number, POD_TIMEOUT);
    let may_never_terminate = |number| {
        unreachable_pod_node(facts, number).is_some() || overdue_termination(number).is_some()
    };
    let awaited = remaining
        .find(|(number, _)| !(recovery.accepts_split_risk && may_never_terminate(*number)));
    if let Some((number, _)) = awaited {
        let cause = overdue_termination(number)
            .map(|cause| {
                format!(
                    "; {cause}, and may still accept writes: {}",
                    split_risk_hint(facts)
                )
            })
            .unwrap_or_default();
        let message = format!(
            "{}: waiting until its pod has terminated{cause}",
            name(number)
        );
        return working(termination(number), message);
    }

    // Step 2: stop the survivor, set its record to `force-new`, and start it again.
    let survivor_name = name(survivor);
    let working = |step, message: &str| working(step, format!("{survivor_name}: {message}"));
    let absent = ObservedMember::default();
    let member = facts.observed.members.get(&survivor).unwrap_or(&absent);
    if bootstrap_action(facts, survivor) != Some(Action::ForceNew) {
        // The server reads its record only when it starts, so it must be stopped first.
        if let Some(step) = stop_member(survivor, member) {
            return working(step, "stopping it, to continue alone");
        }
        if !is_terminated(member) {
            return working(
                termination(survivor),
                "waiting until its pod has terminated",
            );
        }
        let mut force_record = new_record(facts, survivor, Action::ForceNew, None);
        // The server executes `force-new` once for each record ID, so each recovery needs its own. `next_member` is
        // constant during a recovery, and rises afterwards when members join.
        force_record.record_id = format!("{}-{next_member}", force_record.record_id);
        let step = Step::Record(RecordStep::WriteRecord {
            member: survivor,
            record: force_record,
            volume_uid: None,
            replaces: member
                .record
                .as_ref()
                .map(|record| record.preconditions.clone()),
        });
        return working(step, "starting it as the only member");
    }

    let start = match member.stateful_set {
        None => Some(Step::Set(SetStep::CreateSet(survivor))),
        Some(_) => start_member(survivor, member),
    };
    if let Some(step) = start {
        return working(step, "starting its pod as the only member");
    }

    let pod = member.pod.as_ref().filter(|pod| !pod.deleting);
    if let Some(cause) = pod.and_then(|pod| start_failure(facts, pod)) {
        let message = format!(
            "member {survivor_name} was chosen to continue alone, but does not start: {cause}"
        );
        let stall = Stall::new(
            Reason::RecoveryFailed,
            message,
            Remedy::BringBack(vec![survivor]),
        );
        return stall
            .in_case("To name another member", Remedy::CorrectAnnotation(RECOVER))
            .into();
    }

    // If the survivor is still leaderless, it started before its `force-new` record was mounted. Restart it.
    let is_leaderless = facts
        .status_of(survivor)
        .is_some_and(|response| response.leader == 0);
    if pod.is_some_and(|pod| is_leaderless && is_pod_timeout_over(facts, pod))
        && let Some(step) = stop_member(survivor, member)
    {
        return working(step, "it did not read its bootstrap record; restarting it");
    }
    working(
        Step::Wait(Awaited::Pod(survivor)),
        "waiting until it serves",
    )
}

/// Whether a member has no pod and gets none.
fn is_terminated(member: &ObservedMember) -> bool {
    member.pod.is_none()
        && member
            .stateful_set
            .as_ref()
            .is_none_or(|set| set.fully_stopped)
}

/// Why a pod does not start: the server's refusal, or a problem of the pod that has lasted too long.
fn start_failure(facts: &Facts<'_>, pod: &ObservedPod) -> Option<String> {
    let refused = pod
        .start_refusal
        .as_ref()
        .map(|refused| refused.message.clone());
    let problem = pod
        .problem
        .clone()
        .filter(|_| is_pod_timeout_over(facts, pod));
    refused.or(problem)
}

/// Removes a member from the client Service, even if its pod is terminating: it may still run and be reachable.
fn stop_client_traffic(number: i64, member: &ObservedMember) -> Option<Step> {
    let pod = member.pod.as_ref().filter(|pod| pod.serving);
    remove_from_service(number, member).or_else(|| {
        Some(Step::Pod(PodStep::UnservePod {
            member: number,
            pod: pod?.preconditions.uid.clone(),
        }))
    })
}
