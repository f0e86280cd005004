//! The tracked keys of one shard and their readers. A key that leaves the table is always reported to its
//! readers.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;
use holdfast_proto::{Revision, Scope, database, timeline::Millis};
use holdfast_raft::{Change, ChangeKind};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::inboxes::{Inboxes, SubscriberId};

/// The memory of a key besides its name, tags and readers, in trees whose nodes are half full.
const KEY_BYTES: usize = 352;
const TAG_BYTES: usize = 48;
const READER_BYTES: usize = 2 * size_of::<SubscriberId>();

/// Numbers the keys in the order of their arrival.
type Serial = u64;

/// The stored state of a key that a reader has seen.
pub(super) struct SeenState {
    /// The revision of the entry's last change, or 0 if there is no entry.
    pub(super) changed: Revision,
    /// The log time at which readers must read the key again.
    pub(super) until: Millis,
    tag_hashes: Box<[u64]>,
}

#[derive(Default)]
pub(super) struct KeyTable {
    keys: BTreeMap<Bytes, TrackedKey>,
    by_serial: BTreeMap<Serial, Bytes>,
    by_deadline: BTreeSet<(Millis, Serial)>,
    by_tag_hash: BTreeSet<(u64, Serial)>,
    last_serial: Serial,
    bytes: usize,
}

struct TrackedKey {
    serial: Serial,
    state: SeenState,
    /// Sorted. It may include closed subscribers.
    readers: SmallVec<SubscriberId, 2>,
}

impl SeenState {
    pub(super) fn new<'t>(
        changed: Revision,
        until: Millis,
        tags: impl IntoIterator<Item = &'t str>,
    ) -> Self {
        Self {
            changed,
            until,
            tag_hashes: tags.into_iter().map(tag_hash).collect(),
        }
    }
}

impl KeyTable {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn next_deadline(&self) -> Option<Millis> {
        self.by_deadline.first().map(|&(until, _)| until)
    }

    pub(super) fn is_read_by(&self, key: &[u8], reader: SubscriberId) -> bool {
        let tracked = self.keys.get(key);
        tracked.is_some_and(|tracked| tracked.readers.binary_search(&reader).is_ok())
    }

    /// Adds a reader. Returns false if the table has another state of the key, whose change is still on its
    /// way here.
    pub(super) fn add(
        &mut self,
        key: &[u8],
        state: SeenState,
        reader: SubscriberId,
        inboxes: &Inboxes,
    ) -> bool {
        let Some(tracked) = self.keys.get_mut(key) else {
            self.insert(key, state, reader);
            return true;
        };
        if tracked.state.changed != state.changed {
            return false;
        }
        if let Err(index) = tracked.readers.binary_search(&reader) {
            self.bytes -= tracked.bytes(key);
            tracked.readers.insert(index, reader);
            // Rare enough that the cost for each reader stays constant.
            if tracked.readers.len().is_power_of_two() {
                tracked.readers.retain(|id| inboxes.is_open(*id));
            }
            self.bytes += tracked.bytes(key);
        }
        true
    }

    /// Removes the keys that a change has outdated.
    pub(super) fn apply(&mut self, change: &Change, inboxes: &mut Inboxes) {
        let mut remove_older = |table: &mut Self, key: &[u8]| {
            let tracked = table.keys.get(key);
            if tracked.is_some_and(|tracked| tracked.state.changed < change.revision) {
                table.remove(key, inboxes);
            }
        };
        for changed in change.keys() {
            remove_older(self, changed.key());
        }
        if let ChangeKind::Scope { scope, .. } = &change.what {
            for key in self.keys_in(scope) {
                remove_older(self, &key);
            }
        }
    }

    pub(super) fn remove_expired(&mut self, now: Millis, inboxes: &mut Inboxes) {
        while let Some(&(until, serial)) = self.by_deadline.first()
            && until <= now
            && let Some(key) = self.by_serial.get(&serial).cloned()
        {
            self.remove(&key, inboxes);
        }
    }

    /// Removes the key that was added first. Returns false if there is none.
    pub(super) fn remove_oldest(&mut self, inboxes: &mut Inboxes) -> bool {
        let oldest = self.by_serial.values().next().cloned();
        oldest.map(|key| self.remove(&key, inboxes)).is_some()
    }

    pub(super) fn remove_all(&mut self, inboxes: &mut Inboxes) {
        for (key, tracked) in std::mem::take(self).keys {
            tracked.report(&key, inboxes);
        }
    }

    pub(super) fn remove(&mut self, key: &[u8], inboxes: &mut Inboxes) {
        let Some((key, tracked)) = self.keys.remove_entry(key) else {
            return;
        };
        self.by_serial.remove(&tracked.serial);
        self.by_deadline
            .remove(&(tracked.state.until, tracked.serial));
        for &hash in &tracked.state.tag_hashes {
            self.by_tag_hash.remove(&(hash, tracked.serial));
        }
        self.bytes -= tracked.bytes(&key);
        tracked.report(&key, inboxes);
    }

    fn insert(&mut self, key: &[u8], state: SeenState, reader: SubscriberId) {
        self.last_serial += 1;
        // A copy, because a slice would keep the whole request alive.
        let key = Bytes::copy_from_slice(key);
        let serial = self.last_serial;
        self.by_serial.insert(serial, key.clone());
        self.by_deadline.insert((state.until, serial));
        let tags = state.tag_hashes.iter().map(|&hash| (hash, serial));
        self.by_tag_hash.extend(tags);
        let tracked = TrackedKey {
            serial,
            state,
            readers: SmallVec::from_iter([reader]),
        };
        self.bytes += tracked.bytes(&key);
        self.keys.insert(key, tracked);
    }

