//! Last-read times of keys, and how often they are read. The leader uses them for refreshes and
//! eviction, followers report their reads, and every node sends its records to a new leader.
//!
//! The read path locks at most once per key and tick, never blocks, and does not allocate for a
//! known key. Memory is bounded. A read may be dropped under lock contention or when memory is
//! full; the key is then not refreshed until a reader finds it due.

mod rate;
mod table;

use std::{
    cmp::Reverse,
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    ops::Range,
    ptr::from_ref,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use bytes::Bytes;
use foldhash::fast::FixedState;
use holdfast_proto::{Key, timeline::Millis};
use holdfast_raft::{MemoryReader, View};
use parking_lot::Mutex;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

pub use self::rate::{ReadRate, ReadScale};
use self::{
    rate::ReadScore,
    table::{AccessTable, SLOT_BYTES, TableLocation},
};

const STRIPES: usize = 64;
/// The size of a table's slot, with its share of the table's overflow.
const BUCKET_BYTES: usize = SLOT_BYTES + 1;
/// Reads that are closer together are one read, seen by two nodes or at two stages.
const SAME_READ_MS: Millis = 20;
/// Reads that span less time are one burst, such as a retry, which says nothing about later reads.
pub(crate) const BURST_MS: Millis = BURST_SECONDS * 1_000;
/// It must fit into the two bits of a packed span.
const BURST_SECONDS: u64 = 3;
/// Maximum keys of each kind that a stripe holds for the next report.
const REPORTED_MAX: usize = 1024;
/// Size of the lock-free table that deduplicates reads within a tick.
const RECENT: usize = 4096;
/// Bits of a `recent` word that hold the tick and the due flag. The rest come from the key's hash.
const RECENT_LOW_BITS: u64 = 0xffff;
/// Marks an access whose key is in the next report, so that further reads need not look for it there.
const QUEUED: u64 = 1 << 63;
const SPAN_SHIFT: u32 = 61;
/// The latest time that a packed access can hold.
const AT_MAX: Millis = (1 << (SPAN_SHIFT - 16)) - 1;

/// A key's hash. Colliding keys share an access time, which costs at most an extra refresh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(C, packed(2))]
pub struct KeyHash(pub u64);

/// The time of a key's last read, and how often it is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    pub at: Millis,
    /// The moving average of the time between reads; `None` after a single read.
    pub interval: Option<Millis>,
    /// The seconds from the first read to the last, up to [`BURST_SECONDS`].
    span: u64,
    score: ReadScore,
}

#[derive(Clone, Copy)]
#[repr(C, packed(2))]
struct PackedAccess {
    /// The [`QUEUED`] bit, 2 bits of span, 45 of time, and the leading 16 of the interval as a float.
    word: u64,
    score: ReadScore,
}

pub struct AccessTimes {
    tick: AtomicU64,
    /// Each word holds the last key read in that slot, the tick, and whether the key was due.
    recent: Box<[AtomicU64]>,
    stripes: Box<[Mutex<Stripe>]>,
    /// The current table of each stripe, as of the last `take_report`.
    locations: Box<[TableLocation]>,
    hasher: FixedState,
    dropped: AtomicU64,
    /// Whether a key was read or queued since the last `take_activity`.
    is_active: AtomicBool,
    activated: Notify,
}

/// The keys that a follower reports to its leader, with their read times.
#[derive(Debug, Default)]
pub struct ReadReport {
    pub read: Vec<(Key, Millis)>,
    pub due: Vec<(Key, Millis)>,
}

impl ReadReport {
    pub fn is_empty(&self) -> bool {
        self.read.is_empty() && self.due.is_empty()
    }
}

struct Stripe {
    /// Keys per generation.
    generation_max: usize,
    current: AccessTable,
    /// The previous generation, dropped when `current` is full.
    previous: AccessTable,
    read: QueuedReads,
    due: UrgentKeys,
    /// Read keys that would come due before the next full report.
    short_lived: UrgentKeys,
}

