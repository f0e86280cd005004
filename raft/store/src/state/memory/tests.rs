//! Tests the memory tier's guarantees to readers, and checks it against a model on random
//! histories.

use std::{collections::HashMap, sync::atomic::AtomicBool};

use holdfast_proto::peer::EntryRecord;
use proptest::prelude::*;

use super::*;

const UNBOUNDED: u64 = 1 << 40;
/// Enough for what the tests evict.
const FILTER_BYTES: u64 = 1 << 16;

fn key(number: usize) -> Key {
    Key::new(format!("key{number}")).unwrap()
}

fn entry(key: &Key, version: u64, size: usize) -> Entry {
    let record = EntryRecord {
        version,
        ..EntryRecord::default()
    };
    Entry::new(key, &record, &vec![7; size])
}

/// As a change.
fn set(number: usize, version: u64, size: usize) -> (Key, Option<Entry>) {
    let key = key(number);
    let entry = entry(&key, version, size);
    (key, Some(entry))
}

/// With room for so many entries with values of so many bytes under `key`.
fn with_room(entries: u64, size: usize) -> Memory {
    Memory::with_room(room_of(entries, size), FILTER_BYTES)
}

fn room_of(entries: u64, size: usize) -> u64 {
    entries * entry(&key(100), 1, size).cost()
}

fn found(memory: &Memory, key: &Key) -> Option<u64> {
    match memory.peek(key) {
        Lookup::Found(entry) => Some(entry.head().version),
        Lookup::Absent | Lookup::Unknown(_) => None,
    }
}

fn is_absent(memory: &Memory, key: &Key) -> bool {
    matches!(memory.peek(key), Lookup::Absent)
}

fn of_another_stripe(memory: &Memory, keys: &[Key]) -> Key {
    let apart = |candidate: &Key| {
        keys.iter()
            .all(|key| stripe(memory.changes.hash(key)) != stripe(memory.changes.hash(candidate)))
    };
    (1_000..).map(key).find(apart).unwrap()
}

/// Over a store that is known to be empty.
fn loaded(memory: Memory) -> Memory {
    memory.loaded();
    memory
}

#[test]
fn absent_is_certain_only_after_loading() {
    let memory = Memory::with_room(UNBOUNDED, FILTER_BYTES);
    assert!(!is_absent(&memory, &key(1)));
    assert_eq!(
        memory.load(memory.ticket(&key(2)), entry(&key(2), 5, 10)),
        LoadOutcome::Present
    );
    assert!(!is_absent(&memory, &key(1)));
    memory.loaded();
    assert!(is_absent(&memory, &key(1)));
    assert_eq!(found(&memory, &key(2)), Some(5));
}

#[test]
fn load_never_overwrites_applied_changes() {
    let memory = Memory::with_room(UNBOUNDED, FILTER_BYTES);
    let other = of_another_stripe(&memory, &[key(1), key(2)]);
    let tickets = [&key(1), &key(2), &other].map(|key| memory.ticket(key));
    memory.apply([set(1, 2, 10), (key(2), None)]);
    assert_eq!(
        memory.load(tickets[0], entry(&key(1), 1, 10)),
        LoadOutcome::Present
    );
    assert_eq!(
        memory.load(tickets[1], entry(&key(2), 1, 10)),
        LoadOutcome::Changed
    );
    assert_eq!(
        memory.load(tickets[2], entry(&other, 1, 10)),
        LoadOutcome::Present
    );
    memory.loaded();
    assert_eq!(
        (found(&memory, &key(1)), found(&memory, &other)),
        (Some(2), Some(1))
    );
    assert!(is_absent(&memory, &key(2)));
}

#[test]
fn load_records_overflow_instead_of_evicting() {
    let memory = with_room(2, 10);
    let outcomes =
        [100, 101, 102].map(|n| memory.load(memory.ticket(&key(n)), entry(&key(n), 1, 10)));
    assert_eq!(
        outcomes,
        [
            LoadOutcome::Present,
            LoadOutcome::Present,
            LoadOutcome::Full
        ]
    );
    memory.note_stored(&key(103));
    memory.loaded();
    assert!([102, 103].iter().all(|&n| !is_absent(&memory, &key(n))));
    assert!(is_absent(&memory, &key(104)));
    assert_eq!((memory.entries(), memory.evicted_total()), (2, 0));
}

