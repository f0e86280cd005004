//! Counts the connections and commands of the Redis listener. The counters that change with every
//! command are striped by thread, so that readers do not contend for one cache line.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use crate::telemetry::stripe::{self, STRIPES};

#[derive(Default)]
pub(in crate::redis) struct Stats {
    stripes: Box<[Stripe; STRIPES]>,
    accepted: AtomicU64,
    open: Arc<AtomicU64>,
}

/// Counts as a connected client until it is dropped.
pub(in crate::redis) struct OpenConnection(Arc<AtomicU64>);

/// The counts since the node started.
pub(super) struct StatsTotals {
    pub(super) open_connections: u64,
    pub(super) accepted_connections: u64,
    pub(super) commands: u64,
    pub(super) hits: u64,
    pub(super) misses: u64,
}

/// Processors fetch cache lines in pairs.
#[derive(Default)]
#[repr(align(128))]
struct Stripe {
    commands: AtomicU64,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl Stats {
    pub(in crate::redis) fn connection(&self) -> OpenConnection {
        self.accepted.fetch_add(1, Ordering::Relaxed);
        self.open.fetch_add(1, Ordering::Relaxed);
        OpenConnection(self.open.clone())
    }

    #[inline]
    pub(in crate::redis) fn commands(&self, count: u64) {
        self.stripe().commands.fetch_add(count, Ordering::Relaxed);
    }

    /// Counts the lookup of one key by a read command.
    #[inline]
    pub(in crate::redis) fn lookup(&self, is_hit: bool) {
        let stripe = self.stripe();
        let counter = if is_hit { &stripe.hits } else { &stripe.misses };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts the lookups of several keys.
    pub(in crate::redis) fn lookups(&self, hits: usize, misses: usize) {
        let stripe = self.stripe();
        stripe.hits.fetch_add(hits as u64, Ordering::Relaxed);
        stripe.misses.fetch_add(misses as u64, Ordering::Relaxed);
    }

    pub(super) fn totals(&self) -> StatsTotals {
        let sum = |counter: fn(&Stripe) -> &AtomicU64| -> u64 {
            let counters = self.stripes.iter().map(counter);
            counters.map(|count| count.load(Ordering::Relaxed)).sum()
        };
        StatsTotals {
            open_connections: self.open.load(Ordering::Relaxed),
            accepted_connections: self.accepted.load(Ordering::Relaxed),
            commands: sum(|stripe| &stripe.commands),
            hits: sum(|stripe| &stripe.hits),
            misses: sum(|stripe| &stripe.misses),
        }
    }

    #[inline]
    fn stripe(&self) -> &Stripe {
        stripe::own(&self.stripes)
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
