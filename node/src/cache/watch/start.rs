//! Decides where a watch begins when it is given the token of a read or write.
//!
//! Every start is a lower bound taken before the operation, and is raised only over changes that the
//! response is known to reflect. A watch may repeat a concurrent change, but never misses one.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use holdfast_proto::{Revision, ShardId, Token};
use holdfast_raft::{Change, ChangeKind, Replica};

use crate::cache::Cache;

/// The newest write per shard that this node acknowledged. A follower applies it a little later.
pub(crate) struct AcknowledgedRevisions(Box<[AtomicU64]>);

/// The entries of one shard in a multi-key response that were written while it was being read.
pub(crate) struct ConcurrentWrites {
    /// The applied revision before the first lookup.
    start: Revision,
    versions: HashMap<Bytes, Revision>,
}

impl Cache {
    /// Returns the newest revision known to be committed in each shard, for
    /// [`Token::with_other_shards`]. Empty with one shard, where there is no other.
    pub(crate) fn shard_revisions(&self) -> Vec<(ShardId, Revision)> {
        if self.replicas.shards() == 1 {
            return Vec::new();
        }
        let revisions = self.replicas.routes().iter().map(|route| {
            // A holder's report is about a second old, so a watch may repeat that many changes.
            let known = match route.local() {
                Some(replica) => replica.visible(),
                None => route.revision().unwrap_or(0),
            };
            let shard = route.shard();
            (shard, known.max(self.acknowledged.get(shard)))
        });
        revisions.collect()
    }

    /// Returns a token that requires `version` of `key`.
    pub(crate) fn version_token(&self, key: &[u8], version: Revision) -> Option<Token> {
        let mut token = Token::new(self.replicas.peers()?.identity().epoch);
        token.see(self.replicas.route(key)?.shard(), version);
        Some(token)
    }

    /// Records a committed write and returns its token, which requires that write and nothing later.
    pub(crate) fn write_token(&self, epoch: u64, shard: ShardId, revision: Revision) -> Token {
        if let Some(newest) = self.acknowledged.0.get(shard as usize) {
            newest.fetch_max(revision, Ordering::Relaxed);
        }
        let mut token = Token::new(epoch);
        token.see(shard, revision);
        token
    }
}

impl AcknowledgedRevisions {
    pub(crate) fn new() -> Self {
        Self((0..Token::SHARDS_MAX).map(|_| AtomicU64::new(0)).collect())
    }

    fn get(&self, shard: ShardId) -> Revision {
        let newest = self.0.get(shard as usize);
        newest.map_or(0, |newest| newest.load(Ordering::Relaxed))
    }
}

impl ConcurrentWrites {
    pub(crate) fn after(start: Revision) -> Self {
        Self {
            start,
            versions: HashMap::new(),
        }
    }

    /// Records an entry of the response.
    pub(crate) fn record(&mut self, key: &Bytes, version: Revision) {
        if version > self.start {
            self.versions.insert(key.clone(), version);
        }
    }

    /// Returns the revision up to which the response reflects every change to the requested keys.
    pub(crate) fn watch_start(
        &self,
        replica: &Replica,
        is_requested: impl Fn(&[u8]) -> bool,
    ) -> Revision {
        let newest = self.versions.values().copied().max().unwrap_or(self.start);
        let is_reflected = |change: &Change| {
            !matches!(change.what, ChangeKind::Scope { .. })
                && change.keys().iter().all(|changed| {
                    let version = self.versions.get(changed.key());
                    version.is_some_and(|&version| version >= change.revision)
                        || !is_requested(changed.key())
                })
        };
        let mut start = self.start;
        // The newest write may not have reached the feed yet. It is in the response, unless it changed
        // several keys, of which some may have been read before it.
        let is_whole = newest > replica.last_multi_key_write();
        while start + Revision::from(is_whole) < newest {
            let part = replica.changes_after(start).ok().flatten();
            if !part.is_some_and(|part| part.after(start).first().is_some_and(is_reflected)) {
                return start;
            }
            start += 1;
        }
        newest
    }
}
