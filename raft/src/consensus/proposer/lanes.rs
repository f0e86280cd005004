//! Bounds the bytes of large writes in flight, so that a small write never queues behind many.
//!
//! ```text
//! small  ───────────────────────────────────────────────────────────► proposer
//! medium ─► the sending node's lane ─► (forward) ─► the leader's lane ─► proposer
//! large  ─► the sending node's lane ─► (forward) ─► the leader's lane ─► proposer
//! ```
//! A lane is first come, first served, so no write starves. The sending node's lane gives every node
//! the same share of the leader's. Lanes cover all shards of a node, because those share one log.
//! A batch passes as a whole and keeps its order.

use std::time::Duration;

use holdfast_proto::peer::{Command, command::Op};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{WINDOW, WINDOW_BYTES, batch::CommandBatch, share_of_bytes};
use crate::error::WriteError;

/// The average size of a batch's commands from which it is medium, and large.
const MEDIUM_BYTES: usize = 16 << 10;
const LARGE_BYTES: usize = 128 << 10;
/// The width of a lane with nearby voters: one entry is synced while the next is on its way.
const LANE_BYTES_MIN: usize = 2 << 20;
/// With distant voters, a lane holds one round trip of a link of 1 Gbit/s.
const BYTES_PER_MS: usize = 128 << 10;

/// The size class of a batch. Batches of one class that are merged stay in that class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteSize {
    Small,
    Medium,
    Large,
}

/// One lane for medium and one for large writes.
pub(crate) struct WriteLanes {
    medium: Semaphore,
    large: Semaphore,
}

impl WriteSize {
    /// Returns the class of a batch, and its bytes.
    pub(crate) fn of(commands: &CommandBatch) -> (Self, usize) {
        let bytes = commands.with_lengths().map(lane_bytes).sum::<usize>();
        let size = match bytes / commands.len().max(1) {
            LARGE_BYTES.. => Self::Large,
            MEDIUM_BYTES.. => Self::Medium,
            _ => Self::Small,
        };
        (size, bytes)
    }
}

impl WriteLanes {
    /// Returns the lanes for the writes that a node proposes as a leader.
    pub(crate) fn of_leader() -> Self {
        Self::with_permits(WINDOW as usize)
    }

    /// Returns the lanes for the writes that start on a node. They are wider than a leader's, so that
    /// the next write is waiting there when one ends.
    pub(crate) fn of_sender() -> Self {
        Self::with_permits(2 * WINDOW as usize)
    }

    fn with_permits(permits: usize) -> Self {
        Self {
            medium: Semaphore::new(permits),
            large: Semaphore::new(permits),
        }
    }

    /// Waits until the commands may proceed. The caller holds the permit until they have an outcome.
    /// Small writes need none. `wait` returns the voters' round trip and the time to wait.
    pub(crate) async fn enter(
        &self,
        commands: &CommandBatch,
        wait: impl FnOnce() -> (Duration, Duration),
    ) -> Result<Option<SemaphorePermit<'_>>, WriteError> {
        let (lane, bytes) = match WriteSize::of(commands) {
            (WriteSize::Small, _) => return Ok(None),
            (WriteSize::Medium, bytes) => (&self.medium, bytes),
            (WriteSize::Large, bytes) => (&self.large, bytes),
        };
        let (round_trip, timeout) = wait();
        let permit = lane.acquire_many(share_of_lane(bytes, round_trip));
        // Boxed to keep the future of a small write small.
        match Box::pin(tokio::time::timeout(timeout, permit)).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            Ok(Err(_)) => Err(WriteError::Stopped),
            Err(_) => Err(WriteError::DeadlineBefore),
        }
    }
}

/// Returns the bytes that count against a lane. Commands that free space count none, because the writes
/// in a lane may be waiting for that space.
fn lane_bytes((command, length): (&Command, usize)) -> usize {
    match command.op {
        Some(Op::Evict(_) | Op::Sweep(_)) => 0,
        _ => length,
    }
}

/// Returns a batch's share of a lane of `WINDOW` permits. A batch wider than the lane takes all of it.
fn share_of_lane(bytes: usize, round_trip: Duration) -> u32 {
    let millis = usize::try_from(round_trip.as_millis()).unwrap_or(usize::MAX);
    let width = millis
        .saturating_mul(BYTES_PER_MS)
        .clamp(LANE_BYTES_MIN, WINDOW_BYTES);
    share_of_bytes(bytes.saturating_mul(WINDOW_BYTES / width))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use holdfast_proto::peer::Evict;

    use super::*;

    const MB: usize = 1_000_000;

    fn batch(commands: usize, bytes: usize) -> CommandBatch {
        let command = Command {
            caller: "x".repeat(bytes),
            ..Default::default()
        };
        vec![command; commands].into()
    }

    fn patient() -> (Duration, Duration) {
        (Duration::ZERO, Duration::from_secs(60))
    }

    #[tokio::test]
    async fn smaller_writes_pass_waiting_large_ones() {
        let (lanes, large) = (WriteLanes::of_leader(), batch(1, MB));
        let first = lanes.enter(&large, patient).await.unwrap();
        let _second = lanes.enter(&large, patient).await.unwrap();
        let mut third = Box::pin(lanes.enter(&large, patient));
        assert!(third.as_mut().now_or_never().is_none());
        for smaller in [batch(1_000, 256), batch(1, 50_000)] {
            let entered = lanes.enter(&smaller, patient).now_or_never();
            assert!(matches!(entered, Some(Ok(_))));
        }
        drop(first);
        assert!(third.await.unwrap().is_some());
    }

    #[tokio::test]
    async fn the_largest_write_passes_alone_and_a_late_one_is_not_applied() {
        let (lanes, largest) = (WriteLanes::of_leader(), batch(1, 8 << 20));
        let _first = lanes.enter(&largest, patient).await.unwrap();
        let hurried = || (Duration::ZERO, Duration::from_millis(1));
        let late = lanes.enter(&largest, hurried).await.unwrap_err();
        assert!(late.not_applied());
    }

    #[tokio::test]
    async fn an_eviction_passes_a_full_lane() {
        let (lanes, write) = (WriteLanes::of_leader(), batch(1, 50_000));
        let _full = lanes.enter(&batch(50, 50_000), patient).await.unwrap();
        assert!(lanes.enter(&write, patient).now_or_never().is_none());
        let mut eviction = write.into_commands();
        eviction[0].op = Some(Op::Evict(Evict::default()));
        let eviction = CommandBatch::from(eviction);
        let entered = lanes.enter(&eviction, patient).now_or_never();
        assert!(matches!(entered, Some(Ok(None))));
    }

    #[test]
    fn lanes_widen_with_the_round_trip() {
        let writes = |millis| WINDOW / share_of_lane(MB, Duration::from_millis(millis));
        assert_eq!([0, 10, 64, 5_000].map(writes), [2, 2, 8, 16]);
    }
}
