//! Replicates circuit breaker verdicts, and reads them back.
//!
//! Shard 0 holds the breakers of all shards, so that any leader's verdict stops every leader. A node that cannot
//! replicate its verdicts keeps them in memory. A pause is written to every shard, so that all leaders
//! have applied it by the time it is acknowledged.

pub mod hold;

use std::{collections::HashMap, sync::Arc, time::Duration};

use holdfast_policy::Policy;
use holdfast_proto::{
    Key,
    peer::{SetBreaker, UpstreamRecord, command::Op},
    timeline::Millis,
};
use holdfast_raft::{Replica, View};
use holdfast_upstream::{directives::millis, http::reverse::ProxyRequest};
use parking_lot::Mutex;

use crate::{
    breaker::{
        BreakerVerdict, GateState,
        health::{Evidence, OriginHealth},
        later, open_for,
        outage::{Observation, RequestFeatures},
    },
    commands::COMMIT_TIMEOUT,
    context::NodeContext,
    failure::Failure,
    queue::FetchQueue,
    queues::FetchQueues,
};

/// The state of the upstreams' breakers, pauses and holds, as the cluster and this node know it.
pub struct Breakers {
    node: Arc<NodeContext>,
    queues: Arc<FetchQueues>,
    /// This node's verdicts that could not be replicated, by upstream.
    kept: Mutex<HashMap<String, UpstreamRecord>>,
}

/// A fetch of one key that has yet to be allowed.
#[derive(Clone, Copy)]
pub struct KeyFetch<'a> {
    pub key: &'a Key,
    pub policy: &'a Policy,
    /// The stored entry, if it may be served.
    pub view: Option<&'a View>,
    /// The request of the proxy's caller that it would send.
    pub request: Option<&'a ProxyRequest>,
}

impl Breakers {
    pub(crate) fn new(node: Arc<NodeContext>, queues: Arc<FetchQueues>) -> Self {
        let kept = Mutex::default();
        Self { node, queues, kept }
    }

    /// Returns an upstream's pause, hold and breaker state for a shard, or `None` if nothing restricts
    /// calls.
    pub fn upstream_record(&self, replica: &Replica, name: &str) -> Option<UpstreamRecord> {
        let own = replica.upstream(name);
        let breaker = if self.node.is_failing_over(replica) {
            // The lost leader may have failed with other endpoints, so its verdict does not count.
            self.kept_verdict(name)
        } else if let Some(first) = self.breaker_replica() {
            let kept = first.leaderless_for().and_then(|_| self.kept_verdict(name));
            kept.or_else(|| first.upstream(name))
        } else {
            own.clone()
        };
        let paused = own.is_some_and(|record| record.paused);
        let breaker = breaker.unwrap_or_default();
        let held_until = hold::held_until(&self.node, &self.queues, name);
        (paused || breaker.probe_at_ms != 0 || held_until.is_some()).then(|| UpstreamRecord {
            name: name.to_owned(),
            paused,
            held_until_ms: held_until.unwrap_or(0),
            ..breaker
        })
    }

    /// Returns the record that applies to a key.
    pub fn key_record(
        &self,
        replica: &Replica,
        key: &Key,
        policy: &Policy,
    ) -> Option<UpstreamRecord> {
        let record = self.upstream_record(replica, &policy.upstream)?;
        if self.node.rules.load().policy_set().is_callers(key) {
            without_hold(record)
        } else {
            Some(record)
        }
    }

    /// Returns whether the upstream is paused or its breaker is open, as this node sees it.
    pub(crate) fn is_suspended(&self, queue: &FetchQueue, replica: &Replica, now: Millis) -> bool {
        let record = self.upstream_record(replica, queue.upstream());
        let state = queue.gate.local_state(record.as_ref(), now);
        matches!(state, GateState::Paused | GateState::Open { .. })
    }

    /// Returns the state of an upstream's breaker, as it applies to a shard.
    pub fn state(&self, upstream: &str, replica: &Replica) -> GateState {
        let record = self.upstream_record(replica, upstream);
        let gate = &self.queues.get(upstream).gate;
        gate.breaker_state(record.as_ref(), replica.now())
    }

    /// Returns a failure if the key's upstream is paused, or its breaker is open or half open.
    pub fn restriction(&self, key: &Key, policy: &Policy) -> Option<Failure> {
        let replica = &self.node.replica_or_first(key)?;
        let record = self.key_record(replica, key, policy)?;
        self.queues
            .get(&policy.upstream)
            .gate
            .restriction(&record, replica.now())
    }

