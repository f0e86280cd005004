//! The hash table of one segment: open addressing, read without the segment's lock.
//!
//! ```text
//! marks    ·  A   †   B   C  ·      two bytes per slot: fingerprint, queue and read count
//! entries  ·  ●   ·   ●   ●  ·
//!             └ a probe goes from the key's home slot to the first free slot (·)
//! ```
//! Writers hold the segment's lock. An entry is stored before its mark and never moves; a full
//! table is replaced as a whole. A reader therefore finds the key's latest entry, or one that was
//! the latest when the lookup began.

use std::{
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicU16, AtomicUsize, Ordering},
    },
};

use arc_swap::ArcSwap;
use smallvec::SmallVec;

use super::{
    entry::{Entry, key_of},
    slots::Slots,
};

/// The cap on read counts. An entry that is no longer hot leaves the main queue after this many
/// rounds.
pub(super) const FREQUENCY_MAX: u16 = 3;

const FREE: u16 = 0;
const DELETED: u16 = 1;
const IN_MAIN: u16 = 1 << 2;
const FINGERPRINT_SHIFT: u32 = 3;
/// A prime, so that every bit of the token affects the fingerprint.
const FINGERPRINTS: u32 = 8_191;
const SLOTS_MIN: usize = 8;
/// Keeps a small table from shrinking and growing in turn.
const SPARE_SLOTS: usize = 64;
/// A table with fewer entries grows in larger steps, which takes at most 12 KiB more.
const FAST_GROWTH_ENTRIES: usize = 1_024;

/// The part of a key's hash that identifies it in the table and the queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyToken(NonZeroU32);

impl KeyToken {
    /// Takes the upper half of the hash. The lower half picks the segment.
    pub(super) fn of(hash: u64) -> Self {
        Self(NonZeroU32::MIN | (hash >> 32) as u32)
    }

    fn fingerprint(self) -> u16 {
        1 + (self.0.get() % FINGERPRINTS) as u16
    }

    /// Maps the token uniformly to `0..count`.
    pub(super) fn among(self, count: usize) -> usize {
        ((u64::from(self.0.get()) * count as u64) >> 32) as usize
    }
}

/// The eviction queue that an entry is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueueKind {
    Small,
    Main,
}

/// The contents of an occupied slot.
#[derive(Clone)]
pub(super) struct OccupiedSlot {
    pub(super) entry: Entry,
    place: usize,
    mark: u16,
}

impl OccupiedSlot {
    pub(super) fn kind(&self) -> QueueKind {
        match self.mark & IN_MAIN {
            0 => QueueKind::Small,
            _ => QueueKind::Main,
        }
    }

    pub(super) fn frequency(&self) -> u16 {
        self.mark & FREQUENCY_MAX
    }

    /// Returns the slot's index, which is unique to the entry.
    pub(super) fn place(&self) -> usize {
        self.place
    }
}

fn mark(token: KeyToken, kind: QueueKind, frequency: u16) -> u16 {
    let kind = match kind {
        QueueKind::Small => 0,
        QueueKind::Main => IN_MAIN,
    };
    token.fingerprint() << FINGERPRINT_SHIFT | kind | frequency
}

#[derive(Default)]
pub(super) struct Table {
    places: ArcSwap<TableSlots>,
}

#[derive(Default)]
struct TableSlots {
    marks: Box<[AtomicU16]>,
    entries: Slots,
    /// The numbers of occupied slots and of deleted slots that probes must skip. Written under the
    /// segment's lock.
    used: AtomicUsize,
    deleted: AtomicUsize,
}

impl Table {
    /// Looks up a key. If `counts`, records a read for eviction.
    pub(super) fn get(&self, token: KeyToken, key: &[u8], counts: bool) -> Option<Entry> {
        let places = self.places.load();
        let found = places.find(token, key)?;
        if counts && found.frequency() < FREQUENCY_MAX {
            // Write only below the cap, so that a hot key's cache line stays shared. A lost
            // increment is harmless.
            let (mark, relaxed) = (found.mark, Ordering::Relaxed);
            let _ = places.marks[found.place].compare_exchange(mark, mark + 1, relaxed, relaxed);
        }
        Some(found.entry)
    }

