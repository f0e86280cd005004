//! A caller's part in a flight: it waits, may run its loader, and leaves when it is dropped.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::{sync::oneshot, time::Instant};

use super::{
    Flight, Outcome, Start, Turn,
    roster::{CallerId, FIRST_CALLER},
    task,
};
use crate::{
    ops::load::{
        loader::{Computed, FinishedLoad, Loader},
        params::LoadParams,
    },
    transport::deadline::now,
};

pub(in crate::ops::load) struct Seat<'p> {
    params: &'p LoadParams,
    flight: Arc<Flight>,
    id: CallerId,
    turn: oneshot::Receiver<Turn>,
    load: Option<BoxFuture<'static, FinishedLoad>>,
    /// Whether `load` continues for the other callers if this one leaves.
    may_detach: bool,
}

/// Why a caller's wait has ended.
pub(in crate::ops::load) enum Wakeup {
    Turn(Turn),
    Ended(Outcome),
}

impl<'p> Seat<'p> {
    /// Joins the key's flight, or starts one that others can join.
    pub(in crate::ops::load) fn join(params: &'p LoadParams, start: Start) -> Self {
        let mut flights = params.client.shared.loads.flights.0.lock();
        let flight = flights
            .entry(params.key.clone())
            .or_insert_with(Flight::new);
        if !flight.is_worth_joining(&start) {
            *flight = Flight::new();
        }
        let seat = Self::new(params, flight.clone());
        drop(flights);
        if seat.is_first() {
            task::spawn(seat.flight.clone(), params.clone(), start);
        }
        seat
    }

    /// Starts a flight that other callers cannot join.
    pub(in crate::ops::load) fn alone(params: &'p LoadParams, start: Start) -> Self {
        let seat = Self::new(params, Flight::new());
        task::spawn(seat.flight.clone(), params.clone(), start);
        seat
    }

    pub(in crate::ops::load) fn is_first(&self) -> bool {
        self.id == FIRST_CALLER
    }

    /// Returns whether the caller arrived after its client changed a tag during this flight.
    pub(in crate::ops::load) fn follows_tag_change(&self, arrived_at: Instant) -> bool {
        let changed_at = self.flight.state.lock().tag_changed_at;
        changed_at.is_some_and(|changed_at| changed_at <= arrived_at)
    }

    pub(in crate::ops::load) async fn wait(&mut self) -> Wakeup {
        if let Ok(turn) = (&mut self.turn).await {
            return Wakeup::Turn(turn);
        }
        let outcome = self.flight.outcome.borrow().clone();
        Wakeup::Ended(outcome.unwrap_or(Outcome::StartOver))
    }

    /// Runs the caller's loader, and offers its result to the flight. An error that this returns is the
    /// caller's own. A value may be that of a detached load.
    pub(in crate::ops::load) async fn load(
        mut self,
        turn: Turn,
        loader: Loader,
        arrived_at: Instant,
    ) -> Computed {
        let params = self.params;
        self.may_detach = !params.is_foreground && !turn.is_additional;
        let load = Box::pin(loader.run(params.clone(), turn.lease_id));
        // Cancelling a query can abort its transaction, so a foreground caller waits for its own.
        let waits_for_own = params.is_foreground || self.follows_tag_change(arrived_at);
        let detached = self.flight.outcome(|outcome| match outcome {
            Outcome::Loaded(shared) if shared.is_detached && !waits_for_own => shared
                .applies_to(params, arrived_at)
                .then(|| shared.clone()),
            _ => None,
        });
        let finished = tokio::select! {
            biased;
            finished = self.load.insert(load) => finished,
            shared = detached => {
                params.client.see(&shared.token);
                return shared.computed;
            }
        };
        self.load = None;
        let unstored = finished.computed.clone();
        if self.offer(finished)
            && let Outcome::Loaded(shared) = self.flight.outcome(|any| Some(any.clone())).await
        {
            return shared.computed;
        }
        unstored
    }

    /// Keeps later callers out of the flight.
    pub(in crate::ops::load) fn close_flight(&self) {
        let flights = &self.params.client.shared.loads.flights;
        flights.remove(&self.params.key, &self.flight);
    }

    fn new(params: &'p LoadParams, flight: Arc<Flight>) -> Self {
        let (waker, turn) = oneshot::channel();
        let id = flight.state.lock().roster.join(waker, now());
        flight.changed.notify_one();
        Self {
            params,
            flight,
            id,
            turn,
            load: None,
            may_detach: false,
        }
    }

    /// Returns whether this is the flight's first result.
    fn offer(&self, finished: FinishedLoad) -> bool {
        let mut state = self.flight.state.lock();
        if state.is_decided {
            return false;
        }
        state.is_decided = true;
        state.finished = Some(finished);
        self.flight.changed.notify_one();
        true
    }
}

impl Drop for Seat<'_> {
    fn drop(&mut self) {
        // A load that has panicked cannot be resumed.
        let may_detach = self.may_detach && !std::thread::panicking();
        let mut load = self.load.take().filter(|_| may_detach);
        let mut state = self.flight.state.lock();
        state.roster.leave(self.id, now());
        let was_last = state.roster.is_empty();
        if load.is_some() && !was_last && !state.is_decided {
            state.roster.set_detached_load(true);
            state.detached = load.take();
        }
        drop(state);
        if was_last {
            self.close_flight();
        }
        self.flight.changed.notify_one();
    }
}
