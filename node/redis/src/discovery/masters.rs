//! Chooses each shard's master, in cluster mode under the `redis` slot rule. Nodes that reach each other
//! apply the same rule to the same reports, and so agree. Among the nodes that serve Redis clients:
//!
//! 1. The shard's latest leader, if it holds the shard. It stays during an election.
//! 2. Otherwise a holder.
//! 3. Otherwise any node, which routes the shard's requests.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use holdfast_proto::{
    ShardId,
    peer::{RedisNode, RedisShard},
};
use holdfast_raft::Replicas;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Endpoint,
    redirect::{Redirection, Redirections},
};

/// How long a node keeps serving a shard after it was its master. By then its peers know that it no
/// longer is, so none of them sends a client back.
const REDIRECT_AFTER: Duration = Duration::from_millis(500);

/// Instants are monotonic.
#[derive(Default)]
pub(super) struct Masters {
    /// Empty while no node serves Redis clients.
    by_shard: BTreeMap<ShardId, Master>,
    /// When this node was last the master of each shard.
    own_at: BTreeMap<ShardId, Duration>,
}

struct Master {
    id: u64,
    endpoint: Endpoint,
    /// The node names itself too.
    agrees: bool,
}

/// Returns this node's replicas for its report. One without a leader keeps that of `previous`.
pub(super) fn held_shards(replicas: &Replicas, previous: &[RedisShard]) -> Vec<RedisShard> {
    let mut held = Vec::new();
    for replica in replicas.serving().iter() {
        let shard = replica.shard();
        let current = replica.leader().map(|leader| (leader.id, leader.term));
        let latest = || find(previous, shard).map(|known| (known.leader, known.term));
        let (leader, term) = current.or_else(latest).unwrap_or_default();
        held.push(RedisShard {
            shard,
            leader,
            term,
        });
    }
    held
}

/// Returns whether a node has reported a replica of `shard`.
pub(super) fn holds(report: &RedisNode, shard: ShardId) -> bool {
    find(&report.shards, shard).is_some()
}

impl Masters {
    /// Chooses the masters of `shards` among the `live` nodes, which include this one.
    pub(super) fn update(
        &mut self,
        now: Duration,
        me: u64,
        shards: Range<ShardId>,
        live: &BTreeMap<u64, &RedisNode>,
    ) {
        self.by_shard.clear();
        for shard in shards {
            let Some((id, report)) = choose(shard, live) else {
                continue;
            };
            if id == me {
                self.own_at.insert(shard, now);
            }
            let master = Master {
                id,
                endpoint: Endpoint::of(report),
                agrees: report.mastered_shards.contains(&shard),
            };
            self.by_shard.insert(shard, master);
        }
    }

