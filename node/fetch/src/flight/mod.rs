//! Starts flights. A flight is the one fetch of a key that all its waiters share.

mod background;
pub(crate) mod call;
pub mod call_context;
pub mod commit;
mod denied;
pub(crate) mod flush;
pub mod group;
mod join;
mod overtaken;
pub mod proxied;
pub mod proxy_engine;
pub mod result;
mod run;
pub(crate) mod tags;
pub mod turn;

use std::{sync::Arc, time::Duration};

use holdfast_eviction::access_times::AccessTimes;
use holdfast_policy::Policy;
use holdfast_proto::{Key, timeline::Millis};
use holdfast_raft::{InMemory, Replica, View, task};
use tokio::sync::Notify;

use self::{
    flush::{FillFlusher, RunningCommits},
    group::CommitGroups,
    proxy_engine::ProxyEngine,
};
use crate::{
    breaker::health::OriginHealth,
    context::{NO_TERM, NodeContext},
    due::is_due,
    failover::Failover,
    failure::Failure,
    outcome::{FetchOutcome, Need},
    queue::{FetchCause, FetchQueue, FetchRank, FlightRequest, ReadyFlight, waiter::FetchWaiter},
    queues::FetchQueues,
    verdicts::{Breakers, KeyFetch},
};

/// How often calls that wait for their upstream's rate limit are polled.
pub const PACE_EVERY: Duration = Duration::from_millis(20);

/// Puts requests for fetches into their queues, and runs the flights that get a turn.
pub struct Flights {
    pub node: Arc<NodeContext>,
    pub queues: Arc<FetchQueues>,
    pub breakers: Arc<Breakers>,
    pub failover: Arc<Failover>,
    access_times: Arc<AccessTimes>,
    pub(crate) proxies: Arc<dyn ProxyEngine>,
    pub commit_groups: CommitGroups,
    pub fill_commits: RunningCommits,
    /// Wakes the pacing task.
    joined: Notify,
    /// Wakes the task that settles denials.
    denials_changed: Notify,
}

