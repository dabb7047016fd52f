//! The suite that every [`Engine`] must pass, including a crash after each write or flush of a fixed sequence. The
//! in-memory engine runs it here and RocksDB in crate `engine`, so the results of tests and the simulator hold for
//! RocksDB too.
//!
//! It panics with the guarantee that was broken. It is for tests only (feature `conformance`).

// Every failure here is a failed test, and says which guarantee was broken.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc)]

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::{
    Import, MemEngine, MemSnapshot, Store, View, WriteBatch,
    engine::{Engine, Family, Read},
    import::is_internal_row,
};

/// How the suite gets engines of the kind under test.
pub trait EngineFactory {
    /// The kind under test.
    type Engine: Engine;

    /// A new, empty engine.
    fn open(&mut self) -> Self::Engine;

    /// Simulates a crash of the process, and opens what it leaves of `engine`.
    fn crash(&mut self, engine: Self::Engine) -> Self::Engine;
}

/// The rows of all families that an engine is expected to have.
type Model = BTreeMap<(Family, Bytes), Bytes>;

/// Batches that the crash script writes, and after which of them it flushes.
const SCRIPT_BATCHES: u8 = 6;
const FLUSH_AFTER: [u8; 2] = [2, 4];
/// The number of random batches compared with the model.
const RANDOM_BATCHES: usize = 200;
const SEED: u64 = 0x00ca_1234;
/// The number of changes in the store that is imported.
const IMPORTED_CHANGES: usize = 800;
const ROWS_PER_IMPORT_BATCH: usize = 60;
const BYTES_PER_IMPORT_RUN: usize = 40_000;

/// Runs the whole suite.
pub fn check<B: EngineFactory>(factory: &mut B) {
    check_batches_apply_in_order(&factory.open());
    check_scan_bounds(&factory.open());
    check_skips(&factory.open());
    check_random_batches(&factory.open());
    check_snapshots_are_immutable(&factory.open());
    check_flush_frees_memory(&factory.open());
    for calls in 0..=script_length() {
        check_crash_leaves_a_prefix(factory, calls);
    }
    check_crash_leaves_all_parts_or_none(factory);
    check_import_equals_its_source(factory);
}

/// A family, a key, and a value or a delete.
type Op = (Family, &'static str, Option<&'static str>);

fn put(family: Family, key: &'static str, value: &'static str) -> Op {
    (family, key, Some(value))
}

fn delete(family: Family, key: &'static str) -> Op {
    (family, key, None)
}

fn write<E: Engine>(engine: &E, ops: Vec<Op>) {
    let mut batch = WriteBatch::default();
    for (family, key, value) in ops {
        match value {
            Some(value) => batch.put(family, key, value),
            None => batch.delete(family, key),
        }
    }
    engine.write(batch).unwrap();
}

fn check_batches_apply_in_order<E: Engine>(engine: &E) {
    write(engine, vec![]);
    write(
        engine,
        vec![
            put(Family::Current, "a", "1"),
            put(Family::Current, "a", "2"),
            put(Family::Key, "a", "other family"),
            put(Family::Current, "b", "gone"),
            delete(Family::Current, "b"),
            delete(Family::Current, "never there"),
            delete(Family::Current, "c"),
            put(Family::Current, "c", ""),
        ],
    );
    let expected = [Some(Bytes::from("2")), None, Some(Bytes::new())];
    let keys: [&[u8]; 3] = [b"a", b"b", b"c"];
    assert_eq!(engine.multi_get(Family::Current, &keys).unwrap(), expected);
    for (key, expected) in keys.iter().zip(&expected) {
        assert_eq!(&engine.get(Family::Current, key).unwrap(), expected);
    }
    let other = engine.get(Family::Key, b"a").unwrap();
    assert_eq!(other.as_deref(), Some(&b"other family"[..]));
    assert_eq!(engine.multi_get(Family::Current, &[]).unwrap(), []);
}

/// The keys of a scan.
fn keys<R: Read>(read: &R, lower: &str, upper: Option<&str>) -> String {
    let upper = upper.map(str::as_bytes);
    let rows = rows(read, Family::Current, lower.as_bytes(), upper);
    let keys: Vec<_> = rows
        .iter()
        .map(|(key, _)| String::from_utf8_lossy(key).into_owned())
        .collect();
    keys.join(" ")
}

