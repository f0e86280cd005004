//! Decides when the readers of a call get its response: at once, as a pending fill, or after its commit.
//!
//! Readers wait only while other reads could still reuse the response that this one replaces. Otherwise their
//! next read could go backwards.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use holdfast_proto::{Key, Revision};
use holdfast_raft::{InMemory, Replica, View};

use super::{
    Disposition, exchange::Exchange, fill::Call, plan::KeyRules, table::Received, turn::Turn,
};
use crate::{
    policy::Read,
    refresh::{
        BRIEF_WAIT, Failover, FetchOutcome, FetchReport, PendingFill,
        failover::NO_TERM,
        fetch::flight::{call::CallResult, commit::COMMIT_WAIT_MIN, group::FILL_INTERVAL},
    },
    upstream::http::reverse::is_copy,
};

/// A fill waits for others for at most its lifetime divided by this, so that all nodes get it while it is fresh.
const LIFETIME_SHARE: u32 = 4;

/// A larger body takes longer to send than to commit, and the next one may need its buffer.
const PENDING_BYTES_MAX: usize = 1 << 20;

/// Keeps a call's fill in the overlay until it is dropped.
struct ServedFill<'a> {
    failover: &'a Failover,
    replica: &'a Replica,
    key: &'a Key,
    fill: Arc<PendingFill>,
    committed: Option<Revision>,
}

