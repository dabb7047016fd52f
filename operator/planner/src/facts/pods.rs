//! What the pods of members and their nodes show: whether a pod is created, scheduled and reachable.

use std::time::Duration;

use crate::{
    facts::Facts,
    observed::{ObservedNode, member::ObservedMember},
    time::saturating_add,
};

/// How long a pod may be unschedulable before that is reported: a node may be being provisioned.
pub(crate) const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(300);

/// The word in the scheduler's message when pod anti-affinity excludes nodes.
const ANTI_AFFINITY: &str = "anti-affinity";

/// A pod that is not ready for this long is stuck, not starting.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(300);

/// The shorter timeout for a pod with a reported problem, such as a failed image pull or a crash loop, and for a pod
/// that Kubernetes does not create. It outlasts a short outage of a registry or of another member.
pub(crate) const FAILURE_TIMEOUT: Duration = Duration::from_secs(60);

/// The node of a member's pod.
pub(crate) fn node_of<'a>(facts: &Facts<'a>, number: i64) -> Option<&'a ObservedNode> {
    let observed = facts.observed;
    let pod = observed.members.get(&number)?.pod.as_ref()?;
    observed.nodes.get(pod.node.as_ref()?)
}

pub(crate) fn is_cordoned(facts: &Facts<'_>, number: i64) -> bool {
    node_of(facts, number).is_some_and(|node| node.cordoned)
}

/// The scheduler's message for a pod that has been unschedulable for [`SCHEDULING_TIMEOUT`].
pub(crate) fn scheduling_failure<'a>(facts: &Facts<'a>, number: i64) -> Option<&'a str> {
    let pod = facts
        .observed
        .members
        .get(&number)?
        .pod
        .as_ref()
        .filter(|pod| !pod.deleting && pod.node.is_none())?;
    let is_overdue =
        saturating_add(pod.readiness_changed_at?, SCHEDULING_TIMEOUT) <= facts.observed.now;
    pod.problem.as_deref().filter(|_| is_overdue)
}

/// Whether a pod has long been unschedulable, and the scheduler names anti-affinity as one of the reasons.
pub(crate) fn is_blocked_by_anti_affinity(facts: &Facts<'_>, number: i64) -> bool {
    scheduling_failure(facts, number).is_some_and(|problem| problem.contains(ANTI_AFFINITY))
}

/// A message if Kubernetes creates no pod for a member: the API server accepted its StatefulSet, but refuses the pod.
pub(crate) fn pod_creation_failure(
    facts: &Facts<'_>,
    number: i64,
    member: &ObservedMember,
) -> Option<String> {
    let is_overdue =
        saturating_add(member.pod_missing_since?, FAILURE_TIMEOUT) < facts.observed.now;
    let names = &facts.observed.names;
    is_overdue.then(|| {
        format!(
            "Kubernetes creates no pod for it. A ResourceQuota or an admission rule may forbid it, or its \
             PriorityClass or service account may be missing. See 'kubectl -n {} describe statefulset {}'",
            names.namespace,
            names.member(number)
        )
    })
}

/// Whether a member's pod is ready but has long not responded to the operator. A flag or a NetworkPolicy can block the
/// operator while clients are still served.
pub(crate) fn is_ready_but_unresponsive(
    facts: &Facts<'_>,
    number: i64,
    member: &ObservedMember,
) -> bool {
    let pod = member.pod.as_ref().filter(|pod| pod.ready && !pod.deleting);
    let ready_since = pod.and_then(|pod| pod.readiness_changed_at);
    let last_status = facts.last_status(number);
    let down_since = last_status.and_then(|status| status.down_since.as_ref());
    let (Some(ready_since), Some(down_since)) = (ready_since, down_since) else {
        return false;
    };
    let silent_since = ready_since.max(down_since.0);
    // A follower is ready before it serves clients.
    saturating_add(silent_since, READY_TIMEOUT) < facts.observed.now
        && !facts.is_responding(number)
        && facts.observed.migration.follower.is_none()
}

/// Whether Kubernetes cannot reach a member's node. The member may still serve there. The pod's status also shows a
/// lost node, which helps if the operator may not read nodes.
pub(crate) fn is_node_unreachable(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
    let was_ready_before_node_loss = member
        .pod
        .as_ref()
        .is_some_and(|pod| pod.was_ready_before_node_loss);
    was_ready_before_node_loss || node_of(facts, number).is_some_and(|node| !node.ready)
}
