//! Tests of eviction's fences and of usage accounting.

use holdfast_proto::{
    Key,
    peer::{self, command::Op, outcome},
};

use super::{applied, empty};
use crate::state::usage::{Quotas, entry_bytes};

fn set(key: &'static str, bytes: usize) -> Op {
    Op::Set(peer::Set {
        key: key.into(),
        value: vec![7; bytes].into(),
        ..Default::default()
    })
}

fn evict(key: &'static str, changed: u64, fence_revision: u64) -> Op {
    let key = key.into();
    Op::Evict(peer::Evict {
        keys: vec![peer::SweepKey { key, changed }],
        fence_revision,
    })
}

fn fetched(key: &'static str, fetch_started_revision: u64) -> Op {
    Op::CommitFetch(peer::CommitFetch {
        key: key.into(),
        fetch_started_revision,
        term: 1,
        result: Some(peer::commit_fetch::Result::Fetched(Default::default())),
        fetched_by: 1,
    })
}

#[tokio::test]
async fn eviction_never_lets_an_older_fetch_undo_a_write() {
    // The leader knew of the fetch from revision 0, or did not.
    for (fence_revision, has_tombstone) in [(0, true), (1, false)] {
        let state = empty();
        let apply = |op| applied(&state, 1, 1_000, op).unwrap();
        apply(Op::RaiseFeatureLevel(peer::RaiseFeatureLevel { level: 9 }));
        apply(set("k", 1));
        apply(evict("k", 1, fence_revision));
        let key = Key::new("k").unwrap();
        assert!(state.record(&key).unwrap().is_none());
        assert_eq!(state.tombstone(&key).unwrap().is_some(), has_tombstone);

        assert!(matches!(apply(fetched("k", 0)), outcome::Result::Fenced(_)));
        let other = apply(fetched("other", 0));
        assert_eq!(matches!(other, outcome::Result::Done(_)), has_tombstone);
        assert!(matches!(apply(fetched("k", 1)), outcome::Result::Done(_)));
    }
}

#[tokio::test]
async fn entry_that_changed_is_not_evicted() {
    let state = empty();
    let apply = |op| applied(&state, 1, 1_000, op).unwrap();
    apply(set("k", 1));
    apply(set("k", 2));
    let outcome = apply(evict("k", 1, 2));
    assert!(matches!(outcome, outcome::Result::Unchanged(_)));
    assert!(state.record(&Key::new("k").unwrap()).unwrap().is_some());
    assert_eq!(state.evicted_entries(), 0);
}

#[tokio::test]
async fn usage_follows_writes_and_quotas_cover_all_shards() {
    let (one, two) = (empty(), empty());
    let apply = |state, op| applied(state, 1, 1_000, op);
    let class = |key: &[u8]| key.starts_with(b"a").then_some(1);
    let quotas = std::sync::Arc::new(Quotas::new([None, Some(1_000)], class));
    apply(&one, set("a1", 100));
    apply(&one, set("b1", 50));
    assert_eq!(one.stored_bytes(), None);
    one.count_usage(None).unwrap();
    for state in [&one, &two] {
        state.count_usage(Some(quotas.clone())).unwrap();
    }
    apply(&one, set("a1", 500));
    apply(&one, set("a2", 9));
    apply(&one, evict("a2", 4, 4));

    let usage = one.usage(Some(&quotas)).unwrap();
    assert_eq!(usage.class_bytes, [0, entry_bytes(b"a1", 500)]);
    assert_eq!(
        usage.total_bytes,
        usage.class_bytes[1] + entry_bytes(b"b1", 50)
    );
    assert!(!quotas.has_full_class());
    apply(&two, set("a3", 500));
    assert!(quotas.has_full_class());
    two.count_usage(None).unwrap();
    assert!(!quotas.has_full_class());
}
