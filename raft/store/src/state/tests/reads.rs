//! Tests lookups and scans, and which of them read the store.

use std::{
    collections::HashMap,
    sync::{OnceLock, Weak},
};

use bytes::Bytes;
use holdfast_proto::{Key, Scope};
use parking_lot::Mutex;
use proptest::prelude::*;

use super::*;
use crate::{
    state::{read::after, record},
    storage::{Family, Scan, StateBatch},
};

/// A store that counts what is read of each family, key by key.
struct CountingStore {
    store: Arc<dyn StateStore>,
    reads: Mutex<HashMap<Family, usize>>,
    /// What each batch wrote, in words.
    batches: Mutex<Vec<String>>,
    /// Rows that were there when a scan began, and are gone when they are looked up.
    missing: &'static [&'static str],
    /// Rows that scans came by.
    scanned: AtomicU64,
    /// Where a barrier is retired now and then while rows are scanned.
    retiring: OnceLock<Weak<State>>,
}

impl CountingStore {
    fn came_by(&self) {
        const RETIRE_EVERY: u64 = 100;
        // A scan that never ended would end here.
        const RETIRED_MAX: u64 = 1_000;
        let scanned = self.scanned.fetch_add(1, Ordering::Relaxed) + 1;
        if let Some(state) = self.retiring.get().and_then(Weak::upgrade)
            && scanned.is_multiple_of(RETIRE_EVERY)
            && scanned / RETIRE_EVERY < RETIRED_MAX
        {
            let retired = HashMap::from([(Scope::All, None)]);
            state.generation().barriers.apply(retired);
        }
    }

    fn reads(&self, family: Family) -> usize {
        self.reads.lock().get(&family).copied().unwrap_or(0)
    }

    fn count(&self, family: Family, keys: usize) {
        *self.reads.lock().entry(family).or_default() += keys;
    }
}

impl StateStore for CountingStore {
    fn get(&self, family: Family, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.count(family, 1);
        self.store.get(family, key)
    }

    fn get_many(&self, family: Family, keys: &[&[u8]]) -> io::Result<Vec<Option<Bytes>>> {
        self.count(family, keys.len());
        self.store.get_many(family, keys)
    }

    fn scan<'a>(&'a self, family: Family, from: &[u8], end: Option<&[u8]>) -> Scan<'a> {
        let from = from.to_vec();
        if self.missing.is_empty() || family != Family::Entry {
            let rows = self.store.scan(family, &from, end);
            return Box::new(rows.inspect(|_| self.came_by()));
        }
        let rows = self
            .missing
            .iter()
            .filter(move |key| key.as_bytes() >= from.as_slice());
        let record = record::encode(&peer::EntryRecord::default());
        Box::new(rows.map(move |key| Ok((Bytes::from_static(key.as_bytes()), record.clone()))))
    }

    fn write(&self, batch: StateBatch) -> io::Result<()> {
        self.batches.lock().push(format!("{batch:?}"));
        self.store.write(batch)
    }

    fn flush(&self) -> io::Result<()> {
        self.store.flush()
    }

    fn checkpoint(&self, dir: &Path) -> io::Result<()> {
        self.store.checkpoint(dir)
    }

    fn disk_bytes(&self) -> io::Result<u64> {
        self.store.disk_bytes()
    }

    fn compact(&self) -> io::Result<()> {
        self.store.compact()
    }
}

/// Puts a counted store under a state, with so much memory in front of it.
fn counted(
    state: &State,
    memory_bytes: u64,
    missing: &'static [&'static str],
) -> Arc<CountingStore> {
    let store = Arc::new(CountingStore {
        store: state.generation().store.clone(),
        reads: Mutex::default(),
        batches: Mutex::default(),
        missing,
        scanned: AtomicU64::new(0),
        retiring: OnceLock::new(),
    });
    let generation = Generation::new(store.clone(), state.visible(), memory_bytes).unwrap();
    state.generation.store(Arc::new(generation));
    store
}

fn set(key: &str) -> peer::command::Op {
    peer::command::Op::Set(peer::Set {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: format!("value of {key}").into(),
        lifetime: Some(peer::Lifetime::default()),
        ..Default::default()
    })
}

