//! Checks that no request costs more than `server/storage/README.md` states under "What a request costs".
//!
//! A seeded run applies one awkward write pattern (a `Shape`) after another, and sends random requests in between.
//! RocksDB counts the entries that each request visits and the bytes that it reads, and the allocator counts the bytes
//! that it holds. The limits come from a model that knows every change, and no clock is involved.

#![allow(clippy::unwrap_used)]

mod law;
#[path = "../../../testing/fuzz/src/memory.rs"]
mod memory;
mod shapes;

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use mvcc::{Engine, Family, Read, ReadBudget, Revision, Selection, Store, View, WriteBatch};
use proto::etcdserverpb::{
    RangeRequest, RequestOp, TxnRequest,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};
use rand::{
    Rng, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use rocksdb::{PerfContext, PerfMetric};

use self::{
    law::{Allowance, Cost, Model},
    shapes::{LEASES, PREFIXES, SHAPES, Write},
};
use crate::{Options, RocksEngine, RocksSnapshot};

#[global_allocator]
static ALLOCATOR: memory::CountingAllocator = memory::CountingAllocator;

const SEED_COUNT: u64 = 3;
/// How many times a run applies each shape, each time to a random prefix.
const ROUNDS_PER_SEED: usize = 2;
/// After each shape: this many single writes, each followed by reads.
const WRITES_PER_SHAPE: usize = 4;
const READS_PER_WRITE: usize = 15;

/// One seeded run: a store on RocksDB, and the model that receives the same writes.
struct Run {
    store: Store<RocksEngine>,
    model: Model,
    rng: StdRng,
    /// The seed and the shapes so far, for the message of a failure.
    description: String,
}

#[test]
fn requests_cost_what_they_return() {
    let first_seed = std::env::var("CAIRN_SEED").map_or(1, |seed| seed.parse().unwrap());
    for seed in first_seed..first_seed + SEED_COUNT {
        let folder = tempfile::tempdir().unwrap();
        let mut run = Run::new(folder.path(), seed);
        let mut shapes = SHAPES.repeat(ROUNDS_PER_SEED);
        shapes.shuffle(&mut run.rng);
        for shape in shapes {
            run = run.add_shape(shape);
            run.visit_tombstones_once();
            // The gaps may have outgrown their memory during that scan, which drops those that it had recorded.
            run.visit_tombstones_once();
            for _ in 0..WRITES_PER_SHAPE {
                run.check_write();
                (0..READS_PER_WRITE).for_each(|_| run.check_read());
            }
        }
    }
}

/// Whether the condition comes to hold within a minute. Merges run in the background.
fn eventually(condition: impl Fn() -> bool) -> bool {
    (0..6000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        condition()
    })
}

/// Between two of the remaining keys are too few tombstones for a gap, so only a merge keeps them from costing.
#[test]
fn merge_frees_scans_from_scattered_tombstones() {
    const KEYS: usize = 20_000;
    const KEPT_ONE_IN: usize = 10;
    let folder = tempfile::tempdir().unwrap();
    let mut run = Run::new(folder.path(), 1);
    let key = |number| format!("a/{number:07}");
    run.write((0..KEYS).map(|number| Write::put(key(number), 0)).collect());
    run.drained_view();
    let deleted = (0..KEYS).filter(|number| number % KEPT_ONE_IN != 0);
    run.write(deleted.map(|number| Write::Delete(key(number))).collect());
    let view = run.drained_view();

    let all_keys = RangeRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        ..RangeRequest::default()
    };
    let visited_entries = || measure(|| view.range(&all_keys).unwrap()).1.entries;
    assert!(visited_entries() > KEYS);
    run.store
        .engine()
        .merge_deleted_keys_if_many(view.key_count())
        .unwrap();
    let is_merged = eventually(|| visited_entries() <= KEYS / KEPT_ONE_IN);
    assert!(is_merged, "{} entries", visited_entries());
}

