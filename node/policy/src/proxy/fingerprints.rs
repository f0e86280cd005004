//! A set of fixed size that forgets its oldest members, and takes no lock.
//!
//! It keeps a 64-bit hash of each member. The hash has a secret key, so no caller can choose a value that
//! passes for another.

use std::{
    fmt,
    hash::{BuildHasher as _, Hash, RandomState},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

/// 512 KiB in all, from the first insertion on.
const BUCKETS: usize = 8192;
const BUCKET_SLOTS: usize = 8;
const EMPTY: u64 = 0;

type Bucket = [AtomicU64; BUCKET_SLOTS];

#[derive(Default)]
pub struct FingerprintSet {
    buckets: OnceLock<Box<[Bucket]>>,
    hasher: RandomState,
}

impl FingerprintSet {
    pub(crate) fn contains(&self, member: impl Hash) -> bool {
        self.slot_of(member).is_some()
    }

    /// Returns false if the set has the member already.
    pub fn insert(&self, member: impl Hash) -> bool {
        if self.contains(&member) {
            return false;
        }
        let empty = || (0..BUCKETS).map(|_| Bucket::default()).collect();
        let mut moved = self.fingerprint(member);
        for slot in bucket(self.buckets.get_or_init(empty), moved) {
            moved = slot.swap(moved, Ordering::Relaxed);
            if moved == EMPTY {
                break;
            }
        }
        true
    }

    /// A concurrent insertion may leave the member in the set, or remove another.
    pub(crate) fn remove(&self, member: impl Hash) {
        if let Some(slot) = self.slot_of(member) {
            slot.store(EMPTY, Ordering::Relaxed);
        }
    }

    fn slot_of(&self, member: impl Hash) -> Option<&AtomicU64> {
        let buckets = self.buckets.get()?;
        let fingerprint = self.fingerprint(member);
        let mut slots = bucket(buckets, fingerprint).iter();
        slots.find(|slot| slot.load(Ordering::Relaxed) == fingerprint)
    }

    fn fingerprint(&self, member: impl Hash) -> u64 {
        self.hasher.hash_one(member).max(EMPTY + 1)
    }
}

impl fmt::Debug for FingerprintSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FingerprintSet").finish_non_exhaustive()
    }
}

fn bucket(buckets: &[Bucket], fingerprint: u64) -> &Bucket {
    &buckets[fingerprint as usize % BUCKETS]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_keeps_recent_members_and_invents_none() {
        let set = FingerprintSet::default();
        let count = 4 * BUCKETS * BUCKET_SLOTS;
        assert!(!set.contains(0_usize));
        assert!((0..count).all(|number| set.insert(number)));
        assert!((count - 100..count).all(|number| !set.insert(number)));
        assert!((count..2 * count).all(|number| !set.contains(number)));
        let kept = (0..count).filter(|number| set.contains(number)).count();
        assert!(kept <= BUCKETS * BUCKET_SLOTS);
        set.remove(count - 1);
        assert!(!set.contains(count - 1) && set.contains(count - 2));
    }
}