#[test]
fn a_miss_for_an_absent_key_needs_no_disk_after_evictions() {
    let memory = loaded(with_room(10, 10));
    memory.apply((0..1_000).map(|n| set(n, 1, 10)));
    assert_eq!(memory.evicted_total(), 990);
    assert!((0..1_000).all(|n| !is_absent(&memory, &key(n))));
    let absent = (1_000..11_000).filter(|n| is_absent(&memory, &key(*n)));
    assert!(absent.count() > 9_900);
}

#[test]
fn saturated_filter_is_rebuilt_from_the_store() {
    let memory = loaded(Memory::with_room(room_of(10, 10), 256));
    for n in 0..2_000 {
        memory.apply([set(n, 1, 10)]);
    }
    // Of all these the store has the last 100.
    assert!(memory.filter_is_saturated());
    let rebuild = memory.rebuild_filter().unwrap();
    (1_900..2_000).for_each(|n| rebuild.note_stored(&key(n)));
    // What is only in memory now is evicted while the other filter is filled.
    memory.apply((2_000..2_020).map(|n| set(n, 1, 10)));
    rebuild.finish();
    assert!((1_900..2_020).all(|n| !is_absent(&memory, &key(n))));
    assert!((0..1_900).filter(|n| is_absent(&memory, &key(*n))).count() > 1_700);
    assert!(!memory.filter_is_saturated());
}

#[test]
fn a_fill_loses_to_any_change_since_its_ticket() {
    let memory = Memory::with_room(UNBOUNDED, FILTER_BYTES);
    let ticket = memory.ticket(&key(1));
    memory.apply([set(1, 2, 10), (key(1), None)]);
    assert!(
        !memory.fill(ticket, entry(&key(1), 1, 10)),
        "set and deleted since"
    );
    assert!(memory.fill(memory.ticket(&key(1)), entry(&key(1), 3, 10)));
    assert!(
        !memory.fill(memory.ticket(&key(1)), entry(&key(1), 1, 10)),
        "it is there"
    );
    assert_eq!(found(&memory, &key(1)), Some(3));
    assert_eq!(
        memory.bytes(),
        entry(&key(1), 3, 10).cost(),
        "refused fills give their room back"
    );
}

#[test]
fn a_fill_loses_to_an_eviction_since_its_ticket() {
    let memory = with_room(1, 10);
    let ticket = memory.ticket(&key(100));
    assert!(memory.fill(memory.ticket(&key(100)), entry(&key(100), 5, 10)));
    memory.apply([set(101, 1, 10)]);
    assert_eq!(memory.evicted_total(), 1);
    assert!(
        !memory.fill(ticket, entry(&key(100), 4, 10)),
        "a reader may have seen version 5"
    );
}

#[test]
fn evicted_key_is_not_reported_absent() {
    let memory = loaded(with_room(2, 10));
    memory.apply([set(100, 1, 10), set(101, 2, 10)]);
    assert!(is_absent(&memory, &key(102)));
    memory.apply([set(102, 3, 10)]);
    assert_eq!((memory.entries(), memory.evicted_total()), (2, 1));
    assert!(matches!(memory.get(&key(100)), Lookup::Unknown(_)));
}

#[test]
fn an_entry_over_the_whole_budget_is_not_kept_and_not_denied() {
    let memory = loaded(with_room(2, 10));
    memory.apply([set(100, 1, 10), set(101, 2, 10)]);
    memory.apply([set(100, 3, 10_000)]);
    assert!(matches!(memory.get(&key(100)), Lookup::Unknown(_)));
    assert!(!memory.fill(memory.ticket(&key(100)), entry(&key(100), 3, 10_000)));
    assert_eq!(
        (
            memory.entries(),
            found(&memory, &key(101)),
            memory.evicted_total()
        ),
        (1, Some(2), 0)
    );
}

#[test]
fn an_entry_larger_than_a_segments_share_is_kept() {
    let memory = loaded(Memory::with_room(16 * SEGMENT_BYTES, FILTER_BYTES));
    assert_eq!(memory.segments.len(), 16);
    memory.apply((0..20).map(|n| set(n, 1, 2 * SEGMENT_BYTES as usize)));
    assert!(memory.entry_bytes() <= memory.bytes_max());
    assert_eq!(memory.entries(), 7, "as many as fit with their overhead");
    assert_eq!(memory.evicted_total(), 13);
}

