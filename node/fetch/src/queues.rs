//! The fetch queues of all upstreams, and this node's share of each upstream's limits.

use std::{collections::HashMap, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use holdfast_eviction::access_times::AccessTimes;
use holdfast_policy::{Policy, proxy::ProxySettings};
use holdfast_proto::{Key, ShardId};
use holdfast_raft::Replica;
use holdfast_upstream::LimitShare;

use crate::{context::NodeContext, queue::FetchQueue};

/// A node that leads no shard has this fraction of a proxy's default limit, beside the leaders' whole.
const FOLLOWER_SHARE: u32 = 4;

type QueueMap = HashMap<String, Arc<FetchQueue>>;

pub struct FetchQueues {
    node: Arc<NodeContext>,
    access_times: Arc<AccessTimes>,
    by_upstream: ArcSwap<QueueMap>,
}

impl FetchQueues {
    pub(crate) fn new(node: Arc<NodeContext>, access_times: Arc<AccessTimes>) -> Self {
        let by_upstream = ArcSwap::default();
        Self {
            node,
            access_times,
            by_upstream,
        }
    }

    /// Returns an upstream's queue, which is created on first use.
    pub fn get(&self, upstream: &str) -> Arc<FetchQueue> {
        if let Some(queue) = self.all().get(upstream) {
            return queue.clone();
        }
        let new = FetchQueue::new(
            upstream,
            self.node.metrics.upstream(upstream),
            self.node.clock.clone(),
            self.access_times.clone(),
            self.node.replicas.memory_budget().requests,
        );
        if let Some(upstream) = self.node.rules.load().upstream(upstream) {
            new.set_limits(upstream);
        }
        self.by_upstream.rcu(|queues| {
            let mut queues = HashMap::clone(queues);
            queues
                .entry(upstream.to_owned())
                .or_insert_with(|| new.clone());
            queues
        });
        // Set the limits again: a reload may have run before the queue was in the map.
        let queue = self.all().get(upstream).cloned().unwrap_or(new);
        if let Some(upstream) = self.node.rules.load().upstream(upstream) {
            queue.set_limits(upstream);
        }
        queue
    }

    /// Returns the queues that exist. Do not hold the result across an await.
    pub(crate) fn all(&self) -> arc_swap::Guard<Arc<QueueMap>> {
        self.by_upstream.load()
    }

    /// Returns when the key's fetch began, here or on the leader at this node's request.
    pub(crate) fn in_flight_since(&self, key: &Key, policy: &Policy) -> Option<Duration> {
        self.all().get(&*policy.upstream)?.in_flight.read(key)
    }

    pub(crate) fn end_flights(&self, shard: ShardId, but: Option<u64>) {
        for queue in self.all().values() {
            queue.end_all_but(shard, but);
        }
    }

    /// Ends a shard's flights as soon as the term or the leader changes, because another fetch of
    /// their keys may then start.
    pub(crate) async fn end_lost_claims(&self, replica: &Replica) {
        let mut leader = replica.watch_leader();
        loop {
            let known = *leader.borrow_and_update();
            if let Some(leader) = known {
                self.end_flights(replica.shard(), leader.is_self.then_some(leader.term));
            }
            if leader.changed().await.is_err() {
                return;
            }
        }
    }

    /// Gives this node its share of the limits, in proportion to the shards that it fetches for.
    pub(crate) fn apply_limits(&self) {
        if !self.node.has_upstreams() {
            return;
        }
        // The shards with slots have equal numbers of them, to within one.
        let replicas = self.node.data_replicas().into_iter();
        let led = replicas
            .filter(|replica| replica.leads().is_some() || self.node.is_failing_over(replica));
        let shards = self.node.replicas.data_shards().len();
        let fetched = led.count() + self.node.unheld_outages().len();
        let share = LimitShare::new(fetched as u32, shards as u32);
        // A proxy's calls borrow further turns from a leader, unless that is far away or lost.
        let leader = self.node.replicas.first().and_then(|first| first.leader());
        let can_borrow = leader.is_some_and(|leader| !self.node.is_far(leader.id));
        let proxy_share = match fetched {
            0 if can_borrow => LimitShare::new(1, FOLLOWER_SHARE),
            0 => LimitShare::default(),
            _ => share,
        };
        let rules = self.node.rules.load();
        let settings = &rules.policy_set().node;
        for upstream in rules.upstreams() {
            let has_default_limit = |proxy: &Arc<ProxySettings>| {
                *proxy.upstream == *upstream.name() && !proxy.limits.restrict_calls()
            };
            if !settings.per_node_upstreams.contains(upstream.name()) {
                let is_proxied = settings.proxies.iter().any(has_default_limit);
                upstream.set_share(if is_proxied { proxy_share } else { share });
            }
            if let Some(queue) = self.all().get(upstream.name()) {
                queue.set_limits(upstream);
            }
        }
    }
}
