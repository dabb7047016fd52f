//! Where tombstones may lie, as far as the history shows. A sweep reads only those parts of the versions.
//!
//! The history does not say which changes are deletions. But a change that created its key is none, and neither is one
//! that a later change superseded.

use std::{collections::BTreeSet, ops::Range};

use itertools::Itertools;

use crate::revision::Revision;

/// Revisions that are read or skipped together. Opening a cursor costs about as much as reading this many short rows.
const WINDOW_REVISIONS: i64 = if cfg!(test) { 2 } else { 256 };

/// The windows of revisions that may have a tombstone.
#[derive(Debug)]
pub(crate) struct Suspects {
    /// The first revision of each.
    windows: BTreeSet<i64>,
    /// The change of the last row, if it may be a deletion. The next row may clear it.
    last: Option<Revision>,
}

impl Suspects {
    /// The compaction up to `compacted` has left the tombstones of that revision, and deleted their history.
    pub fn since(compacted: i64) -> Self {
        Self {
            windows: BTreeSet::from([window_of(compacted)]),
            last: None,
        }
    }

    /// Takes a row of the history. Rows come in the order of keys, and those of one key oldest first.
    pub fn add(&mut self, change: Revision, superseded: Revision) {
        if let Some(last) = self.last.filter(|last| *last != superseded) {
            self.windows.insert(window_of(last.main));
        }
        self.last = (superseded != Revision::NONE).then_some(change);
    }

    /// After the last row: the revisions to read, in ascending order, with gaps between them.
    pub fn into_ranges(mut self) -> impl Iterator<Item = Range<i64>> {
        self.add(Revision::NONE, Revision::NONE);
        let windows = self.windows.into_iter();
        windows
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
    fn only_the_last_change_in_the_life_of_a_key_is_a_suspect() {
        let mut suspects = Suspects::since(4);
        let keys: [&[(i64, i64)]; 4] = [
            // Created.
            &[(10, 0)],
            // Changed three times.
            &[(12, 3), (14, 12), (21, 14)],
            // Deleted, and created again.
            &[(22, 2), (30, 0)],
            &[(40, 0), (50, 40)],
        ];
        for (change, superseded) in keys.concat() {
            suspects.add(Revision::start(change), Revision::start(superseded));
        }
        assert_eq!(suspects.into_ranges().collect_vec(), [4..6, 20..24, 50..52]);
    }
}
