//! A client's memory of recent loads. It only saves work and waiting: the cluster's leases decide
//! what is stored.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::transport::deadline::Deadline;

/// Leaves most of the client's request ids to the application's own writes.
const LEASE_REQUESTS_MAX: usize = 256;
const OVERSIZED_KEYS_MAX: usize = 1024;
const OVERSIZED_FOR: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct LoadState {
    lease_requests: Arc<Mutex<HashSet<Bytes>>>,
    oversized: Mutex<HashMap<Bytes, Deadline>>,
}

/// Marks a background lease request as in flight until it is dropped.
pub(super) struct LeaseRequestPermit {
    in_flight: Arc<Mutex<HashSet<Bytes>>>,
    key: Bytes,
}

impl LoadState {
    /// Admits one background lease request per key, up to a limit.
    pub(super) fn admit(&self, key: &Bytes) -> Option<LeaseRequestPermit> {
        let mut in_flight = self.lease_requests.lock();
        let is_admitted = in_flight.len() < LEASE_REQUESTS_MAX && in_flight.insert(key.clone());
        is_admitted.then(|| LeaseRequestPermit {
            in_flight: self.lease_requests.clone(),
            key: key.clone(),
        })
    }

    /// Returns whether the cluster recently refused the key's value as too large.
    pub(super) fn is_oversized(&self, key: &Bytes) -> bool {
        let oversized = self.oversized.lock();
        oversized.get(key).is_some_and(|end| !end.left().is_zero())
    }

    pub(super) fn mark_oversized(&self, key: Bytes) {
        let mut oversized = self.oversized.lock();
        oversized.retain(|_, end| !end.left().is_zero());
        if oversized.len() < OVERSIZED_KEYS_MAX {
            oversized.insert(key, Deadline::after(OVERSIZED_FOR));
        }
    }
}

impl Drop for LeaseRequestPermit {
    fn drop(&mut self) {
        self.in_flight.lock().remove(&self.key);
    }
}
