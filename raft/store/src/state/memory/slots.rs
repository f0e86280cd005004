//! The entry pointers of a table. Each cache line of them has its own lock, which is held only to copy
//! or swap one pointer. An `ArcSwap` per slot would need no lock, but each of its stores visits every
//! thread of the process.

use parking_lot::RwLock;

use super::entry::PackedEntry;

/// The lock takes the place of one pointer.
const LINE_SLOTS: usize = 7;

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
    pub(super) fn slot_address(&self, place: usize) -> usize {
        self.0.as_ptr().wrapping_add(place / LINE_SLOTS).addr()
    }

    #[inline]
    pub(super) fn entry_address(&self, place: usize) -> Option<usize> {
        let line = self.0[place / LINE_SLOTS].0.read();
        Some(line[place % LINE_SLOTS].as_ref()?.heap_ptr().addr())
    }
}