#[test]
fn values_are_freed_at_once_when_their_entry_goes() {
    let memory = with_room(2, 10);
    let put = |n: usize| -> Entry {
        let (key, entry) = set(n, 1, 10);
        memory.apply([(key, entry.clone())]);
        entry.unwrap()
    };
    // But for the test's.
    let is_freed = |entry: &Entry| entry.0.with_arc(|entry| entry.is_unique());
    let overwritten = put(100);
    let removed = put(100);
    assert!(is_freed(&overwritten) && !is_freed(&removed));
    memory.apply([(key(100), None)]);
    assert!(is_freed(&removed));
    let (evicted, kept) = (put(101), put(102));
    put(103);
    assert!(is_freed(&evicted) && !is_freed(&kept));
}

#[test]
fn a_key_rewritten_for_ever_leaves_nothing_behind() {
    let memory = loaded(Memory::with_room(UNBOUNDED, FILTER_BYTES));
    for version in 0..10_000 {
        memory.apply([set(1, version, version as usize % 100)]);
        if version % 3 == 0 {
            memory.apply([(key(1), None)]);
        }
    }
    memory.apply([set(1, 1, 10)]);
    assert_eq!(
        (memory.entries(), memory.bytes()),
        (1, entry(&key(1), 1, 10).cost())
    );
    assert_eq!(
        memory
            .segments
            .iter()
            .map(|segment| segment.table.len())
            .sum::<usize>(),
        1
    );
}

#[test]
fn overwrite_keeps_read_frequency() {
    let memory = with_room(3, 10);
    memory.apply((100..103).map(|n| set(n, 1, 10)));
    (0..2).for_each(|_| drop(memory.get(&key(100))));
    memory.apply([set(100, 2, 10), set(103, 1, 10)]);
    assert_eq!(found(&memory, &key(100)), Some(2), "it was read twice");
    assert_eq!(found(&memory, &key(101)), None);
}

#[test]
fn scan_does_not_evict_hot_keys() {
    let memory = with_room(100, 10);
    memory.apply((100..150).map(|n| set(n, 1, 10)));
    for n in 200..10_000 {
        if n % 20 == 0 {
            (100..150).for_each(|hot| drop(memory.get(&key(hot))));
        }
        memory.fill(memory.ticket(&key(n)), entry(&key(n), 1, 10));
    }
    assert!(memory.evicted_total() > 9_000);
    assert_eq!(
        (100..150)
            .filter(|n| found(&memory, &key(*n)).is_some())
            .count(),
        50
    );
}

#[test]
fn peek_does_not_keep_a_key() {
    let memory = with_room(2, 10);
    memory.apply((100..102).map(|n| set(n, 1, 10)));
    (0..5).for_each(|_| drop(memory.peek(&key(100))));
    memory.apply([set(102, 1, 10)]);
    assert_eq!(
        (found(&memory, &key(100)), found(&memory, &key(101))),
        (None, Some(1))
    );
}

#[test]
fn segments_stay_balanced_under_eviction() {
    let memory = Memory::with_room(4 * SEGMENT_BYTES, FILTER_BYTES);
    memory.apply((0..60_000).map(|n| set(n, 1, 1_000)));
    let sizes: Vec<u64> = memory
        .segments
        .iter()
        .map(|segment| segment.lock().bytes())
        .collect();
    assert_eq!(sizes.iter().sum::<u64>(), memory.entry_bytes());
    assert!(memory.evicted_total() > 40_000);
    assert!(
        sizes
            .iter()
            .all(|size| size.abs_diff(SEGMENT_BYTES) < SEGMENT_BYTES / 10),
        "{sizes:?}"
    );
}

#[derive(Debug, Clone)]
enum Step {
    Set {
        key: usize,
        size: usize,
    },
    Delete {
        key: usize,
    },
    Read {
        key: usize,
    },
    /// A reader that missed goes to the store …
    Fetch {
        key: usize,
    },
    /// … and puts what it found, any time later.
    Fill {
        reader: usize,
    },
    /// A whole pass over the store.
    Load,
    /// Another one, for the filter.
    Renew,
}

fn step() -> impl Strategy<Value = Step> {
    let key = 0..12usize;
    prop_oneof![
        6 => (key.clone(), 0..3_000usize).prop_map(|(key, size)| Step::Set { key, size }),
        2 => key.clone().prop_map(|key| Step::Delete { key }),
        4 => key.clone().prop_map(|key| Step::Read { key }),
        4 => key.prop_map(|key| Step::Fetch { key }),
        4 => (0..8usize).prop_map(|reader| Step::Fill { reader }),
        1 => Just(Step::Load),
        1 => Just(Step::Renew),
    ]
}