/// New items cut the gap that the old ones have left. RocksDB counts a step as a visited entry, and a seek not.
#[test]
fn refilled_queue_is_listed_without_a_seek_for_each_item() {
    const ITEMS: usize = 3000;
    let folder = tempfile::tempdir().unwrap();
    let mut run = Run::new(folder.path(), 1);
    let key = |number| format!("a/{number:07}");
    run.write(
        (0..ITEMS)
            .map(|number| Write::put(key(number), 0))
            .collect(),
    );
    run.drained_view();
    run.write((0..ITEMS).map(key).map(Write::Delete).collect());
    run.visit_tombstones_once();
    run.write(
        (ITEMS..2 * ITEMS)
            .map(|number| Write::put(key(number), 0))
            .collect(),
    );

    let view = run.drained_view();
    let all_items = RangeRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        ..RangeRequest::default()
    };
    let (response, cost) = measure(|| view.range(&all_items).unwrap());
    assert_eq!(response.kvs.len(), ITEMS);
    assert!(cost.entries.abs_diff(ITEMS) < ITEMS / 10, "{cost:?}");
}

/// Each key has a row in each of three files, which is one too few for RocksDB's own merge.
#[test]
fn repeated_scans_get_old_rows_merged_away() {
    const KEYS: usize = 5000;
    const FILES: usize = 3;
    let folder = tempfile::tempdir().unwrap();
    let mut run = Run::new(folder.path(), 1);
    let put = |number| Write::put(format!("a/{number:07}"), 0);
    for _ in 0..FILES {
        run.write((0..KEYS).map(put).collect());
        run.store.engine().flush_all(true).unwrap();
    }
    let view = run.drained_view();
    let engine = run.store.engine();
    let all_keys = RangeRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        ..RangeRequest::default()
    };
    let visited_entries = || measure(|| view.range(&all_keys).unwrap()).1.entries;
    let passed_rows = || engine.database().passed_rows.load(Relaxed) as usize;

    // One scan does not pay for a merge, which would reset the estimate.
    assert_eq!(visited_entries(), FILES * KEYS);
    engine.merge_if_scans_are_slow().unwrap();
    assert!(passed_rows().abs_diff((FILES - 1) * KEYS) < KEYS / 10);

    let is_merged = eventually(|| {
        engine.merge_if_scans_are_slow().unwrap();
        visited_entries() == KEYS
    });
    assert!(is_merged, "{} entries", visited_entries());

    // Scans of merged rows lead to no further merge.
    let before = passed_rows();
    visited_entries();
    assert_eq!(passed_rows(), before);
}

/// Like a list of Kubernetes' leases: each key was renewed often since the revision, and the member has restarted.
#[test]
fn first_page_of_an_old_list_reads_only_the_first_renewals() {
    const KEYS: usize = 5000;
    const RENEWALS: usize = 20;
    const PAGE_KEYS: usize = 10;
    let folder = tempfile::tempdir().unwrap();
    let mut run = Run::new(folder.path(), 1);
    let key = |number| format!("a/{number:07}");
    let put_all = || (0..KEYS).map(|number| Write::put(key(number), 0)).collect();
    run.write(put_all());
    let past = run.store.view().revision();
    run.write(vec![Write::Delete(key(1)), Write::Delete(key(2))]);
    (0..RENEWALS).for_each(|_| run.write(put_all()));
    run.write(vec![Write::put(key(KEYS), 0)]);

    let page = RangeRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        revision: past,
        limit: PAGE_KEYS as i64,
        ..RangeRequest::default()
    };
    let view = run.add_shape(shapes::Shape::Restarted).drained_view();
    let (response, cost) = measure(|| view.range(&page).unwrap());
    assert_eq!(response.count as usize, KEYS);
    // Of the index of changes it reads only the chunks of one renewal.
    assert!(cost.bytes <= KEYS * law::SHORT_ROW_BYTES, "{cost:?}");
    assert!(cost.entries < KEYS / 2, "{cost:?}");
}

