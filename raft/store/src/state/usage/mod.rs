//! Counts the logical size of a shard's entries, in total and for each class of keys that has a quota,
//! the size of its other rows, and the keys of each database.
//!
//! The counts are local and are not stored. After a start, a snapshot or a change of quotas, one scan
//! counts a consistent view of the store, and apply adds every later change.

mod bookkeeping;
mod keys;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{Revision, Scope, database::Database, peer::EntryRecord};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::{
    bookkeeping::{Allowance, RowCounts},
    keys::KeyCounters,
};
pub use self::{
    bookkeeping::{RowKind, row_bytes},
    keys::KeyCount,
};
use super::{Generation, State, record};
use crate::storage::Family;

/// The bytes charged to an entry besides its key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// The bytes charged to a tag besides its two copies and the key in its index row.
const TAG_OVERHEAD_BYTES: usize = 16;
/// A negative entry is all overhead: up to four rows each repeat the key.
const NEGATIVE_ROWS: u64 = 4;
/// The rows between two checks that the scanned store is still in use.
const CHECK_EVERY: usize = 256;

/// The logical size of one shard's entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    pub total_bytes: u64,
    /// By class of [`Quotas`], without index rows. Classes without a quota count as 0.
    pub class_bytes: Vec<u64>,
}

/// Byte quotas for classes of keys. All replicas of a node share one value, so a quota covers all
/// shards. With placement, [`set_totals`](Self::set_totals) adds those of other nodes.
pub struct Quotas {
    classify: Box<Classifier>,
    classes: Vec<ClassQuota>,
    /// Signals that a write waits for eviction.
    pressure: Notify,
}

type Classifier = dyn Fn(&[u8]) -> Option<usize> + Send + Sync;

pub struct ClassQuota {
    max_bytes: Option<u64>,
    used_bytes: AtomicI64,
    /// A write waited for eviction in vain, and the class has been full since.
    is_stuck: AtomicBool,
    /// A write was refused, and the class has been full since.
    has_refused: AtomicBool,
    /// The monotonic time until which an eviction in this class is likely to make room.
    evicting_until: Mutex<Duration>,
    /// Apply, which has no clock, has evicted an entry since `evicting_until` was set from this flag.
    has_evicted: AtomicBool,
}

/// The counts of one generation.
#[derive(Default)]
pub(crate) struct UsageCounter(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    sums: UsageDelta,
    /// The logical size of the records that deduplicate writes.
    client_bytes: u64,
    has_total: bool,
    has_classes: bool,
}

/// Changes to the counts.
#[derive(Default)]
pub(crate) struct UsageDelta {
    quotas: Option<Arc<Quotas>>,
    total_bytes: i64,
    /// Shorter than the list of classes if the last ones are unchanged.
    class_bytes: Vec<i64>,
    keys: KeyCounters,
    rows: RowCounts,
    removed_bytes: u64,
    evicted_entries: u64,
    expired_entries: u64,
}

/// Counters that outlast a generation.
#[derive(Default)]
pub(crate) struct UsageTotals {
    removed_bytes: AtomicU64,
    evicted_entries: AtomicU64,
    expired_entries: AtomicU64,
    allowance: Allowance,
}

/// Returns the logical size of an entry, with its patch and its rows in the tag index.
pub fn record_bytes(key: &[u8], record: &EntryRecord) -> u64 {
    let copies = if record.is_negative { NEGATIVE_ROWS } else { 1 };
    let tag_bytes = |tag: &String| (2 * tag.len() + key.len() + TAG_OVERHEAD_BYTES) as u64;
    let tags: u64 = record.tags.iter().map(tag_bytes).sum();
    let patch = record.patch.as_ref().map_or(0, |patch| patch.middle.len());
    entry_bytes(key, record.size_bytes)
        .saturating_mul(copies)
        .saturating_add(tags + patch as u64)
}

/// Returns the size that a policy's quota charges for an entry. It omits index rows, so that the number
/// of values that fit depends only on their keys and sizes.
pub fn entry_bytes(key: &[u8], value_bytes: u64) -> u64 {
    value_bytes.saturating_add(key.len() as u64 + ENTRY_OVERHEAD_BYTES)
}

