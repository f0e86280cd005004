//! Calls the origin for an HTTP proxy: once for each request, deciding afterwards what becomes of the response.
//!
//! ```text
//! forward ─► plan ─reuse or refuse─────────────────────────────────────► reply
//!             │ call                                                       ▲
//!             ▼                                                            │ head, then body
//!           peer (to the leader) ─► wait ─► table ─► turn ─► call ─► body ─┘
//!                                 (readers share calls)              │ storable
//!                                                                    ▼
//!                                                                  fill ─► early ─► log, behind the usual fence
//! ```
//! The leader of the key's shard makes the call. The caller's own node makes it if there is no leader, if the
//! response is predicted to be unshareable, or if it stays in its region. `pass` is for writes, and for reads that bypass the cache.
//!
//! - A call belongs to its own task. It outlives its readers, and its node's leadership.
//! - No response is dropped and requested again for being slow, large or unstorable.
//! - A response that may not be reused reaches a second reader only if it repeats the stored one.
//! - A key's fills are ordered by the starts of their calls, and none fences its successor.
//! - No caller paces a fill. A full budget stops storing, and never relaying.

mod body;
mod call;
mod commit;
mod denied;
mod early;
mod exchange;
mod failure;
mod fill;
mod flush;
mod pass;
pub(super) mod peer;
mod plan;
mod recent;
mod refresh;
mod regions;
mod reply;
mod resume;
mod table;
mod trial;
pub(super) mod turn;
mod wait;

use std::{
    ops::ControlFlow,
    sync::{Arc, OnceLock},
    time::Duration,
};

use holdfast_proto::{Key, Revision, ShardId, v1::FailureClass};
use holdfast_raft::Route;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

pub(crate) use self::{
    pass::PassedCall,
    reply::{Disposition, EntryRef, Fault, ProxyRead, Relayed, Reply, StoredUse},
};
use self::{
    peer::{PeerFailure, StreamPool},
    plan::KeyRules,
    recent::RecentKeys,
    table::CallTable,
};
use super::{Flights, NodeContext, breaker::outage::Observation};
use crate::upstream::FetchFailed;

/// The longest that a read waits for an election, if its own node should not call the origin.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(2);

/// This node's state for the keys of all proxies.
pub(crate) struct ProxyState {
    calls: CallTable,
    /// For each key whose last call failed: its request, and the error response if all callers may have it.
    errors: RecentKeys,
    /// The keys whose last response came after `fetch_timeout`, unless the one before it was quick.
    slow: RecentKeys,
    /// The keys whose last response was exclusive, and differed from the one before. Waiting for another reader's
    /// call would only double their latency.
    changing: RecentKeys,
    /// The forms of the URLs whose response was both late and unshareable, as a long poll's is.
    polls: RecentKeys,
    /// The upstreams that the leader has reached after this node could not.
    unreachable: RecentKeys,
    /// For each path that was written: the region of the endpoint that has taken the write.
    writes: RecentKeys,
    /// One permit for each byte that other nodes may send ahead of this node's callers.
    credit: Arc<Semaphore>,
    peer_streams: StreamPool,
    /// Has a receiver for each request of another node that this node is serving.
    served: watch::Sender<()>,
    /// Removes all responses of a URL, which may be in any shard.
    on_withdrawal: OnceLock<Box<dyn Fn(Key) + Send + Sync>>,
}

/// The entry point for a proxy's calls to its origin.
#[derive(Clone)]
pub(crate) struct OriginCalls {
    pub(super) flights: Arc<Flights>,
}

impl ProxyState {
    pub(super) fn new(clock: &holdfast_raft::Clock, credit_bytes: usize) -> Self {
        Self {
            calls: CallTable::default(),
            errors: RecentKeys::new(clock.clone()),
            slow: RecentKeys::new(clock.clone()),
            changing: RecentKeys::new(clock.clone()),
            polls: RecentKeys::new(clock.clone()),
            unreachable: RecentKeys::new(clock.clone()),
            writes: RecentKeys::new(clock.clone()),
            credit: Arc::new(Semaphore::new(credit_bytes)),
            peer_streams: StreamPool::default(),
            served: watch::Sender::new(()),
            on_withdrawal: OnceLock::new(),
        }
    }

    /// Returns the revision at which the oldest call for a shard's keys began.
    pub(super) fn oldest_start(&self, shard: ShardId) -> Option<Revision> {
        self.calls.oldest_start(shard)
    }

    fn note_long_poll(&self, key: &Key) {
        self.polls.set(&without_query_values(key), Some(&[]));
    }

    fn is_like_long_poll(&self, key: &Key) -> bool {
        !self.polls.is_empty() && self.polls.get(&without_query_values(key)).is_some()
    }

    /// Returns whether a working origin is expected to be silent for long.
    fn is_slow(&self, key: &Key) -> bool {
        self.slow.get(key).is_some() || self.is_like_long_poll(key)
    }
}

impl OriginCalls {
    /// Answers a read that this node's memory cannot answer by itself.
    pub(crate) async fn forward(&self, read: &ProxyRead) -> Reply {
        let mut reply = self.answer(read).await;
        if let Reply::Response { relayed, .. } = &mut reply {
            self.make_resumable(relayed, read);
        }
        reply
    }

