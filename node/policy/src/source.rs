//! Tells the values that a policy would fetch today from those of an earlier configuration.
//!
//! Each fetched value is stored with a fingerprint of its source. Nodes may reach one origin in
//! different ways, so another fingerprint alone does not outdate a value: a node must know that it has
//! itself given that source up. A value without a fingerprint, such as a client's, is never affected.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use holdfast_proto::timeline::Millis;
use holdfast_raft::{Replicas, View};
use xxhash_rust::xxh3::xxh3_64;

/// Beyond this many, the sources from before the last reload are forgotten.
const EARLIER_SOURCES_MAX: usize = 1 << 16;

/// The fingerprint of what a policy fetches. The default, 0, is unknown and outdates nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SourceHash(u32);

impl SourceHash {
    /// The result is stored, so a change to this function invalidates every fetched value.
    pub fn of(definition: &str) -> Self {
        Self((xxh3_64(definition.as_bytes()) as u32).max(1))
    }

    /// Returns the fingerprint to store with a fetched value.
    pub fn stored(self) -> u32 {
        self.0
    }

    /// Returns whether the entry came from another source.
    #[inline]
    pub fn differs_from(self, view: &View) -> bool {
        view.source() != self.0 && view.source() != 0 && self.0 != 0
    }
}

/// This node's record of the sources that it used before.
#[derive(Debug, Clone, Default)]
pub struct SourceHistory {
    /// Gives the node's ID, which is unknown until it has joined a cluster.
    replicas: Weak<Replicas>,
    /// The log time of the last reload that replaced a configuration with each source.
    used_until: HashMap<u32, Millis>,
    /// The log time of the last reload that changed a source.
    pub(crate) changed_at: Option<Millis>,
}

impl SourceHistory {
    pub fn new(replicas: &Arc<Replicas>) -> Self {
        Self {
            replicas: Arc::downgrade(replicas),
            ..Self::default()
        }
    }

    /// Returns the history after a reload that replaces `sources` with `new`.
    pub(crate) fn after(&self, sources: &[SourceHash], new: &[SourceHash]) -> Self {
        let mut next = self.clone();
        if next.used_until.len() > EARLIER_SOURCES_MAX {
            next.used_until.clear();
        }
        if let Some(replicas) = self.replicas.upgrade() {
            let held = replicas.held();
            let now = held.iter().map(|replica| replica.now()).max().unwrap_or(0);
            if sources != new {
                next.changed_at = Some(now);
            }
            next.used_until
                .extend(sources.iter().map(|source| (source.0, now)));
        }
        next
    }

    /// Returns whether this node fetched the entry, or had its source at the time.
    pub(crate) fn includes(&self, view: &View) -> bool {
        let until = self.used_until.get(&view.source());
        if until.is_some_and(|&until| view.timeline().fetched_at <= until) {
            return true;
        }
        // An entry of the failover overlay names no node.
        let Some(fetcher) = view.fetched_by() else {
            return true;
        };
        self.replicas.upgrade().is_some_and(|replicas| {
            let first = replicas.first();
            first.is_some_and(|replica| replica.node_id() == fetcher)
        })
    }
}