    /// Looks up a key without recording a read.
    #[inline]
    pub(super) fn find(&self, token: KeyToken, key: &[u8]) -> Option<OccupiedSlot> {
        self.places.load().find(token, key)
    }

    /// Returns the addresses of the first mark and slot that a lookup will probe.
    #[inline]
    pub(super) fn home_addresses(&self, token: KeyToken) -> [usize; 2] {
        let places = self.places.load();
        let home = token.among(places.marks.len());
        [
            places.marks.as_ptr().wrapping_add(home).addr(),
            places.entries.slot_address(home),
        ]
    }

    /// Returns the address of the first entry that a lookup will compare.
    #[inline]
    pub(super) fn entry_address(&self, token: KeyToken) -> Option<usize> {
        let places = self.places.load();
        let (place, _) = places.matching(token).next()?;
        places.entries.entry_address(place)
    }

    pub(super) fn len(&self) -> usize {
        self.places.load().used.load(Ordering::Relaxed)
    }
}

/// These methods need the segment's lock. `token_of` computes the token of any key.
impl Table {
    /// Inserts an entry whose key is not in the table.
    pub(super) fn insert(
        &self,
        entry: Entry,
        kind: QueueKind,
        token_of: impl Fn(&[u8]) -> KeyToken,
    ) {
        let token = token_of(entry.key());
        let places = self.places.load();
        if places.has_room() {
            return places.insert(token, entry, kind);
        }
        let larger = places.rebuilt(places.grown_len(), token_of);
        larger.insert(token, entry, kind);
        self.places.store(Arc::new(larger));
    }

    /// Rebuilds a table that is mostly empty, and returns whether it did. Entries are charged for
    /// their own slots only.
    pub(super) fn shrink(&self, token_of: impl Fn(&[u8]) -> KeyToken) -> bool {
        let places = self.places.load();
        let is_sparse = places.marks.len() > 3 * places.used.load(Ordering::Relaxed) + SPARE_SLOTS;
        if is_sparse {
            let smaller = places.rebuilt(places.usual_len(), token_of);
            self.places.store(Arc::new(smaller));
        }
        is_sparse
    }

    /// Replaces the entry with the same key, and returns the old entry and its queue.
    pub(super) fn replace(&self, token: KeyToken, entry: &Entry) -> Option<(Entry, QueueKind)> {
        let places = self.places.load();
        let found = places.find(token, entry.key())?;
        places.entries.set(found.place, Some(entry.0.clone()));
        let kind = found.kind();
        Some((found.entry, kind))
    }

    /// Removes an entry, which is freed when the last reader drops it.
    pub(super) fn remove(&self, token: KeyToken, key: &[u8]) -> Option<(Entry, QueueKind)> {
        let places = self.places.load();
        let found = places.find(token, key)?;
        places.remove(found.place);
        let kind = found.kind();
        Some((found.entry, kind))
    }

    /// Returns the entries in a queue with this token. There is more than one only on a collision.
    pub(super) fn of_token(
        &self,
        token: KeyToken,
        kind: QueueKind,
        token_of: impl Fn(&[u8]) -> KeyToken,
    ) -> impl Iterator<Item = OccupiedSlot> {
        let found: SmallVec<OccupiedSlot, 1> = self
            .places
            .load()
            .probe(token)
            .filter(|found| found.kind() == kind && token_of(found.entry.key()) == token)
            .collect();
        found.into_iter()
    }

    /// Sets an entry's queue and read count.
    pub(super) fn move_to(
        &self,
        found: &OccupiedSlot,
        token: KeyToken,
        kind: QueueKind,
        frequency: u16,
    ) {
        let mark = mark(token, kind, frequency);
        self.places.load().marks[found.place].store(mark, Ordering::Release);
    }
}

