//! Adding members. Two join together and are promoted one right after the other, so the number of voters is even only
//! for a moment.

use contract::Action;
use crds::status::{Operation, OperationType};
use jiff::SignedDuration;

use crate::{
    desired::MAX_LEARNERS,
    facts::{Facts, members::running_pod},
    members::{
        create::{create_objects, join_record, refuse_replaced_volume},
        operation::{backoff_end, is_backoff_over},
    },
    message::Reason,
    step::{EtcdStep, RecordStep, Step, operation::new_operation, verdict::Verdict, wait::Awaited},
    time::saturating_add,
};

/// How long the first of two joining members waits for the second one's pod. A joining member must know all others, so
/// adding another member meanwhile makes it start over.
const PARTNER_TIMEOUT: SignedDuration = SignedDuration::from_mins(1);

/// The next step for the joining members; `None` when all are voters.
pub(crate) fn join_members(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let mut waiting = None;
    for number in operation.joining_members() {
        let Some(verdict) = join_one(facts, operation, number) else {
            continue;
        };
        // While one member waits, the other may have a step to take.
        if !matches!(verdict.step, Step::Wait(_)) {
            return Some(verdict);
        }
        waiting.get_or_insert(verdict);
    }
    waiting
}

/// The next step for one joining member: create its objects, add it as a learner, let its pod join, and promote it.
fn join_one(facts: &Facts<'_>, operation: &Operation, number: i64) -> Option<Verdict> {
    let member = facts.observed.names.member(number);
    let is_replacement = operation.r#type == OperationType::Replace;
    let reason = if is_replacement {
        Reason::Replacing
    } else {
        Reason::Growing
    };
    let working = |step, message: &str| {
        let message = format!("{member}: {message}");
        Some(Verdict::working(step, reason, message))
    };
    // The member that is being replaced may be unhealthy, so it does not count.
    let is_cluster_ready_for_join = if is_replacement {
        facts.others_healthy(operation.member) && facts.can_add_member()
    } else {
        facts.can_join()
    };

    if !facts.observed.has_quorum() {
        return working(
            Step::Wait(Awaited::Quorum),
            "waiting for a quorum of healthy members",
        );
    }
    if let Some(step) = create_objects(facts, number) {
        return working(step, "creating the member's objects");
    }
    let observed_member = facts.observed.members.get(&number)?;
    // A member is added to etcd only when its pod runs: one that never starts would still count in the member list.
    if running_pod(observed_member).is_none() {
        return working(Step::Wait(Awaited::Pod(number)), "waiting for its pod");
    }

    // The partner is the second member that joins in this operation. It is ignored once it is a voter.
    let partner = operation
        .joining_members()
        .find(|other| *other != number)
        .filter(|partner| !facts.is_voter(*partner));
    let Some(member_list_entry) = facts.member_list_entry(number) else {
        let awaits_partner =
            partner.is_some_and(|partner| is_partner_awaited(facts, operation, partner));
        let can_add = facts.learners.len() < MAX_LEARNERS && is_cluster_ready_for_join;
        return if awaits_partner {
            working(
                Step::Wait(Awaited::Pod(partner?)),
                "waiting for the pod of the member that joins with it",
            )
        } else if can_add {
            let step = Step::Etcd(EtcdStep::AddLearner(number));
            working(step, "adding it as a learner")
        } else {
            working(
                Step::Wait(Awaited::Members),
                "waiting until every member is healthy",
            )
        };
    };

    let has_run_record = observed_member
        .bootstrap_record()
        .is_some_and(|record| record.action == Action::Run);
    // etcd lists a member without a name until it has started.
    let has_started = !member_list_entry.name.is_empty();
    if has_started {
        if !member_list_entry.learner && has_run_record {
            return None;
        }
        if !(has_run_record && facts.is_healthy(number)) {
            return working(
                Step::Wait(Awaited::Data(number)),
                "waiting until it is healthy",
            );
        }
        if !is_cluster_ready_for_join {
            return working(
                Step::Wait(Awaited::Members),
                "waiting until every member is healthy",
            );
        }
        if let Some((awaited, message)) = promotion_obstacle(facts, number, partner, is_replacement)
        {
            return working(Step::Wait(awaited), message);
        }
        let step = Step::Etcd(EtcdStep::Promote {
            member: number,
            id: member_list_entry.id,
        });
        return working(step, "promoting it to a voter");
    }
    admit_pod(facts, number, partner, reason)
}

