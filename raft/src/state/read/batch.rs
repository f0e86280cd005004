//! Reads of many keys at once: staged lookups in memory, and disk reads ahead of their lookups.

use std::{
    cell::Cell,
    sync::{Arc, Weak},
};

use arc_swap::Guard;
use holdfast_proto::{Key, Revision};

use super::{InMemory, view::View};
use crate::state::{
    Generation, State,
    memory::{FillTicket, Lookup},
};

/// Looks up a batch of keys in one replica's memory. It does not follow the installation of a snapshot,
/// so create it after the batch's consistency check, and drop it before any wait.
pub struct MemoryReader {
    generation: Guard<Arc<Generation>>,
    hits: Cell<u64>,
}

/// One key's progress through the stages of the [`MemoryReader`] that returned it.
#[derive(Debug, Clone)]
pub struct MemoryProbe {
    hash: u64,
    raises_frequency: Cell<bool>,
}

/// The result of a disk read, which stays usable until its key may have changed.
pub struct Preloaded {
    key: Key,
    /// `None` if the key was skipped, and is left to its own lookup.
    read: Option<DiskRead>,
}

struct DiskRead {
    view: Option<View>,
    generation: Weak<Generation>,
    ticket: FillTicket,
    newest_barrier: Revision,
}

impl MemoryReader {
    /// Runs the first stage. The cache misses overlap if all keys pass a stage before any enters the next.
    #[inline]
    pub fn probe(&self, key: &[u8]) -> MemoryProbe {
        MemoryProbe {
            hash: self.generation.memory.prefetch_slot(key),
            raises_frequency: Cell::new(false),
        }
    }

    /// Runs the second stage, which is optional.
    #[inline]
    pub fn prefetch(&self, probe: &MemoryProbe) {
        self.generation.memory.prefetch_entry(probe.hash);
    }

    /// Looks up the probe's key without counting an access.
    pub fn peek(&self, probe: &MemoryProbe, key: &[u8]) -> InMemory {
        self.generation.in_memory(|| {
            let (lookup, is_below_cap) = self.generation.memory.peek_hashed(probe.hash, key);
            probe.raises_frequency.set(is_below_cap);
            lookup
        })
    }

    /// Counts an access to the entry that [`Self::peek`] found.
    #[inline]
    pub fn count_hit(&self, probe: &MemoryProbe, key: &[u8]) {
        self.hits.set(self.hits.get() + 1);
        if probe.raises_frequency.get() {
            self.generation.memory.raise_frequency(probe.hash, key);
        }
    }

    /// Returns a revision from which a key is absent. Call this after [`Self::peek`] has missed it.
    pub fn last_removal(&self, key: &[u8]) -> Revision {
        self.generation.removals.last(key)
    }
}

impl Drop for MemoryReader {
    fn drop(&mut self) {
        self.generation.memory.count_hits(self.hits.get());
    }
}

impl Preloaded {
    pub fn key(&self) -> &Key {
        &self.key
    }
}

impl State {
    pub(crate) fn memory_reader(&self) -> MemoryReader {
        MemoryReader {
            generation: self.generation.load(),
            hits: Cell::new(0),
        }
    }

    /// Returns whether a read of the key would need the disk.
    pub(crate) fn needs_disk(&self, key: &[u8]) -> bool {
        let memory = &self.generation.load().memory;
        !memory.has_all() && matches!(memory.peek(key), Lookup::Unknown(_))
    }

    /// Reads keys in order, for as long as their values fit into `bytes_max` together. Skips a key that
    /// would take over half of that, or cannot be read.
    pub(crate) fn preload(keys: Vec<(Arc<Self>, Key)>, bytes_max: usize) -> Vec<Preloaded> {
        let (mut loaded, mut left) = (Vec::with_capacity(keys.len()), bytes_max);
        for (state, key) in keys {
            let read = state.read_ahead(&key, left);
            match &read {
                Some(read) => {
                    left = left.saturating_sub(read.view.as_ref().map_or(0, View::value_len))
                }
                None if left < bytes_max / 2 => break,
                None => {}
            }
            loaded.push(Preloaded { key, read });
        }
        loaded
    }

    /// Like [`Self::get_in_memory`], but uses the earlier disk read if that is still current.
    pub(crate) fn get_preloaded(&self, Preloaded { key, read }: Preloaded) -> InMemory {
        let Some(read) = read else {
            return self.get_in_memory(&key);
        };
        let generation = self.generation.load();
        let is_current = std::ptr::eq(read.generation.as_ptr(), Arc::as_ptr(&generation))
            && generation.memory.is_unchanged(&key, read.ticket)
            && generation.barriers.newest() == read.newest_barrier;
        if is_current {
            read.view.map_or(InMemory::Absent, InMemory::Found)
        } else {
            // The disk read has counted the access.
            self.peek_in_memory(&key)
        }
    }

    fn read_ahead(&self, key: &Key, bytes_max: usize) -> Option<DiskRead> {
        let generation = self.generation.load_full();
        // Both must precede the read. A barrier that is still being published counts as a later one.
        let ticket = generation.memory.ticket(key);
        let newest_barrier = generation.barriers.newest().min(self.applied().revision);
        // A ticket does not cover an entry in the table, which apply replaces after it raises the counter.
        if !matches!(generation.memory.peek(key), Lookup::Unknown(_)) {
            return None;
        }
        Some(DiskRead {
            view: self.get_within(key, bytes_max).ok()??,
            generation: Arc::downgrade(&generation),
            ticket,
            newest_barrier,
        })
    }
}
