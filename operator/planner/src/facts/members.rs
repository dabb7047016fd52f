//! What follows from the observation about single members, and about the readiness of all.

use contract::{Action, health};
use crds::{
    EtcdClusterStatus,
    status::{OperationType, Role},
};

use crate::{
    facts::{Facts, pods::READY_TIMEOUT, quorum},
    message::{ConditionReason, Reason},
    observed::{
        Observed,
        member::{ObservedMember, ObservedStatefulSet},
        pod::ObservedPod,
    },
    time::saturating_add,
};

/// A member's pod, if it runs and is not terminating.
pub(crate) fn running_pod(member: &ObservedMember) -> Option<&ObservedPod> {
    member
        .pod
        .as_ref()
        .filter(|pod| !pod.deleting && pod.running)
}

/// The member that the operation in progress removes.
pub(crate) fn leaving_member(status: &EtcdClusterStatus) -> Option<i64> {
    let operation = status.operation.as_ref()?;
    operation
        .r#type
        .removes_member()
        .then_some(operation.member)
}

pub(crate) fn is_recovering(status: &EtcdClusterStatus) -> bool {
    let operation = status.operation.as_ref();
    operation.is_some_and(|operation| operation.r#type == OperationType::Recover)
}

/// Members whose pods are about to terminate permanently. New pods may be scheduled on their nodes.
pub fn departing_members(facts: &Facts<'_>) -> Vec<i64> {
    let leaving = leaving_member(&facts.observed.status);
    facts
        .observed
        .members
        .keys()
        .copied()
        .filter(|number| {
            Some(*number) == leaving || facts.is_removed(*number) || !facts.has_objects(*number)
        })
        .collect()
}

/// The leaving member, if the operator may stop repairing and restarting it. Its removal needs a quorum, which may need
/// its vote. So while there is no quorum, a leaving voter is kept running like any other member.
pub(crate) fn unneeded_leaving_member(facts: &Facts<'_>) -> Option<i64> {
    leaving_member(&facts.status)
        .filter(|number| facts.observed.has_quorum() || !facts.was_voter(*number))
}

/// Whether a member may have data of the cluster. Members without data are not discarded, and join later.
pub(crate) fn may_have_data(member: &ObservedMember) -> bool {
    let action = member.bootstrap_record().map(|record| record.action);
    !matches!(action, None | Some(Action::Hold))
}

/// Why a member's data is permanently lost or unusable, if it is.
pub(crate) fn data_loss(facts: &Facts<'_>, number: i64) -> Option<ConditionReason> {
    let member = facts.observed.names.member(number);
    let observed_member = facts.observed.members.get(&number);
    let refused = observed_member.and_then(|member| member.pod.as_ref()?.start_refusal.as_ref());
    let data_loss_reasons = [Reason::DataLost, Reason::DataDamaged, Reason::ForeignData];
    if let Some(refused) = refused
        && let Some(reason) = data_loss_reasons
            .into_iter()
            .find(|reason| refused.reason == *reason)
    {
        let message = format!("member {member} does not start: {}", refused.message);
        return Some(ConditionReason::new(reason, message));
    }
    // If the data PVC is intact and the member has a WAL PVC, the lost one is the WAL PVC.
    let volume = observed_member.and_then(|member| member.volume.as_ref());
    let pvc = if volume.is_some_and(|data| data.wal.is_some() && !data.deleting && !data.lost) {
        facts.observed.names.wal_volume(number)
    } else {
        member.clone()
    };
    let message = format!(
        "the PVC {pvc} or its volume is missing or being deleted, and with it the data of member {member}"
    );
    facts
        .has_lost_data(number)
        .then(|| ConditionReason::new(Reason::VolumeLost, message))
}

/// Whether a member is healthy, has free space, has not failed the write of this pass, and has a ready pod.
pub(crate) fn is_ready(facts: &Facts<'_>, number: i64) -> bool {
    let serves = facts.observed.members.get(&number).is_some_and(|member| {
        !matches!(member.write, Some(Err(_)))
            && member
                .pod
                .as_ref()
                .is_some_and(|pod| pod.ready && !pod.deleting)
    });
    serves && facts.is_healthy(number) && !facts.lacks_space(number)
}

pub(crate) fn ready_voter_count(facts: &Facts<'_>) -> usize {
    let voters = facts.voter_numbers();
    voters.filter(|number| is_ready(facts, *number)).count()
}

/// Whether the cluster has the desired number of voters, all of them ready, and no learner or alarm.
pub fn are_all_ready(facts: &Facts<'_>) -> bool {
    let target = usize::try_from(facts.observed.spec.replicas).unwrap_or_default();
    facts.voters.len() == target
        && facts.observed.alarms.is_empty()
        && facts.learners.is_empty()
        && ready_voter_count(facts) == facts.voters.len()
}

pub(crate) fn is_available(facts: &Facts<'_>) -> bool {
    if !facts.observed.has_quorum() {
        return has_quorum_that_rejects_operator(facts);
    }
    !facts.voters.is_empty() && facts.healthy_voter_count() >= quorum(facts.voters.len())
}

/// Whether members are starting, and will form a quorum with those that run. After a stop by the operator, the time
/// since the quorum was lost does not tell.
pub(crate) fn is_quorum_starting(facts: &Facts<'_>) -> bool {
    let observed = facts.observed;
    let is_starting = |number: &i64| {
        let member = &observed.members[number];
        let pod = member.pod.as_ref().filter(|pod| !pod.deleting);
        let is_new = pod.is_none_or(|pod| {
            pod.start_refusal.is_none()
                && pod
                    .created
                    .is_some_and(|created| observed.now < saturating_add(created, READY_TIMEOUT))
        });
        let is_stopped = live_stateful_set(member).is_some_and(|set| set.stopped);
        (is_new || is_stopped)
            && !observed.should_stop(*number)
            && facts.unreachable_reason(*number).is_none()
            && data_loss(facts, *number).is_none()
    };
    let former_voters = facts.members_with_run_record();
    let expected = former_voters
        .iter()
        .filter(|number| is_starting(number) || facts.is_responding(**number));
    former_voters.iter().any(is_starting) && expected.count() >= quorum(former_voters.len())
}

/// Whether a quorum of members is ready and rejects only the operator, which cannot authenticate.
fn has_quorum_that_rejects_operator(facts: &Facts<'_>) -> bool {
    let former_voters = facts.members_with_run_record();
    let serving = former_voters.iter().filter(|number| {
        let member = facts.observed.members.get(number);
        let pod = member.and_then(|member| member.pod.as_ref());
        facts.refuses_operator(**number) && pod.is_some_and(|pod| pod.ready && !pod.deleting)
    });
    serving.count() >= quorum(former_voters.len())
}

/// Whether the operator has no answer of a quorum, although clients may have one: enough members have a leader, or have
/// a ready pod and do not answer the operator.
pub(crate) fn is_out_of_sight(facts: &Facts<'_>) -> bool {
    let mut former_voters = facts.members_with_run_record();
    // A learner has such a record too.
    former_voters.retain(|number| {
        let last = facts.last_status(*number);
        last.is_none_or(|last| last.role != Role::Learner)
    });
    let may_serve = |number: &&i64| match facts.status_of(**number) {
        Some(response) => response.leader != 0,
        None => running_pod(&facts.observed.members[number]).is_some_and(|pod| pod.ready),
    };
    !facts.observed.has_quorum()
        && former_voters.iter().filter(may_serve).count() >= quorum(former_voters.len())
}

/// Why no quorum has answered. It names the missing members.
pub(crate) fn missing_answers(facts: &Facts<'_>) -> ConditionReason {
    if facts.cluster_id.is_none() {
        return ConditionReason::new(Reason::NoQuorum, "the cluster is not created yet");
    }
    if is_out_of_sight(facts) {
        let message = "the members' pods are ready, but no quorum answers the operator, so clients may be served";
        return ConditionReason::new(Reason::MemberOutOfReach, message);
    }
    let former_voters = facts.members_with_run_record().into_iter();
    let unreachable_reasons: Vec<String> = former_voters
        .filter_map(|number| facts.unreachable_reason(number))
        .collect();
    let mut message = "no quorum of members is healthy".to_owned();
    if !unreachable_reasons.is_empty() {
        message += &format!(": {}", unreachable_reasons.join("; "));
    }
    ConditionReason::new(Reason::NoQuorum, message)
}

/// A member's StatefulSet, unless it is being deleted.
pub(crate) fn live_stateful_set(member: &ObservedMember) -> Option<&ObservedStatefulSet> {
    member.stateful_set.as_ref().filter(|set| !set.deleting)
}

/// Whether the cluster is hibernated: the spec says so, and all StatefulSets are scaled to zero.
pub(crate) fn is_hibernated(facts: &Facts<'_>) -> bool {
    let members = facts.observed.members.values();
    facts.observed.spec.hibernated && members.filter_map(live_stateful_set).all(|set| set.stopped)
}

/// Why a member drains its clients. On a hung disk it does not answer after its restart, so the last reason counts then.
pub(crate) fn drain_reason(facts: &Facts<'_>, number: i64) -> Option<health::Reason> {
    match facts.status_of(number) {
        Some(response) => response.health?.repairable_reason(),
        None => health::Reason::from_name(facts.last_status(number)?.drain_reason.as_ref()?),
    }
}

/// Whether users, roles and `spec.auth` were applied to the etcd cluster with this ID, or the cluster has none.
pub(crate) fn is_access_applied(observed: &Observed, cluster_id: Option<&String>) -> bool {
    match &observed.status.access {
        Some(access) => access.cluster_id.as_ref() == cluster_id,
        None => observed.spec.auth.is_none(),
    }
}
