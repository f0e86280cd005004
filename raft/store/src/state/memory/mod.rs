//! The memory tier of one replica, which serves reads. It holds every entry of the shard while they
//! fit, and otherwise a cache in front of the store.
//!
//! A read waits at most for the swap of one pointer, and finds the key's last applied entry. `Absent`
//! means that the store cannot have the key: after the initial load, every stored key is in the
//! table or the Bloom filter (`filter.rs`), so a lookup of an absent key usually needs no disk
//! read, even after evictions. Usage exceeds `bytes_max` only briefly, by at most the entry being
//! applied.
//!
//! # Order within an apply batch
//!
//! ```text
//! raise `visible` ─► write the batch to the store ─► Memory::apply ─► publish `applied`
//! ```
//! Waits compare with `applied`, so a reader that waited for a revision finds it in memory or else
//! in the store. Responses carry `visible`, read after the lookup: a read from the store may see a
//! batch before memory has it, and its token must then cover that batch. Without a token, the same
//! reader may get the previous entry from memory until `Memory::apply` returns.
//!
//! # Why a fill needs a change counter
//!
//! ```text
//! reader: finds nothing ─ reads v4 from the store ──────────────────────────────────────────► inserts v4: stale forever
//! apply:                                            v5 to the store ─ v5 to memory ─ evicted
//! ```
//! A key's absence does not prove that nothing happened: v5 may have been applied and evicted, or
//! the key deleted. So the reader takes a [`FillTicket`] *before* it reads the store, and even
//! before it picks the store's handle, which a snapshot swaps. The fill is refused if the counter
//! of the key's stripe has changed since. Apply and eviction increment it under the segment's lock,
//! before they change the table. Eviction must, because another fill may have inserted v5 before
//! apply did.
//!
//! # Why `Absent` is reliable
//!
//! ```text
//! reader: is all loaded? ─► the table has no entry ─► no filter has the key ─► absent
//! evict:                     filter gets the key ─► the table loses the entry
//! ```
//! The two sides work in opposite orders. If the key was stored when the table was checked, the
//! filter had it by then and still has it. A replacement filter has every key that the store has
//! had since.
//!
//! # Locking
//!
//! Readers lock only a slot (`slots.rs`). Writers lock one segment, chosen by the key's hash, and
//! never two. All segments share one budget; eviction picks the fuller of two neighbours, which
//! keeps their sizes similar.

mod changes;
mod entry;
mod filter;
mod queue;
mod slots;
mod staged;
mod table;
#[cfg(test)]
mod tests;

use std::{
    hash::RandomState,
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use holdfast_proto::Key;
use holdfast_runtime::stripe::StripedCounter;
use parking_lot::{Mutex, MutexGuard};

pub use self::staged::MemoryProbe;
use self::{
    changes::{ChangeCounters, stripe},
    filter::Filters,
    queue::Queues,
    table::{KeyToken, Table},
};
pub(crate) use self::{
    changes::{FillTicket, FillTickets},
    entry::{Entry, EntryHead, Tags},
    staged::prefetch_range,
};

/// Budget per segment, small enough that a segment's table is rebuilt within a millisecond.
const SEGMENT_BYTES: u64 = 1 << 20;
const SEGMENTS_MAX: u64 = 4096;
/// A filter takes 1/32 of the budget, and as much again during a rebuild. At 10 bits per key, that
/// covers four times the entries that fit in memory, or more if they are large.
const FILTER_SHARE: u64 = 32;
/// Enough for 200 million keys.
const FILTER_BYTES_MAX: u64 = 256 << 20;

/// The result of a lookup in the memory tier.
pub(crate) enum Lookup {
    Found(Entry),
    /// The key is definitely not in the state.
    Absent,
    /// The store may have the key. The ticket allows inserting what is read from it.
    Unknown(FillTicket),
}

/// The result of loading one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoadOutcome {
    /// The entry, or one at least as new, is in memory.
    Present,
    /// The stripe changed since the ticket was taken. Take a new one and read the key again.
    Changed,
    /// The entry does not fit and its key is in the filter. The remaining values need not be read.
    Full,
}

pub(crate) struct Memory {
    /// The budget for entries, excluding the filters' share.
    bytes_max: AtomicU64,
    /// The filters' share of the budget, which is fixed.
    reserved_bytes: u64,
    segments: Box<[Segment]>,
    changes: ChangeCounters,
    filters: Filters,
    /// Whether every key of the store is in a table or in the filters.
    is_loaded: AtomicBool,
    bytes: AtomicU64,
    entries: AtomicU64,
    evicted: AtomicU64,
    hits: StripedCounter,
    misses: AtomicU64,
    /// The next segment to evict from.
    hand: AtomicUsize,
}