/// The keys that were read since the last report. They share a buffer, so that queueing one neither
/// allocates nor hashes. [`QUEUED`] keeps out repeats, unless a key's record was dropped meanwhile.
#[derive(Default)]
struct QueuedReads {
    keys: Vec<u8>,
    reads: Vec<(KeyHash, Millis, Range<usize>)>,
}

/// A bounded set of keys for the next tick's report, with their last read times.
#[derive(Default)]
struct UrgentKeys(HashMap<Key, Millis>);

impl KeyHash {
    pub fn of(key: &[u8]) -> Self {
        Self(xxh3_64(key))
    }

    /// Returns a number below `bound` that depends only on `key` and `seed`.
    pub fn spread(key: &[u8], seed: u64, bound: u64) -> u64 {
        xxhash_rust::xxh3::xxh3_64_with_seed(key, seed) % bound.max(1)
    }

    fn stripe(self) -> usize {
        (self.0 >> 32) as usize % STRIPES
    }
}

impl Access {
    /// Returns a record without a rate.
    pub(crate) fn unread(at: Millis) -> Self {
        Self::from_peer(at, 0)
    }

    /// Decodes another node's record. `rate` is its [`Self::peer_rate`].
    pub fn from_peer(at: Millis, rate: u32) -> Self {
        let interval = f32::from_bits(rate & !0xffff) as Millis;
        Self {
            at,
            interval: (interval > 0).then_some(interval),
            span: if interval > 0 { BURST_SECONDS } else { 0 },
            score: ReadScore(rate as u16),
        }
    }

    /// Encodes the score, and the interval unless it is that of a burst.
    pub fn peer_rate(&self) -> u32 {
        let interval = self.interval.filter(|_| !self.is_burst());
        u32::from(packed_interval(interval)) << 16 | u32::from(self.score.0)
    }

    /// Returns whether all reads of the key were within about [`BURST_MS`].
    pub(crate) fn is_burst(&self) -> bool {
        self.span < BURST_SECONDS
    }

    fn and_read(mut self, at: Millis, scale: ReadScale) -> Self {
        let gap = at.abs_diff(self.at);
        if gap >= SAME_READ_MS {
            let average = |interval: Millis| interval - interval / 4 + gap / 4;
            self.interval = Some(self.interval.map_or(gap, average));
        }
        let seconds = (at / 1_000).saturating_sub(self.at / 1_000);
        self.span = (self.span + seconds).min(BURST_SECONDS);
        self.score = self.score.and_read(self.at, at, scale);
        self.at = self.at.max(at);
        self
    }

    /// Combines two nodes' records. They may include the same reads, so the higher rate counts.
    fn merged(self, other: Self) -> Self {
        let at = self.at.max(other.at);
        let score = |access: Self| access.score.after(at - access.at);
        Self {
            at,
            interval: self.interval.into_iter().chain(other.interval).min(),
            span: self.span.max(other.span),
            score: score(self).higher(score(other)),
        }
    }
}

impl PackedAccess {
    fn new(access: Access, queued: u64) -> Self {
        let at = access.at.min(AT_MAX);
        let interval = u64::from(packed_interval(access.interval));
        Self {
            word: queued | access.span << SPAN_SHIFT | at << 16 | interval,
            score: access.score,
        }
    }
}

impl From<PackedAccess> for Access {
    fn from(PackedAccess { word, score }: PackedAccess) -> Self {
        let rate = (word as u32) << 16 | u32::from(score.0);
        Self {
            span: (word & !QUEUED) >> SPAN_SHIFT,
            ..Self::from_peer((word >> 16) & AT_MAX, rate)
        }
    }
}

