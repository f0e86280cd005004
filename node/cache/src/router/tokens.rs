//! Issues session tokens, and decides where a watch begins that is given one.
//!
//! Every start is a lower bound taken before the operation, and is raised only over changes that the
//! response is known to reflect. A watch may repeat a concurrent change, but never misses one.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use holdfast_proto::{Revision, ShardId, Token, v1};
use holdfast_raft::{Change, ChangeKind, ReadRequirement, Replica, Route};

use super::Router;
use crate::read::is_replaying;

part! {
    /// Issues session tokens, and compares them with this node's replicas.
    pub struct SessionTokens {
        router: Router,
        /// The newest write per shard that this node acknowledged. A follower applies it a little later.
        acknowledged: Box<[AtomicU64]> = (0..Token::SHARDS_MAX).map(|_| 0.into()).collect(),
    }
}

/// The entries of one shard in a multi-key response that were written while it was being read.
pub struct ConcurrentWrites {
    /// The applied revision before the first lookup.
    start: Revision,
    versions: HashMap<Bytes, Revision>,
}

impl SessionTokens {
    /// Returns the newest revision known to be committed in each shard, for
    /// [`Token::with_other_shards`]. Empty with one shard, where there is no other.
    pub(crate) fn shard_revisions(&self) -> Vec<(ShardId, Revision)> {
        if self.router.shards() == 1 {
            return Vec::new();
        }
        let revisions = self.router.routes().iter().map(|route| {
            // A holder's report is about a second old, so a watch may repeat that many changes.
            let known = match route.local() {
                Some(replica) => replica.visible(),
                None => route.revision().unwrap_or(0),
            };
            let newest = self.acknowledged.get(route.shard() as usize);
            let newest = newest.map_or(0, |newest| newest.load(Ordering::Relaxed));
            (route.shard(), known.max(newest))
        });
        revisions.collect()
    }

    /// Returns a token that requires `version` of `key`.
    pub fn version_token(&self, key: &[u8], version: Revision) -> Option<Token> {
        let mut token = Token::new(self.router.peers()?.identity().epoch);
        token.see(self.router.route(key)?.shard(), version);
        Some(token)
    }

    /// Records a committed write and returns its token, which requires that write and nothing later.
    pub(crate) fn write_token(&self, epoch: u64, shard: ShardId, revision: Revision) -> Token {
        if let Some(newest) = self.acknowledged.get(shard as usize) {
            newest.fetch_max(revision, Ordering::Relaxed);
        }
        let mut token = Token::new(epoch);
        token.see(shard, revision);
        token
    }

    /// Returns whether this node can serve a session with this token without waiting. For a shard
    /// that it does not hold, the holders' reports decide.
    pub fn has_applied(&self, token: &Token) -> bool {
        let required = ReadRequirement::Token(token.clone());
        token.seen().all(|(shard, _)| {
            let route = self.router.route_to(shard);
            route.is_some_and(|route| match route.local() {
                Some(replica) => replica.has_seen(&required),
                None => route.revision() >= Some(token.revision(shard)),
            })
        })
    }

    /// Returns whether the replica of `key` lacks what `token` requires, and is not worth waiting for.
    pub fn is_far_behind(&self, key: &[u8], token: &[u8]) -> bool {
        let replica = self.router.route(key).and_then(Route::local);
        replica.is_some_and(|replica| {
            let lacks = |token: Token| token.revision(replica.shard()) > replica.applied().revision;
            is_replaying(&replica) && Token::decode(token).ok().flatten().is_some_and(lacks)
        })
    }

    /// Returns the part of `token` for the shards whose replicas are worth waiting for.
    pub fn without_replaying_shards(&self, token: &Token) -> Token {
        let mut rest = Token::new(token.epoch());
        for (shard, revision) in token.seen() {
            let replica = self.router.route_to(shard).and_then(Route::local);
            if replica.is_none_or(|replica| !is_replaying(&replica)) {
                rest.see(shard, revision);
            }
        }
        rest
    }

    /// Returns whether a holder read a key before its replica had what `seen` requires.
    pub(crate) fn predates(&self, key: &[u8], response: &v1::GetResponse, seen: &Token) -> bool {
        let (route, replica) = (self.router.route(key), response.replica.as_ref());
        route.zip(replica).is_some_and(|(route, replica)| {
            !replica.stale && replica.revision < seen.revision(route.shard())
        })
    }
}

impl ConcurrentWrites {
    pub fn after(start: Revision) -> Self {
        Self {
            start,
            versions: HashMap::new(),
        }
    }

    /// Records an entry of the response.
    pub fn record(&mut self, key: &Bytes, version: Revision) {
        if version > self.start {
            self.versions.insert(key.clone(), version);
        }
    }

    /// Returns the revision up to which the response reflects every change to the requested keys.
    pub fn watch_start(&self, replica: &Replica, is_requested: impl Fn(&[u8]) -> bool) -> Revision {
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
