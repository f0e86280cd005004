//! One generation of a stripe's records: a hash table in which a key's place follows from its hash
//! alone, so that a reader can prefetch it without the stripe's lock.
//!
//! Probing is linear and does not wrap around. Slots are sorted by hash, so a miss ends as early as a
//! hit. Nothing is removed.

use std::{
    hash::BuildHasher as _,
    sync::atomic::{AtomicUsize, Ordering},
};

use foldhash::fast::FixedState;

use super::{KeyHash, PackedAccess, rate::ReadScore};

type Slot = (KeyHash, PackedAccess);

pub(super) const SLOT_BYTES: usize = size_of::<Slot>();
const HOMES_MIN: usize = 8;
const FREE: Slot = (
    KeyHash(0),
    PackedAccess {
        word: 0,
        score: ReadScore(0),
    },
);

pub(super) struct AccessTable {
    slots: Vec<Slot>,
    /// The number of slots at which a probe may begin. The few after them take the overflow.
    homes: usize,
    len: usize,
    hasher: FixedState,
}

/// Where a table's slots were when it last published them. Only a prefetch may use this.
#[derive(Default)]
pub(super) struct TableLocation {
    address: AtomicUsize,
    homes: AtomicUsize,
}

impl AccessTable {
    pub(super) fn new(hasher: FixedState) -> Self {
        Self {
            slots: Vec::new(),
            homes: 0,
            len: 0,
            hasher,
        }
    }

    /// Returns the records, and leaves the table empty.
    pub(super) fn take(&mut self) -> Self {
        let empty = Self::new(self.hasher.clone());
        std::mem::replace(self, empty)
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn bytes(&self) -> usize {
        self.slots.capacity() * SLOT_BYTES
    }

    pub(super) fn get(&self, key: KeyHash) -> Option<PackedAccess> {
        Some(self.slots[self.search(key).ok()?].1)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, key: KeyHash) -> Option<&mut PackedAccess> {
        let place = self.search(key).ok()?;
        Some(&mut self.slots[place].1)
    }

    /// Adds a key that the table does not have.
    pub(super) fn insert(&mut self, key: KeyHash, access: PackedAccess) {
        if self.len == self.homes / 8 * 7 {
            let old = self.take();
            self.homes = (2 * old.homes).max(HOMES_MIN);
            self.slots = vec![FREE; self.homes];
            old.iter().for_each(|(key, it)| self.insert(key, it));
        }
        let (Ok(place) | Err(place)) = self.search(key);
        let taken = self.slots[place..].iter().take_while(|it| it.0 != FREE.0);
        let free = place + taken.count();
        if free == self.slots.len() {
            self.slots.reserve_exact(1);
            self.slots.push(FREE);
        }
        self.slots.copy_within(place..free, place + 1);
        self.slots[place] = (stored(key), access);
        self.len += 1;
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Slot> {
        self.slots.iter().copied().filter(|slot| slot.0 != FREE.0)
    }

    pub(super) fn publish(&self, to: &TableLocation) {
        let address = self.slots.as_ptr().addr();
        to.address.store(address, Ordering::Relaxed);
        to.homes.store(self.homes, Ordering::Relaxed);
    }

    /// Returns the place of a key, or else the one at which it belongs.
    #[inline]
    fn search(&self, key: KeyHash) -> Result<usize, usize> {
        let key = stored(key);
        let rank = self.hasher.hash_one(key.0);
        let mut place = home(rank, self.homes);
        while let Some(&(other, _)) = self.slots.get(place) {
            if other == key {
                return Ok(place);
            }
            if other == FREE.0 || self.hasher.hash_one(other.0) > rank {
                break;
            }
            place += 1;
        }
        Err(place)
    }
}

impl TableLocation {
    /// Returns the address at which the search for a key begins. `hasher` is the table's.
    #[inline]
    pub(super) fn address_of(&self, key: KeyHash, hasher: &FixedState) -> usize {
        let home = home(hasher.hash_one(key.0), self.homes.load(Ordering::Relaxed));
        let address = self.address.load(Ordering::Relaxed);
        address.wrapping_add(home * SLOT_BYTES)
    }
}

/// Keeps a key from looking like a free slot, at the cost of one more collision.
#[inline]
fn stored(KeyHash(hash): KeyHash) -> KeyHash {
    KeyHash(hash.max(1))
}

#[inline]
fn home(rank: u64, homes: usize) -> usize {
    ((u128::from(rank) * homes as u128) >> 64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_table_finds_exactly_its_keys_near_their_published_addresses() {
        const KEYS: u64 = 4_096 / 8 * 7;
        let key = |n: u64| KeyHash::of(&n.to_be_bytes());
        for seed in 0..8 {
            let hasher = FixedState::with_seed(seed);
            let (mut table, location) = (AccessTable::new(hasher.clone()), Default::default());
            for word in 0..KEYS {
                assert!(table.get(key(word)).is_none());
                table.insert(key(word), PackedAccess { word, ..FREE.1 });
            }
            table.publish(&location);
            let mut distance = 0;
            for n in 0..KEYS {
                let found = table.get_mut(key(n)).unwrap();
                assert_eq!({ found.word }, n);
                distance += std::ptr::from_mut(found).addr() - location.address_of(key(n), &hasher);
            }
            assert!(distance / (KEYS as usize) < 10 * SLOT_BYTES, "seed {seed}");
            assert_eq!(table.iter().count(), KEYS as usize);
            assert!(table.bytes() < 4_096 * (SLOT_BYTES + 1));
        }
    }

    #[test]
    fn zero_is_a_key() {
        let mut table = AccessTable::new(FixedState::default());
        table.insert(KeyHash(7), FREE.1);
        assert!(table.get(KeyHash(0)).is_none());
        table.insert(KeyHash(0), FREE.1);
        assert!(table.get(KeyHash(0)).is_some());
    }
}
