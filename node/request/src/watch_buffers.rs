//! The budget for messages that watchers have not read yet. No other response draws on it.
//!
//! While a watcher waits for the budget, the node closes the connections of those that have stopped
//! reading. They resume from their last token. An error would not do: it would queue behind the
//! unread message.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_net::Caller;
use holdfast_raft::Clock;
use parking_lot::Mutex;

use crate::byte_budget::{ByteBudget, Full, Reservation, STALL_TIMEOUT};

/// How long a watcher may leave a message unread while another waits.
const PATIENCE: Duration = Duration::from_secs(1);
/// The same, once the other has waited for [`PATIENCE`]: many more stalled watchers may be ahead of it.
const PATIENCE_MIN: Duration = Duration::from_millis(250);
const SCAN_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct WatchBuffers {
    clock: Clock,
    budget: ByteBudget,
    /// Each reservation's holder or waiter, and the monotonic time of its last progress.
    holders: Mutex<HashMap<u64, (Caller, Duration)>>,
    next: AtomicU64,
    /// The monotonic time of the last scan for stalled watchers.
    scanned: Mutex<Duration>,
}

/// The bytes of one unread message, released on drop.
#[derive(Debug)]
pub(crate) struct WatchReservation {
    buffers: Arc<WatchBuffers>,
    number: u64,
    bytes: Reservation,
}

impl WatchBuffers {
    pub(crate) fn new(limit: usize, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            clock,
            budget: ByteBudget::new(limit),
            holders: Mutex::default(),
            next: AtomicU64::new(0),
            scanned: Mutex::default(),
        })
    }

    pub(crate) fn budget(&self) -> &ByteBudget {
        &self.budget
    }

    /// Reserves `bytes` for a message to `caller`, ending stalled watchers if necessary.
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        bytes: usize,
        caller: Option<&Caller>,
    ) -> Result<WatchReservation, Full> {
        let mut reserved = WatchReservation {
            buffers: self.clone(),
            number: self.next.fetch_add(1, Ordering::Relaxed),
            bytes: Reservation::default(),
        };
        if !self.budget.try_cover(&mut reserved.bytes, bytes) {
            reserved.bytes = Box::pin(self.wait(bytes, reserved.number, caller)).await?;
        }
        self.note_progress(reserved.number, caller);
        Ok(reserved)
    }

    async fn wait(
        &self,
        bytes: usize,
        number: u64,
        caller: Option<&Caller>,
    ) -> Result<Reservation, Full> {
        let (began, mut reserve) = (self.clock.monotonic(), pin!(self.budget.reserve(bytes)));
        loop {
            // A stalled watcher is no longer polled, but is still given its bytes when its turn comes.
            self.note_progress(number, caller);
            let waited = self.clock.monotonic().saturating_sub(began);
            if waited >= STALL_TIMEOUT {
                return Err(Full);
            }
            self.end_stalled(if waited < PATIENCE {
                PATIENCE
            } else {
                PATIENCE_MIN
            });
            if let Ok(reserved) = tokio::time::timeout(SCAN_INTERVAL, &mut reserve).await {
                return Ok(reserved);
            }
        }
    }

    fn note_progress(&self, number: u64, caller: Option<&Caller>) {
        if let Some(caller) = caller {
            let holder = (caller.clone(), self.clock.monotonic());
            self.holders.lock().insert(number, holder);
        }
    }

    fn end_stalled(&self, patience: Duration) {
        let now = self.clock.monotonic();
        let mut scanned = self.scanned.lock();
        let gap = now.saturating_sub(*scanned);
        if gap < SCAN_INTERVAL {
            return;
        }
        *scanned = now;
        drop(scanned);
        // After a gap the node itself may have stalled, and every watcher would seem to have.
        if gap >= PATIENCE_MIN {
            return;
        }
        let mut holders = self.holders.lock();
        for (_, (caller, _)) in holders.extract_if(|_, (_, since)| *since + patience <= now) {
            if !caller.is_ended() {
                tracing::info!("closing a connection because the client is not reading its watch");
                caller.end();
            }
        }
    }
}

impl Drop for WatchReservation {
    fn drop(&mut self) {
        self.buffers.holders.lock().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_net::Connections;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn a_stalled_watcher_is_ended_when_another_needs_its_bytes() {
        let clock = Clock::system();
        let connections = Connections::new("test", crate::LOOSE_LIMITS, clock.clone());
        let [stalled, healthy] =
            [(); 2].map(|()| connections.admit(1, &CancellationToken::new()).unwrap());
        let buffers = WatchBuffers::new(100, clock.clone());
        let unread = buffers.reserve(60, Some(&stalled)).await.unwrap();
        clock.advance(PATIENCE);
        drop(buffers.reserve(40, Some(&healthy)).await.unwrap());
        assert!(!stalled.is_ended(), "nobody needed its bytes");

        let closes = async {
            stalled.ended().await;
            drop(unread);
        };
        let (reserved, ()) = tokio::join!(buffers.reserve(60, Some(&healthy)), closes);
        assert!(!healthy.is_ended());
        drop(reserved.unwrap());
        assert_eq!(buffers.budget().used(), 0);
        assert!(buffers.holders.lock().is_empty());
    }
}