impl AccessTimes {
    /// Creates a table whose two generations take at most `bytes_max`.
    pub fn new(bytes_max: usize) -> Self {
        // A hash table has a power of two of buckets, and fills seven eighths of them.
        let buckets = (bytes_max / (2 * STRIPES * BUCKET_BYTES)).max(8);
        // Clients choose the keys, and can compute their hashes, so the tables need a secret.
        let hasher = FixedState::with_seed(RandomState::new().hash_one(()));
        let stripe = || Stripe {
            generation_max: (1 << buckets.ilog2()) / 8 * 7,
            current: AccessTable::new(hasher.clone()),
            previous: AccessTable::new(hasher.clone()),
            read: QueuedReads::default(),
            due: UrgentKeys::default(),
            short_lived: UrgentKeys::default(),
        };
        Self {
            tick: AtomicU64::new(1),
            recent: (0..RECENT).map(|_| AtomicU64::new(0)).collect(),
            stripes: (0..STRIPES).map(|_| Mutex::new(stripe())).collect(),
            locations: (0..STRIPES).map(|_| TableLocation::default()).collect(),
            hasher,
            dropped: AtomicU64::new(0),
            is_active: AtomicBool::new(false),
            activated: Notify::new(),
        }
    }

    /// Returns the memory that the two generations take.
    pub fn bytes(&self) -> usize {
        let bytes = |stripe: &Mutex<Stripe>| {
            let stripe = stripe.lock();
            stripe.current.bytes() + stripe.previous.bytes()
        };
        self.stripes.iter().map(bytes).sum()
    }

    /// Starts a new deduplication interval.
    pub fn tick(&self) {
        self.tick.fetch_add(1, Ordering::Relaxed);
    }

    /// Loads what recording a read of `key` needs into the CPU's cache. Each of these misses would
    /// otherwise wait for the one before.
    #[inline]
    pub fn prefetch(&self, key: KeyHash) {
        let stripe = from_ref(&self.stripes[key.stripe()]).addr();
        let recent = from_ref(&self.recent[key.0 as usize % RECENT]).addr();
        let slot = self.locations[key.stripe()].address_of(key, &self.hasher);
        MemoryReader::prefetch_bytes(recent, 1);
        MemoryReader::prefetch_bytes(stripe, size_of::<Mutex<Stripe>>());
        MemoryReader::prefetch_bytes(slot, 3 * SLOT_BYTES);
    }

    /// Records a read and returns whether the same read was already seen in this tick.
    pub fn is_repeated(&self, key: KeyHash, due: bool) -> bool {
        let tick = self.tick.load(Ordering::Relaxed);
        let word = (key.0 & !RECENT_LOW_BITS) | ((tick << 1 | u64::from(due)) & RECENT_LOW_BITS);
        let place = &self.recent[key.0 as usize % RECENT];
        // Load before storing, so that readers of a hot key do not contend for the cache line.
        if place.load(Ordering::Relaxed) == word {
            return true;
        }
        place.store(word, Ordering::Relaxed);
        self.note_activity();
        false
    }

    /// Returns whether a key was read or queued since the last call. If not, ticks and reports may
    /// pause until `activity` resolves.
    pub fn take_activity(&self) -> bool {
        self.is_active.swap(false, Ordering::AcqRel)
    }

    pub async fn activity(&self) {
        self.activated.notified().await;
    }

    fn note_activity(&self) {
        if !self.is_active.load(Ordering::Relaxed) {
            self.is_active.store(true, Ordering::Release);
            self.activated.notify_one();
        }
    }

    /// Records a local read. Never blocks.
    pub fn try_record(&self, key: KeyHash, at: Millis, scale: ReadScale) {
        match self.stripes[key.stripe()].try_lock() {
            Some(mut stripe) => _ = stripe.record(key, at, scale),
            None => self.drop_one(),
        }
    }

    /// Records a read on another node. May block.
    pub fn record(&self, key: KeyHash, at: Millis, scale: ReadScale) {
        self.stripes[key.stripe()].lock().record(key, at, scale);
    }

    /// Adds another node's record of a key. May block.
    pub fn merge(&self, key: KeyHash, other: Access) {
        let mut stripe = self.stripes[key.stripe()].lock();
        stripe.update(key, other.at, |own| own.merged(other));
    }

