//! Builds the parts of the refresh engine, runs their tasks, and routes a fetch to the node that runs
//! it: this one if it leads the shard or is in failover mode, otherwise the leader.

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use futures::FutureExt as _;
use holdfast_eviction::{
    access_times::{AccessTimes, ReadScale, own_key},
    evictor::{Evictor, FetchStatus},
};
use holdfast_policy::{
    Policy,
    rules::{CurrentRules, Rules},
};
use holdfast_proto::{Key, Revision, ShardId};
use holdfast_raft::{
    Clock, Deadline, Leader, Replica, Replicas, View,
    task::{DUTY, Tasks},
};
use holdfast_request::{Operations, raft_events};
use holdfast_telemetry::{metrics::Metrics, trace::Trace};
use tokio::sync::{Semaphore, watch};

use crate::{
    breaker::{health::OriginHealth, outage::Observation},
    context::{NO_TERM, NodeContext},
    failover::{Failover, handback::Handback},
    flight::{Flights, flush::FillFlusher, proxy_engine::ProxyEngine},
    outcome::{FetchConsistency, FetchOutcome, FetchReport, FetchTerms, Need},
    queue::{FlightRequest, waiter::FetchSignals},
    queues::FetchQueues,
    reads::ReadTracker,
    reload::extend::extend_stale_windows,
    remote::{client::LeaderLinks, server::FetchServer},
    scheduler::{changes::ChangeListener, due::Scheduler, rescan::follow_sources, warm::warm_up},
    stats::{UpstreamStats, runway::estimate_idle_runways},
    verdicts::{Breakers, KeyFetch},
};

/// Maximum concurrent bulk refreshes that run in the background for an operator.
const BACKGROUND_REFRESHES_MAX: usize = 4;
/// How long a stopping node spends sending its access times to the leader.
const LAST_REPORT: Duration = Duration::from_millis(300);
/// The longest that a caller waits for an election.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(2);

/// The refresh engine of one node.
pub struct Refresher {
    node: Arc<NodeContext>,
    access_times: Arc<AccessTimes>,
    queues: Arc<FetchQueues>,
    breakers: Arc<Breakers>,
    failover: Arc<Failover>,
    flights: Arc<Flights>,
    links: Arc<LeaderLinks>,
    scheduler: Arc<Scheduler>,
    reads: ReadTracker,
    evictor: Evictor,
    background_permits: Arc<Semaphore>,
}

impl Refresher {
    pub fn new(
        replicas: Arc<Replicas>,
        rules: CurrentRules,
        metrics: Arc<Metrics>,
        operations: Arc<Operations>,
        clock: Clock,
        proxies: Arc<dyn ProxyEngine>,
    ) -> Arc<Self> {
        replicas.set_policy_hash(rules.load().hash());
        let times = Arc::new(AccessTimes::new(replicas.memory_budget().read_tracking));
        let evictor = Evictor::new(&replicas, &rules, &times, &metrics, &clock);
        let node = Arc::new(NodeContext {
            tasks: Tasks::new(raft_events::observer(&metrics)),
            replicas,
            rules,
            metrics,
            operations,
            clock,
            reloaded: watch::Sender::new(()),
            reconfigured: watch::Sender::new(()),
        });
        let queues = Arc::new(FetchQueues::new(node.clone(), times.clone()));
        let breakers = Arc::new(Breakers::new(node.clone(), queues.clone()));
        let failover = Arc::new(Failover::new(node.clone()));
        let flights = Flights::new(&node, &queues, &breakers, &failover, &times, &proxies);
        let scheduler = Scheduler::new(&node, &queues, &breakers, &flights, &times);
        Arc::new(Self {
            links: LeaderLinks::new(&node, &queues),
            reads: ReadTracker::new(&node, &times, &flights, &scheduler),
            background_permits: Arc::new(Semaphore::new(BACKGROUND_REFRESHES_MAX)),
            access_times: times,
            node,
            queues,
            breakers,
            failover,
            flights,
            scheduler,
            evictor,
        })
    }