#[test]
fn old_list_of_a_quiet_prefix_costs_nothing_for_changes_elsewhere() {
    const KEYS: usize = 2000;
    const OTHER_CHANGES: usize = 100_000;
    // A restart keeps only one prefix for each chunk of the index.
    for (other_prefixes, restarts) in [(["a", "c"], false), (["c/a", "c/b"], true)] {
        let folder = tempfile::tempdir().unwrap();
        let mut run = Run::new(folder.path(), 1);
        let put = |prefix, number| Write::put(format!("r/{prefix}/{number:07}"), 0);
        run.write((0..KEYS).map(|number| put("b", number)).collect());
        let page = RangeRequest {
            key: "r/b/".into(),
            range_end: "r/b0".into(),
            revision: run.store.view().revision(),
            limit: 10,
            ..RangeRequest::default()
        };
        let other_puts = (0..OTHER_CHANGES).map(|number| put(other_prefixes[number % 2], number));
        run.write(other_puts.collect());
        if restarts {
            run = run.add_shape(shapes::Shape::Restarted);
        }

        let view = run.drained_view();
        let (response, cost) = measure(|| view.range(&page).unwrap());
        assert_eq!(response.count as usize, KEYS);
        // The count scans the buckets at the ends of the range. The changes fill 290 chunks.
        assert!(cost.entries <= 2 * law::BUCKET_KEYS, "{cost:?}");
        assert!(cost.bytes <= 100_000, "{cost:?}");
    }
}

/// Like a page of Kubernetes' pods.
#[test]
fn page_of_long_values_is_read_and_held_once() {
    const KEYS: usize = 500;
    const VALUE_BYTES: usize = 12_000;
    const SMALL_BUDGET: usize = 4 << 20;
    let folder = tempfile::tempdir().unwrap();
    let mut run = Run::new(folder.path(), 1);
    let put = |number| Write::put(format!("a/{number:07}"), VALUE_BYTES);
    run.write((0..KEYS).map(put).collect());
    let view = run.drained_view();
    let mut page = RangeRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        ..RangeRequest::default()
    };

    // The attempt of a server that does not know the size yet.
    let txn = TxnRequest {
        success: vec![RequestOp {
            request: Some(Request::RequestRange(page.clone())),
        }],
        ..TxnRequest::default()
    };
    let tentative = || ReadBudget::reserving(usize::MAX, |bytes| bytes <= SMALL_BUDGET);
    for (error, cost) in [
        measure(|| view.range_framed(&page, tentative()).err()),
        measure(|| view.txn(&txn, tentative()).err()),
    ] {
        assert_eq!(error, Some(mvcc::Error::TooLong));
        assert!(cost.bytes < SMALL_BUDGET / 10, "{cost:?}");
    }

    let (response, cost) = measure(|| view.range_framed(&page, ReadBudget::default()).unwrap());
    assert_eq!(response.kvs.count(), KEYS);
    assert!(cost.held_bytes < KEYS * VALUE_BYTES * 3 / 2, "{cost:?}");

    page.keys_only = true;
    let (response, cost) = measure(|| view.range_framed(&page, tentative()).unwrap());
    assert_eq!(response.kvs.count(), KEYS);
    assert!(cost.bytes <= KEYS * law::SHORT_ROW_BYTES, "{cost:?}");
}

/// Like the prefix of a lock: its history has far more keys than it has itself, and costs more than the index.
#[test]
fn old_list_does_not_visit_the_keys_that_came_and_went() {
    const HOLDERS: usize = 40_000;
    const KEYS: usize = 200;
    let folder = tempfile::tempdir().unwrap();
    let mut run = Run::new(folder.path(), 1);
    let put = |number: usize| Write::put(format!("a/{number:07}"), 0);
    let lasting_keys = || (0..HOLDERS).step_by(HOLDERS / KEYS);
    run.write(lasting_keys().map(put).collect());
    let past = run.store.view().revision();

    // Each chunk of the index gets a first change of a lasting key, so that the page needs them all.
    for lasting in lasting_keys() {
        let holders = lasting + 1..lasting + HOLDERS / KEYS;
        let turns = holders.flat_map(|key| [put(key), Write::Delete(format!("a/{key:07}"))]);
        run.write(turns.chain([put(lasting)]).collect());
    }
    run.visit_tombstones_once();

    let view = run.drained_view();
    for count_only in [false, true] {
        let request = RangeRequest {
            key: "a/".into(),
            range_end: "a0".into(),
            revision: past,
            count_only,
            ..RangeRequest::default()
        };
        let (response, cost) = measure(|| view.range(&request).unwrap());
        assert_eq!(response.count as usize, KEYS);
        assert!(response.kvs.iter().all(|kv| kv.mod_revision <= past));
        // Family `hist` has two entries for each holder.
        assert!(cost.entries < HOLDERS / 4, "{cost:?}");
    }
}

