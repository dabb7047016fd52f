//! Reports members that do not run, and the drains and annotations that cannot take effect.

use std::time::Duration;

use crds::status::OperationType;

use crate::{
    facts::{
        Facts,
        flags::describe_extra_args,
        pods::{
            SCHEDULING_TIMEOUT, is_blocked_by_anti_affinity, is_cordoned,
            is_ready_but_unresponsive, pod_creation_failure, scheduling_failure,
        },
    },
    members::{causes::describe_cancellation, repair::will_get_predecessors_node},
    message::{ConditionReason, Reason},
    names::{FENCE, REPLACE},
    observed::member::ObservedMember,
    time::saturating_add,
};

/// How long a scheduled pod may fail to start before the cluster counts as stalled. It outlasts a short outage of a
/// registry, because tools that wait for a cluster give up as soon as it is stalled.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// Reports a drain that would wait for ever: a member on a cordoned node cannot be evicted while another member is not
/// ready. That other member may itself be waiting for the cordoned node.
pub(crate) fn blocked_drain(facts: &Facts<'_>) -> Option<ConditionReason> {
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
         would have no quorum. Bring {unready_member} back, uncordon the node, or replace {unready_member} on another node: 'kubectl \
         -n {} annotate etcd {} --overwrite {REPLACE}={unready_member}'",
        cordoned_member.pod.as_ref()?.node.as_ref()?,
        names.namespace,
        names.cluster,
    );
    Some(ConditionReason::new(Reason::DrainBlocked, message))
}

/// Reports an unschedulable pod, for which a user has to provide a node or correct the spec.
pub(crate) fn unschedulable_pod(facts: &Facts<'_>) -> Option<ConditionReason> {
    let mut waiting = facts.observed.members.keys().filter_map(|number| {
        let problem = scheduling_failure(facts, *number)?;
        (!will_get_predecessors_node(facts, *number)).then_some((*number, problem))
    });
    let (number, problem) = waiting.next()?;
    let member = facts.observed.names.member(number);
    let is_anti_affinity_required = facts.observed.spec.pod.has_required_anti_affinity();
    let operation = facts.observed.status.operation.as_ref();
    let is_successor = operation.is_some_and(|operation| {
        operation.r#type == OperationType::Replace && operation.partner == Some(number)
    });
    if is_anti_affinity_required && is_successor && is_blocked_by_anti_affinity(facts, number) {
        let message = format!(
            "the pod of member {member} is {problem}. It needs a node without another member, because of \
             a required anti-affinity: add a node, or set spec.pod.antiAffinity to Preferred and remove required terms \
             from spec.pod.affinity. The operator does the rest"
        );
        return Some(ConditionReason::new(Reason::PodUnschedulable, message));
    }

    // While a new member is unschedulable, updates wait: if another member were restarted, this pod could take its
    // node.
    let consequence = if facts.observed.has_quorum() && !facts.is_voter(number) {
        let remedy = describe_cancellation(facts, number)
            .unwrap_or_else(|| format!("set spec.replicas back to {}", facts.voters.len()));
        format!("until then changes of the spec are not rolled out. To roll them out now, {remedy}")
    } else {
        "everything else continues".to_owned()
    };
    let message = format!(
        "the pod of member {member} is {problem}. Free resources for it, or correct spec.pod or spec.storage; \
         {consequence}"
    );
    Some(ConditionReason::new(Reason::PodUnschedulable, message))
}

/// Reports a pod that is scheduled but does not run, for example because its image cannot be pulled. It skips members
/// that the operator repairs itself: those whose server refused to start or whose node is unreachable.
pub(crate) fn pod_not_running(facts: &Facts<'_>) -> Option<ConditionReason> {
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
    let message = format!(
        "the pod of member {} does not run: {problem}. Correct the spec, or what the message names; everything else \
         continues",
        facts.observed.names.member(number)
    );
    Some(ConditionReason::new(Reason::PodNotRunning, message))
}

/// Reports a member that is ready but does not respond to the operator.
pub(crate) fn unresponsive_member(facts: &Facts<'_>) -> Option<ConditionReason> {
    let mut members = facts.observed.members.iter();
    let (number, _) =
        members.find(|(number, member)| is_ready_but_unresponsive(facts, **number, member))?;
    let flags_hint = if facts.observed.spec.etcd.extra_args.is_empty() {
        String::new()
    } else {
        format!(", or {}", describe_extra_args(facts))
    };
    let message = format!(
        "the pod of member {} is ready, but does not answer the operator. Check what blocks the connection, such as a \
         NetworkPolicy that selects the pod{flags_hint}",
        facts.observed.names.member(*number)
    );
    Some(ConditionReason::new(Reason::MemberOutOfReach, message))
}

/// Reports a member for which Kubernetes creates no pod.
pub(crate) fn missing_pod(facts: &Facts<'_>) -> Option<ConditionReason> {
    let mut members = facts.observed.members.iter();
    let (number, failure) = members.find_map(|(number, member)| {
        Some((*number, pod_creation_failure(facts, *number, member)?))
    })?;
    let message = format!("member {}: {failure}", facts.observed.names.member(number));
    Some(ConditionReason::new(Reason::PodNotMade, message))
}

/// Reports a name in the fence or replace annotation that is not a member, and so has no effect. The replace annotation
/// may keep the names of former members.
pub(crate) fn unknown_name_in_annotation(facts: &Facts<'_>) -> Option<ConditionReason> {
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
        "the annotation {key} names {name:?}, which is not a member. Members are {}. Correct or remove the annotation",
        facts.names_of(observed.members.keys().copied())
    );
    Some(ConditionReason::new(Reason::NoSuchMember, message))
}
