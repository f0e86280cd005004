//! Tests of transactions in the state machine.

use holdfast_proto::{
    Key, Scope, content_hash,
    peer::{
        TxnError, TxnOp, TxnOutcome, command::Op, outcome, txn_modify::Change as Modify, txn_op,
    },
    redis_hash,
    v1::{ChangeCause, RequestId, TxnCompare, txn_compare::Condition},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::state::hash::HashSum;
use crate::state::rules::ApplyRule;

const NOW: Millis = 1_000;
const MIB: usize = 1 << 20;

fn lifetime(fresh_ms: Millis) -> Option<peer::Lifetime> {
    Some(peer::Lifetime {
        fresh_ms,
        refresh_after_ms: FOREVER,
        ..Default::default()
    })
}

fn op(op: txn_op::Op) -> TxnOp {
    TxnOp { op: Some(op) }
}

fn plain_set(key: &'static str, value: impl Into<Bytes>) -> peer::Set {
    peer::Set {
        key: key.into(),
        value: value.into(),
        tags: vec!["t".into()],
        lifetime: lifetime(5_000),
        ..Default::default()
    }
}

fn set(key: &'static str, value: impl Into<Bytes>) -> TxnOp {
    op(txn_op::Op::Set(peer::TxnSet {
        set: Some(plain_set(key, value)),
        if_present: false,
    }))
}

fn get(key: &'static str) -> TxnOp {
    op(txn_op::Op::Get(peer::TxnGet {
        key: key.into(),
        with_value: true,
        guards_next: false,
    }))
}

fn delete(key: &'static str) -> TxnOp {
    op(txn_op::Op::Delete(peer::Delete { key: key.into() }))
}

fn invalidate(key: &'static str) -> TxnOp {
    op(txn_op::Op::Invalidate(peer::Invalidate { key: key.into() }))
}

fn touch_if_later(key: &'static str, fresh_ms: Millis) -> TxnOp {
    op(txn_op::Op::Touch(peer::TxnTouch {
        touch: Some(peer::Touch {
            key: key.into(),
            lifetime: lifetime(fresh_ms),
            ..Default::default()
        }),
        if_later: true,
        ..Default::default()
    }))
}

fn modify(key: &'static str, change: Modify) -> TxnOp {
    op(txn_op::Op::Modify(peer::TxnModify {
        key: key.into(),
        change: Some(change),
        lifetime: lifetime(FOREVER),
        max_value_bytes: 2 * MIB as u64,
        ..Default::default()
    }))
}

fn add(key: &'static str, delta: i64) -> TxnOp {
    modify(key, Modify::Add(delta))
}

fn append(key: &'static str, bytes: &'static str) -> TxnOp {
    modify(key, Modify::Append(bytes.into()))
}

fn overwrite(key: &'static str, offset: u64, bytes: &'static str) -> TxnOp {
    let bytes = bytes.into();
    modify(key, Modify::Overwrite(peer::Overwrite { offset, bytes }))
}

fn rename(from: &'static str, to: &'static str) -> TxnOp {
    op(txn_op::Op::Copy(peer::TxnCopy {
        from: from.into(),
        to: to.into(),
        deletes_source: true,
        max_value_bytes: 2 * MIB as u64,
        ..Default::default()
    }))
}

fn transaction(then: Vec<TxnOp>) -> peer::Txn {
    peer::Txn {
        then,
        ..Default::default()
    }
}

fn command(txn: peer::Txn, seq: Option<u64>) -> peer::Command {
    peer::Command {
        request_id: seq.map(|seq| RequestId {
            client: vec![7; 16].into(),
            seq,
            done_below: 0,
        }),
        op: Some(Op::Txn(txn)),
        ..Default::default()
    }
}

fn entry(index: u64, stamp_ms: Millis, commands: Vec<peer::Command>) -> Committed {
    Committed {
        log_id: LogId { term: 1, index },
        payload: CommittedPayload::Decoded(peer::LogEntry {
            format: 1,
            stamp_ms,
            commands,
        }),
    }
}

fn apply_entry(
    state: &Arc<State>,
    commands: Vec<peer::Command>,
    is_awaited: bool,
) -> Vec<peer::Outcome> {
    let run = [entry(state.applied().index + 1, NOW, commands)];
    state.apply_batch(&run, is_awaited).unwrap().remove(0)
}

fn apply_one(state: &Arc<State>, command: peer::Command, is_awaited: bool) -> TxnOutcome {
    let outcome = apply_entry(state, vec![command], is_awaited).remove(0);
    match outcome.result {
        Some(outcome::Result::Txn(done)) => done,
        other => panic!("{other:?}"),
    }
}

fn run(state: &Arc<State>, then: Vec<TxnOp>) -> TxnOutcome {
    apply_one(state, command(transaction(then), None), true)
}

fn holds(state: &Arc<State>, key: &'static str, condition: Condition) -> bool {
    let txn = peer::Txn {
        compare: vec![TxnCompare {
            key: key.into(),
            condition: Some(condition),
        }],
        otherwise: vec![get(key)],
        ..Default::default()
    };
    let done = apply_one(state, command(txn, None), true);
    assert_eq!(done.results.is_empty(), done.succeeded);
    done.succeeded
}

fn edit_hash(key: &'static str, action: peer::HashAction, fields: impl Into<Bytes>) -> TxnOp {
    let (action, fields) = (action.into(), fields.into());
    modify(key, Modify::EditHash(peer::HashEdit { action, fields }))
}

fn view(state: &State, key: &'static str) -> Option<View> {
    state.get(&Key::new(key).unwrap()).unwrap()
}

fn value(state: &State, key: &'static str) -> Bytes {
    view(state, key).unwrap().value().unwrap()
}

#[tokio::test]
async fn operations_see_earlier_ones_and_share_one_revision() {
    let state = empty();
    let ops = vec![
        set("a", "4"),
        add("a", 1),
        append("a", "0"),
        modify("a", Modify::AddDecimal("0.5".into())),
        rename("a", "b"),
        overwrite("b", 5, "!"),
        get("a"),
        get("b"),
    ];
    let done = run(&state, ops);
    let numbers: Vec<i64> = done.results.iter().map(|result| result.number).collect();
    assert_eq!(numbers, [0, 5, 2, 0, 0, 6, 0, 0]);
    assert!(!done.results[6].existed);
    assert_eq!(done.results[7].value, Some(Bytes::from("50.5\0!")));
    assert_eq!((done.revision, state.applied().revision), (1, 1));

    assert!(view(&state, "a").is_none());
    assert!(state.tombstone(&Key::new("a").unwrap()).unwrap().is_some());
    let record = view(&state, "b").unwrap().record();
    assert_eq!((record.version, record.fresh_until_ms), (1, NOW + 5_000));
    assert_eq!(record.tags, ["t"]);
    assert_eq!(record.content_hash, content_hash(b"50.5\0!"));
}

#[tokio::test]
async fn failed_operation_aborts_or_is_skipped() {
    let state = empty();
    run(&state, vec![set("text", "x"), add("max", i64::MAX)]);
    for (failing, error) in [
        (add("text", 1), TxnError::NotInteger),
        (add("max", 1), TxnError::Overflow),
        (overwrite("text", u64::MAX, "x"), TxnError::ValueTooLarge),
    ] {
        let before = state.applied_record();
        let mut txn = transaction(vec![add("n", 1), failing, add("n", 1)]);
        let done = apply_one(&state, command(txn.clone(), None), true);
        assert_eq!((done.aborted(), done.aborted_at), (error, 1));
        assert_eq!(done.revision, before.revision);
        assert_eq!(state.applied_record().hash_sum, before.hash_sum);

        txn.continue_on_error = true;
        let done = apply_one(&state, command(txn, None), true);
        assert_eq!(done.results[1].error(), error);
    }
    assert_eq!(value(&state, "n"), "6");
    assert_eq!(value(&state, "text"), "x");
}

#[tokio::test]
async fn reads_and_skipped_writes_take_no_revision() {
    let state = empty();
    run(&state, vec![set("a", "1")]);
    let set_all = txn_op::Op::SetAll(peer::TxnSetAll {
        sets: vec![plain_set("b", "2"), plain_set("a", "2")],
    });
    let ops = vec![
        get("a"),
        touch_if_later("a", 5_000),
        touch_if_later("b", 9_000),
        overwrite("b", 3, ""),
        rename("a", "a"),
        op(set_all),
    ];
    let done = run(&state, ops);
    assert_eq!((done.revision, done.results.len()), (1, 6));
    assert!(done.results.iter().all(|result| !result.written));
}

#[tokio::test]
async fn comparisons_see_values_and_every_kind_of_change() {
    let state = empty();
    run(&state, vec![set("a", "1")]);
    assert!(holds(&state, "a", Condition::VersionEquals(1)));
    assert!(holds(&state, "a", Condition::ValueEquals("1".into())));
    assert!(!holds(&state, "a", Condition::ValueEquals("2".into())));
    assert!(!holds(&state, "b", Condition::ValueEquals(Bytes::new())));
    assert!(holds(&state, "b", Condition::Exists(false)));

    let barrier = peer::AddBarrier {
        scope: Some(Scope::Tag("t".into()).into()),
        deletes: true,
    };
    for (key, change) in [
        ("a", Op::Txn(transaction(vec![touch_if_later("a", 9_000)]))),
        ("a", Op::Txn(transaction(vec![invalidate("a")]))),
        ("b", Op::Txn(transaction(vec![set("b", "1"), delete("b")]))),
        ("a", Op::AddBarrier(barrier)),
    ] {
        let before = state.applied().revision;
        assert!(holds(&state, key, Condition::UnchangedSince(before)));
        applied(&state, 1, NOW, change);
        assert!(!holds(&state, key, Condition::UnchangedSince(before)));
    }
}

#[tokio::test]
async fn feed_has_one_change_per_key_with_its_cause() {
    let state = empty();
    run(&state, vec![set("touched", "1")]);
    assert_eq!(state.txn_sequence.get(), 0);
    let ops = vec![
        set("set", "1"),
        touch_if_later("set", 9_000),
        touch_if_later("touched", 9_000),
        delete("deleted"),
        invalidate("deleted"),
        invalidate("invalidated"),
        get("read"),
    ];
    run(&state, ops);
    assert_eq!(state.txn_sequence.get(), 2);
    assert_eq!(state.txn_sequence.revision(), 2);

    let part = state.changes_after(1).unwrap().unwrap();
    assert_eq!(part.after(1).len(), 1);
    let keys = part.after(1)[0].keys().iter();
    let causes: Vec<_> = keys.map(|key| (key.key(), key.cause())).collect();
    let expected = [
        (&b"set"[..], ChangeCause::Set),
        (&b"touched"[..], ChangeCause::Touch),
        (&b"deleted"[..], ChangeCause::Delete),
        (&b"invalidated"[..], ChangeCause::Invalidate),
    ];
    assert_eq!(causes, expected);
}

#[tokio::test]
async fn transaction_voids_a_lease_and_fences_a_fetch() {
    let state = empty();
    let acquire = peer::AcquireLease {
        key: "k".into(),
        id: 1,
        timeout_ms: 60_000,
        ..Default::default()
    };
    applied(&state, 1, NOW, Op::AcquireLease(acquire));
    assert_eq!(state.generation().leases.count(), 1);
    run(&state, vec![add("k", 1), delete("k")]);
    assert_eq!(state.generation().leases.count(), 0);

    let commit = peer::CommitFetch {
        key: "k".into(),
        term: 1,
        result: Some(peer::commit_fetch::Result::Fetched(Default::default())),
        ..Default::default()
    };
    let outcome = applied(&state, 1, NOW, Op::CommitFetch(commit));
    assert!(matches!(outcome, Some(outcome::Result::Fenced(_))));
}

#[tokio::test]
async fn leader_and_follower_retain_the_same_outcome_for_a_retry() {
    for is_awaited in [true, false] {
        let state = empty();
        let values = vec![set("small", "v"), set("large", vec![7u8; 5_000])];
        run(&state, values);
        let small = command(transaction(vec![add("n", 1), get("small")]), Some(1));
        let large = command(transaction(vec![add("n", 1), get("large")]), Some(2));
        apply_one(&state, small.clone(), is_awaited);
        let first = apply_one(&state, large.clone(), is_awaited);
        assert_eq!(first.results[1].value.is_some(), is_awaited);

        let retry = apply_one(&state, small, true);
        assert_eq!(retry.results[1].value, Some(Bytes::from("v")));
        let retry = apply_one(&state, large, true);
        assert!(retry.results_dropped && retry.succeeded && retry.results.is_empty());
        assert_eq!(retry.revision, first.revision);
        assert_eq!(value(&state, "n"), "2");
    }
}

#[tokio::test]
async fn oversized_results_or_values_abort() {
    let state = empty();
    run(&state, vec![set("a", vec![7u8; MIB])]);
    assert_eq!(run(&state, vec![get("a"); 8]).results.len(), 8);
    let renames = [rename("a", "b"), rename("b", "a")].into_iter().cycle();
    for (ops, at) in [(vec![get("a"); 9], 8), (renames.take(40).collect(), 32)] {
        let mut txn = transaction(ops);
        txn.continue_on_error = true;
        let done = apply_one(&state, command(txn, None), true);
        assert_eq!(done.aborted(), TxnError::TxnTooLarge);
        assert_eq!((done.aborted_at, done.revision), (at, 1));
    }
    // Appends to one value count it once.
    let done = run(&state, vec![append("a", "x"); 1_000]);
    assert_eq!(done.results[999].number, MIB as i64 + 1_000);
}

#[tokio::test]
async fn full_entry_defers_the_rest_of_one_batch_only() {
    let state = empty();
    run(&state, vec![set("large", vec![7u8; MIB])]);
    let alone = |op: TxnOp| command(transaction(vec![op]), None);
    let mut commands = vec![alone(get("large")); 3];
    commands.push(command(transaction(vec![add("same", 1)]), Some(1)));
    deferral::link_batch(&mut commands);
    commands.push(alone(add("other", 1)));

    let outcomes = apply_entry(&state, commands.clone(), true);
    let deferred: Vec<bool> = outcomes.iter().map(deferral::is_deferred).collect();
    assert_eq!(deferred, [false, false, true, true, false]);
    assert!(view(&state, "same").is_none());

    let outcomes = apply_entry(&state, commands[2..4].to_vec(), true);
    assert!(!outcomes.iter().any(deferral::is_deferred));
    assert_eq!(value(&state, "same"), "1");
}

#[tokio::test]
async fn increments_are_applied_inline() {
    let state = empty();
    let is_light = |op: TxnOp| {
        let entry = peer::LogEntry {
            format: 1,
            stamp_ms: NOW,
            commands: vec![command(transaction(vec![op]), None)],
        };
        state.is_light(&mut [Committed {
            log_id: LogId { term: 1, index: 1 },
            payload: CommittedPayload::Commands(prost::Message::encode_to_vec(&entry).into()),
        }])
    };
    let is_loaded = async {
        while !is_light(add("n", 1)) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(30), is_loaded).await.unwrap();
    assert!(!is_light(append("n", "x")));
    assert!(!is_light(delete("n")));
}

fn random_op(rng: &mut StdRng) -> TxnOp {
    const KEYS: [&str; 4] = ["a", "b", "c", "d"];
    let key = KEYS[rng.random_range(0..KEYS.len())];
    match rng.random_range(0..10u8) {
        0 => set(key, "10"),
        1 => delete(key),
        2 => invalidate(key),
        3 => touch_if_later(key, rng.random_range(0..9_000)),
        4 => append(key, "1"),
        5 => rename(key, KEYS[rng.random_range(0..KEYS.len())]),
        6 => modify(key, Modify::AddDecimal("0.25".into())),
        7 => add(key, rng.random_range(-9..9)),
        _ => get(key),
    }
}

#[tokio::test]
async fn outcomes_do_not_depend_on_batches_memory_or_restarts() {
    for seed in 0..8 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut log = Vec::new();
        for index in 1..=200 {
            let count: usize = rng.random_range(1..5);
            let mut txn = transaction((0..count).map(|_| random_op(&mut rng)).collect());
            txn.continue_on_error = rng.random_bool(0.5);
            // Some request IDs repeat.
            let seq = Some(rng.random_range(1..900));
            log.push(entry(index, index * 300, vec![command(txn, seq)]));
        }
        let whole = empty();
        let expected = whole.apply(&log).unwrap();
        assert!(whole.applied().revision > 100, "seed {seed}");

        // After each reopen, memory is empty and values come from the store.
        let stores = Stores::memory();
        let (mut outcomes, mut hash_sum) = (Vec::new(), 0);
        for run in log.chunks(1 + seed as usize * 3) {
            let state = State::unloaded(&stores, 0, 1 << 20).unwrap();
            outcomes.append(&mut state.apply(run).unwrap());
            state.flush().unwrap();
            hash_sum = state.applied_record().hash_sum;
            let recomputed = HashSum::of(state.store().as_ref()).unwrap();
            assert_eq!(recomputed.0, hash_sum, "seed {seed}");
        }
        assert_eq!(outcomes, expected, "seed {seed}");
        assert_eq!(hash_sum, whole.applied_record().hash_sum, "seed {seed}");
    }
}

