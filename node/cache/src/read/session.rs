//! Decides what the session token of a read requires: the last changes that its answers reflect, so
//! that writes to other keys cannot block the session's later reads.
//!
//! The token also keeps what the request's token required in the same shards, because a client without
//! a library may keep only its latest token. It never requires more than this replica has.

use holdfast_error::Error;
use holdfast_proto::{Key, Revision, ShardId, Token, v1};
use holdfast_raft::{ReadPosition, ReadRequirement, Replica, View};

use super::{ShardRead, options::ReadOptions};
use crate::router::Router;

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
pub(crate) fn request_token(options: &ReadOptions) -> Token {
    if let ReadRequirement::Token(token) = &options.requirement {
        return token.clone();
    }
    let token = Token::decode(&options.params.token);
    token.ok().flatten().unwrap_or_default()
}

/// Returns the furthest position of a session's earlier reads, for [`Token::note_lag`].
#[inline]
pub(crate) fn furthest_read(requirement: &ReadRequirement, shard: ShardId) -> Revision {
    match requirement {
        ReadRequirement::Token(token) => token.furthest_read(shard),
        _ => 0,
    }
}

/// Returns the revision of the last change that a lookup reflects, given the entry that it found.
#[inline]
pub(crate) fn last_change(replica: &Replica, key: &Key, view: Option<&View>) -> Revision {
    view.map_or_else(|| replica.last_removal(key), View::changed)
}

/// Returns whether an answer shows a stored entry or its absence, as opposed to an unstored fetch.
#[inline]
pub(super) fn reflects_replica(answer: &v1::Answer) -> bool {
    answer.stored || matches!(answer.state(), v1::State::Miss | v1::State::Placeholder)
}

/// Builds the replica info and token of a response for one key, whose last change is `changed`.
pub(crate) fn key_position(
    router: &Router,
    replica: &Replica,
    read: ReadPosition,
    changed: Revision,
    options: &ReadOptions,
) -> Result<(v1::Replica, Token), Error> {
    let (position, mut token) = router.position(&*router.require_peers()?, &[(replica, read)]);
    let shard = replica.shard();
    token.narrow(shard, changed.max(request_token(options).revision(shard)));
    token.note_lag(shard, furthest_read(&options.requirement, shard));
    Ok((position, token))
}
