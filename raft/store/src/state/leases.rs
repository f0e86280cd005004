//! Leases prevent stampedes: of the clients that find a key missing or past its refresh point, one
//! computes the new value while the others wait or use the old one.
//!
//! ```text
//! vacant ─► won ─┬─► completed: the value is stored like a fetched one
//!    ▲           ├─► void: the key was written or deleted, or the lease timed out
//!    │           ├─► overtaken: the key was invalidated
//!    │           ├─► lapsed: its holder stopped renewing it
//!    │           └─► abandoned ─► backoff, if the holder reported a failure
//!    └───────────────────────────┘
//! ```
//! Leases use log time, so a key has at most one current lease across leader changes. All leases are
//! kept in memory, where readers can find them without a lock and wait for them to end.
//!
//! An invalidation frees the lease for the next caller, who computes a current value. The overtaken holder
//! may still store its own as stale, unless a later one has stored first. A function that is slower than
//! its invalidations thus still updates its key.
//!
//! A lapse frees the lease in the same way, but leaves the holder's value fresh. The holder may only be stalled.

use std::{
    io,
    sync::atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use holdfast_proto::{
    Key, Revision,
    peer::{FailureRecord, LeaseRecord, SweepKey},
    timeline::Millis,
};
use holdfast_runtime::HashMap;
use tokio_util::sync::CancellationToken;

use super::record;
use crate::storage::{Family, StateStore};

/// The leases of one state. Only apply writes them.
#[derive(Default)]
pub struct Leases {
    out: papaya::HashMap<Bytes, KeyLease>,
    count: AtomicUsize,
}

/// The leases that a batch changed; `None` means ended.
pub(super) type ChangedLeases = HashMap<Key, Option<LeaseRecord>>;

/// A reader's handle to the lease on a key.
#[derive(Debug, Clone)]
pub struct KeyLease {
    pub(super) record: LeaseRecord,
    over: CancellationToken,
}

impl KeyLease {
    fn new(record: LeaseRecord) -> Self {
        Self {
            record,
            over: CancellationToken::new(),
        }
    }

    pub fn id(&self) -> u64 {
        self.record.id
    }

    /// Returns the time at which the lease can be acquired again, unless it is renewed.
    pub fn until(&self) -> Millis {
        lapses_at(&self.record)
    }

    /// Returns the time at which the lease can be acquired again, even if it is renewed.
    pub fn expires_at(&self) -> Millis {
        expires_at(&self.record)
    }

    /// Returns how long each renewal lasts, if the lease needs renewals.
    pub fn renewal_period(&self) -> Option<Millis> {
        self.record.renewal.map(|renewal| renewal.period_ms)
    }

    /// Returns the time until which any of the key's holders may complete.
    fn kept_until(&self) -> Millis {
        let earlier = self.record.overtaken.iter().map(|holder| holder.until_ms);
        earlier.fold(self.record.until_ms, Millis::max)
    }

    /// Returns the shard's revision when the lease was granted.
    pub fn revision(&self) -> Revision {
        self.record.revision
    }

    pub fn given_at(&self) -> Millis {
        self.record.given_at_ms
    }

    /// Returns the last holder's failure, if the key is in backoff rather than leased.
    pub fn failure(&self) -> Option<&FailureRecord> {
        self.record.failure.as_ref()
    }

    /// Resolves when the lease is ended, renewed or replaced, after the change that did so is readable.
    pub async fn ended(&self) {
        self.over.cancelled().await;
    }
}

pub(super) fn lapses_at(lease: &LeaseRecord) -> Millis {
    lease
        .renewal
        .map_or(lease.until_ms, |renewal| renewal.lapses_at_ms)
}

pub(super) fn expires_at(lease: &LeaseRecord) -> Millis {
    lease
        .renewal
        .map_or(lease.until_ms, |renewal| renewal.limit_ms)
}

impl Leases {
    pub(super) fn load(store: &dyn StateStore) -> io::Result<Self> {
        let leases = Self::default();
        for row in store.scan(Family::Lease, b"", None) {
            let (key, bytes) = row?;
            leases.put(key, record::decode("lease", &bytes)?);
        }
        Ok(leases)
    }

    /// Publishes a batch's changes. Call this after the memory tier has the batch's entries, so
    /// that woken waiters find the value.
    pub(super) fn apply(&self, changes: ChangedLeases) {
        for (key, lease) in changes {
            match lease {
                // Copy, or the slice would keep the whole log entry alive.
                Some(record) => self.put(Bytes::copy_from_slice(&key), record),
                None => self.remove(&key),
            }
        }
    }

    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<KeyLease> {
        // Fast path: there are usually no leases.
        if self.count() == 0 {
            return None;
        }
        self.out.pin().get(key).cloned()
    }

    /// Returns the keys and IDs of expired leases. Scans all leases: they are few, and a row in the
    /// due index for each would cost more.
    pub(super) fn expired(&self, now: Millis, limit: usize) -> Vec<SweepKey> {
        let out = self.out.pin();
        let expired = out.iter().filter(|(_, lease)| now >= lease.kept_until());
        let swept = expired.map(|(key, lease)| SweepKey {
            key: key.clone(),
            changed: lease.record.id,
        });
        swept.take(limit).collect()
    }

    /// Returns the revision at which the oldest unexpired lease was granted.
    pub fn oldest(&self, now: Millis) -> Option<Revision> {
        let out = self.out.pin();
        let running = out.values().filter(|lease| now < lease.record.until_ms);
        running.map(|lease| lease.record.revision).min()
    }

    fn put(&self, key: Bytes, record: LeaseRecord) {
        match self.out.pin().insert(key, KeyLease::new(record)) {
            Some(before) => before.over.cancel(),
            None => _ = self.count.fetch_add(1, Ordering::Relaxed),
        }
    }

    fn remove(&self, key: &[u8]) {
        if let Some(before) = self.out.pin().remove(key) {
            self.count.fetch_sub(1, Ordering::Relaxed);
            before.over.cancel();
        }
    }
}
