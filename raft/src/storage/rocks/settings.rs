//! RocksDB options and the reasons for them. All others keep their defaults, which include
//! verifying checksums on read.

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode, LogLevel,
    Options, WriteBufferManager,
};

use super::waiting::SpaceWaiter;
use crate::storage::{Family, budget::Budget};

pub(super) const LOG_ENTRIES: &str = "entries";
pub(super) const LOG_MARKS: &str = "marks";

const MIB: usize = 1 << 20;

/// A write buffer is at most 1/1024 of the file system, so that the buffers fit in the space
/// reserved for flushing them (`space.rs`).
const BUFFER_SHARE: u64 = 1024;
const BUFFER_PARTS: usize = 16;

/// The resources that a node's databases share, which bounds memory for any number of shards.
pub(super) struct SharedResources {
    cache: Cache,
    write_buffers: WriteBufferManager,
    pub(super) waiting: SpaceWaiter,
    /// A sixteenth of a full write buffer: a MiB on all but small disks.
    part: usize,
}

impl SharedResources {
    pub(super) fn new(budget: Budget, disk_bytes: u64) -> Self {
        let part = usize::try_from(disk_bytes / BUFFER_SHARE).unwrap_or(usize::MAX) / BUFFER_PARTS;
        let part = part.clamp(MIB / BUFFER_PARTS, MIB);
        Self {
            waiting: SpaceWaiter::default(),
            part,
            cache: Cache::new_lru_cache(budget.block_cache_bytes),
            // At the limit a database flushes rather than stalling writers, because the sync thread
            // is one of them.
            write_buffers: WriteBufferManager::new_write_buffer_manager(
                budget.write_buffer_bytes.min(256 * part),
                false,
            ),
        }
    }

    pub(super) fn log(&self) -> Options {
        let mut options = self.database(Options::default());
        options.create_if_missing(true);
        options.create_missing_column_families(true);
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
        options.set_max_total_wal_size(128 * self.part as u64);
        options.set_max_open_files(256);
        options
    }

    pub(super) fn log_families(&self) -> Vec<ColumnFamilyDescriptor> {
        let mut entries = self.family(Filter::None);
        entries.set_compression_type(DBCompressionType::None);
        // Most entries are purged before their buffer is full and so are never written a second
        // time.
        entries.set_write_buffer_size(64 * self.part);
        entries.set_max_write_buffer_number(4);
        let mut marks = self.family(Filter::None);
        marks.set_write_buffer_size(self.part);
        vec![
            ColumnFamilyDescriptor::new(
                rocksdb::DEFAULT_COLUMN_FAMILY_NAME,
                self.family(Filter::None),
            ),
            ColumnFamilyDescriptor::new(LOG_ENTRIES, entries),
            ColumnFamilyDescriptor::new(LOG_MARKS, marks),
        ]
    }

    pub(super) fn state(&self, create: bool) -> Result<Options, rocksdb::Error> {
        // A flush on close would make a clean restart resume from a different point than a crash.
        // Without it, both load the last flush and replay the log. The binding has no setter for
        // this option.
        let options =
            Options::default().get_options_from_string("avoid_flush_during_shutdown=true")?;
        let mut options = self.database(options);
        options.create_if_missing(create);
        options.create_missing_column_families(create);
        // `applied` and its effects are in different families and must be durable together.
        options.set_atomic_flush(true);
        options.set_max_open_files(512);
        Ok(options)
    }

    pub(super) fn state_families(&self) -> Vec<ColumnFamilyDescriptor> {
        let unused = ColumnFamilyDescriptor::new(
            rocksdb::DEFAULT_COLUMN_FAMILY_NAME,
            self.family(Filter::None),
        );
        Family::ALL
            .iter()
            .map(|family| ColumnFamilyDescriptor::new(family.name(), self.state_family(*family)))
            .chain([unused])
            .collect()
    }

    fn state_family(&self, family: Family) -> Options {
        // Bloom filters suit point lookups of often absent keys. The other families are scanned or
        // small.
        let filter = match family {
            Family::Entry | Family::Value | Family::Tombstone | Family::Client => Filter::Bloom,
            Family::Due | Family::Barrier | Family::Lease | Family::System => Filter::None,
        };
        let mut options = self.family(filter);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_write_buffer_size(if family == Family::Value {
            32 * self.part
        } else {
            16 * self.part
        });
        // Refreshes rewrite records across the key space, so each level 0 compaction rewrites the
        // whole next level. Doubling the trigger makes that rarer; filters spare reads the extra
        // files.
        if family == Family::Entry {
            options.set_level_zero_file_num_compaction_trigger(8);
        }
        options
    }

    fn database(&self, mut options: Options) -> Options {
        options.set_paranoid_checks(true);
        options.set_write_buffer_manager(&self.write_buffers);
        options.set_max_background_jobs(2);
        // RocksDB's own LOG: kept small, without its periodic statistics.
        options.set_log_level(LogLevel::Warn);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(MIB);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options
    }

    fn family(&self, filter: Filter) -> Options {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        // Indexes and filters grow with the data: in the cache they are part of the budget.
        table.set_cache_index_and_filter_blocks(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        if let Filter::Bloom = filter {
            table.set_bloom_filter(10.0, false);
        }
        let mut options = Options::default();
        options.set_block_based_table_factory(&table);
        // Set this for unused families too: after a full disk, RocksDB resumes only when there is
        // space for the largest buffer.
        options.set_write_buffer_size(self.part);
        options
    }
}

#[derive(Clone, Copy)]
enum Filter {
    None,
    Bloom,
}
