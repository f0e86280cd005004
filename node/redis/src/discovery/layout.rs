//! Presents the nodes as Redis Cluster has them: each is a master with slots, or a replica of one master.
//!
//! Client libraries keep one role for each address. A master is therefore never listed as a replica,
//! although it holds other masters' shards too.

use std::{cmp::Reverse, ops::RangeInclusive};

use holdfast_proto::{REDIS_SLOTS, SlotTable};

use super::{AdvertisedNode, Discovery, State, Topology, masters};

const ALL_SLOTS: RangeInclusive<u16> = 0..=REDIS_SLOTS - 1;

pub(super) struct Layout<'a> {
    pub(super) topology: &'a Topology,
    groups: Vec<MasterGroup<'a>>,
}

/// A master with its replicas and slot ranges: one entry of CLUSTER SHARDS.
pub(super) struct MasterGroup<'a> {
    pub(super) master: &'a AdvertisedNode,
    pub(super) replicas: Vec<&'a AdvertisedNode>,
    pub(super) ranges: Vec<RangeInclusive<u16>>,
}

impl Discovery {
    pub(super) fn layout<'a>(&self, topology: &'a Topology) -> Layout<'a> {
        let groups = match (&topology.master, self.slot_table()) {
            (None, _) => Vec::new(),
            (Some(named), Some(table)) => self.state.lock().groups(topology, named, table),
            (Some(named), None) => vec![MasterGroup {
                master: named,
                replicas: topology.others.iter().collect(),
                ranges: Vec::from([ALL_SLOTS]),
            }],
        };
        Layout { topology, groups }
    }
}

impl State {
    fn groups<'a>(
        &self,
        topology: &'a Topology,
        named: &'a AdvertisedNode,
        table: &SlotTable,
    ) -> Vec<MasterGroup<'a>> {
        let mut groups: Vec<MasterGroup<'a>> = Vec::new();
        for (range, shard) in table.slot_ranges() {
            let Some(id) = self.masters.of(shard) else {
                return Vec::new();
            };
            // The master may have left the cluster a moment ago.
            let master = topology.nodes().find(|it| it.member == id).unwrap_or(named);
            match groups.iter_mut().find(|it| it.master.id == master.id) {
                Some(group) => group.ranges.push(range),
                None => groups.push(MasterGroup {
                    master,
                    replicas: Vec::new(),
                    ranges: vec![range],
                }),
            }
        }
        for node in topology.nodes() {
            if groups.iter().any(|group| group.master.id == node.id) {
                continue;
            }
            let report = match self.peers.get(&node.member) {
                _ if node.is_self => Some(&self.own),
                peer => peer.and_then(|peer| peer.report.as_ref()),
            };
            let shared = |master: &AdvertisedNode| {
                let shards = self.masters.shards_of(master.member).into_iter();
                let is_held = |&shard: &u32| report.is_some_and(|it| masters::holds(it, shard));
                shards.filter(is_held).count()
            };
            let closest = groups
                .iter_mut()
                .min_by_key(|group| Reverse(shared(group.master)));
            if let Some(group) = closest {
                group.replicas.push(node);
            }
        }
        groups
    }
}

impl<'a> Layout<'a> {
    /// Returns the groups in the order of their first slots, or `None` if the client should ask
    /// another node.
    pub(super) fn groups(&self) -> Option<&[MasterGroup<'a>]> {
        (!self.groups.is_empty()).then_some(&self.groups[..])
    }
}

impl MasterGroup<'_> {
    /// Returns the master and then its replicas, each with whether it is up.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&AdvertisedNode, bool)> {
        let replicas = self.replicas.iter().map(|&node| (node, node.is_up));
        [(self.master, true)].into_iter().chain(replicas)
    }
}
