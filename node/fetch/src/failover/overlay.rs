//! The entries that this node serves although the log lacks them: in memory, bounded in bytes, and evicted in
//! CLOCK order.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{Key, Revision, ShardId};
use holdfast_raft::{Replica, View};
use parking_lot::RwLock;

use crate::{context::UnheldOutage, due::ROUNDING_MS};

/// An entry's record and its slots in both tables, which may be half empty.
const ENTRY_OVERHEAD_BYTES: usize = 640;

#[derive(Default)]
pub(super) struct Overlay {
    table: RwLock<OverlayTable>,
    /// Spares readers the lock while the table is empty.
    is_used: AtomicBool,
}

/// The replica or shard outage that an overlay entry belongs to. Entries are visible only to their owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    Replica(ShardId),
    Unheld(UnheldOutage),
}

/// A fetch's result that is not committed yet.
pub struct PendingFill {
    /// It counts as changed at the revision at which the fetch began.
    pub view: View,
    /// The monotonic time at which this node's fetch began, or zero for another node's.
    pub began: Duration,
    /// The key is known to have no newer change up to this revision.
    valid_until: AtomicU64,
}

/// The party that is responsible for committing an overlay entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Committer {
    /// There was no leader, so the entry is handed back to the next.
    Nobody,
    /// A task on this node.
    Call,
    /// The leader of a term, which has done so or given up by the monotonic time `until`.
    Leader { term: u64, until: Duration },
}

#[derive(Default)]
struct OverlayTable {
    entries: HashMap<Key, OverlayEntry>,
    /// The next candidate for eviction is first.
    order: BTreeMap<u64, Key>,
    last_position: u64,
    bytes: usize,
    /// The part of `bytes` that no leader has got.
    leaderless_bytes: usize,
}

#[derive(Clone)]
pub(super) struct Overlaid {
    pub(super) owner: Owner,
    pub(super) committer: Committer,
    pub(super) fill: Arc<PendingFill>,
}

struct OverlayEntry {
    overlaid: Overlaid,
    bytes: usize,
    position: u64,
    /// Whether it was read since eviction last passed it.
    is_read: AtomicBool,
}

impl PendingFill {
    pub fn new(view: View, began: Duration) -> Arc<Self> {
        Arc::new(Self {
            valid_until: AtomicU64::new(view.changed()),
            view,
            began,
        })
    }

    /// Returns a revision at which the fill may replace the key's entry, or `None` if the key has had a newer
    /// change. The commit of an older fill is no such change.
    pub(crate) fn fence(&self, replica: &Replica, key: &Key) -> Option<Revision> {
        let applied = replica.applied().revision;
        let mut revision = self.valid_until.load(Ordering::Relaxed);
        if revision < applied {
            let tags = self.view.tags().to_vec();
            let is_older = |other: &View| self.is_newer_than(other);
            revision = replica.unchanged_except_until(key, &tags, revision, is_older);
            self.valid_until.fetch_max(revision, Ordering::Relaxed);
        }
        (revision >= applied).then_some(revision)
    }

    fn is_newer_than(&self, other: &View) -> bool {
        other.timeline().fetched_at + ROUNDING_MS < self.view.timeline().fetched_at
            && other.content_hash() != self.view.content_hash()
            // A later denial demotes the entry, and keeps its age.
            && !other.is_invalidated()
    }
}

impl Overlay {
    pub(super) fn get(&self, owner: Owner, key: &Key) -> Option<Overlaid> {
        if self.is_empty() {
            return None;
        }
        let table = self.table.read();
        let entry = table.entries.get(key)?;
        entry.is_read.store(true, Ordering::Relaxed);
        (entry.overlaid.owner == owner).then(|| entry.overlaid.clone())
    }

    /// Adds or replaces an entry, and evicts down to `bytes_max`. Returns false, and changes nothing,
    /// if the entry alone is larger.
    pub(super) fn insert(&self, key: &Key, overlaid: Overlaid, bytes_max: usize) -> bool {
        let bytes = size_of_entry(key, &overlaid.fill.view);
        if bytes > bytes_max {
            return false;
        }
        let mut table = self.table.write();
        table.remove(key);
        let entry = OverlayEntry {
            overlaid,
            bytes,
            position: 0,
            is_read: AtomicBool::new(true),
        };
        table.push(key.clone(), entry);
        table.evict_down_to(bytes_max);
        self.is_used.store(true, Ordering::Release);
        true
    }

    /// Removes a fill, unless another has replaced it. With a `committer`, it stays for that one instead.
    pub(super) fn release(&self, key: &Key, fill: &Arc<PendingFill>, committer: Option<Committer>) {
        let mut table = self.table.write();
        let is_same = |entry: &OverlayEntry| Arc::ptr_eq(&entry.overlaid.fill, fill);
        if table.entries.get(key).is_some_and(is_same)
            && let Some((key, mut entry)) = table.remove(key)
            && let Some(committer) = committer
        {
            entry.overlaid.committer = committer;
            table.push(key, entry);
        }
        self.is_used.store(table.bytes > 0, Ordering::Release);
    }