    /// Records a local read and queues it for the next report to the leader. Never blocks.
    pub fn try_report(&self, hashed: KeyHash, key: &[u8], due: bool, at: Millis, scale: ReadScale) {
        let is_kept = self.stripes[hashed.stripe()]
            .try_lock()
            .is_some_and(|mut stripe| stripe.report(hashed, key, due, at, scale));
        if !is_kept {
            self.drop_one();
        }
    }

    /// Like [`Self::try_report`] for a key that is not due, but reports it at the next tick.
    pub fn try_report_soon(&self, hashed: KeyHash, key: &[u8], at: Millis, scale: ReadScale) {
        let is_kept = self.stripes[hashed.stripe()]
            .try_lock()
            .is_some_and(|mut stripe| {
                stripe.record(hashed, at, scale);
                stripe.short_lived.insert_copy(key, at)
            });
        if !is_kept {
            self.drop_one();
        }
    }

    /// Counts a read that could not be recorded.
    pub fn drop_one(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }

    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Queues a due key for the next report, waiting for the lock: an invalidated key must be
    /// refreshed even if nobody reads it.
    pub fn report_due(&self, key: &[u8], at: Millis) {
        let hashed = KeyHash::of(key);
        let is_kept =
            self.stripes[hashed.stripe()]
                .lock()
                .report(hashed, key, true, at, ReadScale::UNKNOWN);
        self.note_activity();
        if !is_kept {
            self.drop_one();
        }
    }

    /// Requeues an undelivered report, as far as capacity allows.
    pub fn put_back(&self, report: ReadReport) {
        self.note_activity();
        for (key, at) in report.due {
            let mut stripe = self.stripes[KeyHash::of(&key).stripe()].lock();
            stripe.due.insert_if_room(key, at);
        }
        for (key, at) in report.read {
            let hashed = KeyHash::of(&key);
            let mut stripe = self.stripes[hashed.stripe()].lock();
            stripe.queue_read(hashed, &key, at);
        }
    }

    /// Returns the key's last known read time.
    pub fn read_at(&self, key: &[u8]) -> Option<Millis> {
        self.access(KeyHash::of(key)).map(|access| access.at)
    }

    /// Returns whether the key was read since this value was fetched.
    pub fn was_read_since(&self, key: &Key, view: &View) -> bool {
        // Count a read in the same millisecond as the fetch: missing it would cause a stale
        // response, while an extra refresh is cheap.
        self.read_at(key)
            .is_some_and(|read_at| read_at >= view.timeline().fetched_at)
    }

    /// Returns the read rate of a key that has this entry.
    pub fn rate(&self, key: &Key, view: &View, now: Millis) -> ReadRate {
        let access = self.access(KeyHash::of(key));
        access.map_or_else(ReadRate::default, |it| it.rate(ReadScale::of(view), now))
    }

    pub fn access(&self, key: KeyHash) -> Option<Access> {
        self.stripes[key.stripe()].lock().access(key)
    }

    /// Returns all records, one stripe at a time so that no lock is held for long.
    pub fn all(&self) -> impl Iterator<Item = Vec<(KeyHash, Access)>> {
        self.stripes.iter().map(|stripe| {
            let stripe = stripe.lock();
            let older = stripe
                .previous
                .iter()
                .filter(|(key, _)| stripe.current.get(*key).is_none());
            let all = stripe.current.iter().chain(older);
            all.map(|(key, read)| (key, read.into())).collect()
        })
    }

    /// Drains the due and short-lived keys and, if `all` is set, the other read keys too.
    pub fn take_report(&self, all: bool) -> ReadReport {
        let mut report = ReadReport::default();
        for (stripe, location) in self.stripes.iter().zip(&self.locations) {
            let mut stripe = stripe.lock();
            stripe.current.publish(location);
            report.due.extend(stripe.due.0.drain());
            report.read.extend(stripe.short_lived.0.drain());
            if all {
                stripe.take_reads(&mut report.read);
            }
        }
        report
    }
}

