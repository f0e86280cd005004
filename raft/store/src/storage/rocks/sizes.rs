//! Derives the sizes of RocksDB's buffers and files from the memory budget, the disk and the shard
//! count.
//!
//! Each database has a fixed part of the write buffer budget, and its writer waits while that part
//! is being flushed. A limit that databases share could be filled by idle ones, which never flush.

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// How many full buffers of log entries may wait for a flush.
pub(super) const LOG_BUFFERS: i32 = 3;

/// A node's limits, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sizes {
    /// The write buffers of all databases.
    write_buffers: u64,
    /// The quota or the file system, whichever is smaller.
    disk: u64,
    shards: u64,
}

impl Sizes {
    pub(super) fn new(write_buffers: usize, quota: u64, file_system: u64) -> Self {
        // The buffers must fit into the space that is reserved for flushing them (`space.rs`).
        let reserved = (file_system / 64).max(8 * MIB);
        Self {
            write_buffers: (write_buffers as u64).min(quota / 4).min(reserved),
            disk: quota.min(file_system),
            shards: 1,
        }
    }

    pub(super) fn with_shards(self, shards: u32) -> Self {
        let shards = shards.max(1).into();
        Self { shards, ..self }
    }

    /// One of the [`LOG_BUFFERS`]. The WAL holds as much, and counts toward the log's share of the
    /// disk.
    pub(super) fn log_buffer(self) -> u64 {
        let on_disk = (self.disk / 64).max(MIB);
        (self.write_buffers / 8).min(on_disk).max(256 * KIB)
    }

    /// The size at which a state flushes all its families. Half as much again can be written while
    /// it does, so the states take five eighths of the budget at most.
    pub(super) fn state_buffer(self) -> u64 {
        (self.write_buffers / 12 * 5 / self.shards).max(256 * KIB)
    }

    pub(super) fn state_file(self) -> u64 {
        (self.disk / 128 / self.shards).clamp(256 * KIB, 64 * MIB)
    }

    /// The level that flushes are merged into, which each such merge rewrites.
    pub(super) fn base_level(self) -> u64 {
        (8 * self.state_buffer())
            .min(self.disk / 16)
            .clamp(MIB, 256 * MIB)
    }

    /// The input of one compaction, whose output needs as much space until it ends.
    pub(super) fn compaction(self) -> u64 {
        (self.disk / 16).clamp(MIB, 1024 * MIB)
    }

    /// The live values that one round of blob garbage collection copies.
    pub(super) fn relocation(self) -> u64 {
        self.disk / 10
    }

    pub(super) fn manifest(self) -> u64 {
        (self.disk / 4096 / self.shards).clamp(32 * KIB, 4 * MIB)
    }

    /// RocksDB's own LOG. Each file starts with about 100 KiB of options.
    pub(super) fn info_log(self) -> u64 {
        (self.disk / 1024 / self.shards).clamp(256 * KIB, MIB)
    }

    pub(super) fn open_files_per_state(self) -> i32 {
        i32::try_from(8192 / self.shards).map_or(512, |files| files.clamp(64, 512))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_of_all_databases_fit_into_the_budget() {
        for budget in [24 << 20, 256 << 20] {
            for shards in [1, 4, 32] {
                let sizes = Sizes::new(budget, u64::MAX, 1 << 40).with_shards(shards);
                let states = sizes.state_buffer() * 3 / 2 * u64::from(shards);
                assert!(
                    3 * sizes.log_buffer() + states <= budget as u64,
                    "{sizes:?}"
                );
            }
        }
    }

    #[test]
    fn files_are_small_parts_of_any_quota() {
        for quota in [16 * MIB, 1 << 30, 1 << 40] {
            let sizes = Sizes::new(256 << 20, quota, 1 << 42);
            assert!(sizes.log_buffer() <= quota / 32, "{sizes:?}");
            assert!(sizes.state_file() <= quota / 64, "{sizes:?}");
            assert!(sizes.compaction() <= quota / 16, "{sizes:?}");
        }
    }
}
