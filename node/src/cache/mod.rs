//! The read, write and watch operations that all protocol front ends share.
//!
//! ```text
//! api ─► cache ─► raft (state, proposals)          every request
//!              ├► refresh ─► upstream              a miss, or a stale value past its window
//!              ├► relay ─► a holder                a read of a shard that this node does not hold
//!              └► fanout ─► holders                a request that spans all shards
//! ```
//! A request is validated once, here, before it has any effect. A read of a value inside its stale
//! window waits for at most one disk read. Every response reports its freshness and the replica that
//! served it. Every failed mutation reports whether it was applied.

mod fanout;
mod leaders;
mod lease;
mod preview;
pub(crate) mod read;
mod refresh;
pub(crate) mod relay;
pub(crate) mod target;
mod times;
mod turns;
mod txn;
mod upstreams;
mod watch;
mod write;

use std::{
    borrow::Cow,
    sync::{Arc, Weak},
    time::Duration,
};

use holdfast_proto::{Token, reason, timeline::Millis, v1};
use holdfast_raft::{Deadline, Leader, Peers, ReadPosition, Replica, Replicas, Route};
use tokio_util::sync::CancellationToken;

use self::{
    fanout::position::ShardPosition,
    watch::{dispatch::WatchDispatcher, start::AcknowledgedRevisions},
};
use crate::{
    error::{Code, Error},
    policy::rules::{CurrentRules, Rules},
    refresh::Refresher,
    request::Answered,
    telemetry::metrics::Metrics,
};

#[cfg(test)]
pub(crate) use self::watch::start::ConcurrentWrites;
pub(crate) use self::{
    lease::name_lease,
    read::{Lookup, PendingRead, ReadBatch, census::NodeFigures},
    txn::{ExpiryCondition, Speculation, Txn, TxnOp},
    write::{Mutation, WriteOrder, Written, pause::WritePause},
};
pub use self::{read::scan::ScanStream, watch::WatchStream};

/// How long a newly bootstrapped cluster may take to learn its members' feature level.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(3);
const FEATURE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Operator settings for reads and writes.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// How long a replica waits to reach a session token before it forwards the read to the leader.
    pub session_wait: Duration,
}

/// The response to a mutation that is durable on a quorum, with a leader hint for the next one.
#[derive(Debug)]
pub struct Acknowledged<T> {
    pub response: T,
    /// The leader's client address, if another node leads.
    pub leader: Option<String>,
}

impl<T> Answered for Acknowledged<T> {}

/// The entry point for all protocol front ends. One per node.
pub struct Cache {
    this: Weak<Self>,
    replicas: Arc<Replicas>,
    rules: CurrentRules,
    refresher: Arc<Refresher>,
    settings: Settings,
    watches: WatchDispatcher,
    acknowledged: AcknowledgedRevisions,
    turns: turns::Turns,
    holder_streams: relay::HolderStreams,
    encoded_holders: leaders::EncodedHolders,
    lagging: write::propagation::LaggingMembers,
    pauses: Arc<write::pause::ActivePauses>,
    metrics: Arc<Metrics>,
}

