//! The entry pointers of a table. Each cache line of them has its own lock, which is held only to copy
//! or swap one pointer. An `ArcSwap` per slot would need no lock, but each of its stores visits every
//! thread of the process.

use parking_lot::RwLock;

use super::entry::PackedEntry;

const LINE_BYTES: usize = 64;
/// The lock takes the place of one pointer.
const LINE_SLOTS: usize = 7;
/// Covers an entry with a value of 256 bytes. The hardware prefetcher follows longer ones.
const PREFETCHED_LINES: usize = 6;

#[derive(Default)]
pub(super) struct Slots(Box<[SlotLine]>);

#[derive(Default)]
#[repr(align(64))]
struct SlotLine(RwLock<[Option<PackedEntry>; LINE_SLOTS]>);

impl Slots {
    pub(super) fn new(len: usize) -> Self {
        let lines = 0..len.div_ceil(LINE_SLOTS);
        Self(lines.map(|_| SlotLine::default()).collect())
    }

    #[inline]
    pub(super) fn get(&self, place: usize) -> Option<PackedEntry> {
        self.0[place / LINE_SLOTS].0.read()[place % LINE_SLOTS].clone()
    }

    /// Stores an entry. The previous one is freed outside the lock.
    pub(super) fn set(&self, place: usize, mut entry: Option<PackedEntry>) {
        let line = &self.0[place / LINE_SLOTS].0;
        std::mem::swap(&mut line.write()[place % LINE_SLOTS], &mut entry);
    }

    #[inline]
    pub(super) fn prefetch_slot(&self, place: usize) {
        prefetch(self.0.as_ptr().wrapping_add(place / LINE_SLOTS));
    }

    #[inline]
    pub(super) fn prefetch_entry(&self, place: usize) {
        let line = &self.0[place / LINE_SLOTS].0;
        let start = line.read()[place % LINE_SLOTS]
            .as_ref()
            .map(PackedEntry::heap_ptr);
        if let Some(start) = start {
            for line in 0..PREFETCHED_LINES {
                prefetch(start.wrapping_byte_add(line * LINE_BYTES));
            }
        }
    }
}

/// Starts loading a cache line. The address need not be valid.
#[inline]
pub(super) fn prefetch<T>(address: *const T) {
    branches::prefetch_read_data::<T, 0>(address);
}
