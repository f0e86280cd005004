//! Tests which entries are applied inline, and that they have the same effects as in a batch.

use holdfast_proto::{Scope, content_hash, peer::txn_op, v1::RequestId};
use prost::Message as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::{state::memory::Lookup, storage::Family};

type Op = peer::command::Op;

/// Returns a state whose memory tier is loaded.
fn loaded() -> Arc<State> {
    let state = State::unloaded(&Stores::memory(), 0, 1 << 20).unwrap();
    state.generation().memory.loaded();
    state
}

/// Returns the next log entries, with one command each.
fn entries(state: &State, commands: Vec<peer::Command>) -> Vec<Committed> {
    let entry = |(command, index): (peer::Command, u64)| {
        let entry = peer::LogEntry {
            format: 1,
            stamp_ms: 1_000,
            commands: vec![command],
        };
        Committed {
            log_id: LogId { term: 1, index },
            payload: CommittedPayload::Commands(entry.encode_to_vec().into()),
        }
    };
    let indexes = state.applied().index + 1..;
    commands.into_iter().zip(indexes).map(entry).collect()
}

fn command(op: Op) -> peer::Command {
    peer::Command {
        op: Some(op),
        ..Default::default()
    }
}

/// Applies the commands if they are light, and returns whether they were.
fn inline(state: &Arc<State>, commands: Vec<peer::Command>) -> bool {
    let (before, count) = (state.applied().index, commands.len());
    let outcomes = state.apply_inline(&mut entries(state, commands), true);
    let applied = outcomes.map_or(0, |outcomes| outcomes.unwrap().len());
    assert!(applied == 0 || applied == count);
    assert_eq!(state.applied().index, before + applied as u64);
    applied > 0
}

fn inline_one(state: &Arc<State>, op: Op) -> bool {
    inline(state, vec![command(op)])
}

fn set(key: &str, bytes: usize) -> Op {
    Op::Set(peer::Set {
        key: key.to_owned().into(),
        value: vec![7; bytes].into(),
        ..Default::default()
    })
}

fn barrier(prefix: &'static str, deletes: bool) -> Op {
    let scope = Some(Scope::prefix(prefix.as_bytes()).unwrap().into());
    Op::AddBarrier(peer::AddBarrier { scope, deletes })
}

#[tokio::test]
async fn small_new_sets_are_applied_inline() {
    let state = loaded();
    let with_id = || peer::Command {
        request_id: Some(RequestId {
            client: vec![7; 16].into(),
            seq: 1,
            done_below: 0,
        }),
        ..command(set("a", 10))
    };
    assert!(inline(&state, vec![with_id(), command(set("b", 10))]));
    assert_eq!(state.applied().revision, 2);

    assert!(!inline(&state, vec![with_id()]), "a repeated request");
    let delete = Op::Delete(peer::Delete { key: "a".into() });
    assert!(!inline_one(&state, delete), "tombstones are on disk");
    assert!(!inline_one(&state, set("a", 256 << 10)));
    assert!(!inline(&state, vec![command(set("a", 1)); 257]));
}

#[tokio::test]
async fn only_evicted_keys_prevent_inline_apply() {
    let state = loaded();
    let keys: Vec<String> = (0..60).map(|n| format!("k{n}")).collect();
    for key in &keys {
        applied(&state, 1, 1_000, set(key, 32 << 10));
    }
    let generation = state.generation();
    let is_resident =
        |key: &&String| matches!(generation.memory.peek(key.as_bytes()), Lookup::Found(_));
    let (resident, evicted): (Vec<&String>, Vec<&String>) = keys.iter().partition(is_resident);

    assert!(!inline_one(&state, set(evicted[0], 10)));
    assert!(inline_one(&state, set(resident[0], 10)));
    assert!(inline_one(&state, set("new", 10)));
    let stored = generation.store.get(Family::Value, resident[0].as_bytes());
    assert_eq!(stored.unwrap(), Some(record::encode_value(&[7; 10])));
}

#[tokio::test]
async fn only_deleted_or_large_covered_keys_prevent_inline_apply() {
    let state = loaded();
    for (key, bytes) in [("stale/a", 10), ("stale/b", 256 << 10), ("gone/a", 10)] {
        applied(&state, 1, 1_000, set(key, bytes));
    }
    applied(&state, 1, 1_000, barrier("stale/", false));
    applied(&state, 1, 1_000, barrier("gone/", true));

    assert!(inline_one(&state, set("stale/a", 10)));
    assert!(inline_one(&state, set("gone/new", 10)));
    assert!(!inline_one(&state, set("stale/b", 10)));
    assert!(!inline_one(&state, set("gone/a", 10)));
}

