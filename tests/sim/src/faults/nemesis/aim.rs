//! Picks the victims of a fault. It favours leaders, and the moment after a write was acknowledged.

use std::time::Duration;

use super::Nemesis;
use crate::world::NodeId;

/// How long the nemesis waits for the moment at which it aims a fault.
pub(super) const AIM_TIMEOUT: Duration = Duration::from_secs(1);

impl Nemesis {
    /// Picks a node, possibly after waiting for an acknowledgement.
    pub(super) async fn target(self) -> NodeId {
        let world = self.world;
        if world.chance(0.5)
            && let Some(node) = world.next_acknowledgement(AIM_TIMEOUT).await
            && world.chance(0.3)
        {
            return node;
        }
        let shard = world.index(world.plan().shards.into()) as u32;
        match world.leader(shard) {
            Some(leader) if world.chance(0.6) => leader,
            _ => world.any_node(),
        }
    }

    /// Picks one node, a majority, or all nodes.
    pub(super) async fn targets(self) -> Vec<NodeId> {
        let first = self.target().await;
        let mut nodes = self.shuffled_without(first);
        let others = nodes.len();
        nodes.truncate(self.world.pick(&[0, 0, 0, others.div_ceil(2), others]));
        nodes.push(first);
        nodes
    }

    /// Picks one direction of one link, or of all links of a node.
    pub(super) async fn links(self) -> Vec<(NodeId, NodeId)> {
        let node = self.target().await;
        let mut others = self.shuffled_without(node);
        if self.world.chance(0.4) {
            others.truncate(1);
        }
        let is_outgoing = self.world.chance(0.5);
        let link = |other| {
            if is_outgoing {
                (node, other)
            } else {
                (other, node)
            }
        };
        others.into_iter().map(link).collect()
    }

    pub(super) fn shuffled_without(self, node: NodeId) -> Vec<NodeId> {
        let mut others = self.world.nodes();
        others.retain(|&other| other != node);
        others.sort_by_cached_key(|_| self.world.range(0..u64::MAX));
        others
    }
}
