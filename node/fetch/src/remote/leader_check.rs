//! Tells a silent leader from a busy upstream, when a wait for a call fails.
//!
//! Both look alike to the waiter, but clients back off from `OVERLOADED` and try another node after
//! `NO_LEADER` or `DEADLINE`. A timeout is an overload only if a quorum confirmed the leader meanwhile.

use std::{convert::Infallible, pin::Pin, time::Duration};

use holdfast_raft::{Deadline, Leader, ReadRequirement, Replica};

use crate::{
    context::NodeContext,
    outcome::{FetchOutcome, FetchReport},
};

/// Observes one shard's leader during a wait.
pub struct LeaderCheck<'a> {
    node: &'a NodeContext,
    /// `None` if the wait depends on no leader.
    replica: Option<&'a Replica>,
    deadline: &'a Deadline,
    /// On the monotonic clock.
    began: Duration,
    /// A confirmation from this first part of the wait does not count: the leader may have stopped
    /// before the request reached it.
    margin: Duration,
    /// The leader at the start of the wait, and later at the time of the probe.
    leader: Option<Leader>,
}

/// The state of a leader at the end of a wait, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaderState {
    Live,
    /// The wait timed out, and the leader is new, silent, or too distant to be confirmed in time.
    Unconfirmed,
    Absent,
}

/// Awaits a reader's fetch, and corrects a failure that is due to the key's leader, or to the leader
/// that reserves the upstream's calls. `is_client_deadline` means that `deadline` is the request's.
pub async fn fetch_with_leader_check(
    node: &NodeContext,
    replica: &Replica,
    key: &[u8],
    upstream: &str,
    deadline: &Deadline,
    is_client_deadline: bool,
    fetch: Pin<&mut impl Future<Output = FetchReport>>,
) -> FetchReport {
    let mut shard = LeaderCheck::new(node, Some(replica), deadline);
    let mut quota = LeaderCheck::of_quota(node, upstream, deadline);
    let report = tokio::select! {
        biased;
        report = fetch => report,
        never = shard.probe() => match never {},
        never = quota.probe() => match never {},
    };
    let shard_state = || {
        if node.is_key_failing_over(replica, key) {
            LeaderState::Live
        } else {
            shard.state()
        }
    };
    match report.outcome {
        FetchOutcome::Overloaded => match shard_state().max(quota.state()) {
            LeaderState::Live => report,
            LeaderState::Unconfirmed if is_client_deadline => FetchOutcome::TimedOut.into(),
            LeaderState::Unconfirmed | LeaderState::Absent => FetchOutcome::NotLeading.into(),
        },
        // The upstream was called, so the timeout is its own unless the leader is known to be gone.
        FetchOutcome::TimedOut if shard_state() == LeaderState::Absent => {
            FetchOutcome::NotLeading.into()
        }
        _ => report,
    }
}

impl<'a> LeaderCheck<'a> {
    /// Observes shard 0's leader, if the upstream's calls are reserved there.
    pub fn of_quota(node: &'a NodeContext, upstream: &str, deadline: &'a Deadline) -> Self {
        let rules = node.rules.load();
        let quota = rules.upstream(upstream).and_then(|it| it.quota());
        // A node that is cut off allows calls by itself.
        let first = node.replicas.first().filter(|first| {
            quota.is_some() && first.leader_lost_for().is_none() && !node.is_failing_over(first)
        });
        Self::new(node, first.map(|first| &**first), deadline)
    }

    /// Runs beside the wait. Starts a ReadIndex round if the wait is too short for heartbeats to
    /// confirm the leader.
    pub async fn probe(&mut self) -> Infallible {
        if let Some(replica) = self.replica {
            tokio::time::sleep(self.margin * 2).await;
            self.leader = replica.leader();
            let (recent, deadline) = (ReadRequirement::Within(self.margin), self.deadline);
            // The result shows in the replica's lag. Boxed, because most waits end earlier.
            let _ = Box::pin(replica.wait_until_seen(&recent, deadline.left(), deadline)).await;
        }
        std::future::pending().await
    }

    pub fn state(&self) -> LeaderState {
        let Some(replica) = self.replica else {
            return LeaderState::Live;
        };
        let (leader, lag) = (replica.leader(), replica.lag());
        let waited = self.node.clock.monotonic().saturating_sub(self.began);
        let is_confirmed = lag.is_some_and(|lag| lag + self.margin <= waited);
        if leader.is_none() {
            LeaderState::Absent
        } else if self.deadline.has_passed() && (leader != self.leader || !is_confirmed) {
            LeaderState::Unconfirmed
        } else {
            LeaderState::Live
        }
    }

    fn new(node: &'a NodeContext, replica: Option<&'a Replica>, deadline: &'a Deadline) -> Self {
        Self {
            node,
            replica,
            deadline,
            began: node.clock.monotonic(),
            margin: deadline.left() / 8,
            leader: replica.and_then(Replica::leader),
        }
    }
}