/// Readers need only the table. The rest is boxed so that all segments fit in a core's cache and
/// stay there while a writer holds a lock.
#[derive(Default)]
struct Segment {
    table: Table,
    eviction: Box<Eviction>,
}

#[derive(Default)]
struct Eviction {
    /// The segment's lock, held to change the queues or the table.
    queues: Mutex<Queues>,
    /// A copy of `queues.bytes()`, for comparing segments without locking them.
    bytes: AtomicU64,
}

impl Memory {
    /// Creates an empty tier that is not loaded yet.
    pub(crate) fn new(bytes_max: u64) -> Self {
        let filter_bytes = (bytes_max / FILTER_SHARE).min(FILTER_BYTES_MAX);
        Self::with_room(bytes_max - 2 * filter_bytes, filter_bytes)
    }

    /// Changes the budget, and evicts what no longer fits.
    pub(crate) fn resize(&self, bytes_max: u64) {
        // A tier that shrinks a lot keeps some room for entries beside its filters.
        let room = bytes_max.saturating_sub(self.reserved_bytes);
        self.bytes_max
            .store(room.max(bytes_max / 2), Ordering::Relaxed);
        while self.entry_bytes() > self.bytes_max() && self.evict_one() {}
    }

    fn bytes_max(&self) -> u64 {
        self.bytes_max.load(Ordering::Relaxed)
    }

    fn with_room(bytes_max: u64, filter_bytes: u64) -> Self {
        let segments = (bytes_max / SEGMENT_BYTES)
            .clamp(1, SEGMENTS_MAX)
            .next_power_of_two();
        Self {
            bytes_max: AtomicU64::new(bytes_max),
            reserved_bytes: 2 * filter_bytes,
            segments: (0..segments).map(|_| Segment::default()).collect(),
            changes: ChangeCounters::new(RandomState::new()),
            filters: Filters::new(filter_bytes),
            is_loaded: AtomicBool::new(false),
            bytes: AtomicU64::new(0),
            entries: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
            hits: StripedCounter::default(),
            misses: AtomicU64::new(0),
            hand: AtomicUsize::new(0),
        }
    }

    /// Looks up a key, and counts a read for eviction.
    pub(crate) fn get(&self, key: &[u8]) -> Lookup {
        self.look_up(key, true)
    }

    /// Looks up a key without counting a read.
    pub(crate) fn peek(&self, key: &[u8]) -> Lookup {
        self.look_up(key, false)
    }

    /// Applies a batch's changes; `None` is a removal. Call this for one batch at a time, with only
    /// each key's last change, after the batch is in the store and before `applied` is published.
    pub(crate) fn apply(&self, changes: impl IntoIterator<Item = (Key, Option<Entry>)>) {
        for (key, entry) in changes {
            match entry {
                Some(entry) => self.put(entry),
                None => self.remove(&key),
            }
            #[cfg(holdfast_sim)]
            if let Some(host) = holdfast_runtime::sim::try_host() {
                host.key_published();
            }
        }
    }

    /// Inserts an entry read from the store, evicting others if needed. Returns false if the key is
    /// present, its stripe changed since the ticket, or the entry does not fit.
    pub(crate) fn fill(&self, ticket: FillTicket, entry: Entry) -> bool {
        self.misses.fetch_add(1, Ordering::Relaxed);
        let hash = self.changes.hash(entry.key());
        let cost = entry.cost();
        // Check the ticket first, to avoid evicting for nothing.
        if !self.changes.none_since(hash, ticket) || !self.make_room(cost) {
            return false;
        }
        let segment = self.segment(hash);
        let mut queues = segment.lock();
        let fits = self.changes.none_since(hash, ticket) && !segment.has(hash, entry.key());
        if fits {
            self.insert(segment, &mut queues, hash, entry, cost);
        } else {
            self.release(cost);
        }
        fits
    }

    /// Takes a ticket for a subsequent read of `key` from the store.
    pub(crate) fn ticket(&self, key: &[u8]) -> FillTicket {
        self.changes.ticket(self.changes.hash(key))
    }

    /// Returns whether the key is certainly unchanged since the ticket was taken.
    pub(crate) fn is_unchanged(&self, key: &[u8], ticket: FillTicket) -> bool {
        self.changes.none_since(self.changes.hash(key), ticket)
    }

    /// Takes tickets for a subsequent read of any range of the store.
    pub(crate) fn tickets(&self) -> FillTickets {
        self.changes.tickets()
    }

    /// Calls `load` with the ticket for the entry's key.
    pub(crate) fn load_one_of(&self, tickets: &FillTickets, entry: Entry) -> LoadOutcome {
        self.load(tickets.of(self.changes.hash(entry.key())), entry)
    }

