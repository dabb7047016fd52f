//! Turns a wait that has passed its deadline into a stall.

use jiff::Timestamp;

use crate::{
    facts::Facts,
    message::{Reason, stall::Stall},
    step::{verdict::Verdict, wait::Awaited},
};

/// The wait of a plan. The operator remembers when it began.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// Tells this wait from others.
    pub key: String,
    /// When it began.
    pub since: Timestamp,
}

/// The wait of a verdict, and the stall if that wait is overdue.
pub(super) fn check_deadline(
    facts: &Facts<'_>,
    verdict: &Verdict,
) -> Option<(Wait, Option<Stall>)> {
    let observed = facts.observed;
    let awaited = Awaited::of(&verdict.step)?;
    // Another operation, or another number of voters, is progress.
    let operation = facts
        .status
        .operation
        .as_ref()
        .map(|operation| &operation.id);
    let key = format!("{awaited:?} {operation:?} {}", facts.voters.len());

    let stored = Stall::stored(observed, Reason::NoProgress);
    let since = match &observed.waits {
        Some(waits) => waits.get(&key).copied(),
        // A new process keeps what the last one has reported.
        None => stored.as_ref().map(|_| Timestamp::UNIX_EPOCH),
    };
    let since = since.unwrap_or(observed.now);

    let stall = if awaited.deadline(facts, since) < observed.now {
        let failure = observed
            .failure
            .as_ref()
            .filter(|_| verdict.changes_anything());
        let cause = match (failure, &verdict.working) {
            (Some(failure), _) => &failure.message,
            (None, Some(work)) => &work.message,
            (None, None) => verdict.step.name(),
        };
        Some(awaited.overdue(facts, format!("this takes too long: {cause}")))
    } else {
        // A step beside the main work, such as a report about a backup, does not end the wait of that work.
        stored.filter(|_| verdict.working.is_none())
    };
    Some((Wait { key, since }, stall))
}
