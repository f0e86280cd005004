//! Ends a flight in failover mode, whose result goes to the overlay instead of the log.

use std::time::Duration;

use holdfast_proto::{
    peer::{Withdrawn, commit_fetch},
    v1::FailureClass,
};
use holdfast_raft::{InMemory, View};

use super::{CallResult, FetchAttempt, FetchedBody, FlightResult};
use crate::{
    refresh::{FetchOutcome, Refresher},
    upstream::cause,
};

impl Refresher {
    /// Keeps the result in the overlay, by the rules that a leader stores it by. Waiters get the
    /// value itself, because it may be evicted before they read it.
    pub(super) fn store_in_overlay(
        &self,
        round: &FetchAttempt<'_>,
        came: &CallResult,
    ) -> FlightResult {
        let (key, replica) = (&round.flight.key, &round.flight.replica);
        if !self.is_failing_over(replica) {
            return FetchOutcome::NotLeading.into();
        }
        let is_changed = round.stored.is_some_and(|previous| match came.body {
            FetchedBody::New(_) => true,
            FetchedBody::Same(_) => came.said.no_store,
            FetchedBody::Nothing => !previous.is_negative(),
        });
        if is_changed && !matches!(replica.in_memory(key), InMemory::Absent) {
            self.note_superseded(replica, key, round.started);
        }
        let put = |result: commit_fetch::Result| {
            let view = View::unlogged(&result, round.stored, round.started, replica.now());
            let is_kept = view.is_some_and(|view| self.put_in_overlay(replica, key, view));
            if is_kept {
                round.queue.gate.failures.forget(key);
            }
            is_kept
        };
        let refusal = round.refusal(came).or_else(|| {
            (!put(round.result(came, Duration::ZERO).0)).then_some(FailureClass::TooLarge)
        });
        match refusal {
            None => round.measure(),
            Some(class) if round.is_withdrawn_by(came) => {
                put(commit_fetch::Result::Withdrawn(Withdrawn::default()));
                round.first_is_unstored(class, came.bytes());
            }
            // Back off only if there is an entry. Without one, the next reader may fetch again.
            Some(class) if round.live.is_some() => {
                round.failed(class.into(), &cause::describe(&class.into()));
            }
            Some(class) => round.first_is_unstored(class, came.bytes()),
        }
        let (value, content_type) = match &came.body {
            FetchedBody::New(value) => (Some(value.body.clone()), value.content_type.as_str()),
            FetchedBody::Same(stored) => (stored.value(), stored.content_type()),
            FetchedBody::Nothing if refusal.is_some() => return round.not_found(),
            FetchedBody::Nothing => (None, ""),
        };
        let outcome = match value {
            Some(value) => FetchOutcome::Unstored {
                value,
                content_type: content_type.to_owned(),
                tags: came.tags.clone(),
                started: round.started,
                class: refusal.unwrap_or(FailureClass::Unspecified),
            },
            None => FetchOutcome::Committed {
                revision: round.started,
            },
        };
        came.report(outcome).into()
    }
}
