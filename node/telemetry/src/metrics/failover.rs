//! The metrics of failover mode.

use holdfast_proto::ShardId;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};

use super::{Metrics, OutcomeLabel, Registrar, ShardLabel};

const FETCH_OUTCOMES: [&str; 2] = ["succeeded", "failed"];

#[derive(Debug)]
pub(super) struct FailoverFamilies {
    active: Family<ShardLabel, Gauge>,
    overlay_bytes: Gauge,
    fetches: Family<OutcomeLabel, Counter>,
}

impl Metrics {
    pub fn failover_active(&self, shard: ShardId, is_active: bool) {
        let active = self.failover.active.get_or_create(&ShardLabel { shard });
        active.set(i64::from(is_active));
    }

    pub fn failover_overlay_bytes(&self, bytes: usize) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.failover.overlay_bytes.set(bytes);
    }

    /// Counts an upstream call made without a leader.
    pub fn failover_fetched(&self, has_succeeded: bool) {
        let outcome = FETCH_OUTCOMES[usize::from(!has_succeeded)];
        let fetches = &self.failover.fetches;
        fetches.get_or_create(&OutcomeLabel { outcome }).inc();
    }

    /// Creates the series at 0.
    pub(super) fn init_failover(&self, shards: ShardId) {
        for shard in 0..shards {
            self.failover_active(shard, false);
        }
        let fetches = &self.failover.fetches;
        for outcome in FETCH_OUTCOMES {
            fetches.get_or_create(&OutcomeLabel { outcome }).inc_by(0);
        }
    }
}

impl FailoverFamilies {
    pub(super) fn values_fetched(&self) -> u64 {
        let outcome = FETCH_OUTCOMES[0];
        self.fetches.get_or_create(&OutcomeLabel { outcome }).get()
    }

    pub(super) fn register(add: &mut Registrar) -> Self {
        Self {
            active: add.plain(
                "failover_active",
                "1 while this node serves the shard in failover mode, without a leader",
            ),
            overlay_bytes: add.bytes(
                "failover_overlay",
                "Memory taken by the values that this node fetched in failover mode",
            ),
            fetches: add.plain(
                "failover_fetches",
                "Upstream calls that this node made in failover mode, by outcome",
            ),
        }
    }
}