impl Stripe {
    fn access(&self, key: KeyHash) -> Option<Access> {
        let known = self.current.get(key);
        Some(known.or_else(|| self.previous.get(key))?.into())
    }

    /// Records a read, and returns whether the key is known to be in the next report.
    fn record(&mut self, key: KeyHash, at: Millis, scale: ReadScale) -> bool {
        self.update(key, at, |access| access.and_read(at, scale))
    }

    /// Changes a key's record, which begins at `at` if it is new. Returns the same as `record`.
    #[inline]
    fn update(&mut self, key: KeyHash, at: Millis, change: impl FnOnce(Access) -> Access) -> bool {
        if let Some(known) = self.current.get_mut(key) {
            let queued = known.word & QUEUED;
            *known = PackedAccess::new(change((*known).into()), queued);
            return queued != 0;
        }
        let known = self.previous.get(key);
        let access = change(known.map_or_else(|| Access::unread(at), Access::from));
        if self.current.len() >= self.generation_max {
            self.previous = self.current.take();
        }
        let queued = known.map_or(0, |known| known.word & QUEUED);
        self.current.insert(key, PackedAccess::new(access, queued));
        queued != 0
    }

    /// Returns false if the key does not fit in the next report.
    fn report(
        &mut self,
        hashed: KeyHash,
        key: &[u8],
        due: bool,
        at: Millis,
        scale: ReadScale,
    ) -> bool {
        let is_queued = self.record(hashed, at, scale);
        if due {
            return self.due.insert_copy(key, at);
        }
        is_queued || self.queue_read(hashed, key, at)
    }

    /// Returns false if the key does not fit in the next report.
    fn queue_read(&mut self, hashed: KeyHash, key: &[u8], at: Millis) -> bool {
        let has_room = self.read.reads.len() < REPORTED_MAX;
        match self.record_mut(hashed) {
            Some(known) if known.word & QUEUED != 0 => return true,
            _ if !has_room => return false,
            Some(known) => known.word |= QUEUED,
            None => {}
        }
        let QueuedReads { keys, reads } = &mut self.read;
        reads.push((hashed, at, keys.len()..keys.len() + key.len()));
        keys.extend_from_slice(key);
        true
    }

    /// Moves the queued reads to `report`, each with its key's last read time.
    fn take_reads(&mut self, report: &mut Vec<(Key, Millis)>) {
        let QueuedReads { keys, mut reads } = std::mem::take(&mut self.read);
        reads.sort_unstable_by_key(|&(KeyHash(hash), at, _)| (hash, Reverse(at)));
        reads.dedup_by_key(|read| read.0);
        let keys = Bytes::from(keys);
        for (hashed, queued_at, range) in reads {
            let at = self.record_mut(hashed).map_or(0, |known| {
                known.word &= !QUEUED;
                Access::from(*known).at
            });
            let key = Key::new(keys.slice(range)).ok();
            report.extend(key.map(|key| (key, at.max(queued_at))));
        }
    }

    fn record_mut(&mut self, key: KeyHash) -> Option<&mut PackedAccess> {
        let known = self.current.get_mut(key);
        known.or_else(|| self.previous.get_mut(key))
    }
}

impl UrgentKeys {
    /// Like [`Self::insert_if_room`], and copies the key only if it is new.
    fn insert_copy(&mut self, key: &[u8], at: Millis) -> bool {
        if let Some(known) = self.0.get_mut(key) {
            *known = at.max(*known);
            return true;
        }
        self.0.len() < REPORTED_MAX && own_key(key).is_some_and(|key| self.insert_if_room(key, at))
    }

    fn insert_if_room(&mut self, key: Key, at: Millis) -> bool {
        let has_room = self.0.len() < REPORTED_MAX;
        if has_room {
            let known = self.0.entry(key).or_insert(at);
            *known = at.max(*known);
        }
        has_room
    }
}

/// Returns the leading 16 bits of an interval as a float.
fn packed_interval(interval: Option<Millis>) -> u16 {
    ((interval.unwrap_or(0) as f32).to_bits() >> 16) as u16
}

