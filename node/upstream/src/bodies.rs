//! Memory budgets for large bodies, and the threads that decode and parse them.
//!
//! Large bodies are never processed on the async threads, which also send Raft heartbeats. Only a
//! few are processed at a time, and the memory held by one upstream's fetches is bounded.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Up to this size, parsing a body is faster than handing it to another thread.
const SMALL_BYTES: u64 = 64 << 10;
/// Bytes that a fetch may hold without a reservation. An upstream runs few fetches at once.
pub(super) const UNBUDGETED_BYTES: u64 = 1 << 20;
/// The largest total for one upstream's larger bodies: two of the largest configurable size, or one such
/// body and its decompressed form.
pub(super) const BUDGET_BYTES: u64 = 128 << 20;
const KIB: u64 = 1 << 10;

/// Limits work on large bodies to half of the node's processors, across all upstreams.
#[derive(Debug, Clone)]
pub(super) struct BodyWorkers(Arc<Semaphore>);

/// The memory budget for one upstream's bodies.
#[derive(Debug)]
pub(super) struct BodyBudget {
    bytes: u64,
    free_kib: Arc<Semaphore>,
}

/// A reservation in a `BodyBudget`, released on drop.
pub type BodyPermit = OwnedSemaphorePermit;

impl BodyWorkers {
    /// Runs `work` on a body of `bytes` bytes, inline if it is small. Fails if the work panics.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        bytes: u64,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, tokio::task::JoinError> {
        if bytes <= SMALL_BYTES {
            return Ok(work());
        }
        // Never closed. The thread holds the permit because it outlives a cancelled fetch.
        let place = self.0.clone().acquire_owned().await.ok();
        holdfast_runtime::task::blocking(move || {
            let _place = place;
            work()
        })
        .await
    }
}

impl Default for BodyWorkers {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self(Arc::new(Semaphore::new((processors / 2).max(1))))
    }
}

impl BodyBudget {
    pub(super) fn new(bytes: u64) -> Self {
        let free_kib = Arc::new(Semaphore::new(bytes.div_ceil(KIB) as usize));
        Self { bytes, free_kib }
    }

    /// Reserves `bytes`, capped at the whole budget, if they are free.
    pub(super) fn try_reserve(&self, bytes: u64) -> Option<BodyPermit> {
        let kib = u32::try_from(bytes.min(self.bytes).div_ceil(KIB)).ok()?;
        self.free_kib.clone().try_acquire_many_owned(kib).ok()
    }

    /// Waits to reserve `bytes`, capped at the whole budget. A fetch must reserve only once, so
    /// that it never waits while holding a reservation.
    pub(super) async fn reserve(&self, bytes: u64) -> Option<BodyPermit> {
        let kib = bytes.min(self.bytes).div_ceil(KIB);
        let kib = u32::try_from(kib).unwrap_or(u32::MAX);
        self.free_kib.clone().acquire_many_owned(kib).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::{thread, time::Duration};

    use super::*;

    #[tokio::test]
    async fn a_large_body_is_worked_on_by_another_thread_and_few_at_a_time() {
        let workers = BodyWorkers(Arc::new(Semaphore::new(1)));
        let own = thread::current().id();
        let by = |bytes| workers.run(bytes, || thread::current().id());
        assert_eq!(by(SMALL_BYTES).await.unwrap(), own);
        assert_ne!(by(SMALL_BYTES + 1).await.unwrap(), own);

        let (end, ended) = std::sync::mpsc::channel::<()>();
        let first = tokio::spawn({
            let workers = workers.clone();
            async move { workers.run(u64::MAX, move || ended.recv().is_err()).await }
        });
        while workers.0.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        // Given up, and its thread works on: there is still no place for another.
        first.abort();
        _ = first.await;
        let second = workers.run(u64::MAX, || ());
        let waited = tokio::time::timeout(Duration::from_millis(50), second).await;
        assert!(waited.is_err(), "two at a time");
        drop(end);
        workers.run(u64::MAX, || ()).await.unwrap();
    }

    #[tokio::test]
    async fn body_budget_is_bounded_and_released() {
        let budget = BodyBudget::new(BUDGET_BYTES);
        let all = budget.reserve(u64::MAX).await.unwrap();
        let more = tokio::time::timeout(Duration::from_millis(50), budget.reserve(1)).await;
        assert!(more.is_err());
        drop(all);
        let _half = budget.reserve(BUDGET_BYTES / 2).await.unwrap();
        let _other = budget.reserve(BUDGET_BYTES / 2).await.unwrap();
    }
}
