//! A sequence lock that lets a reader of several keys detect that it may have seen part of a
//! transaction. The store and the memory tier are updated key by key.

use std::sync::atomic::{AtomicU64, Ordering, fence};

use holdfast_proto::Revision;

/// Written only under the state's writer lock.
#[derive(Default)]
pub struct TxnSequence {
    sequence: AtomicU64,
    revision: AtomicU64,
}

/// Keeps the sequence odd until it is dropped.
pub(super) struct Publication<'s>(&'s AtomicU64);

impl TxnSequence {
    /// Returns the sequence. Reads between two calls that return the same even number saw every
    /// transaction whole or not at all.
    #[inline]
    pub fn get(&self) -> u64 {
        // Orders the caller's earlier reads before the load. It pairs with the fence in `publish`.
        fence(Ordering::Acquire);
        self.sequence.load(Ordering::SeqCst)
    }

    /// Returns a revision after which no transaction that the caller has seen changed several keys.
    #[inline]
    pub fn revision(&self) -> Revision {
        fence(Ordering::Acquire);
        self.revision.load(Ordering::SeqCst)
    }

    /// Starts publishing multi-key changes, of which the last is at `revision`.
    pub(super) fn publish(&self, revision: Revision) -> Publication<'_> {
        self.revision.store(revision, Ordering::SeqCst);
        self.sequence.fetch_add(1, Ordering::SeqCst);
        fence(Ordering::Release);
        Publication(&self.sequence)
    }
}

impl Drop for Publication<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}
