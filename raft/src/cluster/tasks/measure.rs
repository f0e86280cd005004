//! Measures disk usage and publishes it to the peers and to the tasks that reclaim space. A small
//! quota can fill within a fraction of a second, so writes bring the next measurement forward.
//! While the log is idle, it also samples the sync latency.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::ShardId;
use tokio::sync::watch;

use super::NodeMaintenance;
use crate::{
    cluster::{local::OpenReplicas, reports::holders},
    route::Route,
    runtime::task::{self, every},
    state::Applied,
    storage::space::DiskUsage,
};

/// How often free space is measured while the log is written or a disk is full. Every fifth measurement
/// includes the log and states, and is never skipped.
const MEASURE_EVERY: Duration = Duration::from_millis(200);
const ADD_UP_EVERY: u32 = 5;
/// The files are also measured whenever the log has turned over this fraction of the limit.
const TURNOVER_SHARE: u64 = 64;
/// Listing the files on schedule takes at most this fraction of the time, however many there are.
const LISTING_SHARE: u32 = 20;
const LISTING_PAUSE_MAX: Duration = Duration::from_secs(5);
/// A state's files are listed on schedule for this long after its entries or its size changed, because
/// flushes and compactions follow.
const ACTIVE_FOR: Duration = Duration::from_secs(3);
/// An idle state's files are listed after each tick, and at least this often.
const LIST_IDLE_EVERY: Duration = Duration::from_secs(60);
/// How long the log may be idle before it is synced to test a disk that seems healthy.
const PROBE_AFTER: Duration = Duration::from_secs(10);
/// The same while the disk is slow, so that its recovery shows soon, or while an election needs its latency.
const PROBE_SOON_AFTER: Duration = Duration::from_secs(1);
const SLOW_SYNC: Duration = Duration::from_millis(20);
/// The pause between two counts of the members that hold the data.
const COUNT_PAUSE: Duration = Duration::from_millis(500);

/// The disk usage after the files were last listed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Measurement {
    pub(super) usage: DiskUsage,
    pub(super) log_bytes: u64,
}

/// The last listing of a state's files. Instants are monotonic.
#[derive(Clone, Copy)]
struct StateListing {
    applied: Applied,
    bytes: u64,
    at: Duration,
    active_until: Duration,
}

impl StateListing {
    fn new(previous: Option<&Self>, applied: Applied, bytes: u64, at: Duration) -> Self {
        let active_until = previous.map_or(Duration::ZERO, |previous| {
            if (previous.applied.revision, previous.bytes) == (applied.revision, bytes) {
                previous.active_until
            } else {
                at + ACTIVE_FOR
            }
        });
        Self {
            applied,
            bytes,
            at,
            active_until,
        }
    }

    fn is_outdated(&self, applied_index: u64, now: Duration) -> bool {
        applied_index != self.applied.index
            || now < self.active_until
            || now >= self.at + LIST_IDLE_EVERY
    }
}

impl NodeMaintenance {
    pub(crate) async fn measure_disk(self: Arc<Self>) {
        let (report_full, is_full) = watch::channel(false);
        tokio::join!(
            self.measure_usage(report_full),
            self.hand_over_while_full(is_full),
            self.probe_idle_log()
        );
    }

    /// Counts the other members that hold the data, for as long as an epoch's space is needed.
    pub(crate) async fn count_holders(self: Arc<Self>) {
        let others = &self.space.other_holders;
        loop {
            // A count must last until the next listing, which may use it.
            let requested = tokio::time::timeout(LISTING_PAUSE_MAX * 2, others.requested());
            if requested.await.is_err() {
                others.set(None);
                others.requested().await;
            }
            let count = holders::count_others(&self.local).await;
            others.set(Some(count));
            tokio::time::sleep(COUNT_PAUSE).await;
        }
    }

    /// Syncs an idle log. Stall detection, health and the Raft timeouts all rest on recent syncs.
    async fn probe_idle_log(&self) {
        let turnover = self.log.turnover();
        let mut written = 0;
        let mut every = every(PROBE_SOON_AFTER);
        let mut idle_for = Duration::ZERO;
        loop {
            every.tick().await;
            let Some(opened) = self.local.opened() else {
                continue;
            };
            idle_for += PROBE_SOON_AFTER;
            let total = *turnover.borrow();
            if std::mem::replace(&mut written, total) != total {
                idle_for = Duration::ZERO;
            }
            let held = opened.routes.held();
            let is_urgent = self.log.sync_time() >= SLOW_SYNC
                || held.iter().any(|replica| replica.leader().is_none());
            let due_after = if is_urgent {
                PROBE_SOON_AFTER
            } else {
                PROBE_AFTER
            };
            if idle_for >= due_after && !self.space.is_out_of_space() {
                // The log reports its own failure.
                let _ = self.log.measure().await;
                idle_for = Duration::ZERO;
            }
        }
    }

    /// Transfers leadership while the file system is full. A transfer can take seconds, during which the
    /// measurements must continue, or the node would stay out of service after space is freed.
    async fn hand_over_while_full(&self, mut is_full: watch::Receiver<bool>) {
        let hand_over = || async {
            loop {
                if let Some(opened) = self.local.opened() {
                    let held = opened.routes.held();
                    let disks = held.iter().map(|replica| &replica.quotas().disks);
                    join_all(disks.map(|disks| disks.hand_over_for_space())).await;
                }
                tokio::time::sleep(MEASURE_EVERY).await;
            }
        };
        while is_full.wait_for(|&is_full| is_full).await.is_ok() {
            tokio::select! {
                () = hand_over() => {}
                _ = is_full.changed() => {}
            }
        }
    }

