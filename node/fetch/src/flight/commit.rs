//! Writes a call's result, a value to store or an entry to withdraw, to the log or, in failover
//! mode, to the overlay.

use std::time::Duration;

use holdfast_policy::rules::Rules;
use holdfast_proto::{
    peer::{self, command::Op, commit_fetch, outcome},
    v1::FailureClass,
};
use holdfast_raft::{InMemory, View};

use super::{
    Flights,
    call_context::{CallContext, FlightResult},
    group::{CommitGroups, GROUP_DELAY, GROUP_FLIGHTS_MIN, Urgency},
    result::{CallResult, FetchedBody},
};
use crate::{
    commands::commit,
    context::NO_TERM,
    failover::{Failover, PendingFill},
    outcome::{CommitOutcome, FetchOutcome, FetchReport, Need},
    reload::extend::extend_if_reloaded,
};

/// The minimum wait for a commit before waiters get the value unstored, even if `soft_timeout` is
/// 0: the value has arrived, and a commit takes only a few milliseconds.
pub const COMMIT_WAIT_MIN: Duration = Duration::from_millis(20);

impl CallContext<'_> {
    /// Stores a response or deletes the entry that it supersedes. Returns `None` if the waiters need another
    /// flight. `responded_at` is the monotonic time of the upstream's response.
    pub(super) async fn keep(
        &self,
        flights: &Flights,
        response: &CallResult,
        responded_at: Duration,
        rules: &Rules,
    ) -> Option<FlightResult> {
        if self.term == NO_TERM {
            return Some(self.store_in_overlay(&flights.failover, response, responded_at));
        }
        match self
            .store(&flights.commit_groups, response, responded_at)
            .await
        {
            CommitOutcome::Stored(revision) => {
                let (key, replica) = (&self.flight.key, &self.flight.replica);
                self.queue.gate.failures.forget(key);
                self.measure();
                extend_if_reloaded(&flights.node, &flights.queues, replica, key, rules).await;
                Some(response.report(FetchOutcome::Committed { revision }).into())
            }
            CommitOutcome::Unstored(class) if self.is_withdrawn_by(response) => {
                self.withdraw(response, class).await
            }
            CommitOutcome::Unstored(class) => self.hand_over(response, class).await,
            CommitOutcome::Unknown if self.is_withdrawn_by(response) => {
                self.withdraw(response, FailureClass::Unspecified).await
            }
            CommitOutcome::Unknown => {
                let mut result = self.hand_over(response, FailureClass::Unspecified).await?;
                result.report.is_committing = true;
                Some(result)
            }
            CommitOutcome::Overtaken => {
                self.queue.gate.failures.forget(&self.flight.key);
                self.overtaken(response, FailureClass::Unspecified).await
            }
            CommitOutcome::Fenced => self.fenced(response).await,
            CommitOutcome::Replaced => None,
        }
    }

    /// Deletes the entry that an unstored response supersedes. Returns `None` if the waiters need
    /// another flight.
    async fn withdraw(&self, response: &CallResult, class: FailureClass) -> Option<FlightResult> {
        // After a 304 the waiters' value is the stored one, so read it before it is deleted.
        let mut unstored = self.unstored(response, class).await;
        let withdrawn = peer::Withdrawn {
            tags: response.tags.clone(),
        };
        let op = Op::CommitFetch(self.commit(commit_fetch::Result::Withdrawn(withdrawn)));
        let written = commit(&self.flight.replica, op).await;
        if let Ok(Some(outcome::Result::Done(done))) = &written {
            self.flight.set_committed(done.revision);
        }
        let revision = match written {
            Ok(Some(outcome::Result::Done(done))) if !done.is_overtaken => done.revision,
            Ok(Some(outcome::Result::Done(_) | outcome::Result::Fenced(_))) => {
                return self.hand_over_overtaken(response, unstored);
            }
            result => {
                let result = result.map_or_else(|error| error.to_string(), describe_rejection);
                tracing::warn!(%result, "cannot delete a value that its upstream withdrew");
                return Some(self.failed(class, "the withdrawn value could not be deleted"));
            }
        };
        self.queue.gate.failures.forget(&self.flight.key);
        if matches!(response.body, FetchedBody::Nothing) && unstored.is_none() {
            return Some(self.not_found());
        }
        self.note_first_unstored(class, response.bytes());
        // The flight's own deletion does not make its response outdated.
        if let Some(FetchOutcome::Unstored { started, .. }) = &mut unstored {
            *started = revision;
        }
        unstored.map(|outcome| response.report(outcome).into())
    }

    /// Commits the result. If that takes longer than the quorum's round trip plus the soft timeout,
    /// waiters are offered the value unstored in the meantime.
    async fn store(
        &self,
        groups: &CommitGroups,
        response: &CallResult,
        responded_at: Duration,
    ) -> CommitOutcome {
        let (flight, policy) = (self.flight, self.policy);
        if let Some(class) = self.refusal(response) {
            self.node.metrics.commit("unstored");
            return CommitOutcome::Unstored(class);
        }
        let waited = self.node.clock.monotonic().saturating_sub(responded_at);
        let (result, stored_label) = self.result(response, waited);
        let op = Op::CommitFetch(self.commit(result));
        let round_trip = flight.replica.pace().round_trip;
        let mut wait_max = round_trip.saturating_add(policy.soft_timeout.max(COMMIT_WAIT_MIN));
        let is_routine =
            flight.need() == Need::IfDue && self.live.is_some_and(|live| !live.is_invalidated());
        let may_wait = !flight.reporter.has_waiters()
            && (is_routine
                || self.stored.is_some() && self.queue.flight_count() >= GROUP_FLIGHTS_MIN);
        let (urgency, delay) = if may_wait {
            (Urgency::Refresh, GROUP_DELAY)
        } else {
            (Urgency::Now, Duration::ZERO)
        };
        wait_max = wait_max.saturating_add(delay);
        let mut write = Box::pin(groups.commit(self.node, &flight.replica, op, urgency));
        let written = match tokio::time::timeout(wait_max, &mut write).await {
            Ok(written) => written,
            Err(_) => {
                if let Some(late) = self.unstored(response, FailureClass::Unspecified).await {
                    flight.reporter.report(FetchReport {
                        is_committing: true,
                        ..response.report(late)
                    });
                }
                write.await
            }
        };
        let Some(written) = written else {
            return CommitOutcome::Replaced;
        };
        if let Ok(Some(outcome::Result::Done(done))) = &written {
            flight.set_committed(done.revision);
        }
        let (outcome, label) = match written {
            Ok(Some(outcome::Result::Done(done))) if done.is_overtaken => {
                (CommitOutcome::Overtaken, stored_label)
            }
            Ok(Some(outcome::Result::Done(done))) => {
                (CommitOutcome::Stored(done.revision), stored_label)
            }
            Ok(Some(outcome::Result::Fenced(_))) => (CommitOutcome::Fenced, "fenced"),
            Ok(other) => {
                let other = describe_rejection(other);
                tracing::warn!(%other, "a fetched value was not stored");
                (CommitOutcome::Unstored(FailureClass::Unspecified), "failed")
            }
            Err(error) => {
                tracing::debug!(%error, "a fetched value was not stored");
                if error.not_applied() {
                    (
                        CommitOutcome::Unstored(FailureClass::Unspecified),
                        "unstored",
                    )
                } else {
                    (CommitOutcome::Unknown, "failed")
                }
            }
        };
        self.node.metrics.commit(label);
        outcome
    }

    /// Keeps the result in the overlay, by the rules that a leader stores it by. Waiters get the
    /// value itself, because it may be evicted before they read it.
    pub fn store_in_overlay(
        &self,
        failover: &Failover,
        response: &CallResult,
        responded_at: Duration,
    ) -> FlightResult {
        let (key, replica) = (&self.flight.key, &self.flight.replica);
        let is_failing_over = self.node.is_key_failing_over(replica, key);
        if !is_failing_over && self.proxy.is_none() {
            return FetchOutcome::NotLeading.into();
        }
        let is_changed = self.stored.is_some_and(|previous| match response.body {
            FetchedBody::New(_) => true,
            FetchedBody::Same(_) => response.control.no_store,
            FetchedBody::Nothing => !previous.is_negative(),
        });
        let is_at_risk = match replica.in_memory(key) {
            InMemory::Absent => false,
            // The record slows every read, and a proxy does not reuse an expired response anyway.
            InMemory::Found(stored) => {
                is_failing_over || replica.now() < stored.timeline().stale_until()
            }
            InMemory::Unknown => true,
        };
        if is_changed && is_at_risk {
            failover.note_superseded(replica, key, self.started);
        }
        let began = responded_at.saturating_sub(response.took);
        let waited = self.node.clock.monotonic().saturating_sub(responded_at);
        let put = |result: commit_fetch::Result| {
            let view = View::unlogged(&result, self.stored, self.started, replica.now());
            let fill = view.map(|view| PendingFill::new(view, began));
            let is_kept = fill.is_some_and(|fill| failover.put_in_overlay(replica, key, fill));
            if is_kept {
                self.queue.gate.failures.forget(key);
            }
            is_kept
        };
        let refusal = self
            .refusal(response)
            .or_else(|| (!put(self.result(response, waited).0)).then_some(FailureClass::TooLarge));
        match refusal {
            None => self.measure(),
            Some(class) if self.is_withdrawn_by(response) => {
                put(commit_fetch::Result::Withdrawn(peer::Withdrawn::default()));
                self.note_first_unstored(class, response.bytes());
            }
            Some(class) => _ = self.note_unstored(response, class),
        }
        let (value, content_type) = match &response.body {
            FetchedBody::New(value) => (Some(value.body.clone()), value.content_type.as_str()),
            FetchedBody::Same(stored) => (stored.value(), stored.content_type()),
            FetchedBody::Nothing if refusal.is_some() => return self.not_found(),
            FetchedBody::Nothing => (None, ""),
        };
        let outcome = match value {
            Some(value) => FetchOutcome::Unstored {
                value,
                content_type: content_type.to_owned(),
                tags: response.tags.clone(),
                started: self.started,
                class: refusal.unwrap_or(FailureClass::Unspecified),
            },
            None => FetchOutcome::Committed {
                revision: self.started,
            },
        };
        response.report(outcome).into()
    }
}

/// Describes a commit outcome that is neither a success nor a fence, for the log.
pub fn describe_rejection(result: Option<outcome::Result>) -> String {
    match result {
        Some(outcome::Result::Rejected(rejected)) => rejected.message,
        _ => "unexpected outcome".to_owned(),
    }
}