    /// Starts the background tasks. Each replica gets its own tasks when it opens.
    pub fn start(self: &Arc<Self>) {
        self.evictor.set_rule();
        self.duty("refresh.hints", async |it| it.reads.follow_hints().await);
        self.duty("refresh.report", async |it| it.reads.report_reads().await);
        self.duty("refresh.pace", async |it| it.flights.pace().await);
        self.duty("refresh.denials", async |it| {
            it.flights.settle_denials().await
        });
        self.duty("refresh.limits", async |it| {
            it.flights.follow_limits().await
        });
        self.duty("refresh.wakeups", async |it| {
            it.scheduler.wake_shards().await
        });
        self.duty("refresh.extend", async |it| {
            extend_stale_windows(&it.node, &it.queues).await
        });
        self.duty("refresh.outdated", async |it| {
            follow_sources(&it.node, &it.flights).await
        });
        self.duty("refresh.changes", |it| it.change_listener().run());
        self.duty("refresh.evict", async |it| {
            if it.node.wait_for_membership().await {
                it.evictor.run(&*it, it.node.reconfigured.subscribe()).await;
            }
        });
        self.duty("refresh.runway", async |it| {
            estimate_idle_runways(&it.node, &it.queues).await
        });
        self.duty("refresh.failover", async |it| {
            it.failover.follow_mode(&it.queues, &it.breakers).await
        });
        self.duty("refresh.handback", async |it| it.handback().run().await);
        self.duty("refresh.start", Self::follow_replicas);
    }

    /// Ends all flights with `NotLeading`. First sends the access times to any leader that lacks
    /// them, since no other node may know them.
    pub async fn stop(&self) {
        let report = self.reads.sync_access_times();
        if tokio::time::timeout(LAST_REPORT, report).await.is_err() {
            tracing::debug!("cannot report key accesses to the leader");
        }
        self.node.tasks.stopping().cancel();
        for replica in self.node.replicas.held().iter() {
            self.queues.end_flights(replica.shard(), None);
        }
        self.node.tasks.stop().await;
    }

    /// Joins the cluster's flight of a key, here if this node leads the key's shard, else through
    /// the leader. Waits at most `timeout`; a fetch that runs goes on and is stored later.
    pub async fn fetch(
        self: &Arc<Self>,
        key: &Key,
        policy: &Policy,
        timeout: Duration,
        need: Need,
    ) -> FetchOutcome {
        let terms = FetchTerms::new(need, FetchConsistency::Leader);
        self.fetch_for_read(key, policy, timeout, terms)
            .await
            .outcome
    }

    /// Like [`fetch`](Self::fetch), for a read at any consistency level.
    pub async fn fetch_for_read(
        self: &Arc<Self>,
        key: &Key,
        policy: &Policy,
        timeout: Duration,
        terms: FetchTerms,
    ) -> FetchReport {
        let queue = self.queues.get(&policy.upstream);
        let Some(_permit) = queue.reader_permit() else {
            queue.metrics.flight_refused();
            return FetchOutcome::Overloaded.into();
        };
        let deadline = self.node.clock.deadline(timeout);
        let fetch = Box::pin(self.route_fetch(key, policy, &deadline, terms));
        tokio::select! {
            report = fetch => report,
            () = self.node.tasks.stopping().cancelled() => FetchOutcome::NotLeading.into(),
        }
    }

    /// Starts a background `fetch` of a key without a value. Returns whether it is in flight: false
    /// while the key or its upstream is known to fail, or no node can fetch it.
    pub fn fetch_behind(self: &Arc<Self>, key: &Key, policy: &Policy) -> bool {
        // Two callers may race past this check; they then join the same flight.
        if self.is_refreshing(key, policy) && !self.queues.get(&policy.upstream).is_background(key)
        {
            return true;
        }
        let Some(replica) = &self.node.replica_or_stand_in(key) else {
            return false;
        };
        let fetch = KeyFetch {
            key,
            policy,
            view: None,
            request: None,
        };
        let health = self
            .breakers
            .health_for_reader(replica, &fetch, Duration::ZERO);
        if health.refusal().is_some() {
            return false;
        }
        let has_fetcher = self.has_fetcher(replica, key);
        self.spawn_fetch(key, policy);
        has_fetcher
    }

