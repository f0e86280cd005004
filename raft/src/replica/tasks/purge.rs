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

use crate::{consensus::log::SpacePurge, replica::Replica, runtime::task::until_next};

const PURGE_EVERY: Duration = Duration::from_millis(500);
/// A flush of a full write buffer takes seconds on a slow disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
/// openraft drops a trigger while an older snapshot build runs, which may not reach far enough. The
/// trigger is repeated after this long.
const TRIGGER_AGAIN: Duration = Duration::from_millis(500);
/// A follower that has been silent for longer than this does not hold the log.
const FOLLOWER_COUNTS_FOR: Duration = Duration::from_secs(2);

impl Replica {
    pub(crate) async fn purge(self: Arc<Self>) {
        let mut last_index = 0;
        loop {
            until_next(PURGE_EVERY).await;
            let index = self.applied().index;
            let is_idle = std::mem::replace(&mut last_index, index) == index;
            let has_excess = self.purge_excess().await;
            if is_idle && !has_excess {
                self.wakeups.purge.wait(index, FOREVER).await;
            }
        }
    }

    /// Purges what is beyond the retention limits and not pinned. Returns whether the log was beyond
    /// those limits.
    async fn purge_excess(&self) -> bool {
        let _alone = self.log.lock_purge().await;
        let kept = self.log.keep_from(self.log_kept).min(self.applied().index);
        let has_excess = self.log.is_worth_purging(kept, self.log_kept);
        // A purge for space may retain far less, so a pin lasts until its follower is near the end.
        let near_end = self.log.keep_at_most(APPEND_BATCH_BYTES as u64);
        let caught_up = near_end.min(self.applied().index).max(kept);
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
        let mut keep_from = kept.min(self.applied().index);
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
        let (now, oldest) = (self.clock.monotonic(), self.log.keep_at_most(lag_bytes));
        let is_responsive = |follower: u64| {
            let view = self.peers.view(self.shard, follower);
            view.is_some_and(|view| now.saturating_sub(view.heard_at) < FOLLOWER_COUNTS_FOR)
        };
        self.matched()
            .into_iter()
            .filter(|&(follower, index)| index + 1 >= oldest && is_responsive(follower))
            .map(|(_, index)| index)
            .min()
    }

    async fn purge_before(&self, keep_from: u64) {
        // The flush would queue behind the suspended apply, and hold up the purges of other shards.
        if !self.state.is_usable() {
            return;
        }
        // A repair has put the state ahead of the log, and openraft reports no flush until that catches up.
        if self.applied().index > self.log_last_index() {
            return;
        }
        // Followers that need older entries get a snapshot: their append streams end here.
        if let Err(error) =
            keeping_from(&self.keep_from, keep_from, self.flush_and_purge(keep_from)).await
        {
            tracing::warn!(%error, shard = self.shard, "purging the log failed");
        }
    }

    async fn flush_and_purge(&self, keep_from: u64) -> io::Result<()> {
        let upto = keep_from.saturating_sub(1);
        let far_enough = |metrics: &openraft::RaftMetrics<_>| {
            metrics
                .snapshot
                .as_ref()
                .is_some_and(|snapshot| snapshot.index >= upto)
        };
        let flushed = async {
            loop {
                self.raft
                    .trigger()
                    .snapshot()
                    .await
                    .map_err(io::Error::other)?;
                if self
                    .raft
                    .wait(Some(TRIGGER_AGAIN))
                    .metrics(far_enough, "the state is flushed")
                    .await
                    .is_ok()
                {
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
        self.raft
            .trigger()
            .purge_log(upto)
            .await
            .map_err(io::Error::other)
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
