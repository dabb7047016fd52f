//! Removing a member: from the client Service, from leadership and from etcd's member list, then its objects and its
//! PVC.

use crds::status::{Operation, OperationType};

use crate::{
    facts::Facts,
    message::Reason,
    observed::{member::ObservedMember, pod::FOREIGN_DATA},
    step::{
        EtcdStep, RecordStep, SetStep, Step, VolumeStep, leadership::step_down,
        members::remove_from_service, verdict::Verdict, wait::Awaited,
    },
};

/// The next step in removing a member. `None` when only its terminating pod and its PVC are left. The PVC is then
/// marked as retired, and the retention policy decides when it is deleted.
pub(crate) fn remove_member(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let number = operation.member;
    let member_name = facts.observed.names.member(number);
    let reason = match operation.r#type {
        OperationType::Shrink => Reason::Shrinking,
        OperationType::Abandon => Reason::AbandoningLearner,
        _ => Reason::Replacing,
    };
    let working = |step, message: &str| {
        Some(Verdict::working(
            step,
            reason,
            format!("{member_name}: {message}"),
        ))
    };

    if !facts.observed.has_quorum() {
        return working(
            Step::Wait(Awaited::Quorum),
            "waiting for a quorum of healthy members",
        );
    }
    let absent = ObservedMember::default();
    let member = facts.observed.members.get(&number).unwrap_or(&absent);
    if let Some(member_list_entry) = facts.member_list_entry(number) {
        if facts.is_voter(number) && !facts.can_remove_voter(number) {
            let message = "waiting until enough other members are healthy to remove it";
            return working(Step::Wait(Awaited::Members), message);
        }
        if let Some(step) = remove_from_service(number, member) {
            return working(step, "removing it from the client Service");
        }
        if let Some(step) = step_down(facts, number, member) {
            return working(step, "transferring leadership");
        }
        let step = Step::Etcd(EtcdStep::RemoveMember {
            member: number,
            id: member_list_entry.id,
        });
        return working(step, "removing it from etcd's member list");
    }

    if let Some(volume) = member.volume.as_ref().filter(|_| has_foreign_data(member)) {
        // Record on the PVC that it holds another member's data, while the pod still reports that. The operator never
        // deletes such a PVC.
        let step = Step::Volume(VolumeStep::RetireVolume {
            member: number,
            volume: volume.preconditions.clone(),
            by: FOREIGN_DATA,
        });
        return working(step, "its volume belongs to another member and is kept");
    }

    if let Some(set) = &member.stateful_set {
        let step = if set.deleting {
            Step::Wait(Awaited::Removal("statefulset", member_name.clone()))
        } else {
            Step::Set(SetStep::DeleteSet {
                member: number,
                set: set.preconditions.clone(),
            })
        };
        return working(step, "deleting its pod");
    }

    if let Some(volume) = &member.volume {
        // Members discarded in a quorum recovery may have unique writes. A PVC retired by `Recover` is never deleted.
        let retired_by = match facts.recovery_survivors().next() {
            Some(_) => OperationType::Recover,
            None => operation.r#type,
        };
        let step = Step::Volume(VolumeStep::RetireVolume {
            member: number,
            volume: volume.preconditions.clone(),
            by: retired_by.name(),
        });
        return working(step, "marking its PVC as retired");
    }

    let record = member.record.as_ref()?;
    let step = Step::Record(RecordStep::DeleteRecord {
        member: number,
        record: record.preconditions.clone(),
    });
    working(step, "deleting its bootstrap record")
}

/// Whether the next step for a leaving voter is its removal from etcd's member list.
pub(crate) fn is_removed_next(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
    let is_removable = facts.is_voter(number) && facts.can_remove_voter(number);
    let is_out_of_service = remove_from_service(number, member).is_none();
    is_removable && is_out_of_service && !facts.is_leader(number)
}

/// Whether the server reported that the volume holds another member's data.
fn has_foreign_data(member: &ObservedMember) -> bool {
    let refused = member
        .pod
        .as_ref()
        .and_then(|pod| pod.start_refusal.as_ref());
    refused.is_some_and(|refused| refused.reason == FOREIGN_DATA)
}
