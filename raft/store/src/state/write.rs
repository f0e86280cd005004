//! Flushes, checkpoints, snapshot installation and publication of the applied position. Apply and
//! installation share one writer lock, which reads of entries and positions never take.

use std::{
    io,
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use holdfast_proto::{
    Revision,
    peer::{AppliedRecord, StateHash},
};
use parking_lot::MutexGuard;

use super::{
    Applied, Generation, State,
    apply::writer::{Writer, decoded},
    record,
};
use crate::storage::{Family, StateBatch, StateStore, invalid_data};

/// Hashes kept for comparison with peers that are ahead or behind.
const HASHES_KEPT: usize = 64;

/// Whether a snapshot advances a state, or replaces a diverged or discarded one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstallMode {
    /// The snapshot's revision must not be lower than the state's.
    Newer,
    /// The state's revision is unreliable; the snapshot's log index must not be lower.
    Repair,
}

impl State {
    /// Makes everything applied so far durable without the log. Returns the flushed index.
    pub fn flush(&self) -> io::Result<u64> {
        let index = self.applied().index;
        self.generation().store.flush()?;
        Ok(self
            .flushed_index
            .fetch_max(index, Ordering::AcqRel)
            .max(index))
    }

    /// Writes a copy of the state to `dir`, to send to a follower. The applied record in the copy
    /// gives its position.
    pub fn checkpoint(&self, dir: &Path) -> io::Result<()> {
        self.generation().store.checkpoint(dir)
    }

    /// Replaces the state with a complete checkpoint in `dir`.
    pub fn install(
        self: &Arc<Self>,
        dir: &Path,
        install: InstallMode,
    ) -> io::Result<Arc<AppliedRecord>> {
        let writer = self.writer.lock();
        self.check_not_dropped()?;
        let current = applied_of(&writer.published.applied);
        let incoming = self
            .stores
            .read_checkpoint(dir, Family::System, record::APPLIED)?;
        let incoming = applied_of(&decoded(incoming)?);
        let goes_back = match install {
            InstallMode::Newer => incoming.revision < current.revision,
            InstallMode::Repair => incoming.index < current.index,
        };
        if goes_back {
            return Err(invalid_data(
                "the snapshot is older than this replica's state",
            ));
        }
        let store = self.stores.install_state(self.shard, dir)?;
        self.switch_to(writer, store)
    }

    /// Durably moves a state that has never had an entry on to `revision`. No log entry does that, so
    /// every replica must either do it at the same index or install a snapshot.
    pub fn begin_at(self: &Arc<Self>, revision: Revision) -> io::Result<()> {
        let writer = self.writer.lock();
        let applied = AppliedRecord {
            revision,
            // The leases and `unchanged_since` comparisons of an earlier cluster must fail.
            unfenced_revision: revision,
            ..AppliedRecord::clone(&writer.published.applied)
        };
        let store = self.generation().store.clone();
        let mut batch = StateBatch::default();
        batch.put(Family::System, record::APPLIED, record::encode(&applied));
        store.write(batch)?;
        store.flush()?;
        self.switch_to(writer, store).map(drop)
    }

    /// Starts a new generation with a store whose contents are durable.
    fn switch_to(
        self: &Arc<Self>,
        mut writer: MutexGuard<'_, Writer>,
        store: Arc<dyn StateStore>,
    ) -> io::Result<Arc<AppliedRecord>> {
        *writer = Writer::load(store.as_ref())?;
        let record = writer.published.applied.clone();
        let memory_bytes_max = self.memory_bytes_max.load(Ordering::Relaxed);
        let generation = Generation::new(store, record.revision, memory_bytes_max)?;
        self.visible.store(record.revision, Ordering::Release);
        self.absent_fence
            .store(record.absent_fence_revision, Ordering::Release);
        let publication = self.txn_sequence.publish(record.revision);
        self.generation.store(Arc::new(generation));
        drop(publication);
        self.flushed_index
            .store(applied_of(&record).index, Ordering::Release);
        self.hashes.lock().clear();
        self.publish(&writer);
        self.feed.restart(record.revision);
        self.set_usable();
        drop(writer);
        self.load_memory();
        Ok(record)
    }

    /// Makes this state's hash diverge from its peers', as corruption or a bug would. For tests.
    pub fn spoil(&self, by: u64) {
        let mut writer = self.writer.lock();
        Arc::make_mut(&mut writer.published.applied).hash_sum ^= by;
        self.publish(&writer);
    }

    /// Returns the hash that `apply` maintains, and the one computed from the stored records.
    #[cfg(holdfast_sim)]
    pub fn maintained_and_stored_hash(&self) -> io::Result<(u64, u64)> {
        let stored = super::hash::HashSum::of(self.generation.load().store.as_ref())?;
        Ok((self.applied_record().hash_sum, stored.0))
    }

    /// Publishes the applied position. Called at the end of every change.
    pub(super) fn publish(&self, writer: &Writer) {
        self.published.store(Arc::new(writer.published.clone()));
        // In this order, so that whoever sees the position also sees its metadata.
        let applied = applied_of(&writer.published.applied);
        self.position.set(applied);
        self.applied.send_replace(applied);
    }

    pub(super) fn remember_hashes(&self, new: Vec<StateHash>) {
        let mut hashes = self.hashes.lock();
        hashes.extend(new);
        while hashes.len() > HASHES_KEPT {
            hashes.pop_front();
        }
    }
}

pub(super) fn applied_of(record: &AppliedRecord) -> Applied {
    Applied {
        index: record.last_applied.map_or(0, |log_id| log_id.index),
        revision: record.revision,
        log_time: record.log_time_ms,
        pace: record.pace.unwrap_or_default(),
    }
}
