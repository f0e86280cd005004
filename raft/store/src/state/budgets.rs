//! The memory budgets that the states of a node's shards share.

use std::sync::Arc;

use holdfast_proto::ShardId;
use parking_lot::{Mutex, MutexGuard};

use super::feed::HistoryBudget;
use crate::storage::MemoryBudget;

/// About what one shard reads ahead while it loads its memory tier.
const LOAD_BYTES: usize = 8 << 20;

pub struct SharedBudgets {
    pub(super) history: Arc<HistoryBudget>,
    /// One lock for each shard that may load at the same time.
    loads: Box<[Mutex<()>]>,
}

impl SharedBudgets {
    pub fn new(budget: &MemoryBudget) -> Self {
        let loads = (budget.disk_reads / LOAD_BYTES).max(1);
        Self {
            history: Arc::new(HistoryBudget::new(budget.watch_history)),
            loads: (0..loads).map(|_| Mutex::default()).collect(),
        }
    }

    /// Returns the size of the changes that all shards retain for watches.
    pub fn history_bytes(&self) -> usize {
        self.history.used()
    }

    /// Blocks until `shard` may load a part of its memory tier.
    pub(super) fn load_permit(&self, shard: ShardId) -> MutexGuard<'_, ()> {
        self.loads[shard as usize % self.loads.len()].lock()
    }
}