fn rows<R: Read>(
    read: &R,
    family: Family,
    lower: &[u8],
    upper: Option<&[u8]>,
) -> Vec<(Bytes, Bytes)> {
    let mut cursor = read.scan(family, lower, upper).unwrap();
    let mut rows = Vec::new();
    while cursor.is_valid() {
        rows.push((
            Bytes::copy_from_slice(cursor.key()),
            Bytes::copy_from_slice(cursor.value()),
        ));
        cursor.next().unwrap();
    }
    assert!(cursor.key().is_empty() && cursor.value().is_empty());
    rows
}

fn check_scan_bounds<E: Engine>(engine: &E) {
    assert_eq!(keys(engine, "", None), "");
    let ops = ["a", "b", "bb", "c"].map(|key| put(Family::Current, key, "v"));
    write(engine, ops.to_vec());
    // A neighbour family must never be seen.
    write(engine, vec![put(Family::History, "b", "v")]);
    for (lower, upper, expected) in [
        ("", None, "a b bb c"),
        ("b", None, "b bb c"),
        ("b", Some("c"), "b bb"),
        ("b", Some("b"), ""),
        ("c", Some("a"), ""),
        ("", Some(""), ""),
        ("aa", Some("ba"), "b"),
        ("d", None, ""),
        ("", Some("d"), "a b bb c"),
    ] {
        assert_eq!(keys(engine, lower, upper), expected);
    }
}

/// Skips over rows, over runs of deleted rows and beyond the end, while the last batch is new and after a flush.
fn check_skips<E: Engine>(engine: &E) {
    let key = |number: usize| format!("{number:04}");
    let is_deleted = |number: &usize| (100..400).contains(number) || number.is_multiple_of(7);
    let mut batch = WriteBatch::default();
    (0..600).for_each(|number| batch.put(Family::Current, key(number), "v"));
    engine.write(batch).unwrap();
    engine.flush_all(true).unwrap();
    let mut batch = WriteBatch::default();
    for number in 0..600 {
        if is_deleted(&number) {
            batch.delete(Family::Current, key(number));
        } else if number.is_multiple_of(3) {
            batch.put(Family::Current, key(number), "w");
        }
    }
    engine.write(batch).unwrap();

    for _ in 0..2 {
        let snapshot = engine.snapshot().unwrap();
        for stride in [1, 2, 5, 50, 299, 550] {
            let mut cursor = snapshot.scan(Family::Current, b"", Some(b"0550")).unwrap();
            let mut position = 0;
            for target in (0..700).step_by(stride) {
                cursor.skip_to(key(target).as_bytes()).unwrap();
                let found = (position.max(target)..550).find(|number| !is_deleted(number));
                assert_eq!(cursor.key(), found.map(key).unwrap_or_default().as_bytes());
                cursor.next().unwrap();
                position = found.map_or(550, |number| number + 1);
            }
        }
        engine.flush_all(true).unwrap();
    }
}

fn contents<R: Read>(read: &R) -> Model {
    let mut model = Model::new();
    for family in Family::ALL {
        for (key, value) in rows(read, family, b"", None) {
            model.insert((family, key), value);
        }
    }
    model
}

fn apply(model: &mut Model, batch: &WriteBatch) {
    for family in Family::ALL {
        for (key, value) in (0..).map_while(|position| batch.nth(family, position)) {
            let key = (family, Bytes::copy_from_slice(key));
            match value {
                Some(value) => model.insert(key, Bytes::copy_from_slice(value)),
                None => model.remove(&key),
            };
        }
    }
}

