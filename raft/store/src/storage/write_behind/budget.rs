//! The memory that the write-behind buffers of a node share.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The largest buffer, whatever the budget. A larger one would coalesce little more, and would make
/// each flush wait longer.
pub(super) const BUFFER_BYTES_MAX: usize = 8 << 20;

/// A node's budget for write-behind buffers, divided evenly among its open states.
#[derive(Debug)]
pub(in crate::storage) struct WriteBehindBudget {
    limit_bytes: usize,
    used_bytes: AtomicUsize,
    shares: AtomicUsize,
}

/// One state's part of the budget.
pub(super) struct BudgetShare(Arc<WriteBehindBudget>);

impl WriteBehindBudget {
    pub(in crate::storage) fn new(limit_bytes: usize) -> Self {
        Self {
            limit_bytes,
            used_bytes: AtomicUsize::new(0),
            shares: AtomicUsize::new(0),
        }
    }

    /// Returns the size of all buffers, including those that are being drained.
    pub(in crate::storage) fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }
}

impl BudgetShare {
    pub(super) fn new(budget: Arc<WriteBehindBudget>) -> Self {
        budget.shares.fetch_add(1, Ordering::Relaxed);
        Self(budget)
    }

    /// Returns the size at which a buffer is full. A share holds two buffers, because one fills
    /// while the other is drained.
    pub(super) fn buffer_bytes(&self) -> usize {
        let buffers = 2 * self.0.shares.load(Ordering::Relaxed);
        (self.0.limit_bytes / buffers).clamp(1, BUFFER_BYTES_MAX)
    }

    /// Records that a buffer's size changed.
    pub(super) fn resize(&self, from_bytes: usize, to_bytes: usize) {
        // The addition wraps too, so this also subtracts.
        let change = to_bytes.wrapping_sub(from_bytes);
        self.0.used_bytes.fetch_add(change, Ordering::Relaxed);
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.0.shares.fetch_sub(1, Ordering::Relaxed);
    }
}
