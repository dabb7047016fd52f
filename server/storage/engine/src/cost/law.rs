//! What a request may cost, computed from a model of all changes.

use std::{collections::BTreeMap, ops::Bound};

use proto::etcdserverpb::{RangeRequest, range_request::SortOrder};

use crate::cursor::MAX_SKIPPED_ENTRIES;

/// A run of tombstones and old versions between two rows costs at most this many entries, however long it is. A cursor
/// may skip its maximum twice: before it jumps over a known gap, and after the jump.
pub const ENTRIES_PER_RUN: usize = 2 * (MAX_SKIPPED_ENTRIES as usize + 2);
/// The entries that any request may visit on top of its own limit. Each write since the last full scan may split a gap.
const BASE_ENTRY_ALLOWANCE: usize = (2 + super::WRITES_PER_SHAPE) * ENTRIES_PER_RUN;
/// Maximum size of a row in this test, unless it has a long value.
pub const SHORT_ROW_BYTES: usize = 128;
/// The rows that any request may look up or seek to.
const BASE_ROW_ALLOWANCE: usize = 8;
/// The keys of a count bucket when it splits: the maximum of 128, plus one. A count scans up to one bucket before each
/// of its bounds, and a put scans the bucket that it splits.
pub const BUCKET_KEYS: usize = 129;
/// At least this many of the newest changes are in memory, with the short keys of this test.
const RECENT_CHANGES: i64 = 50_000;
/// A read at a past revision uses family `hist` if there are more than this many later changes for each key of its
/// range.
const HISTORY_READ_COST_PER_KEY: usize = 32;
/// It never does so for fewer later changes than this.
const MIN_HISTORY_READ_COST: usize = 8192;
/// The store counts its recent changes in whole chunks, so its count may be too high by up to this many.
const CHUNK_CHANGES: usize = 1000;

/// Any request may hold this much: a list reserves up to 4 MiB by the size of its first rows.
const BASE_HELD_BYTES: usize = (4 << 20) + (256 << 10);
/// A value is held as it was read and in the response, whose buffer doubles when it grows.
const COPIES_PER_VALUE: usize = 3;
/// The memory of a visited row while it is sorted: its bytes, and its decoded fields in a buffer that doubles.
const HELD_BYTES_PER_ENTRY: usize = 512;

/// The work for one request.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// Rows, old versions and tombstones that its cursors have passed.
    pub entries: usize,
    /// Bytes of the rows that it has read.
    pub bytes: usize,
    /// The peak of the memory that it has allocated outside of RocksDB.
    pub held_bytes: usize,
}

/// The limit for a request that may visit `max_entries`, and may read `value_bytes` of long values. The allowance for
/// short rows grows with the entries that the request was `measured` to visit.
pub fn limit(measured: Cost, max_entries: usize, value_bytes: usize) -> Cost {
    Cost {
        entries: BASE_ENTRY_ALLOWANCE + max_entries,
        // Each entry may be a short row, and may lead to the lookup of another.
        bytes: value_bytes + (BASE_ROW_ALLOWANCE + 2 * measured.entries) * SHORT_ROW_BYTES,
        held_bytes: BASE_HELD_BYTES
            + COPIES_PER_VALUE * value_bytes
            + measured.entries * HELD_BYTES_PER_ENTRY,
    }
}

/// The changes of one key, the oldest first.
#[derive(Debug, Default)]
struct KeyChanges {
    changes: Vec<Change>,
}

#[derive(Debug)]
struct Change {
    revision: i64,
    /// The length of the new value; `None` if the key was deleted.
    value_bytes: Option<usize>,
}

impl KeyChanges {
    /// The changes up to and including `revision`.
    fn up_to(&self, revision: i64) -> &[Change] {
        let count = self
            .changes
            .partition_point(|change| change.revision <= revision);
        &self.changes[..count]
    }

    fn exists_at(&self, revision: i64) -> bool {
        let last_change = self.up_to(revision).last();
        last_change.is_some_and(|change| change.value_bytes.is_some())
    }

    fn exists_now(&self) -> bool {
        self.exists_at(i64::MAX)
    }

    fn count_after(&self, revision: i64) -> usize {
        self.changes.len() - self.up_to(revision).len()
    }
}

/// All changes that the store has ever had. Each is a revision of its own.
#[derive(Debug, Default)]
pub struct Model {
    keys: BTreeMap<String, KeyChanges>,
    revision: i64,
    /// The revisions of the creations and deletions of keys.
    creations_and_deletions: Vec<i64>,
    pub compacted: i64,
    /// The revision at which the store was last opened.
    pub opened_at: i64,
}

impl Model {
    /// Records a put of a value of `value_bytes`, or a deletion if that is `None`.
    pub fn record(&mut self, key: String, revision: i64, value_bytes: Option<usize>) {
        let change = Change {
            revision,
            value_bytes,
        };
        let history = self.keys.entry(key).or_default();
        if history.exists_now() != value_bytes.is_some() {
            self.creations_and_deletions.push(revision);
        }
        history.changes.push(change);
        self.revision = revision;
    }

    /// The keys that exist under a prefix.
    pub fn live_keys(&self, prefix: &str) -> Vec<String> {
        let keys = self
            .keys
            .iter()
            .filter(|(key, changes)| key.starts_with(prefix) && changes.exists_now());
        keys.map(|(key, _)| key.clone()).collect()
    }

