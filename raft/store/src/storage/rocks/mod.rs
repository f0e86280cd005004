//! The RocksDB engine, and the only module that uses RocksDB. One database holds all shards' logs,
//! and each shard's state has its own. They share a block cache and a write buffer budget.

mod compaction;
mod damage;
mod generations;
mod log;
mod settings;
mod sizes;
mod state;
mod synced;
#[cfg(test)]
mod tests;
mod threads;
mod waiting;
mod wal;

use std::{
    collections::HashMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use holdfast_proto::ShardId;
use parking_lot::Mutex;

use super::{StateBatch, StateStore as _, budget::MemoryBudget, durable, space};
use generations::Generations;
use log::RocksLog;
use settings::SharedResources;
use sizes::Sizes;
use state::RocksState;

pub(super) use state::read_checkpoint;

/// Identifies this engine in snapshot headers. An older RocksDB may not read a newer one's files.
pub(super) const VERSION: &str = "rocksdb 11.8.1";

/// The databases below one data directory.
pub(super) struct RocksDisk {
    data_dir: PathBuf,
    shared: SharedResources,
    threads: threads::BackgroundThreads,
    states: Mutex<HashMap<ShardId, Arc<LatestState>>>,
    /// The replaced states that readers may still hold. Each removes its directory when it is dropped.
    retired: Mutex<Vec<(ShardId, Weak<RocksState>)>>,
}

/// The latest handle of one shard. The lock serializes the shard's opens and installs.
type LatestState = Mutex<Weak<RocksState>>;

impl RocksDisk {
    pub(super) fn new(data_dir: &Path, budget: MemoryBudget, disk_quota: u64) -> io::Result<Self> {
        durable::create_directory(data_dir)?;
        let sizes = Sizes::new(
            budget.write_buffers,
            disk_quota,
            space::total_bytes(data_dir)?,
        );
        Ok(Self {
            data_dir: data_dir.to_owned(),
            shared: SharedResources::new(budget.block_cache, sizes),
            threads: threads::BackgroundThreads::claim()?,
            states: Mutex::default(),
            retired: Mutex::default(),
        })
    }

    /// Sets the number of states that divide the budgets. It applies to those opened afterwards.
    pub(super) fn set_shards(&self, shards: u32) {
        self.shared.set_shards(shards);
        self.threads.set_shards(shards);
    }

    /// Returns the bytes in the block cache.
    pub(super) fn block_cache_bytes(&self) -> usize {
        self.shared.block_cache_bytes()
    }

    /// Returns the bytes in the write buffers of the log and all states.
    pub(super) fn write_buffer_bytes(&self) -> usize {
        self.shared.write_buffer_bytes()
    }

    pub(super) fn open_log(&self) -> io::Result<Arc<RocksLog>> {
        let directory = self.data_dir.join("log");
        durable::create_directory(&directory)?;
        self.shared.waiting.resume();
        Ok(Arc::new(RocksLog::open(&directory, &self.shared)?))
    }

    pub(super) fn open_state(&self, shard: ShardId) -> io::Result<Arc<RocksState>> {
        let latest = self.latest_state(shard);
        let mut latest = latest.lock();
        if latest.strong_count() > 0 {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                format!("the state of shard {shard} is already open"),
            ));
        }
        let (generations, current) = Generations::open(self.root(shard))?;
        let create = current == Generations::FIRST;
        let state = Arc::new(RocksState::open(
            &generations,
            current,
            create,
            &self.shared,
        )?);
        *latest = Arc::downgrade(&state);
        Ok(state)
    }

    pub(super) fn has_open_database(&self) -> bool {
        self.shared.waiting.is_shared()
    }

    pub(super) fn stop_waiting(&self) {
        self.shared.waiting.stop();
    }

    pub(super) fn has_state(&self, shard: ShardId) -> io::Result<bool> {
        durable::exists(&self.root(shard))
    }

    pub(super) fn install_state(
        &self,
        shard: ShardId,
        from_dir: &Path,
    ) -> io::Result<Arc<RocksState>> {
        let latest = self.latest_state(shard);
        let mut latest = latest.lock();
        let installed = self.install(shard, from_dir, latest.upgrade());
        match &installed {
            Ok(state) => *latest = Arc::downgrade(state),
            Err(_) => durable::remove_directory(from_dir)?,
        }
        installed
    }

    fn install(
        &self,
        shard: ShardId,
        from_dir: &Path,
        old: Option<Arc<RocksState>>,
    ) -> io::Result<Arc<RocksState>> {
        let generations = Generations::at(self.root(shard))?;
        let current = generations.current()?;
        let next = generations.adopt(from_dir, current)?;
        let state = match RocksState::open(&generations, next, false, &self.shared) {
            Ok(state) => state,
            Err(error) => {
                // It was never current. If removing it fails too, the next open discards it.
                let _ = generations.discard(next);
                return Err(error);
            }
        };
        holdfast_runtime::failpoint!("install.opened");
        // On an error, keep both generations: the pointer on disk may name either, and both are
        // complete.
        generations.point_to(next)?;
        holdfast_runtime::failpoint!("install.switched");
        match old {
            Some(old) => self.retire(shard, &old),
            None => current.map_or(Ok(()), |current| generations.discard(current))?,
        }
        Ok(Arc::new(state))
    }

    pub(super) fn reset_state(
        &self,
        shard: ShardId,
        records: StateBatch,
    ) -> io::Result<Arc<RocksState>> {
        let latest = self.latest_state(shard);
        let mut latest = latest.lock();
        let generations = Generations::at(self.root(shard))?;
        let next = generations.vacate_next(generations.current()?)?;
        // After an error, the next open or install removes the unfinished generation.
        let state = Arc::new(RocksState::open(&generations, next, true, &self.shared)?);
        state.write(records)?;
        state.flush()?;
        holdfast_runtime::failpoint!("discard.prepared");
        generations.point_to(next)?;
        holdfast_runtime::failpoint!("discard.switched");
        if let Some(old) = latest.upgrade() {
            self.retire(shard, &old);
        }
        *latest = Arc::downgrade(&state);
        Ok(state)
    }

    pub(super) fn remove_state(&self, shard: ShardId) -> io::Result<()> {
        let latest = self.latest_state(shard);
        let latest = latest.lock();
        let is_held = |(of, old): &(ShardId, Weak<_>)| *of == shard && old.strong_count() > 0;
        if latest.strong_count() > 0 || self.retired.lock().iter().any(is_held) {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                format!("the state of shard {shard} is still open"),
            ));
        }
        if !self.has_state(shard)? {
            return Ok(());
        }
        durable::remove_directory(&self.root(shard))
    }

    fn retire(&self, shard: ShardId, old: &Arc<RocksState>) {
        old.retire();
        let mut retired = self.retired.lock();
        retired.retain(|(_, state)| state.strong_count() > 0);
        retired.push((shard, Arc::downgrade(old)));
    }

    fn latest_state(&self, shard: ShardId) -> Arc<LatestState> {
        self.states.lock().entry(shard).or_default().clone()
    }

    pub(super) fn root(&self, shard: ShardId) -> PathBuf {
        self.data_dir.join("state").join(shard.to_string())
    }
}

fn io_error(error: rocksdb::Error) -> io::Error {
    let kind = match error.kind() {
        rocksdb::ErrorKind::Corruption => io::ErrorKind::InvalidData,
        rocksdb::ErrorKind::Busy => io::ErrorKind::ResourceBusy,
        _ if waiting::is_no_space(&error) => io::ErrorKind::StorageFull,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error.into_string())
}
