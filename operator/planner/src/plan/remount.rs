//! Remounting volumes that have I/O errors.
//!
//! A restarted container keeps the broken mount, such as that of a reattached network volume, or of a file system that
//! became read-only after a device failure. So after a grace period the pod is recreated, which mounts the volume
//! again. If that does not help, the member is replaced like an unreachable one (see `repair.rs`).

use std::time::Duration;

use crds::duration;

use crate::{observed::pod::DISK_FAILED, time::saturating_add};

use super::{Facts, PodStep, Step, Verdict, roll::is_node_unreachable};

/// The termination message of a member that exited because of an I/O error.
pub(super) fn disk_error<'a>(facts: &'a Facts<'_>, number: i64) -> Option<&'a str> {
    let pod = facts.observed.members.get(&number)?.pod.as_ref()?;
    let refused = pod
        .start_refusal
        .as_ref()
        .filter(|_| !pod.ready)
        .filter(|refused| refused.reason == DISK_FAILED);
    refused.map(|refused| refused.message.as_str())
}

/// Deletes the pod of a member whose volume fails, once per outage: a pod that was created during the outage has
/// already remounted the volume.
pub(super) fn remount_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let grace = duration::parse(&facts.observed.spec.repair.disk_grace).unwrap_or(Duration::MAX);
    let mut members = facts.observed.members.iter();
    let (number, step) = members.find_map(|(number, member)| {
        disk_error(facts, *number)?;
        // A pod on an unreachable node would terminate only when the node is back.
        if is_node_unreachable(facts, *number, member) || member.holds_deleted_volume() {
            return None;
        }
        let down_since = facts.last_status(*number)?.down_since.as_ref()?.0;
        let pod = member.pod.as_ref().filter(|pod| !pod.deleting)?;
        let is_from_before_outage = pod.created.is_some_and(|created| created <= down_since);
        let step = Step::Pod(PodStep::DeletePod {
            member: *number,
            pod: pod.preconditions.clone(),
        });
        let is_due =
            is_from_before_outage && saturating_add(down_since, grace) <= facts.observed.now;
        is_due.then_some((*number, step))
    })?;
    let member = facts.observed.names.member(number);
    let message = format!("{member}: its disk fails; restarting the pod to mount it again");
    Some(Verdict::working(step, "Remounting", message))
}
