//! When clients first saw each revision.

use crate::{History, Operation, Outcome};

/// The revisions that clients saw, by time.
#[derive(Debug, Default)]
pub(crate) struct SeenRevisions {
    /// Times with the highest revision known then, both increasing.
    known: Vec<(u64, i64)>,
    /// Revisions with the earliest time at which that or a later one was known, both increasing.
    first: Vec<(i64, u64)>,
}

impl SeenRevisions {
    pub fn new(seen_revisions: impl IntoIterator<Item = (u64, i64)>) -> Self {
        let mut by_time: Vec<(u64, i64)> = seen_revisions.into_iter().collect();
        by_time.sort_unstable();
        let mut by_revision: Vec<(i64, u64)> = by_time
            .iter()
            .map(|(time, revision)| (*revision, *time))
            .collect();
        by_revision.sort_unstable();
        let mut newest = i64::MIN;
        for (_, revision) in &mut by_time {
            newest = newest.max(*revision);
            *revision = newest;
        }
        let mut earliest = u64::MAX;
        for (_, time) in by_revision.iter_mut().rev() {
            earliest = earliest.min(*time);
            *time = earliest;
        }
        Self {
            known: by_time,
            first: by_revision,
        }
    }

    /// The revisions in all responses to clients and watchers.
    pub fn from_history(history: &History) -> Self {
        let responses = history.operations.iter().filter_map(seen_in_response);
        let watched = history
            .watches
            .iter()
            .flat_map(|watch| &watch.responses)
            .map(|response| (response.at, response.revision));
        Self::new(responses.chain(watched))
    }

    /// The newest revision that was known before a time, if any.
    pub fn known_before(&self, time: u64) -> Option<i64> {
        let count = self.known.partition_point(|(seen_at, _)| *seen_at < time);
        self.known[..count].last().map(|(_, revision)| *revision)
    }

    /// When a revision or a later one was first seen; `u64::MAX` if never.
    pub fn first_seen(&self, revision: i64) -> u64 {
        let index = self.first.partition_point(|(seen, _)| *seen < revision);
        self.first.get(index).map_or(u64::MAX, |(_, time)| *time)
    }
}

/// The arrival time and the revision of an operation's response.
pub(crate) fn seen_in_response(operation: &Operation) -> Option<(u64, i64)> {
    match &operation.outcome {
        Outcome::Done(response) => Some((operation.end?, response.revision)),
        Outcome::Refused(_) | Outcome::Unknown => None,
    }
}