#[tokio::test]
async fn reads_of_a_stored_entry_count_as_hits_or_misses_of_memory() {
    let state = empty();
    applied(&state, 1, 1_000, set("k"));
    counted(&state, 1 << 20, &[]);
    for key in ["k", "k", "k", "absent"] {
        state.get(&Key::new(key).unwrap()).unwrap();
    }
    applied(&state, 1, 1_000, set("k"));
    let MemoryUse { hits, misses, .. } = state.memory_use();
    assert_eq!((hits, misses), (2, 1));
}

#[tokio::test]
async fn preloaded_entry_is_used_only_while_it_is_current() {
    let state = empty();
    applied(&state, 1, 1_000, set("k"));
    // Nothing fits into memory, so any other lookup needs the disk.
    counted(&state, 1, &[]);
    let read = |key: &'static str| (state.clone(), Key::new(key).unwrap());
    let preload = |key| State::preload(vec![read(key)], 100).remove(0);
    assert!(matches!(
        state.get_preloaded(preload("k")),
        InMemory::Found(_)
    ));
    assert!(matches!(
        state.get_preloaded(preload("new")),
        InMemory::Absent
    ));
    // The value has 10 bytes.
    assert_eq!(State::preload(vec![read("k"); 5], 35).len(), 3);
    let too_large = State::preload(vec![read("k"); 5], 9).remove(4);
    assert!(matches!(state.get_preloaded(too_large), InMemory::Unknown));

    for (key, change) in [
        ("k", set("k")),
        ("new", set("new")),
        ("k", delete_under("k")),
    ] {
        let loaded = preload(key);
        applied(&state, 1, 1_000, change);
        assert!(
            matches!(state.get_preloaded(loaded), InMemory::Unknown),
            "{key}"
        );
    }
    let loaded = preload("absent");
    counted(&state, 1, &[]);
    assert!(matches!(state.get_preloaded(loaded), InMemory::Unknown));
}

#[tokio::test]
async fn scan_continues_past_removed_rows() {
    let state = empty();
    counted(&state, 1 << 20, &["a", "b", "c"]);
    let first = state.scan(b"", b"", 2, ScanContent::Values).unwrap();
    assert_eq!(
        (first.entries.len(), first.next),
        (0, Some(after(b"b"))),
        "the rows go on behind those that are gone"
    );
    let last = state
        .scan(b"", &after(b"b"), 2, ScanContent::Values)
        .unwrap();
    assert_eq!((last.entries.len(), last.next), (0, None));
}

#[tokio::test]
async fn a_scan_of_keys_reads_no_values_and_one_of_values_reads_each_once() {
    let state = empty();
    for key in ["a", "b", "c"] {
        applied(&state, 1, 1_000, set(key));
    }
    let store = counted(&state, 1 << 20, &[]);
    let keys = state.scan(b"", b"", 10, ScanContent::Records).unwrap();
    assert_eq!(keys.entries.len(), 3);
    assert!(keys.entries.iter().all(|(_, view)| view.value().is_none()));
    assert_eq!(
        (store.reads(Family::Entry), store.reads(Family::Value)),
        (0, 0),
        "the rows of the scan say all"
    );

    let values = state.scan(b"", b"", 10, ScanContent::Values).unwrap();
    let values: Vec<_> = values
        .entries
        .iter()
        .map(|(_, view)| view.value().unwrap())
        .collect();
    assert_eq!(values, ["value of a", "value of b", "value of c"]);
    assert_eq!(
        (store.reads(Family::Entry), store.reads(Family::Value)),
        (0, 3),
    );

    // What is in memory is not read again.
    let before = store.reads(Family::Value);
    state.get(&Key::new("b").unwrap()).unwrap();
    state.scan(b"", b"", 10, ScanContent::Values).unwrap();
    assert_eq!(store.reads(Family::Value) - before, 1 + 2);
}

fn delete_under(prefix: &'static str) -> peer::command::Op {
    let scope = Scope::prefix(prefix).unwrap();
    peer::command::Op::AddBarrier(peer::AddBarrier {
        scope: Some(scope.into()),
        deletes: true,
    })
}

