//! Point-in-time statistics of the upstreams, for metrics and the admin API.

pub(crate) mod runway;

use std::{collections::HashMap, sync::Arc, time::Duration};

use holdfast_proto::{
    peer::{ProxyReport, UpstreamReport},
    timeline::{FOREVER, timestamp},
    v1,
};
use holdfast_raft::Replica;
use holdfast_upstream::Upstream;

use crate::{
    context::NodeContext,
    queue::{FetchQueue, UpstreamBacklog},
    queues::FetchQueues,
    verdicts::{Breakers, hold::held_until},
};

pub struct UpstreamStats<'a> {
    pub(crate) node: &'a NodeContext,
    pub(crate) queues: &'a FetchQueues,
    pub(crate) breakers: &'a Breakers,
}

/// What this node knows about the protection of one upstream's values.
pub struct UpstreamHealth {
    pub name: String,
    /// This node calls the upstream, and half of its recent calls or else its last one failed.
    pub is_failing: bool,
    /// The time until the first value expires, if the upstream as a whole is not refreshed.
    pub runway: Option<Duration>,
    /// The pattern of a policy whose `stale_if_error` the origin's `no-store` cancels.
    pub unprotected_policy: Option<String>,
    /// Why change notifications cannot arrive.
    pub notification_problem: Option<String>,
}

/// Returns true unless another node leads the shard, and so knows its fetches better.
fn is_in_charge(replica: &Replica) -> bool {
    replica.leader().is_none_or(|leader| leader.is_self)
}

impl UpstreamStats<'_> {
    /// Returns this node's status of each upstream, for operators.
    pub fn statuses(&self) -> Vec<v1::UpstreamAtNode> {
        let now = self.node.now();
        let node = self.node.replicas.options().name.clone();
        let queues = self.queues.all();
        queues
            .values()
            .map(|queue| {
                let backlog = queue.backlog();
                let is_held = held_until(self.node, self.queues, &backlog.upstream).is_some();
                let mut calls = queue.gate.calls();
                let total = calls.total(now);
                let usual = queue.average_latency();
                v1::UpstreamAtNode {
                    upstream: backlog.upstream,
                    node: node.clone(),
                    calls_in_flight: backlog.flights_running as u64,
                    max_concurrent: queue.limits().max_concurrent as u64,
                    fetches_waiting: backlog.flights_waiting as u64,
                    requests_waiting: backlog.readers_waiting as u64,
                    calls: total.calls,
                    calls_failed: total.failed,
                    usual_fetch: (!usual.is_zero())
                        .then(|| prost_types::Duration::try_from(usual).ok())
                        .flatten(),
                    last_success: calls.last_success.and_then(timestamp),
                    last_failure: calls.last_failure.map(|(failed, at)| v1::LastError {
                        class: failed.class.into(),
                        status: failed.status,
                        at: timestamp(at),
                        ..Default::default()
                    }),
                    last_failure_cause: calls.last_failure_cause.clone().map(|cause| {
                        if is_held {
                            format!("{cause}; Retry-After holds back all calls")
                        } else {
                            cause
                        }
                    }),
                }
            })
            .collect()
    }

    /// Returns the recent responses of this node's HTTP proxies.
    pub fn proxy_reports(&self) -> Vec<ProxyReport> {
        let rules = self.node.rules.load();
        let now = self.node.replicas.clock().monotonic();
        let proxies = rules.policy_set().node.proxies.iter();
        proxies
            .map(|proxy| ProxyReport {
                name: proxy.name.to_string(),
                upstream: proxy.upstream.to_string(),
                samples: self.node.metrics.proxy_samples(&proxy.name, now),
            })
            .collect()
    }

    /// Returns this node's recent reads and calls, by upstream.
    pub fn usage_reports(&self) -> HashMap<String, UpstreamReport> {
        let now = self.node.replicas.clock().monotonic();
        self.node.metrics.upstream_reports(now)
    }

    pub fn backlogs(&self) -> Vec<UpstreamBacklog> {
        // On a node that leads no shard, the recorded failures may be out of date.
        let replicas = self.node.data_replicas();
        let leads = replicas.iter().any(|replica| replica.leads().is_some());
        let of = |queue: &Arc<FetchQueue>| {
            let backlog = queue.backlog();
            let (failed_end, idle_end) =
                (backlog.first_end.filter(|_| leads), *queue.idle_end.lock());
            UpstreamBacklog {
                first_end: failed_end.into_iter().chain(idle_end).min(),
                ..backlog
            }
        };
        self.queues.all().values().map(of).collect()
    }

    /// Returns the health of each configured upstream.
    pub fn health(&self) -> Vec<UpstreamHealth> {
        let (rules, now) = (self.node.rules.load_full(), self.node.now());
        let (calls, backlogs) = (self.statuses(), self.backlogs());
        let replicas = self.node.data_replicas();
        let is_caller = replicas.iter().any(|replica| is_in_charge(replica));
        let health = |upstream: &Arc<Upstream>| {
            let name = upstream.name();
            let own = calls.iter().filter(|at| at.upstream == name && is_caller);
            let seen = v1::Upstream {
                nodes: own.cloned().collect(),
                ..Default::default()
            };
            let is_failing = seen.ongoing_failure().is_some();
            let is_blocked = |replica: &Arc<Replica>| {
                let record = self.breakers.upstream_record(replica, name);
                replica.leader().is_none() || record.is_some()
            };
            // A single key that always fails is no outage.
            let is_out = is_failing
                || seen.nodes.iter().any(|at| at.calls_failed * 10 > at.calls)
                || is_caller && replicas.iter().any(is_blocked);
            let backlog = backlogs.iter().find(|backlog| backlog.upstream == name);
            let end = backlog.and_then(|backlog| backlog.first_end);
            let end = end.filter(|&end| is_out && end != FOREVER);
            let key = upstream
                .no_store
                .unprotected_key(self.node.clock.monotonic());
            let key = key.filter(|key| {
                self.node
                    .replica_of(key)
                    .is_some_and(|it| is_in_charge(&it))
            });
            let policy = key.and_then(|key| rules.policy(&key));
            UpstreamHealth {
                name: name.to_owned(),
                is_failing,
                runway: end.map(|end| Duration::from_millis(end.saturating_sub(now))),
                unprotected_policy: policy.map(|policy| policy.pattern.as_str().to_owned()),
                notification_problem: upstream.notification_problem(),
            }
        };
        rules.upstreams().map(health).collect()
    }
}