/// Lets the pod of a learner join, once etcd's member list has all that join with it.
fn admit_pod(
    facts: &Facts<'_>,
    number: i64,
    partner: Option<i64>,
    reason: Reason,
) -> Option<Verdict> {
    let member = facts.observed.names.member(number);
    let working = |step, message: &str| {
        Some(Verdict::working(
            step,
            reason,
            format!("{member}: {message}"),
        ))
    };
    let observed_member = facts.observed.members.get(&number)?;
    let pod = running_pod(observed_member)?;

    let volume = observed_member.volume.as_ref()?;
    if let Some(refused) =
        refuse_replaced_volume(&member, observed_member, &volume.preconditions.uid)
    {
        return Some(refused);
    }
    let desired_record = join_record(facts, number, &pod.preconditions.uid);
    if observed_member
        .bootstrap_record()
        .is_some_and(|record| record.record_id == desired_record.record_id)
    {
        return working(Step::Wait(Awaited::Data(number)), "joining the cluster");
    }

    // The bootstrap record lists all members. So if the second joining member's pod runs, it is added to etcd first.
    let must_add_partner_first = partner.is_some_and(|partner| {
        let member = facts.observed.members.get(&partner);
        facts.member_list_entry(partner).is_none() && member.and_then(running_pod).is_some()
    });
    if must_add_partner_first {
        return working(
            Step::Wait(Awaited::Members),
            "waiting until the member that joins with it is added",
        );
    }
    let step = Step::Record(RecordStep::WriteRecord {
        member: number,
        record: desired_record,
        volume_uid: Some(volume.preconditions.uid.clone()),
        replaces: observed_member
            .record
            .as_ref()
            .map(|record| record.preconditions.clone()),
    });
    working(step, "allowing its pod to join the cluster")
}

/// What a healthy learner waits for before it is promoted. `partner` is a second member that joins with it: the two are
/// promoted together, so that the number of voters stays odd.
fn promotion_obstacle(
    facts: &Facts<'_>,
    number: i64,
    partner: Option<i64>,
    is_replacement: bool,
) -> Option<(Awaited, &'static str)> {
    let is_ready = |number: i64| facts.has_started(number) && facts.is_caught_up(number);
    if !is_ready(number) {
        Some((
            Awaited::Data(number),
            "waiting until it has caught up with the leader",
        ))
    } else if let Some(partner) = partner.filter(|partner| !is_ready(*partner)) {
        let awaited = if facts.member_list_entry(partner).is_some() {
            Awaited::Data(partner)
        } else {
            Awaited::Pod(partner)
        };
        Some((awaited, "waiting for the member that joins with it"))
    } else if !is_replacement && partner.is_none() && facts.join_batch_size() > 1 {
        Some((
            Awaited::Attempt(None),
            "waiting until another member can join, since two are promoted together",
        ))
    } else {
        None
    }
}

/// Whether the operation still waits for the pod of `partner`, the second joining member.
fn is_partner_awaited(facts: &Facts<'_>, operation: &Operation, partner: i64) -> bool {
    let member = facts.observed.members.get(&partner);
    let until = saturating_add(operation.started_at.0, PARTNER_TIMEOUT.unsigned_abs());
    member.and_then(running_pod).is_none() && facts.observed.now < until
}

/// Begins to add a missing member while the replacement of another one has to wait.
pub(crate) fn add_missing_member(facts: &Facts<'_>) -> Option<Verdict> {
    let can_add =
        facts.can_join() && facts.unknown_members().next().is_none() && is_backoff_over(facts);
    if can_add { scale_out(facts) } else { None }
}

/// Begins to add members if there are fewer than `spec.replicas` and the cluster is healthy enough.
pub(crate) fn scale_out(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    if !observed.has_quorum() || facts.missing_voter_count() == 0 {
        return None;
    }
    if !facts.can_join() || !facts.learners.is_empty() {
        let message = "scale-out waits until every member is healthy";
        return Some(Verdict::wait(Awaited::Members, Reason::Growing, message));
    }
    if let Some(abandoned) = facts
        .status
        .abandoned
        .as_ref()
        .filter(|_| !is_backoff_over(facts))
    {
        let message = format!(
            "{} learners in a row were not promoted to voters in time; the next attempt is after {}",
            abandoned.count,
            backoff_end(abandoned)
        );
        return Some(Verdict::wait(
            Awaited::Attempt(None),
            Reason::LearnerAbandoned,
            message,
        ));
    }
    let member = facts.status.next_member;
    let partner = (facts.join_batch_size() > 1).then(|| member.saturating_add(1));
    let operation = new_operation(observed, OperationType::Grow, member, partner);
    Some(join_members(facts, &operation)?.in_operation(operation))
}
