//! The invalidations that each subscriber has not taken yet. A subscriber that falls too far behind is told
//! to drop everything instead, so the queues stay bounded.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::task::AtomicWaker;

pub(super) type SubscriberId = u64;

/// One subscriber's queue. It must fit into a message beside the largest reply.
const INBOX_BYTES_MAX: usize = 1 << 20;

/// The keys that a client must drop.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Invalidations {
    pub keys: Vec<Bytes>,
    /// The client must drop every key. `keys` is then empty.
    pub is_all: bool,
}

pub(super) struct Inboxes {
    inboxes: HashMap<SubscriberId, Inbox>,
    last_id: SubscriberId,
    bytes: usize,
    bytes_max: usize,
}

/// Tells a subscriber without a lock that its inbox is not empty.
#[derive(Default)]
pub(super) struct InboxSignal {
    is_raised: AtomicBool,
    waker: AtomicWaker,
}

struct Inbox {
    pending: Invalidations,
    bytes: usize,
    signal: Arc<InboxSignal>,
}

impl Inboxes {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            inboxes: HashMap::new(),
            last_id: 0,
            bytes: 0,
            bytes_max,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.inboxes.is_empty()
    }

    pub(super) fn is_open(&self, id: SubscriberId) -> bool {
        self.inboxes.contains_key(&id)
    }

    /// Opens an inbox. Its ID is never used again, so tables may keep the IDs of closed ones.
    pub(super) fn open(&mut self, signal: Arc<InboxSignal>) -> SubscriberId {
        self.last_id += 1;
        let inbox = Inbox {
            pending: Invalidations::default(),
            bytes: 0,
            signal,
        };
        self.inboxes.insert(self.last_id, inbox);
        self.last_id
    }

    pub(super) fn close(&mut self, id: SubscriberId) {
        self.bytes -= self.inboxes.remove(&id).map_or(0, |inbox| inbox.bytes);
    }

    pub(super) fn push(&mut self, id: SubscriberId, key: &Bytes) {
        let fair_share = self.bytes_max / self.inboxes.len().max(1);
        let inbox = self.inboxes.get_mut(&id);
        let Some(inbox) = inbox.filter(|inbox| !inbox.pending.is_all) else {
            return;
        };
        let bytes = size_of::<Bytes>() + key.len();
        // Clients that keep up must not pay for those that have filled the budget.
        let limit = if self.bytes + bytes > self.bytes_max {
            fair_share.min(INBOX_BYTES_MAX)
        } else {
            INBOX_BYTES_MAX
        };
        if inbox.bytes + bytes > limit {
            return self.push_all(id);
        }
        inbox.pending.keys.push(key.clone());
        inbox.bytes += bytes;
        self.bytes += bytes;
        inbox.signal.raise();
    }

    pub(super) fn push_all(&mut self, id: SubscriberId) {
        self.take(id);
        if let Some(inbox) = self.inboxes.get_mut(&id) {
            inbox.pending.is_all = true;
            inbox.signal.raise();
        }
    }

    pub(super) fn peek(&self, id: SubscriberId) -> Invalidations {
        let inbox = self.inboxes.get(&id);
        inbox.map(|inbox| inbox.pending.clone()).unwrap_or_default()
    }

    pub(super) fn take(&mut self, id: SubscriberId) -> Invalidations {
        let Some(inbox) = self.inboxes.get_mut(&id) else {
            return Invalidations::default();
        };
        inbox.signal.is_raised.store(false, Ordering::Release);
        self.bytes -= std::mem::take(&mut inbox.bytes);
        std::mem::take(&mut inbox.pending)
    }
}

impl InboxSignal {
    pub(super) fn is_raised(&self) -> bool {
        self.is_raised.load(Ordering::Acquire)
    }

    pub(super) fn poll_raised(&self, context: &Context<'_>) -> Poll<()> {
        self.waker.register(context.waker());
        if self.is_raised() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn raise(&self) {
        if !self.is_raised.swap(true, Ordering::AcqRel) {
            self.waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Bytes = Bytes::from_static(&[b'k'; 68]);
    const KEY_BYTES: usize = 100;

    #[test]
    fn overflowing_inbox_invalidates_everything_and_spares_the_others() {
        let mut inboxes = Inboxes::new(10 * KEY_BYTES);
        let signal = Arc::<InboxSignal>::default();
        let slow = inboxes.open(signal.clone());
        let quick = inboxes.open(Arc::default());
        (0..10).for_each(|_| inboxes.push(slow, &KEY));
        inboxes.push(quick, &KEY);
        assert_eq!(inboxes.take(quick).keys, [KEY]);

        (0..100).for_each(|_| inboxes.push(slow, &KEY));
        assert_eq!(inboxes.bytes(), 0);
        assert!(signal.is_raised());
        let taken = inboxes.take(slow);
        assert!(taken.is_all && taken.keys.is_empty() && !signal.is_raised());
    }

    #[test]
    fn closed_inbox_frees_its_bytes() {
        let mut inboxes = Inboxes::new(usize::MAX);
        let id = inboxes.open(Arc::default());
        inboxes.push(id, &KEY);
        assert_eq!(inboxes.bytes(), KEY_BYTES);
        inboxes.close(id);
        inboxes.push(id, &KEY);
        assert_eq!(inboxes.bytes(), 0);
    }
}
