//! What the refresher tells readers about keys: a notice is on the board for as long as its owner keeps it.
//!
//! Promises that a reader takes no lock and allocates nothing, whatever the refresher holds meanwhile. A
//! change copies the few notices of one bucket. Must never know what a notice says.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwapOption;

/// 32 KiB of an empty board, and two dozen notices a bucket of one that has 100,000.
const BUCKETS: usize = 4096;

pub(super) struct Board<T> {
    /// A key is known by its hash: 64 bits that nobody outside can foresee.
    hasher: RandomState,
    /// Each in the order of posting.
    buckets: Box<[ArcSwapOption<Vec<Posted<T>>>]>,
    next_id: AtomicU64,
}

#[derive(Clone, Copy)]
struct Posted<T> {
    hash: u64,
    id: u64,
    says: T,
}

/// Taken off the board when it is dropped.
#[must_use]
pub(super) struct Notice<T: Copy> {
    board: Arc<Board<T>>,
    hash: u64,
    id: u64,
}

impl<T> Default for Board<T> {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            buckets: (0..BUCKETS).map(|_| ArcSwapOption::empty()).collect(),
            next_id: AtomicU64::new(0),
        }
    }
}

impl<T: Copy> Board<T> {
    pub(super) fn post(self: &Arc<Self>, key: &[u8], says: T) -> Notice<T> {
        let hash = self.hasher.hash_one(key);
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.change(hash, |all| [all, &[Posted { hash, id, says }]].concat());
        Notice {
            board: self.clone(),
            hash,
            id,
        }
    }

    /// What the oldest notice of the key says.
    pub(super) fn read(&self, key: &[u8]) -> Option<T> {
        let hash = self.hasher.hash_one(key);
        let bucket = self.bucket(hash).load();
        let posted = bucket.as_ref()?.iter().find(|posted| posted.hash == hash);
        posted.map(|posted| posted.says)
    }

    fn change(&self, hash: u64, to: impl Fn(&[Posted<T>]) -> Vec<Posted<T>>) {
        self.bucket(hash).rcu(|bucket| {
            let changed = to(bucket.as_deref().map_or(&[], Vec::as_slice));
            (!changed.is_empty()).then(|| Arc::new(changed))
        });
    }

    fn bucket(&self, hash: u64) -> &ArcSwapOption<Vec<Posted<T>>> {
        &self.buckets[hash as usize % BUCKETS]
    }
}

impl<T: Copy> Drop for Notice<T> {
    fn drop(&mut self) {
        self.board.change(self.hash, |all| {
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
    fn a_key_shows_the_oldest_notice_that_is_still_kept() {
        let board = Arc::new(Board::default());
        let [first, second, third] = [1, 2, 3].map(|says| board.post(b"k", says));
        assert_eq!((board.read(b"k"), board.read(b"other")), (Some(1), None));
        drop(second);
        assert_eq!(board.read(b"k"), Some(1));
        drop(first);
        assert_eq!(board.read(b"k"), Some(3));
        drop(third);
        assert_eq!(board.read(b"k"), None);
    }

    #[test]
    fn keys_of_one_bucket_keep_their_notices_while_others_come_and_go() {
        let board = &Arc::new(Board::default());
        std::thread::scope(|threads| {
            for thread in 0..4 {
                threads.spawn(move || {
                    let keys = (thread..8 * BUCKETS).step_by(4);
                    let post = |n: usize| (n, board.post(&n.to_be_bytes(), n));
                    for (n, _notice) in keys.map(post).collect::<Vec<_>>() {
                        assert_eq!(board.read(&n.to_be_bytes()), Some(n));
                    }
                });
            }
        });
        assert!(board.buckets.iter().all(|bucket| bucket.load().is_none()));
    }
}