fn random_batch(rng: &mut StdRng) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for _ in 0..rng.random_range(0..12) {
        // Mostly one family, so that consecutive batches change the same rows.
        let random_family = Family::ALL[rng.random_range(0..Family::ALL.len())];
        let family = if rng.random() {
            Family::Current
        } else {
            random_family
        };
        // Few keys, so that rows are overwritten and deleted; zero and 0xff bytes among them.
        let bytes = [0, 1, 0x7f, 0xff];
        let length = rng.random_range(1..4);
        let key: Vec<u8> = (0..length).map(|_| bytes[rng.random_range(0..4)]).collect();
        if rng.random_bool(0.3) {
            batch.delete(family, key);
        } else {
            let value: Vec<u8> = (0..rng.random_range(0..40)).map(|_| rng.random()).collect();
            batch.put(family, key, value);
        }
    }
    batch
}

fn check_random_batches<E: Engine>(engine: &E) {
    let mut rng = StdRng::seed_from_u64(SEED);
    let mut model = Model::new();
    for round in 0..RANDOM_BATCHES {
        let batch = random_batch(&mut rng);
        apply(&mut model, &batch);
        engine.write(batch).unwrap();
        check_reads(&engine.snapshot().unwrap(), &model);
        match round % 50 {
            20 => engine.flush_all(true).unwrap(),
            30 => engine.flush_all(false).unwrap(),
            40 => engine.defragment().unwrap(),
            _ => {}
        }
        if round % 10 == 0 {
            assert_eq!(contents(engine), model, "in round {round}");
        }
    }
    assert_eq!(contents(engine), model);
    assert_eq!(contents(&engine.snapshot().unwrap()), model);
}

/// Compares each kind of read, in the family with the most changes. The bounds and keys use the bytes of the random
/// keys. The looked-up keys are unsorted on purpose, and `[2]` never exists.
fn check_reads(state: &impl Read, model: &Model) {
    let family = Family::Current;
    let family_rows = model
        .iter()
        .filter(|((row_family, _), _)| *row_family == family);
    let family_rows = family_rows.map(|((_, key), value)| (key.clone(), value.clone()));
    for (lower, upper) in [(&[][..], None), (&[1], Some(&[0x7f, 1][..]))] {
        let is_within = |key: &Bytes| key >= lower && upper.is_none_or(|upper| key < upper);
        let expected: Vec<_> = family_rows
            .clone()
            .filter(|(key, _)| is_within(key))
            .collect();
        assert_eq!(rows(state, family, lower, upper), expected);
    }
    let keys: [&[u8]; 5] = [&[0xff], &[0], &[2], &[1], &[0x7f]];
    let expected = keys.map(|key| model.get(&(family, Bytes::copy_from_slice(key))).cloned());
    assert_eq!(state.multi_get(family, &keys).unwrap(), expected);
    assert_eq!(keys.map(|key| state.get(family, key).unwrap()), expected);
}

fn check_snapshots_are_immutable<E: Engine>(engine: &E) {
    write(engine, vec![put(Family::Current, "a", "1")]);
    let first = engine.snapshot().unwrap();
    let first_contents = contents(&first);
    write(
        engine,
        vec![
            put(Family::Current, "a", "2"),
            put(Family::Current, "b", "2"),
            put(Family::Meta, "applied", "2"),
        ],
    );
    let second = engine.snapshot().unwrap();
    write(engine, vec![delete(Family::Current, "a")]);
    engine.flush_all(true).unwrap();
    engine.defragment().unwrap();
    assert_eq!(contents(&first), first_contents, "a snapshot has moved");
    assert_eq!(contents(&second).len(), 3, "a snapshot has moved");
    assert_eq!(engine.get(Family::Current, b"a").unwrap(), None);

    // A clone works in another thread, and after the original is dropped.
    let shared = first.clone();
    drop(first);
    let reader = std::thread::spawn(move || contents(&shared));
    assert_eq!(reader.join().unwrap(), first_contents);
}

fn check_flush_frees_memory<E: Engine>(engine: &E) {
    let mut batch = WriteBatch::default();
    batch.put(Family::Key, "large", vec![7; 1 << 20]);
    engine.write(batch).unwrap();
    let before = engine.unflushed_bytes();
    assert!(before >= 1 << 20, "{before} bytes do not hold a MiB");
    engine.flush_all(true).unwrap();
    let after = engine.unflushed_bytes();
    assert!(after < before, "{after} bytes after the flush of {before}");
    assert!(engine.disk_bytes() > 0);
}