/// The versions of the page lie close together, but each is followed by a large value of another prefix.
#[test]
fn old_page_does_not_read_the_values_between_its_versions() {
    const KEYS: usize = 100;
    const LARGE_BYTES: usize = 100_000;
    let folder = tempfile::tempdir().unwrap();
    let mut run = Run::new(folder.path(), 1);
    let put = |number| Write::put(format!("a/{number:07}"), 0);
    let neighbour = || Write::put("b/large".to_owned(), LARGE_BYTES);
    run.write((0..KEYS).flat_map(|key| [put(key), neighbour()]).collect());
    let past = run.store.view().revision();
    run.write((0..KEYS).map(put).collect());

    let page = RangeRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        revision: past,
        ..RangeRequest::default()
    };
    let view = run.drained_view();
    let (response, cost) = measure(|| view.range(&page).unwrap());
    assert_eq!(response.kvs.len(), KEYS);
    assert!(cost.bytes < 2 * LARGE_BYTES, "{cost:?}");
}

/// Without an index of changes, the count of the first page needs the history of the whole range.
#[test]
fn later_pages_of_an_old_list_read_only_their_own_history() {
    const KEYS: usize = 5000;
    const PAGE_KEYS: usize = 100;
    // Each key has a row of family `cur` and two of family `hist`. A page reads them for its list and for its count.
    const MAX_ENTRIES: usize = 6 * PAGE_KEYS + 4 * law::BUCKET_KEYS;
    let folder = tempfile::tempdir().unwrap();
    let mut run = Run::new(folder.path(), 1);
    let key = |number| format!("a/{number:07}");
    let put_all = || (0..KEYS).map(|number| Write::put(key(number), 0)).collect();
    run.write(put_all());
    let past = run.store.view().revision();
    run.write(put_all());
    let mut batch = WriteBatch::default();
    let view = run.drained_view();
    let mut index = view
        .snapshot()
        .scan(Family::ChangeIndex, b"", None)
        .unwrap();
    while index.is_valid() {
        batch.delete(Family::ChangeIndex, index.key());
        index.next().unwrap();
    }
    run.store.engine().write(batch).unwrap();
    // The restart needs the only reference to the database.
    drop(index);
    drop(view);
    let view = run.add_shape(shapes::Shape::Restarted).drained_view();

    for first in (0..KEYS).step_by(PAGE_KEYS) {
        let page = RangeRequest {
            key: key(first).into(),
            range_end: "a0".into(),
            revision: past,
            limit: PAGE_KEYS as i64,
            ..RangeRequest::default()
        };
        let (response, cost) = measure(|| view.range(&page).unwrap());
        assert_eq!(response.count as usize, KEYS - first);
        assert!(
            first == 0 || cost.entries <= MAX_ENTRIES,
            "{first}: {cost:?}"
        );
    }
}

