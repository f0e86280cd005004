//! Decides what the session token of a read requires: the last changes that its answers reflect, so
//! that writes to other keys cannot block the session's later reads.
//!
//! The token also keeps what the request's token required in the same shards, because a client without
//! a library may keep only its latest token. It never requires more than this replica has.

use holdfast_proto::{Key, Revision, ShardId, Token, v1};
use holdfast_raft::{ReadRequirement, Replica, View};

use super::{
    ReadBatch, ShardRead, Stage, answer,
    options::{FetchOptions, ReadOptions},
};
use crate::{cache::Cache, policy::rules::Rules};

impl Cache {
    /// Returns whether this node can serve a session with this token without waiting. For a shard
    /// that it does not hold, the holders' reports decide.
    pub(crate) fn has_applied(&self, token: &Token) -> bool {
        let required = ReadRequirement::Token(token.clone());
        token.seen().all(|(shard, _)| {
            self.replicas
                .route_to(shard)
                .is_some_and(|route| match route.local() {
                    Some(replica) => replica.has_seen(&required),
                    None => route.revision() >= Some(token.revision(shard)),
                })
        })
    }

    /// Returns the revisions that a batch's local answers require, without a watch position.
    pub(crate) fn required_by(&self, batch: &ReadBatch) -> Token {
        let Some(peers) = self.replicas.peers() else {
            return Token::default();
        };
        let mut token = Token::new(peers.identity().epoch);
        for shard in batch.shards.iter().filter(|shard| shard.local_keys > 0) {
            let replica = &shard.replica;
            token.see(replica.shard(), shard.required.min(replica.visible()));
        }
        token
    }

    /// Evaluates an entry like [`Self::evaluate`], and records the change that the answer reflects.
    #[inline]
    pub(super) fn evaluate_in_session(
        &self,
        shard: &mut ShardRead,
        rules: &Rules,
        fetch: &FetchOptions,
        key: &Key,
        view: Option<View>,
    ) -> Result<v1::Answer, Stage> {
        let changed = last_change(&shard.replica, key, view.as_ref());
        let (replica, now) = (&*shard.replica, shard.now);
        if fetch.takes_any_fresh_value()
            && let Some(view) = &view
            && let Some(policy) = self.plain_hit(replica, rules, key, view, now)
        {
            self.refresher
                .note_hit(replica, key, view, policy.is_some(), now);
            shard.local_keys += 1;
            shard.require(changed);
            return Ok(answer::stored(
                view,
                now,
                self.upstream_status(key, false, policy),
            ));
        }
        let evaluated = self.evaluate(shard, rules, fetch, key, view);
        if evaluated.as_ref().is_ok_and(reflects_replica) {
            shard.require(changed);
        }
        evaluated
    }
}

impl ShardRead {
    /// Makes the response's token require a revision of this shard.
    #[inline]
    pub(super) fn require(&mut self, revision: Revision) {
        self.required = self.required.max(revision);
    }

    /// Carries a request's session over into the response's token.
    #[inline]
    pub(super) fn inherit(&mut self, session: &Token, requirement: &ReadRequirement) {
        let shard = self.replica.shard();
        self.require(session.revision(shard));
        self.furthest_read = self.furthest_read.max(furthest_read(requirement, shard));
    }
}

/// Returns the token that a request carried, at any consistency level; empty if there is none.
pub(in crate::cache) fn request_token(options: &ReadOptions) -> Token {
    if let ReadRequirement::Token(token) = &options.requirement {
        return token.clone();
    }
    let token = Token::decode(&options.params.token);
    token.ok().flatten().unwrap_or_default()
}

/// Returns the furthest position of a session's earlier reads, for [`Token::note_lag`].
#[inline]
pub(in crate::cache) fn furthest_read(requirement: &ReadRequirement, shard: ShardId) -> Revision {
    match requirement {
        ReadRequirement::Token(token) => token.furthest_read(shard),
        _ => 0,
    }
}

/// Returns the revision of the last change that a lookup reflects, given the entry that it found.
#[inline]
pub(super) fn last_change(replica: &Replica, key: &Key, view: Option<&View>) -> Revision {
    view.map_or_else(|| replica.last_removal(key), View::changed)
}

/// Returns whether an answer shows a stored entry or its absence, as opposed to an unstored fetch.
#[inline]
pub(super) fn reflects_replica(answer: &v1::Answer) -> bool {
    answer.stored || matches!(answer.state(), v1::State::Miss | v1::State::Placeholder)
}
