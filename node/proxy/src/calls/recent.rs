//! A small map whose entries expire. When it is full, it forgets the older half.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use holdfast_raft::Clock;
use parking_lot::Mutex;

pub(super) const KEPT_FOR: Duration = Duration::from_secs(60);
const BYTES_MAX: usize = 2 << 20;
const VALUE_BYTES_MAX: usize = BYTES_MAX / 8;
const ENTRY_OVERHEAD_BYTES: usize = 128;

pub(super) struct RecentKeys {
    /// Spares readers the lock while the map is empty.
    is_used: AtomicBool,
    table: Mutex<RecentTable>,
    clock: Clock,
}

/// Times are on the monotonic clock.
#[derive(Default)]
struct RecentTable {
    /// Each value with its expiry.
    entries: HashMap<Vec<u8>, (Bytes, Duration)>,
    bytes: usize,
    last_expiry: Duration,
}

impl RecentKeys {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            is_used: AtomicBool::new(false),
            table: Mutex::default(),
            clock,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.is_used.load(Ordering::Acquire)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        if self.is_empty() {
            return None;
        }
        let (now, mut table) = (self.clock.monotonic(), self.table.lock());
        if now >= table.last_expiry {
            *table = RecentTable::default();
            self.is_used.store(false, Ordering::Release);
        }
        let (value, expiry) = table.entries.get(key)?;
        (now < *expiry).then(|| value.clone())
    }

    /// Replaces or removes a key's value. It is copied, so that it keeps no message alive.
    pub(super) fn set(&self, key: &[u8], value: Option<&[u8]>) {
        let size = |value: &[u8]| size_of_entry(key, value);
        let mut table = self.table.lock();
        if let Some((old, _)) = table.entries.remove(key) {
            table.bytes -= size(&old);
        }
        let Some(value) = value.filter(|value| value.len() <= VALUE_BYTES_MAX) else {
            return;
        };
        while table.bytes + size(value) > BYTES_MAX && !table.entries.is_empty() {
            table.forget_older_half();
        }
        let expiry = self.clock.monotonic() + KEPT_FOR;
        table.bytes += size(value);
        table.last_expiry = expiry;
        table
            .entries
            .insert(key.to_vec(), (Bytes::copy_from_slice(value), expiry));
        self.is_used.store(true, Ordering::Release);
    }
}

impl RecentTable {
    fn forget_older_half(&mut self) {
        let mut expiries = Vec::from_iter(self.entries.values().map(|(_, expiry)| *expiry));
        let middle = expiries.len() / 2;
        let (_, &mut median, _) = expiries.select_nth_unstable(middle);
        self.entries.retain(|_, (_, expiry)| *expiry > median);
        let sizes = self
            .entries
            .iter()
            .map(|(key, (value, _))| size_of_entry(key, value));
        self.bytes = sizes.sum();
    }
}

fn size_of_entry(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + ENTRY_OVERHEAD_BYTES
}
