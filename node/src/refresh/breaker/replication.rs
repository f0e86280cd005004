//! Replicates circuit breaker verdicts, and reads them back.
//!
//! Shard 0 holds the breakers of all shards, so that any leader's verdict stops every leader. Below
//! feature level 11, a leader writes its verdicts to the shards that it leads. A node that cannot
//! replicate its verdicts keeps them in memory. A pause is written to every shard, so that all leaders
//! have applied it by the time it is acknowledged.

use std::{sync::Arc, time::Duration};

use holdfast_proto::{
    peer::{SetBreaker, UpstreamRecord, command::Op},
    timeline::Millis,
};
use holdfast_raft::Replica;

use super::{BreakerVerdict, GateState, open_for};
use crate::{
    policy::millis,
    refresh::{Refresher, fetch::queue::FetchQueue},
};

const CLUSTER_BREAKERS_SINCE_LEVEL: u32 = 11;
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

impl Refresher {
    /// Returns an upstream's pause, hold and breaker state for a shard, or `None` if nothing restricts
    /// calls.
    pub(crate) fn upstream_record(&self, replica: &Replica, name: &str) -> Option<UpstreamRecord> {
        let own = replica.upstream(name);
        let breaker = if self.is_failing_over(replica) {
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
        let held_until = self.held_until(name);
        (paused || breaker.probe_at_ms != 0 || held_until.is_some()).then(|| UpstreamRecord {
            name: name.to_owned(),
            paused,
            held_until_ms: held_until.unwrap_or(0),
            ..breaker
        })
    }

    /// Returns whether the upstream is paused or its breaker is open, as this node sees it.
    pub(crate) fn is_suspended(&self, queue: &FetchQueue, replica: &Replica, now: Millis) -> bool {
        let record = self.upstream_record(replica, queue.upstream());
        let state = queue.gate.local_state(record.as_ref(), now);
        matches!(state, GateState::Paused | GateState::Open { .. })
    }

    /// Returns the replica of shard 0 if it holds the breakers of other shards too.
    pub(crate) fn breaker_replica(&self) -> Option<&Arc<Replica>> {
        if self.replicas.shards() <= 1 {
            return None;
        }
        self.replicas
            .first()
            .filter(|first| first.feature_level() >= CLUSTER_BREAKERS_SINCE_LEVEL)
    }

    /// Replicates a verdict of this node, for the other leaders, the followers and the next leader.
    pub(crate) fn replicate_verdict(&self, queue: &FetchQueue, verdict: BreakerVerdict) {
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
        let replicas = self.replicas.serving();
        let first = self.breaker_replica();
        if first.is_some_and(|first| first.leaderless_for().is_some())
            || replicas.iter().any(|replica| self.is_failing_over(replica))
        {
            self.keep_verdict(queue, verdict);
        }
        for replica in replicas.iter().filter(|replica| replica.leads().is_some()) {
            self.write_verdict(queue, first.unwrap_or(replica), verdict);
            if first.is_some() {
                break;
            }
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

    fn write_verdict(&self, queue: &FetchQueue, replica: &Arc<Replica>, verdict: BreakerVerdict) {
        let open_ms = match (verdict, queue.gate.breaker()) {
            _ if !replica.has_barriers() => return,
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
        let (replica, deadline) = (replica.clone(), self.clock.deadline(COMMIT_TIMEOUT));
        let stop = self.stop.clone();
        self.tasks.spawn("tell breaker", async move {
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
