//! Tests which rows an entry has in the store, before and after feature level 15.

use std::{sync::Arc, time::Duration};

use holdfast_proto::{
    Key, Scope, content_hash,
    peer::{self, command::Op},
    timeline::FOREVER,
};

use super::{applied, empty};
use crate::{
    state::{
        Committed, CommittedPayload, Generation, State,
        hash::HashSum,
        memory::Lookup,
        read::{read_entry, scan::ScanContent},
        record,
    },
    storage::Family,
};

fn raise(level: u32) -> Op {
    Op::RaiseFeatureLevel(peer::RaiseFeatureLevel { level })
}

fn at_level(level: u32) -> Arc<State> {
    let state = empty();
    apply(&state, 1_000, raise(level));
    state
}

/// Applies a command, and checks the state hash against the stored rows.
fn apply(state: &Arc<State>, now: u64, op: Op) {
    applied(state, 1, now, op);
    let stored = HashSum::of(state.generation().store.as_ref()).unwrap();
    assert_eq!(state.applied_record().hash_sum, stored.0);
}

fn key() -> Key {
    Key::new("k").unwrap()
}

fn lifetime(fresh_ms: u64) -> peer::Lifetime {
    peer::Lifetime {
        fresh_ms,
        refresh_after_ms: FOREVER,
        ..Default::default()
    }
}

fn set(bytes: usize, fresh_ms: u64) -> Op {
    Op::Set(peer::Set {
        key: "k".into(),
        value: vec![7; bytes].into(),
        lifetime: Some(lifetime(fresh_ms)),
        ..Default::default()
    })
}

fn sweep(changed: u64) -> Op {
    let keys = vec![peer::SweepKey {
        key: "k".into(),
        changed,
    }];
    Op::Sweep(peer::Sweep {
        keys,
        ..Default::default()
    })
}

fn expiry_rows(state: &State) -> Vec<u64> {
    let rows = state.due(record::DueKind::Expire, 0, None, FOREVER - 1, 10);
    rows.unwrap().into_iter().map(|(at, _)| at).collect()
}

/// Returns a state at revision 2 whose entry expires at 2,500 and has its expiry row at 2,000.
fn with_early_row() -> Arc<State> {
    let state = at_level(15);
    apply(&state, 1_000, set(10, 1_000));
    apply(&state, 1_500, set(10, 1_000));
    assert_eq!(expiry_rows(&state), [2_000]);
    state
}

#[tokio::test]
async fn overwrite_keeps_the_expiry_row_from_level_15() {
    let state = at_level(14);
    apply(&state, 1_000, set(10, 1_000));
    apply(&state, 1_100, set(10, 1_000));
    assert_eq!(expiry_rows(&state), [2_100]);
    apply(&state, 1_100, raise(15));
    apply(&state, 1_200, set(10, 1_000));
    assert_eq!(expiry_rows(&state), [2_100]);
}

#[tokio::test]
async fn sweep_refiles_an_early_row_without_a_revision() {
    // With 1, the leader read the entry before its last overwrite.
    for (now, changed) in [(2_000, 2), (2_000, 1), (2_500, 1)] {
        let state = with_early_row();
        let before = state.applied_record().hash_sum;
        apply(&state, now, sweep(changed));
        assert_eq!(expiry_rows(&state), [2_500]);
        assert_eq!(state.applied().revision, 2);
        assert_eq!(state.applied_record().hash_sum, before);

        apply(&state, 2_500, sweep(2));
        assert!(state.get(&key()).unwrap().is_none());
        assert!(expiry_rows(&state).is_empty());
    }
}

