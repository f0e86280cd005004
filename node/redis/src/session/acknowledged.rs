//! The writes that this node has acknowledged to any RESP connection. Pooled clients write on one
//! connection and read on another, and a follower acknowledges a write before it applies it.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use holdfast_proto::{SLOTS, Slot, Token};
use parking_lot::Mutex;

/// Session tokens of acknowledged writes, by slot. A write that a partitioned node never receives
/// therefore blocks reads of one slot, not of the whole shard.
pub(crate) struct AcknowledgedWrites {
    by_slot: Box<[Mutex<Token>]>,
    all: Mutex<Token>,
    /// The number of recorded writes. It changes under the lock of `all`.
    count: AtomicU64,
}

impl AcknowledgedWrites {
    pub(crate) fn new() -> Self {
        Self {
            by_slot: (0..SLOTS).map(|_| Mutex::default()).collect(),
            all: Mutex::default(),
            count: AtomicU64::new(0),
        }
    }

    /// Records a write. Call this before the reply is sent.
    pub(super) fn record(&self, key: &[u8], token: &Token) {
        self.slot(key).lock().merge(token);
        self.add(token);
    }

    /// Records a write that may have changed any key.
    pub(crate) fn record_all(&self, token: &Token) {
        for slot in &self.by_slot {
            slot.lock().merge(token);
        }
        self.add(token);
    }

    /// Returns the number of recorded writes.
    #[inline]
    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    /// Returns a token that covers every recorded write, and their number.
    pub(super) fn snapshot(&self) -> (Token, u64) {
        let all = self.all.lock();
        (all.clone(), self.count())
    }

    /// Extends `token` to cover the writes to `keys`.
    pub(super) fn cover(&self, keys: &[Bytes], token: &mut Token) {
        for key in keys {
            token.merge(&self.slot(key).lock());
        }
    }

    /// Extends `token` to cover every write.
    pub(super) fn cover_all(&self, token: &mut Token) {
        token.merge(&self.all.lock());
    }

    fn add(&self, token: &Token) {
        let mut all = self.all.lock();
        all.merge(token);
        self.count.fetch_add(1, Ordering::Release);
    }

    fn slot(&self, key: &[u8]) -> &Mutex<Token> {
        &self.by_slot[usize::from(Slot::of(key).0)]
    }
}
