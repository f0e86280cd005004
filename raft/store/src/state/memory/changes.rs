//! Change counters that detect stale fills. Each stripe of keys has one, which is incremented when
//! one of its keys is written, removed or evicted. The parent module explains why.

use std::{
    hash::{BuildHasher as _, Hasher as _, RandomState},
    sync::atomic::{AtomicU64, Ordering},
};

/// Large, because a change invalidates the tickets of its whole stripe. A multiple of every
/// possible segment count, so that a stripe belongs to one segment.
const STRIPES: usize = 4096;

/// A stripe's counter value. An entry read from the store after the ticket was taken may be
/// inserted while the counter is unchanged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FillTicket(u64);

/// Tickets for all stripes, for a range scan of the store.
pub(crate) struct FillTickets(Box<[FillTicket]>);

/// Counters are incremented under the segment's lock and read without it.
pub(super) struct ChangeCounters {
    counters: Box<[AtomicU64]>,
    /// Clients choose the keys and the table probes, so the hash must resist flooding: SipHash with
    /// random keys per instance. A fast hash, even a seeded one, gives no such guarantee. This
    /// costs about 10 ns per read.
    hasher: RandomState,
}

impl ChangeCounters {
    pub(super) fn new(hasher: RandomState) -> Self {
        Self {
            counters: (0..STRIPES).map(|_| AtomicU64::new(0)).collect(),
            hasher,
        }
    }

    pub(super) fn hash(&self, key: &[u8]) -> u64 {
        // `hash_one` would also hash the length, which SipHash covers itself.
        let mut hasher = self.hasher.build_hasher();
        hasher.write(key);
        hasher.finish()
    }

    pub(super) fn ticket(&self, hash: u64) -> FillTicket {
        FillTicket(self.counters[stripe(hash)].load(Ordering::SeqCst))
    }

    pub(super) fn tickets(&self) -> FillTickets {
        let tickets = self.counters.iter();
        FillTickets(
            tickets
                .map(|counter| FillTicket(counter.load(Ordering::SeqCst)))
                .collect(),
        )
    }

    pub(super) fn none_since(&self, hash: u64, ticket: FillTicket) -> bool {
        self.ticket(hash).0 == ticket.0
    }

    pub(super) fn raise(&self, hash: u64) {
        self.counters[stripe(hash)].fetch_add(1, Ordering::SeqCst);
    }
}

impl FillTickets {
    pub(super) fn of(&self, hash: u64) -> FillTicket {
        self.0[stripe(hash)]
    }
}

pub(super) fn stripe(hash: u64) -> usize {
    (hash % STRIPES as u64) as usize
}