    /// The length of a key's current value; 0 if the key does not exist.
    pub fn value_bytes(&self, key: &str) -> usize {
        let last_change = self
            .keys
            .get(key)
            .and_then(|history| history.changes.last());
        last_change
            .and_then(|change| change.value_bytes)
            .unwrap_or_default()
    }

    /// From this revision on, the store has all changes in memory.
    pub fn first_recent_revision(&self) -> i64 {
        self.opened_at
            .max(self.compacted)
            .max(self.revision - RECENT_CHANGES)
            + 1
    }

    /// The field `count` of the response to a range.
    pub fn count(&self, request: &RangeRequest) -> i64 {
        self.range(request)
            .filter(|key| key.exists_at(request.revision))
            .count() as i64
    }

    /// The RocksDB entries that a put or a delete of one key may visit: one count bucket on each side of the key.
    pub fn max_write_entries(&self, key: &str) -> usize {
        let following = self
            .keys
            .range::<str, _>((Bound::Included(key), Bound::Unbounded));
        self.entries_from_bucket_start(key) + bucket_entries(following.map(|(_, changes)| changes))
    }

    /// The entries that a range may visit.
    pub fn max_range_entries(&self, request: &RangeRequest) -> usize {
        // A range reads up to the first key beyond its limit. A sorted range reads all keys.
        let wanted_keys = match request.limit {
            _ if request.count_only => 0,
            limit if limit > 0 && request.sort_order() == SortOrder::None => limit as usize + 1,
            _ => usize::MAX,
        };
        let mut found = 0;
        let walked = self.range(request).take_while(|key| {
            let needs_more = found < wanted_keys;
            found += usize::from(key.exists_at(request.revision));
            needs_more
        });
        let walked: Vec<_> = walked.collect();
        let mut entries = scan_entries(walked.iter().copied(), KeyChanges::exists_now);

        // The count needs the bucket at each end of the range.
        entries += self.entries_from_bucket_start(text(&request.key))
            + self.entries_from_bucket_start(text(&request.range_end));

        // Without the recent changes, the page reads the history of its keys. Without the recent creations and deletions,
        // the count reads that of the whole range. Both step over a limited number of versions for each key.
        let has_history = |key: &KeyChanges| key.count_after(self.compacted) > 0;
        let changes = (self.revision - request.revision).max(0) as usize;
        if self.reads_history_family(request, changes) {
            entries += scan_entries(walked.into_iter(), has_history);
        }
        let counted = self.creations_and_deletions.iter().rev();
        let counted = counted.take_while(|revision| **revision > request.revision);
        if self.reads_history_family(request, counted.count()) {
            entries += scan_entries(self.range(request), has_history);
        }
        entries
    }

    /// Whether a range that needs this many `changes` may read family `hist`: they are not in memory, or cost more to
    /// check.
    fn reads_history_family(&self, request: &RangeRequest, changes: usize) -> bool {
        let live_keys = self.range(request).filter(|key| key.exists_now()).count();
        let history_cost = MIN_HISTORY_READ_COST + live_keys * HISTORY_READ_COST_PER_KEY;
        request.revision < self.opened_at
            || changes > RECENT_CHANGES as usize
            || changes + CHUNK_CHANGES > history_cost
    }

    fn range(&self, request: &RangeRequest) -> impl Iterator<Item = &KeyChanges> {
        let bounds = (
            Bound::Included(text(&request.key)),
            Bound::Excluded(text(&request.range_end)),
        );
        self.keys
            .range::<str, _>(bounds)
            .map(|(_, changes)| changes)
    }

    /// The RocksDB entries that a scan visits from the start of the count bucket of `key` up to that key.
    fn entries_from_bucket_start(&self, key: &str) -> usize {
        let preceding = self
            .keys
            .range::<str, _>((Bound::Unbounded, Bound::Excluded(key)));
        bucket_entries(preceding.rev().map(|(_, changes)| changes))
    }
}

/// The RocksDB entries that a scan of family `cur` over `keys` visits until it has found one bucket of live keys.
fn bucket_entries<'a>(keys: impl Iterator<Item = &'a KeyChanges>) -> usize {
    let mut found = 0;
    let bucket = keys.take_while(|key| {
        found += usize::from(key.exists_now());
        found <= BUCKET_KEYS
    });
    scan_entries(bucket, KeyChanges::exists_now)
}

/// The RocksDB entries that a scan over `keys` visits. Each change of a key may have left two: a version and a
/// tombstone. But the run of entries between two rows counts only up to [`ENTRIES_PER_RUN`].
fn scan_entries<'a>(
    keys: impl Iterator<Item = &'a KeyChanges>,
    has_row: impl Fn(&KeyChanges) -> bool,
) -> usize {
    let mut entries = 0;
    let mut run_entries = 0;
    for key in keys {
        run_entries += 2 * key.changes.len();
        if has_row(key) {
            entries += run_entries.min(ENTRIES_PER_RUN);
            run_entries = 0;
        }
    }
    entries + run_entries.min(ENTRIES_PER_RUN)
}

fn text(key: &[u8]) -> &str {
    std::str::from_utf8(key).unwrap()
}
