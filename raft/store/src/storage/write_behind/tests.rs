//! Tests of the write-behind buffer's scans and budget.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::{budget::BUFFER_BYTES_MAX, *};
use crate::storage::memory::MemoryDisk;

fn budget(bytes: usize) -> Arc<WriteBehindBudget> {
    Arc::new(WriteBehindBudget::new(bytes))
}

fn put(family: Family, key: impl AsRef<[u8]>, bytes: usize) -> StateBatch {
    let mut batch = StateBatch::default();
    batch.put(family, key, vec![7; bytes]);
    batch
}

#[test]
fn inline_batch_defers_the_engine_write() {
    let engine = MemoryDisk::default().open_state(0).unwrap();
    let behind = WriteBehind::new(engine.clone(), budget(usize::MAX));
    let engine_has_it_after = |batch| {
        behind.write(batch).unwrap();
        end(behind.passing.lock().take());
        engine.get(Family::Value, b"large").unwrap().is_some()
    };
    let large = put(Family::Value, "large", BUFFER_BYTES_MAX);

    assert!(behind.takes_at_once());
    assert!(!engine_has_it_after(large));
    assert!(!behind.takes_at_once());
    assert!(engine_has_it_after(StateBatch::default()));
    assert!(behind.takes_at_once());
}

#[test]
fn all_shards_share_one_budget() {
    const LIMIT: usize = 1 << 20;
    const ROW: usize = RECORD_BYTES + 4 + 1_000;
    for shards in [1, 32] {
        let (disk, budget) = (MemoryDisk::default(), budget(LIMIT));
        let open = |shard| WriteBehind::new(disk.open_state(shard).unwrap(), budget.clone());
        let stores: Vec<_> = (0..shards).map(open).collect();
        let mut peak = 0;
        for n in 0..4_000_u32 {
            let store = &stores[n as usize % stores.len()];
            let batch = put(Family::Value, n.to_be_bytes(), 1_000);
            store.write(batch).unwrap();
            peak = peak.max(budget.used_bytes());
        }
        // Each buffer may be exceeded by one batch.
        let allowed = LIMIT / 4..=LIMIT + 2 * stores.len() * ROW;
        assert!(allowed.contains(&peak), "{peak} bytes in {shards} shards");
        drop(stores);
        assert_eq!(budget.used_bytes(), 0);
    }
}

#[test]
fn sorted_copies_release_overwritten_records() {
    let engine = MemoryDisk::default().open_state(0).unwrap();
    let behind = WriteBehind::new(engine, budget(usize::MAX));
    let first = Bytes::from(vec![7; 100_000]);
    let mut batch = StateBatch::default();
    batch.put(Family::Value, "k", first.clone());
    behind.write(batch).unwrap();
    for _ in 0..100 {
        assert_eq!(behind.scan(Family::Value, b"", None).count(), 1);
    }
    behind.write(put(Family::Value, "k", 100_000)).unwrap();
    assert!(first.is_unique());
}

#[test]
fn entry_and_value_of_one_key_change_independently() {
    let engine = MemoryDisk::default().open_state(0).unwrap();
    let behind = WriteBehind::new(engine.clone(), budget(usize::MAX));
    behind.write(put(Family::Value, "flushed", 1)).unwrap();
    behind.flush().unwrap();

    let mut batch = put(Family::Entry, "flushed", 2);
    batch.put_new(Family::Entry, b"cancelled", Bytes::new().into());
    batch.put(Family::Value, "cancelled", vec![7; 3]);
    batch.delete(Family::Entry, "cancelled");
    behind.write(batch).unwrap();

    let check = |store: &dyn StateStore| {
        let sizes = |family| {
            let rows = store.scan(family, b"", None);
            rows.map(|row| row.unwrap().1.len()).collect::<Vec<_>>()
        };
        assert_eq!(sizes(Family::Entry), [2]);
        assert_eq!(sizes(Family::Value), [3, 1]);
        assert!(store.get(Family::Value, b"flushed").unwrap().is_some());
        assert!(store.get(Family::Entry, b"cancelled").unwrap().is_none());
    };
    check(&behind);
    behind.flush().unwrap();
    check(&*engine);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    /// Each scan is read only after the next batch is written.
    #[test]
    fn scans_show_the_moment_of_their_creation(
        limit in prop_oneof![Just(20_000), Just(usize::MAX)],
        steps in prop::collection::vec(
            (prop::collection::vec(any::<(u8, Option<u8>)>(), 0..4), any::<(u8, Option<u8>)>()),
            100..300,
        ),
    ) {
        let engine = MemoryDisk::default().open_state(0).unwrap();
        let behind = WriteBehind::new(engine, budget(limit));
        let mut model = BTreeMap::<u8, u8>::new();
        for (changes, (from, until)) in steps {
            let bound = until.map(|until| [until]);
            let scan = behind.scan(Family::Entry, &[from], bound.as_ref().map(|bound| &bound[..]));
            let expected: Vec<(u8, u8)> = model
                .range(from..)
                .map(|(key, value)| (*key, *value))
                .filter(|(key, _)| until.is_none_or(|until| *key < until))
                .collect();
            let mut batch = StateBatch::default();
            for (key, value) in changes {
                if let Some(value) = value {
                    batch.put(Family::Entry, [key], vec![value]);
                    model.insert(key, value);
                } else {
                    batch.delete(Family::Entry, [key]);
                    model.remove(&key);
                }
            }
            behind.write(batch).unwrap();
            let rows = scan.map(Result::unwrap).map(|(key, value)| (key[0], value[0]));
            prop_assert_eq!(rows.collect::<Vec<_>>(), expected);
        }
    }
}
