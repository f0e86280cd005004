//! Waits for a key's flight: locally if this node leads the shard, otherwise on the leader,
//! retrying after a leader change. In failover mode the flight is local too.
//!
//! No caller waits past its deadline. An outcome is never older than a write acknowledged before
//! the request, and a timeout is attributed to the upstream only if it was called.

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use holdfast_proto::{Key, Revision};
use holdfast_raft::{Deadline, Leader, ReadRequirement, Replica};
use tokio_util::sync::CancellationToken;

use super::{
    flight::outcome_without_fetch,
    outcome::{FetchOutcome, FetchReport, Need},
    queue::{FetchCause, FlightRequest},
    waiter::FetchWaiter,
};
use crate::{
    policy::Policy,
    refresh::{Refresher, failover::NO_TERM},
};

/// The longest that a caller waits for an election.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long a leader tries to confirm its leadership with a quorum.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

impl Refresher {
    /// Retries until there is an outcome, or no leader is available in time.
    pub(crate) async fn route_fetch(
        self: &Arc<Self>,
        key: &Key,
        policy: &Policy,
        deadline: &Deadline,
        need: Need,
        allows_overlay: bool,
    ) -> FetchReport {
        let Some(replica) = &self.replica_of(key) else {
            return FetchOutcome::NotLeading.into();
        };
        if need == Need::IfDue
            && self.has_outage()
            && let Ok(Some(revision)) = deadline
                .limit(self.hand_back_key(replica, key).boxed())
                .await
        {
            return FetchOutcome::Committed { revision }.into();
        }
        // The leader would confirm the stored value without a call.
        let need = if !self.is_failing_over(replica) && self.awaits_handback(replica, key).await {
            Need::Newest
        } else {
            need
        };
        let called = CancellationToken::new();
        let is_local = || allows_overlay && self.is_failing_over(replica);
        let in_term = |term: u64| JoinRequest {
            key,
            replica,
            term,
            need,
        };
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
                (Some(leader), Some(term)) if leader.is_self => {
                    self.join(in_term(term), policy, deadline, &called).await
                }
                (Some(leader), None) if leader.is_self => FetchOutcome::NotLeading.into(),
                (Some(leader), _) => {
                    let upstream = &policy.upstream;
                    self.forward_fetch(key, need, upstream, replica, leader, deadline)
                        .await
                }
                (None, _) if is_local() => {
                    self.join(in_term(NO_TERM), policy, deadline, &called).await
                }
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

    /// Returns whether the report hands over a response from before a change of sources. Unlike a
    /// stored value, it has no fingerprint for the reader to compare.
    fn predates_reload(&self, report: &FetchReport) -> bool {
        matches!(report.outcome, FetchOutcome::Unstored { .. })
            && report
                .times
                .is_some_and(|times| self.rules.load().sources_changed_since(times.answered_at))
    }

    /// Joins the key's flight on this node, or starts it. Cancels `called` once the upstream is called
    /// for it.
    pub(crate) async fn join(
        self: &Arc<Self>,
        question: JoinRequest<'_>,
        policy: &Policy,
        deadline: &Deadline,
        called: &CancellationToken,
    ) -> FetchReport {
        let JoinRequest {
            key, replica, need, ..
        } = question;
        let queue = self.queue(&policy.upstream);
        let _offered = self.proxies.offer(key);
        // A flight that already exists may have called the upstream before this request.
        let mut is_first = true;
        let mut may_repeat = true;
        loop {
            // This revision includes every write acknowledged before the request.
            let asked_at = replica.applied().revision;
            let now = replica.now();
            let found = match self.entry_to_refresh(replica, key, question.term).await {
                Ok(found) => found,
                Err(error) => {
                    tracing::warn!(%error, "cannot start a fetch: cannot read the state");
                    return FetchOutcome::NotLeading.into();
                }
            };
            let found = found.map(|view| self.rules.load().judge(key, view, now));
            let live = found.as_ref().filter(|view| view.is_live(now));
            let record = self.upstream_record(replica, &policy.upstream);
            if let Some(outcome) =
                outcome_without_fetch(&queue, key, policy, live, record.as_ref(), now, need)
                && let Some(outcome) = question.validate(outcome, asked_at).await
            {
                return outcome.into();
            }
            let cause = match live {
                Some(_) => FetchCause::Requested,
                None => FetchCause::Miss,
            };
            let request = FlightRequest {
                key,
                replica,
                term: question.term,
                rank: policy.rank(cause),
                need,
                due_since: None,
            };
            let joined = self.join_queue(&queue, request);
            let Some(mut waiter) = joined else {
                return FetchOutcome::Overloaded.into();
            };
            if std::mem::take(&mut is_first) && need == Need::Newest && waiter.is_called() {
                let _ = deadline.limit(waiter.ended()).await;
                continue;
            }
            match deadline
                .limit(question.wait(&mut waiter, asked_at, called))
                .await
            {
                // The next flight uses the new rules, so once is enough.
                Ok(Some(report)) if may_repeat && self.predates_reload(&report) => {
                    may_repeat = false;
                    if deadline.limit(waiter.ended()).await.is_err() {
                        return FetchOutcome::Overloaded.into();
                    }
                }
                Ok(Some(report)) => return report,
                // The flight ended without an outcome that is valid for this request.
                Ok(None) => {}
                Err(_) if waiter.is_called() => return FetchOutcome::TimedOut.into(),
                Err(_) => return FetchOutcome::Overloaded.into(),
            }
        }
    }
}

/// A caller's request to wait for a key's flight on this node.
#[derive(Clone, Copy)]
pub(crate) struct JoinRequest<'a> {
    pub(crate) key: &'a Key,
    pub(crate) replica: &'a Arc<Replica>,
    /// The term in which this node leads, or `NO_TERM` in failover mode.
    pub(crate) term: u64,
    pub(crate) need: Need,
}

