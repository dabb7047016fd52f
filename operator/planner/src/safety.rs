//! The one check before a member is stopped, restarted or removed, and before one of its objects is deleted.
//!
//! Every step passes [`check`], whichever subject chose it. A subject that has several candidates asks [`allows`] first,
//! so that one member does not hold up the others.

use crds::{requests::RestorePhase, status::OperationType};

use crate::{
    facts::{Facts, members::leaving_member, pods::is_node_unreachable},
    message::Reason,
    step::{EtcdStep, PodStep, RecordStep, SetStep, Step, VolumeStep, WalStep, verdict::Verdict},
};

/// Turns a step that would do harm into a wait.
pub(crate) fn check(facts: &Facts<'_>, verdict: Verdict) -> Verdict {
    let Some((number, objection)) = objection(facts, &verdict.step) else {
        return verdict;
    };
    let reason = verdict
        .working
        .map_or(Reason::Arranging, |work| work.reason);
    let message = format!(
        "{} stays as it is: {objection}",
        facts.observed.names.member(number)
    );
    Verdict {
        stalled: verdict.stalled,
        ..Verdict::working(Step::Wait, reason, message)
    }
}

pub(crate) fn allows(facts: &Facts<'_>, step: &Step) -> bool {
    objection(facts, step).is_none()
}

/// The member that a step would harm, and how.
fn objection(facts: &Facts<'_>, step: &Step) -> Option<(i64, &'static str)> {
    let (number, objection) = match *step {
        Step::Pod(PodStep::DeletePod { member, .. } | PodStep::EvictPod { member, .. }) => {
            // Such a pod may still serve, and would terminate only when its node is back.
            let is_unreachable =
                is_node_unreachable(facts, member, facts.observed.members.get(&member)?);
            let objection = is_unreachable.then_some("its node is unreachable");
            (
                member,
                objection.or_else(|| objection_to_stop(facts, member)),
            )
        }
        Step::Set(SetStep::ScaleSet {
            member,
            stopped: true,
            ..
        }) => (member, objection_to_stop(facts, member)),
        Step::Etcd(EtcdStep::RemoveMember { member, .. }) => {
            let is_needed = facts.is_voter(member) && !facts.can_remove_voter(member);
            (
                member,
                is_needed.then_some("too few other members are healthy"),
            )
        }
        Step::Set(SetStep::DeleteSet { member, .. })
        | Step::Record(RecordStep::DeleteRecord { member, .. })
        | Step::Volume(
            VolumeStep::RetireVolume { member, .. } | VolumeStep::DeleteVolume { member, .. },
        )
        | Step::Wal(member, WalStep::Delete(_)) => (
            member,
            facts
                .member_list_entry(member)
                .map(|_| "it is in etcd's member list"),
        ),
        _ => return None,
    };
    Some((number, objection?))
}

fn objection_to_stop(facts: &Facts<'_>, number: i64) -> Option<&'static str> {
    let observed = facts.observed;
    let is_recovery = observed
        .status
        .operation
        .as_ref()
        .is_some_and(|operation| operation.r#type == OperationType::Recover);
    let is_restore = observed
        .backups
        .staged
        .as_ref()
        .is_some_and(|staged| staged.progress.phase == RestorePhase::Stopping);
    // A user has asked for these, and they stop all members.
    if is_recovery
        || is_restore
        || observed.should_hibernate()
        || observed.original_namespace().is_some()
    {
        return None;
    }

    let is_given_up = leaving_member(&observed.status) == Some(number);
    if observed.members.get(&number)?.holds_deleted_volume() && !is_given_up {
        return Some("its PVC is deleted, and its data would end with its pod");
    }
    // The only member could never be restarted otherwise.
    let votes = facts.is_voter(number) && facts.is_responding(number) && facts.voters.len() > 1;
    (votes && !facts.keeps_quorum_without(number)).then_some("the others have no quorum without it")
}
