//! Reserves calls under a limit per minute or hour, from the ledger in shard 0.
//!
//! A call starts only after its reservation is committed, so the limit holds for all leaders
//! together and across elections, restarts and reloads. A node that is cut off from shard 0 may use
//! its share of what its copy of the ledger has left, and reports those calls when it is back.

use std::{sync::Arc, time::Duration};

use holdfast_proto::{
    peer::{CallLedger, CallQuota, ReserveCalls, command::Op, outcome},
    timeline::after,
};
use holdfast_raft::Replica;
use holdfast_upstream::{CallAllowance, directives::millis};

use super::FetchQueue;
use crate::{
    commands::{COMMIT_TIMEOUT, commit},
    context::NodeContext,
};

const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// A node whose reservations have failed for this long counts as cut off, even if it sees a leader.
const CUT_OFF_AFTER: Duration = Duration::from_secs(10);
/// A reserved call stays usable for the period divided by this, beyond the time of its commit.
const VALID_SHARE: u64 = 60;
/// A reservation covers at least this much time at the full rate, so that a high limit does not cost
/// a commit per call.
const RESERVED_AHEAD_MS: u64 = 100;
/// The calls that are kept for misses are at most the limit divided by this.
const MISS_RESERVE_SHARE: u64 = 20;
/// Bounds the random delay before a node asks for a call that has just become available.
const CONTENTION_DELAY_MAX_MS: u64 = 1_000;

/// The progress of one upstream's reservations. Times are on the monotonic clock.
#[derive(Default)]
pub(super) struct ReservationState {
    is_in_flight: bool,
    not_before: Duration,
    /// Whether the quota was used up when this node last looked.
    was_exhausted: bool,
    /// How long the last reservation took.
    latency: Duration,
    /// The time spent on failed reservations since the last success.
    failing_for: Duration,
    /// The calls that this node allowed itself and has not reported yet.
    unreserved: CallLedger,
}

/// The ledger that a queue's calls count in.
struct CallAccount {
    first: Arc<Replica>,
    queue: Arc<FetchQueue>,
    allowance: Arc<CallAllowance>,
    /// 0 unless the upstream has `limits_per: node`.
    node_id: u64,
    quota: CallQuota,
}

impl FetchQueue {
    /// Counts a call that is not a flight against a limit per second. Returns false if it must wait.
    pub fn try_pace(&self) -> bool {
        self.flights.lock().turns.try_pace(self.clock.monotonic())
    }

    /// Takes a reserved call, if the upstream needs one. Returns false if none came in time. It
    /// rarely waits, since a flight gets its turn when a call is reserved for it.
    pub async fn take_call(&self) -> bool {
        let allowance = {
            let flights = self.flights.lock();
            if !flights.turns.has_quota() {
                return true;
            }
            flights.turns.allowance.clone()
        };
        let taken = tokio::time::timeout(COMMIT_TIMEOUT, allowance.take(&self.clock));
        taken.await.is_ok()
    }

    /// Obtains the calls that this queue is waiting for, and reports unreserved ones. Returns the commit
    /// that this needs, if any. No other reservation begins until the caller has run it.
    pub(crate) fn reserve_calls(
        self: &Arc<Self>,
        node: &NodeContext,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        let account = self.call_account(node)?;
        let mut state = self.reservation.lock();
        let now = node.clock.monotonic();
        if state.is_in_flight {
            return None;
        }
        let (first, quota) = (&account.first, account.quota);
        let ahead = quota.calls.saturating_mul(RESERVED_AHEAD_MS) / quota.period_ms.max(1);
        let spare = account.spare_calls(&mut state, now);
        let wanted = self.flights.lock().turns.calls_wanted(now, spare);
        let wanted = if wanted > 0 { wanted.max(ahead) } else { 0 };
        if first.leader_lost_for().is_some() || node.is_failing_over(first) {
            account.grant_locally(&mut state, wanted);
            return None;
        }
        if now < state.not_before {
            return None;
        }
        let wanted = account.calls_to_request(&mut state, wanted, now);
        if wanted == 0 && state.unreserved.groups.is_empty() {
            return None;
        }
        state.is_in_flight = true;
        Some(async move { account.reserve(wanted).await })
    }

    /// Returns how many calls a limit per minute or hour has left to reserve.
    pub(super) fn unreserved_calls(self: &Arc<Self>, node: &NodeContext) -> u64 {
        self.call_account(node).map_or(0, |account| {
            let ledger = account.ledger(&mut self.reservation.lock());
            ledger.available(account.quota)
        })
    }

    /// Returns `None` unless the upstream has a limit per minute or hour.
    fn call_account(self: &Arc<Self>, node: &NodeContext) -> Option<CallAccount> {
        let allowance = self.flights.lock().turns.allowance.clone();
        let quota = allowance.quota()?;
        let first = node.replicas.first()?.clone();
        let rules = node.rules.load();
        let per_node = &rules.policy_set().node.per_node_upstreams;
        let is_per_node = per_node.contains(&**self.upstream());
        Some(CallAccount {
            node_id: if is_per_node { first.node_id() } else { 0 },
            first,
            queue: self.clone(),
            allowance,
            quota,
        })
    }
}

