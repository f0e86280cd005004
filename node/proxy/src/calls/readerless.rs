//! Bounds the calls that no reader waits for. Nothing else does: their callers have left, or have their response.

use std::{collections::HashMap, sync::Arc};

use holdfast_net::resources::descriptors_max;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Each upstream's calls may take the memory limit divided by this.
const MEMORY_SHARE: usize = 16;
/// The same for the limit on descriptors.
const DESCRIPTOR_SHARE: u64 = 8;
/// The memory of a call's task and its connection.
const CALL_BYTES: usize = 64 << 10;

/// One budget for each upstream, in calls, so that a hung one leaves the others theirs.
pub(super) struct ReaderlessBudgets {
    calls_max: usize,
    by_upstream: Mutex<HashMap<Arc<str>, Arc<Semaphore>>>,
}

impl ReaderlessBudgets {
    pub(super) fn new(memory_limit: usize) -> Self {
        let descriptors = usize::try_from(descriptors_max() / DESCRIPTOR_SHARE);
        let by_memory = memory_limit / MEMORY_SHARE / CALL_BYTES;
        Self {
            calls_max: by_memory.min(descriptors.unwrap_or(usize::MAX)).max(1),
            by_upstream: Mutex::default(),
        }
    }

    /// Charges a call that holds a body of `body_bytes`. Returns `None` if it has to end.
    pub(super) fn try_charge(
        &self,
        upstream: &Arc<str>,
        body_bytes: usize,
    ) -> Option<OwnedSemaphorePermit> {
        let mut budgets = self.by_upstream.lock();
        let new = || Arc::new(Semaphore::new(self.calls_max));
        let budget = budgets.entry(upstream.clone()).or_insert_with(new).clone();
        let calls = u32::try_from(1 + body_bytes / CALL_BYTES).ok()?;
        budget.try_acquire_many_owned(calls).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_upstream_has_its_own_budget() {
        let budgets = ReaderlessBudgets::new(4 * MEMORY_SHARE * CALL_BYTES);
        let (hung, other) = (Arc::from("hung"), Arc::from("other"));
        let held = [
            budgets.try_charge(&hung, 0),
            budgets.try_charge(&hung, 2 * CALL_BYTES),
        ];
        assert!(held.iter().all(Option::is_some));
        assert!(budgets.try_charge(&hung, 0).is_none());
        assert!(budgets.try_charge(&other, 0).is_some());
        drop(held);
        assert!(budgets.try_charge(&hung, 0).is_some());
    }
}
