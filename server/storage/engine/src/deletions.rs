//! Deletes a long run of adjacent rows with one range tombstone.
//!
//! A compaction deletes most of family `hist`, in the order of its keys. A tombstone for each row fills the memtable
//! every few seconds, and each flush leads to merges in all families. Reading the rows once more costs much less.

use rocksdb::{ColumnFamily, DB, ReadOptions, WriteBatch};

/// The fewest rows of a range tombstone. RocksDB keeps all of those in memory, and every read considers them.
const MIN_RUN_ROWS: usize = 512;
/// A run ends at this many rows that are deleted already. Writes wait for the search, and there may be millions.
const MAX_SKIPPED_ROWS: u64 = 64;

/// Adds to `batch` what deletes exactly the rows of `keys`, which are sorted.
///
/// A range also covers rows that are not in `db` yet. So add the puts of the family afterwards, and write nothing else
/// before `batch`.
pub(crate) fn add(db: &DB, family: &ColumnFamily, mut keys: &[&[u8]], batch: &mut WriteBatch) {
    while keys.len() >= MIN_RUN_ROWS {
        let adjacent = count_adjacent(db, family, keys);
        // Also after a short run, so that there is at most one search for this many keys.
        let (run, rest) = keys.split_at(adjacent.max(MIN_RUN_ROWS));
        match run {
            [first, .., last] if adjacent >= MIN_RUN_ROWS => {
                batch.delete_range_cf(family, first, last);
                batch.delete_cf(family, last);
            }
            _ => run.iter().for_each(|key| batch.delete_cf(family, key)),
        }
        keys = rest;
    }
    keys.iter().for_each(|key| batch.delete_cf(family, key));
}

/// How many of the first `keys` exist without another row between them. A read error only ends the count.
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

    fn write(engine: &RocksEngine, puts: &[u32], deletions: &[u32]) {
        let mut batch = WriteBatch::default();
        for key in puts {
            batch.put(Family::Hist, key.to_be_bytes(), "");
        }
        for key in deletions {
            batch.delete(Family::Hist, key.to_be_bytes());
        }
        engine.write(batch).unwrap();
    }

    fn keys(rows: &impl Read) -> Vec<u32> {
        let all = rows.scan(Family::Hist, b"", None);
        let mut cursor = all.unwrap();
        let mut keys = Vec::new();
        while cursor.is_valid() {
            keys.push(u32::from_be_bytes(cursor.key().try_into().unwrap()));
            cursor.next().unwrap();
        }
        keys
    }

    fn memtable_entries(engine: &RocksEngine) -> u64 {
        let hist = handle(engine.db(), Family::Hist).unwrap();
        let property = rocksdb::properties::NUM_ENTRIES_ACTIVE_MEM_TABLE;
        let entries = engine.db().property_int_value_cf(hist, property);
        entries.unwrap().unwrap()
    }

    #[test]
    fn range_deletion_spares_other_rows() {
        let folder = tempfile::tempdir().unwrap();
        let open = || RocksEngine::open(folder.path(), &Options::default()).unwrap();
        let engine = open();
        let even: Vec<u32> = (2..6000).step_by(2).collect();
        write(&engine, &even, &[]);
        write(&engine, &[1, 2001, 5999], &[]);
        engine.flush_all(true).unwrap();
        write(&engine, &[4001], &[]);
        engine.drain().unwrap();
        let before = engine.snapshot().unwrap();

        write(&engine, &[101], &[]);
        write(&engine, &[103], &even);
        write(&engine, &[105], &[]);
        engine.drain().unwrap();
        // Four puts, and three runs with two entries each.
        assert_eq!(memtable_entries(&engine), 10);
        write(&engine, &[106], &[]);

        let surviving = [1, 101, 103, 105, 106, 2001, 4001, 5999];
        assert_eq!(keys(&engine), surviving);
        engine.defragment().unwrap();
        assert_eq!(keys(&before).len(), even.len() + 4);
        drop((before, engine));
        assert_eq!(keys(&open()), surviving);
    }

    /// The strides give runs around the shortest length, and later rounds meet the tombstones of earlier ones.
    #[test]
    fn overlapping_deletions_match_a_set() {
        let folder = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        let mut expected = BTreeSet::new();
        for (round, stride) in (0..60).zip([2, 511, 512, 513, 514, 1500, 9000].iter().cycle()) {
            let puts = (round * 997 % 5000..).step_by(1 + round as usize % 3);
            let puts: Vec<u32> = puts.take(3000).collect();
            write(&engine, &puts, &[]);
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
            write(&engine, &[], &deleted);
            expected.retain(|key| deleted.binary_search(key).is_err());
            assert!(keys(&engine).iter().eq(&expected), "round {round}");
        }
    }

    /// A flush of `hist` alone would not be atomic with the rest of its batch.
    #[test]
    fn many_range_deletions_flush_all_families() {
        let folder = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        let mut rows: Vec<u32> = (0..1001 * 513).collect();
        write(&engine, &rows, &[]);
        engine.flush_all(true).unwrap();
        let mut batch = WriteBatch::default();
        batch.put(Family::Meta, "a", "1");
        engine.write(batch).unwrap();
        rows.retain(|row| row % 513 != 0);
        write(&engine, &[], &rows);
        engine.drain().unwrap();
        // RocksDB begins a flush with the next write.
        write(&engine, &[0], &[]);
        engine.drain().unwrap();
        engine
            .db()
            .wait_for_compact(&WaitForCompactOptions::default())
            .unwrap();
        assert!(engine.persisted(Family::Meta, b"a").unwrap().is_some());
        assert_eq!(keys(&engine).len(), 1001);
    }

    #[test]
    fn defragmentation_frees_range_deleted_rows() {
        let folder = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        let all: Vec<u32> = (0..10_000).collect();
        write(&engine, &all, &[]);
        engine.flush_all(true).unwrap();
        write(&engine, &[], &all);
        engine.defragment().unwrap();
        assert!(engine.db().live_files().unwrap().is_empty());
    }
}