    /// Chooses the node that calls the origin, and waits for its reply.
    async fn answer(&self, read: &ProxyRead) -> Reply {
        let rules = self.node().rules.load_full();
        let route = self.node().replicas.route(&read.key);
        let Some((route, rules)) = route.zip(KeyRules::of(&rules, &read.key)) else {
            return Reply::Unavailable;
        };
        let queue = self.flights.queues.get(&rules.policy.upstream);
        let Some(_reader) = queue.reader_permit() else {
            queue.metrics.flight_refused();
            return Fault::OVERLOADED.into();
        };
        let replica = route.local().map(|replica| replica.into_owned());
        let upstream = rules.policy.upstream.as_bytes();
        let needs_leader =
            rules.proxy.limits.restrict_calls() || self.state().unreachable.get(upstream).is_some();
        let Some(replica) = replica else {
            let reply = self.ask_leader(read, route, needs_leader).await;
            return reply.unwrap_or(Reply::Unavailable);
        };
        // A read that returns to its call finds it here if there was no leader at first.
        let returns = read.is_outdated && self.state().calls.running_for(read).is_some();
        // The leader does not know of a fill that this node has fetched, until that is committed.
        let has_own_fill = || !needs_leader && self.flights.failover.has_own(&replica, &read.key);
        if replica.leads().is_some() || returns || has_own_fill() {
            return self.read_here(read, &replica).await;
        }
        let terms = match self.plan_as_follower(read, &replica, &rules).await {
            Some(ControlFlow::Break(reply)) => return reply,
            planned => planned.and_then(ControlFlow::continue_value),
        };
        let is_unreusable = terms.as_ref().is_some_and(|terms| terms.is_unreusable);
        let wait_max = terms.and_then(|terms| terms.patience.filter(|_| terms.is_shortened()));
        if needs_leader
            || !(read.is_alone
                || self
                    .stays_in_region(&read.key, &replica, &rules, is_unreusable)
                    .await)
        {
            let began = self.node().clock.monotonic();
            let shortened = wait_max.map(|_| ProxyRead {
                wait_max,
                ..read.clone()
            });
            let asked = self.ask_leader(shortened.as_ref().unwrap_or(read), route, needs_leader);
            if let Some(reply) = asked.await {
                self.learn_from(&reply, read, &rules, self.node().clock.monotonic() - began);
                return reply;
            }
        }
        let reply = self.read_here(read, &replica).await;
        // The request was not sent, and perhaps only the leader has a route to the origin.
        if reply.is_unconnected()
            && !needs_leader
            && let Some(second) = self.ask_leader(read, route, !read.has_stored).await
        {
            if second.is_answered() {
                self.state().unreachable.set(upstream, Some(&[]));
            }
            return second;
        }
        reply
    }

    /// Registers the function that removes all variants of a URL, once the origin withdraws one of them.
    pub(crate) fn on_withdrawal(&self, remove: impl Fn(Key) + Send + Sync + 'static) {
        self.state().on_withdrawal.get_or_init(|| Box::new(remove));
    }

    /// Runs `work` even if the request that began it is cancelled. Its token asks it to end.
    pub(crate) fn run_detached<F>(&self, work: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let tasks = &self.node().tasks;
        tasks.spawn("proxy", Box::pin(work(tasks.stopping().clone())));
    }

    /// Has the shard's leader answer. Returns `None` if none does, or if this node is to make the call.
    async fn ask_leader(&self, read: &ProxyRead, route: &Route, waits: bool) -> Option<Reply> {
        let deadline = self.node().clock.deadline(ELECTION_WAIT_MAX);
        loop {
            let failure = match route.leader() {
                Some(leader) if leader.is_self => return None,
                Some(leader) => match Box::pin(self.read_remotely(read, route, leader)).await {
                    Ok(reply) => return Some(reply),
                    Err(failure) => failure,
                },
                None => PeerFailure::Lost,
            };
            // A leader that refuses is alive, and has just handed over or taken over.
            let may_retry = waits || failure == PeerFailure::NotLeading;
            if !may_retry || deadline.has_passed() || route.cut_off_for().is_some() {
                return None;
            }
            route.next_leader(&deadline).await;
        }
    }

    /// Records the leader's call as this node's own, so that it has to find a hang only once.
    fn learn_from(&self, reply: &Reply, read: &ProxyRead, rules: &KeyRules<'_>, took: Duration) {
        let observation = match reply {
            _ if reply.is_answered() => Some(Observation::Answered(took)),
            Reply::Failed { fault, .. } if fault.is_called => match fault.class {
                // A read without a stored response may be a long poll.
                FailureClass::Timeout => read.has_stored.then_some(Observation::Unanswered(took)),
                class => {
                    let failed = FetchFailed {
                        status: fault.status,
                        ..class.into()
                    };
                    Observation::of_call(Some(&failed), took)
                }
            },
            _ => None,
        };
        if let Some(observation) = observation {
            let breakers = &self.flights.breakers;
            breakers.observe(&read.key, rules.policy, Some(&read.request), observation);
        }
    }

    fn node(&self) -> &NodeContext {
        &self.flights.node
    }

    fn state(&self) -> &ProxyState {
        &self.flights.proxies
    }
}

/// Each poll of a client has a new cursor, and so a new key.
fn without_query_values(key: &[u8]) -> Vec<u8> {
    let parameters = key.split(|byte| *byte == b'&');
    let names = parameters.flat_map(|text| text.iter().take_while(|byte| **byte != b'='));
    names.copied().collect()
}
