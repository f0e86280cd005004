//! Splits a lookup into stages, so that the cache and TLB misses of a batch of keys overlap. All keys
//! pass a stage before any enters the next:
//!
//! ```text
//! hash ─► prefetch the slot ─► locate the entry ─► prefetch the entry ─► look up
//! ```
//! The prefetches have stages of their own, because an atomic operation waits for their page walks.

use std::{cell::Cell, sync::atomic::Ordering};

use smallvec::SmallVec;

use super::{
    Lookup, Memory,
    table::{FREQUENCY_MAX, KeyToken},
};

const LINE_BYTES: usize = 64;
/// Covers an entry with a value of 256 bytes. The hardware prefetcher follows longer ones.
const PREFETCHED_LINES: usize = 6;

/// One key's progress through the stages of a lookup. Its addresses are hints, and never dereferenced.
#[derive(Debug, Clone)]
pub struct MemoryProbe {
    hash: u64,
    home: [usize; 2],
    entry: Cell<Option<usize>>,
    /// The entry's read count is below its cap.
    raises_frequency: Cell<bool>,
}

impl Memory {
    #[inline]
    pub(crate) fn probe(&self, key: &[u8]) -> MemoryProbe {
        let hash = self.changes.hash(key);
        MemoryProbe {
            hash,
            home: self.segment(hash).table.home_addresses(KeyToken::of(hash)),
            entry: Cell::new(None),
            raises_frequency: Cell::new(false),
        }
    }

    /// Runs the stages between the hash and the lookup.
    #[inline]
    pub(crate) fn prefetch_probed<'a>(
        probes: impl Iterator<Item = (&'a Self, &'a MemoryProbe)> + Clone,
    ) {
        for (_, probe) in probes.clone() {
            prefetch(probe.home[0]);
            prefetch(probe.home[1]);
        }
        for (memory, probe) in probes.clone() {
            let table = &memory.segment(probe.hash).table;
            probe
                .entry
                .set(table.entry_address(KeyToken::of(probe.hash)));
        }
        for line in 0..PREFETCHED_LINES {
            for (_, probe) in probes.clone() {
                if let Some(entry) = probe.entry.get() {
                    prefetch(entry.wrapping_add(line * LINE_BYTES));
                }
            }
        }
    }

    /// Prefetches the entries of keys that will then be looked up one by one.
    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let probes: SmallVec<_, 16> = keys.map(|key| self.probe(key)).collect();
        Self::prefetch_probed(probes.iter().map(|probe| (self, probe)));
    }

    /// Like [`Self::peek`], for the key of `probe`.
    #[inline]
    pub(crate) fn peek_probed(&self, probe: &MemoryProbe, key: &[u8]) -> Lookup {
        // Read this before the table, as every lookup does.
        let (is_loaded, hash) = (self.is_loaded.load(Ordering::SeqCst), probe.hash);
        match self.segment(hash).table.find(KeyToken::of(hash), key) {
            Some(slot) => {
                probe.raises_frequency.set(slot.frequency() < FREQUENCY_MAX);
                Lookup::Found(slot.entry)
            }
            None => self.missing(hash, is_loaded),
        }
    }

    /// Records a read, for eviction, of the entry that [`Self::peek_probed`] found.
    #[inline]
    pub(crate) fn raise_frequency(&self, probe: &MemoryProbe, key: &[u8]) {
        if probe.raises_frequency.get() {
            let table = &self.segment(probe.hash).table;
            table.get(KeyToken::of(probe.hash), key, true);
        }
    }

    pub(crate) fn count_hits(&self, count: u64) {
        self.hits.add(count);
    }
}

#[inline]
pub(crate) fn prefetch_range(address: usize, length: usize) {
    for line in 0..length.div_ceil(LINE_BYTES) {
        prefetch(address.wrapping_add(line * LINE_BYTES));
    }
    // An unaligned range may reach into one more line.
    prefetch(address.wrapping_add(length.saturating_sub(1)));
}

#[inline]
fn prefetch(address: usize) {
    branches::prefetch_read_data::<u8, 0>(std::ptr::without_provenance(address));
}