impl Flights {
    pub(crate) fn new(
        node: &Arc<NodeContext>,
        queues: &Arc<FetchQueues>,
        breakers: &Arc<Breakers>,
        failover: &Arc<Failover>,
        access_times: &Arc<AccessTimes>,
        proxies: &Arc<dyn ProxyEngine>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: node.clone(),
            queues: queues.clone(),
            breakers: breakers.clone(),
            failover: failover.clone(),
            access_times: access_times.clone(),
            proxies: proxies.clone(),
            commit_groups: CommitGroups::default(),
            fill_commits: RunningCommits::default(),
            joined: Notify::new(),
            denials_changed: Notify::new(),
        })
    }

    /// Requests a background refresh, if this node leads and the key needs one.
    pub fn request_refresh(self: &Arc<Self>, key: &Key, cause: FetchCause) {
        let rules = self.node.rules.load();
        if let (Some(policy), Some(replica)) = (rules.policy(key), &self.node.replica_of(key)) {
            self.request_refresh_with(policy, replica, key, cause, Need::IfDue);
        }
    }

    /// Refetches a key that its upstream reported as changed, into the overlay in failover mode. The
    /// change may have repaired an earlier failure, so the key's backoff does not apply.
    pub(crate) fn refetch_changed(self: &Arc<Self>, key: &Key) {
        let rules = self.node.rules.load();
        let (Some(policy), Some(replica)) = (rules.policy(key), &self.node.replica_of(key)) else {
            return;
        };
        let cause = FetchCause::Requested;
        if !self.node.is_failing_over(replica) {
            self.request_refresh_with(policy, replica, key, cause, Need::Newest);
        } else if !matches!(replica.in_memory(key), InMemory::Absent)
            || self.failover.overlaid(replica, key).is_some()
        {
            let request = FlightRequest::new(key, replica, NO_TERM, Need::Newest);
            let (queue, rank) = (
                self.queues.get(&policy.upstream),
                FetchRank::new(policy, cause),
            );
            self.join_queue(&queue, request, rank, Some(replica.now()));
        }
    }

    /// Refreshes a due value into the overlay, in the background. Returns the key's last failure.
    pub fn refresh_into_overlay(
        self: &Arc<Self>,
        key: &Key,
        view: &View,
        policy: &Policy,
    ) -> Option<Failure> {
        let replica = &self.node.replica_or_stand_in(key)?;
        let queue = self.queues.get(&policy.upstream);
        let fetch = KeyFetch {
            key,
            policy,
            view: Some(view),
            request: None,
        };
        if queue.in_flight.read(key).is_none()
            && self.refusal(replica, &fetch, Need::IfDue).is_none()
        {
            let request = FlightRequest::new(key, replica, NO_TERM, Need::IfDue).replacing(view);
            let rank = FetchRank::new(policy, FetchCause::Requested);
            self.join_queue(&queue, request, rank, Some(view.timeline().due_at()));
        }
        queue.gate.failures.last(key, Some(view))
    }

    /// Fetches a key for warm-up, unless it is failing or in flight.
    pub(crate) fn request_warm(
        self: &Arc<Self>,
        key: &Key,
        replica: &Arc<Replica>,
        term: u64,
    ) -> Option<FetchWaiter> {
        let rules = self.node.rules.load();
        let policy = rules.policy(key)?;
        let queue = self.queues.get(&policy.upstream);
        let fetch = KeyFetch {
            key,
            policy,
            view: None,
            request: None,
        };
        let failure = self.refusal(replica, &fetch, Need::IfDue);
        if failure.is_some() || queue.in_flight.read(key).is_some() {
            return None;
        }
        let request = FlightRequest::new(key, replica, term, Need::IfDue);
        self.join_queue(
            &queue,
            request,
            FetchRank::new(policy, FetchCause::Warm),
            None,
        )
    }

    /// Calls [`FetchQueue::join`], and starts the flights that get a turn.
    pub(crate) fn join_queue(
        self: &Arc<Self>,
        queue: &Arc<FetchQueue>,
        request: FlightRequest<'_>,
        rank: FetchRank,
        due_since: Option<Millis>,
    ) -> Option<FetchWaiter> {
        let (waiter, ready) = queue.join(request, rank, due_since);
        self.start_ready(queue, ready);
        waiter
    }

    /// Starts the flights that a change to the queue has given a turn, and paces those that wait.
    pub fn start_ready(self: &Arc<Self>, queue: &Arc<FetchQueue>, ready: Vec<ReadyFlight>) {
        self.joined.notify_one();
        self.run_flights(queue, ready);
    }

    pub fn fills(&self) -> FillFlusher<'_> {
        FillFlusher { flights: self }
    }

    /// Tells the queue that a key's miss has a new reader, who waits for `patience`.
    pub(crate) fn renew_miss(&self, key: &Key, policy: &Policy, patience: Duration) {
        self.queues.get(&policy.upstream).renew_miss(key, patience);
    }

    /// Obtains the calls that a queue is waiting for, and starts the flights that they allow.
    pub fn reserve_calls(self: &Arc<Self>, queue: &Arc<FetchQueue>) {
        if let Some(reservation) = queue.reserve_calls(&self.node) {
            let (this, queue) = (self.clone(), queue.clone());
            self.node.spawn("reserve calls", async move {
                reservation.await;
                this.run_flights(&queue, queue.ready_flights());
            });
        }
    }

    /// Starts queued flights as rate limits allow, and collected refreshes when their time is up.
    pub(crate) async fn pace(self: &Arc<Self>) {
        let mut every = task::every(PACE_EVERY);
        loop {
            let queues = Arc::clone(&self.queues.all());
            // Do not poll while there are no flights.
            if queues
                .values()
                .all(|queue| queue.is_idle() && queue.collector.is_empty())
            {
                self.joined.notified().await;
                continue;
            }
            every.tick().await;
            for queue in queues.values() {
                if let Some(batch) = queue.collector.take_due(self.node.clock.monotonic()) {
                    self.start_collected(batch);
                }
                self.reserve_calls(queue);
                self.run_flights(queue, queue.ready_flights());
            }
        }
    }

    /// Applies this node's share of the limits whenever it may have changed.
    pub(crate) async fn follow_limits(self: &Arc<Self>) {
        let mut reconfigured = self.node.reconfigured.subscribe();
        loop {
            self.queues.apply_limits();
            // A node that was cut off reports its calls, even if it leads no shard now.
            for queue in self.queues.all().values() {
                self.reserve_calls(queue);
            }
            if reconfigured.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the outcome if there is nothing to fetch: the entry is not due, or the origin is unavailable.
    fn outcome_without_fetch(
        &self,
        replica: &Replica,
        fetch: &KeyFetch<'_>,
        need: Need,
        now: Millis,
    ) -> Option<FetchOutcome> {
        let KeyFetch { key, policy, .. } = *fetch;
        // A follower that lags asks for a value that it has missed, even one that may never be reused.
        let is_enough = |view: &&View| {
            need == Need::IfDue
                && !is_due(view, policy, now)
                && !self
                    .node
                    .rules
                    .load()
                    .must_revalidate(key, view, policy, now)
        };
        match fetch.view.filter(is_enough) {
            Some(view) => Some(FetchOutcome::Committed {
                revision: view.changed(),
            }),
            None => self.refusal(replica, fetch, need).map(FetchOutcome::Failed),
        }
    }

    fn refusal(&self, replica: &Replica, fetch: &KeyFetch<'_>, need: Need) -> Option<Failure> {
        let mut evidence = self.breakers.evidence(replica, fetch);
        evidence.overrides_backoff |= need == Need::Newest;
        OriginHealth::of(&evidence, replica.now()).refusal()
    }

    /// Starts flights that have a turn.
    fn run_flights(self: &Arc<Self>, queue: &Arc<FetchQueue>, ready: Vec<ReadyFlight>) {
        for ReadyFlight { flight, cause } in ready {
            // This can be reached while the runtime shuts down.
            let is_stopping = self.node.tasks.stopping().is_cancelled();
            if is_stopping || tokio::runtime::Handle::try_current().is_err() {
                flight.end(FetchOutcome::NotLeading);
                continue;
            }
            let trace = flight.trace.clone();
            let run = Box::pin(run::run(self.clone(), queue.clone(), flight, cause));
            // Detach it from the caller, which may be an unrelated flight that just freed the turn.
            self.node.tasks.spawn_apart("flight", trace.within(run));
        }
    }
}