impl Quotas {
    /// `classify` returns a key's index in `max_bytes`, where `None` is a class without a quota.
    pub fn new(
        max_bytes: impl IntoIterator<Item = Option<u64>>,
        classify: impl Fn(&[u8]) -> Option<usize> + Send + Sync + 'static,
    ) -> Self {
        let class = |max_bytes| ClassQuota {
            max_bytes,
            used_bytes: AtomicI64::new(0),
            is_stuck: AtomicBool::new(false),
            has_refused: AtomicBool::new(false),
            evicting_until: Mutex::default(),
            has_evicted: AtomicBool::new(false),
        };
        Self {
            classify: Box::new(classify),
            classes: max_bytes.into_iter().map(class).collect(),
            pressure: Notify::new(),
        }
    }

    /// Resolves when a write waits for room in a class.
    pub async fn pressure(&self) {
        self.pressure.notified().await;
    }

    /// Sets the bytes of each class over the whole cluster. This node's replicas add their changes until
    /// the next call, which also takes back those of replicas that are arriving or withdrawn.
    pub fn set_totals(&self, class_bytes: &[u64]) {
        let change = |(class, &bytes): (&ClassQuota, &u64)| {
            let total = i64::try_from(bytes).unwrap_or(i64::MAX);
            total.saturating_sub(class.used_bytes.load(Ordering::Relaxed))
        };
        self.add(self.classes.iter().zip(class_bytes).map(change));
    }

    pub fn signal_pressure(&self) {
        self.pressure.notify_one();
    }

    /// Counts the evictions that were applied since the last call as in progress until `until`.
    pub fn observe_evictions(&self, until: Duration) {
        for class in &self.classes {
            if class.has_evicted.swap(false, Ordering::Relaxed) {
                class.set_evicting_until(until);
            }
        }
    }

    #[inline]
    pub fn has_full_class(&self) -> bool {
        self.classes.iter().any(|class| class.is_at(100))
    }

    #[inline]
    pub fn refuses(&self, class: usize) -> bool {
        let class = self.classes.get(class);
        class.is_some_and(|class| class.has_refused.load(Ordering::Relaxed) && class.is_at(100))
    }

    /// Returns the key's class, if that has a quota.
    pub fn class_of(&self, key: &[u8]) -> Option<(usize, &ClassQuota)> {
        let index = (self.classify)(key)?;
        let class = self.classes.get(index)?;
        class.max_bytes.map(|_| (index, class))
    }

    fn add(&self, class_bytes: impl Iterator<Item = i64>) {
        for (class, bytes) in self.classes.iter().zip(class_bytes) {
            class.used_bytes.fetch_add(bytes, Ordering::Relaxed);
            if !class.is_at(100) {
                class.is_stuck.store(false, Ordering::Relaxed);
                class.has_refused.store(false, Ordering::Relaxed);
            }
        }
    }
}

impl ClassQuota {
    /// Returns whether the class uses at least `percent` of its quota.
    pub fn is_at(&self, percent: u64) -> bool {
        let used = u128::from(unsigned(self.used_bytes.load(Ordering::Relaxed)));
        self.max_bytes
            .is_some_and(|max| used * 100 >= u128::from(max) * u128::from(percent))
    }

    pub fn is_evicting(&self, now: Duration) -> bool {
        now < *self.evicting_until.lock()
    }

    pub fn set_evicting_until(&self, until: Duration) {
        *self.evicting_until.lock() = until;
    }

    pub fn is_stuck(&self) -> bool {
        self.is_stuck.load(Ordering::Relaxed)
    }

    pub fn note_refusal(&self) {
        self.has_refused.store(true, Ordering::Relaxed);
    }

    pub fn set_stuck(&self) {
        self.is_stuck.store(self.is_at(100), Ordering::Relaxed);
    }
}

impl UsageCounter {
    /// Returns an empty change. Call it under the writer's lock, which keeps the quotas from changing.
    pub(crate) fn delta(&self) -> UsageDelta {
        self.0.lock().sums.successor()
    }
}

impl Counts {
    fn is_current(&self, quotas: Option<&Arc<Quotas>>) -> bool {
        let is_same = self.sums.quotas.as_ref().map(Arc::as_ptr) == quotas.map(Arc::as_ptr);
        self.has_total && self.has_classes && is_same
    }

    fn add(&mut self, delta: &UsageDelta) {
        let sums = &mut self.sums;
        sums.total_bytes += delta.total_bytes;
        sums.keys.merge(&delta.keys);
        sums.rows.merge(&delta.rows);
        for (index, bytes) in delta.class_bytes.iter().enumerate() {
            *sums.class_mut(index) += bytes;
        }
        if let Some(quotas) = &sums.quotas {
            quotas.add(delta.class_bytes.iter().copied());
        }
    }

