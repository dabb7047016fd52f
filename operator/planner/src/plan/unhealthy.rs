//! Members that run, and drain their clients because they are much worse off than the others.
//!
//! A new pod has a new mount, a new network and perhaps another node. If that does not help, the member is replaced like an
//! unreachable one (see `repair.rs`).

use std::time::Duration;

use crds::{cluster::RepairMode, duration};

use crate::time::saturating_add;

use super::{Facts, PodStep, Step, Verdict, roll::is_node_unreachable};

/// A pod that was younger than this when its member became unhealthy is not restarted. A slow member is ready for a few
/// seconds after each restart, so it would otherwise never be replaced.
const MIN_POD_AGE: Duration = Duration::from_secs(3600);

/// Why a member drains its clients. On a hung disk it does not answer after its restart, so the last reason counts then.
pub(super) fn drain_reason<'a>(facts: &'a Facts<'_>, number: i64) -> Option<&'a str> {
    match facts.status_of(number) {
        Some(response) => response
            .errors
            .iter()
            .find_map(|error| contract::health::repairable_reason(error)),
        None => facts.last_status(number)?.drain_reason.as_deref(),
    }
}

/// Deletes the pod of such a member, if the others are a healthy quorum.
pub(super) fn restart_member(facts: &Facts<'_>) -> Option<Verdict> {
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
        let reason = drain_reason(facts, number)?;
        let member = observed.members.get(&number)?;
        let pod = member.pod.as_ref().filter(|pod| !pod.deleting)?;
        let down_since = facts.last_status(number)?.down_since.as_ref()?.0;
        let is_due = saturating_add(pod.created?, MIN_POD_AGE) <= down_since
            && saturating_add(down_since, grace) <= observed.now;
        let is_safe = facts.keeps_quorum_without(number)
            && !is_node_unreachable(facts, number, member)
            && !member.holds_deleted_volume();
        (is_due && is_safe).then(|| {
            let step = Step::Pod(PodStep::DeletePod {
                member: number,
                pod: pod.preconditions.clone(),
            });
            let message = format!(
                "{}: it stays unhealthy ({reason}); restarting its pod",
                observed.names.member(number)
            );
            Verdict::working(step, "RestartingUnhealthy", message)
        })
    })
}
