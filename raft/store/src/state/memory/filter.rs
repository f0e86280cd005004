//! A Bloom filter of the keys that may be in the store but not in memory, so that most lookups of
//! absent keys need no disk read.
//!
//! It is a split-block filter (Putze, Sanders, Singler 2007; the blocks of Parquet): a key sets one
//! bit in each of a block's eight words, so a lookup touches one cache line. Ten bits per key give
//! about 1% false positives.
//!
//! There are no false negatives. Bits are never cleared, so deleted keys saturate the filter. A
//! replacement is then built from the store while both filters receive new keys (`Filters`).

use std::sync::{
    Arc,
    atomic::{AtomicU32, AtomicU64, Ordering},
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

/// Parquet's salts: odd multipliers that each spread the bits of a hash differently.
const SALTS: [u32; 8] = [
    0x47b6_137b,
    0x4497_4d91,
    0x8824_ad5b,
    0xa2b7_289d,
    0x7054_95c7,
    0x2df1_424b,
    0x9efc_4947,
    0x5c6b_fb31,
];
const BLOCK_BYTES: u64 = size_of::<Block>() as u64;
/// The share of set bits above which a filter is saturated: 1 false positive in 60 lookups.
const SATURATED_PERCENT: u64 = 60;

#[derive(Default)]
#[repr(align(32))]
struct Block([AtomicU32; 8]);

/// One Bloom filter. The default has no blocks and contains no key.
#[derive(Default)]
struct Filter {
    blocks: Box<[Block]>,
    /// The number of set bits.
    ones: AtomicU64,
}

impl Filter {
    fn of_bytes(bytes: u64) -> Self {
        let blocks = (bytes / BLOCK_BYTES).max(1);
        Self {
            blocks: (0..blocks).map(|_| Block::default()).collect(),
            ones: AtomicU64::new(0),
        }
    }

    fn bytes(&self) -> u64 {
        self.blocks.len() as u64 * BLOCK_BYTES
    }

    fn bits(&self) -> u64 {
        self.bytes() * 8
    }

    /// Inserts a key. A thread that sees the caller's later writes also sees the key.
    fn insert(&self, hash: u64) {
        let block = &self.blocks[self.block(hash)];
        for (word, bit) in block.0.iter().zip(bits(hash)) {
            // Write only if the bit is clear, so that the cache line stays shared with readers.
            if word.load(Ordering::Acquire) & bit == 0
                && word.fetch_or(bit, Ordering::AcqRel) & bit == 0
            {
                self.ones.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    fn may_have(&self, hash: u64) -> bool {
        if self.blocks.is_empty() {
            return false;
        }
        let block = &self.blocks[self.block(hash)];
        let mut words = block.0.iter().zip(bits(hash));
        words.all(|(word, bit)| word.load(Ordering::Acquire) & bit != 0)
    }

    /// Picks the block by the upper half of the hash. The lower half picks the bits.
    fn block(&self, hash: u64) -> usize {
        (((hash >> 32) * self.blocks.len() as u64) >> 32) as usize
    }
}

fn bits(hash: u64) -> [u32; 8] {
    SALTS.map(|salt| 1 << ((hash as u32).wrapping_mul(salt) >> 27))
}

/// The current filter and, during a rebuild, its replacement.
pub(super) struct Filters {
    /// The size of one filter; there are two during a rebuild.
    bytes: u64,
    now: ArcSwap<FilterPair>,
    /// Held while `now` is replaced.
    changing: Mutex<LastRebuild>,
}

#[derive(Default)]
struct FilterPair {
    current: Arc<Filter>,
    next: Option<Arc<Filter>>,
}

#[derive(Default)]
struct LastRebuild {
    /// The number of set bits when the last rebuild ended.
    ones: u64,
}

impl Filters {
    /// Sets the size of each filter. Nothing is allocated until the first insert.
    pub(super) fn new(bytes: u64) -> Self {
        Self {
            bytes,
            now: ArcSwap::default(),
            changing: Mutex::default(),
        }
    }

    /// Returns the bytes currently allocated.
    pub(super) fn bytes(&self) -> u64 {
        let now = self.now.load();
        now.current.bytes() + now.next.as_ref().map_or(0, |next| next.bytes())
    }

    pub(super) fn insert(&self, hash: u64) {
        let mut now = self.now.load();
        if now.current.blocks.is_empty() {
            self.begin();
            now = self.now.load();
        }
        now.current.insert(hash);
        if let Some(next) = &now.next {
            next.insert(hash);
        }
    }

    /// Returns whether the store may have the key. Call this after checking the table.
    pub(super) fn may_have(&self, hash: u64) -> bool {
        self.now.load().current.may_have(hash)
    }

    /// Returns whether a rebuild is worth a scan of the store. After a rebuild, half of the bits
    /// that it left clear must be set first.
    pub(super) fn is_saturated(&self) -> bool {
        let now = self.now.load();
        let (ones, bits) = (now.current.ones.load(Ordering::Relaxed), now.current.bits());
        // Take the lock only if the filter is full enough.
        now.next.is_none() && ones * 100 > bits * SATURATED_PERCENT && {
            let left_by_rebuild = self.changing.lock().ones;
            ones > left_by_rebuild + (bits - left_by_rebuild) / 2
        }
    }

    /// Starts inserting into both filters. Before scanning the store, the caller must wait for
    /// inserts that saw only the old one. Returns false if a rebuild is running or there is no
    /// filter to replace.
    pub(super) fn begin_rebuild(&self) -> bool {
        let _changing = self.changing.lock();
        let now = self.now.load_full();
        if now.next.is_some() || now.current.blocks.is_empty() {
            return false;
        }
        self.now.store(Arc::new(FilterPair {
            current: now.current.clone(),
            next: Some(Arc::new(Filter::of_bytes(self.bytes))),
        }));
        true
    }

    /// Inserts a key into the replacement only.
    pub(super) fn insert_stored(&self, hash: u64) {
        if let Some(next) = &self.now.load().next {
            next.insert(hash);
        }
    }

    /// Installs the replacement if it has all keys, and otherwise discards it.
    pub(super) fn end_rebuild(&self, has_all: bool) {
        let mut changing = self.changing.lock();
        let now = self.now.load_full();
        let Some(next) = &now.next else { return };
        let current = if has_all { next } else { &now.current };
        changing.ones = current.ones.load(Ordering::Relaxed);
        self.now.store(Arc::new(FilterPair {
            current: current.clone(),
            next: None,
        }));
    }

    fn begin(&self) {
        let _changing = self.changing.lock();
        let now = self.now.load_full();
        if now.current.blocks.is_empty() {
            self.now.store(Arc::new(FilterPair {
                current: Arc::new(Filter::of_bytes(self.bytes)),
                next: now.next.clone(),
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher as _, RandomState};

    use super::*;

    #[test]
    fn filter_finds_inserted_keys_and_few_others() {
        const KEYS: u64 = 100_000;
        let hasher = RandomState::new();
        let filters = Filters::new(KEYS * 10 / 8);
        assert!(!filters.may_have(hasher.hash_one(0)));
        assert_eq!(filters.bytes(), 0, "nothing to remember yet");
        (0..KEYS).for_each(|key| filters.insert(hasher.hash_one(key)));
        assert!((0..KEYS).all(|key| filters.may_have(hasher.hash_one(key))));
        let wrong = (KEYS..2 * KEYS)
            .filter(|key| filters.may_have(hasher.hash_one(key)))
            .count();
        assert!(wrong < KEYS as usize / 33, "{wrong} of {KEYS}");
        assert!(filters.bytes() <= KEYS * 10 / 8);
    }

    #[test]
    fn rebuilt_filter_includes_concurrent_inserts() {
        let hasher = RandomState::new();
        let hash = |key: u64| hasher.hash_one(key);
        let filters = Filters::new(1_024);
        assert!(!filters.is_saturated());
        (0..10_000).for_each(|key| filters.insert(hash(key)));
        assert!(filters.is_saturated());

        assert!(filters.begin_rebuild());
        assert!(!filters.begin_rebuild() && !filters.is_saturated());
        filters.insert(hash(20_000));
        (0..100).for_each(|key| filters.insert_stored(hash(key)));
        assert!(filters.may_have(hash(9_000)), "the old one is in use");
        filters.end_rebuild(true);
        assert!(
            (0..100)
                .chain([20_000])
                .all(|key| filters.may_have(hash(key)))
        );
        let wrong = (100..10_000)
            .filter(|&key| filters.may_have(hash(key)))
            .count();
        assert!(wrong < 500, "{wrong}");
        assert!(!filters.is_saturated() && filters.bytes() <= 1_024);
    }

    #[test]
    fn aborted_rebuild_keeps_the_old_filter() {
        let hasher = RandomState::new();
        let filters = Filters::new(1_024);
        filters.insert(hasher.hash_one(1));
        assert!(filters.begin_rebuild());
        filters.end_rebuild(false);
        assert!(filters.may_have(hasher.hash_one(1)));
        assert!(filters.begin_rebuild(), "it can be tried again");
    }

    #[test]
    fn overfull_filter_is_not_rebuilt_repeatedly() {
        let hasher = RandomState::new();
        let filters = Filters::new(1_024);
        (0..10_000).for_each(|key| filters.insert(hasher.hash_one(key)));
        assert!(filters.begin_rebuild());
        (0..2_000).for_each(|key| filters.insert_stored(hasher.hash_one(key)));
        filters.end_rebuild(true);
        assert!(!filters.is_saturated());
        (10_000..10_010).for_each(|key| filters.insert(hasher.hash_one(key)));
        assert!(!filters.is_saturated());
        (10_000..20_000).for_each(|key| filters.insert(hasher.hash_one(key)));
        assert!(filters.is_saturated());
    }
}
