//! RocksDB options and the reasons for them. All others keep their defaults, which include
//! verifying checksums on read. Files describe their own format, so a database that was written
//! with other options opens with these, and the reverse.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering},
};

use parking_lot::Mutex;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DBRecoveryMode, LogLevel, LruCacheOptions, Options, WriteBufferManager,
};

use super::{
    sizes::{LOG_BUFFERS, Sizes},
    waiting::SpaceWaiter,
};
use crate::storage::Family;

pub(super) const LOG_ENTRIES: &str = "entries";
pub(super) const LOG_MARKS: &str = "marks";

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// The format of table files. RocksDB's default rises with its releases, and an older Holdfast
/// could not open newer tables after a rollback. A change needs a feature level.
const TABLE_FORMAT_VERSION: i32 = 7;

/// The smallest log entry that goes to a blob file. Only the ticks of an idle shard are smaller.
const LOG_BLOB_BYTES_MIN: u64 = 96;
/// The smallest value that goes to a blob file: one that would fill a block by itself.
const VALUE_BLOB_BYTES_MIN: u64 = 4096;
/// A lookup that misses the cache reads one partition of an index or filter.
const PARTITION_BYTES: usize = 2 * KIB;

/// The resources that a node's databases share, which bounds memory for any number of shards.
pub(super) struct SharedResources {
    cache: Cache,
    sizes: Sizes,
    shards: AtomicU32,
    /// Only counts: the sizes of the log's families limit its buffers.
    log_buffers: WriteBufferManager,
    /// The buffers of the newest database in each shard's directory.
    state_buffers: Mutex<HashMap<PathBuf, WriteBufferManager>>,
    pub(super) waiting: SpaceWaiter,
}

impl SharedResources {
    pub(super) fn new(block_cache_bytes: usize, sizes: Sizes) -> Self {
        let mut cache = LruCacheOptions::default();
        cache.set_capacity(block_cache_bytes);
        // A block that is larger than its shard cannot stay. Few threads read from disk.
        cache.set_num_shard_bits(if block_cache_bytes < 128 * MIB { 2 } else { 4 });
        let log_bytes = in_memory(8 * sizes.log_buffer());
        Self {
            cache: Cache::new_lru_cache_opts(&cache),
            sizes,
            shards: AtomicU32::new(1),
            log_buffers: WriteBufferManager::new_write_buffer_manager(log_bytes, false),
            state_buffers: Mutex::default(),
            waiting: SpaceWaiter::default(),
        }
    }

    pub(super) fn set_shards(&self, shards: u32) {
        self.shards.store(shards, Ordering::Relaxed);
    }

    pub(super) fn sizes(&self) -> Sizes {
        self.sizes.with_shards(self.shards.load(Ordering::Relaxed))
    }

    pub(super) fn block_cache_bytes(&self) -> usize {
        self.cache.get_usage()
    }

    pub(super) fn write_buffer_bytes(&self) -> usize {
        let states = self.state_buffers.lock();
        let all = states.values().chain([&self.log_buffers]);
        all.map(WriteBufferManager::get_usage).sum()
    }

    pub(super) fn log(&self) -> Result<Options, rocksdb::Error> {
        let mut options = self.database("")?;
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_write_buffer_manager(&self.log_buffers);
        // A crash tears only the end of the last WAL; damage elsewhere must stop the node rather
        // than shorten the log. This mode treats any damage in the last 32 KiB as torn, so `wal.rs`
        // checks first.
        options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        // Verifies that closed WALs exist and have their recorded length.
        options.set_track_and_verify_wals_in_manifest(true);
        // A recycled WAL ends in old records, which this recovery mode mistakes for damage or,
        // worse, for current records.
        options.set_recycle_log_file_num(0);
        // Marks change often but never fill their buffer, so without a limit they would pin every
        // WAL.
        options.set_max_total_wal_size(2 * self.sizes.log_buffer());
        options.set_max_open_files(256);
        // One flush and two compactions, on the threads that `threads.rs` provides.
        options.set_max_background_jobs(3);
        Ok(options)
    }

    pub(super) fn log_families(&self) -> Vec<ColumnFamilyDescriptor> {
        let buffer = in_memory(self.sizes.log_buffer());
        let family = |buffer| {
            let mut options = self.family(Filter::None, buffer);
            options.set_max_write_buffer_number(LOG_BUFFERS);
            // These tables are tiny, and the sync thread must not wait for a compaction.
            options.set_level_zero_slowdown_writes_trigger(200);
            options.set_level_zero_stop_writes_trigger(400);
            options
        };
        let mut entries = family(buffer);
        entries.set_compression_type(DBCompressionType::None);
        // Compactions then move only keys, and a file goes as a whole once its entries are purged.
        entries.set_enable_blob_files(true);
        entries.set_min_blob_size(LOG_BLOB_BYTES_MIN);
        entries.set_blob_file_size(self.sizes.log_buffer());
        vec![
            self.unused_family(),
            ColumnFamilyDescriptor::new(LOG_ENTRIES, entries),
            ColumnFamilyDescriptor::new(LOG_MARKS, family(buffer / 16)),
        ]
    }

