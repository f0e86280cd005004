//! A client's memory of running and recent loads. It only saves work and waiting: the cluster's leases
//! decide what is stored.

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{failures::Failures, flight::Flights, outage::Outage};

/// Leaves most of the client's request ids to the application's own writes.
const LEASE_REQUESTS_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct LoadState {
    pub(crate) flights: Flights,
    pub(super) failures: Failures,
    pub(super) reads: Arc<Outage>,
    pub(super) leases: Arc<Outage>,
    lease_requests: Arc<Mutex<HashSet<Bytes>>>,
}

/// Marks the lease request of a refresh as in flight until it is dropped.
pub(super) struct LeaseRequestPermit {
    in_flight: Arc<Mutex<HashSet<Bytes>>>,
    key: Bytes,
}

impl LoadState {
    /// Admits one lease request per key for a value that can still be served, up to a limit.
    pub(super) fn admit(&self, key: &Bytes) -> Option<LeaseRequestPermit> {
        let mut in_flight = self.lease_requests.lock();
        let is_admitted = in_flight.len() < LEASE_REQUESTS_MAX && in_flight.insert(key.clone());
        is_admitted.then(|| LeaseRequestPermit {
            in_flight: self.lease_requests.clone(),
            key: key.clone(),
        })
    }
}

impl Drop for LeaseRequestPermit {
    fn drop(&mut self) {
        self.in_flight.lock().remove(&self.key);
    }
}
