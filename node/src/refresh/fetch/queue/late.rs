//! Late flights, whose calls go on after their silence has been reported as a timeout.
//!
//! A late flight has no waiter, no place in the queue and no claim on its key, so a successor can start beside it.
//! The first of a key's flights to get a response ends the others, so no result replaces that of a later call.

use std::sync::{Arc, atomic::Ordering};

use holdfast_proto::{Key, Revision};

use super::{FetchCause, FetchQueue, Flight, FlightTable, Need, ReadyFlight};

/// A key keeps its oldest late flight, which is the first to get a slow response, and its newest, in case the
/// oldest is lost.
const LATE_PER_KEY: usize = 2;

pub(super) struct LateFlight {
    pub(super) flight: Arc<Flight>,
    /// It has had its key's first response, and is storing it.
    has_won: bool,
}

impl FetchQueue {
    /// Frees the key and the slot of a flight whose call goes on. Returns the flights that can start.
    pub(crate) fn set_late(&self, flight: &Arc<Flight>, cause: FetchCause) -> Vec<ReadyFlight> {
        flight.is_late.store(true, Ordering::Relaxed);
        self.take_ready(|table| {
            if table.has(flight) {
                let late = table.late.entry(flight.key.clone()).or_default();
                if late.len() == LATE_PER_KEY
                    && let Some(displaced) = late.pop_if(|newest| !newest.has_won)
                {
                    displaced.flight.cancel();
                }
                late.push(LateFlight {
                    flight: flight.clone(),
                    has_won: false,
                });
                table.by_key.remove(&flight.key);
            }
            table.slots.leave(cause);
            flight.reporter.ended();
        })
    }

    /// Returns whether a flight may act on the response that it has just got. If not, it is about to be ended.
    pub(crate) fn claim_response(&self, flight: &Arc<Flight>) -> bool {
        let mut table = self.flights.lock();
        let is_current = table.has(flight);
        let Some(late) = table.late.get_mut(&flight.key) else {
            return is_current;
        };
        if late.iter().any(|other| other.has_won) {
            return false;
        }
        if let Some(own) = late.iter_mut().find(|it| Arc::ptr_eq(&it.flight, flight)) {
            own.has_won = true;
            return true;
        }
        if is_current {
            table.cancel_late(&flight.key);
        }
        is_current
    }

    /// Returns whether a late flight may yet store the key.
    pub(crate) fn has_late(&self, key: &Key) -> bool {
        self.flights.lock().late.contains_key(key)
    }
}

impl FlightTable {
    /// Removes a late flight. If it has won, the key's other flights end only now, so that their waiters find its
    /// result.
    pub(super) fn remove_late(&mut self, flight: &Arc<Flight>) {
        let key = &flight.key;
        let Some(late) = self.late.get_mut(key) else {
            return;
        };
        let is_own = |it: &mut LateFlight| Arc::ptr_eq(&it.flight, flight);
        let has_won = late.extract_if(.., is_own).any(|own| own.has_won);
        if has_won || late.is_empty() {
            self.cancel_late(key);
        }
        let has_begun = |it: &Arc<Flight>| it.started.load(Ordering::Relaxed) != Revision::MAX;
        if has_won
            && self.of(key).is_some_and(has_begun)
            && let Some(successor) = self.by_key.remove(key)
        {
            successor.flight.supersede();
        }
    }

    fn cancel_late(&mut self, key: &Key) {
        for late in self.late.remove(key).unwrap_or_default() {
            late.flight.cancel();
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