    /// Runs `work` in the background until the node stops. Returns false if too many such tasks are
    /// running.
    pub fn run_behind(&self, work: impl Future<Output = ()> + Send + 'static) -> bool {
        let Ok(permit) = self.background_permits.clone().try_acquire_owned() else {
            return false;
        };
        self.node.tasks.spawn("refresh behind", async move {
            work.await;
            drop(permit);
        });
        true
    }

    /// Records a read of a key. `due` means that it is past its refresh point.
    /// Never blocks, and is bounded and deduplicated.
    #[inline]
    pub fn note_read(&self, key: &Key, due: bool) {
        self.reads.note_read(key, due, ReadScale::UNKNOWN);
    }

    /// Refreshes an invalidated key even if it has no readers, so that its next reader need not wait.
    pub fn refresh_invalidated(self: &Arc<Self>, key: &Key) {
        self.reads.refresh_on_leader(key);
    }

    /// Returns the shard's leader if it is another node whose policies are known to differ from
    /// `rules`. Its policies then decide for the key.
    #[inline]
    pub fn judged_by(&self, replica: &Replica, rules: &Rules) -> Option<Leader> {
        self.reads.judged_by(replica, rules)
    }

    /// Returns whether this node knows of a fetch of the key that is in flight.
    pub fn is_refreshing(&self, key: &Key, policy: &Policy) -> bool {
        self.queues.in_flight_since(key, policy).is_some()
    }

    /// Judges the origin for a reader with a stale value, who would wait up to `limit` for its fetch.
    pub fn origin_health(
        self: &Arc<Self>,
        key: &Key,
        view: &View,
        policy: &Policy,
        limit: Duration,
    ) -> OriginHealth {
        let Some(replica) = &self.node.replica_or_stand_in(key) else {
            return OriginHealth::Callable { wait: limit };
        };
        let fetch = KeyFetch {
            key,
            policy,
            view: Some(view),
            request: None,
        };
        self.breakers.health_for_reader(replica, &fetch, limit)
    }

    /// Returns whether such a reader should wait at all: the origin may answer, and some node fetches.
    pub fn is_worth_waiting(
        self: &Arc<Self>,
        key: &Key,
        view: &View,
        policy: &Policy,
        limit: Duration,
    ) -> bool {
        // The second check takes Raft's lock. A reader that gets there waits anyway, or there are no writes.
        self.origin_health(key, view, policy, limit)
            .wait()
            .is_some()
            && (self.node.replica_or_stand_in(key))
                .is_some_and(|replica| self.has_fetcher(&replica, key))
    }

    /// Records that the refresh of a stored value has not ended within its reader's patience.
    pub fn note_unanswered(self: &Arc<Self>, key: &Key, policy: &Policy, waited: Duration) {
        self.breakers
            .observe(key, policy, None, Observation::Unanswered(waited));
        // A follower sees a late response only if something still waits for it.
        let is_follower =
            (self.node.replica_of(key)).is_some_and(|replica| replica.leads().is_none());
        if is_follower && waited < policy.hard_timeout && self.is_refreshing(key, policy) {
            self.spawn_fetch(key, policy);
        }
    }

    fn spawn_fetch(self: &Arc<Self>, key: &Key, policy: &Policy) {
        let key = own_key(key).unwrap_or_else(|| key.clone());
        let (this, policy) = (self.clone(), policy.clone());
        let fetch = async move {
            let terms = FetchTerms::new(Need::IfDue, FetchConsistency::Local);
            this.fetch_for_read(&key, &policy, policy.hard_timeout, terms)
                .await;
        };
        let fetch = Trace::here().within(fetch);
        self.node.tasks.spawn_apart("fetch behind", fetch);
    }

    /// Returns whether some node fetches the key: a leader, or this one in failover mode.
    fn has_fetcher(&self, replica: &Replica, key: &Key) -> bool {
        replica.leader().is_some() || self.node.is_key_failing_over(replica, key)
    }

    /// Applies reloaded rules.
    pub fn rules_changed(&self) {
        let rules = self.node.rules.load();
        self.node.replicas.set_policy_hash(rules.hash());
        self.reads.apply_rules(&rules);
        self.queues.apply_limits();
        self.node.reloaded.send_replace(());
        self.node.reconfigured.send_replace(());
    }

