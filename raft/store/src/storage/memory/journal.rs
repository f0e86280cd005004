//! Crashes of the memory engine, for the simulation. The log records its batches, so that a restart
//! can replay all synced ones and any prefix of the others.

use std::sync::Arc;

use parking_lot::RwLock;

use super::{LogBatch, LogStore as _, MemoryDisk, StateSlot};

#[derive(Default)]
pub(super) struct Journal {
    batches: Vec<LogBatch>,
    synced: usize,
}

impl Journal {
    pub(super) fn record(&mut self, batch: &LogBatch, sync: bool) {
        if !batch.is_empty() {
            self.batches.push(batch.clone());
        }
        if sync {
            self.synced = self.batches.len();
        }
    }
}

impl MemoryDisk {
    /// Returns the size of the flushed states.
    pub(in crate::storage) fn state_bytes(&self) -> u64 {
        let states = self.states.lock();
        states
            .values()
            .map(|slot| slot.flushed.read().size_bytes)
            .sum()
    }

    /// Copies what survives a crash: the flushed states, and the log without its last batches.
    /// `lose` gets the number of unsynced batches and returns how many of them are lost.
    pub(in crate::storage) fn after_crash(&self, lose: impl FnOnce(usize) -> usize) -> Self {
        let disk = Self::default();
        let journal = self.log.lock().journal.clone();
        let Journal { batches, synced } = &*journal.lock();
        let kept = batches.len() - lose(batches.len() - synced);
        let replayed = disk.open_log().and_then(|log| {
            let mut batches = batches[..kept].iter();
            batches.try_for_each(|batch| log.write(batch.clone(), true))
        });
        replayed.expect("a new memory log accepts writes");
        for (&shard, slot) in self.states.lock().iter() {
            let copy = StateSlot {
                flushed: Arc::new(RwLock::new(slot.flushed.read().clone())),
                ..StateSlot::default()
            };
            disk.states.lock().insert(shard, copy);
        }
        disk
    }
}