impl TableSlots {
    /// Returns whether one more entry keeps the load factor at or below 4/5.
    fn has_room(&self) -> bool {
        let taken = self.used.load(Ordering::Relaxed) + self.deleted.load(Ordering::Relaxed);
        (taken + 1) * 5 <= self.marks.len() * 4
    }

    /// Returns the slots on the token's probe sequence that match its fingerprint, with their marks.
    #[inline]
    fn matching(&self, token: KeyToken) -> impl Iterator<Item = (usize, u16)> {
        let fingerprint = token.fingerprint();
        probed(token, self.marks.len())
            .map(|place| (place, self.marks[place].load(Ordering::Acquire)))
            .take_while(|(_, mark)| *mark != FREE)
            .filter(move |(_, mark)| mark >> FINGERPRINT_SHIFT == fingerprint)
    }

    /// Returns the entries of the matching slots.
    #[inline]
    fn probe(&self, token: KeyToken) -> impl Iterator<Item = OccupiedSlot> {
        self.matching(token).filter_map(|(place, mark)| {
            let entry = Entry(self.entries.get(place)?);
            Some(OccupiedSlot { entry, place, mark })
        })
    }

    #[inline]
    fn find(&self, token: KeyToken, key: &[u8]) -> Option<OccupiedSlot> {
        self.probe(token).find(|found| found.entry.key() == key)
    }

    fn insert(&self, token: KeyToken, entry: Entry, kind: QueueKind) {
        let is_taken = |place: &usize| self.marks[*place].load(Ordering::Relaxed) > DELETED;
        let place = probed(token, self.marks.len()).find(|place| !is_taken(place));
        let place = place.expect("a fifth of all places is free");
        if self.marks[place].load(Ordering::Relaxed) == DELETED {
            self.deleted.fetch_sub(1, Ordering::Relaxed);
        }
        self.used.fetch_add(1, Ordering::Relaxed);
        self.entries.set(place, Some(entry.0));
        self.marks[place].store(mark(token, kind, 0), Ordering::Release);
    }