#[tokio::test]
async fn scan_skips_barrier_deleted_values_unread() {
    const GONE: usize = 5_000;
    let state = empty();
    for n in 0..GONE {
        applied(&state, 1, 1_000, set(&format!("a{n:04}")));
    }
    applied(&state, 1, 1_000, set("b"));
    let store = counted(&state, 1, &[]);
    applied(&state, 1, 2_000, delete_under("a"));

    let first = state.scan(b"", b"", 16, ScanContent::Values).unwrap();
    assert_eq!(
        (first.entries.len(), first.next),
        (0, Some(after(b"a4095"))),
        "it goes on within one call, and not for ever"
    );
    assert_eq!(store.reads(Family::Value), 0);
    let last = state.scan(b"", &after(b"a4095"), 16, ScanContent::Values);
    let last = last.unwrap();
    assert_eq!((last.entries.len(), last.next), (1, None));
    assert_eq!(store.reads(Family::Value), 1);
}

#[tokio::test]
async fn a_scan_ends_though_barriers_are_retired_all_the_while() {
    let state = empty();
    for n in 0..1_000 {
        applied(&state, 1, 1_000, set(&format!("k{n:03}")));
    }
    let store = counted(&state, 1 << 20, &[]);
    store.retiring.set(Arc::downgrade(&state)).unwrap();
    let all = state.scan(b"", b"", 4_096, ScanContent::Records).unwrap();
    assert_eq!((all.entries.len(), all.next), (1_000, None));
    assert!(store.scanned.load(Ordering::Relaxed) < 1_100);
}

/// An entry says more than what its key's tombstone could.
#[tokio::test]
async fn fetch_over_an_entry_skips_tombstone_lookup() {
    let state = empty();
    let store = counted(&state, 1 << 20, &[]);
    let fetched = |started| {
        let result = peer::commit_fetch::Result::Fetched(peer::Fetched::default());
        peer::command::Op::CommitFetch(peer::CommitFetch {
            key: "k".into(),
            fetch_started_revision: started,
            term: 1,
            result: Some(result),
            ..Default::default()
        })
    };
    applied(&state, 1, 1_000, delete("k"));
    applied(&state, 1, 1_000, fetched(1));
    let before = store.reads(Family::Tombstone);
    let fenced = applied(&state, 1, 1_000, fetched(1));
    assert!(matches!(fenced, Some(peer::outcome::Result::Fenced(_))));
    let done = applied(&state, 1, 1_000, fetched(2));
    assert!(matches!(done, Some(peer::outcome::Result::Done(_))));
    assert_eq!(store.reads(Family::Tombstone), before);
}

/// Nothing fits into memory: all is on disk.
#[tokio::test]
async fn apply_reads_records_without_values() {
    let state = empty();
    applied(&state, 1, 1_000, set("a"));
    let store = counted(&state, 1, &[]);
    applied(&state, 1, 2_000, set("a"));
    let invalidate = peer::command::Op::Invalidate(peer::Invalidate { key: "a".into() });
    applied(&state, 1, 3_000, invalidate);
    assert_eq!(
        (store.reads(Family::Entry), store.reads(Family::Value)),
        (2, 0)
    );

    // The value is still the key's.
    let read = state.get(&Key::new("a").unwrap()).unwrap().unwrap();
    assert_eq!(read.value().as_deref(), Some(&b"value of a"[..]));
    assert_eq!((read.version(), read.changed()), (2, 3));
}

fn delete(key: &str) -> peer::command::Op {
    peer::command::Op::Delete(peer::Delete {
        key: Bytes::copy_from_slice(key.as_bytes()),
    })
}

/// How many of a thousand keys that nobody ever set cost a read of the disk.
fn reads_for_absent_keys(state: &State, store: &CountingStore) -> usize {
    let before = store.reads(Family::Entry);
    for n in 0..1_000 {
        let absent = Key::new(format!("absent{n}")).unwrap();
        assert!(state.get(&absent).unwrap().is_none());
    }
    store.reads(Family::Entry) - before
}

async fn until_loaded(state: &State) {
    let loaded = async {
        let absent_key = Key::new("nobody's").unwrap();
        while !matches!(state.peek_in_memory(&absent_key), InMemory::Absent) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(30), loaded).await.unwrap();
}