#[tokio::test]
async fn early_row_is_moved_or_removed_when_it_cannot_stay() {
    let fetched = peer::Fetched {
        lifetime: Some(lifetime(1_000)),
        ..Default::default()
    };
    let fetch = Op::CommitFetch(peer::CommitFetch {
        key: "k".into(),
        fetch_started_revision: 2,
        term: 1,
        result: Some(peer::commit_fetch::Result::Fetched(fetched)),
        fetched_by: 1,
    });
    let delete = Op::Delete(peer::Delete { key: "k".into() });
    for (case, now, op, rows) in [
        ("shortened", 1_600, set(10, 100), vec![1_700_u64]),
        ("due", 2_000, set(10, 1_000), vec![3_000]),
        ("large", 1_600, set(32 << 10, 1_000), vec![2_600]),
        ("fetched", 1_600, fetch, vec![2_600]),
        ("persisted", 1_600, set(10, FOREVER), vec![]),
        ("deleted", 1_600, delete, vec![]),
        ("expired", 2_500, sweep(2), vec![]),
    ] {
        let state = with_early_row();
        apply(&state, now, op);
        assert_eq!(expiry_rows(&state), rows, "{case}");
    }
}

/// Where apply finds an entry.
#[derive(Clone, Copy)]
enum Residence {
    Written,
    Cold,
    Read,
    Loaded,
}

impl Residence {
    const ALL: [Self; 4] = [Self::Written, Self::Cold, Self::Read, Self::Loaded];

