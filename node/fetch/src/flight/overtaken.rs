//! Ends a flight whose key changed during its call.
//!
//! ```text
//! call begins ──────────── change ──────────── response
//! readers:   get this response   │   wait for the next flight
//! ```
//! The outcome names the last revision before the change, and each waiter compares it with the revision at
//! its own arrival. However often the key changes, a reader thus waits for two calls at most.

use holdfast_proto::v1::FailureClass;

use super::{
    call_context::{CallContext, FlightResult},
    result::{CallResult, FetchedBody},
};
use crate::{
    due::is_due,
    outcome::{FetchOutcome, Need},
};

impl CallContext<'_> {
    pub(super) async fn has_changed(&self, response: &CallResult) -> bool {
        let (key, replica) = (&self.flight.key, &self.flight.replica);
        replica
            .changed_since(key, &response.tags, self.started)
            .await
    }

    /// Returns the result of a commit that was discarded, or `None` if the waiters need another flight.
    pub async fn fenced(&self, response: &CallResult) -> Option<FlightResult> {
        let (flight, replica) = (self.flight, &self.flight.replica);
        // A revalidation is also fenced if its entry was swept or evicted.
        if !self.has_changed(response).await {
            flight.set_overtaken();
            return None;
        }
        // A value that was set meanwhile is newer than the response.
        if let Ok(Some(view)) = replica.peek(&flight.key).await
            && let now = replica.now()
            && let view = self.node.rules.load().judge(&flight.key, view, now)
            && view.is_live(now)
            && !is_due(&view, self.policy, now)
            && flight.need() == Need::IfDue
        {
            let revision = view.changed();
            return Some(FetchOutcome::Committed { revision }.into());
        }
        self.overtaken(response, FailureClass::Unspecified).await
    }

    /// Offers the response to the waiters who arrived before the change, and has the key fetched again.
    pub async fn overtaken(
        &self,
        response: &CallResult,
        class: FailureClass,
    ) -> Option<FlightResult> {
        let outcome = self.unstored(response, class).await;
        self.hand_over_overtaken(response, outcome)
    }

    /// Like `overtaken`, for a caller that has the outcome of [`Self::unstored`].
    pub(super) fn hand_over_overtaken(
        &self,
        response: &CallResult,
        unstored: Option<FetchOutcome>,
    ) -> Option<FlightResult> {
        let (flight, replica) = (self.flight, &self.flight.replica);
        flight.set_overtaken();
        let mut outcome = match response.body {
            FetchedBody::Nothing => self.unstored_not_found(response),
            FetchedBody::New(_) | FetchedBody::Same(_) => unstored?,
        };
        if let FetchOutcome::Unstored { started, .. } = &mut outcome
            && flight.reporter.has_waiters()
        {
            let mut tags = self.stored.map(|it| it.tags().to_vec()).unwrap_or_default();
            tags.extend_from_slice(&response.tags);
            *started = replica.unchanged_until(&flight.key, &tags, self.started);
        }
        Some(response.report(outcome).into())
    }
}
