//! Tests which rows an entry has in the store, before and after feature level 15.

use std::sync::Arc;

use holdfast_proto::{
    Key,
    peer::{self, command::Op},
    timeline::FOREVER,
};

use super::{applied, empty};
use crate::state::{State, hash::HashSum, record};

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