    async fn arrange(self, state: &Arc<State>) {
        match self {
            Self::Written => {}
            Self::Cold => clear_memory(state),
            Self::Read => {
                clear_memory(state);
                assert!(state.get(&key()).unwrap().is_some());
            }
            Self::Loaded => {
                clear_memory(state);
                state.load_memory();
                let loaded = async {
                    while !is_resident(state) {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                };
                tokio::time::timeout(Duration::from_secs(30), loaded)
                    .await
                    .unwrap();
            }
        }
    }
}

fn clear_memory(state: &State) {
    state.flush().unwrap();
    let store = state.generation().store.clone();
    let generation = Generation::new(store, state.visible(), 1 << 20).unwrap();
    state.generation.store(Arc::new(generation));
}

fn is_resident(state: &State) -> bool {
    matches!(state.generation().memory.peek(b"k"), Lookup::Found(_))
}

fn has_row(state: &State, family: Family) -> bool {
    state
        .generation()
        .store
        .get(family, b"k")
        .unwrap()
        .is_some()
}

/// Checks the stored value, and that its layout is the one for a value written at `level`.
#[track_caller]
fn assert_stored(state: &State, level: u32, bytes: usize) {
    let store = state.generation().store.clone();
    let is_inline = level >= 15 && bytes < 1_024;
    let row = store.get(Family::Entry, b"k").unwrap().unwrap();
    assert_eq!(record::is_inline(&row), is_inline);
    assert_eq!(has_row(state, Family::Value), !is_inline);
    let entry = read_entry(store.as_ref(), b"k").unwrap().unwrap();
    assert_eq!(entry.value().unwrap(), vec![7_u8; bytes]);
}

/// Feature levels and value sizes that cover each layout and its bounds.
const LAYOUTS: [(u32, usize); 6] = [
    (14, 0),
    (14, 1_023),
    (14, 1_024),
    (15, 0),
    (15, 1_023),
    (15, 1_024),
];

/// Returns a state at level 15 with an entry that was written at `level`.
fn written_at(level: u32, bytes: usize) -> Arc<State> {
    let state = at_level(level);
    apply(&state, 1_000, set(bytes, 1_000));
    apply(&state, 1_000, raise(15));
    assert_stored(&state, level, bytes);
    state
}

#[tokio::test]
async fn overwrite_migrates_between_layouts() {
    for (level, bytes) in LAYOUTS {
        for residence in Residence::ALL {
            for new_bytes in [bytes, 10, 2_000] {
                let state = written_at(level, bytes);
                residence.arrange(&state).await;
                apply(&state, 1_100, set(new_bytes, 1_000));
                assert_stored(&state, 15, new_bytes);
                assert!(is_resident(&state));
            }
        }
    }
}

#[tokio::test]
async fn record_changes_keep_value_layout_and_residence() {
    let touch = peer::Touch {
        key: "k".into(),
        lifetime: Some(lifetime(5_000)),
        ..Default::default()
    };
    let barrier = peer::AddBarrier {
        scope: Some(Scope::All.into()),
        deletes: false,
    };
    let settle = peer::Settle {
        keys: vec!["k".into()],
        ..Default::default()
    };
    let changes = [
        (1_100, Op::Touch(touch)),
        (2_000, sweep(2)),
        (2_100, Op::AddBarrier(barrier)),
        (2_100, Op::Settle(settle)),
        (2_200, Op::Invalidate(peer::Invalidate { key: "k".into() })),
    ];
    for (level, bytes) in LAYOUTS {
        for residence in Residence::ALL {
            let state = written_at(level, bytes);
            residence.arrange(&state).await;
            for (now, op) in &changes {
                apply(&state, *now, op.clone());
                assert_stored(&state, level, bytes);
                assert_eq!(is_resident(&state), !matches!(residence, Residence::Cold));
            }
            assert_eq!(state.changed(&key()).unwrap(), 4);

            apply(&state, 2_300, Op::Delete(peer::Delete { key: "k".into() }));
            assert!(!has_row(&state, Family::Entry));
            assert!(!has_row(&state, Family::Value));
        }
    }
}

fn value_row(state: &State) -> Option<Vec<u8>> {
    let row = state.generation().store.get(Family::Value, b"k").unwrap()?;
    Some(record::decode_value(&row).unwrap().into())
}

/// Returns the value, after checking that the store and a reader agree on it.
fn value(state: &State) -> Vec<u8> {
    let stored = read_entry(state.generation().store.as_ref(), b"k").unwrap();
    let value = state.get(&key()).unwrap().unwrap().value();
    assert_eq!(stored.unwrap().value(), value);
    value.unwrap().into()
}

fn apply_patch(state: &Arc<State>, old: &[u8], patch: peer::ValuePatch) {
    apply(state, 1_100, revalidation(old, patch));
}

/// Returns a revalidation of the value `old` that no earlier change fences.
fn revalidation(old: &[u8], patch: peer::ValuePatch) -> Op {
    let revalidated = peer::Revalidated {
        lifetime: Some(lifetime(1_000)),
        content_hash: content_hash(old),
        patch: Some(Box::new(patch)),
        ..Default::default()
    };
    let commit = peer::CommitFetch {
        key: "k".into(),
        fetch_started_revision: u64::MAX,
        term: 1,
        result: Some(peer::commit_fetch::Result::Revalidated(revalidated)),
        fetched_by: 1,
    };
    Op::CommitFetch(commit)
}

#[tokio::test]
async fn patches_leave_the_value_row_until_an_overwrite() {
    for residence in Residence::ALL {
        let state = written_at(15, 4_000);
        let mut old = vec![7; 4_000];
        for (range, middle) in [(500..510, "shorter"), (100..100, "added"), (900..990, "")] {
            let mut new = old.clone();
            new.splice(range, middle.bytes());
            residence.arrange(&state).await;
            apply_patch(&state, &old, peer::ValuePatch::between(&old, &new));
            assert_eq!(value(&state), new);
            let view = state.get(&key()).unwrap().unwrap();
            assert_eq!(view.version(), state.applied().revision);
            assert_eq!(view.size_bytes(), new.len() as u64);

            residence.arrange(&state).await;
            apply(
                &state,
                1_100,
                Op::Invalidate(peer::Invalidate { key: "k".into() }),
            );
            assert_eq!(value(&state), new);
            assert_eq!(value_row(&state), Some(vec![7; 4_000]));
            old = new;
        }
        residence.arrange(&state).await;
        apply(&state, 1_100, set(3_000, 1_000));
        assert_stored(&state, 15, 3_000);
    }
}

#[tokio::test]
async fn small_value_or_large_patch_is_written_whole() {
    for (bytes, new_bytes) in [(10, 20), (1_023, 1_024), (1_024, 1_023), (2_000, 20_000)] {
        for residence in Residence::ALL {
            let state = written_at(15, bytes);
            let (old, new) = (vec![7; bytes], vec![7; new_bytes]);
            residence.arrange(&state).await;
            apply_patch(&state, &old, peer::ValuePatch::between(&old, &new));
            assert_stored(&state, 15, new_bytes);
            assert_eq!(value_row(&state), (new_bytes > 1_023).then_some(new));
        }
    }
}

#[tokio::test]
async fn patch_that_does_not_fit_changes_nothing() {
    let state = written_at(15, 2_000);
    let patch = peer::ValuePatch {
        prefix_bytes: 1_000,
        suffix_bytes: 1_001,
        middle: "new".into(),
    };
    apply_patch(&state, &[7; 2_000], patch);
    assert_eq!(state.applied().revision, 1);
    assert_stored(&state, 15, 2_000);
}

#[tokio::test]
async fn patch_counts_as_stored_and_then_as_garbage() {
    for residence in Residence::ALL {
        let state = written_at(15, 4_000);
        let patch = |byte: u8| peer::ValuePatch {
            prefix_bytes: 0,
            suffix_bytes: 3_000,
            middle: vec![byte; 1_000].into(),
        };
        let stored_bytes = || {
            state.count_usage(None).unwrap();
            state.stored_bytes().unwrap()
        };
        let unpatched = stored_bytes();
        apply_patch(&state, &[7; 4_000], patch(1));
        assert_eq!(stored_bytes(), unpatched + 1_000);

        let (old, removed) = (value(&state), state.removed_bytes());
        residence.arrange(&state).await;
        assert_eq!(stored_bytes(), unpatched + 1_000);
        apply_patch(&state, &old, patch(2));
        assert_eq!(stored_bytes(), unpatched + 1_000);
        assert!((1_000..2_000).contains(&(state.removed_bytes() - removed)));

        apply(&state, 1_100, set(4_000, 1_000));
        assert_eq!(stored_bytes(), unpatched);
    }
}

#[tokio::test]
async fn patched_values_end_a_batch() {
    let old = vec![7; 2 << 20];
    let state = written_at(15, old.len());
    let command = peer::Command {
        op: Some(revalidation(&old, peer::ValuePatch::between(&old, &old))),
        ..Default::default()
    };
    let committed = |index| Committed {
        log_id: peer::LogId { term: 1, index },
        payload: CommittedPayload::Decoded(peer::LogEntry {
            format: 1,
            stamp_ms: 1_100,
            commands: vec![command.clone()],
        }),
    };
    let first = state.applied().index + 1;
    let run: Vec<_> = (first..first + 20).map(committed).collect();
    // The ninth value exceeds the budget of 16 MiB.
    assert_eq!(state.apply_batch(&run, false).unwrap().len(), 9);
    assert_eq!(state.applied().revision, 10);
}

#[tokio::test]
async fn cold_scan_reads_mixed_layouts() {
    let state = empty();
    let mut expected = Vec::new();
    for (name, (level, bytes)) in ["b", "d", "f", "a", "c", "e"].into_iter().zip(LAYOUTS) {
        let value = name.repeat(bytes).into_bytes();
        let set = peer::Set {
            key: name.into(),
            value: value.clone().into(),
            ..Default::default()
        };
        apply(&state, 1_000, raise(level));
        apply(&state, 1_000, Op::Set(set));
        expected.push((name, value));
    }
    expected.sort();
    clear_memory(&state);
    let page = state.scan(b"", b"", 10, ScanContent::Values).unwrap();
    assert_eq!(page.entries.len(), expected.len());
    for ((_, view), (name, value)) in page.entries.iter().zip(expected) {
        assert_eq!(view.value().unwrap(), value, "{name}");
    }
}