    /// Returns the options of a new database for the shard whose directory is `root`.
    pub(super) fn state(&self, root: &Path, create: bool) -> Result<Options, rocksdb::Error> {
        // A flush on close would make a clean restart resume from a different point than a crash.
        // Without it, both load the last flush and replay the log.
        let mut options = self.database("avoid_flush_during_shutdown=true")?;
        options.create_if_missing(create);
        options.create_missing_column_families(create);
        // `applied` and its effects are in different families and must be durable together.
        options.set_atomic_flush(true);
        let sizes = self.sizes();
        // The manager only starts flushes. Its own stall would last as long as any iterator holds a
        // flushed buffer; the limit of two buffers per family stalls only until a flush ends.
        let buffers =
            WriteBufferManager::new_write_buffer_manager(in_memory(sizes.state_buffer()), false);
        options.set_write_buffer_manager(&buffers);
        self.state_buffers.lock().insert(root.to_owned(), buffers);
        options.set_max_open_files(sizes.open_files_per_state());
        // Collecting blobs is one compaction that can take minutes. Without a second one, level 0
        // would fill up meanwhile and stop writes.
        options.set_max_background_jobs(3);
        options.set_writable_file_max_buffer_size(256 << 10);
        Ok(options)
    }

    pub(super) fn state_families(&self) -> Vec<ColumnFamilyDescriptor> {
        Family::ALL
            .iter()
            .map(|family| ColumnFamilyDescriptor::new(family.name(), self.state_family(*family)))
            .chain([self.unused_family()])
            .collect()
    }

    fn state_family(&self, family: Family) -> Options {
        // Bloom filters suit point lookups of often absent keys. The other families are scanned or
        // small.
        let filter = match family {
            Family::Entry | Family::Value | Family::Tombstone | Family::Client => Filter::Bloom,
            Family::Due | Family::Barrier | Family::Lease | Family::System => Filter::None,
        };
        let sizes = self.sizes();
        let buffer = in_memory(sizes.state_buffer()).min(32 * MIB);
        let mut options = self.family(filter, buffer);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_target_file_size_base(sizes.state_file());
        options.set_max_bytes_for_level_base(sizes.base_level());
        options.set_max_compaction_bytes(sizes.compaction());
        // Refreshes rewrite records across the key space, so each level 0 compaction rewrites the
        // whole next level. Doubling the trigger makes that rarer; filters spare reads the extra
        // files.
        if family == Family::Entry {
            options.set_level_zero_file_num_compaction_trigger(8);
        }
        if family == Family::Value {
            // A value is read only after its entry was found, so the last level needs no filter.
            options.set_optimize_filters_for_hits(true);
            // Garbage collection stays off: it would copy old values in every compaction, whether
            // or not there is garbage. `compaction.rs` turns it on when there is.
            options.set_enable_blob_files(true);
            options.set_min_blob_size(VALUE_BLOB_BYTES_MIN);
            options.set_blob_file_size(sizes.state_file());
            options.set_blob_compression_type(DBCompressionType::Lz4);
        }
        options
    }

    /// Returns the options of all databases, and `more` of those that the binding has no setter for.
    fn database(&self, more: &str) -> Result<Options, rocksdb::Error> {
        // Preallocated blocks count toward the quota, and come to megabytes for each database.
        let named = format!("allow_fallocate=false;{more}");
        let mut options = Options::default().get_options_from_string(named)?;
        let sizes = self.sizes();
        options.set_paranoid_checks(true);
        options.set_max_manifest_file_size(in_memory(sizes.manifest()));
        options.set_max_file_opening_threads(1);
        // With more shards, some would overflow and close files long before the limit.
        options.set_table_cache_num_shard_bits(2);
        options.set_compaction_readahead_size(512 * KIB);
        // RocksDB's own LOG: kept small, without its periodic statistics.
        options.set_log_level(LogLevel::Warn);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(in_memory(sizes.info_log()));
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        Ok(options)
    }

    /// Its buffer is small because, after a full disk, RocksDB resumes only when there is space for
    /// the largest buffer.
    fn unused_family(&self) -> ColumnFamilyDescriptor {
        let options = self.family(Filter::None, 64 * KIB);
        ColumnFamilyDescriptor::new(rocksdb::DEFAULT_COLUMN_FAMILY_NAME, options)
    }

    fn family(&self, filter: Filter, buffer_bytes: usize) -> Options {
        let mut table = BlockBasedOptions::default();
        table.set_format_version(TABLE_FORMAT_VERSION);
        table.set_block_cache(&self.cache);
        // Indexes and filters grow with the data: in the cache they are part of the budget. Only
        // the lists of their partitions are pinned.
        table.set_cache_index_and_filter_blocks(true);
        table.set_cache_index_and_filter_blocks_with_high_priority(true);
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_metadata_block_size(PARTITION_BYTES);
        table.set_pin_top_level_index_and_filter(true);
        if let Filter::Bloom = filter {
            table.set_bloom_filter(10.0, false);
            table.set_partition_filters(true);
        }
        let mut options = Options::default();
        options.set_block_based_table_factory(&table);
        options.set_write_buffer_size(buffer_bytes);
        // A family takes a whole block for its first records, and a state has eight families.
        options.set_arena_block_size((buffer_bytes / 64).clamp(4 * KIB, 256 * KIB));
        options
    }
}

/// Returns the options for reading a few records of a checkpoint. By default, RocksDB would open
/// every table and hold its index.
pub(super) fn checkpoint() -> (Options, Vec<ColumnFamilyDescriptor>) {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(MIB));
    table.set_cache_index_and_filter_blocks(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_max_open_files(32);
    options.set_max_file_opening_threads(1);
    let families =
        Family::ALL.map(|family| ColumnFamilyDescriptor::new(family.name(), options.clone()));
    (options, families.into())
}

fn in_memory(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[derive(Clone, Copy)]
enum Filter {
    None,
    Bloom,
}
