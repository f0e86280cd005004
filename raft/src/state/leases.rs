//! Leases: of all who find a key without a value, or with one past its refresh point, one makes the
//! new value, and the others wait or go on with the old one.
//!
//! ```text
//! nobody ─► won ─┬─► completed: the value is stored, as a fetched one is
//!    ▲           ├─► the key changed, a barrier on it came, or its time ran out: it is void
//!    │           └─► abandoned ─► after a failure nobody gets it for a while
//!    └───────────────────────────┘
//! ```
//! Time is log time, so that at most one is valid whoever leads. All that are out are in memory,
//! where readers see them without a lock, and wait for their end.

use std::{
    io,
    sync::atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use foldhash::HashMap;
use holdfast_proto::{
    Key,
    peer::{FailureRecord, LeaseRecord, SweepKey},
    timeline::Millis,
};
use tokio_util::sync::CancellationToken;

use super::record;
use crate::storage::{Family, StateStore};

/// Those of one state, changed by apply alone.
#[derive(Default)]
pub(crate) struct Leases {
    out: papaya::HashMap<Bytes, KeyLease>,
    count: AtomicUsize,
}

/// What a run did to leases; `None` ended one.
pub(super) type ChangedLeases = HashMap<Key, Option<LeaseRecord>>;

/// A key's lease as its readers find it.
#[derive(Debug, Clone)]
pub struct KeyLease {
    record: LeaseRecord,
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

    /// When the next one gets it, if nothing happens before.
    pub fn until(&self) -> Millis {
        self.record.until_ms
    }

    pub fn given_at(&self) -> Millis {
        self.record.given_at_ms
    }

    /// Why nobody has it: who had it last could not make the value.
    pub fn failure(&self) -> Option<&FailureRecord> {
        self.record.failure.as_ref()
    }

    /// Resolves when it ends before its time, behind what ended it.
    pub async fn ended(&self) {
        self.over.cancelled().await;
    }

    pub(super) fn record(&self) -> LeaseRecord {
        self.record
    }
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

    /// Takes over the changes of one run, after memory has the run's entries: who waited for a value
    /// finds it.
    pub(super) fn apply(&self, changes: ChangedLeases) {
        for (key, lease) in changes {
            match lease {
                // Copied: it is a slice of a whole log entry.
                Some(record) => self.put(Bytes::copy_from_slice(&key), record),
                None => self.remove(&key),
            }
        }
    }

    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<KeyLease> {
        // Most of the time there is none.
        if self.count() == 0 {
            return None;
        }
        self.out.pin().get(key).cloned()
    }

    /// Those past their time, by their ids. Looks at all of them: there are few, and a row in the due
    /// index for each would cost more.
    pub(super) fn expired(&self, now: Millis, limit: usize) -> Vec<SweepKey> {
        let out = self.out.pin();
        let expired = out.iter().filter(|(_, lease)| now >= lease.until());
        let swept = expired.map(|(key, lease)| SweepKey {
            key: key.clone(),
            changed: lease.record.id,
        });
        swept.take(limit).collect()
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