    fn keys_in(&self, scope: &Scope) -> Vec<Bytes> {
        let is_in_database = |key: &&Bytes| database::is_reserved(key) == scope.is_reserved();
        let prefix: &[u8] = match scope {
            Scope::All => &[],
            Scope::Prefix(prefix) => prefix,
            Scope::Tag(tag) => {
                let hash = tag_hash(tag);
                let tagged = self.by_tag_hash.range((hash, 0)..=(hash, Serial::MAX));
                let keys = tagged.filter_map(|(_, serial)| self.by_serial.get(serial));
                return keys.filter(is_in_database).cloned().collect();
            }
        };
        let from = (Bound::Included(prefix), Bound::Unbounded);
        let keys = self.keys.range::<[u8], _>(from).map(|(key, _)| key);
        let keys = keys.take_while(|key| key.starts_with(prefix));
        keys.filter(is_in_database).cloned().collect()
    }
}

impl TrackedKey {
    fn bytes(&self, key: &[u8]) -> usize {
        let tags = self.state.tag_hashes.len();
        KEY_BYTES + key.len() + tags * TAG_BYTES + self.readers.len() * READER_BYTES
    }

    fn report(&self, key: &Bytes, inboxes: &mut Inboxes) {
        for &reader in &self.readers {
            inboxes.push(reader, key);
        }
    }
}

/// A collision only invalidates a key needlessly.
fn tag_hash(tag: &str) -> u64 {
    xxh3_64(tag.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_proto::{timeline::FOREVER, v1::ChangeCause};

    use super::*;

    struct Fixture {
        table: KeyTable,
        inboxes: Inboxes,
        reader: SubscriberId,
    }

    impl Fixture {
        fn new() -> Self {
            let mut inboxes = Inboxes::new(usize::MAX);
            Self {
                table: KeyTable::default(),
                reader: inboxes.open(Arc::default()),
                inboxes,
            }
        }

        fn add(&mut self, key: &[u8], changed: Revision, until: Millis, tags: &[&str]) -> bool {
            let state = SeenState::new(changed, until, tags.iter().copied());
            self.table.add(key, state, self.reader, &self.inboxes)
        }

        fn invalidate(&mut self, scope: Scope, revision: Revision) -> Vec<Bytes> {
            let change = Change {
                revision,
                at: 0,
                cause: ChangeCause::Barrier,
                what: ChangeKind::Scope {
                    scope,
                    deletes: false,
                },
            };
            self.table.apply(&change, &mut self.inboxes);
            self.reported()
        }

        fn reported(&mut self) -> Vec<Bytes> {
            self.inboxes.take(self.reader).keys
        }
    }

    #[test]
    fn scope_reports_only_the_older_keys_that_it_covers() {
        let mut fixture = Fixture::new();
        let other_database = [&database::MARKER[..], b"\x01a/1"].concat();
        fixture.add(b"a/1", 1, FOREVER, &["red", "big"]);
        fixture.add(b"a/2", 2, FOREVER, &["blue"]);
        fixture.add(b"a/3", 9, FOREVER, &["red"]);
        fixture.add(b"b/1", 3, FOREVER, &[]);
        fixture.add(&other_database, 4, FOREVER, &["red"]);
        assert_eq!(fixture.invalidate(Scope::tag("red").unwrap(), 5), ["a/1"]);
        assert!(fixture.invalidate(Scope::tag("big").unwrap(), 6).is_empty());
        assert_eq!(fixture.invalidate(Scope::prefix("a/").unwrap(), 7), ["a/2"]);
        assert_eq!(fixture.invalidate(Scope::All, 10), ["a/3", "b/1"]);

        assert!(fixture.table.remove_oldest(&mut fixture.inboxes));
        assert_eq!(fixture.reported(), [other_database]);
        let table = &fixture.table;
        assert!(table.by_serial.is_empty() && table.by_tag_hash.is_empty());
        assert_eq!((table.bytes(), table.next_deadline()), (0, None));
    }

    #[test]
    fn keys_leave_at_their_deadline() {
        let mut fixture = Fixture::new();
        fixture.add(b"late", 1, 200, &[]);
        fixture.add(b"early", 2, 100, &[]);
        fixture.table.remove_expired(99, &mut fixture.inboxes);
        assert!(fixture.reported().is_empty());
        fixture.table.remove_expired(100, &mut fixture.inboxes);
        assert_eq!(fixture.reported(), ["early"]);
        assert_eq!(fixture.table.next_deadline(), Some(200));
    }

    #[test]
    fn newer_state_is_refused_until_its_change_has_arrived() {
        let mut fixture = Fixture::new();
        assert!(fixture.add(b"key", 1, FOREVER, &[]));
        assert!(!fixture.add(b"key", 2, FOREVER, &[]));
        assert_eq!(fixture.invalidate(Scope::All, 2), ["key"]);
        assert!(fixture.add(b"key", 2, FOREVER, &[]));
    }

    #[test]
    fn closed_readers_do_not_accumulate() {
        let mut fixture = Fixture::new();
        fixture.add(b"key", 1, FOREVER, &[]);
        let first = fixture.reader;
        for _ in 0..1000 {
            fixture.reader = fixture.inboxes.open(Arc::default());
            fixture.add(b"key", 1, FOREVER, &[]);
            fixture.inboxes.close(fixture.reader);
        }
        assert!(fixture.table.bytes() < 2 * KEY_BYTES);
        assert!(fixture.table.is_read_by(b"key", first));
    }
}