/// Copies a key. A request's key may be a slice of the whole message, which must not be kept alive.
pub fn own_key(key: &[u8]) -> Option<Key> {
    Key::new(Bytes::copy_from_slice(key)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = 2 << 20;
    const SCALE: ReadScale = ReadScale::Lifetime(8_000);

    fn hashed(n: usize) -> KeyHash {
        KeyHash::of(&n.to_be_bytes())
    }

    #[test]
    fn reads_deduplicate_per_tick_and_due_flag() {
        let times = AccessTimes::new(BYTES_MAX);
        assert!(!times.is_repeated(hashed(1), false));
        assert!(times.is_repeated(hashed(1), false));
        assert!(!times.is_repeated(hashed(1), true));
        assert!(times.is_repeated(hashed(1), true));
        times.tick();
        assert!(!times.is_repeated(hashed(1), true));
    }

    #[test]
    fn latest_read_wins_in_any_order() {
        let times = AccessTimes::new(BYTES_MAX);
        assert_eq!(times.read_at(&1usize.to_be_bytes()), None);
        times.try_record(hashed(1), 2_000, SCALE);
        times.record(hashed(1), 1_000, SCALE);
        assert_eq!(times.read_at(&1usize.to_be_bytes()), Some(2_000));
        times.try_report(hashed(2), &2usize.to_be_bytes(), false, 3_000, SCALE);
        let mut all: Vec<_> = times.all().flatten().map(|(_, it)| it.at).collect();
        all.sort_unstable();
        assert_eq!(all, [2_000, 3_000]);
    }

    #[test]
    fn interval_follows_separate_reads_only() {
        let times = AccessTimes::new(BYTES_MAX);
        let after = |at: Millis| {
            times.record(hashed(1), 1_800_000_000_000 + at, SCALE);
            times.access(hashed(1)).unwrap().interval
        };
        assert_eq!([0, 5].map(after), [None, None]);
        assert_eq!(
            [1_029, 1_029, 6_149].map(after),
            [1_024, 1_024, 2_048].map(Some)
        );
    }

    #[test]
    fn burst_is_no_habit_here_or_on_the_next_leader() {
        for (gap, reads, is_burst) in [
            (100, 2, true),
            (1_000, 2, true),
            (500, 4, true),
            (50, 40, true),
            (50, 61, false),
            (3_000, 2, false),
        ] {
            for start in [1_800_000_000_000, 1_800_000_000_990] {
                let times = AccessTimes::new(BYTES_MAX);
                (0..reads).for_each(|n| times.record(hashed(1), start + n * gap, SCALE));
                let own = times.access(hashed(1)).unwrap();
                let sent = Access::from_peer(own.at, own.peer_rate());
                assert_eq!(own.at, start + (reads - 1) * gap);
                assert_eq!([own.is_burst(), sent.is_burst()], [is_burst; 2], "{own:?}");
            }
        }
    }

    #[test]
    fn rate_survives_repeated_handovers() {
        let [old, new] = [BYTES_MAX; 2].map(AccessTimes::new);
        (1..40).for_each(|second| old.record(hashed(1), second * 1_000, SCALE));
        new.record(hashed(1), 30_000, SCALE);
        let sent = old.access(hashed(1)).unwrap();
        for _ in 0..3 {
            new.merge(hashed(1), Access::from_peer(sent.at, sent.peer_rate()));
            assert_eq!(new.access(hashed(1)), Some(sent));
        }
        assert!(sent.rate(SCALE, 40_000).expects_read());
    }

    #[test]
    fn invalidated_key_is_reported_despite_recent_read() {
        let times = AccessTimes::new(BYTES_MAX);
        let key = 1usize.to_be_bytes();
        assert!(!times.is_repeated(hashed(1), true));
        times.try_report(hashed(1), &key, true, 1, SCALE);
        assert_eq!(times.take_report(false).due.len(), 1);
        assert!(times.is_repeated(hashed(1), true));
        times.report_due(&key, 2);
        assert_eq!(times.take_report(false).due.len(), 1);
    }

    #[test]
    fn short_lived_key_is_reported_at_the_next_tick() {
        let times = AccessTimes::new(BYTES_MAX);
        let key = 1usize.to_be_bytes();
        times.try_report_soon(hashed(1), &key, 7, SCALE);
        assert_eq!(times.take_report(false).read, [(own_key(&key).unwrap(), 7)]);
        assert!(times.take_report(true).is_empty());
    }

    #[test]
    fn each_report_has_a_keys_last_read() {
        // Other keys push this one into the older generation, and then out of the table.
        for others in [0, BYTES_MAX / 32, BYTES_MAX / 4] {
            let (times, key) = (AccessTimes::new(BYTES_MAX), usize::MAX.to_be_bytes());
            let read = |at| times.try_report(hashed(usize::MAX), &key, false, at, SCALE);
            for start in [1_000, 2_000] {
                read(start);
                (0..others)
                    .for_each(|n| times.record(hashed(start as usize * others + n), 1, SCALE));
                read(start + 100);
                read(start + 200);
                let expected = (own_key(&key).unwrap(), start + 200);
                assert_eq!(times.take_report(true).read, [expected], "{others}");
                assert!(times.take_report(true).is_empty());
            }
        }
    }

    #[test]
    fn undelivered_reads_take_one_place_each() {
        let times = AccessTimes::new(BYTES_MAX);
        let read = |n: usize, at| times.try_report(hashed(n), &n.to_be_bytes(), false, at, SCALE);
        (0..500).for_each(|n| read(n, 1_000));
        times.put_back(times.take_report(true));
        (0..250).for_each(|n| read(n, 2_000));
        let queued = times.stripes.iter().map(|it| it.lock().read.reads.len());
        assert_eq!(queued.sum::<usize>(), 500);
        let reported: HashMap<_, _> = times.take_report(true).read.into_iter().collect();
        for n in 0..500_usize {
            let key = own_key(&n.to_be_bytes()).unwrap();
            assert_eq!(reported[&key], if n < 250 { 2_000 } else { 1_000 });
        }
    }

    #[test]
    fn access_times_are_bounded_and_keep_newest() {
        let times = AccessTimes::new(BYTES_MAX);
        let many = BYTES_MAX / 4;
        (0..many).for_each(|n| times.record(hashed(n), 1, SCALE));
        assert!((BYTES_MAX / 4..=BYTES_MAX).contains(&times.bytes()));
        assert!((many - 1000..many).all(|n| times.read_at(&n.to_be_bytes()).is_some()));
        assert!(times.read_at(&0usize.to_be_bytes()).is_none());
    }

    #[test]
    fn reports_are_bounded_deduplicated_and_due_ones_come_sooner() {
        let times = AccessTimes::new(BYTES_MAX);
        for n in 0..3 * STRIPES * REPORTED_MAX {
            let key = n.to_be_bytes();
            times.try_report(KeyHash::of(&key), &key, false, 1, SCALE);
            times.try_report(KeyHash::of(&key), &key, n % 2 == 0, 1, SCALE);
        }
        assert!(times.dropped() > 0);
        let soon = times.take_report(false);
        assert!(
            soon.read.is_empty()
                && !soon.due.is_empty()
                && soon.due.len() <= STRIPES * REPORTED_MAX
        );
        let all = times.take_report(true);
        assert!(all.due.is_empty() && all.read.len() <= STRIPES * REPORTED_MAX);
        let unique: HashMap<_, _> = all.read.iter().cloned().collect();
        assert_eq!(unique.len(), all.read.len());
        assert!(times.take_report(true).read.is_empty());
        times.put_back(ReadReport {
            read: all.read.clone(),
            due: soon.due,
        });
        times.put_back(ReadReport {
            read: all.read,
            due: Vec::new(),
        });
        let again = times.take_report(true);
        assert_eq!(
            (again.read.len(), again.due.is_empty()),
            (unique.len(), false)
        );
    }
}
