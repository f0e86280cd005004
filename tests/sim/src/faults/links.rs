//! Network faults. A blocked link holds its bytes, as TCP does, and only a reset loses them.

use std::time::Duration;

use crate::world::{FaultKind, NodeId, World};

impl World {
    /// Blocks both directions between `side` and all other nodes.
    pub(crate) fn partition(self, side: &[NodeId]) {
        let mut others = Vec::from_iter(0..self.plan().node_count());
        others.retain(|node| !side.contains(node));
        self.separate(side, &others);
    }

    /// Blocks both directions between two groups. Nodes in neither group still reach both.
    pub(crate) fn separate(self, side: &[NodeId], others: &[NodeId]) {
        self.begin_fault(FaultKind::Partition, side, format_args!("from {others:?}"));
        let network = self.network();
        for &a in side {
            for &b in others {
                network.block(a, b);
                network.block(b, a);
            }
        }
    }

    /// Blocks both directions between two nodes.
    pub(crate) fn break_link(self, a: NodeId, b: NodeId) {
        self.begin_fault(FaultKind::BrokenLink, &[a, b], "both directions");
        self.network().block(a, b);
        self.network().block(b, a);
    }

    /// Blocks one direction of a link.
    pub(crate) fn cut(self, from: NodeId, to: NodeId) {
        self.begin_fault(FaultKind::OneWayPartition, &[from, to], "first to second");
        self.network().block(from, to);
    }

    /// Closes the connections that `from` makes to `to`. Those in the other direction still work.
    pub(crate) fn refuse_dials(self, from: NodeId, to: NodeId) {
        self.begin_fault(FaultKind::BrokenLink, &[from, to], "the first cannot dial");
        self.network().refuse_dials(from, to);
    }

    pub(crate) fn delay(self, a: NodeId, b: NodeId, one_way: Duration) {
        self.delay_one_way(a, b, one_way);
        self.delay_one_way(b, a, one_way);
    }

    pub(crate) fn delay_one_way(self, from: NodeId, to: NodeId, latency: Duration) {
        self.begin_fault(FaultKind::Delay, &[from, to], format_args!("{latency:?}"));
        self.record_latency(latency);
        self.set_latency(from, to, latency);
    }

    pub(crate) fn reset_connections(self, node: NodeId) {
        let others = (0..self.plan().node_count()).filter(|&other| other != node);
        let reset: usize = others.map(|other| self.network().reset(node, other)).sum();
        let what = format_args!("{reset} connections");
        self.begin_fault(FaultKind::Reset, &[node], what);
        self.end_faults(&[FaultKind::Reset], None);
    }

    /// Ends all partitions and delays.
    pub(crate) fn heal(self) {
        let plan = self.plan();
        for from in 0..plan.node_count() {
            for to in (0..plan.node_count()).filter(|&to| to != from) {
                self.network().unblock(from, to);
                self.set_latency(from, to, plan.latency_between(from, to));
            }
        }
        let kinds = [
            FaultKind::Partition,
            FaultKind::BrokenLink,
            FaultKind::OneWayPartition,
            FaultKind::Delay,
        ];
        self.end_faults(&kinds, None);
    }

    fn set_latency(self, from: NodeId, to: NodeId, latency: Duration) {
        let range = latency..=latency + self.plan().jitter;
        self.network().set_latency(from, to, range);
    }
}
