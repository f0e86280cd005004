//! A map of entries that is bounded by their size, and evicts with the CLOCK algorithm.
//!
//! A lookup takes only the read lock of its key's partition. A change first takes the queue's lock.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher as _, RandomState},
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::entry::Entry;

const PARTITIONS: usize = 64;

pub(super) struct EntryTable {
    partitions: Box<[Partition]>,
    hasher: RandomState,
    bytes_max: usize,
    queue: Mutex<EvictionQueue>,
}

/// Aligned, so that the locks of two partitions share no cache line.
#[derive(Default)]
#[repr(align(128))]
struct Partition(RwLock<HashMap<Bytes, Slot>>);

struct Slot {
    entry: Box<Entry>,
    /// The key's place in the queue.
    turn: u64,
}

#[derive(Default)]
struct EvictionQueue {
    keys: BTreeMap<u64, Bytes>,
    turns: u64,
    bytes: usize,
}

impl EntryTable {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            partitions: (0..PARTITIONS).map(|_| Partition::default()).collect(),
            hasher: RandomState::new(),
            bytes_max,
            queue: Mutex::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.queue.lock().keys.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.queue.lock().bytes
    }

    /// Calls `read` with the key and its entry, which cannot change meanwhile.
    #[inline]
    pub(super) fn read<T>(
        &self,
        key: &[u8],
        read: impl FnOnce(&Bytes, &Entry) -> Option<T>,
    ) -> Option<T> {
        let partition = self.partition(key).read();
        let (key, slot) = partition.get_key_value(key)?;
        read(key, &slot.entry)
    }

    pub(super) fn keys_where(&self, matches: impl Fn(&Entry) -> bool) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for Partition(partition) in &self.partitions {
            let partition = partition.read();
            let matching = partition.iter().filter(|(_, slot)| matches(&slot.entry));
            keys.extend(matching.map(|(key, _)| key.clone()));
        }
        keys
    }

    /// Replaces the key's entry. One that exceeds the table's whole size only removes the old one.
    pub(super) fn insert(&self, key: &[u8], entry: Entry) {
        let bytes = key.len() + entry.bytes();
        if bytes > self.bytes_max {
            return self.retain(key, |_| false);
        }
        // A copy, because the caller's key may be a slice of a whole batch.
        let key = Bytes::copy_from_slice(key);
        let entry = Box::new(entry);
        let mut queue = self.queue.lock();
        // The old entry stays readable meanwhile. A miss would cause a read that replaces it again.
        if let Some(replaced) = self.partition(&key).read().get(&key) {
            queue.release(&key, replaced);
        }
        self.evict(&mut queue, self.bytes_max - bytes);
        let turn = queue.push(key.clone());
        queue.bytes += bytes;
        let partition = self.partition(&key);
        partition.write().insert(key, Slot { entry, turn });
    }

    /// Removes the key's entry, unless `keep` returns true. `keep` must not change its size.
    pub(super) fn retain(&self, key: &[u8], keep: impl FnOnce(&mut Entry) -> bool) {
        let mut queue = self.queue.lock();
        let mut partition = self.partition(key).write();
        if partition
            .get_mut(key)
            .is_some_and(|slot| !keep(&mut slot.entry))
            && let Some(removed) = partition.remove(key)
        {
            queue.release(key, &removed);
        }
    }

    fn evict(&self, queue: &mut EvictionQueue, bytes_max: usize) {
        // Readers could otherwise keep marking the entries as used.
        let mut second_chances = queue.keys.len();
        while queue.bytes > bytes_max
            && let Some((_, key)) = queue.keys.pop_first()
        {
            let mut partition = self.partition(&key).write();
            if second_chances > 0
                && let Some(slot) = partition.get_mut(&key)
                && slot.entry.take_used()
            {
                second_chances -= 1;
                slot.turn = queue.push(key);
            } else if let Some(evicted) = partition.remove(&key) {
                queue.release(&key, &evicted);
            }
        }
    }

    #[inline]
    fn partition(&self, key: &[u8]) -> &RwLock<HashMap<Bytes, Slot>> {
        &self.partitions[self.hasher.hash_one(key) as usize % PARTITIONS].0
    }
}

impl EvictionQueue {
    fn push(&mut self, key: Bytes) -> u64 {
        self.turns += 1;
        self.keys.insert(self.turns, key);
        self.turns
    }

    fn release(&mut self, key: &[u8], slot: &Slot) {
        self.keys.remove(&slot.turn);
        self.bytes -= key.len() + slot.entry.bytes();
    }
}