/// A limit proves nothing if the counters miss a way to read.
#[test]
fn counters_include_scans_and_lookups() {
    const KEYS: usize = 100;
    const VALUE_BYTES: usize = 10_000;
    let folder = tempfile::tempdir().unwrap();
    let mut run = Run::new(folder.path(), 1);
    let put = |number| Write::put(format!("a/{number:07}"), VALUE_BYTES);
    run.write((0..KEYS).map(put).collect());
    let view = run.drained_view();
    let rows = view.snapshot();

    let (keys, scanned) = measure(|| {
        let mut keys = Vec::new();
        let mut cursor = rows.scan(Family::Key, b"", None).unwrap();
        while cursor.is_valid() {
            keys.push(cursor.key().to_vec());
            cursor.next().unwrap();
        }
        keys
    });
    assert!(scanned.entries >= KEYS, "{scanned:?}");
    let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    let get_each = || keys.iter().for_each(|key| drop(rows.get(Family::Key, key)));
    let get_all = || drop(rows.multi_get(Family::Key, &keys));
    for cost in [scanned, measure(get_each).1, measure(get_all).1] {
        assert!(cost.bytes >= KEYS * VALUE_BYTES, "{cost:?}");
    }
}

/// Runs `request`, and returns its result with what it has cost on this thread.
fn measure<T>(request: impl FnOnce() -> T) -> (T, Cost) {
    use PerfMetric::{
        GetReadBytes, InternalDeleteSkippedCount, InternalKeySkippedCount, IterReadBytes,
        MultigetReadBytes,
    };
    let mut counters = PerfContext::default();
    counters.reset();
    let mut result = None;
    let held_bytes = memory::peak_of(|| result = Some(request()));
    let sum = |metrics: &[PerfMetric]| {
        metrics
            .iter()
            .map(|metric| counters.metric(*metric) as usize)
            .sum()
    };
    let cost = Cost {
        // RocksDB counts each step from a row as a skip, so these counters include the visited rows.
        entries: sum(&[InternalKeySkippedCount, InternalDeleteSkippedCount]),
        bytes: sum(&[GetReadBytes, MultigetReadBytes, IterReadBytes]),
        held_bytes,
    };
    (result.unwrap(), cost)
}

impl Run {
    fn new(folder: &Path, seed: u64) -> Self {
        let engine = RocksEngine::open(folder, &Options::default()).unwrap();
        let mut run = Self {
            store: Store::open(Arc::new(engine)).unwrap(),
            model: Model::default(),
            rng: StdRng::seed_from_u64(seed),
            description: format!("CAIRN_SEED={seed}"),
        };
        run.grant_leases();
        run
    }
    /// The newest state, with all its rows in RocksDB. Reads of queued batches would not show in RocksDB's counters.
    fn drained_view(&mut self) -> View<RocksSnapshot> {
        self.store.engine().drain().unwrap();
        self.store.renew_snapshot().unwrap();
        self.store.view()
    }

    /// Scans each family once, so that the engine records its runs of tombstones (see `gaps.rs`). The first scan steps
    /// over every tombstone, so the cost limits apply only to later scans.
    fn visit_tombstones_once(&mut self) {
        let view = self.drained_view();
        for family in [
            Family::Current,
            Family::History,
            Family::Key,
            Family::LeaseKey,
        ] {
            let mut cursor = view.snapshot().scan(family, b"", None).unwrap();
            while cursor.is_valid() {
                cursor.next().unwrap();
            }
        }
    }

    /// Fails if a request has visited, read or held more than it is allowed to.
    fn assert_within(&self, request: &str, cost: Cost, allowance: Allowance) {
        let limit = law::limit(cost, allowance);
        assert!(
            cost.entries <= limit.entries
                && cost.bytes <= limit.bytes
                && cost.held_bytes <= limit.held_bytes,
            "{request}\ncosts {cost:?}, and may cost {limit:?}\nafter {}",
            self.description
        );
    }

    /// The key and the range end of a random prefix. '0' is the byte after '/'.
    fn random_prefix_range(&mut self) -> (String, String) {
        let prefix = PREFIXES.choose(&mut self.rng).unwrap();
        (format!("{prefix}/"), format!("{prefix}0"))
    }

    /// A readable revision. Mostly it is current or recent, and sometimes very old.
    fn random_revision(&mut self, view: &View<RocksSnapshot>) -> i64 {
        let max_age = *[0, 0, 1, 100, 5000, 100_000].choose(&mut self.rng).unwrap();
        let age = self.rng.random_range(max_age / 2..=max_age);
        (view.revision() - age)
            .max(view.compact_revision() + 1)
            .clamp(1, view.revision())
    }

