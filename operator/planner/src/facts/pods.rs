//! What the pods of members and their nodes show: whether a pod is created, scheduled and reachable.

use std::time::Duration;

use crate::{
    facts::{Facts, members::running_pod},
    observed::{
        ObservedNode,
        member::{ObservedMember, Volume},
    },
    time::saturating_add,
};

/// How long a pod may be unschedulable before that is reported: a node may be being provisioned.
pub(crate) const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(300);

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

/// Whether a pod finds no node while other pods have a required anti-affinity that the spec no longer has.
pub(crate) fn is_crowded(facts: &Facts<'_>) -> bool {
    let members = &facts.observed.members;
    !facts.observed.spec.pod.has_required_anti_affinity()
        && members
            .values()
            .filter_map(running_pod)
            .any(|pod| pod.has_required_anti_affinity)
        && members
            .keys()
            .any(|number| scheduling_failure(facts, *number).is_some())
}

/// Whether a successor that finds no node would get that of the old member: its pod needs the same, and nothing but a
/// node is missing for its volumes.
pub(crate) fn would_fit_in_place(facts: &Facts<'_>, number: i64, successor: i64) -> bool {
    let members = &facts.observed.members;
    let needs = |number| Some(&members.get(&number)?.pod.as_ref()?.needs);
    let is_provided = |volume: &Volume| !volume.pending || volume.awaits_pod;
    let volume = members
        .get(&successor)
        .and_then(|member| member.volume.as_ref());
    scheduling_failure(facts, successor).is_some()
        && needs(number) == needs(successor)
        && volume.is_some_and(|volume| {
            is_provided(volume) && volume.wal_volume().is_none_or(is_provided)
        })
}

/// A message if Kubernetes creates no pod for a member: the API server accepted its StatefulSet, but refuses the pod.
pub(crate) fn pod_creation_failure(facts: &Facts<'_>, member: &ObservedMember) -> Option<String> {
    let is_overdue =
        saturating_add(member.pod_missing_since?, FAILURE_TIMEOUT) < facts.observed.now;
    is_overdue.then(|| {
        "Kubernetes creates no pod for it. A ResourceQuota or an admission rule may forbid it, or its PriorityClass or \
         service account may be missing"
            .to_owned()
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
        && !is_replacing_lost_ca(facts)
}

/// Whether members cannot know the operator's certificate yet, because the Secret of the client CA was lost.
pub(crate) fn is_replacing_lost_ca(facts: &Facts<'_>) -> bool {
    facts.observed.pki.client.as_ref().is_some_and(|authority| {
        let has_just_switched = authority
            .since
            .is_some_and(|since| facts.observed.now < saturating_add(since, 2 * FAILURE_TIMEOUT));
        authority.current.is_none() || (has_just_switched && !authority.old.is_empty())
    })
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
