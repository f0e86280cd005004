//! Late flights, whose calls go on after their silence has been reported as a timeout.
//!
//! A late flight has no waiter and no place in the queue, so a successor can start beside it. The first of a key's
//! flights to get a response ends the others, so no result replaces that of a later call.

use std::sync::{Arc, atomic::Ordering};

use holdfast_proto::Key;

use super::{
    FetchQueue, Flight, FlightStage, FlightTable, ListedFlight, Need, table::TableCall as _,
};

impl FetchQueue {
    /// Makes way for the successor of a flight whose call goes on.
    pub(crate) fn set_late(&self, flight: &Arc<Flight>) {
        flight.is_late.store(true, Ordering::Relaxed);
        let calls = &mut self.flights.lock().calls;
        if let Some(own) = (calls.of_mut(&flight.key).iter_mut()).find(|own| own.is(flight)) {
            own.stage = FlightStage::Late;
            calls.limit_silent(&flight.key);
        }
        flight.reporter.ended();
    }

    /// Returns whether a flight may act on the response that it has just got. If not, it is about to be ended.
    pub(crate) fn claim_response(&self, flight: &Arc<Flight>) -> bool {
        let mut table = self.flights.lock();
        let listed = table.calls.of_mut(&flight.key);
        if listed.iter().any(ListedFlight::has_won) {
            return false;
        }
        match listed.iter_mut().find(|own| own.is(flight)) {
            Some(own) if own.is_current() => table.cancel_late(&flight.key),
            Some(own) => own.stage = FlightStage::Won,
            None => return false,
        }
        true
    }

    /// Returns whether a late flight may yet store the key.
    pub(crate) fn has_late(&self, key: &Key) -> bool {
        let table = self.flights.lock();
        !table.calls.of(key).iter().all(ListedFlight::is_current)
    }
}

impl FlightTable {
    /// Ends a key's other flights once a late one has stored its result, so that their waiters find that.
    pub(super) fn end_losers(&mut self, key: &Key) {
        self.cancel_late(key);
        if let Some(successor) = self.calls.remove(key, |next| next.started().is_some()) {
            successor.flight.supersede();
        }
    }

    fn cancel_late(&mut self, key: &Key) {
        while let Some(late) = self.calls.remove(key, |other| !other.is_current()) {
            late.cancel();
        }
    }
}

impl Flight {
    pub(crate) fn is_late(&self) -> bool {
        self.is_late.load(Ordering::Relaxed)
    }

    /// Cancels the flight for an earlier call's response, which may not be what its requests need.
    fn supersede(&self) {
        self.is_wanted_again.store(true, Ordering::Relaxed);
        if self.need() == Need::Newest && !self.reporter.has_waiters() {
            self.is_notified.store(true, Ordering::Relaxed);
        }
        self.cancel();
    }
}
