//! Splits a lookup into stages, so that the cache misses of a batch of keys overlap:
//!
//! ```text
//! for each key: hash, prefetch its slot ─► for each key: prefetch its entry ─► for each key: look up
//! ```

use std::sync::atomic::Ordering;

use smallvec::SmallVec;

use super::{
    Lookup, Memory,
    table::{FREQUENCY_MAX, KeyToken},
};

impl Memory {
    /// Runs the first stage, and returns the key's hash for the others.
    pub(crate) fn prefetch_slot(&self, key: &[u8]) -> u64 {
        let hash = self.changes.hash(key);
        self.segment(hash).table.prefetch_slot(KeyToken::of(hash));
        hash
    }

    pub(crate) fn prefetch_entry(&self, hash: u64) {
        self.segment(hash).table.prefetch_entry(KeyToken::of(hash));
    }

    /// Runs the first two stages for keys that will then be looked up one by one.
    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let hashes: SmallVec<[u64; 16]> = keys.map(|key| self.prefetch_slot(key)).collect();
        for hash in hashes {
            self.prefetch_entry(hash);
        }
    }

    /// Like [`Self::peek`]. Also returns whether a read of the entry needs [`Self::raise_frequency`].
    #[inline]
    pub(crate) fn peek_hashed(&self, hash: u64, key: &[u8]) -> (Lookup, bool) {
        // Read this before the table, as every lookup does.
        let is_loaded = self.is_loaded.load(Ordering::SeqCst);
        match self.segment(hash).table.find(KeyToken::of(hash), key) {
            Some(slot) => {
                let is_below_cap = slot.frequency() < FREQUENCY_MAX;
                (Lookup::Found(slot.entry), is_below_cap)
            }
            None => (self.missing(hash, is_loaded), false),
        }
    }

    /// Records a read for eviction.
    pub(crate) fn raise_frequency(&self, hash: u64, key: &[u8]) {
        self.segment(hash).table.get(KeyToken::of(hash), key, true);
    }

    pub(crate) fn count_hits(&self, count: u64) {
        self.hits.add(count);
    }
}
