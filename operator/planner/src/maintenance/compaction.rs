//! Compacts the history before it fills the quota, for applications that leave that to the server.
//!
//! The status notes a revision. When a third of the remaining room is used, the history before it is compacted, and the
//! next one is noted. So watchers keep the newest history, and half of the room stays free for the writes between two
//! reconciliations.

use std::time::Duration;

use crds::{cluster::RepairMode, status::NextCompaction};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    facts::Facts,
    step::{EtcdStep, Step, change::StatusChange, deferred::is_deferred, verdict::Verdict},
    time::saturating_add,
};

/// A database that uses at most this share of its quota is left alone.
const UNTOUCHED_PERCENT: u64 = 25;

/// Above these shares, members may refuse the prefix with the largest history. The database then grows no more, so time
/// counts. The lower share is for a store of tiny keys, in which much room is kept for deletions.
const RETENTION_BY_PERCENT: [(u64, Duration); 2] =
    [(70, Duration::from_mins(2)), (40, Duration::from_mins(15))];

fn has_storage_limits(facts: &Facts<'_>) -> bool {
    facts.observed.spec.client_limits.iter().any(|rules| {
        let of_clients = rules.clients.iter().map(|rule| &rule.limits);
        of_clients
            .chain(rules.prefixes.iter().map(|rule| &rule.limits))
            .any(|limits| limits.stored_bytes.is_some())
    })
}

pub(crate) fn compact_early(facts: &Facts<'_>) -> Option<Verdict> {
    let mut planned = facts.status.next_compaction.clone();
    let verdict =
        plan_compaction(facts, &mut planned).map_or_else(Verdict::pass, Verdict::without_reason);
    Some(verdict.with(StatusChange::NextCompaction(planned)))
}

/// Updates the planned compaction, and returns its step once it is due.
fn plan_compaction(facts: &Facts<'_>, planned: &mut Option<NextCompaction>) -> Option<Step> {
    let observed = facts.observed;
    let repair = &observed.spec.repair;
    if !repair
        .early_compaction
        .unwrap_or(repair.mode == RepairMode::Auto)
        || !observed.alarms.is_empty()
    {
        *planned = None;
        return None;
    }
    // A member that lags would show an old revision, or a size from before the last compaction.
    let leader = facts.status_of(
        facts
            .voter_numbers()
            .find(|number| facts.is_leader(*number))?,
    )?;
    let (used, quota) = (leader.db_in_use, leader.db_quota);
    if quota == 0 || used.saturating_mul(100) <= quota.saturating_mul(UNTOUCHED_PERCENT) {
        *planned = None;
        return None;
    }

    let at_bytes = (used + quota.saturating_sub(used).div_ceil(3).max(1)).cast_signed();
    let is_done = |next: &NextCompaction| next.at_bytes == 0 && observed.compacted == Some(true);
    let pending = planned
        .take()
        .filter(|next| next.revision <= leader.revision && !is_done(next));
    let next = planned.insert(pending.unwrap_or(NextCompaction {
        revision: leader.revision,
        at_bytes,
        at_time: None,
    }));
    let retention = RETENTION_BY_PERCENT.into_iter().find(|(percent, _)| {
        used.saturating_mul(100) > quota.saturating_mul(*percent) && has_storage_limits(facts)
    });
    next.at_time = retention.map(|(_, retention)| {
        let deadline = saturating_add(observed.now, retention);
        Time(
            next.at_time
                .as_ref()
                .map_or(deadline, |time| deadline.min(time.0)),
        )
    });
    if used.cast_signed() < next.at_bytes
        && next
            .at_time
            .as_ref()
            .is_none_or(|time| observed.now < time.0)
    {
        // A compaction frees its space later. Each write of the status delays all steps, so small changes do not count.
        if next.at_bytes - at_bytes > (quota / 100).cast_signed() {
            next.at_bytes = at_bytes;
        }
        return None;
    }

    next.at_bytes = 0;
    let step = Step::Etcd(EtcdStep::CompactEarly(next.revision));
    (observed.compacted == Some(false) && !is_deferred(facts, step.name())).then_some(step)
}
