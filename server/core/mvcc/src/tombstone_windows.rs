//! The revision ranges that may contain tombstones. A sweep reads only these ranges of family `key`.
//!
//! The history does not say which changes are deletions. But a change that created its key is not a deletion, and
//! neither is one that a later change superseded.

use std::{collections::BTreeSet, ops::Range};

use itertools::Itertools;

use crate::revision::Revision;

/// Revisions that are read or skipped together. Opening a cursor costs about as much as reading this many short rows.
const WINDOW_REVISIONS: i64 = if cfg!(test) { 2 } else { 256 };

/// The windows of revisions that may have a tombstone.
#[derive(Debug)]
pub(crate) struct TombstoneWindows {
    /// The first revision of each window.
    windows: BTreeSet<i64>,
    /// The change of the last row, if it may be a deletion. It is ruled out if the next row supersedes it.
    candidate: Option<Revision>,
}

impl TombstoneWindows {
    /// Begins with the window of revision `compacted`. That compaction kept the tombstones of its own revision but
    /// deleted their history rows, so the history cannot reveal them.
    pub fn since(compacted: i64) -> Self {
        Self {
            windows: BTreeSet::from([window_of(compacted)]),
            candidate: None,
        }
    }

    /// Takes a row of the history. Rows come in the order of keys, and those of one key oldest first.
    pub fn add(&mut self, change: Revision, superseded: Revision) {
        if let Some(candidate) = self.candidate.filter(|candidate| *candidate != superseded) {
            self.windows.insert(window_of(candidate.main));
        }
        self.candidate = (superseded != Revision::NONE).then_some(change);
    }

    /// After the last row: the revisions to read, in ascending order, with gaps between them.
    pub fn into_ranges(mut self) -> impl Iterator<Item = Range<i64>> {
        // A dummy row adds the window of the last candidate.
        self.add(Revision::NONE, Revision::NONE);
        self.windows
            .into_iter()
            .map(|start| start..start.saturating_add(WINDOW_REVISIONS))
            .coalesce(|a, b| {
                if a.end == b.start {
                    Ok(a.start..b.end)
                } else {
                    Err((a, b))
                }
            })
    }
}

fn window_of(revision: i64) -> i64 {
    revision - revision.rem_euclid(WINDOW_REVISIONS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_last_change_of_key_is_candidate() {
        let mut tombstone_windows = TombstoneWindows::since(4);
        // The history of four keys, as (revision of the change, superseded revision or 0).
        let keys: [&[(i64, i64)]; 4] = [
            // Created.
            &[(10, 0)],
            // Changed three times.
            &[(12, 3), (14, 12), (21, 14)],
            // Deleted at 22, and created again at 30.
            &[(22, 2), (30, 0)],
            // Created, and changed once.
            &[(40, 0), (50, 40)],
        ];
        for (change, superseded) in keys.concat() {
            tombstone_windows.add(Revision::start(change), Revision::start(superseded));
        }
        // Each window is two revisions wide. They cover the compaction at 4, and the possible deletions 21, 22 and 50.
        assert_eq!(
            tombstone_windows.into_ranges().collect_vec(),
            [4..6, 20..24, 50..52]
        );
    }
}
