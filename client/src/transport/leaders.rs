//! Remembers the leader of each shard. Until a node reports several shards, one leader stands for all
//! keys. Every entry is a hint, because any node forwards a write to the right leader.

use std::sync::Arc;

use holdfast_proto::{ShardLeaders, SlotTable};

use crate::transport::{node::Node, retry::CallKind};

/// The properties of a call that decide which node receives it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) kind: CallKind,
    /// The key whose shard the call concerns. A mutation without one goes to the leader of shard 0.
    pub(crate) key: Option<&'a [u8]>,
}

pub(crate) struct Leaders {
    slots: Option<SlotTable>,
    /// One entry for each shard.
    nodes: Vec<Option<Arc<Node>>>,
}

impl From<CallKind> for Target<'_> {
    fn from(kind: CallKind) -> Self {
        Self { kind, key: None }
    }
}

impl Default for Leaders {
    fn default() -> Self {
        Self {
            slots: None,
            nodes: vec![None],
        }
    }
}

impl Leaders {
    /// Returns the leader that should receive a call. A read has none.
    pub(crate) fn of(&self, target: Target<'_>) -> Option<&Arc<Node>> {
        if !target.kind.is_mutation() {
            return None;
        }
        self.nodes[self.shard(target)].as_ref()
    }

    /// Returns the known leaders. A node appears once for each shard that it leads.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.iter().flatten()
    }

    pub(crate) fn knows_shards(&self) -> bool {
        self.slots.is_some()
    }

    /// Records the leader that a response named. The shard of a read is not tracked, so its response
    /// counts only while one leader stands for all keys.
    pub(crate) fn set(&mut self, target: Target<'_>, leader: Arc<Node>) {
        if target.kind.is_mutation() || !self.knows_shards() {
            let shard = self.shard(target);
            self.nodes[shard] = Some(leader);
        }
    }

    /// Records the leaders of all shards. `nodes` has one entry for each address in `reported`.
    pub(crate) fn set_all(&mut self, reported: &ShardLeaders, nodes: &[Option<Arc<Node>>]) {
        let shards = reported.leaders().len();
        let rule = self.slots.as_ref().map(SlotTable::rule);
        if rule != Some(reported.rule()) || self.nodes.len() != shards {
            self.slots = Some(reported.slot_table());
            self.nodes = vec![None; shards];
        }
        for (known, index) in self.nodes.iter_mut().zip(reported.leaders()) {
            if let Some(leader) = index.and_then(|index| nodes[index].clone()) {
                *known = Some(leader);
            }
        }
    }

    /// Forgets a node in every shard, so that a failed node does not cost one failed write per shard.
    pub(crate) fn forget(&mut self, node: &Arc<Node>) {
        for known in &mut self.nodes {
            known.take_if(|leader| Arc::ptr_eq(leader, node));
        }
    }

    fn shard(&self, target: Target<'_>) -> usize {
        match (&self.slots, target.key) {
            (Some(slots), Some(key)) => slots.shard_of(key) as usize,
            _ => 0,
        }
    }
}
