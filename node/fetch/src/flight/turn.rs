//! The turn that a running call holds, whether it is a flight's or a proxy's.

use std::sync::Arc;

use super::Flights;
use crate::queue::{FetchCause, FetchQueue};

/// The right to make one call. Dropping it lets the next call start.
pub struct Turn {
    flights: Arc<Flights>,
    queue: Arc<FetchQueue>,
    /// The cause for which it has got its turn. `None` for a call that takes no turn, or has given it back.
    cause: Option<FetchCause>,
    has_called: bool,
}

impl Turn {
    pub fn new(flights: &Arc<Flights>, queue: &Arc<FetchQueue>, cause: Option<FetchCause>) -> Self {
        Self {
            flights: flights.clone(),
            queue: queue.clone(),
            cause,
            has_called: false,
        }
    }

    /// Takes the call that has been reserved for the turn. Returns false if none came in time.
    pub async fn begin_call(&mut self) -> bool {
        if self.cause.is_none() {
            return true;
        }
        self.has_called = self.queue.take_call().await;
        if self.has_called {
            self.queue.first_call_made();
        }
        self.has_called
    }

    /// Returns whether other calls are waiting for a turn.
    pub fn is_contended(&self) -> bool {
        self.queue.has_turn_requests()
    }

    /// Gives the turn back. Unlike dropping it, this does not show that the queue is moving.
    pub fn give_back(&mut self) {
        if let Some(cause) = self.cause.take() {
            let ready = self.queue.end_turn(cause, self.has_called);
            self.flights.start_ready(&self.queue, ready);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if self.cause.is_some() {
            self.queue.note_finished_call();
            self.give_back();
        }
    }
}
