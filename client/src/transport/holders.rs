//! Remembers which nodes hold each shard of a cluster with placement, so that reads need no second
//! hop. Every entry is a hint: any node serves any read, and names the holders if it had to route it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::{ShardLeaders, SlotTable};

use crate::transport::node::{Distance, Node, Reachability, TIME_SLACK};

pub(super) struct Holders {
    slots: SlotTable,
    /// For each shard, the holders that the client may use, nearest first.
    shards: Vec<Vec<(Distance, Arc<Node>)>>,
}

impl Holders {
    /// Resolves the reported holders among the `known` nodes, which are sorted by distance. Returns
    /// `None` if none is reported. `spread` varies the choice among equal holders between clients.
    pub(super) fn new(
        reported: &ShardLeaders,
        known: &[(Distance, Arc<Node>)],
        spread: usize,
    ) -> Option<Self> {
        if reported.holders().iter().all(Vec::is_empty) {
            return None;
        }
        // A node in the client's region routes a read, and then names a holder that has returned.
        let reach = known.first()?.0.max(Distance::SameRegion);
        let find = |address: &String| {
            let mut near = known.iter().filter(|(distance, _)| *distance <= reach);
            near.find(|(_, node)| node.address() == address)
        };
        let nodes: Vec<_> = reported.addresses().iter().map(find).collect();
        let shards = reported
            .holders()
            .iter()
            .enumerate()
            .map(|(shard, indexes)| {
                let usable = indexes.iter().filter_map(|&index| nodes[index].cloned());
                let mut holders: Vec<_> = usable.collect();
                // Each reporting node has its own order, and reads should stay with their holder.
                holders.sort_by(|one, other| one.1.address().cmp(other.1.address()));
                let first = (spread + shard).checked_rem(holders.len());
                holders.rotate_left(first.unwrap_or(0));
                holders.sort_by_key(|(distance, _)| *distance);
                holders
            });
        Some(Self {
            slots: reported.slot_table(),
            shards: shards.collect(),
        })
    }

    /// Returns the nearest ready holder of the key's shard: by locality, then `preferred`, then by
    /// latency. Dials those that could be as near.
    pub(super) fn nearest(
        &self,
        key: &[u8],
        preferred: &Arc<Node>,
        connect_timeout: Duration,
    ) -> Option<&Arc<Node>> {
        let mut best: Option<&(Distance, Arc<Node>)> = None;
        for holder in self.of(key) {
            let (distance, node) = holder;
            if best.is_some_and(|best| best.0 < *distance) {
                break;
            }
            match node.reach() {
                Reachability::Ready if Arc::ptr_eq(node, preferred) => return Some(node),
                Reachability::Ready => {
                    if best.is_none_or(|best| is_much_faster(node, &best.1)) {
                        best = Some(holder);
                    }
                }
                Reachability::Unproven => node.dial_in_background(connect_timeout),
                Reachability::InBackoff => {}
            }
        }
        best.map(|(_, node)| node)
    }

    pub(super) fn includes(&self, key: &[u8], node: &Arc<Node>) -> bool {
        self.of(key).iter().any(|it| Arc::ptr_eq(&it.1, node))
    }

    pub(super) fn share_a_shard(&self, first: &[u8], others: &[Bytes]) -> bool {
        let shard = self.slots.shard_of(first);
        others.iter().all(|key| self.slots.shard_of(key) == shard)
    }

    /// Forgets all holders of a failed node's shards. Their next routed read names the current ones,
    /// whereas the remaining holders would never name a nearer one.
    pub(super) fn forget(&mut self, node: &Arc<Node>) {
        for holders in &mut self.shards {
            if holders.iter().any(|it| Arc::ptr_eq(&it.1, node)) {
                holders.clear();
            }
        }
    }

    fn of(&self, key: &[u8]) -> &[(Distance, Arc<Node>)] {
        &self.shards[self.slots.shard_of(key) as usize]
    }
}

fn is_much_faster(node: &Node, other: &Node) -> bool {
    let times = node.time().zip(other.time());
    times.is_some_and(|(time, other)| time * 2 + TIME_SLACK < other)
}