    fn remove(&self, place: usize) {
        self.entries.set(place, None);
        self.used.fetch_sub(1, Ordering::Relaxed);
        self.deleted.fetch_add(1, Ordering::Relaxed);
        self.marks[place].store(DELETED, Ordering::Release);
        // Deleted slots at the end of a probe sequence can be freed.
        let len = self.marks.len();
        let mut next = (place + 1) % len;
        while self.marks[next].load(Ordering::Relaxed) == FREE {
            next = (next + len - 1) % len;
            if self.marks[next].load(Ordering::Relaxed) != DELETED {
                return;
            }
            self.marks[next].store(FREE, Ordering::Release);
            self.deleted.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns nearly twice as many slots as there are entries. The number is randomized so that
    /// segments are not all rebuilt at once.
    fn usual_len(&self) -> usize {
        let used = self.used.load(Ordering::Relaxed);
        used + rand::random_range(used * 2 / 3..=used)
    }

    /// Returns the size of a full table's replacement. A rebuild has a cache miss for every entry, so a
    /// small table that only gains keys nearly triples.
    fn grown_len(&self) -> usize {
        let used = self.used.load(Ordering::Relaxed);
        if used < FAST_GROWTH_ENTRIES && self.deleted.load(Ordering::Relaxed) == 0 {
            self.usual_len() + used
        } else {
            self.usual_len()
        }
    }

    /// Copies the entries into a table with at least `len` slots.
    fn rebuilt(&self, len: usize, token_of: impl Fn(&[u8]) -> KeyToken) -> Self {
        let (len, used) = (len.max(SLOTS_MIN), self.used.load(Ordering::Relaxed));
        let (mut marks, entries) = (vec![FREE; len], Slots::new(len));
        for place in 0..self.marks.len() {
            let Some(packed) = self.entries.get(place) else {
                continue;
            };
            let token = token_of(key_of(&packed));
            let free = probed(token, len).find(|&place| marks[place] == FREE);
            let free = free.expect("it is longer than what is in it");
            marks[free] = self.marks[place].load(Ordering::Relaxed);
            entries.set(free, Some(packed));
        }
        Self {
            marks: marks.into_iter().map(AtomicU16::new).collect(),
            entries,
            used: AtomicUsize::new(used),
            deleted: AtomicUsize::new(0),
        }
    }
}

/// Returns all slot indexes in probe order.
#[inline]
fn probed(token: KeyToken, len: usize) -> impl Iterator<Item = usize> {
    let start = token.among(len);
    (start..start + len).map(move |place| place.checked_sub(len).unwrap_or(place))
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeMap,
        hash::{BuildHasher as _, RandomState},
    };

    use holdfast_proto::peer::EntryRecord;
    use proptest::prelude::*;

    use super::*;

    fn entry(key: u8, version: u64) -> Entry {
        let record = EntryRecord {
            version,
            ..Default::default()
        };
        Entry::new(&[key], &record, b"")
    }

    proptest! {
        #[test]
        #[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
        fn table_matches_a_map_model(steps in proptest::collection::vec((any::<u8>(), 0..3u8), 0..2_000), is_poor: bool) {
            let hasher = RandomState::new();
            // Of a poor hash many keys have the same, and nearly all places are passed by a probe.
            let token_of = |key: &[u8]| if is_poor { KeyToken::of(u64::from(key[0] % 3) << 33) } else { KeyToken::of(hasher.hash_one(key)) };
            let (table, mut map) = (Table::default(), BTreeMap::new());
            for (version, (key, step)) in (1..).zip(steps) {
                let token = token_of(&[key]);
                let before = map.get(&key).copied();
                let version_of = |entry: Option<(Entry, QueueKind)>| entry.map(|(entry, _)| entry.head().version);
                if step == 0 {
                    prop_assert_eq!(version_of(table.remove(token, &[key])), before);
                    map.remove(&key);
                } else {
                    let entry = entry(key, version);
                    prop_assert_eq!(version_of(table.replace(token, &entry)), before);
                    if before.is_none() {
                        table.insert(entry, QueueKind::Small, token_of);
                    }
                    map.insert(key, version);
                }
                prop_assert_eq!(table.len(), map.len());
            }
            for key in 0..=u8::MAX {
                let found = table.get(token_of(&[key]), &[key], true);
                prop_assert_eq!(found.map(|entry| entry.head().version), map.get(&key).copied());
            }
            let places = table.places.load();
            let taken = |mark: &&AtomicU16| mark.load(Ordering::Relaxed) != FREE;
            let counted = places.used.load(Ordering::Relaxed) + places.deleted.load(Ordering::Relaxed);
            prop_assert_eq!(places.marks.iter().filter(taken).count(), counted);
        }
    }

    #[test]
    fn growing_table_is_rarely_rebuilt_and_never_sparse() {
        let (table, hasher) = (Table::default(), RandomState::new());
        let token_of = |key: &[u8]| KeyToken::of(hasher.hash_one(key));
        let mut sizes = Vec::new();
        for key in 0..=u8::MAX {
            table.insert(entry(key, 1), QueueKind::Small, token_of);
            assert!(!table.shrink(token_of));
            sizes.push(table.places.load().marks.len());
        }
        sizes.dedup();
        assert!(sizes.len() <= 7, "{sizes:?}");
    }

    #[test]
    fn read_frequency_saturates_and_ignores_peeks() {
        let (table, token) = (Table::default(), KeyToken::of(7 << 32));
        table.insert(entry(1, 1), QueueKind::Small, |_| token);
        let frequency = || {
            table
                .of_token(token, QueueKind::Small, |_| token)
                .next()
                .unwrap()
                .frequency()
        };
        table.get(token, &[1], false);
        assert_eq!(frequency(), 0);
        for read in 1..10 {
            table.get(token, &[1], true);
            assert_eq!(frequency(), FREQUENCY_MAX.min(read));
        }
        table.replace(token, &entry(1, 2));
        assert_eq!(
            frequency(),
            FREQUENCY_MAX,
            "overwriting a key keeps its standing"
        );
    }
}
