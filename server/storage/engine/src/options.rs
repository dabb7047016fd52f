//! All tuning of RocksDB.

use std::ops::RangeInclusive;

use mvcc::{EngineError, Family};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, Env,
};

use crate::backlog::STOP_BACKLOG;

/// The default size of the block cache, unless a limit of the memory allows more.
const DEFAULT_CACHE_BYTES: usize = 64 << 20;
/// The cache takes the limit of the memory divided by this. The kernel's cache holds the files compressed, and so makes
/// more of the rest.
const MEMORY_LIMIT_PER_CACHE_BYTE: u64 = 16;
/// The bounds of [`Options::memtable_bytes`].
const MEMTABLE_BYTES: RangeInclusive<u64> = 4 << 20..=64 << 20;
/// The memtables take at most the limit of the memory divided by this. With [`MAX_MEMTABLES`], that makes a quarter.
const MEMORY_LIMIT_PER_MEMTABLE_BYTE: u64 = 16;
/// A flush takes at most the volume divided by the first number, and a merge divided by the second.
const VOLUME_PER_MEMTABLE_BYTE: u64 = 32;
const VOLUME_PER_MERGE_BYTE: u64 = 16;
/// Writes slow down when all but one of this many memtables of a family wait for their flush, and stop when all do.
/// With RocksDB's default of two, any flush that begins during another one stops all writes until that has ended.
const MAX_MEMTABLES: i32 = 4;
/// A family is merged when it has this many new files.
const FILES_PER_MERGE: i32 = 4;
/// Family `hist` is merged less often, at this many new files. Its merges are expensive, because each file spans all
/// keys. Its extra files cost little, because few requests read it.
const HISTORY_FILES_PER_MERGE: i32 = 12;
/// The further options of the index of changes. Its three kinds of rows grow at three places, so each new file spans
/// all rows of the later kinds.
/// - Each kind gets files of its own. The first, which is the largest, is then never rewritten.
/// - The first level below 0 has only 8 MiB, because each merge rewrites the other kinds in it.
const CHANGE_INDEX_OPTIONS: &str = "sst_partitioner_factory={id=SstPartitionerFixedPrefixFactory;length=1};\
    max_bytes_for_level_base=8M";
/// The size of the Bloom filters. More bits would cost more than the reads that they save.
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// The size of a memtable's filter, as a part of the memtable. With small rows, that is ten bits for each key.
const MEMTABLE_FILTER_RATIO: f64 = 0.005;
/// The options for which the `rocksdb` crate has no setter.
/// - Blocks of deleted files leave the cache. They would otherwise fill it, however small the store is.
/// - An insert into a memtable searches from the previous one, because the rows of a write are sorted.
/// - A memtable is flushed at 1000 range tombstones, because the first read after each new one sorts them all.
/// - RocksDB rewrites each new file of the last level for what only old snapshots needed. That waits for 15 minutes, in
///   which Kubernetes' compactions replace most files of family `key` anyway.
const OPTIONS_AS_TEXT: &str = "uncache_aggressiveness=300;\
    memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.0;\
    memtable_max_range_deletions=1000;\
    bottommost_file_compaction_delay=900";
/// The block size of the families that are read in long scans. A list of 1000 keys crosses a quarter as many blocks as
/// with RocksDB's 4 KiB, and each block costs a search and a cache lookup.
const SCANNED_BLOCK_BYTES: usize = 16 << 10;
/// In the index of family `hist`, one key in so many is stored whole, and the others as their differences.
const HISTORY_INDEX_RESTART_INTERVAL: i32 = 16;
/// One flush and two merges. The second merge runs only when files pile up, so a long one does not hold up all
/// families.
const BACKGROUND_JOBS: i32 = 3;
/// The bounds of [`Options::merge_bytes`]. With RocksDB's default of 1.6 GB, one merge could hold its thread for a
/// minute.
const MERGE_BYTES: RangeInclusive<u64> = 8 << 20..=512 << 20;
/// The largest merge has this many files. Above the last level, RocksDB lets them grow to twice their size.
const TABLES_PER_MERGE: u64 = 16;
/// The size of the first level below 0, instead of RocksDB's 256 MiB. A merge of level 0 rewrites all of it, also for a
/// few new rows.
const MAX_BASE_LEVEL_BYTES: u64 = 64 << 20;
/// The sizes of the disk I/Os of flushes and merges. They are below RocksDB's 1 and 2 MiB, because a sync of the raft
/// log is several I/Os, and each may wait behind one of these.
const DISK_WRITE_BYTES: u64 = 256 << 10;
const DISK_READ_BYTES: usize = 512 << 10;
/// The ceiling of the auto-tuned rate of background writes. After a quiet second or two RocksDB lowers the rate to a
/// twentieth of this, and raises it again only by 5 % in a hundred refill periods. So that twentieth must suffice for a
/// burst.
const BACKGROUND_BYTES_PER_SECOND: i64 = 20 * (64 << 20);
/// The period of the rate limiter. Even at the lowest rate, one period allows a whole disk write.
const REFILL_PERIOD_MICROS: i64 = 20_000;
/// The rate limiter serves merges before flushes once in this many times. This is RocksDB's default.
const FAIRNESS: i32 = 10;
/// How many of RocksDB's own text logs are kept. They are rarely needed.
const KEPT_INFO_LOG_COUNT: usize = 2;
const INFO_LOG_BYTES: usize = 4 << 20;

