//! The check before a member is stopped, restarted or removed, and before one of its objects is deleted.

use crate::{
    facts::{Facts, members::is_recovering, pods::is_node_unreachable},
    step::{EtcdStep, PodStep, RecordStep, SetStep, Step, VolumeStep, WalStep},
};

/// The member that a step would harm, and how.
pub(super) fn harm_to_quorum(facts: &Facts<'_>, step: &Step) -> Option<(i64, &'static str)> {
    let (number, harm) = match *step {
        Step::Pod(PodStep::DeletePod { member, .. } | PodStep::EvictPod { member, .. }) => {
            // Such a pod may still serve, and would terminate only when its node is back.
            let is_unreachable =
                is_node_unreachable(facts, member, facts.observed.members.get(&member)?);
            let harm = is_unreachable.then_some("its node is unreachable");
            (member, harm.or_else(|| harm_of_stop(facts, member)))
        }
        Step::Set(SetStep::ScaleSet {
            member,
            stopped: true,
            ..
        }) => (member, harm_of_stop(facts, member)),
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
        | Step::Wal(member, WalStep::Delete(_))
        // The member of a failed restore is a cluster of its own, which no client has reached.
        if !facts.observed.backups.is_being_restored(member) => (
            member,
            facts
                .member_list_entry(member)
                .map(|_| "it is in etcd's member list"),
        ),
        _ => return None,
    };
    Some((number, harm?))
}

fn harm_of_stop(facts: &Facts<'_>, number: i64) -> Option<&'static str> {
    let observed = facts.observed;
    // A user has asked for these, and they stop all members.
    if is_recovering(&observed.status)
        || observed.backups.is_switching()
        || observed.should_hibernate()
        || observed.original_namespace().is_some()
    {
        return None;
    }
    // The only member could never be restarted otherwise.
    let votes = facts.is_voter(number) && facts.is_responding(number) && facts.voters.len() > 1;
    (votes && !facts.keeps_quorum_without(number)).then_some("the others have no quorum without it")
}
