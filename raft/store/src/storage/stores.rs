//! Opens a node's log and state stores with the configured engine.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use holdfast_proto::ShardId;

#[cfg(feature = "rocksdb")]
use super::rocks::{self, RocksDisk};
use super::{
    Family, LogStore, StateBatch, StateStore,
    budget::{Budget, MemoryBudget},
    memory::{self, MemoryDisk},
    write_behind::{WriteBehind, WriteBehindBudget},
};

/// A storage engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    /// Durable. Only in builds with the cargo feature `rocksdb`.
    Rocksdb,
    /// Nothing survives the process.
    Memory,
}

impl Engine {
    /// The default engine: RocksDB if this build includes it.
    pub const DEFAULT: Self = if cfg!(feature = "rocksdb") {
        Self::Rocksdb
    } else {
        Self::Memory
    };
}

/// All stores of one node; clones share them. A store can be open only once at a time, so drop
/// every handle before reopening it.
#[derive(Clone)]
pub struct Stores {
    disk: Disk,
    budget: MemoryBudget,
    disk_quota: u64,
    write_behind: Arc<WriteBehindBudget>,
    /// Makes memory stores report as durable, for tests that keep them across a simulated restart.
    lasting: bool,
}

#[derive(Clone)]
enum Disk {
    Memory(Arc<MemoryDisk>),
    #[cfg(feature = "rocksdb")]
    Rocks(Arc<RocksDisk>),
}

impl Stores {
    /// Uses `data_dir/log` and `data_dir/state`, creating them as needed; the memory engine touches
    /// neither. The caller must ensure that no other process uses `data_dir`.
    pub fn open(engine: Engine, data_dir: &Path, budget: Budget) -> io::Result<Self> {
        Self::open_within(engine, data_dir, budget.into(), u64::MAX)
    }

    /// Like [`open`](Self::open), with all of a node's memory budgets and its disk quota in bytes.
    pub fn open_within(
        engine: Engine,
        data_dir: &Path,
        budget: MemoryBudget,
        disk_quota: u64,
    ) -> io::Result<Self> {
        match engine {
            Engine::Memory => {
                let disk = Arc::new(MemoryDisk::volatile());
                Ok(Self::new(Disk::Memory(disk), budget, disk_quota))
            }
            #[cfg(feature = "rocksdb")]
            Engine::Rocksdb => {
                let disk = Arc::new(RocksDisk::new(data_dir, budget, disk_quota)?);
                Ok(Self::new(Disk::Rocks(disk), budget, disk_quota))
            }
            #[cfg(not(feature = "rocksdb"))]
            Engine::Rocksdb => {
                let _ = data_dir;
                Err(io::Error::new(
                    io::ErrorKind::Unsupported,
                    "this build does not include the `rocksdb` engine; rebuild with the `rocksdb` cargo feature",
                ))
            }
        }
    }

    /// Creates empty in-memory stores, whose data lives as long as this value or a clone of it.
    pub fn memory() -> Self {
        let disk = Disk::Memory(Arc::default());
        Self::new(disk, MemoryBudget::default(), u64::MAX)
    }

    fn new(disk: Disk, budget: MemoryBudget, disk_quota: u64) -> Self {
        Self {
            disk,
            budget,
            disk_quota,
            write_behind: Arc::new(WriteBehindBudget::new(budget.write_behind)),
            lasting: false,
        }
    }

    /// Like `memory`, for a test that keeps the stores across a simulated restart.
    pub fn lasting() -> Self {
        Self {
            lasting: true,
            ..Self::memory()
        }
    }

    /// Returns durable memory stores with what survives a crash of these. `lose` gets the number of
    /// unsynced log writes, and returns how many of the last ones are lost.
    #[cfg(holdfast_sim)]
    pub fn after_crash(
        &self,
        budget: MemoryBudget,
        disk_quota: u64,
        lose: impl FnOnce(usize) -> usize,
    ) -> Self {
        let disk = match &self.disk {
            Disk::Memory(disk) => Disk::Memory(Arc::new(disk.after_crash(lose))),
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(_) => self.disk.clone(),
        };
        Self {
            lasting: true,
            ..Self::new(disk, budget, disk_quota)
        }
    }

    /// Returns the bytes that the states take on a simulated disk.
    #[cfg(holdfast_sim)]
    pub fn state_bytes(&self) -> u64 {
        match &self.disk {
            Disk::Memory(disk) => disk.state_bytes(),
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(_) => unreachable!("the simulation uses the memory engine"),
        }
    }

    /// Returns the node's memory budgets.
    pub fn memory_budget(&self) -> MemoryBudget {
        self.budget
    }

    /// Returns the node's disk quota in bytes, or `u64::MAX` if it has none.
    pub fn disk_quota(&self) -> u64 {
        self.disk_quota
    }

    /// Sets the number of states that divide the engine's budgets. Call it before opening them.
    pub fn set_shards(&self, shards: u32) {
        match &self.disk {
            Disk::Memory(_) => _ = shards,
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => disk.set_shards(shards),
        }
    }