/// Resource limits that the caller sets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Bytes of the cache of uncompressed blocks.
    pub cache_bytes: usize,
    /// Maximum number of open table files. Without a limit all of them stay open, which is faster.
    pub max_open_files: Option<i32>,
    /// Bytes of the memtables of all families together; past it RocksDB flushes all families.
    pub memtable_bytes: u64,
    /// Maximum input of a merge below level 0. Its output needs as much free space.
    pub merge_bytes: u64,
}

impl Options {
    /// Shrinks flushes and merges to fit a volume of this size, and this limit of the memory.
    pub fn fit(&mut self, volume_bytes: u64, memory_limit: Option<u64>) {
        let within =
            |bytes: u64, bounds: RangeInclusive<u64>| bytes.clamp(*bounds.start(), *bounds.end());
        let by_memory = memory_limit.unwrap_or(u64::MAX) / MEMORY_LIMIT_PER_MEMTABLE_BYTE;
        let by_volume = volume_bytes / VOLUME_PER_MEMTABLE_BYTE;
        self.memtable_bytes = within(by_memory.min(by_volume), MEMTABLE_BYTES);
        self.merge_bytes = within(volume_bytes / VOLUME_PER_MERGE_BYTE, MERGE_BYTES);
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cache_bytes: DEFAULT_CACHE_BYTES,
            max_open_files: None,
            memtable_bytes: *MEMTABLE_BYTES.end(),
            merge_bytes: *MERGE_BYTES.end(),
        }
    }
}

/// The size of the block cache of a member with this limit of its memory. Without a limit, the machine's memory may be
/// meant for other programs.
pub fn default_cache_bytes(memory_limit: Option<u64>) -> usize {
    let share = memory_limit.unwrap_or(0) / MEMORY_LIMIT_PER_CACHE_BYTE;
    DEFAULT_CACHE_BYTES.max(share as usize)
}

/// Starts the threads that flush and merge the files of all engines. They inherit the priority of the calling thread.
/// Without this call, the first engine starts them when it is opened.
///
/// # Errors
/// RocksDB has no environment.
pub fn start_background_threads() -> Result<(), EngineError> {
    let mut environment = Env::new().map_err(|cause| EngineError::new("start threads", cause))?;
    environment.set_high_priority_background_threads(1);
    environment.set_low_priority_background_threads(BACKGROUND_JOBS - 1);
    Ok(())
}

/// The options of the database and of each family.
pub(crate) fn database_options(
    options: &Options,
) -> (rocksdb::Options, Vec<ColumnFamilyDescriptor>) {
    let mut db_options = rocksdb::Options::default();
    db_options.set_atomic_flush(true);
    let unlimited = -1;
    db_options.set_max_open_files(options.max_open_files.unwrap_or(unlimited));
    db_options.set_db_write_buffer_size(options.memtable_bytes as usize);
    db_options.set_max_background_jobs(BACKGROUND_JOBS);
    db_options.set_writable_file_max_buffer_size(DISK_WRITE_BYTES);
    db_options.set_compaction_readahead_size(DISK_READ_BYTES);
    db_options.set_bytes_per_sync(DISK_WRITE_BYTES);
    db_options.set_auto_tuned_ratelimiter(
        BACKGROUND_BYTES_PER_SECOND,
        REFILL_PERIOD_MICROS,
        FAIRNESS,
    );
    db_options.set_keep_log_file_num(KEPT_INFO_LOG_COUNT);
    db_options.set_max_log_file_size(INFO_LOG_BYTES);
    // Without statistics, the counters that `cost.rs` reads leave out the bytes of rows that a cursor steps to.
    #[cfg(test)]
    db_options.enable_statistics();
    let cache = Cache::new_lru_cache(options.cache_bytes);
    let families = Family::ALL
        .into_iter()
        .map(|family| {
            ColumnFamilyDescriptor::new(family.name(), family_options(family, options, &cache))
        })
        .collect();
    (db_options, families)
}

