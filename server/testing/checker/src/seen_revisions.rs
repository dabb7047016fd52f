//! When clients first saw each revision.

use crate::{History, Operation, Outcome};

/// An index of when clients saw which revisions. It can be searched by time and by revision.
#[derive(Debug, Default)]
pub(crate) struct SeenRevisions {
    /// (time, highest revision seen up to that time), sorted by both.
    by_time: Vec<(u64, i64)>,
    /// (revision, earliest time at which that or a later revision was seen), sorted by both.
    by_revision: Vec<(i64, u64)>,
}

impl SeenRevisions {
    /// Builds the index from (time, revision) pairs in any order.
    pub fn new(seen_revisions: impl IntoIterator<Item = (u64, i64)>) -> Self {
        let mut by_time: Vec<(u64, i64)> = seen_revisions.into_iter().collect();
        by_time.sort_unstable();
        let mut by_revision: Vec<(i64, u64)> = by_time
            .iter()
            .map(|(time, revision)| (*revision, *time))
            .collect();
        by_revision.sort_unstable();

        // A revision stays known once it was seen, so keep the running maximum.
        let mut newest = i64::MIN;
        for (_, revision) in &mut by_time {
            newest = newest.max(*revision);
            *revision = newest;
        }

        // Seeing a revision proves that all earlier ones exist, so keep the running minimum from the end.
        let mut earliest = u64::MAX;
        for (_, time) in by_revision.iter_mut().rev() {
            earliest = earliest.min(*time);
            *time = earliest;
        }
        Self {
            by_time,
            by_revision,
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
    pub fn highest_before(&self, time: u64) -> Option<i64> {
        let count = self.by_time.partition_point(|(seen_at, _)| *seen_at < time);
        self.by_time[..count].last().map(|(_, revision)| *revision)
    }

    /// When a revision or a later one was first seen; `u64::MAX` if never.
    pub fn first_seen(&self, revision: i64) -> u64 {
        let index = self
            .by_revision
            .partition_point(|(seen, _)| *seen < revision);
        self.by_revision
            .get(index)
            .map_or(u64::MAX, |(_, time)| *time)
    }
}

/// The arrival time and the revision of an operation's response.
pub(crate) fn seen_in_response(operation: &Operation) -> Option<(u64, i64)> {
    match &operation.outcome {
        Outcome::Done(response) => Some((operation.end?, response.revision)),
        Outcome::Refused(_) | Outcome::Unknown => None,
    }
}
