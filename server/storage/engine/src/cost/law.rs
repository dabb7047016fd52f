//! What a request may cost, computed from a model of all changes.

use std::{collections::BTreeMap, ops::Bound};

use proto::etcdserverpb::{RangeRequest, range_request::SortOrder};

use super::shapes::LONG_VALUE_BYTES;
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
/// The bytes of a change in the index of changes, with the keys of this test.
const INDEXED_CHANGE_BYTES: usize = 46;
/// The changes in a chunk of that index: at most, and at least unless a compaction ends it.
const MAX_CHUNK_CHANGES: usize = 360;
const MIN_CHUNK_CHANGES: usize = 200;
/// A read may load a chunk more than it needs at each end of its search.
const MAX_CHUNK_BYTES: usize = MAX_CHUNK_CHANGES * INDEXED_CHANGE_BYTES;
/// What a scan of family `hist`, each key in it, and reaching a chunk cost, in bytes of the index. A read of the
/// past may use both ways, and pays on each only about as much as the other would cost.
const HISTORY_SCAN_BYTES: usize = 128 << 10;
const HISTORY_KEY_BYTES: usize = 2048;
const CHUNK_BYTES: usize = 768;

/// A range fetches up to this many versions and bytes at once, and steps over a few rows of family `key` to reach each.
const VERSIONS_PER_FETCH: usize = 512;
const BYTES_PER_FETCH: usize = 512 << 10;
const STEPS_PER_VERSION: usize = 6;

/// Any request may hold this much.
const BASE_HELD_BYTES: usize = 256 << 10;
/// A list reserves its response by the size of this many rows.
const SAMPLE_ROWS: usize = 16;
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

/// What a request may do besides the work that every request has.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allowance {
    pub entries: usize,
    /// Bytes of long values, which it may read and hold.
    pub value_bytes: usize,
    /// Bytes that it may look through, but not hold.
    pub passed_bytes: usize,
    /// Bytes that it may allocate for a response that turns out shorter.
    pub reserved_bytes: usize,
}

/// The limit for a request. That for short rows grows with the entries that the request was `measured` to visit.
pub fn limit(measured: Cost, allowance: Allowance) -> Cost {
    let value_bytes = allowance.value_bytes;
    Cost {
        entries: BASE_ENTRY_ALLOWANCE + allowance.entries,
        // Each entry may be a short row, and may lead to the lookup of another.
        bytes: value_bytes
            + allowance.passed_bytes
            + (BASE_ROW_ALLOWANCE + 2 * measured.entries) * SHORT_ROW_BYTES,
        held_bytes: BASE_HELD_BYTES
            + allowance.reserved_bytes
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

    fn value_bytes_at(&self, revision: i64) -> Option<usize> {
        self.up_to(revision).last()?.value_bytes
    }

    fn exists_at(&self, revision: i64) -> bool {
        self.value_bytes_at(revision).is_some()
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

    /// Makes room for one change of `key`, so that the growth of the model does not count as the cost of a write.
    pub fn reserve(&mut self, key: &str) {
        self.creations_and_deletions.reserve(1);
        if let Some(history) = self.keys.get_mut(key) {
            history.changes.reserve(1);
        }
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

    /// One pass over all chunks of the index that have changes after `revision`.
    pub fn index_pass(&self, revision: i64) -> Allowance {
        let changes = (self.revision - revision).max(0) as usize + MAX_CHUNK_CHANGES;
        Allowance {
            entries: changes.div_ceil(MIN_CHUNK_CHANGES),
            passed_bytes: changes * INDEXED_CHANGE_BYTES,
            ..Allowance::default()
        }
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

    /// What a range may do, whose response has `value_bytes`.
    pub fn range_allowance(&self, request: &RangeRequest, value_bytes: usize) -> Allowance {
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

        // Between two versions that lie close together in family `key` it may step, past one long value in each fetch.
        let is_fetched = |key: &KeyChanges| {
            key.value_bytes_at(request.revision).is_some_and(|bytes| {
                bytes > SHORT_ROW_BYTES || key.count_after(request.revision) > 0
            })
        };
        let fetched = walked.iter().filter(|key| is_fetched(key)).count();
        entries += fetched * STEPS_PER_VERSION;
        let fetches = fetched.div_ceil(VERSIONS_PER_FETCH) + value_bytes / BYTES_PER_FETCH;
        let mut passed_bytes = fetches * LONG_VALUE_BYTES.end();

        // It reserves a quarter more than its first rows suggest, for as many keys as the buckets of its range have.
        let live_keys = self.range(request).filter(|key| key.exists_now()).count();
        let max_keys = (live_keys + 2 * BUCKET_KEYS).max(self.count(request) as usize);
        let sample = walked
            .iter()
            .filter_map(|key| key.value_bytes_at(request.revision));
        let row_bytes = sample.take(SAMPLE_ROWS).sum::<usize>() / SAMPLE_ROWS + SHORT_ROW_BYTES;
        let reserved_bytes = row_bytes * max_keys.min(wanted_keys) * 5 / 4;

        if request.revision < self.revision {
            // Page and count may each pass over the chunks.
            let pass = self.index_pass(request.revision);
            entries += 2 * pass.entries;
            let counted = self.creations_and_deletions.iter().rev();
            let counted = counted.take_while(|revision| **revision > request.revision);
            let counted_bytes = (counted.count() + MAX_CHUNK_CHANGES) * INDEXED_CHANGE_BYTES;
            let whole_range: Vec<_> = self.range(request).collect();

            // The page reads the history of its own keys, and the count that of the whole range.
            for (keys, live_keys, chunk_bytes) in [
                (walked, live_keys.min(wanted_keys), pass.passed_bytes),
                (whole_range, live_keys, counted_bytes),
            ] {
                let has_history = |key: &KeyChanges| key.count_after(self.compacted) > 0;
                let history_keys = keys.iter().filter(|key| has_history(key)).count();
                let history_bytes = |keys: usize| HISTORY_SCAN_BYTES + keys * HISTORY_KEY_BYTES;
                let max_bytes = history_bytes(history_keys.max(live_keys + 2 * BUCKET_KEYS));
                passed_bytes += chunk_bytes.min(2 * max_bytes) + 2 * MAX_CHUNK_BYTES;

                let index_bytes = pass.entries * CHUNK_BYTES + chunk_bytes;
                if index_bytes > history_bytes(live_keys) {
                    let mut found = 0;
                    let scanned = keys.into_iter().take_while(|key| {
                        let needs_more = history_bytes(found) <= index_bytes;
                        found += usize::from(has_history(key));
                        needs_more
                    });
                    entries += scan_entries(scanned, has_history);
                }
            }
        }
        Allowance {
            entries,
            value_bytes,
            passed_bytes,
            reserved_bytes,
        }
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
