//! A concurrent map through which the refresher publishes per-key status to readers. An entry
//! exists for as long as its guard does.
//!
//! Reads take no lock and do not allocate. A write copies the few entries of one bucket.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwapOption;

/// An empty map takes 32 KiB. With 100,000 entries, a bucket holds about two dozen.
const BUCKETS: usize = 4096;

pub struct StatusMap<T> {
    /// Keys are identified by a 64-bit hash that clients cannot predict.
    hasher: RandomState,
    /// Each bucket is in insertion order.
    buckets: Box<[ArcSwapOption<Vec<StatusEntry<T>>>]>,
    next_id: AtomicU64,
}

#[derive(Clone, Copy)]
struct StatusEntry<T> {
    hash: u64,
    id: u64,
    status: T,
}

/// Removes its entry from the map when dropped.
#[must_use]
pub struct StatusGuard<T: Copy> {
    map: Arc<StatusMap<T>>,
    hash: u64,
    id: u64,
}

impl<T> Default for StatusMap<T> {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            buckets: (0..BUCKETS).map(|_| ArcSwapOption::empty()).collect(),
            next_id: AtomicU64::new(0),
        }
    }
}

impl<T: Copy> StatusMap<T> {
    pub fn post(self: &Arc<Self>, key: &[u8], status: T) -> StatusGuard<T> {
        let hash = self.hasher.hash_one(key);
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.change(hash, |all| {
            [all, &[StatusEntry { hash, id, status }]].concat()
        });
        StatusGuard {
            map: self.clone(),
            hash,
            id,
        }
    }

    /// Returns the key's oldest entry.
    pub(crate) fn read(&self, key: &[u8]) -> Option<T> {
        let hash = self.hasher.hash_one(key);
        let bucket = self.bucket(hash).load();
        let posted = bucket.as_ref()?.iter().find(|posted| posted.hash == hash);
        posted.map(|posted| posted.status)
    }

    fn change(&self, hash: u64, to: impl Fn(&[StatusEntry<T>]) -> Vec<StatusEntry<T>>) {
        self.bucket(hash).rcu(|bucket| {
            let changed = to(bucket.as_deref().map_or(&[], Vec::as_slice));
            (!changed.is_empty()).then(|| Arc::new(changed))
        });
    }

    fn bucket(&self, hash: u64) -> &ArcSwapOption<Vec<StatusEntry<T>>> {
        &self.buckets[hash as usize % BUCKETS]
    }
}

impl<T: Copy> Drop for StatusGuard<T> {
    fn drop(&mut self) {
        self.map.change(self.hash, |all| {
            let mut others = all.to_vec();
            others.retain(|posted| posted.id != self.id);
            others
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_shows_its_oldest_live_status() {
        let map = Arc::new(StatusMap::default());
        let [first, second, third] = [1, 2, 3].map(|status| map.post(b"k", status));
        assert_eq!((map.read(b"k"), map.read(b"other")), (Some(1), None));
        drop(second);
        assert_eq!(map.read(b"k"), Some(1));
        drop(first);
        assert_eq!(map.read(b"k"), Some(3));
        drop(third);
        assert_eq!(map.read(b"k"), None);
    }

    #[test]
    fn statuses_survive_concurrent_bucket_updates() {
        let map = &Arc::new(StatusMap::default());
        std::thread::scope(|threads| {
            for thread in 0..4 {
                threads.spawn(move || {
                    let keys = (thread..8 * BUCKETS).step_by(4);
                    let post = |n: usize| (n, map.post(&n.to_be_bytes(), n));
                    for (n, _notice) in keys.map(post).collect::<Vec<_>>() {
                        assert_eq!(map.read(&n.to_be_bytes()), Some(n));
                    }
                });
            }
        });
        assert!(map.buckets.iter().all(|bucket| bucket.load().is_none()));
    }
}
