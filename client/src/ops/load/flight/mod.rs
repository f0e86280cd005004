//! A flight obtains one key's value for the callers of a client.
//!
//! Its [`task`] deals with the cluster, so a caller can leave at any time without stranding the lease. A
//! loader runs in its caller's task, through that caller's [`Seat`], when the [`roster`] gives it a turn.
//!
//! The lock of [`Flights`] is taken before that of a flight. Neither is held while a loader is dropped.

mod acquire;
mod release;
mod roster;
mod seat;
mod task;

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_proto::Token;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot, watch},
    time::Instant,
};

use self::roster::Roster;
pub(super) use self::{
    seat::{Seat, Wakeup},
    task::Start,
};
use super::{
    LoadEntry,
    loader::{Computed, FinishedLoad},
    params::LoadParams,
};
use crate::{Error, LastError, transport::deadline::now};

/// The flights that a caller can join.
#[derive(Default)]
pub(crate) struct Flights(Mutex<HashMap<Bytes, Arc<Flight>>>);

#[derive(Clone)]
pub(super) enum Outcome {
    Loaded(SharedLoad),
    /// The cluster has an entry.
    Cached(LoadEntry, Token),
    /// Another load has failed.
    Backoff(LastError),
    /// The first caller's lease request failed, or its timeout passed.
    Failed(Error),
    /// The flight has nothing for its waiters.
    StartOver,
}

/// The result of the load that ended a flight.
#[derive(Clone)]
pub(super) struct SharedLoad {
    pub(super) computed: Computed,
    pub(super) token: Token,
    /// A caller that arrived later may have changed the key since, so the result is too old for it.
    valid_until: Instant,
    /// Whether the load's caller had left.
    is_detached: bool,
}

/// Lets a caller run its loader.
pub(super) struct Turn {
    lease_id: Option<u64>,
    /// Whether another load is running.
    is_additional: bool,
}

struct Flight {
    state: Mutex<FlightState>,
    /// Wakes the flight's task.
    changed: Notify,
    outcome: watch::Sender<Option<Outcome>>,
}

struct FlightState {
    roster: Roster<oneshot::Sender<Turn>>,
    /// A load whose caller has left, until the task takes it.
    detached: Option<BoxFuture<'static, FinishedLoad>>,
    /// A caller's result, until the task takes it.
    finished: Option<FinishedLoad>,
    /// Whether the flight takes no more results.
    is_decided: bool,
    has_lease: bool,
    /// When the client first changed a tag. A later caller keeps the load running, but does not take its
    /// outcome.
    tag_changed_at: Option<Instant>,
}

impl Flights {
    /// Keeps later callers out of the key's flight, whose result may predate a change.
    pub(crate) fn close(&self, key: &[u8]) {
        self.0.lock().remove(key);
    }

    pub(crate) fn close_prefix(&self, prefix: &[u8]) {
        self.0.lock().retain(|key, _| !key.starts_with(prefix));
    }

    /// Marks every flight, because a result's tags are unknown until its loader returns.
    pub(crate) fn note_tag_change(&self) {
        let now = now();
        for flight in self.0.lock().values() {
            flight.state.lock().tag_changed_at.get_or_insert(now);
        }
    }

    pub(crate) fn close_all(&self) {
        self.0.lock().clear();
    }

    /// Closes this flight, but not a later one of its key.
    fn remove(&self, key: &Bytes, flight: &Arc<Flight>) {
        let mut flights = self.0.lock();
        if flights
            .get(key)
            .is_some_and(|open| Arc::ptr_eq(open, flight))
        {
            flights.remove(key);
        }
    }
}

impl SharedLoad {
    /// Returns whether a caller can take this result of another caller's loader.
    pub(super) fn applies_to(&self, params: &LoadParams, arrived_at: Instant) -> bool {
        let is_not_found = matches!(&self.computed.result, Ok(entry) if entry.value.is_none());
        arrived_at <= self.valid_until && (params.accepts_not_found || !is_not_found)
    }
}

impl Flight {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(FlightState {
                roster: Roster::new(),
                detached: None,
                finished: None,
                is_decided: false,
                has_lease: false,
                tag_changed_at: None,
            }),
            changed: Notify::new(),
            outcome: watch::Sender::new(None),
        })
    }

    /// Without the cluster, a caller that cannot take the outcome has no reason to wait for it.
    fn is_worth_joining(&self, start: &Start) -> bool {
        let state = self.state.lock();
        state.tag_changed_at.is_none() || state.has_lease && matches!(start, Start::Acquire(_))
    }

    /// Waits for an outcome that `pick` accepts.
    async fn outcome<T>(&self, pick: impl Fn(&Outcome) -> Option<T>) -> T {
        let mut outcome = self.outcome.subscribe();
        loop {
            if let Some(picked) = outcome.borrow_and_update().as_ref().and_then(&pick) {
                return picked;
            }
            // This cannot fail, because `self` has the sender.
            let _ = outcome.changed().await;
        }
    }
}