    #[inline]
    pub fn context(&self) -> &NodeContext {
        &self.node
    }

    pub fn access_times(&self) -> &AccessTimes {
        &self.access_times
    }

    pub fn breakers(&self) -> &Breakers {
        &self.breakers
    }

    #[inline]
    pub fn failover(&self) -> &Failover {
        &self.failover
    }

    pub fn flights(&self) -> &Arc<Flights> {
        &self.flights
    }

    pub fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }

    #[inline]
    pub fn reads(&self) -> &ReadTracker {
        &self.reads
    }

    pub fn stats(&self) -> UpstreamStats<'_> {
        UpstreamStats {
            node: &self.node,
            queues: &self.queues,
            breakers: &self.breakers,
        }
    }

    pub fn fills(&self) -> FillFlusher<'_> {
        self.flights.fills()
    }

    pub fn proxies(&self) -> &dyn ProxyEngine {
        &*self.flights.proxies
    }

    pub fn fetch_server(&self) -> FetchServer {
        FetchServer {
            node: self.node.clone(),
            flights: self.flights.clone(),
        }
    }

    fn handback(&self) -> Handback<'_> {
        Handback {
            failover: &self.failover,
            refresh: Box::new(|key| self.reads.refresh_on_leader(key)),
        }
    }

    fn change_listener(&self) -> Arc<ChangeListener> {
        Arc::new(ChangeListener {
            node: self.node.clone(),
            queues: self.queues.clone(),
            breakers: self.breakers.clone(),
            failover: self.failover.clone(),
            flights: self.flights.clone(),
            access_times: self.access_times.clone(),
        })
    }

    /// Retries until there is an outcome, or no leader is available in time.
    async fn route_fetch(
        &self,
        key: &Key,
        policy: &Policy,
        deadline: &Deadline,
        terms: FetchTerms,
    ) -> FetchReport {
        let FetchTerms {
            need,
            consistency,
            has_fallback,
        } = terms;
        let allows_overlay = consistency == FetchConsistency::Local;
        let Some(replica) = &self.node.replica_of(key) else {
            if allows_overlay {
                return Box::pin(self.fetch_unheld(key, policy, deadline, terms)).await;
            }
            return FetchOutcome::NotLeading.into();
        };
        let handback = self.handback();
        if need == Need::IfDue
            && self.failover.has_outage()
            && let hand_back = handback.hand_back_key(replica, key).boxed()
            && let Ok(Some(revision)) = deadline.limit(hand_back).await
        {
            return FetchOutcome::Committed { revision }.into();
        }
        // The leader would confirm the stored value without a call.
        let is_outdated = !self.node.is_failing_over(replica)
            && self.failover.awaits_handback(replica, key).await;
        let need = if is_outdated { Need::Newest } else { need };
        let signals = FetchSignals::default();
        let is_local = || allows_overlay && self.node.is_failing_over(replica);
        let request = |term: u64| {
            FlightRequest::new(key, replica, term, need)
                .linearizable(consistency == FetchConsistency::Linearizable)
                .with_fallback(has_fallback)
        };
        let join = |term| self.flights.join(request(term), policy, deadline, &signals);
        loop {
            let leader = match replica.leader() {
                None if !is_local() => tokio::select! {
                    leader = replica.some_leader(deadline.left().min(ELECTION_WAIT_MAX)) => leader,
                    () = replica.leader_lost() => None,
                    () = replica.withdrawn() => None,
                },
                leader => leader,
            };
            let report = match (leader, replica.leads()) {
                (Some(leader), Some(term)) if leader.is_self => join(term).await,
                (Some(leader), None) if leader.is_self => FetchOutcome::NotLeading.into(),
                (Some(leader), _) => {
                    let upstream = &policy.upstream;
                    let began = self.node.clock.monotonic();
                    let began_at = replica.now();
                    let report =
                        self.links
                            .forward_fetch(request(leader.term), upstream, leader, deadline);
                    let report = report.await;
                    let took = self.node.clock.monotonic().saturating_sub(began);
                    if let Some(observation) = Observation::of_report(&report, began_at, took) {
                        self.breakers.observe(key, policy, None, observation);
                    }
                    report
                }
                (None, _) if is_local() => join(NO_TERM).await,
                // A leader has just returned.
                (None, _) if replica.leader().is_some() => FetchOutcome::NotLeading.into(),
                (None, _) => return FetchOutcome::NotLeading.into(),
            };
            // Once the replica is withdrawn, the caller has to ask a holder.
            let may_retry = !deadline.has_passed() && replica.is_in_service();
            if report.outcome != FetchOutcome::NotLeading || !may_retry {
                return report;
            }
            replica.next_leader(deadline).await;
        }
    }

    /// Fetches a key whose shard this node does not hold, for as long as it is in failover mode.
    async fn fetch_unheld(
        &self,
        key: &Key,
        policy: &Policy,
        deadline: &Deadline,
        terms: FetchTerms,
    ) -> FetchReport {
        let signals = FetchSignals::default();
        while let Some(first) = self.node.stand_in(key) {
            let request = FlightRequest::new(key, first, NO_TERM, terms.need)
                .with_fallback(terms.has_fallback);
            let report = self.flights.join(request, policy, deadline, &signals);
            let report = report.await;
            // A new leader of shard 0 ends the flights on its replica.
            if report.outcome != FetchOutcome::NotLeading || deadline.has_passed() {
                return report;
            }
            first.next_leader(deadline).await;
        }
        FetchOutcome::NotLeading.into()
    }

    /// Starts the tasks of each replica that is or becomes open.
    async fn follow_replicas(self: Arc<Self>) {
        let start = |replica: Arc<Replica>| {
            self.replica_duty("refresh.events", &replica, async |it, replica| {
                tokio::select! {
                    () = it.node.signal_leadership(&replica) => {}
                    () = it.evictor.follow_writes(&replica) => {}
                }
            });
            self.replica_duty("refresh.due", &replica, async |it, replica| {
                it.scheduler.run(&replica).await
            });
            self.replica_duty("refresh.warm", &replica, async |it, replica| {
                warm_up(&it.node, &it.flights, &replica).await
            });
            self.replica_duty("refresh.claims", &replica, async |it, replica| {
                it.queues.end_lost_claims(&replica).await
            });
            let release = self.clone().release_shard(replica);
            self.node.spawn("release shard", release);
            std::future::ready(())
        };
        self.node.replicas.for_each_replica(start).await;
    }

    /// Drops the state of a shard once its replica has closed. The signal makes the other tasks let go of
    /// the replica.
    async fn release_shard(self: Arc<Self>, replica: Arc<Replica>) {
        let shard = replica.shard();
        replica.closed().await;
        drop(replica);
        self.queues.end_flights(shard, None);
        for queue in self.queues.all().values() {
            queue.take_passed_over(shard);
            queue.gaps.retain(|other| other != shard);
        }
        self.scheduler.clear_backlog(shard);
        self.node.reconfigured.send_replace(());
        self.reads.hand_over_access_times(shard).await;
    }

    /// Spawns a background task that runs until `stop`, which awaits it.
    fn duty<F>(self: &Arc<Self>, name: &'static str, run: impl Fn(Arc<Self>) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let this = self.clone();
        let span = tracing::info_span!(target: DUTY, parent: None, "duty", name);
        self.node.tasks.duty(name, span, move || run(this.clone()));
    }

    /// Spawns a background task that runs until the replica closes.
    fn replica_duty<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        name: &'static str,
        replica: &Arc<Replica>,
        run: impl Fn(Arc<Self>, Arc<Replica>) -> F + Copy + Send + 'static,
    ) {
        let replica = replica.clone();
        self.duty(name, move |this| {
            let replica = replica.clone();
            async move {
                tokio::select! {
                    biased;
                    () = replica.closed() => {}
                    () = run(this, replica.clone()) => {}
                }
            }
        });
    }
}

impl FetchStatus for Refresher {
    fn is_restricted(&self, replica: &Replica, upstream: &str) -> bool {
        self.breakers.upstream_record(replica, upstream).is_some()
    }

    fn oldest_fetch(&self, shard: ShardId) -> Option<Revision> {
        let queues = self.queues.all();
        let starts = queues.values().filter_map(|it| it.oldest_start(shard));
        starts.chain(self.proxies().oldest_start(shard)).min()
    }
}