/// A store with a history, half of it compacted.
fn store_to_import() -> Store<MemEngine> {
    let mut store = Store::open(Arc::new(MemEngine::new())).unwrap();
    let mut rng = StdRng::seed_from_u64(SEED);

    for n in 0..IMPORTED_CHANGES {
        let mut writer = store.begin();
        let key = Bytes::from(format!("{}", rng.random_range(0..300)));
        if n == 0 {
            let lease = crate::rows::lease_key(1);
            writer.put_row(Family::Lease, &lease, b"1").unwrap();
        } else if rng.random_bool(0.2) {
            let request = DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            };
            writer.delete_range(&request).unwrap();
        } else {
            // One value in ten is too long to be inline in family `cur`, and one key in ten gets lease 1.
            let length = if rng.random_bool(0.1) { 2000 } else { 20 };
            let request = PutRequest {
                key,
                value: vec![7; length].into(),
                lease: i64::from(rng.random_bool(0.1)),
                ..PutRequest::default()
            };
            writer.put(&request).unwrap();
        }
        if n == IMPORTED_CHANGES / 2 {
            writer.compact(writer.revision()).unwrap();
        }
        writer.commit().unwrap();
    }

    while store.compaction_pending() {
        store.compaction_step().unwrap();
    }
    store
}

/// Imports a store. With `stop_after`, it stops after that many rows of family `key`, and does not finish the import.
fn import<E: Engine>(engine: &E, view: &View<MemSnapshot>, stop_after: Option<usize>) {
    let rows_of = |family| rows(view.snapshot(), family, b"", None);
    let meta = rows_of(Family::Meta)
        .into_iter()
        .filter(|(key, _)| !is_internal_row(Family::Meta, key))
        .collect();
    let mut import = Import::begin(engine, meta).unwrap();
    import.batch_rows = ROWS_PER_IMPORT_BATCH;
    import.run_bytes = BYTES_PER_IMPORT_RUN;
    for (key, value) in rows_of(Family::Lease) {
        import.add_row(Family::Lease, key, value).unwrap();
    }
    let versions = rows_of(Family::Key).into_iter();
    for (key, value) in versions.take(stop_after.unwrap_or(usize::MAX)) {
        import.add_version(key, value).unwrap();
    }
    if stop_after.is_none() {
        import.finish().unwrap();
    }
}

fn check_import_equals_its_source<B: EngineFactory>(factory: &mut B) {
    let store = store_to_import();
    let view = store.view();

    // A crash in the middle of an import leaves rows that do not open as a store.
    let engine = factory.open();
    import(&engine, &view, Some(3 * ROWS_PER_IMPORT_BATCH));
    engine.flush_all(true).unwrap();
    let engine = factory.crash(engine);
    assert!(
        Store::open(Arc::new(engine)).is_err(),
        "a part of an import was taken for a store"
    );

    let engine = factory.open();
    import(&engine, &view, None);
    // A finished import is durable, so the crash loses nothing.
    let engine = factory.crash(engine);
    let imported = Store::open(Arc::new(engine)).unwrap().view();

    let comparable_rows = |mut model: Model| {
        // The boundaries of count buckets and of chunks of changes depend on the order of writes and compactions.
        model.retain(|(family, key), _| {
            ![Family::Count, Family::ChangeIndex].contains(family) && !is_internal_row(*family, key)
        });
        model
    };
    assert_eq!(
        comparable_rows(contents(imported.snapshot())),
        comparable_rows(contents(view.snapshot()))
    );
    assert_eq!(imported.key_count(), view.key_count());
    assert_eq!(imported.size_in_use(), view.size_in_use());
    for revision in [view.compact_revision(), view.revision()] {
        assert_eq!(imported.hash_kv(revision), view.hash_kv(revision));
    }
}

/// The n-th batch of the script. It writes its number to the marker row "n" in family `meta`, and puts and deletes rows
/// in other families, so that a torn batch shows.
fn script_batch(n: u8) -> WriteBatch {
    let mut batch = WriteBatch::default();
    batch.put(Family::Meta, "n", vec![n]);
    batch.put(Family::Key, vec![n], "history");
    batch.put(Family::Current, "newest", vec![n]);
    batch.delete(Family::Key, vec![n.wrapping_sub(2)]);
    batch
}

