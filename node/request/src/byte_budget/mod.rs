//! A number of bytes that requests reserve in the order of their arrival, unless it lets them pass.
//!
//! A reservation never exceeds the budget, so the largest request always proceeds, if only alone.
//! Nobody may wait for a budget while holding a [`Reservation`] of it: two such requests could wait for
//! each other. A request that learns its size gradually uses a [`GrowingReservation`] instead. One of
//! those at a time may overdraw the budget, and so never waits, finishes, and frees its part.

mod queue;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::limits::DEADLINE_DEFAULT;
use holdfast_raft::{
    Clock, Deadline,
    stripe::{StripedArc, StripedHandle},
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use self::queue::{ByteQueue, Grant};

/// An upload that takes this long stops reserving its declared length. One that is silent for this long
/// keeps only what has arrived.
pub const UPLOAD_PAUSE: Duration = Duration::from_millis(250);
/// How long a request without a client's deadline stays in a queue that moves.
pub(crate) const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct ByteBudget {
    limit: usize,
    queue: StripedArc<Mutex<ByteQueue>>,
    /// The one permit to exceed the limit.
    overdraft: Arc<Semaphore>,
    /// Counts the waits that ended, which shows whether the queue moves.
    served: AtomicU64,
}

/// Bytes of one budget, released on drop. The default is empty.
#[derive(Debug, Default)]
pub struct Reservation {
    grant: Grant,
    /// The queue that the bytes return to. A plain `Arc` would write its shared reference count.
    queue: Option<StripedHandle<Mutex<ByteQueue>>>,
}

/// Bytes of one budget that can grow by waiting. Its user must bound their number.
#[derive(Debug, Default)]
pub struct GrowingReservation {
    reserved: Reservation,
    overdraft: Option<OwnedSemaphorePermit>,
}

/// A request's place in a queue. Dropping it returns the bytes that the request has not received.
struct QueuePlace<'a> {
    queue: &'a Mutex<ByteQueue>,
    ticket: u64,
    granted: oneshot::Receiver<Grant>,
}

/// Returns the most that an upload may reserve after [`UPLOAD_PAUSE`]. It doubles, so that the upload
/// queues only a few times.
pub fn slow_upload_bytes(received: usize) -> usize {
    (received + (16 << 10)).next_power_of_two()
}

impl ByteBudget {
    pub fn new(limit: usize) -> Self {
        Self::with_passing(limit, 0)
    }