    /// Returns why a key has no value, as far as this node knows: its last fetch failed, or its
    /// upstream is suspended, whichever lasts longer.
    pub fn why_absent(&self, key: &Key, policy: &Policy) -> Option<Failure> {
        let now = self.node.replica_or_first(key)?.now();
        let queues = self.queues.all();
        let queue = queues.get(&*policy.upstream);
        let own = queue.and_then(|queue| queue.gate.failures.absent(key, now));
        let failures = own.into_iter().chain(self.restriction(key, policy));
        failures.max_by_key(|failure| failure.next_attempt_ms)
    }

    /// Gathers what this node knows about the origin of a key's fetch, apart from timeouts.
    pub fn evidence(&self, replica: &Replica, fetch: &KeyFetch<'_>) -> Evidence {
        let KeyFetch {
            key,
            policy,
            view,
            request,
        } = *fetch;
        let (rules, queue) = (self.node.rules.load(), self.queues.get(&policy.upstream));
        let proxy = rules.policy_set().proxy_of(key);
        let features = || self.features(key, request);
        let record = self.key_record(replica, key, policy);
        let key_failure = queue.gate.failures.last(key, view);
        let now = replica.now();
        let takes_writes = proxy.is_some_and(|proxy| proxy.allows_writes);
        let known = queue.gate.evidence(record.as_ref(), features, now);
        // A caller with credentials of its own has a quota of its own.
        let throttled = || {
            proxy.filter(|proxy| {
                proxy.throttles_by_endpoint() && !rules.policy_set().is_callers(key)
            })?;
            queue.gate.throttles.refusal(key, now)
        };
        Evidence {
            suspension: known.suspension.or_else(throttled),
            key_failure,
            invalidated_at: view
                .filter(|view| view.is_invalidated())
                .map(View::changed_at),
            may_follow_write: takes_writes && request.is_some(),
            ..known
        }
    }

    /// Adds what only a reader heeds: the probes in flight, and the timeouts of requests like its own.
    pub fn evidence_for_reader(&self, replica: &Replica, fetch: &KeyFetch<'_>) -> Evidence {
        let KeyFetch {
            key,
            policy,
            request,
            ..
        } = *fetch;
        let gate = &self.queues.get(&policy.upstream).gate;
        let known = self.evidence(replica, fetch);
        let record = self.key_record(replica, key, policy);
        Evidence {
            open_breaker: (known.open_breaker)
                .or(gate.awaiting_probes(record.as_ref(), replica.now())),
            silence: gate.outages.silence(|| self.features(key, request)),
            ..known
        }
    }

    /// Judges the origin for a reader that would wait up to `wait_limit` for a flight. Takes no lock.
    pub(crate) fn health_for_reader(
        &self,
        replica: &Replica,
        fetch: &KeyFetch<'_>,
        wait_limit: Duration,
    ) -> OriginHealth {
        let since = self.queues.in_flight_since(fetch.key, fetch.policy);
        let age = |since| self.node.clock.monotonic().saturating_sub(since);
        let evidence = Evidence {
            fetch_age: since.map(age).unwrap_or_default(),
            wait_limit,
            ..self.evidence_for_reader(replica, fetch)
        };
        OriginHealth::of(&evidence, replica.now())
    }

    /// Records what became of a key's fetch, which sent the `request` of a proxy's caller if it had one.
    pub fn observe(
        &self,
        key: &Key,
        policy: &Policy,
        request: Option<&ProxyRequest>,
        observation: Observation,
    ) {
        let outages = &self.queues.get(&policy.upstream).gate.outages;
        outages.record(observation, || self.features(key, request), self.node.now());
    }

    fn features(&self, key: &Key, request: Option<&ProxyRequest>) -> RequestFeatures {
        let rules = self.node.rules.load();
        RequestFeatures::of(key, rules.policy_set().proxy_of(key).zip(request))
    }

    /// Returns the replica of shard 0 if it holds the breakers of other shards too.
    pub(crate) fn breaker_replica(&self) -> Option<&Arc<Replica>> {
        if self.node.replicas.shards() <= 1 {
            return None;
        }
        self.node.replicas.first()
    }

