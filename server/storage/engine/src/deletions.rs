//! Deletes a long run of adjacent rows with one range tombstone.
//!
//! A compaction deletes most of family `hist`, in the order of its keys. A tombstone for each row fills the memtable
//! every few seconds, and each flush leads to merges in all families. It costs much less to read the rows, to prove
//! that they are adjacent.

use rocksdb::{ColumnFamily, DB, ReadOptions, WriteBatch};

/// Minimum number of rows for a range tombstone. RocksDB keeps all range tombstones in memory, and every read checks
/// them.
const MIN_RUN_ROWS: usize = 512;
/// The search for a run gives up after this many deleted rows. There may be millions, and writes wait for the search.
const MAX_SKIPPED_ROWS: u64 = 64;

/// Adds deletions for exactly the rows of `keys`, which are sorted, to `batch`.
///
/// A range tombstone also covers rows that are not in `db` yet. So add the family's puts to `batch` after this call,
/// and write nothing else to `db` before `batch`.
pub(crate) fn add(db: &DB, family: &ColumnFamily, mut keys: &[&[u8]], batch: &mut WriteBatch) {
    while keys.len() >= MIN_RUN_ROWS {
        let adjacent = count_adjacent(db, family, keys);
        // Take at least `MIN_RUN_ROWS` keys even if the run is shorter, which limits the number of searches.
        let (run, rest) = keys.split_at(adjacent.max(MIN_RUN_ROWS));
        match run {
            [first, .., last] if adjacent >= MIN_RUN_ROWS => {
                // The end of a range tombstone is exclusive.
                batch.delete_range_cf(family, first, last);
                batch.delete_cf(family, last);
            }
            _ => run.iter().for_each(|key| batch.delete_cf(family, key)),
        }
        keys = rest;
    }
    keys.iter().for_each(|key| batch.delete_cf(family, key));
}