    /// Creates a budget in which requests that fit may pass the waiters, with up to `passed_max` bytes.
    pub(crate) fn with_passing(limit: usize, passed_max: usize) -> Self {
        let queue = ByteQueue::new(limit, passed_max);
        Self {
            limit,
            queue: StripedArc::new(Arc::new(Mutex::new(queue))),
            overdraft: Arc::new(Semaphore::new(1)),
            served: AtomicU64::new(0),
        }
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    pub(crate) fn used(&self) -> usize {
        self.queue.lock().used()
    }

    /// Returns whether more than half of the budget is taken, or a request waits for it.
    pub(crate) fn is_busy(&self) -> bool {
        let queue = self.queue.lock();
        queue.used() > self.limit / 2 || queue.has_waiters()
    }

    pub(crate) fn served(&self) -> u64 {
        self.served.load(Ordering::Relaxed)
    }

    /// Grows `held` to at least `bytes` without waiting, and returns whether that succeeded.
    pub fn try_cover(&self, held: &mut Reservation, bytes: usize) -> bool {
        let missing = bytes.min(self.limit).saturating_sub(held.bytes());
        if missing == 0 {
            return true;
        }
        let Some(more) = self.queue.lock().try_take(missing) else {
            return false;
        };
        held.merge(self.reservation(more));
        true
    }

    /// Returns whether `held` may stay reserved for a later request, without starving a waiter.
    pub(crate) fn try_prolong(&self, held: &mut Reservation) -> bool {
        self.queue.lock().try_prolong(&mut held.grant)
    }

    /// Waits for `bytes`. For none, it waits until the requests before it have theirs.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        let grant = match self.take_or_enter(bytes.min(self.limit)) {
            Ok(grant) => grant,
            // The queue keeps the sender until it has sent.
            Err(mut place) => (&mut place.granted).await.unwrap_or_default(),
        };
        self.served.fetch_add(1, Ordering::Relaxed);
        self.reservation(grant)
    }

    /// Grows `held` to `bytes` without waiting, and returns whether that succeeded. Ends its overdraft
    /// if the bytes fit.
    pub fn try_grow(&self, held: &mut GrowingReservation, bytes: usize) -> bool {
        if bytes <= self.limit && self.try_cover(&mut held.reserved, bytes) {
            held.overdraft = None;
            return true;
        }
        held.is_overdrawn()
    }

    /// Waits until `held` covers `bytes`, or may overdraw the budget.
    pub async fn grow(&self, held: &mut GrowingReservation, bytes: usize) {
        if self.try_grow(held, bytes) {
            return;
        }
        let missing = bytes.saturating_sub(held.reserved.bytes());
        tokio::select! {
            biased;
            more = self.reserve(missing), if bytes <= self.limit => held.reserved.merge(more),
            overdraft = self.overdraft.clone().acquire_owned() => {
                held.overdraft = overdraft.ok();
                self.served.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Like [`Self::grow`], but waits beyond `deadline` only while the queue moves. Returns whether
    /// it succeeded.
    pub async fn grow_in_time(
        &self,
        held: &mut GrowingReservation,
        bytes: usize,
        mut deadline: Deadline,
        clock: &Clock,
    ) -> bool {
        let mut grow = std::pin::pin!(self.grow(held, bytes));
        let queue_by = clock.deadline(QUEUE_TIMEOUT);
        loop {
            let served = self.served();
            if deadline.limit(grow.as_mut()).await.is_ok() {
                return true;
            }
            if self.served() == served || queue_by.has_passed() {
                return false;
            }
            deadline = queue_by.at_most(DEADLINE_DEFAULT);
        }
    }

    /// Reduces `held` to `bytes`, and ends its overdraft if they fit.
    pub fn shrink(&self, held: &mut GrowingReservation, bytes: usize) {
        held.reserved.shrink_to(bytes);
        self.try_grow(held, bytes);
    }

    fn take_or_enter(&self, bytes: usize) -> Result<Grant, QueuePlace<'_>> {
        let mut queue = self.queue.lock();
        if let Some(grant) = queue.try_take(bytes) {
            return Ok(grant);
        }
        let (ticket, granted) = queue.enter(bytes);
        Err(QueuePlace {
            queue: &self.queue,
            ticket,
            granted,
        })
    }

    fn reservation(&self, grant: Grant) -> Reservation {
        let queue = Some(self.queue.handle());
        Reservation { grant, queue }
    }
}

impl GrowingReservation {
    pub fn is_empty(&self) -> bool {
        self.reserved.bytes() == 0 && !self.is_overdrawn()
    }

    pub fn is_overdrawn(&self) -> bool {
        self.overdraft.is_some()
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.grant.bytes
    }

    /// Adds a reservation of the same budget.
    pub(crate) fn merge(&mut self, mut other: Self) {
        if let Some(queue) = other.queue.take() {
            self.grant.add(other.grant);
            self.queue = Some(queue);
        }
    }

    /// Splits off up to `bytes`.
    pub(crate) fn split(&mut self, bytes: usize) -> Self {
        if self.bytes() <= bytes {
            return std::mem::take(self);
        }
        Self {
            grant: self.grant.split(bytes),
            queue: self.queue.clone(),
        }
    }

    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        *self = self.split(bytes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(queue) = &self.queue {
            queue.lock().release(self.grant);
        }
    }
}

impl Drop for QueuePlace<'_> {
    fn drop(&mut self) {
        let mut queue = self.queue.lock();
        queue.leave(self.ticket);
        if let Ok(grant) = self.granted.try_recv() {
            queue.release(grant);
        }
    }
}

/// How long a client may stop reading a response that has no deadline.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Responses up to this size reserve no buffer space; the number of slots bounds them.
pub(crate) const SMALL_RESPONSE_BYTES: usize = 16 << 10;

/// The pool has no free capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Full;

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

    #[test]
    fn bytes_return_once_from_any_thread() {
        let budget = ByteBudget::new(100);
        let mut held = Reservation::default();
        assert!(budget.try_cover(&mut held, 30));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                assert!(budget.try_cover(&mut held, 100));
                drop(held.split(25));
            });
        });
        assert_eq!((held.bytes(), budget.used()), (75, 75));
        held.merge(Reservation::default());
        drop(held);
        assert_eq!(budget.used(), 0);
    }

    #[tokio::test]
    async fn cancelled_wait_keeps_nothing() {
        let budget = ByteBudget::new(100);
        let held = budget.reserve(100).await;
        let mut waits = [60, 60].map(|bytes| Box::pin(budget.reserve(bytes)));
        for wait in &mut waits {
            assert!(wait.as_mut().now_or_never().is_none());
        }
        drop(held);
        assert_eq!(budget.used(), 60);
        drop(waits);
        assert_eq!((budget.used(), budget.is_busy()), (0, false));
    }

    #[tokio::test]
    async fn growing_reservations_overdraw_one_at_a_time() {
        let budget = ByteBudget::new(100);
        let [mut first, mut second] = [(); 2].map(|()| GrowingReservation::default());
        assert!(budget.try_grow(&mut first, 50) && budget.try_grow(&mut second, 50));
        assert!(budget.grow(&mut first, 80).now_or_never().is_some());
        assert!(first.is_overdrawn() && budget.try_grow(&mut first, 1_000));
        assert!(budget.grow(&mut second, 80).now_or_never().is_none());
        budget.shrink(&mut first, 10);
        assert!(!first.is_overdrawn() && budget.try_grow(&mut second, 80));
        assert_eq!(budget.used(), 90);
    }
}