    async fn measure_usage(&self, report_full: watch::Sender<bool>) {
        let mut every = every(MEASURE_EVERY);
        let mut turnover = self.log.turnover();
        let mut listings = BTreeMap::new();
        let mut was_full = false;
        let mut measured_turnover = 0;
        let (mut ticks, mut turnover_due, mut listing_due) = (0u32, u64::MAX, Duration::ZERO);
        loop {
            let is_early = tokio::select! {
                _ = every.tick() => false,
                () = self.remeasure.notified() => true,
                _ = async { turnover.wait_for(|bytes| *bytes >= turnover_due).await.is_ok() } => true,
            };
            let Some(opened) = self.local.opened() else {
                continue;
            };
            let is_scheduled = !is_early && ticks.is_multiple_of(ADD_UP_EVERY);
            ticks = ticks.wrapping_add(u32::from(!is_early));
            let written = *turnover.borrow();
            let is_idle = std::mem::replace(&mut measured_turnover, written) == written
                && !was_full
                && !opened.peers.knows_full_disk();
            if is_idle && !is_early && !is_scheduled {
                continue;
            }
            if is_scheduled {
                let log = self.log.clone();
                let _ = self.on_stores(move || log.sync_positions()).await;
            }
            let (clock, mut log_bytes) = (self.local.clock(), None);
            let began = clock.monotonic();
            if is_early || is_scheduled && began >= listing_due {
                let step = self.measured.borrow().usage.limit_bytes / TURNOVER_SHARE;
                turnover_due = turnover.borrow().saturating_add(step.max(1));
                log_bytes = self.measure_files(opened, &mut listings, is_early).await;
                let took = clock.monotonic().saturating_sub(began);
                listing_due = began + (took * LISTING_SHARE).min(LISTING_PAUSE_MAX);
            }
            let space = self.space.clone();
            match task::blocking_io(move || space.measure()).await {
                Ok(usage) => {
                    opened.peers.set_disk(usage);
                    if let Some(log_bytes) = log_bytes {
                        self.measured.send_replace(Measurement { usage, log_bytes });
                    }
                }
                Err(error) => tracing::warn!(%error, "measuring the disk failed"),
            }
            // While all disks have space, only a shard that still refuses values can decide otherwise.
            let is_full = opened.peers.knows_full_disk();
            let decides_all = is_scheduled || is_full || was_full;
            was_full = is_full;
            for replica in opened.routes.held().iter() {
                if decides_all || replica.refuses_values() {
                    replica.quotas().update_disk_decision();
                }
            }
            let is_own_full = opened.peers.file_system_is_full();
            if *report_full.borrow() != is_own_full {
                report_full.send_replace(is_own_full);
            }
        }
    }

    /// Records the size of the log and the states, and returns the log's. Idle states keep their last
    /// size, unless `lists_all` is set.
    async fn measure_files(
        &self,
        opened: &OpenReplicas,
        listings: &mut BTreeMap<ShardId, StateListing>,
        lists_all: bool,
    ) -> Option<u64> {
        let (log, now) = (self.log.clone(), self.local.clock().monotonic());
        let (held, mut outdated) = (opened.routes.held(), Vec::new());
        listings.retain(|shard, _| held.iter().any(|replica| replica.shard() == *shard));
        for replica in held.iter() {
            let (last, applied) = (listings.get(&replica.shard()), replica.applied());
            if lists_all || last.is_none_or(|last| last.is_outdated(applied.index, now)) {
                outdated.push((replica.state().clone(), applied));
            }
        }
        let (space, limit_bytes) = (self.space.clone(), self.measured.borrow().usage.limit_bytes);
        // Until the node has caught up, an earlier epoch may be the only data that it has.
        let has_data = |route: &Route| match route.local() {
            Some(replica) => !replica.must_catch_up(),
            None => route.leader().is_some(),
        };
        let may_delete = limit_bytes > 0 && opened.routes.all().iter().all(has_data);
        let listed = self.on_stores(move || {
            if let Err(error) = space.limit_copies(limit_bytes, may_delete) {
                tracing::debug!(%error, "cannot measure or delete the kept copies");
            }
            let mut sizes = Vec::with_capacity(outdated.len());
            for (state, applied) in outdated {
                sizes.push((state.shard(), applied, state.disk_bytes()?));
            }
            Ok((log.disk_bytes()?, sizes))
        });
        let (log_bytes, sizes) = listed.await.ok()?;
        for (shard, applied, bytes) in sizes {
            let listing = StateListing::new(listings.get(&shard), applied, bytes, now);
            listings.insert(shard, listing);
        }
        let state_bytes: u64 = listings.values().map(|listing| listing.bytes).sum();
        self.space.set_used(log_bytes + state_bytes);
        Some(log_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_listed_while_it_changes_and_rarely_when_idle() {
        let (at, applied) = (Duration::from_secs, Applied::default());
        let idle = StateListing::new(None, applied, 100, at(0));
        assert!(!idle.is_outdated(0, at(1)));
        assert!(idle.is_outdated(1, at(1)) && idle.is_outdated(0, LIST_IDLE_EVERY));
        let compacted = StateListing::new(Some(&idle), applied, 50, at(60));
        assert!(compacted.is_outdated(0, at(61)));
        let settled = StateListing::new(Some(&compacted), applied, 50, at(63));
        assert!(!settled.is_outdated(0, at(64)));
    }
}