    /// Withdraws this shard's bytes from the old quotas, and starts at 0 under the new ones.
    fn reset_classes(&mut self, quotas: Option<Arc<Quotas>>) {
        let counted = std::mem::take(&mut self.sums.class_bytes);
        self.has_classes = quotas.is_none();
        if let Some(old) = std::mem::replace(&mut self.sums.quotas, quotas) {
            old.add(counted.into_iter().map(|bytes| -bytes));
        }
    }
}

impl Drop for Counts {
    fn drop(&mut self) {
        self.reset_classes(None);
    }
}

impl UsageDelta {
    /// Returns an empty change to these counts.
    fn successor(&self) -> Self {
        Self {
            quotas: self.quotas.clone(),
            keys: self.keys.zeroed(),
            ..Self::default()
        }
    }

    /// Counts a written entry. `writes_value` also holds if an inline value is written again.
    #[inline]
    pub(crate) fn replace(
        &mut self,
        key: &[u8],
        old: Option<&EntryRecord>,
        new: &EntryRecord,
        writes_value: bool,
    ) {
        if let Some(old) = old {
            let kept_bytes = if writes_value { 0 } else { old.size_bytes };
            self.removed_bytes += record_bytes(key, old) - kept_bytes;
            self.keys.count(key, old, -1);
        }
        self.keys.count(key, new, 1);
        let old_bytes = old.map_or(0, |old| record_bytes(key, old));
        self.total_bytes += record_bytes(key, new) as i64 - old_bytes as i64;
        let charged = old.map_or(0, |old| entry_bytes(key, old.size_bytes));
        self.charge_class(
            key,
            entry_bytes(key, new.size_bytes) as i64 - charged as i64,
        );
    }

    pub(crate) fn remove(&mut self, key: &[u8], old: &EntryRecord) {
        let bytes = record_bytes(key, old);
        // The deletions of a negative entry's rows are about as large as those rows.
        self.removed_bytes += bytes << u32::from(old.is_negative);
        self.keys.count(key, old, -1);
        self.total_bytes -= bytes as i64;
        self.charge_class(key, -(entry_bytes(key, old.size_bytes) as i64));
    }

    pub(crate) fn add_row(&mut self, kind: RowKind, key: &[u8]) {
        self.rows.add(kind, row_bytes(key) as i64);
    }

    pub(crate) fn remove_row(&mut self, kind: RowKind, key: &[u8]) {
        let bytes = row_bytes(key);
        // The deletion is about as large as the row, and both are garbage until a merge.
        self.removed_bytes += 2 * bytes;
        self.rows.add(kind, -(bytes as i64));
    }

    /// Counts a barrier that deletes the entries of `scope` that are older than `revision`.
    pub(crate) fn delete_scope(&mut self, scope: &Scope, revision: Revision) {
        self.keys.flush(scope, revision);
    }

    pub(crate) fn count_expirations(&mut self, entries: usize) {
        self.expired_entries += entries as u64;
    }

    pub(crate) fn count_eviction(&mut self, key: &[u8]) {
        self.evicted_entries += 1;
        if let Some((_, class)) = self.quotas.as_ref().and_then(|quotas| quotas.class_of(key)) {
            class.has_evicted.store(true, Ordering::Relaxed);
        }
    }

    #[inline]
    fn charge_class(&mut self, key: &[u8], bytes: i64) {
        let quotas = self.quotas.as_ref().filter(|_| bytes != 0);
        if let Some((index, _)) = quotas.and_then(|quotas| quotas.class_of(key)) {
            *self.class_mut(index) += bytes;
        }
    }

    fn class_mut(&mut self, index: usize) -> &mut i64 {
        if self.class_bytes.len() <= index {
            self.class_bytes.resize(index + 1, 0);
        }
        &mut self.class_bytes[index]
    }
}

impl State {
    /// Returns the logical size of all entries and other rows, once they are counted.
    pub fn stored_bytes(&self) -> Option<u64> {
        let generation = self.generation.load();
        let counts = generation.usage.0.lock();
        let others = counts.sums.rows.total() + counts.client_bytes;
        counts
            .has_total
            .then(|| unsigned(counts.sums.total_bytes) + others)
    }

    /// Returns the logical bytes that were overwritten or removed since the start.
    pub fn removed_bytes(&self) -> u64 {
        self.usage_totals.removed_bytes.load(Ordering::Relaxed)
    }

    pub fn evicted_entries(&self) -> u64 {
        self.usage_totals.evicted_entries.load(Ordering::Relaxed)
    }