fn script_length() -> usize {
    usize::from(SCRIPT_BATCHES) + FLUSH_AFTER.len()
}

/// Runs the first `calls` writes and flushes of the script, crashes, and checks that a prefix of whole batches is left.
/// Then it writes and crashes again, as a restarted process might.
fn check_crash_leaves_a_prefix<B: EngineFactory>(factory: &mut B, calls: usize) {
    let engine = factory.open();
    // `states[n]` is the expected content after batch `n`.
    let mut states = vec![Model::new()];
    let mut last_flushed_batch = 0;
    let mut calls_made = 0;

    for n in 1..=SCRIPT_BATCHES {
        if calls_made == calls {
            break;
        }
        let batch = script_batch(n);
        engine.write(batch.clone()).unwrap();
        let mut state = states[usize::from(n) - 1].clone();
        apply(&mut state, &batch);
        states.push(state);
        calls_made += 1;
        if FLUSH_AFTER.contains(&n) {
            if calls_made == calls {
                break;
            }
            engine.flush_all(true).unwrap();
            last_flushed_batch = usize::from(n);
            calls_made += 1;
        }
    }

    // The marker row "n" holds the number of the last batch.
    let last_persisted_batch = engine
        .persisted(Family::Meta, b"n")
        .unwrap()
        .map_or(0, |n| usize::from(n[0]));
    assert!(
        last_persisted_batch >= last_flushed_batch,
        "persisted() misses a flushed batch"
    );

    let engine = factory.crash(engine);
    let last_surviving_batch = engine
        .get(Family::Meta, b"n")
        .unwrap()
        .map_or(0, |n| usize::from(n[0]));
    assert!(
        last_surviving_batch >= last_flushed_batch,
        "after {calls} calls a crash lost a flushed batch"
    );
    assert!(
        last_surviving_batch >= last_persisted_batch,
        "a crash lost what persisted() promised"
    );
    assert_eq!(
        contents(&engine),
        states[last_surviving_batch],
        "after {calls} calls a crash left a part of a batch"
    );

    // The recovered engine must keep a further flushed batch. Its number, 9, is beyond those of the script.
    engine.write(script_batch(9)).unwrap();
    engine.flush_all(true).unwrap();
    let recovered_again = factory.crash(engine);
    let marker = recovered_again.get(Family::Meta, b"n").unwrap();
    assert_eq!(
        marker.as_deref(),
        Some(&[9][..]),
        "a crash lost a flushed batch"
    );
}

/// Crashes after one and after two flushed parts of a batch, and after its last part. Each crash is followed by a
/// further batch in parts.
fn check_crash_leaves_all_parts_or_none<B: EngineFactory>(factory: &mut B) {
    let mut engine = factory.open();
    let mut expected = Model::new();
    let mut numbers = 1..;
    let mut next_batch = || script_batch(numbers.next().unwrap());

    for (parts, is_finished) in [(1, false), (2, false), (2, true), (1, true), (1, false)] {
        let whole = next_batch();
        apply(&mut expected, &whole);
        engine.write(whole).unwrap();
        let marker = engine.get(Family::Meta, b"n").unwrap();

        let mut visible = expected.clone();
        for _ in 0..parts {
            let part = Arc::new(next_batch());
            apply(&mut visible, &part);
            assert!(engine.write_part(&part).unwrap());
            assert_eq!(contents(&engine.snapshot().unwrap()), visible);
            engine.flush_all(true).unwrap();
            assert_eq!(
                engine.persisted(Family::Meta, b"n").unwrap(),
                marker,
                "persisted() promises a part"
            );
        }
        if is_finished {
            let last = next_batch();
            apply(&mut visible, &last);
            engine.write(last).unwrap();
            engine.flush_all(true).unwrap();
            expected = visible;
        }

        engine = factory.crash(engine);
        assert_eq!(
            contents(&engine),
            expected,
            "a crash left a part of a batch"
        );
    }
}
