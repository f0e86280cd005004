//! Measures disk usage and publishes it to the peers and to the tasks that reclaim space. A small
//! quota can fill within a fraction of a second, so writes bring the next measurement forward.
//! While the log is idle, it also samples the sync latency.

use std::{sync::Arc, time::Duration};

use super::NodeMaintenance;
use crate::{
    cluster::local::OpenReplicas,
    runtime::task::{self, every},
    storage::space::DiskUsage,
};

/// How often free space is measured. The log and states are measured every fifth time.
const MEASURE_EVERY: Duration = Duration::from_millis(200);
const ADD_UP_EVERY: u32 = 5;
/// The files are also measured whenever the log has turned over this fraction of the limit.
const TURNOVER_SHARE: u64 = 64;
/// Listing the files on schedule takes at most this fraction of the time, however many there are.
const LISTING_SHARE: u32 = 20;
const LISTING_PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long the log may be idle before it is synced to test the disk.
const PROBE_AFTER: Duration = Duration::from_secs(2);
/// A disk with syncs this slow is probed twice as often, so that its recovery shows sooner.
const SLOW_SYNC: Duration = Duration::from_millis(20);

/// The disk usage after the files were last listed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Measurement {
    pub(super) usage: DiskUsage,
    pub(super) log_bytes: u64,
}

impl NodeMaintenance {
    pub(crate) async fn measure_disk(self: Arc<Self>) {
        tokio::join!(self.measure_usage(), self.probe_idle_log());
    }

    /// Syncs an idle log. Stall detection, health and the Raft timeouts all rest on recent syncs.
    async fn probe_idle_log(&self) {
        let turnover = self.log.turnover();
        loop {
            let written = *turnover.borrow();
            let is_slow = self.log.sync_time() >= SLOW_SYNC;
            tokio::time::sleep(if is_slow {
                PROBE_AFTER / 2
            } else {
                PROBE_AFTER
            })
            .await;
            let is_idle = *turnover.borrow() == written;
            if is_idle && self.local.opened().is_some() && !self.space.is_out_of_space() {
                // The log reports its own failure.
                let _ = self.log.measure().await;
            }
        }
    }

    async fn measure_usage(&self) {
        let mut every = every(MEASURE_EVERY);
        let mut turnover = self.log.turnover();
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
            if is_scheduled {
                let log = self.log.clone();
                let _ = self.on_stores(move || log.sync_positions()).await;
            }
            let (clock, mut log_bytes) = (self.local.clock(), None);
            let began = clock.monotonic();
            if is_early || is_scheduled && began >= listing_due {
                let step = self.measured.borrow().usage.limit_bytes / TURNOVER_SHARE;
                turnover_due = turnover.borrow().saturating_add(step.max(1));
                log_bytes = self.measure_files(opened).await;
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
            for replica in opened.replicas() {
                replica.update_disk_decision();
                replica.hand_over_for_space().await;
            }
        }
    }

    /// Records the size of the log and the states, and returns the log's.
    async fn measure_files(&self, opened: &OpenReplicas) -> Option<u64> {
        let log = self.log.clone();
        let states: Vec<_> = opened.replicas().map(|one| one.state().clone()).collect();
        let added_up = self.on_stores(move || {
            let mut state_bytes = 0;
            for state in &states {
                state_bytes += state.disk_bytes()?;
            }
            Ok((log.disk_bytes()?, state_bytes))
        });
        let (log_bytes, state_bytes) = added_up.await.ok()?;
        self.space.set_used(log_bytes + state_bytes);
        Some(log_bytes)
    }
}