impl Call<'_> {
    /// Commits the `prepared` value, or else the entry's deletion, and gives the readers their response.
    pub(super) async fn store(
        &mut self,
        exchange: &Exchange,
        mut prepared: Option<CallResult>,
        mut received: Received,
        turn: Turn,
    ) -> FetchReport {
        let Self {
            calls,
            claim,
            queue,
            position,
            ..
        } = *self;
        let replica = self.flight.replica.clone();
        let responded_at = calls.node().clock.monotonic();
        if let Some(prepared) = &prepared
            && let Some(skipped) = self.attempt(NO_TERM).skip(prepared).await
        {
            // A pending fill must still be committed, since this response relies on it.
            if self
                .stored
                .as_ref()
                .is_some_and(|stored| stored.pending.is_none())
            {
                claim.fills.as_newest(position, || ());
            }
            claim.call.respond(received);
            return skipped;
        }
        // An origin that responds faster than a quorum commits must not fill the memory.
        let room = queue.try_reserve_commit_budget(prepared.as_ref().map_or(0, CallResult::bytes));
        let reusable = prepared
            .as_ref()
            .filter(|prepared| !prepared.is_copy && room.is_some());
        let pending = reusable.and_then(|prepared| self.pending_fill(prepared));
        let wait = self.commit_wait(received.disposition, pending.is_some());
        let is_grouped = pending.is_some() && wait.is_zero() && self.may_group();
        if let Some((prepared, sharing)) = prepared.as_mut().zip(received.sharing.as_ref()) {
            prepared.commit_within = is_grouped.then(|| group_wait(sharing.reusable_for));
        }
        let groups = &calls.flights.commit_groups;
        claim.fills.as_newest(position, || {
            if is_grouped {
                groups.replace(replica.shard(), &claim.key);
            } else if calls.state().calls.of(&claim.key).len() > 1 || room.is_none() {
                // The commit has to wait for the key's earlier fills, or for their budget.
                groups.hurry(replica.shard());
            }
        });
        let mut served = None;
        let report = {
            let mut commit = pin!(self.commit(exchange, prepared, responded_at, room, turn));
            let committed = if wait.is_zero() {
                None
            } else {
                tokio::time::timeout(wait, &mut commit).await.ok()
            };
            match committed {
                Some(report) => Err((report, received)),
                None => {
                    let serve =
                        |fill| ServedFill::new(&calls.flights.failover, &replica, &claim.key, fill);
                    served =
                        pending.and_then(|fill| claim.fills.as_newest(position, || serve(fill)));
                    received.pending = served.as_ref().map(|served| served.fill.clone());
                    claim.call.respond(received);
                    Ok(commit.await)
                }
            }
        };
        if let Some(served) = &mut served {
            served.committed = self.flight.committed();
        }
        report.unwrap_or_else(|(report, received)| {
            self.respond_after_commit(received, &report);
            report
        })
    }

    fn respond_after_commit(&self, mut received: Received, report: &FetchReport) {
        received.revision = self.flight.committed();
        if let Some(sharing) = &mut received.sharing {
            sharing.revision = self.revision;
            if let (FetchOutcome::Committed { .. }, Some(revision)) =
                (&report.outcome, received.revision)
            {
                // Readers would take it from the entry, which may hold another caller's response by then.
                if !sharing.reusable_for.is_zero() {
                    received.disposition = Disposition::Stored;
                }
                sharing.revision = revision;
            }
        }
        self.claim.call.respond(received);
    }

    /// Builds the entry that the commit will store.
    fn pending_fill(&self, prepared: &CallResult) -> Option<Arc<PendingFill>> {
        let attempt = self.attempt(NO_TERM);
        if attempt.refusal(prepared).is_some() || prepared.bytes() > PENDING_BYTES_MAX {
            return None;
        }
        let (result, _) = attempt.result(prepared, Duration::ZERO);
        let view = View::unlogged(
            &result,
            attempt.stored,
            self.revision,
            self.flight.replica.now(),
        )?;
        Some(PendingFill::new(view, self.began))
    }

    /// Returns whether the commit may wait for others. Other nodes can get a pending fill only from the leader,
    /// and do not ask it about a HEAD that a response to GET can answer.
    fn may_group(&self) -> bool {
        let call = &self.claim.call;
        self.flight.replica.leads().is_some()
            && !call.is_awaited.load(Ordering::Relaxed)
            && !call.request.is_head
    }

    /// Returns how long the readers wait for the commit.
    fn commit_wait(&self, disposition: Disposition, is_pending: bool) -> Duration {
        let policy = self.rules.policy;
        let round_trip = || self.flight.replica.pace().round_trip;
        let least = match disposition {
            Disposition::Copied => Duration::ZERO,
            Disposition::Unspecified if is_pending && !self.bypasses_near_leader() => {
                Duration::ZERO
            }
            Disposition::Unspecified => round_trip() + policy.soft_timeout.max(COMMIT_WAIT_MIN),
            // An outage must not bring back a response that its caller has seen withdrawn.
            _ => round_trip() + policy.soft_timeout.max(BRIEF_WAIT),
        };
        least.max(self.replaced_reusable_for().min(policy.hard_timeout))
    }

    /// Returns whether this node has called only because it expected an unshareable response. Other nodes find
    /// the fill once the leader has committed it.
    fn bypasses_near_leader(&self) -> bool {
        let replica = &self.flight.replica;
        self.purpose.is_alone()
            && replica.leader().is_some_and(|leader| !leader.is_self)
            && !self.calls.has_far_leader(replica)
    }

    /// Returns for how long a read could still get the key's present entry without a call.
    fn replaced_reusable_for(&self) -> Duration {
        let key = &self.claim.key;
        let replica = &self.flight.replica;
        let KeyRules {
            all: rules, policy, ..
        } = self.rules;
        // Another call may have changed the entry during this one.
        let view = match self.calls.flights.failover.pending(replica, key) {
            Some(fill) => Some(fill.view.clone()),
            None => match replica.in_memory(key) {
                InMemory::Found(view) => Some(view),
                InMemory::Absent => None,
                InMemory::Unknown => self.stored.as_ref().map(|stored| stored.view.clone()),
            },
        };
        let now = replica.now();
        let is_reused = |view: &View| {
            let is_rechecked =
                policy.read == Read::NetworkFirst && rules.may_recheck(key, Some(view), now);
            !is_copy(view.content_type())
                && !is_rechecked
                && !rules.must_revalidate(key, view, policy, now)
        };
        let view = view
            .map(|view| rules.judge(key, view, now))
            .filter(is_reused);
        let until = view.map_or(0, |view| view.timeline().stale_until());
        Duration::from_millis(until.saturating_sub(now))
    }
}

impl<'a> ServedFill<'a> {
    fn new(
        failover: &'a Failover,
        replica: &'a Replica,
        key: &'a Key,
        fill: Arc<PendingFill>,
    ) -> Self {
        failover.add_own(replica, key, &fill);
        Self {
            failover,
            replica,
            key,
            fill,
            committed: None,
        }
    }
}

impl Drop for ServedFill<'_> {
    fn drop(&mut self) {
        let is_unapplied = self.committed > Some(self.replica.applied().revision);
        let leader = is_unapplied.then(|| self.replica.leader()).flatten();
        self.failover.release_own(self.key, &self.fill, leader);
    }
}

/// Returns how long the commit of a response may wait for others.
fn group_wait(reusable_for: Duration) -> Duration {
    if reusable_for.is_zero() {
        FILL_INTERVAL
    } else {
        FILL_INTERVAL.min(reusable_for / LIFETIME_SHARE)
    }
}
