//! Routes a read: to this replica once it is consistent enough, or else to the leader, over at most
//! one hop. If neither can serve it, the read fails, or is served stale if the request or
//! failover mode allows that.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt as _,
    future::{BoxFuture, join_all},
};
use holdfast_error::{Error, error_of};
use holdfast_fetch::Refresher;
use holdfast_proto::{Key, reason, v1};
use holdfast_raft::{CallError, Deadline, Leader, ReadError, ReadRequirement, Replica};
use holdfast_request::{Waiting, waiting_for};
use holdfast_telemetry::metrics::Metrics;
use tracing::{Instrument as _, Span};

use super::options::ReadOptions;
use crate::{
    Settings, not_caught_up,
    relay::while_in_service,
    router::{Router, position::is_replaying},
};

/// How long a read that needs the leader waits for one: enough for an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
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

part! {
    /// Holds a read until a replica meets its consistency requirement.
    pub struct ConsistencyGate {
        router: Router,
        refresher: Arc<Refresher>,
        settings: Settings,
        metrics: Arc<Metrics>,
    }
}

impl ConsistencyGate {
    /// Waits until this replica may serve the read, or forwards `keys` to the leader. Does nothing for
    /// a read without a consistency requirement.
    pub(super) async fn route_read(
        &self,
        replica: &Arc<Replica>,
        keys: &[Key],
        options: &ReadOptions,
        hop: Hop,
        deadline: &Deadline,
    ) -> Result<ReadRoute, Error> {
        if replica.must_catch_up() {
            if hop == Hop::Forwarded {
                return Err(not_caught_up());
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
                    Err(error) => Err(self.router.with_leader_hint(replica, error.into())),
                }
            }
            ReadError::Behind { .. } if hop == Hop::Allowed => {
                let route = self.route_to_leader(replica, keys, options, leader_timeout, deadline);
                Box::pin(route).await
            }
            _ => Err(self.router.with_leader_hint(replica, behind.clone().into())),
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
            let peers = self.router.peers();
            peers.is_some_and(|peers| peers.identity().epoch == token.epoch())
        };
        self.refresher.context().is_failing_over(replica)
            && options.params.on_behind != i32::from(v1::OnBehind::Error)
            && !replica.has_seen(&options.requirement)
            && is_own_epoch()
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
            Err(self.router.with_leader_hint(replica, behind.into()))
        }
    }

    async fn wait_locally(
        &self,
        replica: &Replica,
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<(), ReadError> {
        let mut timeout = self.settings.session_wait;
        let wait_timer = match &options.requirement {
            ReadRequirement::Anything => return Ok(()),
            ReadRequirement::Token(token)
                if token.revision(replica.shard()) > replica.applied().revision =>
            {
                if is_replaying(replica) {
                    timeout = Duration::ZERO;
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
            .wait_until_seen(&options.requirement, timeout, deadline)
            .instrument(wait_timer.as_ref().map_or_else(Span::none, Waiting::span))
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
                return Err(self.router.with_leader_hint(replica, failed));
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
        let seen = || replica.wait_until_seen(&options.requirement, deadline.left(), deadline);
        if replica.must_catch_up() || seen().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Sends a read to the leader.
    pub(super) async fn forward_read(
        &self,
        replica: &Replica,
        leader: Leader,
        keys: &[Key],
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<v1::BatchGetResponse, Error> {
        let peers = self.router.require_peers()?;
        let header = replica.header(leader.id);
        let request = options.peer_request(keys.iter().map(|key| key.as_bytes().clone()).collect());
        let wait_timer = self.start_wait("forwarded");
        let response = peers
            .call(header, deadline, request)
            .instrument(wait_timer.span())
            .await
            .map_err(|error| match error {
                CallError::Timeout => Error::deadline(),
                CallError::Refused(status) => error_of(&status).unwrap_or_else(Error::no_leader),
                _ => Error::no_leader(),
            })?;
        match response.response {
            Some(read) if read.results.len() == keys.len() => Ok(read),
            _ => Err(Error::internal(
                "the leader returned an incomplete response to a forwarded read",
                "results are missing",
            )),
        }
    }

    /// Waits for the consistency requirement of a read that is not forwarded. Returns false if the
    /// replica is behind and the request or failover mode allows that. Errors carry a leader hint.
    pub(crate) async fn wait_for_local_read(
        &self,
        replica: &Replica,
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<bool, Error> {
        self.router.check_caught_up(replica)?;
        let timeout = self.settings.session_wait;
        let result = replica.wait_until_seen(&options.requirement, timeout, deadline);
        let result = match result.await {
            // The read is not forwarded, so it may wait until its deadline.
            Err(ReadError::Behind { wanted, .. }) if !options.allows_stale => {
                replica.wait_until_level(wanted, deadline).await
            }
            result => result,
        };
        match result {
            Ok(()) => Ok(true),
            Err(_) if self.serves_behind(replica, options) => Ok(false),
            Err(ReadError::Behind { .. } | ReadError::TooOld { .. }) if options.allows_stale => {
                Ok(false)
            }
            Err(error) => Err(self.router.with_leader_hint(replica, error.into())),
        }
    }

    /// Starts a ReadIndex round on each replica for a number of reads, and returns whether all succeed.
    pub(super) fn read_index(
        &self,
        replicas: Vec<Arc<Replica>>,
        reads: usize,
        deadline: Deadline,
    ) -> BoxFuture<'static, bool> {
        self.metrics.reads_waited("read_index", reads as u64);
        let rounds = replicas.into_iter().map(|replica| {
            let deadline = deadline.clone();
            async move {
                let (all, timeout) = (ReadRequirement::Everything, deadline.left());
                let round = pin!(replica.wait_until_seen(&all, timeout, &deadline));
                // A replica that has not caught up since it joined forwards its reads.
                !replica.must_catch_up()
                    && matches!(while_in_service(&replica, round).await, Some(Ok(())))
            }
        });
        let rounds = join_all(rounds);
        async { !rounds.await.contains(&false) }.boxed()
    }

    /// Counts a wait, and times it until the guard is dropped.
    pub fn start_wait(&self, why: &'static str) -> Waiting {
        self.metrics.read_waited(why);
        waiting_for(why)
    }

    pub(super) fn session_wait(&self) -> Duration {
        self.settings.session_wait
    }
}

fn is_led_here(replica: &Replica) -> bool {
    replica.leader().is_some_and(|leader| leader.is_self)
}
