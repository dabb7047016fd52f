//! What tells a reader whether it needs a chunk of the index of changes.
//!
//! A read of the past looks at the summary of every chunk since its revision. They are kept in memory, because a cursor
//! step for each would cost more than the read itself once a few thousand changes have passed.

use std::{collections::VecDeque, sync::Arc};

use bytes::{Buf, BufMut};

use crate::revision::Revision;

/// The summaries in a group. Views share the groups, so adding a summary copies the last one.
const GROUP_LENGTH: usize = if cfg!(test) { 3 } else { 256 };
/// Maximum number of groups: nine million changes of keys of 20 bytes, in about 5 MiB, or 16 if all create keys.
const MAX_GROUPS: usize = if cfg!(test) { 20 } else { 128 };
/// A prefix has at most this length.
const MAX_PREFIX_BYTES: usize = 64;
/// Maximum length of [`Summary::counted_prefixes`].
const MAX_COUNTED_PREFIXES: usize = if cfg!(test) { 2 } else { 8 };

/// The summary of one chunk.
#[derive(Debug)]
pub(crate) struct Summary {
    /// The chunk's last change. The key of each of its rows has it.
    pub last: Revision,
    /// The oldest main revision that a change superseded; `i64::MAX` if all are creations.
    pub oldest_superseded: i64,
    /// The lengths of the row with all changes, and of the row with creations and deletions.
    pub row_bytes: [u32; 2],
    /// All keys begin with this.
    pub prefix: Vec<u8>,
    /// Each created or deleted key begins with one of these. They are not stored: after a start, `prefix` stands in.
    pub counted_prefixes: Vec<Vec<u8>>,
}

impl Summary {
    pub fn encode(&self) -> Vec<u8> {
        let mut row = Vec::new();
        row.put_i64(self.oldest_superseded);
        self.row_bytes.iter().for_each(|bytes| row.put_u32(*bytes));
        row.put_slice(&self.prefix);
        row
    }

    pub fn decode(last: Revision, mut row: &[u8]) -> Option<Self> {
        Some(Self {
            last,
            oldest_superseded: row.try_get_i64().ok()?,
            row_bytes: [row.try_get_u32().ok()?, row.try_get_u32().ok()?],
            prefix: row.to_vec(),
            counted_prefixes: vec![row.to_vec()],
        })
    }
}

/// What two keys have in common at their start, up to [`MAX_PREFIX_BYTES`].
pub(crate) fn shared_prefix<'a>(a: &'a [u8], b: &[u8]) -> &'a [u8] {
    let pairs = a.iter().zip(b).take(MAX_PREFIX_BYTES);
    &a[..pairs.take_while(|(a, b)| a == b).count()]
}

/// A few long prefixes, of which each key has one. The sorted keys are cut where neighbours share the least.
pub(crate) fn covering_prefixes(mut keys: Vec<&[u8]>) -> Vec<Vec<u8>> {
    keys.sort_unstable();
    let mut cuts: Vec<usize> = (1..keys.len()).collect();
    cuts.sort_by_cached_key(|&cut| shared_prefix(keys[cut - 1], keys[cut]).len());
    cuts.truncate(MAX_COUNTED_PREFIXES - 1);
    cuts.extend([0, keys.len()]);
    cuts.sort_unstable();
    let parts = cuts.windows(2).map(|cuts| &keys[cuts[0]..cuts[1]]);
    let prefixes = parts.filter_map(|part| Some(shared_prefix(part.first()?, part.last()?)));
    prefixes.map(<[u8]>::to_vec).collect()
}

/// The summaries of the newest chunks, the oldest first. Clones are cheap.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summaries {
    /// No group is empty.
    groups: Arc<VecDeque<Arc<Group>>>,
    /// The last change of the chunks that were dropped.
    dropped_until: Revision,
}

type Group = Vec<Arc<Summary>>;

impl Summaries {
    pub fn push(&mut self, summary: Summary) {
        let summary = Arc::new(summary);
        let groups = Arc::make_mut(&mut self.groups);
        match groups.back_mut() {
            Some(group) if group.len() < GROUP_LENGTH => Arc::make_mut(group).push(summary),
            _ => groups.push_back(Arc::new(vec![summary])),
        }
        if groups.len() > MAX_GROUPS {
            self.drop_before(last_change(&self.groups[1]));
        }
    }

    /// Drops the groups that end before a change.
    pub fn drop_before(&mut self, change: Revision) {
        let groups = Arc::make_mut(&mut self.groups);
        let count = groups.partition_point(|group| last_change(group) < change);
        if let Some(group) = groups.drain(..count).next_back() {
            self.dropped_until = last_change(&group);
        }
    }

    /// Those of the chunks that have a change at or after `from`, unless some of them were dropped.
    pub fn since(&self, from: Revision) -> Option<impl Iterator<Item = &Summary>> {
        let first = self
            .groups
            .partition_point(|group| last_change(group) < from);
        let summaries = self
            .groups
            .range(first..)
            .flat_map(move |group| &group[group.partition_point(|summary| summary.last < from)..]);
        (from > self.dropped_until).then_some(summaries.map(Arc::as_ref))
    }
}

fn last_change(group: &Group) -> Revision {
    group[group.len() - 1].last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_part_the_keys_at_their_widest_gap() {
        let keys = ["r/pods/b", "r/events/2", "r/pods/a", "r/events/1"].map(str::as_bytes);
        assert_eq!(
            covering_prefixes(keys.to_vec()),
            [&b"r/events/"[..], b"r/pods/"]
        );
        assert_eq!(covering_prefixes(vec![keys[0]]), [keys[0]]);
        assert!(covering_prefixes(Vec::new()).is_empty());
    }

    #[test]
    fn dropped_summaries_are_never_taken_for_absent_ones() {
        const CHUNKS: i64 = (GROUP_LENGTH * (MAX_GROUPS + 2)) as i64;
        let mut summaries = Summaries::default();
        for main in 1..=CHUNKS {
            summaries.push(Summary::decode(Revision::start(main), &[0; 16]).unwrap());
        }
        let count_since = |summaries: &Summaries, main| {
            let since = summaries.since(Revision::start(main));
            since.map(|summaries| summaries.count() as i64)
        };
        let last_dropped = 2 * GROUP_LENGTH as i64;
        for main in 1..=CHUNKS + 1 {
            let expected = (main > last_dropped).then_some(CHUNKS + 1 - main);
            assert_eq!(count_since(&summaries, main), expected, "{main}");
        }

        // A view from before a compaction keeps what it had.
        let view = summaries.clone();
        summaries.drop_before(Revision::start(CHUNKS));
        assert_eq!(count_since(&summaries, CHUNKS), Some(1));
        assert_eq!(count_since(&summaries, CHUNKS / 2), None);
        assert_eq!(count_since(&view, CHUNKS / 2), Some(CHUNKS / 2 + 1));
    }
}
