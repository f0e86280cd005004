//! Gives this node its share of each upstream's limits, in proportion to the shards that it fetches for.

use std::sync::Arc;

use crate::{refresh::Refresher, upstream::LimitShare};

impl Refresher {
    pub(crate) async fn follow_limits(self: Arc<Self>) {
        let mut reconfigured = self.reconfigured.subscribe();
        loop {
            self.apply_limits();
            // A node that was cut off reports its calls, even if it leads no shard now.
            for queue in self.queues.load_full().values() {
                self.reserve_calls(queue);
            }
            if reconfigured.changed().await.is_err() {
                return;
            }
        }
    }

    pub(crate) fn apply_limits(&self) {
        if !self.has_upstreams() {
            return;
        }
        // The shards with slots have equal numbers of them, to within one.
        let replicas = self.data_replicas().into_iter();
        let led =
            replicas.filter(|replica| replica.leads().is_some() || self.is_failing_over(replica));
        let share = LimitShare::new(led.count() as u32, self.replicas.data_shards().len() as u32);
        let rules = self.rules.load();
        let per_node = &rules.policy_set().node.per_node_upstreams;
        for upstream in rules.upstreams() {
            if !per_node.contains(upstream.name()) {
                upstream.set_share(share);
            }
            if let Some(queue) = self.queues.load().get(upstream.name()) {
                queue.set_limits(upstream);
            }
        }
    }
}
