//! The entries that this node fetched without a leader: in memory, bounded in bytes, and evicted in
//! CLOCK order.

use std::{
    collections::{HashMap, VecDeque},
    sync::atomic::{AtomicBool, Ordering},
};

use holdfast_proto::{Key, ShardId};
use holdfast_raft::View;
use parking_lot::RwLock;

use crate::refresh::context::UnheldOutage;

/// An entry's record and its slots in both tables, which may be half empty.
const ENTRY_OVERHEAD_BYTES: usize = 640;

#[derive(Default)]
pub(super) struct Overlay(RwLock<OverlayTable>);

/// The replica or shard outage that an overlay entry belongs to. Entries are visible only to their owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    Replica(ShardId),
    Unheld(UnheldOutage),
}

#[derive(Default)]
struct OverlayTable {
    entries: HashMap<Key, OverlayEntry>,
    /// Each key once; the next candidate for eviction is first.
    order: VecDeque<Key>,
    bytes: usize,
}

struct OverlayEntry {
    owner: Owner,
    view: View,
    bytes: usize,
    /// Whether it was read since eviction last passed it.
    is_read: AtomicBool,
}

impl Overlay {
    pub(super) fn get(&self, owner: Owner, key: &Key) -> Option<View> {
        let table = self.0.read();
        let entry = table.entries.get(key).filter(|it| it.owner == owner)?;
        entry.is_read.store(true, Ordering::Relaxed);
        Some(entry.view.clone())
    }

    /// Adds or replaces an entry, and evicts down to `bytes_max`. Returns false, and changes nothing,
    /// if the entry alone is larger.
    pub(super) fn insert(&self, owner: Owner, key: &Key, view: View, bytes_max: usize) -> bool {
        let bytes = size_of_entry(key, &view);
        if bytes > bytes_max {
            return false;
        }
        let entry = OverlayEntry {
            owner,
            view,
            bytes,
            is_read: AtomicBool::new(true),
        };
        let mut table = self.0.write();
        table.bytes += bytes;
        match table.entries.insert(key.clone(), entry) {
            Some(replaced) => table.bytes -= replaced.bytes,
            None => table.order.push_back(key.clone()),
        }
        table.evict_down_to(bytes_max);
        true
    }

    /// Returns a shard's keys in eviction order.
    pub(super) fn keys_of(&self, shard: ShardId) -> Vec<Key> {
        let table = self.0.read();
        let is_own = |key: &&Key| {
            table
                .entries
                .get(*key)
                .is_some_and(|entry| entry.owner == Owner::Replica(shard))
        };
        table.order.iter().filter(is_own).cloned().collect()
    }

    /// Drops the entries of the replicas of all other shards.
    pub(super) fn retain_shards(&self, is_kept: impl Fn(ShardId) -> bool) {
        self.retain(|owner| !matches!(owner, Owner::Replica(shard) if !is_kept(shard)));
    }

    /// Drops the entries of all other owners, and releases their memory.
    pub(super) fn retain(&self, is_kept: impl Fn(Owner) -> bool) {
        let mut table = self.0.write();
        let OverlayTable {
            entries,
            order,
            bytes,
        } = &mut *table;
        entries.retain(|_, entry| is_kept(entry.owner));
        order.retain(|key| entries.contains_key(key));
        *bytes = entries.values().map(|entry| entry.bytes).sum();
        entries.shrink_to_fit();
        order.shrink_to_fit();
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.read().bytes
    }
}

impl OverlayTable {
    fn evict_down_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some(key) = self.order.pop_front()
        {
            let take_read = |entry: &OverlayEntry| entry.is_read.swap(false, Ordering::Relaxed);
            if self.entries.get(&key).is_some_and(take_read) {
                self.order.push_back(key);
            } else if let Some(evicted) = self.entries.remove(&key) {
                self.bytes -= evicted.bytes;
            }
        }
    }
}

fn size_of_entry(key: &Key, view: &View) -> usize {
    let tags: usize = view.tags().map(str::len).sum();
    let validators = view
        .validators()
        .map_or(0, |known| known.etag.len() + known.last_modified.len());
    let texts = view.content_type().len() + tags + validators;
    ENTRY_OVERHEAD_BYTES + key.as_bytes().len() + view.value_len() + texts
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_proto::peer::EntryRecord;

    use super::*;
    use crate::refresh::test_support::key;

    /// Holds three values of 10,000 bytes.
    const BYTES_MAX: usize = 35_000;

    fn insert(overlay: &Overlay, shard: ShardId, name: &str, bytes: usize) -> bool {
        let view = View::with_value(&EntryRecord::default(), &vec![0; bytes]);
        overlay.insert(Owner::Replica(shard), &key(name), view, BYTES_MAX)
    }

    fn get(overlay: &Overlay, shard: ShardId, name: &str) -> Option<View> {
        overlay.get(Owner::Replica(shard), &key(name))
    }

    #[test]
    fn eviction_keeps_the_bound_and_the_key_that_is_read() {
        let overlay = Overlay::default();
        for name in ["a", "b", "c", "hot"] {
            assert!(insert(&overlay, 0, name, 10_000));
        }
        for n in 0..2 {
            assert!(get(&overlay, 0, "hot").is_some());
            assert!(insert(&overlay, 0, &format!("new {n}"), 10_000));
            assert!((30_000..=BYTES_MAX).contains(&overlay.bytes()));
        }
        let is_kept = |name: &str| get(&overlay, 0, name).is_some();
        assert_eq!(
            ["a", "b", "c", "hot"].map(is_kept),
            [false, false, false, true]
        );
    }

    #[test]
    fn oversized_value_leaves_the_old_one() {
        let overlay = Overlay::default();
        assert!(insert(&overlay, 0, "k", 100));
        let bytes = overlay.bytes();
        assert!(insert(&overlay, 0, "k", 200));
        assert!(!insert(&overlay, 0, "k", BYTES_MAX));
        assert_eq!(get(&overlay, 0, "k").unwrap().value_len(), 200);
        assert_eq!(overlay.bytes(), bytes + 100);
    }

    #[test]
    fn shards_are_dropped_separately() {
        let overlay = Overlay::default();
        assert!(insert(&overlay, 0, "a", 100) && insert(&overlay, 1, "b", 100));
        overlay.retain_shards(|shard| shard == 1);
        assert!(get(&overlay, 0, "a").is_none() && get(&overlay, 1, "b").is_some());
        overlay.retain_shards(|_| false);
        assert_eq!(overlay.bytes(), 0);
    }

    #[test]
    fn entry_of_an_outage_is_hidden_from_replicas_and_later_outages() {
        let outage = |seconds| {
            let since = Duration::from_secs(seconds);
            Owner::Unheld(UnheldOutage { shard: 1, since })
        };
        let overlay = Overlay::default();
        let view = View::with_value(&EntryRecord::default(), b"v");
        assert!(overlay.insert(outage(5), &key("k"), view, BYTES_MAX));
        assert!(get(&overlay, 1, "k").is_none() && overlay.keys_of(1).is_empty());
        assert!(overlay.get(outage(9), &key("k")).is_none());
        overlay.retain_shards(|_| false);
        assert!(overlay.get(outage(5), &key("k")).is_some());
    }
}