/// The number of leading `keys` that are consecutive rows of the family. A read error only ends the count.
fn count_adjacent(db: &DB, family: &ColumnFamily, keys: &[&[u8]]) -> usize {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_max_skippable_internal_keys(MAX_SKIPPED_ROWS);
    let mut rows = db.raw_iterator_cf_opt(family, options);
    for (count, key) in keys.iter().enumerate() {
        match count {
            0 => rows.seek(key),
            _ => rows.next(),
        }
        if rows.key() != Some(key) {
            return count;
        }
    }
    keys.len()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;

    use mvcc::{Engine, Family, Read, WriteBatch};
    use rocksdb::WaitForCompactOptions;

    use crate::{Options, RocksEngine, rocks::handle};

    fn put_rows(engine: &RocksEngine, keys: &[u32]) {
        write(engine, keys, &[]);
    }

    fn delete_rows(engine: &RocksEngine, keys: &[u32]) {
        write(engine, &[], keys);
    }

    fn write(engine: &RocksEngine, puts: &[u32], deletions: &[u32]) {
        let mut batch = WriteBatch::default();
        for key in puts {
            batch.put(Family::History, key.to_be_bytes(), "");
        }
        for key in deletions {
            batch.delete(Family::History, key.to_be_bytes());
        }
        engine.write(batch).unwrap();
    }

    fn read_keys(rows: &impl Read) -> Vec<u32> {
        let mut cursor = rows.scan(Family::History, b"", None).unwrap();
        let mut keys = Vec::new();
        while cursor.is_valid() {
            keys.push(u32::from_be_bytes(cursor.key().try_into().unwrap()));
            cursor.next().unwrap();
        }
        keys
    }

    fn memtable_entries(engine: &RocksEngine) -> u64 {
        let history = handle(engine.db(), Family::History).unwrap();
        let property = rocksdb::properties::NUM_ENTRIES_ACTIVE_MEM_TABLE;
        let entries = engine.db().property_int_value_cf(history, property);
        entries.unwrap().unwrap()
    }

    #[test]
    fn range_deletion_spares_other_rows() {
        let folder = tempfile::tempdir().unwrap();
        let open = || RocksEngine::open(folder.path(), &Options::default()).unwrap();
        let engine = open();
        // The even keys will be deleted. Odd keys between them must survive, whether on disk or in the memtable.
        let even: Vec<u32> = (2..6000).step_by(2).collect();
        put_rows(&engine, &even);
        put_rows(&engine, &[1, 2001, 5999]);
        engine.flush_all(true).unwrap();
        put_rows(&engine, &[4001]);
        engine.drain().unwrap();
        let old_snapshot = engine.snapshot().unwrap();

        // These odd keys reach RocksDB in the same write as the range tombstone that covers them.
        put_rows(&engine, &[101]);
        write(&engine, &[103], &even);
        put_rows(&engine, &[105]);
        engine.drain().unwrap();
        // The puts of 4001, 101, 103 and 105, and the three runs that 2001 and 4001 separate. Each run has a range
        // tombstone, and a plain one for its last key.
        assert_eq!(memtable_entries(&engine), 10);
        put_rows(&engine, &[106]);

        let surviving = [1, 101, 103, 105, 106, 2001, 4001, 5999];
        assert_eq!(read_keys(&engine), surviving);
        engine.defragment().unwrap();
        // The old snapshot still has the even keys, and 1, 2001, 4001 and 5999.
        assert_eq!(read_keys(&old_snapshot).len(), even.len() + 4);
        drop((old_snapshot, engine));
        assert_eq!(read_keys(&open()), surviving);
    }

    /// Each round spares every `stride`th key. The strides give runs just below and above `MIN_RUN_ROWS`, and later
    /// rounds meet the tombstones of earlier ones.
    #[test]
    fn overlapping_deletions_match_a_set() {
        let folder = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        let mut expected = BTreeSet::new();
        for (round, stride) in (0..60).zip([2, 511, 512, 513, 514, 1500, 9000].iter().cycle()) {
            // The prime factors 997 and 613 scatter the first keys of the rounds.
            let puts = (round * 997 % 5000..).step_by(1 + round as usize % 3);
            let puts: Vec<u32> = puts.take(3000).collect();
            put_rows(&engine, &puts);
            expected.extend(puts);
            match round % 5 {
                0 => {}
                1 => engine.flush_all(true).unwrap(),
                _ => engine.drain().unwrap(),
            }
            let deleted: Vec<u32> = expected
                .range(round * 613 % 4000..)
                .take(3000)
                .enumerate()
                .filter(|(position, _)| position % stride != 0)
                .map(|(_, key)| *key)
                .collect();
            delete_rows(&engine, &deleted);
            expected.retain(|key| deleted.binary_search(key).is_err());
            assert!(read_keys(&engine).iter().eq(&expected), "round {round}");
        }
    }

    /// Many range tombstones in `hist` trigger a flush. It must include the other families, or batches would be torn. A
    /// row in `meta` is the witness.
    #[test]
    fn many_range_deletions_flush_all_families() {
        let folder = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        // 1001 runs of 512 deleted rows, each after one row that stays. RocksDB flushes at 1000 range tombstones.
        let mut rows: Vec<u32> = (0..1001 * 513).collect();
        put_rows(&engine, &rows);
        engine.flush_all(true).unwrap();
        let mut batch = WriteBatch::default();
        batch.put(Family::Meta, "a", "1");
        engine.write(batch).unwrap();
        rows.retain(|row| row % 513 != 0);
        delete_rows(&engine, &rows);
        engine.drain().unwrap();
        // RocksDB begins a flush with the next write.
        put_rows(&engine, &[0]);
        engine.drain().unwrap();
        engine
            .db()
            .wait_for_compact(&WaitForCompactOptions::default())
            .unwrap();
        assert!(engine.persisted(Family::Meta, b"a").unwrap().is_some());
        assert_eq!(read_keys(&engine).len(), 1001);
    }

    #[test]
    fn defragmentation_frees_range_deleted_rows() {
        let folder = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        let all: Vec<u32> = (0..10_000).collect();
        put_rows(&engine, &all);
        engine.flush_all(true).unwrap();
        delete_rows(&engine, &all);
        engine.defragment().unwrap();
        assert!(engine.db().live_files().unwrap().is_empty());
    }
}
