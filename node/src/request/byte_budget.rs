//! A number of bytes that requests reserve in the order of their arrival.
//!
//! A reservation never exceeds the budget, so the largest request always proceeds, if only alone.
//! Nobody may wait for a budget while holding a part of it: two such requests could wait for each other.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

#[derive(Debug)]
pub(crate) struct ByteBudget {
    limit: usize,
    free: Arc<Semaphore>,
    /// Counts the waits that ended, which shows whether the queue moves.
    served: AtomicU64,
}

/// Bytes of one budget, released on drop. The default is empty.
#[derive(Debug, Default)]
pub(crate) struct Reservation(Option<OwnedSemaphorePermit>);

impl ByteBudget {
    pub(crate) fn new(limit: usize) -> Self {
        let limit = limit.min(Semaphore::MAX_PERMITS);
        Self {
            limit,
            free: Arc::new(Semaphore::new(limit)),
            served: AtomicU64::new(0),
        }
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    pub(crate) fn used(&self) -> usize {
        self.limit.saturating_sub(self.free.available_permits())
    }

    pub(super) fn is_half_full(&self) -> bool {
        self.used() > self.limit / 2
    }

    pub(super) fn served(&self) -> u64 {
        self.served.load(Ordering::Relaxed)
    }

    /// Grows `held` to at least `bytes` without waiting, and returns whether that succeeded.
    pub(crate) fn try_cover(&self, held: &mut Reservation, bytes: usize) -> bool {
        let missing = bytes.min(self.limit).saturating_sub(held.bytes());
        if missing == 0 {
            return true;
        }
        let more = self.free.clone().try_acquire_many_owned(permits(missing));
        more.map(|more| held.merge(Reservation(Some(more)))).is_ok()
    }

    /// Waits for `bytes`.
    pub(crate) async fn reserve(&self, bytes: usize) -> Reservation {
        let wanted = permits(bytes.min(self.limit));
        // The semaphore is never closed.
        let reserved = self.free.clone().acquire_many_owned(wanted).await.ok();
        self.served.fetch_add(1, Ordering::Relaxed);
        Reservation(reserved)
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// Adds a reservation of the same budget.
    pub(crate) fn merge(&mut self, other: Self) {
        match (&mut self.0, other.0) {
            (Some(held), Some(more)) => held.merge(more),
            (None, more) => self.0 = more,
            (Some(_), None) => {}
        }
    }

    /// Splits off up to `bytes`.
    pub(crate) fn split(&mut self, bytes: usize) -> Self {
        if self.bytes() <= bytes {
            return std::mem::take(self);
        }
        Self(self.0.as_mut().and_then(|held| held.split(bytes)))
    }

    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        *self = self.split(bytes);
    }
}

fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_request_above_the_limit_proceeds_alone_and_in_its_turn() {
        let (budget, mut first) = (ByteBudget::new(100), Reservation::default());
        assert!(budget.try_cover(&mut first, 30) && budget.try_cover(&mut first, 40));
        assert_eq!(budget.used(), 40);
        let mut huge = Box::pin(budget.reserve(1_000));
        assert!(huge.as_mut().now_or_never().is_none());
        assert!(!budget.try_cover(&mut Reservation::default(), 1));
        drop(first);
        let mut huge = huge.await;
        assert!(budget.try_cover(&mut huge, 1_000));
        huge.shrink_to(10);
        assert_eq!((budget.used(), budget.served()), (10, 1));
    }
}
