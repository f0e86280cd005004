//! Counts the rows that a shard stores besides its entries, and gives each kind an allowance. The leader
//! retires tombstones and barriers beyond it, and refuses leases far beyond it.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use super::{ENTRY_OVERHEAD_BYTES, unsigned};
use crate::{state::State, storage::Family};

/// A kind of row whose size follows from its key.
#[derive(Debug, Clone, Copy)]
pub enum RowKind {
    Tombstone,
    Lease,
    Barrier,
}

/// The logical bytes of each [`RowKind`], or a change to them.
#[derive(Default)]
pub(super) struct RowCounts([i64; RowKind::ALL.len()]);

/// The logical bytes that each kind of row may take in one shard.
pub(super) struct Allowance {
    /// `u64::MAX` until the disk has been measured.
    bytes: AtomicU64,
    tombstones_exceed: Notify,
}

/// Returns the logical size of a row, whose key an index repeats.
pub fn row_bytes(key: &[u8]) -> u64 {
    2 * key.len() as u64 + ENTRY_OVERHEAD_BYTES
}

impl RowKind {
    pub(super) const ALL: [Self; 3] = [Self::Tombstone, Self::Lease, Self::Barrier];

    pub(super) fn family(self) -> Family {
        match self {
            Self::Tombstone => Family::Tombstone,
            Self::Lease => Family::Lease,
            Self::Barrier => Family::Barrier,
        }
    }
}

impl RowCounts {
    pub(super) fn add(&mut self, kind: RowKind, bytes: i64) {
        self.0[kind as usize] += bytes;
    }

    pub(super) fn merge(&mut self, change: &Self) {
        for kind in RowKind::ALL {
            self.add(kind, change.0[kind as usize]);
        }
    }

    pub(super) fn of(&self, kind: RowKind) -> u64 {
        unsigned(self.0[kind as usize])
    }

    pub(super) fn total(&self) -> u64 {
        self.0.into_iter().map(unsigned).sum()
    }
}

impl Default for Allowance {
    fn default() -> Self {
        Self {
            bytes: AtomicU64::new(u64::MAX),
            tombstones_exceed: Notify::new(),
        }
    }
}

impl Allowance {
    pub(super) fn check_tombstones(&self, bytes: u64) {
        if bytes > self.bytes.load(Ordering::Relaxed) {
            self.tombstones_exceed.notify_one();
        }
    }
}

impl State {
    /// Returns the logical size of one kind of row. It may be too low until the state is counted.
    pub fn bytes_of(&self, kind: RowKind) -> u64 {
        let generation = self.generation.load();
        let counts = generation.usage.0.lock();
        counts.sums.rows.of(kind)
    }

    /// Returns the logical size of all rows besides the entries. Tombstones that are about to be
    /// retired do not count, so that a burst of deletes evicts nothing.
    pub fn bookkeeping_bytes(&self) -> u64 {
        let generation = self.generation.load();
        let counts = generation.usage.0.lock();
        let rows = &counts.sums.rows;
        let excess = rows.of(RowKind::Tombstone).saturating_sub(self.allowance());
        rows.total() - excess + counts.client_bytes
    }

    pub fn allowance(&self) -> u64 {
        self.usage_totals.allowance.bytes.load(Ordering::Relaxed)
    }

    pub fn set_allowance(&self, bytes: u64) {
        let allowance = &self.usage_totals.allowance;
        allowance.bytes.store(bytes, Ordering::Relaxed);
        allowance.check_tombstones(self.bytes_of(RowKind::Tombstone));
    }

    /// Resolves when the tombstones have exceeded their allowance. Only one task may wait.
    pub async fn tombstones_exceed_allowance(&self) {
        let allowance = &self.usage_totals.allowance;
        allowance.tombstones_exceed.notified().await;
    }
}
