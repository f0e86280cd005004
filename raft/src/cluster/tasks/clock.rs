//! Keeps the node's estimate of the cluster's time current, and saves the error of its wall clock for
//! the next start.

use std::{sync::Arc, time::Duration};

use super::NodeMaintenance;
use crate::runtime::task::{self, every};

const COMPARE_EVERY: Duration = Duration::from_millis(500);

impl NodeMaintenance {
    pub(crate) async fn compare_clock(self: Arc<Self>) {
        let opened = self.local.until_opened().await;
        // All shards follow the same clocks, and every node has shard 0.
        let first = opened.routes.first();
        let (clock, estimate) = (self.local.clock(), opened.peers.time_estimate());
        let (mut every, mut has_failed) = (every(COMPARE_EVERY), false);
        loop {
            every.tick().await;
            // While reads wait for a leader that was paused, the estimate runs on and corrects it.
            let Some(time) = first.running_time() else {
                continue;
            };
            estimate.keep(clock, time);
            // The lag bounds the delay of the leader's time. A proof from before a jump of the wall clock
            // does not say whether that clock or the kept time is wrong.
            let current_at = first.read_position().current_at;
            let current_at = current_at.filter(|at| clock.unpaused().contains(at));
            let lag = current_at.map(|at| first.lag_since(at));
            let unsaved = lag.and_then(|lag| estimate.unsaved(clock, lag));
            let Some((correction_ms, dir)) = unsaved.zip(self.local.durable_dir()) else {
                continue;
            };
            let (peers, dir) = (opened.peers.clone(), dir.to_owned());
            let saved = task::blocking_io(move || peers.time_estimate().save(&dir, correction_ms));
            let saved = saved.await;
            if !has_failed && let Err(error) = &saved {
                tracing::warn!(%error, "cannot save the error of this node's clock");
            }
            has_failed = saved.is_err();
        }
    }
}
