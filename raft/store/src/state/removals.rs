//! Remembers when keys were removed, so that the session token of a miss requires that removal
//! instead of the shard's newest revision.
//!
//! The table is a count-min sketch of revisions: a removal raises a few slots, and a lookup takes the
//! lowest of them. The result is never below the key's last removal. It is above it only if other
//! keys have since raised all those slots, or if the state was loaded since.

use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_proto::{Revision, content_hash};

/// The table takes 16 KiB per shard.
const SLOT_BITS: usize = 11;
const SLOTS: usize = 1 << SLOT_BITS;
const SLOTS_PER_KEY: usize = 3;

/// An upper bound on the revision of each key's last removal. Lock-free.
pub(crate) struct Removals(Box<[AtomicU64]>);

impl Removals {
    /// Creates the table for a state loaded at `revision`, whose earlier removals are unknown.
    pub(super) fn after(revision: Revision) -> Self {
        Self((0..SLOTS).map(|_| AtomicU64::new(revision)).collect())
    }

    /// Records that the key is absent from `revision` on. Call this before a reader can miss it.
    pub(super) fn record(&self, key: &[u8], revision: Revision) {
        for slot in slots(key) {
            // Readers of a key that a barrier hides repeat the same revision.
            if self.0[slot].load(Ordering::SeqCst) < revision {
                self.0[slot].fetch_max(revision, Ordering::SeqCst);
            }
        }
    }

    pub(super) fn last(&self, key: &[u8]) -> Revision {
        let revisions = slots(key).map(|slot| self.0[slot].load(Ordering::SeqCst));
        revisions.into_iter().min().unwrap_or_default()
    }
}

fn slots(key: &[u8]) -> [usize; SLOTS_PER_KEY] {
    // The low bits choose the shard, so the keys of one shard share some of them.
    let hash = content_hash(key) >> 16;
    std::array::from_fn(|n| (hash >> (n * SLOT_BITS)) as usize % SLOTS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_covers_every_removal_and_the_loaded_state() {
        let removals = Removals::after(7);
        assert_eq!(removals.last(b"k"), 7);
        for revision in 8..10_000u64 {
            removals.record(&revision.to_be_bytes(), revision);
        }
        assert!((8..10_000u64).all(|revision| removals.last(&revision.to_be_bytes()) >= revision));
    }

    #[test]
    fn recent_removals_rarely_affect_other_keys() {
        let removals = Removals::after(0);
        for n in 0..100 {
            removals.record(format!("removed/{n}").as_bytes(), 1);
        }
        let affected = (0..10_000).filter(|n| removals.last(format!("other/{n}").as_bytes()) > 0);
        assert!(affected.count() < 100);
    }
}