    /// Replicates a verdict of this node, for the other leaders, the followers and the next leader.
    pub fn replicate_verdict(&self, queue: &FetchQueue, verdict: BreakerVerdict) {
        let upstream = &**queue.upstream();
        match verdict {
            BreakerVerdict::Opens => {
                tracing::warn!(upstream, "circuit breaker opened: the upstream is failing")
            }
            BreakerVerdict::Closes => tracing::info!(
                upstream,
                "circuit breaker closed: the upstream has recovered"
            ),
        }
        let replicas = self.node.replicas.serving();
        let first = self.breaker_replica();
        if first.is_some_and(|first| first.leaderless_for().is_some())
            || replicas
                .iter()
                .any(|replica| self.node.is_failing_over(replica))
        {
            self.keep_verdict(queue, verdict);
        }
        // A far node that leads nothing may call other endpoints than the leaders.
        let has_near_leader = |replica: &Arc<Replica>| {
            let leader = replica.leader();
            leader.is_some_and(|leader| !self.node.is_far(leader.id))
        };
        let fetches_unheld = first.is_some() && !self.node.unheld_outages().is_empty();
        let writer = (replicas.iter()).find(|replica| fetches_unheld || has_near_leader(replica));
        if let Some(replica) = writer {
            self.write_verdict(queue, first.unwrap_or(replica), verdict);
        }
    }

    /// Clears the replicated record of a breaker that is no longer configured.
    pub(crate) fn forget_breaker(
        &self,
        replica: &Arc<Replica>,
        queue: &FetchQueue,
        record: Option<&UpstreamRecord>,
    ) {
        if record.is_none_or(|record| record.probe_at_ms == 0) {
            return;
        }
        let holder = self.breaker_replica().unwrap_or(replica);
        if queue.gate.may_forget_breaker(holder.shard()) {
            self.write_verdict(queue, holder, BreakerVerdict::Closes);
        }
    }

    /// Drops the verdicts that were kept in memory, unless shard 0 should hold them and has no leader.
    pub(crate) fn clear_kept_verdicts(&self) {
        let first = self.breaker_replica();
        if first.is_none_or(|first| first.leaderless_for().is_none()) {
            self.kept.lock().clear();
        }
    }

    /// Returns this node's last verdict on an upstream, if it could not be replicated.
    fn kept_verdict(&self, name: &str) -> Option<UpstreamRecord> {
        self.kept.lock().get(name).cloned()
    }

    /// Records a breaker's verdict in memory, while the shard that should hold it has no leader.
    fn keep_verdict(&self, queue: &FetchQueue, verdict: BreakerVerdict) {
        let (name, now) = (queue.upstream().to_string(), self.node.now());
        let mut breakers = self.kept.lock();
        let record = breakers.entry(name).or_default();
        match (verdict, queue.gate.breaker()) {
            (BreakerVerdict::Opens, Some(settings)) => {
                if record.probe_at_ms == 0 {
                    record.failing_since_ms = now;
                }
                let failing_ms = now.saturating_sub(record.failing_since_ms);
                let open = open_for(&settings, Duration::from_millis(failing_ms));
                record.probe_at_ms = later(now, open);
            }
            _ => *record = UpstreamRecord::default(),
        }
    }

    fn write_verdict(&self, queue: &FetchQueue, replica: &Arc<Replica>, verdict: BreakerVerdict) {
        let open_ms = match (verdict, queue.gate.breaker()) {
            (BreakerVerdict::Opens, None) => return,
            (BreakerVerdict::Opens, Some(settings)) => {
                let record = replica.upstream(queue.upstream());
                let since = record.map_or(0, |record| record.failing_since_ms);
                let failing_for = match since {
                    0 => Duration::ZERO,
                    since => Duration::from_millis(replica.now().saturating_sub(since)),
                };
                millis(open_for(&settings, failing_for))
            }
            (BreakerVerdict::Closes, _) => 0,
        };
        let upstream = queue.upstream().to_string();
        let op = Op::SetBreaker(SetBreaker { upstream, open_ms });
        let (replica, stop) = (replica.clone(), self.node.tasks.stopping().clone());
        let deadline = replica.deadline(COMMIT_TIMEOUT);
        self.node.tasks.spawn("tell breaker", async move {
            tokio::select! {
                biased;
                written = replica.write(op, None, &deadline) => if let Err(error) = written {
                    tracing::debug!(%error, "cannot replicate the circuit breaker state");
                },
                () = stop.cancelled() => {}
            }
        });
    }
}

/// Returns the record for a proxy's caller with its own credentials. A hold is due to the quota of the
/// upstream's credentials, which that caller does not use.
pub fn without_hold(record: UpstreamRecord) -> Option<UpstreamRecord> {
    (record.paused || record.probe_at_ms != 0).then_some(UpstreamRecord {
        held_until_ms: 0,
        ..record
    })
}
