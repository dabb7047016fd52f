//! What a request may cost, computed from a model of all changes.

use std::{collections::BTreeMap, ops::Bound};

use proto::etcdserverpb::{RangeRequest, range_request::SortOrder};

use crate::cursor::MAX_SKIPPED_ENTRIES;

/// A run of tombstones and old versions between two rows costs at most this many entries, however long it is: a cursor
/// may reach its limit before the gap and behind it.
pub const ENTRIES_PER_RUN: usize = 2 * (MAX_SKIPPED_ENTRIES as usize + 2);
/// What any request may visit besides. Each single write since the last full scan may have cut a gap in two.
const FIXED_ENTRIES: usize = (2 + super::WRITES_PER_SHAPE) * ENTRIES_PER_RUN;
/// The most bytes that a row of this test has without a long value.
pub const SHORT_ROW_BYTES: usize = 128;
/// The rows that any request may look up or seek to.
const FIXED_ROWS: usize = 8;
/// A count scans up to one bucket of keys before each of its bounds, and a put scans the bucket that it splits.
const BUCKET_KEYS: usize = 129;
/// At least this many of the newest changes are in memory, with the short keys of this test.
const RECENT_CHANGES: i64 = 50_000;
/// A read of the past prefers family `hist` if its range has fewer keys than the changes since, divided by this.
const CHANGES_PER_HIST_KEY: usize = 32;
/// The recent changes are counted in whole chunks, which adds up to this many.
const CHUNK_CHANGES: usize = 1000;

/// The work of RocksDB for one request.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// Rows, old versions and tombstones that its cursors have passed.
    pub entries: usize,
    /// Bytes of the rows that it has read.
    pub bytes: usize,
}

/// The limit for a request that may visit `max_entries`, and may read long values only for `value_bytes`.
pub fn limit(cost: Cost, max_entries: usize, value_bytes: usize) -> Cost {
    Cost {
        entries: FIXED_ENTRIES + max_entries,
        // Each entry may be a short row, and may lead to the lookup of another.
        bytes: value_bytes + (FIXED_ROWS + 2 * cost.entries) * SHORT_ROW_BYTES,
    }
}

/// The changes of one key, the oldest first: the revision, and the length of the value unless the key was deleted.
#[derive(Debug, Default)]
struct KeyChanges(Vec<(i64, Option<usize>)>);

impl KeyChanges {
    fn exists_at(&self, revision: i64) -> bool {
        let known = self
            .0
            .partition_point(|(changed_at, _)| *changed_at <= revision);
        self.0[..known]
            .last()
            .is_some_and(|(_, value_bytes)| value_bytes.is_some())
    }

    fn exists_now(&self) -> bool {
        self.exists_at(i64::MAX)
    }

    fn count_after(&self, revision: i64) -> usize {
        self.0.len()
            - self
                .0
                .partition_point(|(changed_at, _)| *changed_at <= revision)
    }
}

/// All changes that the store has ever had. Each is a revision of its own.
#[derive(Debug, Default)]
pub struct Model {
    keys: BTreeMap<String, KeyChanges>,
    revision: i64,
    pub compacted: i64,
    /// The revision at which the store was last opened.
    pub opened_at: i64,
}

impl Model {
    pub fn record(&mut self, key: String, revision: i64, value_bytes: Option<usize>) {
        self.keys
            .entry(key)
            .or_default()
            .0
            .push((revision, value_bytes));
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

    pub fn value_bytes(&self, key: &str) -> usize {
        let last_change = self.keys.get(key).and_then(|changes| changes.0.last());
        last_change
            .and_then(|(_, value_bytes)| *value_bytes)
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

    /// The entries that a put or a delete of one key may visit.
    pub fn write_entries(&self, key: &str) -> usize {
        let following = self
            .keys
            .range::<str, _>((Bound::Included(key), Bound::Unbounded));
        self.bucket_before(key) + bucket_entries(following.map(|(_, changes)| changes))
    }

    /// The entries that a range may visit.
    pub fn range_entries(&self, request: &RangeRequest) -> usize {
        // It walks up to the first key beyond its limit. A sort needs all keys.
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
        let mut entries = scan_entries(walked, KeyChanges::exists_now);

        // The count needs the bucket at each end of the range.
        entries +=
            self.bucket_before(text(&request.key)) + self.bucket_before(text(&request.range_end));

        // Without the recent changes, the walk and the count each read the history of the range. They step over a
        // limited number of versions for each key.
        if self.reads_family_hist(request) {
            let has_history = |key: &KeyChanges| key.count_after(self.compacted) > 0;
            entries += 2 * scan_entries(self.range(request), has_history);
        }
        entries
    }

    fn reads_family_hist(&self, request: &RangeRequest) -> bool {
        let changes_since = (self.revision - request.revision).max(0) as usize;
        let live_keys = self.range(request).filter(|key| key.exists_now()).count();
        let is_recent = request.revision + 1 >= self.first_recent_revision();
        changes_since > 0
            && (!is_recent || changes_since + CHUNK_CHANGES > live_keys * CHANGES_PER_HIST_KEY)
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

    /// The entries of a scan from the start of the bucket of `key` up to that key.
    fn bucket_before(&self, key: &str) -> usize {
        let preceding = self
            .keys
            .range::<str, _>((Bound::Unbounded, Bound::Excluded(key)));
        bucket_entries(preceding.rev().map(|(_, changes)| changes))
    }
}

/// The entries of a scan of family `cur` that passes `keys` until it has found a bucket's worth.
fn bucket_entries<'a>(keys: impl Iterator<Item = &'a KeyChanges>) -> usize {
    let mut found = 0;
    let bucket = keys.take_while(|key| {
        found += usize::from(key.exists_now());
        found <= BUCKET_KEYS
    });
    scan_entries(bucket, KeyChanges::exists_now)
}

/// The entries of a scan that passes `keys`, of which some have a row. Each change of a key may have left an entry and a
/// tombstone. But the entries between two rows count only up to [`ENTRIES_PER_RUN`].
fn scan_entries<'a>(
    keys: impl Iterator<Item = &'a KeyChanges>,
    has_row: impl Fn(&KeyChanges) -> bool,
) -> usize {
    let mut entries = 0;
    let mut run = 0;
    for key in keys {
        run += 2 * key.0.len();
        if has_row(key) {
            entries += run.min(ENTRIES_PER_RUN);
            run = 0;
        }
    }
    entries + run.min(ENTRIES_PER_RUN)
}

fn text(key: &[u8]) -> &str {
    std::str::from_utf8(key).unwrap()
}