#[test]
fn hashes_are_guarded_only_from_their_feature_level() {
    for (level, error) in [
        (ApplyRule::RedisHashes.level() - 1, TxnError::Unspecified),
        (ApplyRule::RedisHashes.level(), TxnError::WrongType),
    ] {
        let state = empty();
        let raise = Op::RaiseFeatureLevel(peer::RaiseFeatureLevel { level });
        applied(&state, 1, NOW, raise);
        let guard = op(txn_op::Op::Get(peer::TxnGet {
            key: "h".into(),
            with_value: true,
            guards_next: true,
        }));
        let store = op(txn_op::Op::Set(peer::TxnSet {
            set: Some(peer::Set {
                content_type: redis_hash::CONTENT_TYPE.into(),
                ..plain_set("h", "1:a,1:b,")
            }),
            if_present: false,
        }));
        let txn = peer::Txn {
            continue_on_error: true,
            ..transaction(vec![store, append("h", "x"), guard, delete("h"), get("h")])
        };
        let done = apply_one(&state, command(txn, None), true);
        let errors: Vec<TxnError> = done.results.iter().map(|result| result.error()).collect();
        let none = TxnError::Unspecified;
        assert_eq!(errors, [none, error, error, error, none]);
        assert_eq!(view(&state, "h").is_some(), error == TxnError::WrongType);
    }
}

#[test]
fn failed_hash_edits_count_against_the_limit_on_work() {
    let state = empty();
    let level = ApplyRule::RedisHashes.level();
    let raise = Op::RaiseFeatureLevel(peer::RaiseFeatureLevel { level });
    applied(&state, 1, NOW, raise);
    let large = redis_hash::encode([(&b"a"[..], &vec![b'x'; MIB][..])]);
    run(&state, vec![edit_hash("h", peer::HashAction::Set, large)]);
    for (count, aborted) in [(8, TxnError::Unspecified), (40, TxnError::TxnTooLarge)] {
        let add = edit_hash("h", peer::HashAction::Add, "1:a,1:1,");
        let txn = peer::Txn {
            continue_on_error: true,
            ..transaction(vec![add; count])
        };
        let done = apply_one(&state, command(txn, None), true);
        assert_eq!(done.aborted(), aborted);
        let mut results = done.results.iter();
        assert!(results.all(|result| result.error() == TxnError::NotInteger));
    }
}
