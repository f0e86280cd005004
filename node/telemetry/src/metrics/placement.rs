//! The metrics of placed shards. They come from the cluster status, because no node holds all shards,
//! and so agree with `holdfast check`.

use holdfast_proto::{ShardId, v1::StatusResponse, verdict};
use prometheus_client::metrics::{family::Family, gauge::Gauge};

use super::{Metrics, Registrar, ShardLabel};

#[derive(Debug)]
pub(super) struct PlacementFamilies {
    at_risk: Family<ShardLabel, Gauge>,
    lacks_voters: Family<ShardLabel, Gauge>,
    moves_blocked: Gauge,
}

impl Metrics {
    /// Records the placement's problems in a status.
    pub fn sample_placement(&self, status: &StatusResponse) {
        let families = &self.placement;
        // A node that is out of service knows no shards.
        if status.per_shard.is_empty() {
            families.at_risk.clear();
            families.lacks_voters.clear();
        }
        for shard in &status.per_shard {
            // A node that is cut off sees no leader, and would take all voters for lost.
            let is_judged = shard.wanted_voters > 0 && !shard.leader.is_empty();
            families.set(
                shard.shard,
                is_judged && !verdict::needed_voters(status, shard).is_empty(),
                is_judged && verdict::lacks_voters(status, shard),
            );
        }
        let blocked = i64::try_from(verdict::blocked_moves(status).len());
        families.moves_blocked.set(blocked.unwrap_or(i64::MAX));
    }

    /// Creates the series at 0.
    pub(super) fn init_placement(&self, shards: ShardId) {
        for shard in 0..shards {
            self.placement.set(shard, false, false);
        }
    }
}

impl PlacementFamilies {
    pub(super) fn register(add: &mut Registrar) -> Self {
        Self {
            at_risk: add.plain(
                "shard_quorum_at_risk",
                "1 if a placed shard has a leader and a voter that is not ready, and cannot lose another; sampled every minute",
            ),
            lacks_voters: add.plain(
                "shard_lacks_voters",
                "1 if a placed shard has a leader, but fewer working voters than placement gives it; sampled every minute",
            ),
            moves_blocked: add.plain(
                "moves_blocked",
                "Moves that have an obstacle, plus 1 if a pause holds up a member's removal; sampled every minute",
            ),
        }
    }

    fn set(&self, shard: ShardId, is_at_risk: bool, lacks_voters: bool) {
        let label = ShardLabel { shard };
        self.at_risk.get_or_create(&label).set(is_at_risk.into());
        self.lacks_voters
            .get_or_create(&label)
            .set(lacks_voters.into());
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1::{NodeStatus, ShardMove, ShardStatus};

    use super::*;

    #[test]
    fn gauges_follow_the_status_of_a_placed_shard() {
        let metrics = Metrics::new();
        let sample = |status: &StatusResponse| {
            metrics.sample_placement(status);
            let (families, label) = (&metrics.placement, ShardLabel { shard: 1 });
            let at_risk = families.at_risk.get_or_create(&label).get();
            let lacks_voters = families.lacks_voters.get_or_create(&label).get();
            (at_risk, lacks_voters, families.moves_blocked.get())
        };
        let names = ["a", "b", "c"].map(str::to_owned);
        let node = |name: &String| NodeStatus {
            name: name.clone(),
            healthy: true,
            ..Default::default()
        };
        let mut status = StatusResponse {
            nodes: names.iter().map(node).collect(),
            per_shard: vec![ShardStatus {
                shard: 1,
                leader: "a".to_owned(),
                voters: names.to_vec(),
                wanted_voters: 3,
                ..Default::default()
            }],
            ..Default::default()
        };
        assert_eq!(sample(&status), (0, 0, 0));

        status.nodes[2].healthy = false;
        status.per_shard[0].r#move = Some(ShardMove {
            obstacle: "`d` does not respond".to_owned(),
            ..Default::default()
        });
        assert_eq!(sample(&status), (1, 1, 1));
        assert_eq!(sample(&StatusResponse::default()), (0, 0, 0));

        status.per_shard[0].voters.pop();
        assert_eq!(sample(&status), (0, 1, 1));
        status.per_shard[0].leader.clear();
        assert_eq!(sample(&status), (0, 0, 0));
    }
}