    fn check_write(&mut self) {
        let prefix = PREFIXES.choose(&mut self.rng).unwrap();
        let key = self.random_key(prefix);
        let write = if self.rng.random() {
            Write::put(key.clone(), shapes::SHORT_VALUE_BYTES)
        } else {
            Write::Delete(key.clone())
        };
        // The limits depend on the state before the write. A write may read the old value to learn its size.
        let allowance = Allowance {
            entries: self.model.max_write_entries(&key),
            value_bytes: self.model.value_bytes(&key),
            ..Allowance::default()
        };
        self.model.reserve(&key);
        // Drain the queue, so that RocksDB's counters see all reads of the write.
        self.drained_view();
        let ((), cost) = measure(|| self.write(vec![write]));
        self.assert_within(&format!("a write of {key}"), cost, allowance);
    }

    /// Checks the cost of one random read: 10 % list a lease's keys, 20 % read history as a watch does, 70 % are
    /// ranges.
    fn check_read(&mut self) {
        let view = self.drained_view();
        match self.rng.random_range(0..10) {
            0 => self.check_lease_keys(&view),
            1 | 2 => self.check_history(&view),
            _ => self.check_range(&view),
        }
    }

    fn check_lease_keys(&mut self, view: &View<RocksSnapshot>) {
        let lease = self.rng.random_range(LEASES);
        let (keys, cost) = measure(|| view.lease_keys(lease).unwrap());
        let allowance = Allowance {
            entries: keys.len() * law::ENTRIES_PER_RUN,
            ..Allowance::default()
        };
        self.assert_within(&format!("the keys of lease {lease}"), cost, allowance);
    }

    fn check_history(&mut self, view: &View<RocksSnapshot>) {
        let from = self.random_revision(view);
        if from <= view.compact_revision() {
            return;
        }
        let (prefix, _range_end) = self.random_prefix_range();
        let select = |_, key: &[u8]| {
            if key.starts_with(prefix.as_bytes()) {
                Selection::EventWithPrevious
            } else {
                Selection::Skip
            }
        };
        let (piece, cost) = measure(|| view.history(Revision::start(from), usize::MAX, select));
        let events = piece.unwrap().events;
        // Each event also needs its row of family `hist`, which names the previous version.
        let event_bytes = events
            .iter()
            .map(|(_, event)| event.bytes() + law::SHORT_ROW_BYTES)
            .sum();
        let mut allowance = self.model.index_pass(from - 1);
        allowance.entries += events.len();
        allowance.value_bytes = event_bytes;
        self.assert_within(&format!("a watch of {prefix} from {from}"), cost, allowance);
    }

    fn check_range(&mut self, view: &View<RocksSnapshot>) {
        let (lower, upper) = self.random_prefix_range();
        let mut request = RangeRequest {
            key: lower.clone().into(),
            range_end: upper.into(),
            revision: self.random_revision(view),
            limit: *[0, 1, 10, 500].choose(&mut self.rng).unwrap(),
            ..RangeRequest::default()
        };
        match self.rng.random_range(0..6) {
            // A later page of a list.
            0 => request.key = self.random_key(lower.trim_end_matches('/')).into(),
            1 => request.count_only = true,
            // The query for the holder of a lock: the current keys, the oldest first.
            2 => {
                request.revision = view.revision();
                request.set_sort_target(SortTarget::Create);
                request.set_sort_order(SortOrder::Ascend);
            }
            _ => {}
        }

        let (response, cost) =
            measure(|| view.range_framed(&request, ReadBudget::default()).unwrap());
        let expected_count = self.model.count(&request);
        assert_eq!(
            response.count, expected_count,
            "{request:?}\nafter {}",
            self.description
        );
        let allowance = self
            .model
            .range_allowance(&request, response.kvs.byte_len());
        self.assert_within(&format!("{request:?}"), cost, allowance);
    }
}