#[tokio::test]
async fn revalidations_of_resident_keys_are_applied_inline() {
    let state = loaded();
    applied(&state, 1, 1_000, set("a", 10));
    let revalidate = |key: &'static str| {
        let revalidated = peer::Revalidated {
            content_hash: content_hash(&[7; 10]),
            ..Default::default()
        };
        Op::CommitFetch(peer::CommitFetch {
            key: key.into(),
            fetch_started_revision: 1,
            term: 1,
            result: Some(peer::commit_fetch::Result::Revalidated(revalidated)),
            fetched_by: 1,
        })
    };
    assert!(inline_one(&state, revalidate("a")));
    assert_eq!(state.applied().revision, 2);
    assert!(!inline_one(&state, revalidate("absent")));
}

/// Returns a command on one of a few keys, whose large values do not all fit in memory.
fn random_command(rng: &mut StdRng, revision: u64) -> peer::Command {
    let prefix = ["a/", "b/", "c/"][rng.random_range(0..3)];
    let key = Bytes::from(format!("{prefix}{}", rng.random_range(0..30)));
    let value = Bytes::from(vec![b'1'; [1, 10, 60 << 10][rng.random_range(0..3)]]);
    let lifetime = Some(peer::Lifetime {
        fresh_ms: [0, FOREVER][rng.random_range(0..2)],
        ..Default::default()
    });
    let op = match rng.random_range(0..100) {
        0 => barrier(prefix, rng.random_bool(0.3)),
        1..5 => Op::Delete(peer::Delete { key }),
        5..25 => {
            let add = txn_op::Op::Modify(peer::TxnModify {
                key: key.clone(),
                change: Some(peer::txn_modify::Change::Add(1)),
                lifetime,
                max_value_bytes: 1 << 20,
                ..Default::default()
            });
            let get = txn_op::Op::Get(peer::TxnGet {
                key,
                with_value: true,
                guards_next: false,
            });
            Op::Txn(peer::Txn {
                then: [get, add].map(|op| peer::TxnOp { op: Some(op) }).into(),
                ..Default::default()
            })
        }
        25..45 => Op::CommitFetch(peer::CommitFetch {
            key,
            fetch_started_revision: revision.saturating_sub(rng.random_range(0..50)),
            term: 1,
            result: Some(peer::commit_fetch::Result::Fetched(peer::Fetched {
                value,
                lifetime,
                ..Default::default()
            })),
            fetched_by: 1,
        }),
        _ => Op::Set(peer::Set {
            key,
            value,
            lifetime,
            if_absent: rng.random_bool(0.2),
            ..Default::default()
        }),
    };
    let request_id = rng.random_bool(0.1).then(|| RequestId {
        client: vec![7; 16].into(),
        seq: rng.random_range(1..200),
        done_below: 0,
    });
    peer::Command {
        request_id,
        ..command(op)
    }
}

fn rows(state: &State, family: Family) -> Vec<(Bytes, Bytes)> {
    let generation = state.generation();
    let rows = generation.store.scan(family, b"", None);
    rows.map(Result::unwrap).collect()
}

#[tokio::test]
async fn inline_apply_matches_the_batch_path() {
    const SEED: u64 = 1;
    const RUNS: usize = 1_000;
    let mut rng = StdRng::seed_from_u64(SEED);
    let (fast, batched) = (loaded(), loaded());
    for state in [&fast, &batched] {
        let level = feature_level::LATEST;
        let raise = Op::RaiseFeatureLevel(peer::RaiseFeatureLevel { level });
        applied(state, 1, 1_000, raise);
    }
    let mut inlined = 0;
    for number in 0..RUNS {
        let revision = fast.applied().revision;
        let commands: Vec<_> = (0..rng.random_range(1..4))
            .map(|_| random_command(&mut rng, revision))
            .collect();
        let is_awaited = rng.random_bool(0.8);
        let expected = batched.apply_batch(&entries(&batched, commands.clone()), is_awaited);
        let mut run = entries(&fast, commands);
        let outcomes = fast.apply_inline(&mut run, is_awaited);
        inlined += usize::from(outcomes.is_some());
        let outcomes = outcomes.unwrap_or_else(|| fast.apply_batch(&run, is_awaited));
        let label = format!("seed {SEED}, run {number}");
        assert!(outcomes.unwrap() == expected.unwrap(), "{label}");
        assert_eq!(fast.applied(), batched.applied(), "{label}");
    }
    for family in Family::ALL {
        let is_equal = rows(&fast, family) == rows(&batched, family);
        assert!(is_equal, "seed {SEED}: {family:?}");
    }
    assert!((RUNS / 5..RUNS * 9 / 10).contains(&inlined), "{inlined}");
    assert!(fast.generation().memory.evicted_total() > 0);
}