    /// Like `fill`, but never evicts and reports why an entry was not inserted.
    pub(crate) fn load(&self, ticket: FillTicket, entry: Entry) -> LoadOutcome {
        let hash = self.changes.hash(entry.key());
        let cost = entry.cost();
        let segment = self.segment(hash);
        let mut queues = segment.lock();
        if segment.has(hash, entry.key()) {
            return LoadOutcome::Present;
        }
        if !self.changes.none_since(hash, ticket) {
            return LoadOutcome::Changed;
        }
        if !self.take_room(cost) {
            self.filters.insert(hash);
            return LoadOutcome::Full;
        }
        self.insert(segment, &mut queues, hash, entry, cost);
        LoadOutcome::Present
    }

    /// Adds a stored key to the filter unless it is in memory.
    pub(crate) fn note_stored(&self, key: &[u8]) {
        let hash = self.changes.hash(key);
        // If the key is evicted after this check, eviction adds it to the filter.
        if !self.segment(hash).has(hash, key) {
            self.filters.insert(hash);
        }
    }

    /// Ends a pass that loaded or noted every key of the store: from now on a key that is neither
    /// in memory nor in the filters is `Absent`.
    pub(crate) fn loaded(&self) {
        self.is_loaded.store(true, Ordering::SeqCst);
    }

    /// Returns whether every stored entry is in memory.
    pub(crate) fn has_all(&self) -> bool {
        self.is_loaded.load(Ordering::SeqCst) && self.filters.bytes() == 0
    }

    /// Returns whether the filter holds enough deleted keys to justify a rebuild from the store.
    pub(crate) fn filter_is_saturated(&self) -> bool {
        self.is_loaded.load(Ordering::SeqCst) && self.filters.is_saturated()
    }

