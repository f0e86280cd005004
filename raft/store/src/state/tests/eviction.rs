//! Tests of eviction's fences and of usage accounting.

use holdfast_proto::{
    Key,
    limits::CLIENT_IDLE,
    peer::{self, command::Op, outcome},
    v1::RequestId,
};

use super::{applied, empty};
use crate::state::{
    Committed, CommittedPayload,
    rules::ApplyRule,
    usage::{Quotas, RowKind, entry_bytes, row_bytes},
};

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

fn delete(key: &'static str) -> Op {
    Op::Delete(peer::Delete { key: key.into() })
}

fn retire(key: &'static str, changed: u64) -> Op {
    let key = key.into();
    Op::Sweep(peer::Sweep {
        tombstones: vec![peer::SweepKey { key, changed }],
        ..Default::default()
    })
}

#[tokio::test]
async fn retired_tombstone_still_fences_and_spares_stored_keys() {
    let since = ApplyRule::EarlyTombstoneRetirement.level();
    for level in [since - 1, since] {
        let (state, key) = (empty(), Key::new("k").unwrap());
        let apply = |op| applied(&state, 1, 1_000, op).unwrap();
        apply(Op::RaiseFeatureLevel(peer::RaiseFeatureLevel { level }));
        apply(set("stored", 1));
        apply(delete("k"));
        apply(retire("k", 2));
        assert_eq!(state.tombstone(&key).unwrap().is_some(), level < since);
        assert_eq!(state.fence_of_absent(&key).unwrap(), 2);

        assert!(matches!(apply(fetched("k", 1)), outcome::Result::Fenced(_)));
        assert!(matches!(
            apply(fetched("stored", 1)),
            outcome::Result::Done(_)
        ));
        assert!(matches!(apply(fetched("k", 2)), outcome::Result::Done(_)));
    }
}

#[tokio::test]
async fn tombstones_and_tags_count_as_stored() {
    let state = empty();
    let apply = |op| applied(&state, 1, 1_000, op).unwrap();
    apply(delete("a"));
    state.count_usage(None).unwrap();
    apply(delete("a"));
    apply(delete("b"));
    assert_eq!(state.bytes_of(RowKind::Tombstone), 2 * row_bytes(b"a"));
    assert_eq!(state.stored_bytes(), Some(state.bookkeeping_bytes()));
    apply(Op::Set(peer::Set {
        key: "c".into(),
        tags: vec!["t".repeat(200)],
        ..Default::default()
    }));
    assert!(state.usage(None).unwrap().total_bytes > entry_bytes(b"c", 400));
}

#[tokio::test]
async fn quota_charges_neither_tags_nor_the_rows_of_a_negative_entry() {
    let state = empty();
    let apply = |op| applied(&state, 1, 1_000, op).unwrap();
    let quotas = std::sync::Arc::new(Quotas::new([Some(1_000)], |_: &[u8]| Some(0)));
    state.count_usage(Some(quotas.clone())).unwrap();
    apply(Op::Set(peer::Set {
        key: "a".into(),
        tags: vec!["t".repeat(200)],
        ..Default::default()
    }));
    apply(Op::CommitFetch(peer::CommitFetch {
        key: "b".into(),
        term: 1,
        result: Some(peer::commit_fetch::Result::NotFound(Default::default())),
        ..Default::default()
    }));
    let usage = || state.usage(Some(&quotas)).unwrap();
    assert_eq!(usage().class_bytes, [2 * entry_bytes(b"a", 0)]);
    apply(delete("a"));
    apply(delete("b"));
    assert_eq!((usage().total_bytes, usage().class_bytes), (0, vec![0]));
}

#[tokio::test]
async fn outcomes_count_until_they_are_confirmed_or_their_client_is_idle() {
    let state = empty();
    state.count_usage(None).unwrap();
    let bytes_after = |seq, done_below| {
        let command = peer::Command {
            request_id: Some(RequestId {
                client: vec![7; 16].into(),
                seq,
                done_below,
            }),
            op: Some(set("k", 1)),
            ..Default::default()
        };
        let entry = peer::LogEntry {
            format: 1,
            stamp_ms: 1_000,
            commands: vec![command],
        };
        let log_id = peer::LogId {
            term: 1,
            index: state.applied().index + 1,
        };
        let payload = CommittedPayload::Commands(prost::Message::encode_to_vec(&entry).into());
        state.apply(&[Committed { log_id, payload }]).unwrap();
        state.bookkeeping_bytes()
    };
    let (one, two) = (bytes_after(1, 1), bytes_after(2, 1));
    assert!(0 < one && one < two, "{one}, {two}");
    assert_eq!(bytes_after(2, 1), two, "a retry adds nothing");
    assert_eq!(bytes_after(3, 3), one);
    let idle_at = 1_000 + CLIENT_IDLE.as_millis() as u64;
    applied(&state, 1, idle_at, set("k", 1));
    assert_eq!(state.bookkeeping_bytes(), 0);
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

#[test]
fn cluster_totals_replace_the_local_count() {
    let quotas = Quotas::new([None, Some(1_000)], |_: &[u8]| Some(1));
    for (bytes, is_full) in [(600, false), (600, false), (1_000, true), (999, false)] {
        quotas.set_totals(&[5_000, bytes]);
        assert_eq!(quotas.has_full_class(), is_full, "{bytes}");
    }
}
