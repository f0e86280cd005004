//! Ends a flight in failover mode, whose result goes to the overlay instead of the log.

use std::time::Duration;

use holdfast_proto::{
    peer::{Withdrawn, commit_fetch},
    v1::FailureClass,
};
use holdfast_raft::{InMemory, View};

use super::{
    attempt::{FetchAttempt, FlightResult},
    call::{CallResult, FetchedBody},
};
use crate::refresh::{Failover, FetchOutcome};

impl FetchAttempt<'_> {
    /// Keeps the result in the overlay, by the rules that a leader stores it by. Waiters get the
    /// value itself, because it may be evicted before they read it.
    pub(super) fn store_in_overlay(&self, failover: &Failover, came: &CallResult) -> FlightResult {
        let (key, replica) = (&self.flight.key, &self.flight.replica);
        if !self.node.is_failing_over(replica) {
            return FetchOutcome::NotLeading.into();
        }
        let is_changed = self.stored.is_some_and(|previous| match came.body {
            FetchedBody::New(_) => true,
            FetchedBody::Same(_) => came.said.no_store,
            FetchedBody::Nothing => !previous.is_negative(),
        });
        if is_changed && !matches!(replica.in_memory(key), InMemory::Absent) {
            failover.note_superseded(replica, key, self.started);
        }
        let put = |result: commit_fetch::Result| {
            let view = View::unlogged(&result, self.stored, self.started, replica.now());
            let is_kept = view.is_some_and(|view| failover.put_in_overlay(replica, key, view));
            if is_kept {
                self.queue.gate.failures.forget(key);
            }
            is_kept
        };
        let refusal = self.refusal(came).or_else(|| {
            (!put(self.result(came, Duration::ZERO).0)).then_some(FailureClass::TooLarge)
        });
        match refusal {
            None => self.measure(),
            Some(class) if self.is_withdrawn_by(came) => {
                put(commit_fetch::Result::Withdrawn(Withdrawn::default()));
                self.first_is_unstored(class, came.bytes());
            }
            Some(class) => _ = self.note_unstored(came, class),
        }
        let (value, content_type) = match &came.body {
            FetchedBody::New(value) => (Some(value.body.clone()), value.content_type.as_str()),
            FetchedBody::Same(stored) => (stored.value(), stored.content_type()),
            FetchedBody::Nothing if refusal.is_some() => return self.not_found(),
            FetchedBody::Nothing => (None, ""),
        };
        let outcome = match value {
            Some(value) => FetchOutcome::Unstored {
                value,
                content_type: content_type.to_owned(),
                tags: came.tags.clone(),
                started: self.started,
                class: refusal.unwrap_or(FailureClass::Unspecified),
            },
            None => FetchOutcome::Committed {
                revision: self.started,
            },
        };
        came.report(outcome).into()
    }
}
