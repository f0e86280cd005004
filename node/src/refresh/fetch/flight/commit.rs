//! Writes an attempt's result to the log: a value to store, or an entry to withdraw.

use std::time::Duration;

use futures::FutureExt as _;
use holdfast_proto::{
    peer::{self, command::Op, commit_fetch, outcome},
    v1::FailureClass,
};

use super::{
    COMMIT_TIMEOUT, CallResult, FetchAttempt, FetchedBody, FlightResult,
    group::{GROUP_DELAY, GROUP_FLIGHTS_MIN},
};
use crate::refresh::{
    Refresher,
    fetch::outcome::{CommitOutcome, FetchOutcome},
};

/// The minimum wait for a commit before waiters get the value unstored, even if `soft_timeout` is
/// 0: the value has arrived, and a commit takes only a few milliseconds.
const COMMIT_WAIT_MIN: Duration = Duration::from_millis(20);

impl Refresher {
    /// Deletes the entry that an unstored response supersedes. Returns `None` if the key changed
    /// during the fetch.
    pub(super) async fn withdraw(
        &self,
        round: &FetchAttempt<'_>,
        came: &CallResult,
        class: FailureClass,
    ) -> Option<FlightResult> {
        // After a 304 the waiters' value is the stored one, so read it before it is deleted.
        let mut response = round.unstored(came, class).await;
        let withdrawn = peer::Withdrawn {
            tags: came.tags.clone(),
        };
        let op = Op::CommitFetch(round.commit(commit_fetch::Result::Withdrawn(withdrawn)));
        let deadline = self.clock.deadline(COMMIT_TIMEOUT);
        let written = round.flight.replica.write(op, None, &deadline).await;
        let revision = match written.map(|outcome| outcome.result) {
            Ok(Some(outcome::Result::Done(done))) => done.revision,
            Ok(Some(outcome::Result::Fenced(_))) => return None,
            result => {
                let result = result.map_or_else(|error| error.to_string(), describe_rejection);
                tracing::warn!(%result, "cannot delete a value that its upstream withdrew");
                return Some(
                    round.failed(class.into(), "the withdrawn value could not be deleted"),
                );
            }
        };
        round.queue.gate.failures.forget(&round.flight.key);
        if matches!(came.body, FetchedBody::Nothing) {
            return Some(round.not_found());
        }
        round.first_is_unstored(class, came.bytes());
        // The flight's own deletion does not make its response outdated.
        if let Some(FetchOutcome::Unstored { started, .. }) = &mut response {
            *started = revision;
        }
        response.map(|outcome| came.report(outcome).into())
    }

    /// Commits the result. If that takes longer than the soft timeout, waiters get the value
    /// unstored in the meantime. `answered` is the monotonic time of the upstream's response.
    pub(super) async fn store(
        &self,
        round: &FetchAttempt<'_>,
        came: &CallResult,
        answered: Duration,
    ) -> CommitOutcome {
        let (flight, policy) = (round.flight, round.policy);
        if let Some(class) = round.refusal(came) {
            self.metrics.commit("unstored");
            return CommitOutcome::Unstored(class);
        }
        let waited = self.clock.monotonic().saturating_sub(answered);
        let (result, stored_as) = round.result(came, waited);
        let commit = Op::CommitFetch(round.commit(result));
        let deadline = self.clock.deadline(COMMIT_TIMEOUT);
        let mut patience = policy.soft_timeout.max(COMMIT_WAIT_MIN);
        let is_grouped = matches!(came.body, FetchedBody::Same(_))
            && !flight.has_waiters()
            && round.queue.flight_count() >= GROUP_FLIGHTS_MIN;
        let mut write = if is_grouped {
            patience = patience.saturating_add(GROUP_DELAY);
            self.commit_in_group(&flight.replica, commit)
        } else {
            flight.replica.write(commit, None, &deadline).boxed()
        };
        let written = match tokio::time::timeout(patience, &mut write).await {
            Ok(written) => written,
            Err(_) => {
                if let Some(late) = round.unstored(came, FailureClass::Unspecified).await {
                    flight.report(came.report(late));
                }
                write.await
            }
        };
        let (outcome, counted) = match written.map(|outcome| outcome.result) {
            Ok(Some(outcome::Result::Done(done))) => {
                (CommitOutcome::Stored(done.revision), stored_as)
            }
            Ok(Some(outcome::Result::Fenced(_))) => (CommitOutcome::Fenced, "fenced"),
            Ok(other) => {
                let other = describe_rejection(other);
                tracing::warn!(%other, "a fetched value was not stored");
                (CommitOutcome::Unstored(FailureClass::Unspecified), "failed")
            }
            Err(error) => {
                tracing::debug!(%error, "a fetched value was not stored");
                let counted = if error.not_applied() {
                    "unstored"
                } else {
                    "failed"
                };
                (CommitOutcome::Unstored(FailureClass::Unspecified), counted)
            }
        };
        self.metrics.commit(counted);
        outcome
    }
}

/// Describes a commit outcome that is neither a success nor a fence, for the log.
fn describe_rejection(result: Option<outcome::Result>) -> String {
    match result {
        Some(outcome::Result::Rejected(rejected)) => rejected.message,
        _ => "unexpected outcome".to_owned(),
    }
}
