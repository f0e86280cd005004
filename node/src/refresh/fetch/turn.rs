//! The slot that a running call holds, whether it is a flight's or a proxy's.

use std::sync::Arc;

use super::{
    flight::Flights,
    queue::{FetchCause, FetchQueue},
};

/// The right to make one call. Dropping it frees the call's slot.
pub(in crate::refresh) struct Turn {
    flights: Arc<Flights>,
    queue: Arc<FetchQueue>,
    /// The cause for which it has got its slot. `None` for a call that takes no slot, or has given it back.
    slot: Option<FetchCause>,
    has_called: bool,
}

impl Turn {
    pub(in crate::refresh) fn new(
        flights: &Arc<Flights>,
        queue: &Arc<FetchQueue>,
        slot: Option<FetchCause>,
    ) -> Self {
        Self {
            flights: flights.clone(),
            queue: queue.clone(),
            slot,
            has_called: false,
        }
    }

    /// Takes the call that has been reserved for the slot. Returns false if none came in time.
    pub(in crate::refresh) async fn begin_call(&mut self) -> bool {
        if self.slot.is_none() {
            return true;
        }
        self.has_called = self.queue.take_call().await;
        if self.has_called {
            self.queue.first_call_made();
        }
        self.has_called
    }

    /// Returns whether other calls are waiting for a turn.
    pub(in crate::refresh) fn is_contended(&self) -> bool {
        self.queue.has_tickets()
    }

    /// Gives the slot back. Unlike the end of the turn, this does not show that the queue is moving.
    pub(in crate::refresh) fn give_back(&mut self) {
        if let Some(cause) = self.slot.take() {
            let ready = self.queue.end_turn(cause, self.has_called);
            self.flights.start_ready(&self.queue, ready);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if self.slot.is_some() {
            self.queue.note_finished_call();
            self.give_back();
        }
    }
}