/// The options for a table file of a family that is written outside of the database.
pub(crate) fn table_file_options(family: Family, options: &Options) -> rocksdb::Options {
    family_options(family, options, &Cache::new_lru_cache(0))
}

/// The number of files in level 0 at which a family is merged.
pub(crate) fn files_per_merge(family: Family) -> i32 {
    match family {
        Family::History => HISTORY_FILES_PER_MERGE,
        _ => FILES_PER_MERGE,
    }
}

fn parse_text_options(family: Family) -> Result<rocksdb::Options, rocksdb::Error> {
    let text = match family {
        Family::ChangeIndex => &format!("{OPTIONS_AS_TEXT};{CHANGE_INDEX_OPTIONS}"),
        _ => OPTIONS_AS_TEXT,
    };
    rocksdb::Options::default().get_options_from_string(text)
}

fn family_options(family: Family, limits: &Options, cache: &Cache) -> rocksdb::Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    // Indexes and filters grow with the keys, so they are kept in the cache and count against its limit. They are
    // partitioned: the whole filter of a large file exceeds a cache shard, and would be read again for each lookup.
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_pin_top_level_index_and_filter(true);
    table.set_format_version(6);

    if matches!(family, Family::Current | Family::Key) {
        table.set_block_size(SCANNED_BLOCK_BYTES);
    }
    if family == Family::History {
        // Versions of a long key fill a block each. With RocksDB's 1, the pinned index would repeat the key for each.
        table.set_index_block_restart_interval(HISTORY_INDEX_RESTART_INTERVAL);
    }
    if family == Family::Current {
        // Every put looks up whether its key exists.
        table.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    }

    // Parsing cannot fail: the test `text_options_are_valid` checks the text.
    let mut options = parse_text_options(family).unwrap_or_default();
    if family == Family::Current {
        // Filter lookups first: most keys are not in the memtable, and searching it misses the CPU caches at every
        // step.
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO);
    }

    let merge_trigger = files_per_merge(family);
    options.set_level_zero_file_num_compaction_trigger(merge_trigger);
    // With equal triggers RocksDB does not slow writes down. `backlog.rs` does.
    options.set_level_zero_slowdown_writes_trigger(merge_trigger + STOP_BACKLOG);
    options.set_level_zero_stop_writes_trigger(merge_trigger + STOP_BACKLOG);

    options.set_max_compaction_bytes(limits.merge_bytes);
    options.set_target_file_size_base(limits.merge_bytes / TABLES_PER_MERGE);
    if family != Family::ChangeIndex {
        options.set_max_bytes_for_level_base(MAX_BASE_LEVEL_BYTES.min(limits.merge_bytes / 2));
    }
    options.set_block_based_table_factory(&table);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(limits.memtable_bytes as usize);
    options.set_max_write_buffer_number(MAX_MEMTABLES);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_grows_with_the_memory_limit() {
        let limits = [None, Some(256 << 20), Some(1 << 30), Some(8 << 30)];
        let mib = limits.map(|limit| default_cache_bytes(limit) >> 20);
        assert_eq!(mib, [64, 64, 64, 512]);
    }

    #[test]
    fn flushes_and_merges_fit_small_volumes_and_containers() {
        let mib = |volume_mib: u64, memory_mib: Option<u64>| {
            let mut options = Options::default();
            options.fit(volume_mib << 20, memory_mib.map(|mib| mib << 20));
            (options.memtable_bytes >> 20, options.merge_bytes >> 20)
        };
        assert_eq!(mib(8192, Some(1024)), (64, 512));
        assert_eq!(mib(8192, Some(256)), (16, 512));
        assert_eq!(mib(512, None), (16, 32));
        assert_eq!(mib(0, Some(0)), (4, 8));
    }

    #[test]
    fn text_options_are_valid() {
        for family in Family::ALL {
            assert_eq!(parse_text_options(family).err(), None);
        }
    }
}