/// Plays the steps on a memory and on a map that stands for the store, and compares after each.
fn play(memory: &Memory, steps: Vec<Step>) {
    let mut store: HashMap<usize, Entry> = HashMap::new();
    let mut fetched: Vec<(FillTicket, Entry)> = Vec::new();
    for (version, step) in (1..).zip(steps) {
        match step {
            Step::Set { key: n, size } => {
                store.insert(n, entry(&key(n), version, size));
                memory.apply([(key(n), store.get(&n).cloned())]);
            }
            Step::Delete { key: n } => {
                store.remove(&n);
                memory.apply([(key(n), None)]);
            }
            Step::Read { key: n } => drop(memory.get(&key(n))),
            Step::Fetch { key: n } => {
                if let (Lookup::Unknown(ticket), Some(entry)) = (memory.get(&key(n)), store.get(&n))
                {
                    fetched.push((ticket, entry.clone()));
                }
            }
            Step::Fill { reader } if reader < fetched.len() => {
                let (ticket, entry) = fetched.swap_remove(reader);
                memory.fill(ticket, entry);
            }
            Step::Fill { .. } => {}
            Step::Load => load_all(memory, &store),
            Step::Renew => {
                let Some(rebuild) = memory.rebuild_filter() else {
                    continue;
                };
                store.keys().for_each(|n| rebuild.note_stored(&key(*n)));
                rebuild.finish();
            }
        }
        compare(memory, &store);
    }
}

fn load_all(memory: &Memory, store: &HashMap<usize, Entry>) {
    for (n, entry) in store {
        memory.load(memory.ticket(&key(*n)), entry.clone());
    }
    memory.loaded();
}

fn compare(memory: &Memory, store: &HashMap<usize, Entry>) {
    let mut bytes = 0;
    for n in 0..12 {
        match memory.peek(&key(n)) {
            Lookup::Found(entry) => {
                assert!(
                    store
                        .get(&n)
                        .is_some_and(|latest| latest.head().version == entry.head().version),
                    "{} is not the latest",
                    key(n)
                );
                bytes += entry.cost();
            }
            Lookup::Absent => assert!(!store.contains_key(&n), "{} is in the store", key(n)),
            Lookup::Unknown(_) => {}
        }
    }
    assert_eq!(memory.entry_bytes(), bytes, "every byte is accounted for");
    assert!(bytes <= memory.bytes_max());
}

