//! Point-in-time statistics of the refresh engine, for metrics and the admin API.

use std::sync::Arc;

use holdfast_proto::{
    ShardId,
    timeline::{Millis, timestamp},
    v1,
};
use holdfast_raft::Replica;

use super::{
    Refresher,
    breaker::GateState,
    fetch::queue::{FetchQueue, UpstreamBacklog},
};

/// The scheduler's backlog in a shard that this node leads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DueBacklog {
    /// Overdue keys that are scheduled but not yet requested.
    pub(crate) overdue: usize,
    /// How far the scan of the due index lags.
    pub(crate) behind_ms: Millis,
}

impl Refresher {
    /// Returns the current time according to this node's first replica.
    pub(crate) fn now(&self) -> Millis {
        let first = self.replicas.replicas().next();
        first.map_or(0, |replica| replica.now())
    }

    /// Returns this node's status of each upstream, for operators.
    pub(crate) fn upstreams_here(&self) -> Vec<v1::UpstreamAtNode> {
        let now = self.now();
        let node = self.replicas.options().name.clone();
        let queues = self.queues.load();
        queues
            .values()
            .map(|queue| {
                let backlog = queue.backlog();
                let mut calls = queue.gate.calls();
                let total = calls.total(now);
                let usual = queue.usual_fetch();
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
                    last_failure_cause: calls.last_failure_cause.clone(),
                }
            })
            .collect()
    }

    /// Returns the state of an upstream's breaker, as it applies to a shard.
    pub(crate) fn breaker(&self, upstream: &str, replica: &Replica) -> GateState {
        let record = self.upstream_record(replica, upstream);
        let gate = &self.queue(upstream).gate;
        gate.breaker_state(record.as_ref(), replica.now())
    }

    /// Returns the names of the configured upstreams.
    pub(crate) fn upstream_names(&self) -> Vec<String> {
        let rules = self.rules.load();
        let names = rules.upstreams().map(|upstream| upstream.name().to_owned());
        names.collect()
    }

    pub(crate) fn upstream_backlogs(&self) -> Vec<UpstreamBacklog> {
        // On a node that leads no shard, the recorded failures may be out of date.
        let leads = self
            .replicas
            .replicas()
            .any(|replica| replica.leads().is_some());
        let of = |queue: &Arc<FetchQueue>| {
            let backlog = queue.backlog();
            UpstreamBacklog {
                first_end: backlog.first_end.filter(|_| leads),
                ..backlog
            }
        };
        self.queues.load().values().map(of).collect()
    }

    pub(crate) fn due_backlog(&self, shard: ShardId) -> Option<DueBacklog> {
        self.due_backlogs.lock().get(&shard).copied()
    }

    /// Sets the shard's backlog, or clears it when this node does not lead.
    pub(super) fn set_due_backlog(&self, shard: ShardId, backlog: Option<DueBacklog>) {
        let mut backlogs = self.due_backlogs.lock();
        match backlog {
            Some(backlog) => backlogs.insert(shard, backlog),
            None => backlogs.remove(&shard),
        };
    }

    /// Returns the number of reads dropped because of lock contention or a full buffer.
    pub(crate) fn marks_dropped(&self) -> u64 {
        self.marks.dropped()
    }
}
