//! The rules of reading and writing that all doors share: each way to read has a file, what changes
//! something is in `write`, what a read waits for in `wait`, and what follows changes in `watch`.
//!
//! ```text
//! door ─► cache ─► raft (state, proposals)          every request
//!               └► refresh ─► upstream              a miss, or a stale value past its window
//! ```
//! A request is checked once, here, before anything happens; a
//! read of a value inside its stale window waits for memory only, or for one disk read; every
//! answer says what it is and who gave it; every failed mutation says whether it was applied. Must
//! never know HTTP, gRPC transports, log entries, or how a value is fetched.

mod lease;
mod preview;
pub(crate) mod read;
mod refresh;
pub(crate) mod target;
mod times;
mod upstreams;
mod watch;
mod write;

use std::{sync::Arc, time::Duration};

use holdfast_proto::{Key, Token, v1};
use holdfast_raft::{Deadline, Peers, ReadPosition, Replica, Replicas};
use tokio_util::sync::CancellationToken;

use self::watch::start::AcknowledgedRevisions;
use crate::{
    cache::watch::dispatch::Watches,
    error::{Code, Error},
    policy::rules::CurrentRules,
    refresh::Refresher,
    request::Answered,
    telemetry::metrics::Metrics,
};

pub(crate) use self::{
    lease::name_lease,
    read::{
        Lookup, PendingRead, ReadBatch,
        options::{ConsistencyParams, FetchOptions},
    },
    times::FOREVER_SECONDS,
    write::{Mutation, WriteOrder, Written},
};
pub use self::{read::scan::ScanStream, watch::WatchStream};

/// How long a cluster that has just formed may take to find out what all its members understand.
const UNDERSTOOD_WITHIN: Duration = Duration::from_secs(3);
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// What an operator may choose about reading and writing.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// How long a replica waits for what a session has seen before it asks the leader.
    pub session_wait: Duration,
}

/// A mutation that a quorum has on disk, and where the next one goes best.
#[derive(Debug)]
pub struct Acknowledged<T> {
    pub response: T,
    /// The leader's client address, if another node leads.
    pub leader: Option<String>,
}

impl<T> Answered for Acknowledged<T> {}

/// The cache as its doors see it. One per node.
pub struct Cache {
    replicas: Arc<Replicas>,
    rules: CurrentRules,
    refresher: Arc<Refresher>,
    settings: Settings,
    watches: Watches,
    acknowledged: AcknowledgedRevisions,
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
        Arc::new(Self {
            replicas,
            rules,
            refresher,
            settings,
            watches: Watches::new(metrics.clone()),
            acknowledged: AcknowledgedRevisions::new(),
            metrics,
        })
    }

    /// Ends every watch: who watches goes on elsewhere.
    pub async fn stop(&self) {
        self.watches.stop().await;
    }

    /// Cancelled when that begins.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        self.watches.stopping()
    }

    fn peers(&self) -> Result<Arc<Peers>, Error> {
        match self.replicas.why_retired() {
            Some(why) => Err(Error::not_ready(Some(why))),
            None => self.replicas.peers().ok_or_else(|| Error::not_ready(None)),
        }
    }

    fn replica_of(&self, key: &Key) -> Result<&Arc<Replica>, Error> {
        self.replicas
            .of_key(key)
            .ok_or_else(|| Error::not_ready(self.replicas.why_retired()))
    }

    /// Of every shard: what asks for all keys cannot leave one out.
    fn all_replicas(&self) -> Result<Vec<Arc<Replica>>, Error> {
        let shards = 0..self.replicas.shards();
        let replica = |shard| self.replicas.replica(shard);
        shards
            .map(|shard| replica(shard).ok_or_else(|| Error::not_here(shard)))
            .collect()
    }

    /// What is for more than one key, and whether an upstream is asked, is written only once every
    /// member of these shards understands it: after a start or an upgrade that takes a moment.
    async fn all_understand(
        &self,
        replicas: &[Arc<Replica>],
        deadline: &Deadline,
    ) -> Result<(), Error> {
        let all_do = || replicas.iter().all(|replica| replica.has_barriers());
        match self.understood(all_do, deadline).await {
            true => Ok(()),
            false => Err(Error::old_members().not_applied()),
        }
    }

    /// Whether all members are found to understand something, now or in a moment.
    async fn understood(&self, all_do: impl Fn() -> bool, deadline: &Deadline) -> bool {
        let patience = deadline.at_most(UNDERSTOOD_WITHIN);
        while !all_do() {
            if patience.has_passed() {
                return false;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        true
    }

    /// The client address of the node that leads, if it is another one.
    fn leader_elsewhere(&self, replica: &Replica) -> Option<String> {
        let leader = replica.leader().filter(|leader| !leader.is_self)?;
        self.replicas
            .peers()?
            .member(leader.id)
            .map(|member| member.client_address)
    }

    /// Where an error of one shard sends its caller.
    fn sent_to_leader(&self, replica: &Replica, error: Error) -> Error {
        match error.code() {
            Code::Unavailable => error.with_leader(self.leader_elsewhere(replica)),
            _ => error,
        }
    }

    /// Who answers, and what the answer reflects: each replica with how far it was before the
    /// look-ups, so that the revision is no more and the lag no less than what they show. Call after
    /// them: then the token claims no less than they showed, and a watch from it starts before them.
    fn position(
        &self,
        peers: &Peers,
        replicas: &[(&Replica, ReadPosition)],
    ) -> (v1::Replica, Token) {
        let identity = peers.identity();
        let mut token = Token::new(identity.epoch);
        for (replica, _) in replicas {
            token.see(replica.shard(), replica.visible());
        }
        for (replica, standing) in replicas {
            token.set_watch_start(replica.shard(), standing.revision);
        }
        let lag = replicas
            .iter()
            .map(|(replica, standing)| standing.current_at.map(|at| replica.lag_since(at)))
            .try_fold(Duration::ZERO, |most, lag| Some(most.max(lag?)));
        let replica = v1::Replica {
            node_id: identity.node_id,
            region: self.replicas.options().region.clone(),
            role: replicas
                .first()
                .map_or(v1::Role::Unspecified, |(replica, _)| replica.noted_role())
                .into(),
            revision: replicas
                .iter()
                .map(|(_, standing)| standing.revision)
                .min()
                .unwrap_or(0),
            // Never less than it is.
            replica_lag_ms: lag
                .map(|lag| u64::try_from(lag.as_micros().div_ceil(1000)).unwrap_or(u64::MAX)),
            stale: false,
        };
        (replica, token)
    }
}

/// Who answered, where part of the answer is another one's: no younger than either.
fn with_other(replica: v1::Replica, other: &v1::Replica) -> v1::Replica {
    let lags = replica.replica_lag_ms.zip(other.replica_lag_ms);
    v1::Replica {
        replica_lag_ms: lags.map(|(one, other)| one.max(other)),
        stale: replica.stale || other.stale,
        ..replica
    }
}