impl CallAccount {
    /// Returns this node's copy of the ledger as of now, including its unreported calls.
    fn ledger(&self, state: &mut ReservationState) -> CallLedger {
        let quota = self.quota;
        let now = self.first.now();
        let mut ledger = self.first.call_ledger(self.queue.upstream(), self.node_id);
        ledger.advance(quota, now);
        state.unreserved.advance(quota, now);
        ledger.merge(&state.unreserved);
        ledger
    }

    /// Returns how many calls may go to background refreshes. While the upstream has misses,
    /// part of the burst is kept for them.
    fn spare_calls(&self, state: &mut ReservationState, now: Duration) -> u64 {
        let last_miss_at = self.queue.flights.lock().turns.last_miss_at;
        let period = Duration::from_millis(self.quota.period_ms);
        let has_misses = last_miss_at.is_some_and(|at| now.saturating_sub(at) < period);
        if !has_misses {
            return u64::MAX;
        }
        let available = self.ledger(state).available(self.quota);
        let CallQuota { burst, calls, .. } = self.quota;
        available.saturating_sub((burst / 2).min(calls / MISS_RESERVE_SHARE))
    }

    /// Returns how many calls to ask for now. A used-up quota causes no log entries.
    fn calls_to_request(&self, state: &mut ReservationState, wanted: u64, now: Duration) -> u64 {
        if wanted == 0 {
            return 0;
        }
        let CallQuota {
            calls, period_ms, ..
        } = self.quota;
        let is_exhausted = self.ledger(state).available(self.quota) == 0;
        let was_exhausted = std::mem::replace(&mut state.was_exhausted, is_exhausted);
        if is_exhausted {
            return 0;
        }
        if was_exhausted {
            // Without the delay, the node nearest to shard 0's leader would win every call.
            let delay_max = (period_ms / calls.max(1) / 2).min(CONTENTION_DELAY_MAX_MS);
            let delay = Duration::from_millis(delay_max).mul_f64(rand::random());
            state.not_before = now + delay;
            return 0;
        }
        wanted
    }

    fn valid_for(&self) -> Duration {
        Duration::from_millis(self.quota.period_ms / VALID_SHARE)
    }

    /// Returns the number of nodes that count in this ledger. All of them may be cut off at once.
    fn nodes(&self) -> u64 {
        if self.node_id != 0 {
            return 1;
        }
        let members = self.first.voters().len() + self.first.learners().len();
        members.max(1) as u64
    }

    /// Allows calls without a commit, within this node's share of the room in its copy of the ledger.
    fn grant_locally(&self, state: &mut ReservationState, wanted: u64) {
        let quota = self.quota;
        let (now, valid_for) = (self.queue.clock.monotonic(), self.valid_for());
        let ledger = self.ledger(state);
        let own = state.unreserved.calls();
        let reserved = ledger.calls().saturating_sub(own);
        let share = quota.calls.saturating_sub(reserved) / self.nodes();
        let calls = ledger
            .available(quota)
            .min(share.saturating_sub(own))
            .min(wanted);
        if calls > 0 {
            state.unreserved.burst_used = ledger.burst_used;
            let started_by = after(self.first.now(), millis(valid_for));
            state.unreserved.charge(calls, started_by);
            self.allowance.grant(calls, now + valid_for);
        }
    }

    /// Commits a reservation. No other one runs meanwhile, and no call is granted locally.
    async fn reserve(&self, wanted: u64) {
        let (queue, began) = (&self.queue, self.queue.clock.monotonic());
        let (valid_for, unreserved) = {
            let state = queue.reservation.lock();
            let unreserved = Some(&state.unreserved).filter(|own| !own.groups.is_empty());
            (self.valid_for() + state.latency * 2, unreserved.cloned())
        };
        let op = Op::ReserveCalls(ReserveCalls {
            upstream: queue.upstream().to_string(),
            node_id: self.node_id,
            quota: Some(self.quota),
            wanted,
            valid_ms: millis(valid_for),
            unreserved,
        });
        let written = commit(&self.first, op).await;
        let now = queue.clock.monotonic();
        let mut state = queue.reservation.lock();
        state.is_in_flight = false;
        state.latency = now.saturating_sub(began).min(COMMIT_TIMEOUT);
        match written {
            Ok(Some(outcome::Result::CallsReserved(reserved))) => {
                state.unreserved = CallLedger::default();
                state.failing_for = Duration::ZERO;
                self.allowance.grant(reserved.calls, began + valid_for);
            }
            result => {
                let upstream = &**queue.upstream();
                tracing::debug!(
                    upstream,
                    ?result,
                    "cannot reserve calls under the rate limit"
                );
                let spent = state.latency + RETRY_PAUSE;
                state.failing_for += spent;
                state.not_before = now + RETRY_PAUSE;
                if state.failing_for >= CUT_OFF_AFTER {
                    self.grant_locally(&mut state, wanted);
                }
            }
        }
    }
}