proptest! {
    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
    fn unbounded_memory_mirrors_the_state(steps in prop::collection::vec(step(), 0..200)) {
        let memory = loaded(Memory::with_room(UNBOUNDED, FILTER_BYTES));
        play(&memory, steps);
        prop_assert!((0..12).all(|n| !matches!(memory.peek(&key(n)), Lookup::Unknown(_))));
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
    fn bounded_memory_never_contradicts_the_state(steps in prop::collection::vec(step(), 0..300), room in 2_000..12_000u64) {
        play(&Memory::with_room(room, 32), steps);
    }
}

const STRESS_KEYS: usize = 64;

/// What the store and the applied state hold of each key: a version, odd while the key is deleted.
struct Versions {
    store: Vec<AtomicU64>,
    applied: Vec<AtomicU64>,
    done: AtomicBool,
}

fn is_alive(version: u64) -> bool {
    version.is_multiple_of(2)
}

/// Ends the other threads, also when this one panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// One run after another in the order of the module's documentation.
fn stress_apply(memory: &Memory, versions: &Versions) {
    let _done = StopOnDrop(&versions.done);
    let mut random = 88_172_645_463_325_252u64;
    for _ in 0..10_000 {
        let mut run = Vec::new();
        for _ in 0..4 {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            let n = random as usize % STRESS_KEYS;
            if run.iter().all(|(other, _)| *other != n) {
                let version = versions.store[n].load(Ordering::SeqCst);
                // From alive to the next one alive or deleted, from deleted to alive.
                run.push((
                    n,
                    version
                        + if is_alive(version) && random >> 62 > 0 {
                            2
                        } else {
                            1
                        },
                ));
            }
        }
        for (n, version) in &run {
            versions.store[*n].store(*version, Ordering::SeqCst);
        }
        std::thread::yield_now();
        memory.apply(run.iter().map(|(n, version)| {
            (
                key(*n),
                is_alive(*version).then(|| entry(&key(*n), *version, 10)),
            )
        }));
        for (n, version) in &run {
            versions.applied[*n].store(*version, Ordering::SeqCst);
        }
    }
}

/// Reads the store for every key that is missing, and only then puts what it read: long after the
/// tickets.
fn stress_fill(memory: &Memory, versions: &Versions) {
    let mut filled = 0;
    while !versions.done.load(Ordering::SeqCst) {
        let mut fetched = Vec::new();
        for (n, stored) in versions.store.iter().enumerate() {
            let Lookup::Unknown(ticket) = memory.peek(&key(n)) else {
                continue;
            };
            let version = stored.load(Ordering::SeqCst);
            if is_alive(version) {
                fetched.push((ticket, entry(&key(n), version, 10)));
            }
        }
        std::thread::yield_now();
        filled += fetched
            .into_iter()
            .filter(|(ticket, entry)| memory.fill(*ticket, entry.clone()))
            .count();
    }
    assert!(filled > 0);
}

fn stress_read(memory: &Memory, versions: &Versions) {
    let mut seen = [0; STRESS_KEYS];
    while !versions.done.load(Ordering::SeqCst) {
        for (n, seen) in seen.iter_mut().enumerate() {
            let applied = versions.applied[n].load(Ordering::SeqCst);
            match memory.get(&key(n)) {
                Lookup::Found(entry) => {
                    let version = entry.head().version;
                    assert!(
                        version >= *seen,
                        "{} went back from {seen} to {version}",
                        key(n)
                    );
                    assert!(
                        version >= applied,
                        "{} is {version} after {applied} was applied",
                        key(n)
                    );
                    *seen = version;
                }
                Lookup::Unknown(_) => {}
                Lookup::Absent => panic!("memory was never complete"),
            }
        }
        std::thread::yield_now();
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
fn readers_never_see_a_key_go_back_while_it_is_applied_filled_and_evicted() {
    let memory = with_room(STRESS_KEYS as u64 / 4, 10);
    let zeros = || (0..STRESS_KEYS).map(|_| AtomicU64::new(0)).collect();
    let versions = Versions {
        store: zeros(),
        applied: zeros(),
        done: AtomicBool::new(false),
    };
    std::thread::scope(|scope| {
        scope.spawn(|| stress_apply(&memory, &versions));
        for _ in 0..2 {
            scope.spawn(|| stress_fill(&memory, &versions));
            scope.spawn(|| stress_read(&memory, &versions));
        }
    });
    assert!(memory.evicted_total() > 0 && memory.entry_bytes() <= memory.bytes_max());
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
fn stored_key_is_never_absent_under_concurrency() {
    const STORED: std::ops::Range<usize> = 100..130;
    // A filter of one block, so that it is worn all the time.
    let memories: Vec<Memory> = (0..200)
        .map(|_| Memory::with_room(room_of(10, 10), 32))
        .collect();
    let now = AtomicUsize::new(0);
    let done = AtomicBool::new(false);
    let renewed = AtomicU64::new(0);
    let memory = || memories.get(now.load(Ordering::SeqCst));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _done = StopOnDrop(&done);
            for memory in &memories {
                for n in STORED {
                    memory.load(memory.ticket(&key(n)), entry(&key(n), 1, 10));
                }
                memory.loaded();
                // All are evicted and filled again, now and then.
                for n in STORED.cycle().take(1_000) {
                    memory.fill(memory.ticket(&key(n)), entry(&key(n), 1, 10));
                }
                now.fetch_add(1, Ordering::SeqCst);
            }
        });
        scope.spawn(|| {
            while !done.load(Ordering::SeqCst) {
                if let Some(rebuild) = memory().and_then(Memory::rebuild_filter) {
                    STORED.for_each(|n| rebuild.note_stored(&key(n)));
                    rebuild.finish();
                    renewed.fetch_add(1, Ordering::SeqCst);
                }
            }
        });
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(Ordering::SeqCst) {
                    for (n, memory) in STORED.zip(std::iter::repeat_with(memory)) {
                        let is_absent = memory.is_some_and(|memory| is_absent(memory, &key(n)));
                        assert!(!is_absent, "{} is in the store", key(n));
                    }
                }
            });
        }
    });
    assert!(renewed.load(Ordering::SeqCst) > 0);
}
