//! What waits in the refresh engine at one moment, for whoever watches the node.

use std::sync::Arc;

use holdfast_proto::{
    ShardId,
    timeline::{Millis, timestamp},
    v1,
};
use holdfast_raft::Replica;

use super::{
    Refresher,
    breaker::Standing,
    fetch::queue::{Queue, UpstreamBacklog},
};

/// Of one shard this node leads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DueBacklog {
    /// Keys that were overdue when it began to lead and wait for their turn.
    pub(crate) overdue: usize,
    /// How far the look at what comes due is behind.
    pub(crate) behind_ms: Millis,
}

impl Refresher {
    /// What this node judges by.
    pub(crate) fn now(&self) -> Millis {
        let first = self.replicas.replicas().next();
        first.map_or(0, |replica| replica.now())
    }

    /// What this node has to do with each upstream, as operators see it.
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

    /// How the breaker of an upstream stands in a shard.
    pub(crate) fn breaker(&self, upstream: &str, replica: &Replica) -> Standing {
        let record = replica.upstream(upstream);
        let gate = &self.queue(upstream).gate;
        gate.breaker_standing(record.as_ref(), replica.now())
    }

    /// As the rules name them.
    pub(crate) fn upstream_names(&self) -> Vec<String> {
        let rules = self.rules.load();
        let names = rules.upstreams().map(|upstream| upstream.name().to_owned());
        names.collect()
    }

    pub(crate) fn upstream_backlogs(&self) -> Vec<UpstreamBacklog> {
        // Who leads nothing knows of failures that may be over by now.
        let leads = self
            .replicas
            .replicas()
            .any(|replica| replica.leads().is_some());
        let of = |queue: &Arc<Queue>| {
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

    /// `None` if another node leads.
    pub(super) fn set_due_backlog(&self, shard: ShardId, backlog: Option<DueBacklog>) {
        let mut backlogs = self.due_backlogs.lock();
        match backlog {
            Some(backlog) => backlogs.insert(shard, backlog),
            None => backlogs.remove(&shard),
        };
    }

    /// Reads that were not marked, so that no refresh follows from them: a lock was held or there
    /// was no room.
    pub(crate) fn marks_dropped(&self) -> u64 {
        self.marks.dropped()
    }
}