    /// Starts a filter rebuild. The caller then scans the store and passes every key to the guard.
    /// Returns `None` if a rebuild is running or the filter was never used.
    pub(crate) fn rebuild_filter(&self) -> Option<FilterRebuild<'_>> {
        if !self.filters.begin_rebuild() {
            return None;
        }
        // Eviction holds a segment's lock. Once each lock has been free, no eviction that saw only
        // the old filter is still running, and later keys go into both.
        for segment in &self.segments {
            drop(segment.lock());
        }
        Some(FilterRebuild {
            memory: self,
            has_all: false,
        })
    }

    /// Returns the bytes charged for entries, fills in flight and filters.
    pub(crate) fn bytes(&self) -> u64 {
        self.entry_bytes() + self.filters.bytes()
    }

    fn entry_bytes(&self) -> u64 {
        self.bytes.load(Ordering::SeqCst)
    }

    pub(crate) fn entries(&self) -> u64 {
        self.entries.load(Ordering::Relaxed)
    }

    /// Returns the number of entries evicted.
    pub(crate) fn evicted_total(&self) -> u64 {
        self.evicted.load(Ordering::Relaxed)
    }

    /// Returns the number of reads served from memory.
    pub(crate) fn hits_total(&self) -> u64 {
        self.hits.total()
    }

    /// Returns the number of reads that found their entry only in the store.
    pub(crate) fn misses_total(&self) -> u64 {
        self.misses.load(Ordering::Relaxed)
    }

    fn look_up(&self, key: &[u8], counts: bool) -> Lookup {
        // Read this before the table: a load that finishes later does not validate an earlier miss.
        let is_loaded = self.is_loaded.load(Ordering::SeqCst);
        let hash = self.changes.hash(key);
        let segment = self.segment(hash);
        if let Some(entry) = segment.table.get(KeyToken::of(hash), key, counts) {
            if counts {
                self.hits.add(1);
            }
            return Lookup::Found(entry);
        }
        self.missing(hash, is_loaded)
    }

    /// Returns the result for a key that the table does not have.
    fn missing(&self, hash: u64, is_loaded: bool) -> Lookup {
        if is_loaded && !self.filters.may_have(hash) {
            Lookup::Absent
        } else {
            Lookup::Unknown(self.changes.ticket(hash))
        }
    }

    fn put(&self, entry: Entry) {
        let hash = self.changes.hash(entry.key());
        let cost = entry.cost();
        let segment = self.segment(hash);
        let mut queues = segment.lock();
        self.changes.raise(hash);
        // An entry without its value is left for the next reader to fill.
        if cost > self.bytes_max() || !entry.has_value() {
            self.filters.insert(hash);
            self.take_out(segment, &mut queues, hash, entry.key());
        } else {
            self.bytes.fetch_add(cost, Ordering::SeqCst);
            if let Some((before, kind)) = segment.table.replace(KeyToken::of(hash), &entry) {
                queues.resize(kind, before.cost(), cost);
                self.release(before.cost());
                segment.note_bytes(&queues);
            } else {
                self.insert(segment, &mut queues, hash, entry, cost);
            }
        }
        drop(queues);
        // Evict afterwards, because an overwrite may need no space. Apply is serial, so the budget
        // is exceeded by at most one entry.
        while self.entry_bytes() > self.bytes_max() && self.evict_one() {}
    }

    fn remove(&self, key: &[u8]) {
        let hash = self.changes.hash(key);
        let segment = self.segment(hash);
        let mut queues = segment.lock();
        self.changes.raise(hash);
        self.take_out(segment, &mut queues, hash, key);
    }

    /// Inserts an entry whose cost is already reserved.
    fn insert(&self, segment: &Segment, queues: &mut Queues, hash: u64, entry: Entry, cost: u64) {
        let kind = queues.add(KeyToken::of(hash), cost);
        segment.table.insert(entry, kind, self.tokens());
        queues.tidy(&segment.table, self.tokens());
        self.entries.fetch_add(1, Ordering::Relaxed);
        segment.note_bytes(queues);
    }

    /// Removes an entry. Its value is freed when the last reader drops it.
    fn take_out(&self, segment: &Segment, queues: &mut Queues, hash: u64, key: &[u8]) {
        let Some((entry, kind)) = segment.table.remove(KeyToken::of(hash), key) else {
            return;
        };
        let cost = entry.cost();
        queues.subtract(kind, cost);
        self.entries.fetch_sub(1, Ordering::Relaxed);
        self.release(cost);
        segment.note_bytes(queues);
    }

    fn tokens(&self) -> impl Fn(&[u8]) -> KeyToken {
        |key| KeyToken::of(self.changes.hash(key))
    }

    fn make_room(&self, cost: u64) -> bool {
        if cost > self.bytes_max() {
            return false;
        }
        while !self.take_room(cost) {
            if !self.evict_one() {
                return false;
            }
        }
        true
    }

    fn take_room(&self, cost: u64) -> bool {
        let within = |bytes: u64| {
            bytes
                .checked_add(cost)
                .filter(|sum| *sum <= self.bytes_max())
        };
        self.bytes
            .try_update(Ordering::SeqCst, Ordering::SeqCst, within)
            .is_ok()
    }

    fn release(&self, cost: u64) {
        self.bytes.fetch_sub(cost, Ordering::SeqCst);
    }

    /// Evicts one entry; returns false if there was none.
    fn evict_one(&self) -> bool {
        let count = self.segments.len();
        (0..count).any(|_| {
            let hand = self.hand.fetch_add(1, Ordering::Relaxed);
            let (one, other) = (
                &self.segments[hand % count],
                &self.segments[hand.wrapping_add(1) % count],
            );
            let fuller = if one.bytes() >= other.bytes() {
                one
            } else {
                other
            };
            self.evict_from(fuller)
        })
    }

    fn evict_from(&self, segment: &Segment) -> bool {
        let mut queues = segment.lock();
        let Some(entry) = queues.next_victim(&segment.table, self.tokens()) else {
            return false;
        };
        let hash = self.changes.hash(entry.key());
        // Update the filter first, so that no reader takes the evicted key for absent.
        self.filters.insert(hash);
        self.changes.raise(hash);
        self.take_out(segment, &mut queues, hash, entry.key());
        self.evicted.fetch_add(1, Ordering::Relaxed);
        true
    }

    /// Returns a key's segment. The segment count divides the stripe count, so no stripe is split.
    #[inline]
    fn segment(&self, hash: u64) -> &Segment {
        // The count is a power of two.
        &self.segments[stripe(hash) & (self.segments.len() - 1)]
    }
}

impl Segment {
    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.eviction.queues.lock()
    }

    fn bytes(&self) -> u64 {
        self.eviction.bytes.load(Ordering::Relaxed)
    }

    fn has(&self, hash: u64, key: &[u8]) -> bool {
        self.table.get(KeyToken::of(hash), key, false).is_some()
    }

    fn note_bytes(&self, queues: &Queues) {
        self.eviction.bytes.store(queues.bytes(), Ordering::Relaxed);
    }
}

/// A filter rebuild in progress. Dropping it before `finish` discards the new filter.
pub(crate) struct FilterRebuild<'m> {
    memory: &'m Memory,
    has_all: bool,
}

impl FilterRebuild<'_> {
    /// Adds a stored key, even if it is in memory: a reader may have missed it in the table earlier
    /// and be about to check the new filter.
    pub(crate) fn note_stored(&self, key: &[u8]) {
        self.memory
            .filters
            .insert_stored(self.memory.changes.hash(key));
    }

    /// Installs the new filter. Every stored key must have been added.
    pub(crate) fn finish(mut self) {
        self.has_all = true;
    }
}

impl Drop for FilterRebuild<'_> {
    fn drop(&mut self) {
        self.memory.filters.end_rebuild(self.has_all);
    }
}
