//! Keeps the log bounded: flushes the state, then purges the entries beyond the retention limits.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{limits::APPEND_BATCH_BYTES, timeline::FOREVER};

use super::StateWakeup;
use crate::{
    consensus::log::{LogKept, ShardLog, SpacePurge, pins::LogPins},
    replica::{Wiring, group::RaftGroup},
    runtime::task::until_next,
    state::State,
};

const PURGE_EVERY: Duration = Duration::from_millis(500);
/// A flush of a full write buffer takes seconds on a slow disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
/// openraft drops a trigger while an older snapshot build runs, which may not reach far enough. The
/// trigger is repeated after this long.
const TRIGGER_AGAIN: Duration = Duration::from_millis(500);
/// A follower that has been silent for longer than this does not hold the log.
const FOLLOWER_COUNTS_FOR: Duration = Duration::from_secs(2);

pub(crate) struct LogPurger {
    group: Arc<RaftGroup>,
    state: Arc<State>,
    log: ShardLog,
    log_kept: LogKept,
    pins: LogPins,
    keep_from: Arc<AtomicU64>,
    pub(super) wakeup: StateWakeup,
}

impl LogPurger {
    pub(crate) fn new(wiring: &Wiring) -> Self {
        Self {
            group: wiring.group.clone(),
            state: wiring.state.clone(),
            log: wiring.log.clone(),
            log_kept: wiring.parts.log_kept,
            pins: wiring.network.pins.clone(),
            keep_from: wiring.network.keep_from.clone(),
            wakeup: StateWakeup::default(),
        }
    }

    pub(super) async fn run(self: Arc<Self>) {
        let mut last_index = 0;
        loop {
            until_next(PURGE_EVERY).await;
            let index = self.state.applied().index;
            let is_idle = std::mem::replace(&mut last_index, index) == index;
            let has_excess = self.run_once().await;
            if is_idle && !has_excess {
                self.wakeup.wait(index, FOREVER).await;
            }
        }
    }

    /// Purges what is beyond the retention limits and not pinned. Returns whether the log was beyond
    /// those limits.
    pub(super) async fn run_once(&self) -> bool {
        let _alone = self.log.lock_purge().await;
        let applied = self.state.applied().index;
        let kept = self.log.keep_from(self.log_kept).min(applied);
        let has_excess = self.log.is_worth_purging(kept, self.log_kept);
        // A purge for space may retain far less, so a pin lasts until its follower is near the end.
        let near_end = self.log.keep_at_most(APPEND_BATCH_BYTES as u64);
        let caught_up = near_end.min(applied).max(kept);
        let keep_from = self.pins.keep_from(caught_up).min(kept);
        if self.log.is_worth_purging(keep_from, self.log_kept) {
            self.purge_before(keep_from).await;
        }
        has_excess
    }

    /// Returns the approximate size of this replica's log.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.log.retained_bytes()
    }

    /// Purges applied entries to keep the log within its share of the disk.
    pub(crate) async fn purge_for_space(&self, limits: SpacePurge) {
        let _alone = self.log.lock_purge().await;
        let kept = self.log.keep_at_most(limits.keep_bytes);
        let mut keep_from = kept.min(self.state.applied().index);
        // Pins come first: given a lagging follower's own index, they would count it as caught up.
        if limits.spares_snapshots {
            keep_from = self.pins.keep_from(keep_from);
        }
        if let Some(needed) = self.needed_by_followers(limits.lag_bytes) {
            keep_from = keep_from.min(needed);
        }
        // openraft postpones a purge while its entries are in flight.
        let requested = self.keep_from.load(Ordering::Relaxed);
        let first = requested.max(self.log.first_index());
        if keep_from > first && self.log.bytes_between(first, keep_from) >= limits.min_bytes {
            self.purge_before(keep_from).await;
        }
    }

    /// Returns the lowest match index of the responsive followers that lag by at most `lag_bytes`.
    fn needed_by_followers(&self, lag_bytes: u64) -> Option<u64> {
        let oldest = self.log.keep_at_most(lag_bytes);
        let is_responsive = |id| self.group.recent_view(id, FOLLOWER_COUNTS_FOR).is_some();
        let mut followers = self.group.matched();
        followers.retain(|&(id, index)| index + 1 >= oldest && is_responsive(id));
        followers.into_iter().map(|(_, index)| index).min()
    }

    async fn purge_before(&self, keep_from: u64) {
        // The flush would queue behind the suspended apply, and hold up the purges of other shards.
        if !self.state.is_usable() {
            return;
        }
        // A repair has put the state ahead of the log, and openraft reports no flush until that catches up.
        if self.state.applied().index > self.log.last_index() {
            return;
        }
        // Followers that need older entries get a snapshot: their append streams end here.
        if let Err(error) =
            keeping_from(&self.keep_from, keep_from, self.flush_and_purge(keep_from)).await
        {
            tracing::warn!(%error, shard = self.group.shard, "purging the log failed");
        }
    }

    async fn flush_and_purge(&self, keep_from: u64) -> io::Result<()> {
        let (raft, upto) = (&self.group.raft, keep_from.saturating_sub(1));
        let is_flushed = |metrics: &openraft::RaftMetrics<_>| {
            metrics.snapshot.as_ref().is_some_and(|id| id.index >= upto)
        };
        let flushed = async {
            loop {
                raft.trigger().snapshot().await.map_err(io::Error::other)?;
                let wait = raft.wait(Some(TRIGGER_AGAIN));
                let reached = wait.metrics(is_flushed, "the state is flushed");
                if reached.await.is_ok() {
                    return io::Result::Ok(());
                }
            }
        };
        let timeout =
            || io::Error::new(io::ErrorKind::TimedOut, "the state was not flushed in time");
        tokio::time::timeout(FLUSH_TIMEOUT, flushed)
            .await
            .map_err(|_| timeout())??;
        crate::runtime::failpoint!("purge.flushed");
        let purged = raft.trigger().purge_log(upto).await;
        purged.map_err(io::Error::other)
    }
}

/// Raises `bound` for a purge, which ends the streams of followers that need older entries.
/// Restores it if the purge fails: followers between the log's start and the bound would otherwise
/// get neither entries nor a snapshot.
async fn keeping_from(
    bound: &AtomicU64,
    keep_from: u64,
    purge: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    let before = bound.fetch_max(keep_from, Ordering::Relaxed);
    let purged = purge.await;
    if purged.is_err() {
        bound.store(before, Ordering::Relaxed);
    }
    purged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn followers_are_served_from_the_log_again_after_a_purge_that_failed() {
        let bound = AtomicU64::new(10);
        let purge = async {
            assert_eq!(
                bound.load(Ordering::Relaxed),
                100,
                "streams that need what goes end before it goes"
            );
            Err(io::Error::other("the disk is full"))
        };
        assert!(keeping_from(&bound, 100, purge).await.is_err());
        assert_eq!(bound.load(Ordering::Relaxed), 10);
        keeping_from(&bound, 100, async { Ok(()) })
            .await
            .expect("it went");
        assert_eq!(bound.load(Ordering::Relaxed), 100);
        keeping_from(&bound, 50, async { Ok(()) })
            .await
            .expect("it went before");
        assert_eq!(
            bound.load(Ordering::Relaxed),
            100,
            "what is gone stays gone"
        );
    }
}
