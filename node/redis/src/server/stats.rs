//! Counts the connections and commands of the Redis listener. The counters that change with every
//! command are striped by thread, so that readers do not contend for one cache line.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use holdfast_raft::stripe::StripedCounter;

#[derive(Default)]
pub(crate) struct Stats {
    commands: StripedCounter,
    hits: StripedCounter,
    misses: StripedCounter,
    accepted: AtomicU64,
    open: Arc<AtomicU64>,
}

/// Counts as a connected client until it is dropped.
pub(crate) struct OpenConnection(Arc<AtomicU64>);

/// The counts since the node started.
pub(super) struct StatsTotals {
    pub(super) open_connections: u64,
    pub(super) accepted_connections: u64,
    pub(super) commands: u64,
    pub(super) hits: u64,
    pub(super) misses: u64,
}

impl Stats {
    pub(crate) fn connection(&self) -> OpenConnection {
        self.accepted.fetch_add(1, Ordering::Relaxed);
        self.open.fetch_add(1, Ordering::Relaxed);
        OpenConnection(self.open.clone())
    }

    #[inline]
    pub(crate) fn commands(&self, count: u64) {
        self.commands.add(count);
    }

    /// Counts the lookup of one key by a read command.
    #[inline]
    pub(crate) fn lookup(&self, is_hit: bool) {
        let counter = if is_hit { &self.hits } else { &self.misses };
        counter.add(1);
    }

    /// Counts the lookups of several keys.
    pub(crate) fn lookups(&self, hits: usize, misses: usize) {
        self.hits.add(hits as u64);
        self.misses.add(misses as u64);
    }

    pub(super) fn totals(&self) -> StatsTotals {
        StatsTotals {
            open_connections: self.open.load(Ordering::Relaxed),
            accepted_connections: self.accepted.load(Ordering::Relaxed),
            commands: self.commands.total(),
            hits: self.hits.total(),
            misses: self.misses.total(),
        }
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