    pub(super) fn of(&self, shard: ShardId) -> Option<u64> {
        self.by_shard.get(&shard).map(|master| master.id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_shard.is_empty()
    }

    pub(super) fn shards_of(&self, node: u64) -> Vec<ShardId> {
        let own = self.by_shard.iter().filter(|(_, master)| master.id == node);
        own.map(|(&shard, _)| shard).collect()
    }

    /// Returns the shards that this node has been the master of since `since`.
    fn own_since(&self, since: Duration) -> BTreeSet<ShardId> {
        let recent = self.own_at.iter().filter(|(_, at)| **at >= since);
        recent.map(|(&shard, _)| shard).collect()
    }

    /// Returns where this node sends cluster clients. `own` is its report.
    pub(super) fn redirections(&self, now: Duration, me: u64, own: &RedisNode) -> Redirections {
        let kept = self.own_since(now.saturating_sub(REDIRECT_AFTER));
        let is_replica = own.is_serving && own.mastered_shards.is_empty();
        let mut redirections = Redirections::default();
        for (&shard, master) in &self.by_shard {
            if master.id != me && master.agrees && !kept.contains(&shard) {
                let redirection = Redirection {
                    target: master.endpoint.clone(),
                    serves_readonly: is_replica || holds(own, shard),
                };
                redirections.by_shard.insert(shard, redirection);
            }
        }
        redirections
    }

    /// Returns where a node that has left the cluster sends clients: to the last masters that it knew.
    pub(super) fn final_redirections(&self, me: u64) -> Redirections {
        let is_other = |master: &&Master| master.id != me;
        let any_other = self.by_shard.values().find(is_other);
        let by_shard = self.by_shard.iter().filter_map(|(&shard, master)| {
            let master = Some(master).filter(is_other).or(any_other)?;
            let redirection = Redirection {
                target: master.endpoint.clone(),
                serves_readonly: false,
            };
            Some((shard, redirection))
        });
        Redirections {
            by_shard: by_shard.collect(),
            is_final: true,
        }
    }
}

fn choose<'a>(shard: ShardId, live: &BTreeMap<u64, &'a RedisNode>) -> Option<(u64, &'a RedisNode)> {
    let replicas = live.values().filter_map(|it| find(&it.shards, shard));
    let leader = replicas.max_by_key(|it| it.term).map(|it| it.leader);
    let serving = live.iter().filter(|(_, report)| report.is_serving);
    let best = serving.max_by_key(|&(&id, report)| {
        // The hash spreads the shards, and moves few of them when a node comes or goes.
        let spread = xxh3_64([id, shard.into()].map(u64::to_le_bytes).as_flattened());
        let is_holder = holds(report, shard);
        (is_holder, is_holder && leader == Some(id), spread)
    });
    best.map(|(&id, &report)| (id, report))
}

/// `shards` is in shard order.
fn find(shards: &[RedisShard], shard: ShardId) -> Option<&RedisShard> {
    let index = shards.binary_search_by_key(&shard, |it| it.shard).ok()?;
    shards.get(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = 1;

    fn stranger() -> RedisNode {
        RedisNode {
            is_serving: true,
            ..RedisNode::default()
        }
    }

    fn holder(leader: u64, term: u64) -> RedisNode {
        RedisNode {
            shards: vec![RedisShard {
                shard: SHARD,
                leader,
                term,
            }],
            ..stranger()
        }
    }

    /// Node IDs count from 1.
    fn live(reports: &[RedisNode]) -> BTreeMap<u64, &RedisNode> {
        (1..).zip(reports).collect()
    }

    fn chosen(reports: &[RedisNode]) -> Option<u64> {
        choose(SHARD, &live(reports)).map(|(id, _)| id)
    }

    #[test]
    fn latest_leader_is_preferred_to_a_holder_and_that_to_any_node() {
        assert_eq!(chosen(&[holder(1, 4), holder(3, 5), holder(1, 4)]), Some(3));
        assert_eq!(chosen(&[stranger(), holder(9, 5), stranger()]), Some(2));
        assert_eq!(chosen(&[stranger(), holder(1, 5)]), Some(2));
        let stopping = RedisNode {
            is_serving: false,
            ..holder(1, 5)
        };
        assert_eq!(chosen(&[stopping.clone(), stranger()]), Some(2));
        assert_eq!(chosen(&[stopping]), None);
    }

    #[test]
    fn former_master_redirects_only_later_and_to_a_node_that_agrees() {
        let mut masters = Masters::default();
        let mut redirects = |ms, reports: &[RedisNode]| {
            let now = Duration::from_millis(ms);
            masters.update(now, 1, SHARD..SHARD + 1, &live(reports));
            let redirections = masters.redirections(now, 1, &reports[0]);
            redirections.by_shard.contains_key(&SHARD)
        };
        let agreeing = RedisNode {
            mastered_shards: vec![SHARD],
            ..holder(2, 2)
        };
        assert!(!redirects(1000, &[holder(1, 1), holder(1, 1)]));
        assert!(!redirects(1100, &[holder(2, 2), agreeing.clone()]));
        assert!(!redirects(2000, &[holder(2, 2), holder(2, 2)]));
        assert!(redirects(2000, &[holder(2, 2), agreeing]));
    }
}