impl Cache {
    pub fn new(
        replicas: Arc<Replicas>,
        rules: CurrentRules,
        refresher: Arc<Refresher>,
        settings: Settings,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            replicas,
            rules,
            refresher,
            settings,
            watches: WatchDispatcher::new(metrics.clone()),
            acknowledged: AcknowledgedRevisions::new(),
            lagging: Default::default(),
            turns: turns::Turns::default(),
            holder_streams: relay::HolderStreams::default(),
            encoded_holders: leaders::EncodedHolders::default(),
            pauses: Arc::default(),
            metrics,
        })
    }

    /// Ends every watch. Clients resume on another node.
    pub async fn stop(&self) {
        self.watches.stop().await;
    }

    /// Returns a token that is cancelled when [`Self::stop`] begins.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        self.watches.stopping()
    }

    pub(crate) fn rules(&self) -> Arc<Rules> {
        self.rules.load_full()
    }

    /// Returns a handle for work that outlives a borrow.
    fn shared(&self) -> Result<Arc<Self>, Error> {
        self.this.upgrade().ok_or_else(|| Error::not_ready(None))
    }

    #[inline]
    fn route_of(&self, key: &[u8]) -> Result<&Route, Error> {
        let route = self.replicas.route(key);
        route.ok_or_else(|| Error::not_ready(self.replicas.why_retired()))
    }

    /// Returns the route's replica in a cluster without placement. It is never withdrawn, so a request
    /// can use it directly instead of through [`Self::relay`].
    fn permanent_replica<'r>(&self, route: &'r Route) -> Option<Cow<'r, Arc<Replica>>> {
        route.local().filter(|_| !self.replicas.is_placed())
    }

    /// Returns a shard's log time. Shard 0 supplies it for a shard that this node does not hold.
    fn time_of(&self, route: &Route) -> Millis {
        match route.local() {
            Some(replica) => replica.now(),
            None => self.replicas.first().map_or(0, |first| first.now()),
        }
    }

    fn peers(&self) -> Result<Arc<Peers>, Error> {
        match self.replicas.why_retired() {
            Some(why) => Err(Error::not_ready(Some(why))),
            None => self.replicas.peers().ok_or_else(|| Error::not_ready(None)),
        }
    }

    /// Polls `is_supported` for up to `FEATURE_LEVEL_TIMEOUT`, and returns whether it became true.
    async fn wait_for_feature(&self, is_supported: impl Fn() -> bool, deadline: &Deadline) -> bool {
        let wait_deadline = deadline.at_most(FEATURE_LEVEL_TIMEOUT);
        while !is_supported() {
            if wait_deadline.has_passed() {
                return false;
            }
            tokio::time::sleep(FEATURE_POLL_INTERVAL).await;
        }
        true
    }

    /// Returns the leader's client address, if another node leads.
    fn remote_leader_address(&self, replica: &Replica) -> Option<String> {
        self.client_address_of(replica.leader())
    }

    fn client_address_of(&self, leader: Option<Leader>) -> Option<String> {
        let leader = leader.filter(|leader| !leader.is_self)?;
        self.replicas
            .peers()?
            .member(leader.id)
            .map(|member| member.client_address)
    }

    /// Adds the shard's leader, or how long it has had none, to an UNAVAILABLE error.
    fn with_leader_hint(&self, replica: &Replica, error: Error) -> Error {
        match error.code() {
            Code::Unavailable => {
                let error = error.with_leader(self.remote_leader_address(replica));
                self.with_outage(replica, error)
            }
            _ => error,
        }
    }

    /// Adds `leaderless_ms` to an error that is due to a long-lost leader, so that the client can
    /// stop retrying.
    fn with_outage(&self, replica: &Replica, error: Error) -> Error {
        let leaderless = match error.reason() {
            reason::NO_LEADER | reason::NO_QUORUM => replica.cut_off_for(),
            // Failover mode may yet serve this read.
            reason::BEHIND => replica.leader_lost_for(),
            _ => None,
        };
        with_leaderless(error, leaderless)
    }

    /// Builds a response's replica info and token. Each position must be taken before the lookups, so
    /// that the revision is not overstated nor the lag understated. Call this after the lookups: the
    /// token then covers all that they returned, and a watch from it starts before them.
    fn position(
        &self,
        peers: &Peers,
        replicas: &[(&Replica, ReadPosition)],
    ) -> (v1::Replica, Token) {
        let local = replicas.first().map(|&(replica, _)| replica);
        let positions = replicas
            .iter()
            .map(|&(replica, read)| ShardPosition::of(replica, read));
        self.merge_positions(peers, local, positions)
    }
}

/// Returns whether a shard has a feature that predates placement. Only a cluster with placement has
/// shards without a local replica.
#[inline]
fn supports(route: &Route, has_feature: fn(&Replica) -> bool) -> bool {
    route.local().is_none_or(|replica| has_feature(&replica))
}

fn with_leaderless(error: Error, leaderless: Option<Duration>) -> Error {
    match leaderless {
        Some(leaderless) => error.with(reason::LEADERLESS_MS, leaderless.as_millis()),
        None => error,
    }
}

/// Merges the info of two replicas that each served part of a response, keeping the worse lag.
fn merge_replica_info(replica: v1::Replica, other: &v1::Replica) -> v1::Replica {
    let lags = replica.replica_lag_ms.zip(other.replica_lag_ms);
    v1::Replica {
        replica_lag_ms: lags.map(|(one, other)| one.max(other)),
        stale: replica.stale || other.stale,
        ..replica
    }
}
