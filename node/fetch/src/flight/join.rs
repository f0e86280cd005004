//! Waits for a key's flight on this node, which leads the shard or is in failover mode.
//!
//! No caller waits past its deadline. An outcome is never older than a write acknowledged before
//! the request, and a timeout is attributed to the upstream only if it was called. A linearizable
//! request gets no value that is still committing, or that leaves an older one stored.

use std::{sync::Arc, time::Duration};

use holdfast_policy::Policy;
use holdfast_proto::{Revision, content_hash, v1::Origin};
use holdfast_raft::{Deadline, Leader};

use super::Flights;
use crate::{
    commands::catch_up,
    context::NO_TERM,
    failure::Failure,
    outcome::{FetchOutcome, FetchReport, NOT_FOUND_TYPE, Need},
    queue::{
        FetchCause, FetchRank, FlightRequest,
        waiter::{FetchSignals, FetchWaiter},
    },
    verdicts::KeyFetch,
};

/// How long a leader tries to confirm its leadership with a quorum.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

impl Flights {
    /// Returns whether the report hands over a response from before a change of sources. Unlike a
    /// stored value, it has no fingerprint for the reader to compare.
    fn predates_reload(&self, report: &FetchReport) -> bool {
        let is_outdated = |at| self.node.rules.load().sources_changed_since(at);
        matches!(report.outcome, FetchOutcome::Unstored { .. })
            && report.times.is_some_and(|it| is_outdated(it.answered_at))
    }

    /// Returns whether the outcome is an unstored value, and later reads may get an older, stored one.
    async fn leaves_older_value(&self, request: FlightRequest<'_>, outcome: &FetchOutcome) -> bool {
        let FetchOutcome::Unstored {
            value,
            content_type,
            started,
            ..
        } = outcome
        else {
            return false;
        };
        let view = match request.replica.peek(request.key).await {
            Ok(Some(view)) => view,
            Ok(None) => return false,
            Err(_) => return true,
        };
        let now = request.replica.now();
        let view = self.node.rules.load().judge(request.key, view, now);
        let is_same = if content_type == NOT_FOUND_TYPE {
            view.is_negative()
        } else {
            !view.is_negative() && view.content_hash() == content_hash(value)
        };
        // A client's write during the fetch is newer. A fetched value can be an earlier flight's late commit.
        let is_newer = view.version() > *started && view.origin() != Origin::Fetched;
        view.is_live(now) && !is_same && !is_newer
    }

    /// Joins the key's flight on this node, or starts it.
    pub(crate) async fn join(
        self: &Arc<Self>,
        request: FlightRequest<'_>,
        policy: &Policy,
        deadline: &Deadline,
        signals: &FetchSignals,
    ) -> FetchReport {
        let (key, replica, need) = (request.key, request.replica, request.need);
        let queue = self.queues.get(&policy.upstream);
        // A flight that already exists may have called the upstream before this request.
        let mut is_first = true;
        let mut may_repeat = true;
        // This revision includes every write acknowledged before the request.
        let requested_at = replica.applied().revision;
        let mut cause = FetchCause::Requested;
        loop {
            let now = replica.now();
            let found = self.failover.entry_to_refresh(replica, key, request.term);
            let found = match found.await {
                Ok(found) => found,
                Err(error) => {
                    tracing::warn!(%error, "cannot start a fetch: cannot read the state");
                    return FetchOutcome::NotLeading.into();
                }
            };
            let found = found.map(|view| self.node.rules.load().judge(key, view, now));
            let live = found.as_ref().filter(|view| view.is_live(now));
            let fetch = KeyFetch {
                key,
                policy,
                view: live,
                request: None,
            };
            if let Some(outcome) = self.outcome_without_fetch(replica, &fetch, need, now)
                && let Some(outcome) = request.validate(outcome, requested_at).await
            {
                return outcome.into();
            }
            // An overtaken value that is stored meanwhile is of no use to this caller.
            if live.is_none() {
                cause = FetchCause::Miss;
            }
            let rank = FetchRank::new(policy, cause);
            let request = request.under(policy).waiting(deadline.left());
            let request = live.map_or(request, |view| request.replacing(view));
            if let Some(view) = live.filter(|_| request.has_fallback)
                && !queue.is_awaited_or_running(key)
                && queue.is_congested(&self.node)
            {
                self.join_queue(&queue, request, rank, Some(view.timeline().due_at()));
                return FetchOutcome::Overloaded.into();
            }
            let Some(mut waiter) = self.join_queue(&queue, request, rank, None) else {
                return FetchOutcome::Overloaded.into();
            };
            // The flight's result may already be in a group.
            if waiter.is_called() {
                self.commit_groups.hurry(replica.shard());
            }
            if std::mem::take(&mut is_first) && waiter.joined_too_late(need) {
                let _ = deadline.limit(waiter.ended()).await;
                continue;
            }
            let report = request.wait(&mut waiter, requested_at, signals);
            match deadline.limit(report).await {
                // The next flight uses the new rules, so once is enough.
                Ok(Some(report)) if may_repeat && self.predates_reload(&report) => {
                    may_repeat = false;
                    if deadline.limit(waiter.ended()).await.is_err() {
                        return FetchOutcome::Overloaded.into();
                    }
                }
                Ok(Some(report))
                    if request.is_linearizable
                        && self.leaves_older_value(request, &report.outcome).await =>
                {
                    // A denial that is in doubt may be taken back, so this reader ends the doubt.
                    if !queue.denials.confirm(key)
                        && let Some(failure) = request.failure_to_store(&report.outcome).await
                    {
                        return FetchOutcome::Failed(failure).into();
                    }
                    if deadline.limit(waiter.ended()).await.is_err() {
                        return FetchOutcome::Overloaded.into();
                    }
                }
                Ok(Some(report)) => return report,
                // The flight ended without an outcome that is valid for this request.
                Ok(None) => {}
                Err(_) if request.is_linearizable && waiter.is_committing() => {
                    return FetchOutcome::CommitPending.into();
                }
                Err(_) => return waiter.timeout().unwrap_or(FetchOutcome::Overloaded.into()),
            }
        }
    }
}