    /// Returns the bytes in the block cache.
    pub fn block_cache_bytes(&self) -> usize {
        match &self.disk {
            Disk::Memory(_) => 0,
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => disk.block_cache_bytes(),
        }
    }

    /// Returns the bytes in the engine's write buffers.
    pub fn write_buffer_bytes(&self) -> usize {
        match &self.disk {
            Disk::Memory(_) => 0,
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => disk.write_buffer_bytes(),
        }
    }

    /// Returns the size of the records that have not been passed to the engine yet.
    pub fn write_behind_bytes(&self) -> usize {
        self.write_behind.used_bytes()
    }

    /// Returns whether a database on disk is open or still closing, and so holds its lock.
    pub fn has_open_database(&self) -> bool {
        match &self.disk {
            Disk::Memory(_) => false,
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => disk.has_open_database(),
        }
    }

    pub fn open_log(&self) -> io::Result<Arc<dyn LogStore>> {
        match &self.disk {
            Disk::Memory(disk) => Ok(disk.open_log()?),
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => Ok(disk.open_log()?),
        }
    }

    /// Opens a shard's state as of its last flush, or empty if it was never flushed.
    pub fn open_state(&self, shard: ShardId) -> io::Result<Arc<dyn StateStore>> {
        match &self.disk {
            Disk::Memory(disk) => disk.open_state(shard).map(|engine| self.buffered(engine)),
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => disk.open_state(shard).map(|engine| self.buffered(engine)),
        }
    }

    /// Makes writes fail rather than block on a full disk, for shutdown. Opening the log restores
    /// blocking.
    pub fn stop_waiting(&self) {
        match &self.disk {
            Disk::Memory(_) => {}
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => disk.stop_waiting(),
        }
    }

    /// Whether the shard's state was ever opened here.
    pub fn has_state(&self, shard: ShardId) -> io::Result<bool> {
        match &self.disk {
            Disk::Memory(disk) => Ok(disk.has_state(shard)),
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => disk.has_state(shard),
        }
    }

    /// Atomically replaces a shard's state with the complete, durable checkpoint in `from_dir`,
    /// which must be on the data directory's file system. `from_dir` is consumed even on an error,
    /// which leaves the old state in place. The old handle must not be written to afterwards; it
    /// continues to read the old state until it is dropped.
    pub fn install_state(
        &self,
        shard: ShardId,
        from_dir: &Path,
    ) -> io::Result<Arc<dyn StateStore>> {
        match &self.disk {
            Disk::Memory(disk) => disk
                .install_state(shard, from_dir)
                .map(|engine| self.buffered(engine)),
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => disk
                .install_state(shard, from_dir)
                .map(|engine| self.buffered(engine)),
        }
    }

    /// Like [`install_state`](Self::install_state), with a new state that holds only `records`.
    pub(crate) fn reset_state(
        &self,
        shard: ShardId,
        records: StateBatch,
    ) -> io::Result<Arc<dyn StateStore>> {
        match &self.disk {
            Disk::Memory(disk) => Ok(disk.reset_state(shard, records)?),
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => Ok(disk.reset_state(shard, records)?),
        }
    }

    /// Deletes a shard's state, if there is one. Fails with `ResourceBusy` while it is open. A crash
    /// may leave a part of it, so the caller must have recorded that it is to be deleted.
    pub fn remove_state(&self, shard: ShardId) -> io::Result<()> {
        match &self.disk {
            Disk::Memory(disk) => disk.remove_state(shard),
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => disk.remove_state(shard),
        }
    }

    /// Returns the directory with a shard's state, or `None` for the memory engine.
    pub fn state_dir(&self, shard: ShardId) -> Option<PathBuf> {
        match &self.disk {
            Disk::Memory(_) => {
                let _ = shard;
                None
            }
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(disk) => Some(disk.root(shard)),
        }
    }

    /// Reads one record from a checkpoint directory without changing it.
    pub fn read_checkpoint(
        &self,
        dir: &Path,
        family: Family,
        key: &[u8],
    ) -> io::Result<Option<Bytes>> {
        match &self.disk {
            Disk::Memory(_) => memory::read_checkpoint(dir, family, key),
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(_) => rocks::read_checkpoint(dir, family, key),
        }
    }

    /// Returns the engine and version for a snapshot's header, which determine who can read it.
    pub fn engine_version(&self) -> &'static str {
        match &self.disk {
            Disk::Memory(_) => memory::VERSION,
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(_) => rocks::VERSION,
        }
    }

    /// Returns whether synced and flushed data survives a restart of the process.
    pub fn is_durable(&self) -> bool {
        match &self.disk {
            Disk::Memory(_) => self.lasting,
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(_) => true,
        }
    }

    fn buffered<S: StateStore>(&self, engine: Arc<S>) -> Arc<dyn StateStore> {
        Arc::new(WriteBehind::new(engine, self.write_behind.clone()))
    }
}
