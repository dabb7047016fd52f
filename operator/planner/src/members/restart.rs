//! Restarts the pod of a member whose volume has I/O errors, or that drains its clients.
//!
//! A restarted container keeps a broken mount, such as that of a reattached network volume. A new pod has a new mount,
//! a new network and perhaps another node. If that does not help, the member is replaced (`causes.rs`).

use std::time::Duration;

use crds::{cluster::RepairMode, duration};

use crate::{
    facts::{Facts, members::drain_reason},
    members::causes::disk_error,
    message::Reason,
    safety::allows,
    step::{PodStep, Step, verdict::Verdict},
    time::saturating_add,
};

/// A pod that was younger than this when its member became unhealthy is not restarted. A slow member is ready for a few
/// seconds after each restart, so it would otherwise never be replaced.
const MIN_POD_AGE: Duration = Duration::from_secs(3600);

/// Deletes the pod of a member whose volume fails, once per outage: a pod that was created during the outage has
/// already remounted the volume.
pub(crate) fn remount_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let grace = duration::parse(&facts.observed.spec.repair.disk_grace).unwrap_or(Duration::MAX);
    let mut members = facts.observed.members.iter();
    let (number, step) = members.find_map(|(number, member)| {
        disk_error(facts, *number)?;
        let down_since = facts.last_status(*number)?.down_since.as_ref()?.0;
        let pod = member.pod.as_ref().filter(|pod| !pod.deleting)?;
        let is_from_before_outage = pod.created.is_some_and(|created| created <= down_since);
        let step = Step::Pod(PodStep::DeletePod {
            member: *number,
            pod: pod.preconditions.clone(),
        });
        let is_due =
            is_from_before_outage && saturating_add(down_since, grace) <= facts.observed.now;
        (is_due && allows(facts, &step)).then_some((*number, step))
    })?;
    let member = facts.observed.names.member(number);
    let message = format!("{member}: its disk fails; restarting the pod to mount it again");
    Some(Verdict::working(step, Reason::Remounting, message))
}

/// Deletes the pod of such a member, if the others are a healthy quorum.
pub(crate) fn restart_unhealthy_member(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    if observed.spec.repair.mode == RepairMode::Manual || !observed.has_quorum() {
        return None;
    }
    let grace = duration::parse(&observed.spec.repair.disk_grace).unwrap_or(Duration::MAX);
    // One at a time: an unhealthy member still votes, and a restarting one does not.
    if !facts
        .voter_numbers()
        .all(|number| facts.is_responding(number))
    {
        return None;
    }

    facts.voter_numbers().find_map(|number| {
        let reason = drain_reason(facts, number)?.name();
        let member = observed.members.get(&number)?;
        let pod = member.pod.as_ref().filter(|pod| !pod.deleting)?;
        let down_since = facts.last_status(number)?.down_since.as_ref()?.0;
        let is_due = saturating_add(pod.created?, MIN_POD_AGE) <= down_since
            && saturating_add(down_since, grace) <= observed.now;
        let step = Step::Pod(PodStep::DeletePod {
            member: number,
            pod: pod.preconditions.clone(),
        });
        (is_due && allows(facts, &step)).then(|| {
            let message = format!(
                "{}: it stays unhealthy ({reason}); restarting its pod",
                observed.names.member(number)
            );
            Verdict::working(step, Reason::RestartingUnhealthy, message)
        })
    })
}