impl JoinRequest<'_> {
    /// Returns `None` if the flight ends without an outcome that is valid at revision `asked_at`.
    async fn wait(
        &self,
        waiter: &mut FetchWaiter,
        asked_at: Revision,
        called: &CancellationToken,
    ) -> Option<FetchReport> {
        let mut leads = self.replica.watch_leads();
        loop {
            if waiter.is_called() {
                called.cancel();
            }
            let is_called = waiter.is_called();
            if let Some(FetchReport { outcome, times }) = waiter.report()
                && self.need.is_met_by(&outcome, is_called)
                // The flight chose to send validators before this request joined it.
                && !(self.need == Need::Newest && waiter.is_conditional())
                && let Some(outcome) = self.validate(outcome, asked_at).await
            {
                return Some(FetchReport { outcome, times });
            }
            tokio::select! {
                more = waiter.another() => if !more { return None },
                _ = leads.wait_for(|leads| *leads != Some(self.term)), if self.term != NO_TERM => {
                    return Some(FetchOutcome::NotLeading.into());
                }
            }
        }
    }

    /// Checks an outcome for a request made at revision `asked_at`. Returns `None` if the key has
    /// changed: a newer outcome follows, or the flight ends and another must run.
    async fn validate(&self, outcome: FetchOutcome, asked_at: Revision) -> Option<FetchOutcome> {
        match outcome {
            // The key changed between the commit and the request, and may be gone.
            FetchOutcome::Committed { revision }
                if asked_at > revision
                    && self.replica.entry_changed_since(self.key, revision).await =>
            {
                None
            }
            // An unstored value is checked only against this replica's state, which is current only
            // if a quorum confirms that this node still leads. Failover mode accepts an old state.
            FetchOutcome::Unstored { .. }
                if self.term != NO_TERM && !self.confirm_leadership().await =>
            {
                Some(FetchOutcome::NotLeading)
            }
            FetchOutcome::Unstored {
                started, ref tags, ..
            } if self.replica.changed_since(self.key, tags, started).await => None,
            outcome => Some(outcome),
        }
    }

    /// Confirms leadership with a ReadIndex round that starts after the request. Every write
    /// acknowledged before the request is then applied here.
    async fn confirm_leadership(&self) -> bool {
        let proven = self
            .replica
            .wait_until_seen(
                &ReadRequirement::Everything,
                CONFIRM_TIMEOUT,
                &self.replica.deadline(CONFIRM_TIMEOUT),
            )
            .await;
        let leads = |leader: Leader| leader.is_self && leader.term == self.term;
        proven.is_ok() && self.replica.leader().is_some_and(leads)
    }
}