    /// Drops all other entries, and releases their memory.
    pub(super) fn retain(&self, mut is_kept: impl FnMut(&Key, &Overlaid) -> bool) {
        let mut table = self.table.write();
        let keys = table.order.values();
        let dropped = keys.filter(|key| !is_kept(key, &table.entries[*key].overlaid));
        for key in Vec::from_iter(dropped.cloned()) {
            table.remove(&key);
        }
        let length = table.entries.len();
        table.entries.shrink_to(length * 2);
        self.is_used.store(table.bytes > 0, Ordering::Release);
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.is_used.load(Ordering::Acquire)
    }

    /// Returns the size of the entries that were fetched without a leader.
    pub(crate) fn leaderless_bytes(&self) -> usize {
        self.table.read().leaderless_bytes
    }
}

impl OverlayTable {
    fn push(&mut self, key: Key, mut entry: OverlayEntry) {
        self.last_position += 1;
        entry.position = self.last_position;
        self.bytes += entry.bytes;
        self.leaderless_bytes += entry.leaderless_bytes();
        self.order.insert(entry.position, key.clone());
        self.entries.insert(key, entry);
    }

    fn remove(&mut self, key: &Key) -> Option<(Key, OverlayEntry)> {
        let (key, entry) = self.entries.remove_entry(key)?;
        self.order.remove(&entry.position);
        self.bytes -= entry.bytes;
        self.leaderless_bytes -= entry.leaderless_bytes();
        Some((key, entry))
    }

    fn evict_down_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some((_, key)) = self.order.pop_first()
            && let Some((key, entry)) = self.remove(&key)
        {
            if entry.is_read.swap(false, Ordering::Relaxed) {
                self.push(key, entry);
            }
        }
    }
}

impl OverlayEntry {
    fn leaderless_bytes(&self) -> usize {
        if self.overlaid.committer == Committer::Nobody {
            self.bytes
        } else {
            0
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
    use holdfast_proto::peer::EntryRecord;

    use super::*;
    use crate::test_support::key;

    /// Holds three values of 10,000 bytes.
    const BYTES_MAX: usize = 35_000;

    fn insert(overlay: &Overlay, shard: ShardId, name: &str, bytes: usize) -> bool {
        overlay.insert(&key(name), entry(Owner::Replica(shard), bytes), BYTES_MAX)
    }

    fn entry(owner: Owner, bytes: usize) -> Overlaid {
        let view = View::with_value(&EntryRecord::default(), &vec![0; bytes]);
        Overlaid {
            owner,
            committer: Committer::Nobody,
            fill: PendingFill::new(view, Duration::ZERO),
        }
    }

    fn get(overlay: &Overlay, shard: ShardId, name: &str) -> Option<View> {
        Some(
            overlay
                .get(Owner::Replica(shard), &key(name))?
                .fill
                .view
                .clone(),
        )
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
            assert!((30_000..=BYTES_MAX).contains(&overlay.leaderless_bytes()));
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
        let bytes = overlay.leaderless_bytes();
        assert!(insert(&overlay, 0, "k", 200));
        assert!(!insert(&overlay, 0, "k", BYTES_MAX));
        assert_eq!(get(&overlay, 0, "k").unwrap().value_len(), 200);
        assert_eq!(overlay.leaderless_bytes(), bytes + 100);
    }

    #[test]
    fn shards_are_dropped_separately() {
        let overlay = Overlay::default();
        assert!(insert(&overlay, 0, "a", 100) && insert(&overlay, 1, "b", 100));
        overlay.retain(|_, entry| entry.owner == Owner::Replica(1));
        assert!(get(&overlay, 0, "a").is_none() && get(&overlay, 1, "b").is_some());
        overlay.retain(|_, _| false);
        assert_eq!(overlay.leaderless_bytes(), 0);
        assert!(overlay.is_empty());
    }

    #[test]
    fn release_spares_a_newer_fill() {
        let overlay = Overlay::default();
        let [older, newer] = [100, 200].map(|bytes| entry(Owner::Replica(0), bytes));
        for overlaid in [&older, &newer] {
            assert!(overlay.insert(&key("k"), overlaid.clone(), BYTES_MAX));
        }
        overlay.release(&key("k"), &older.fill, None);
        overlay.release(&key("k"), &newer.fill, Some(Committer::Call));
        assert_eq!(get(&overlay, 0, "k").unwrap().value_len(), 200);
        assert_eq!(overlay.leaderless_bytes(), 0);
        overlay.release(&key("k"), &newer.fill, None);
        assert!(overlay.is_empty());
    }

    #[test]
    fn entry_of_an_outage_is_hidden_from_replicas_and_later_outages() {
        let outage = |seconds| {
            let since = Duration::from_secs(seconds);
            Owner::Unheld(UnheldOutage { shard: 1, since })
        };
        let overlay = Overlay::default();
        assert!(overlay.insert(&key("k"), entry(outage(5), 1), BYTES_MAX));
        assert!(get(&overlay, 1, "k").is_none());
        assert!(overlay.get(outage(9), &key("k")).is_none());
        assert!(overlay.get(outage(5), &key("k")).is_some());
    }
}