impl FlightRequest<'_> {
    /// Returns `None` if the flight ends without an outcome that is valid at revision `requested_at`.
    async fn wait(
        &self,
        waiter: &mut FetchWaiter,
        requested_at: Revision,
        signals: &FetchSignals,
    ) -> Option<FetchReport> {
        let mut leads = self.replica.watch_leads();
        loop {
            if waiter.is_called() {
                signals.call_started.cancel();
            }
            let is_called = waiter.is_called();
            let mut report = waiter.report();
            if self.is_linearizable && report.take_if(|report| report.is_committing).is_some() {
                signals.commit_delayed.cancel();
            }
            if let Some(report) = report
                && self.need.is_met_by(&report.outcome, is_called)
                // The flight chose to send validators before this request joined it.
                && !(self.need == Need::Newest && waiter.is_conditional())
                && !self.was_stored_by(&report, requested_at)
            {
                let outcome = tokio::select! {
                    biased;
                    // The commit may end during the validation's quorum round, and has a version.
                    true = waiter.changed(), if report.is_committing => continue,
                    outcome = self.validate(report.outcome, requested_at) => outcome,
                };
                if let Some(outcome) = outcome {
                    return Some(FetchReport { outcome, ..report });
                }
            }
            tokio::select! {
                more = waiter.changed() => if !more { return None },
                _ = leads.wait_for(|leads| *leads != Some(self.term)), if self.term != NO_TERM => {
                    return Some(FetchOutcome::NotLeading.into());
                }
            }
        }
    }

    /// Returns why a value was not stored. Returns `None` if a change to the key was the cause, so that
    /// the next flight may succeed.
    async fn failure_to_store(&self, outcome: &FetchOutcome) -> Option<Failure> {
        let FetchOutcome::Unstored {
            tags,
            started,
            class,
            ..
        } = outcome
        else {
            return None;
        };
        let is_overtaken = self.replica.changed_since(self.key, tags, *started).await;
        (!is_overtaken).then(|| Failure::unstored(*class, 1, self.replica.now()))
    }

    /// Returns whether the report's response was already stored at revision `requested_at`, so that the
    /// request has found it insufficient. Readers see an entry before its flight learns of the commit.
    fn was_stored_by(&self, report: &FetchReport, requested_at: Revision) -> bool {
        let FetchOutcome::Committed { revision } = report.outcome else {
            return false;
        };
        // In failover mode, the revision is only that of the fetch's start.
        self.term != NO_TERM && report.times.is_some() && revision <= requested_at
    }

    /// Checks an outcome for a request made at revision `requested_at`. Returns `None` if the key
    /// changed before that: a newer outcome follows, or the flight ends and another must run.
    async fn validate(
        &self,
        outcome: FetchOutcome,
        requested_at: Revision,
    ) -> Option<FetchOutcome> {
        match outcome {
            // The key changed between the commit and the request, and may be gone.
            FetchOutcome::Committed { revision }
                if requested_at > revision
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
            _ if outcome
                .is_obsolete(self.replica, self.key, requested_at)
                .await =>
            {
                None
            }
            outcome => Some(outcome),
        }
    }

    /// Confirms leadership with a ReadIndex round that starts after the request. Every write
    /// acknowledged before the request is then applied here.
    async fn confirm_leadership(&self) -> bool {
        let is_confirmed = catch_up(self.replica, CONFIRM_TIMEOUT).await.is_ok();
        let leads = |leader: Leader| leader.is_self && leader.term == self.term;
        is_confirmed && self.replica.leader().is_some_and(leads)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        outcome::{FetchConsistency, FetchTerms},
        queue::waiter::ProgressReporter,
        test_support::{Node, PATIENCE, key, policy},
    };

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn request_ignores_a_response_that_was_stored_before_it() {
        let (_origin, node) = Node::alone(policy()).await;
        let key = key("a");
        let policy = policy();
        let refresher = &node.refresher;
        let terms = FetchTerms::new(Need::IfDue, FetchConsistency::Leader);
        let fetch = refresher.fetch_for_read(&key, &policy, PATIENCE, terms);
        let times = fetch.await.times;
        node.applied(|node| node.view(&key).is_some()).await;
        let revision = node.view(&key).unwrap().changed();
        let report = FetchReport {
            times,
            ..FetchOutcome::Committed { revision }.into()
        };
        let term = node.replica().leads().unwrap();
        for need in [Need::IfDue, Need::Anew] {
            for (requested_at, is_shared) in [(revision - 1, true), (revision, false)] {
                // The request joins before the flight has learned of its commit.
                let reporter = ProgressReporter::default();
                reporter.set_called(Duration::ZERO);
                let mut waiter = reporter.waiter(|| {});
                reporter.report(report.clone());
                reporter.ended();
                let request = FlightRequest::new(&key, node.replica(), term, need);
                let signals = FetchSignals::default();
                let shared = request.wait(&mut waiter, requested_at, &signals).await;
                assert_eq!(shared.is_some(), is_shared, "{need:?} at {requested_at}");
            }
        }
        node.stop().await;
    }
}