    pub fn expired_entries(&self) -> u64 {
        self.usage_totals.expired_entries.load(Ordering::Relaxed)
    }

    /// Returns the keys of a database, once they are counted.
    pub fn key_count(&self, database: Database) -> Option<KeyCount> {
        let generation = self.generation.load();
        let counts = generation.usage.0.lock();
        counts.has_total.then(|| counts.sums.keys.of(database))
    }

    /// Returns the counts. The classes are missing until they have been counted under `quotas`.
    pub fn usage(&self, quotas: Option<&Arc<Quotas>>) -> Option<Usage> {
        let generation = self.generation.load();
        let counts = generation.usage.0.lock();
        let mut class_bytes = Vec::new();
        if let Some(quotas) = quotas.filter(|_| counts.is_current(quotas)) {
            class_bytes.extend(counts.sums.class_bytes.iter().copied().map(unsigned));
            class_bytes.resize(quotas.classes.len(), 0);
        }
        counts.has_total.then(|| Usage {
            total_bytes: unsigned(counts.sums.total_bytes),
            class_bytes,
        })
    }

    pub fn is_counted(&self, quotas: Option<&Arc<Quotas>>) -> bool {
        self.generation.load().usage.0.lock().is_current(quotas)
    }

    /// Counts the stored entries under `quotas`. Blocks; only one call may run at a time. Returns
    /// early if the store is replaced or closed.
    pub fn count_usage(&self, quotas: Option<Arc<Quotas>>) -> io::Result<()> {
        let writer = self.writer.lock();
        if self.is_discarded() {
            return Ok(());
        }
        let generation = self.generation();
        let mut counts = generation.usage.0.lock();
        let had_total = counts.has_total;
        counts.reset_classes(quotas);
        if !had_total {
            counts.sums.total_bytes = 0;
            counts.sums.rows = RowCounts::default();
            counts.client_bytes = writer.clients.bytes();
            counts.sums.keys = KeyCounters::after(&generation.barriers);
        } else if counts.has_classes {
            return Ok(());
        }
        let mut found = counts.sums.successor();
        drop(counts);
        // Opened under the lock, so that each change is either in the scan or added by apply.
        let rows = generation.store.scan(Family::Entry, b"", None);
        let kinds = RowKind::ALL.into_iter().filter(|_| !had_total);
        let others: Vec<_> = kinds
            .map(|kind| (kind, generation.store.scan(kind.family(), b"", None)))
            .collect();
        drop(writer);

        let is_replaced = |number: usize| {
            number.is_multiple_of(CHECK_EVERY) && !Arc::ptr_eq(&self.generation.load(), &generation)
        };
        for (kind, scan) in others {
            for (number, row) in scan.enumerate() {
                if is_replaced(number) {
                    return Ok(());
                }
                found.add_row(kind, &row?.0);
            }
        }
        for (number, row) in rows.enumerate() {
            if is_replaced(number) {
                return Ok(());
            }
            let (key, bytes) = row?;
            let entry = record::decode_entry(&bytes)?.record;
            found.replace(&key, None, &entry, true);
        }
        if had_total {
            found.total_bytes = 0;
            found.keys = found.keys.zeroed();
        }
        let mut counts = generation.usage.0.lock();
        counts.add(&found);
        (counts.has_total, counts.has_classes) = (true, true);
        Ok(())
    }

    /// Adds the changes of an applied batch.
    pub(super) fn commit_usage(
        &self,
        generation: &Generation,
        delta: UsageDelta,
        client_bytes: u64,
    ) {
        let mut counts = generation.usage.0.lock();
        counts.add(&delta);
        let forgotten_bytes = counts.client_bytes.saturating_sub(client_bytes);
        counts.client_bytes = client_bytes;
        let tombstone_bytes = counts.sums.rows.of(RowKind::Tombstone);
        drop(counts);
        let UsageTotals {
            removed_bytes,
            evicted_entries,
            expired_entries,
            allowance,
        } = &self.usage_totals;
        allowance.check_tombstones(tombstone_bytes);
        removed_bytes.fetch_add(delta.removed_bytes + forgotten_bytes, Ordering::Relaxed);
        evicted_entries.fetch_add(delta.evicted_entries, Ordering::Relaxed);
        expired_entries.fetch_add(delta.expired_entries, Ordering::Relaxed);
    }
}

/// A count is negative while changes have been added and the scan has not.
fn unsigned(bytes: i64) -> u64 {
    u64::try_from(bytes).unwrap_or(0)
}
