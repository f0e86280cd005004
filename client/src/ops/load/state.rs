//! A client's memory of running and recent loads. It only saves work and waiting: the cluster's leases
//! decide what is stored.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::{
    flight::{Outcome, SharedError},
    outage::Outage,
};
use crate::{LastError, transport::deadline::now};

/// Leaves most of the client's request ids to the application's own writes.
const LEASE_REQUESTS_MAX: usize = 256;
const FAILURES_MAX: usize = 1024;
/// How long it may take to report a failure to the cluster.
const REPORT_TIME: Duration = Duration::from_secs(1);

type Flights = Arc<Mutex<HashMap<Bytes, watch::Sender<Option<Outcome>>>>>;

#[derive(Default)]
pub(crate) struct LoadState {
    pub(super) reads: Arc<Outage>,
    pub(super) leases: Arc<Outage>,
    flights: Flights,
    lease_requests: Arc<Mutex<HashSet<Bytes>>>,
    failures: Mutex<HashMap<Bytes, (Instant, SharedError)>>,
}

/// A caller's part in the flight of its key.
pub(super) enum Seat {
    Starter(Registration),
    Joiner(watch::Receiver<Option<Outcome>>),
}

/// Lets other callers join a flight, until it is closed or dropped.
pub(super) struct Registration {
    flights: Flights,
    key: Bytes,
    pub(super) outcome: watch::Sender<Option<Outcome>>,
}

/// Marks a background lease request as in flight until it is dropped.
pub(super) struct LeaseRequestPermit {
    in_flight: Arc<Mutex<HashSet<Bytes>>>,
    key: Bytes,
}

impl LoadState {
    /// Joins the key's flight, or registers a new one.
    pub(super) fn join(&self, key: &Bytes) -> Seat {
        let mut flights = self.flights.lock();
        if let Some(flight) = flights.get(key) {
            return Seat::Joiner(flight.subscribe());
        }
        let outcome = watch::Sender::new(None);
        flights.insert(key.clone(), outcome.clone());
        Seat::Starter(Registration {
            flights: self.flights.clone(),
            key: key.clone(),
            outcome,
        })
    }

    /// Makes the callers of a flight start over, and admits no others, unless it has ended.
    pub(super) fn dismiss(&self, key: &Bytes, joined: &watch::Receiver<Option<Outcome>>) {
        let mut flights = self.flights.lock();
        if joined.borrow().is_none()
            && let Some(flight) = flights.remove(key)
        {
            flight.send_replace(Some(Outcome::StartOver));
        }
    }

    /// Admits one background lease request per key, up to a limit.
    pub(super) fn admit(&self, key: &Bytes) -> Option<LeaseRequestPermit> {
        let mut in_flight = self.lease_requests.lock();
        let is_admitted = in_flight.len() < LEASE_REQUESTS_MAX && in_flight.insert(key.clone());
        is_admitted.then(|| LeaseRequestPermit {
            in_flight: self.lease_requests.clone(),
            key: key.clone(),
        })
    }

    /// Records the error of the key's latest load, or that it had none.
    pub(super) fn record_load(&self, key: &Bytes, error: Option<&SharedError>) {
        let mut failures = self.failures.lock();
        failures.remove(key);
        let Some(error) = error else {
            return;
        };
        if failures.len() >= FAILURES_MAX
            && let Some(oldest) = failures.values().map(|&(at, _)| at).min()
        {
            failures.retain(|_, (at, _)| *at != oldest);
        }
        failures.insert(key.clone(), (now(), error.clone()));
    }

    /// Returns the error of this client's load, if that is recent enough to have caused the backoff.
    pub(super) fn cause(&self, key: &Bytes, backoff: &LastError) -> Option<SharedError> {
        let length = backoff.next_attempt?.duration_since(backoff.at?).ok()?;
        let (failed_at, error) = self.failures.lock().get(key)?.clone();
        (failed_at.elapsed() <= length + REPORT_TIME).then_some(error)
    }
}

impl Registration {
    /// Gives the callers that joined an outcome, and admits no others. Only the first call has an effect.
    pub(super) fn close(&self, outcome: Outcome) {
        let mut flights = self.flights.lock();
        if self.outcome.borrow().is_none() {
            flights.remove(&self.key);
            self.outcome.send_replace(Some(outcome));
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.close(Outcome::StartOver);
    }
}

impl Drop for LeaseRequestPermit {
    fn drop(&mut self) {
        self.in_flight.lock().remove(&self.key);
    }
}