/// There is no runtime here, so nothing can be loaded in the background.
#[test]
fn new_state_knows_at_once_that_a_key_is_absent() {
    let found = empty().peek_in_memory(&Key::new("k").unwrap());
    assert!(matches!(found, InMemory::Absent));
}

#[tokio::test]
async fn a_miss_for_an_absent_key_reads_no_disk_after_evictions_and_a_restart() {
    const KEYS: usize = 4_000;
    let state = empty();
    let mut store = counted(&state, 1 << 17, &[]);
    state.load_memory();
    until_loaded(&state).await;
    for n in 0..KEYS {
        applied(&state, 1, 1_000, set(&format!("k{n}")));
    }
    assert!(state.memory_use().evicted > 2_000);
    assert!(
        store.reads(Family::Entry) < 100,
        "nor does a set of a new key"
    );
    assert!(reads_for_absent_keys(&state, &store) < 50);

    // Another memory over the same store, too small for all of it.
    store = counted(&state, 1 << 17, &[]);
    state.load_memory();
    until_loaded(&state).await;
    assert!(reads_for_absent_keys(&state, &store) < 50);
    let read = |n| state.get(&Key::new(format!("k{n}")).unwrap()).unwrap();
    assert!((0..KEYS).all(|n| read(n).is_some()));
}

#[tokio::test]
#[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
async fn key_churn_keeps_misses_off_the_disk() {
    let state = empty();
    let store = counted(&state, 1 << 15, &[]);
    state.load_memory();
    until_loaded(&state).await;
    for n in 0..10_000 {
        applied(&state, 1, 1_000, set(&format!("k{n}")));
        applied(&state, 1, 1_000, set(&format!("stays{}", n % 300)));
        if n >= 300 {
            applied(&state, 1, 1_000, delete(&format!("k{}", n - 300)));
        }
        // The other filter is filled beside.
        tokio::task::yield_now().await;
    }
    assert!(state.memory_use().evicted > 5_000);
    assert!(reads_for_absent_keys(&state, &store) < 400);
    let stays = |n| state.get(&Key::new(format!("stays{n}")).unwrap()).unwrap();
    assert!((0..300).all(|n| stays(n).is_some()));
}

#[tokio::test]
async fn apply_writes_client_head_once_per_batch() {
    const ENTRIES: u64 = 10;
    const COMMANDS: u64 = 1_000;
    let state = empty();
    let store = counted(&state, 1 << 24, &[]);
    let command = |seq| peer::Command {
        request_id: Some(holdfast_proto::v1::RequestId {
            client: Bytes::from_static(&[7; 16]),
            seq,
            done_below: 0,
        }),
        op: Some(set(&format!("k{seq}"))),
        ..Default::default()
    };
    let entry = |index: u64| {
        let entry = peer::LogEntry {
            format: 1,
            stamp_ms: 1_000,
            commands: (0..COMMANDS)
                .map(|n| command(index * COMMANDS + n))
                .collect(),
        };
        Committed {
            log_id: LogId { term: 1, index },
            payload: CommittedPayload::Commands(prost::Message::encode_to_vec(&entry).into()),
        }
    };
    let run: Vec<_> = (1..=ENTRIES).map(entry).collect();
    let outcomes = state.apply(&run).unwrap();
    assert_eq!(outcomes.len() as u64, ENTRIES);
    assert!(
        outcomes
            .iter()
            .all(|outcomes| outcomes.len() as u64 == COMMANDS)
    );
    let batches = store.batches.lock();
    assert_eq!(batches.len(), 2, "5 and 5 entries");
    let head = format!(
        "Put(Client, {:?}",
        Bytes::from([b"h".as_slice(), &[7; 16]].concat())
    );
    for batch in batches.iter() {
        assert_eq!(batch.matches(&head).count(), 1);
    }
}

proptest! {
    #[test]
    fn after_returns_the_immediate_successor_key(a in proptest::collection::vec(any::<u8>(), 1..8), b in proptest::collection::vec(any::<u8>(), 1..8)) {
        prop_assert_eq!(b > a, b.as_slice() >= &after(&a)[..]);
    }
}
