//! Reports members that do not run, and the drains and annotations that cannot take effect.

use std::time::Duration;

use crate::{
    facts::{
        Facts,
        flags::describe_extra_args,
        pods::{
            FAILURE_TIMEOUT, SCHEDULING_TIMEOUT, is_cordoned, is_ready_but_unresponsive,
            pod_creation_failure, scheduling_failure,
        },
    },
    members::{causes::cancellation, repair::will_get_predecessors_node},
    message::{Reason, remedy::Remedy, stall::Stall},
    names::{FENCE, REPLACE},
    observed::member::ObservedMember,
    time::saturating_add,
};

/// How long a scheduled pod may fail to start before the cluster counts as stalled. It outlasts a short outage of a
/// registry, because tools that wait for a cluster give up as soon as it is stalled.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// Reports a drain that would wait for ever: a member on a cordoned node cannot be evicted while another member is not
/// ready. That other member may itself be waiting for the cordoned node.
pub(crate) fn blocked_drain(facts: &Facts<'_>) -> Option<Stall> {
    let observed = facts.observed;
    let names = &facts.observed.names;
    let is_ready = |member: &ObservedMember| {
        member
            .pod
            .as_ref()
            .is_some_and(|pod| pod.ready && !pod.deleting)
    };
    let ready_pod_count = observed
        .members
        .values()
        .filter(|member| is_ready(member))
        .count();
    let min_available = usize::try_from(observed.budget.as_ref()?.min_available).ok()?;
    if ready_pod_count > min_available {
        return None;
    }

    let mut members = observed.members.iter();
    let (number, cordoned_member) =
        members.find(|(number, member)| is_ready(member) && is_cordoned(facts, **number))?;
    let is_down_too_long = |number: &i64| {
        let down_since = facts
            .last_status(*number)
            .and_then(|last| last.down_since.as_ref());
        down_since.is_some_and(|down_since| {
            saturating_add(down_since.0, SCHEDULING_TIMEOUT) <= observed.now
        })
    };
    let unready_number = facts.voter_numbers().find(is_down_too_long)?;

    let member = names.member(*number);
    let unready_member = names.member(unready_number);
    let message = format!(
        "node {} is cordoned, but member {member} cannot be evicted: {unready_member} is not ready, and the remaining members \
         would have no quorum",
        cordoned_member.pod.as_ref()?.node.as_ref()?,
    );
    let stall = Stall::new(
        Reason::DrainBlocked,
        message,
        Remedy::BringBack(vec![unready_number]),
    );
    let stall = stall.or(Remedy::elsewhere("uncordon the node"));
    Some(stall.in_case(
        "To replace it on another node",
        Remedy::Annotate(REPLACE, unready_member),
    ))
}

/// Reports an unschedulable pod, for which a user has to provide a node or correct the spec.
pub(crate) fn unschedulable_pod(facts: &Facts<'_>) -> Option<Stall> {
    let mut waiting = facts.observed.members.keys().filter_map(|number| {
        let problem = scheduling_failure(facts, *number)?;
        (!will_get_predecessors_node(facts, *number)).then_some((*number, problem))
    });
    let (number, problem) = waiting.next()?;
    let member = facts.observed.names.member(number);
    let cause = format!("the pod of member {member} is {problem}");
    let mut stall = Stall::new(Reason::PodUnschedulable, cause, Remedy::ProvideNode)
        .or(Remedy::correct("spec.pod or spec.storage"));
    if facts.observed.spec.pod.has_required_anti_affinity() {
        stall = stall
            .in_case(
                "If members may share a node",
                Remedy::set("spec.pod.antiAffinity", "Preferred"),
            )
            .note("Required terms in spec.pod.affinity must go then too");
    }

    // While a new member is unschedulable, updates wait: if another member were restarted, this pod could take its
    // node.
    if !facts.observed.has_quorum() || facts.is_voter(number) {
        return Some(stall.note("Everything else continues"));
    }
    let cancel = cancellation(facts, number)
        .unwrap_or_else(|| Remedy::set("spec.replicas", facts.voters.len()));
    Some(stall.in_case(
        "Until then changes of the spec are not rolled out. To roll them out now",
        cancel,
    ))
}

