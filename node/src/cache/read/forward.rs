//! Routes a read: to this replica once it is consistent enough, or else to the leader, over at most
//! one hop. If neither can serve it, the read fails, or is served stale if the request or
//! failover mode allows that.

use std::{sync::Arc, time::Duration};

use holdfast_proto::{Key, Token, reason, v1};
use holdfast_raft::{CallError, Deadline, Leader, ReadError, ReadRequirement, Replica, Route};
use tracing::{Instrument as _, Span};

use super::options::ReadOptions;
use crate::{
    cache::Cache,
    error::{Error, error_of},
    policy::millis,
    request::Waiting,
};

/// How long a read that needs the leader waits for one: enough for an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// Below this feature level, the leader may run a release that ignores the options of a forwarded read.
const READ_OPTIONS_SINCE_LEVEL: u32 = 2;
/// Reasons that mean that no node could serve the read, as opposed to an error that a node served.
const UNAVAILABLE_REASONS: [&str; 5] = [
    reason::NO_LEADER,
    reason::NO_QUORUM,
    reason::BEHIND,
    reason::NOT_READY,
    reason::DEADLINE,
];

/// Whether a read may be forwarded to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hop {
    Allowed,
    /// A peer already forwarded it to this node as the leader.
    Forwarded,
}

/// The node that serves a read.
pub(crate) enum ReadRoute {
    /// This replica, which meets the consistency requirement.
    Local,
    /// This replica, which is behind; the request or failover mode allows that.
    LocalStale,
    /// The leader, with its response.
    Leader(v1::BatchGetResponse),
}

impl Cache {
    /// Waits until this replica may serve the read, or forwards `keys` to the leader. Does nothing for
    /// a read without a consistency requirement.
    pub(crate) async fn route_read(
        &self,
        replica: &Arc<Replica>,
        keys: &[Key],
        options: &ReadOptions,
        hop: Hop,
        deadline: &Deadline,
    ) -> Result<ReadRoute, Error> {
        if replica.must_catch_up() {
            if hop == Hop::Forwarded {
                return Err(Error::new(
                    reason::NOT_READY,
                    "this replica has not caught up with its leader; retry on another node",
                ));
            }
            let route = self.route_to_leader(replica, keys, options, LEADER_TIMEOUT, deadline);
            return Box::pin(route).await;
        }
        let fails_over = || hop == Hop::Allowed && self.serves_behind(replica, options);
        if fails_over() {
            return Ok(ReadRoute::LocalStale);
        }
        // A read that accepts stale data is served before its deadline, without awaiting an election.
        let (deadline, leader_timeout) = if options.allows_stale {
            (&deadline.at_most(deadline.left() * 3 / 4), Duration::ZERO)
        } else {
            (deadline, LEADER_TIMEOUT)
        };
        let behind = match self.wait_locally(replica, options, deadline).await {
            Ok(()) => return Ok(ReadRoute::Local),
            Err(error) => error,
        };
        let route = match behind {
            ReadError::Behind { wanted, .. } if is_led_here(replica) => {
                let leader_timeout = deadline.at_most(LEADER_TIMEOUT);
                match replica.wait_until_level(wanted, &leader_timeout).await {
                    Ok(()) => Ok(ReadRoute::Local),
                    Err(error) => Err(self.with_leader_hint(replica, error.into())),
                }
            }
            ReadError::Behind { .. } if hop == Hop::Allowed => {
                let route = self.route_to_leader(replica, keys, options, leader_timeout, deadline);
                Box::pin(route).await
            }
            _ => Err(self.with_leader_hint(replica, behind.clone().into())),
        };
        route.or_else(|error| {
            // Failover mode may have begun during the wait.
            let allows_stale = options.allows_stale || fails_over();
            self.without_leader(replica, allows_stale, behind, error)
        })
    }

    /// Returns whether the read's session is ahead of this replica, and failover mode serves it anyway.
    pub(crate) fn serves_behind(&self, replica: &Replica, options: &ReadOptions) -> bool {
        let ReadRequirement::Token(token) = &options.requirement else {
            return false;
        };
        let is_own_epoch = || {
            let peers = self.replicas.peers();
            peers.is_some_and(|peers| peers.identity().epoch == token.epoch())
        };
        self.refresher.is_failing_over(replica)
            && options.params.on_behind != i32::from(v1::OnBehind::Error)
            && !replica.has_seen(&options.requirement)
            && is_own_epoch()
    }

    /// Returns whether the replica of `key` lacks what `token` requires, and is not worth waiting for.
    pub(crate) fn is_far_behind(&self, key: &[u8], token: &[u8]) -> bool {
        let replica = self.replicas.route(key).and_then(Route::local);
        replica.is_some_and(|replica| {
            let lacks = |token: Token| token.revision(replica.shard()) > replica.applied().revision;
            is_replaying(&replica) && Token::decode(token).ok().flatten().is_some_and(lacks)
        })
    }

    /// Returns the part of `token` for the shards whose replicas are worth waiting for.
    pub(crate) fn without_replaying_shards(&self, token: &Token) -> Token {
        let mut rest = Token::new(token.epoch());
        for (shard, revision) in token.seen() {
            let replica = self.replicas.route_to(shard).and_then(Route::local);
            if replica.is_none_or(|replica| !is_replaying(&replica)) {
                rest.see(shard, revision);
            }
        }
        rest
    }

