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
    memory::{FillTicket, Lookup, Memory, MemoryProbe, prefetch_range},
};

/// Looks up a batch of keys in one replica's memory. It does not follow the installation of a snapshot,
/// so create it after the batch's consistency check, and drop it before any wait.
pub struct MemoryReader {
    generation: Guard<Arc<Generation>>,
    hits: Cell<u64>,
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
    /// Begins the lookup of a key. The probe is valid only for this reader.
    #[inline]
    pub fn probe(&self, key: &[u8]) -> MemoryProbe {
        self.generation.memory.probe(key)
    }

    /// Loads the entries of a batch of probes into the CPU's cache, with overlapping cache misses.
    #[inline]
    pub fn prefetch<'a>(probes: impl Iterator<Item = (&'a Self, &'a MemoryProbe)> + Clone) {
        Memory::prefetch_probed(probes.map(|(reader, probe)| (&reader.generation.memory, probe)));
    }

    /// Loads the caller's own data for a key into the CPU's cache. The address need not be valid.
    #[inline]
    pub fn prefetch_bytes(address: usize, length: usize) {
        prefetch_range(address, length);
    }

    /// Looks up the probe's key without counting an access.
    #[inline]
    pub fn peek(&self, probe: &MemoryProbe, key: &[u8]) -> InMemory {
        let generation = &**self.generation;
        generation.in_memory(|| generation.memory.peek_probed(probe, key))
    }

    /// Counts an access to the entry that [`Self::peek`] found.
    #[inline]
    pub fn count_hit(&self, probe: &MemoryProbe, key: &[u8]) {
        self.hits.set(self.hits.get() + 1);
        self.generation.memory.raise_frequency(probe, key);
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
    pub fn memory_reader(&self) -> MemoryReader {
        MemoryReader {
            generation: self.generation.load(),
            hits: Cell::new(0),
        }
    }

    /// Returns whether a read of the key would need the disk.
    pub fn needs_disk(&self, key: &[u8]) -> bool {
        let memory = &self.generation.load().memory;
        !memory.has_all() && matches!(memory.peek(key), Lookup::Unknown(_))
    }

    /// Reads keys in order, for as long as their values fit into `bytes_max` together. Skips a key that
    /// would take over half of that, or cannot be read.
    pub fn preload(keys: Vec<(Arc<Self>, Key)>, bytes_max: usize) -> Vec<Preloaded> {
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
    pub fn get_preloaded(&self, Preloaded { key, read }: Preloaded) -> InMemory {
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