/// Reports a pod that is scheduled but does not run, for example because its image cannot be pulled. It skips members
/// that the operator repairs itself: those whose server refused to start or whose node is unreachable.
pub(crate) fn pod_not_running(facts: &Facts<'_>) -> Option<Stall> {
    let members = facts.observed.members.iter();
    let mut waiting = members.filter_map(|(number, member)| {
        let pod = member
            .pod
            .as_ref()
            .filter(|pod| !pod.deleting && !pod.ready)?;
        let problem = pod.problem.as_ref().filter(|_| pod.node.is_some())?;
        let is_repaired_by_operator =
            pod.start_refusal.is_some() || facts.unreachable_reason(*number).is_some();
        let is_overdue =
            saturating_add(pod.readiness_changed_at?, START_TIMEOUT) <= facts.observed.now;
        (is_overdue && !is_repaired_by_operator).then_some((*number, problem))
    });
    let (number, problem) = waiting.next()?;
    let names = &facts.observed.names;
    let cause = format!(
        "the pod of member {} does not run: {problem}",
        names.member(number)
    );
    let stall = Stall::new(Reason::PodNotRunning, cause, Remedy::correct("the spec"));
    Some(
        stall
            .or(Remedy::Inspect("pod", names.pod(number)))
            .note("Everything else continues"),
    )
}

/// Reports a member that is ready but does not respond to the operator.
pub(crate) fn unresponsive_member(facts: &Facts<'_>) -> Option<Stall> {
    let mut members = facts.observed.members.iter();
    let (number, _) =
        members.find(|(number, member)| is_ready_but_unresponsive(facts, **number, member))?;
    let has_flags = !facts.observed.spec.etcd.extra_args.is_empty();
    let cause = format!(
        "the pod of member {} is ready, but does not answer the operator",
        facts.observed.names.member(*number)
    );
    let unblock = Remedy::elsewhere(
        "remove what blocks the connection, such as a NetworkPolicy that selects the pod",
    );
    Some(
        Stall::new(Reason::MemberOutOfReach, cause, unblock)
            .or(has_flags.then(|| Remedy::Correct(describe_extra_args(facts)))),
    )
}

/// Reports a member that keeps refusing writes, although it has a leader and no alarm is active.
pub(crate) fn refused_writes(facts: &Facts<'_>) -> Option<Stall> {
    let observed = facts.observed;
    let (number, error) = observed.members.iter().find_map(|(number, member)| {
        let down_since = facts.last_status(*number)?.down_since.as_ref()?.0;
        let has_lasted = saturating_add(down_since, FAILURE_TIMEOUT) < observed.now;
        (has_lasted && facts.is_healthy(*number)).then_some((*number, member.write_refusal()?))
    })?;
    let cause = format!(
        "member {} refuses writes: {error}",
        observed.names.member(number)
    );
    let stall = Stall::new(Reason::WritesRefused, cause, Remedy::mend_error());
    Some(stall.or(Remedy::correct("the spec")))
}

/// Reports a member for which Kubernetes creates no pod.
pub(crate) fn missing_pod(facts: &Facts<'_>) -> Option<Stall> {
    let mut members = facts.observed.members.iter();
    let (number, failure) = members
        .find_map(|(number, member)| Some((*number, pod_creation_failure(facts, member)?)))?;
    let member = facts.observed.names.member(number);
    let stall = Stall::new(
        Reason::PodNotMade,
        format!("member {member}: {failure}"),
        Remedy::Inspect("statefulset", member),
    );
    Some(stall.or(Remedy::correct("spec.pod")))
}

/// Reports a name in the fence or replace annotation that is not a member, and so has no effect. The replace annotation
/// may keep the names of former members.
pub(crate) fn unknown_name_in_annotation(facts: &Facts<'_>) -> Option<Stall> {
    let observed = facts.observed;
    if !observed.has_quorum() {
        return None;
    }
    let is_unknown = |key: &str, name: &str| {
        let number = observed.names.parse_member_name(name);
        number.is_none_or(|number| {
            let is_former_member = key == REPLACE && number < observed.status.next_member;
            !is_former_member
                && !observed.members.contains_key(&number)
                && facts.member_list_entry(number).is_none()
        })
    };
    let (key, name) = [FENCE, REPLACE].into_iter().find_map(|key| {
        let mut names = observed.annotations.get(key)?.split(',').map(str::trim);
        let unknown = names.find(|name| !name.is_empty() && is_unknown(key, name))?;
        Some((key, unknown))
    })?;
    let message = format!(
        "the annotation {key} names {name:?}, which is not a member. Members are {}",
        facts.names_of(observed.members.keys().copied())
    );
    Some(
        Stall::new(
            Reason::NoSuchMember,
            message,
            Remedy::CorrectAnnotation(key),
        )
        .or(Remedy::RemoveAnnotation(key)),
    )
}