    /// Handles a read for which this replica is behind and forwarding failed.
    fn without_leader(
        &self,
        replica: &Replica,
        allows_stale: bool,
        behind: ReadError,
        error: Error,
    ) -> Result<ReadRoute, Error> {
        let is_behind = matches!(behind, ReadError::Behind { .. } | ReadError::TooOld { .. });
        if !is_behind || !UNAVAILABLE_REASONS.contains(&error.reason()) {
            return Err(error);
        }
        if allows_stale {
            Ok(ReadRoute::LocalStale)
        } else {
            // Another node may be far enough, even without a leader.
            Err(self.with_leader_hint(replica, behind.into()))
        }
    }

    async fn wait_locally(
        &self,
        replica: &Replica,
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<(), ReadError> {
        let mut patience = self.settings.session_wait;
        let waits = match &options.requirement {
            ReadRequirement::Anything => return Ok(()),
            ReadRequirement::Token(token)
                if token.revision(replica.shard()) > replica.applied().revision =>
            {
                if is_replaying(replica) {
                    patience = Duration::ZERO;
                }
                Some(self.start_wait("token"))
            }
            ReadRequirement::Token(_) => None,
            ReadRequirement::Within(_) if replica.has_seen(&options.requirement) => return Ok(()),
            ReadRequirement::Within(_) | ReadRequirement::Everything => {
                Some(self.start_wait("read_index"))
            }
        };
        replica
            .wait_until_seen(&options.requirement, patience, deadline)
            .instrument(waits.as_ref().map_or_else(Span::none, Waiting::span))
            .await
    }

    /// Forwards a read to the leader, unless this replica catches up first. Waits up to `leader_timeout`
    /// for a leader to be elected.
    async fn route_to_leader(
        &self,
        replica: &Arc<Replica>,
        keys: &[Key],
        options: &ReadOptions,
        leader_timeout: Duration,
        deadline: &Deadline,
    ) -> Result<ReadRoute, Error> {
        let election_deadline = deadline.at_most(leader_timeout);
        loop {
            let failed = match replica.leader().filter(|leader| !leader.is_self) {
                Some(leader) => tokio::select! {
                    result = self.forward_read(replica, leader, keys, options, deadline) => match result {
                        Ok(response) => return Ok(ReadRoute::Leader(response)),
                        // The leader is unreachable, and another may be elected.
                        Err(error) if error.reason() == reason::NO_LEADER => error,
                        Err(error) => return Err(error),
                    },
                    // A hung leader must not block a replica that has caught up meanwhile.
                    () = self.caught_up(replica, options, deadline) => return Ok(ReadRoute::Local),
                    // Nor may a partitioned leader hold the client until its deadline.
                    () = replica.leader_is_gone(leader) => Error::no_leader(),
                },
                None => Error::no_leader(),
            };
            if election_deadline.has_passed() || replica.cut_off_for().is_some() {
                return Err(self.with_leader_hint(replica, failed));
            }
            tokio::select! {
                () = self.caught_up(replica, options, deadline) => return Ok(ReadRoute::Local),
                () = replica.next_leader(&election_deadline) => {}
            }
        }
    }

    /// Resolves when this replica meets the requirement. Never resolves if that takes too long, or if
    /// the replica has not caught up since it joined.
    async fn caught_up(&self, replica: &Replica, options: &ReadOptions, deadline: &Deadline) {
        if replica.must_catch_up()
            || replica
                .wait_until_seen(&options.requirement, deadline.left(), deadline)
                .await
                .is_err()
        {
            std::future::pending::<()>().await;
        }
    }

    /// Sends a read to the leader.
    pub(crate) async fn forward_read(
        &self,
        replica: &Replica,
        leader: Leader,
        keys: &[Key],
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<v1::BatchGetResponse, Error> {
        let peers = self.peers()?;
        let header = replica.header(leader.id);
        let request = options.peer_request(keys.iter().map(|key| key.as_bytes().clone()).collect());
        let may_be_ignored = replica.feature_level() < READ_OPTIONS_SINCE_LEVEL;
        let sent = self.replicas.clock().monotonic();
        let waits = self.start_wait("forwarded");
        let response = peers
            .call(header, deadline, request)
            .instrument(waits.span())
            .await
            .map_err(|error| match error {
                CallError::Timeout => Error::deadline(),
                CallError::Refused(status) => error_of(&status).unwrap_or_else(Error::no_leader),
                _ => Error::no_leader(),
            })?;
        let waited = self.replicas.clock().monotonic().saturating_sub(sent);
        let is_too_old = |result: &v1::BatchGetResult| {
            // Rounded up, so that the read's own fetch never seems to precede it.
            let waited = millis(waited).saturating_add(1);
            matches!(&result.result, Some(v1::batch_get_result::Result::Answer(answer))
                if !options.fetch.accepts_answer(answer, waited))
        };
        match response.response {
            Some(read) if may_be_ignored && read.results.iter().any(is_too_old) => Err(Error::new(
                reason::BEHIND,
                "this replica is behind, and the leader's value is older than `max_age` or `no_cache` allows; retry on another node",
            )),
            Some(read) if read.results.len() == keys.len() => Ok(read),
            _ => Err(Error::internal(
                "the leader returned an incomplete response to a forwarded read",
                "results are missing",
            )),
        }
    }
}

/// Returns whether the replica follows a leader, and has not been current since it was opened. It may
/// then need minutes for a log or a snapshot.
pub(in crate::cache) fn is_replaying(replica: &Replica) -> bool {
    replica.lag().is_none() && replica.leader().is_some_and(|leader| !leader.is_self)
}

fn is_led_here(replica: &Replica) -> bool {
    replica.leader().is_some_and(|leader| leader.is_self)
}
