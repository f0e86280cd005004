//! Tests that leases are exclusive, expire by log time, and never overwrite newer changes.

use std::sync::Arc;

use holdfast_proto::{
    Key,
    peer::{
        AbandonLease, AcquireLease, CompleteLease, Leased, command::Op,
        outcome::Result as OutcomeResult,
    },
    v1::{FailureClass, RequestId},
};
use proptest::prelude::*;

use super::*;
use crate::state::{InMemory, View, hash::HashSum};

const LIFETIME: peer::Lifetime = peer::Lifetime {
    fresh_ms: 1_000,
    refresh_after_ms: 800,
    stale_while_revalidate_ms: 60_000,
    stale_if_error_ms: 0,
    min_refresh_interval_ms: 0,
    keep_ms: 0,
};

fn acquire(id: u64) -> Op {
    Op::AcquireLease(AcquireLease {
        key: "k".into(),
        id,
        timeout_ms: 10_000,
        ..Default::default()
    })
}

fn complete(id: u64, value: &'static str) -> Op {
    Op::CompleteLease(CompleteLease {
        key: "k".into(),
        id,
        value: value.into(),
        tags: vec!["t".into()],
        lifetime: Some(LIFETIME),
        ..Default::default()
    })
}

fn abandon(id: u64, retry_after_ms: Option<u64>) -> Op {
    Op::AbandonLease(AbandonLease {
        key: "k".into(),
        id,
        failed: retry_after_ms.map(|retry_after_ms| peer::FetchFailed {
            class: FailureClass::Lease.into(),
            count: 1,
            retry_after_ms,
            ..Default::default()
        }),
    })
}

fn set() -> Op {
    Op::Set(peer::Set {
        key: "k".into(),
        value: "set".into(),
        tags: vec!["t".into()],
        lifetime: Some(LIFETIME),
        ..Default::default()
    })
}

fn barrier(of: peer::scope::Of, deletes: bool) -> Op {
    Op::AddBarrier(peer::AddBarrier {
        scope: Some(peer::Scope { of: Some(of) }),
        deletes,
    })
}

fn assert_won(until_ms: u64) -> impl Fn(Option<OutcomeResult>) {
    move |outcome| {
        assert!(
            matches!(outcome, Some(OutcomeResult::Won(Leased { until_ms: until, .. })) if until == until_ms),
            "{outcome:?}"
        )
    }
}

fn value(state: &Arc<State>) -> Option<String> {
    let view = state.get(&key()).unwrap()?;
    Some(String::from_utf8(view.value()?.to_vec()).unwrap())
}

fn view(state: &Arc<State>) -> Option<View> {
    match state.peek_in_memory(&key()) {
        InMemory::Found(view) => Some(view),
        _ => None,
    }
}

fn key() -> Key {
    Key::new("k").unwrap()
}

#[tokio::test]
async fn lease_is_exclusive_until_completed() {
    let state = empty();
    assert_won(11_000)(applied(&state, 1, 1_000, acquire(7)));
    let held = applied(&state, 1, 1_100, acquire(8));
    assert!(matches!(held, Some(OutcomeResult::Held(held)) if held.until_ms == 11_000));
    // An answer that was lost is given again, in another term too.
    assert_won(11_000)(applied(&state, 2, 1_200, acquire(7)));

    let lease = state.lease(&key(), None).unwrap();
    assert!(matches!(
        applied(&state, 2, 1_500, complete(8, "not its own")),
        Some(OutcomeResult::Fenced(_))
    ));
    let outcome = applied(&state, 2, 1_500, complete(7, "made"));
    assert!(matches!(outcome, Some(OutcomeResult::Done(done)) if done.revision == 1));
    assert_eq!(value(&state).as_deref(), Some("made"));
    lease.ended().await;

    // Its life began with the lease.
    let timeline = *view(&state).unwrap().timeline();
    assert_eq!((timeline.fetched_at, timeline.refresh_at), (1_000, 1_800));
}

#[tokio::test]
async fn lease_is_granted_only_when_due() {
    let state = empty();
    applied(&state, 1, 1_000, set());
    for (stamp_ms, is_due) in [(1_000, false), (1_799, false), (1_800, true)] {
        let outcome = applied(&state, 1, stamp_ms, acquire(stamp_ms));
        assert_eq!(
            matches!(outcome, Some(OutcomeResult::Won(_))),
            is_due,
            "{outcome:?}"
        );
        assert_eq!(
            matches!(outcome, Some(OutcomeResult::Unchanged(_))),
            !is_due
        );
    }
}

#[tokio::test]
async fn any_key_change_voids_its_lease() {
    use peer::scope::Of;
    let scopes = [Of::Tag("t".into()), Of::Prefix("k".into()), Of::All(true)];
    let barriers = scopes
        .into_iter()
        .flat_map(|of| [barrier(of.clone(), false), barrier(of, true)]);
    let changes = [
        set(),
        Op::Delete(peer::Delete { key: "k".into() }),
        Op::Invalidate(peer::Invalidate { key: "k".into() }),
    ];
    for change in changes.into_iter().chain(barriers) {
        for has_value in [false, true] {
            let state = empty();
            if has_value {
                applied(&state, 1, 1_000, set());
            }
            assert_won(15_000)(applied(&state, 1, 5_000, acquire(7)));
            applied(&state, 1, 6_000, change.clone());
            let before = value(&state);
            let outcome = applied(&state, 1, 6_000, complete(7, "old"));
            assert!(
                matches!(outcome, Some(OutcomeResult::Fenced(_))),
                "{change:?} {outcome:?}"
            );
            assert_eq!(value(&state), before, "{change:?}");
            // The next one need not wait for the end of its time.
            if !matches!(change, Op::Set(_)) {
                assert_won(16_000)(applied(&state, 1, 6_000, acquire(8)));
            }
        }
    }
}

/// Readers need not ask the log whether a barrier has voided it.
#[tokio::test]
async fn a_reader_sees_that_a_lease_is_void() {
    let state = empty();
    applied(&state, 1, 1_000, set());
    applied(&state, 1, 5_000, acquire(7));
    assert!(state.lease(&key(), view(&state).as_ref()).is_some());
    let of = peer::scope::Of::Tag("t".into());
    applied(&state, 1, 6_000, barrier(of, false));
    assert!(state.lease(&key(), view(&state).as_ref()).is_none());
}

#[tokio::test]
async fn expired_lease_passes_to_next_caller() {
    let state = empty();
    applied(&state, 1, 1_000, acquire(7));
    assert!(matches!(
        applied(&state, 1, 10_999, acquire(8)),
        Some(OutcomeResult::Held(_))
    ));
    assert_won(21_000)(applied(&state, 1, 11_000, acquire(8)));
    assert!(matches!(
        applied(&state, 1, 11_000, complete(7, "late")),
        Some(OutcomeResult::Fenced(_))
    ));
    assert!(matches!(
        applied(&state, 1, 21_000, complete(8, "late")),
        Some(OutcomeResult::Fenced(_))
    ));
    assert_eq!(value(&state), None);

    // The broom takes what nobody wants any more.
    applied(&state, 1, 30_000, acquire(9));
    assert_eq!(state.expired_leases(39_999, 10), []);
    let leases = state.expired_leases(40_000, 10);
    assert_eq!(leases.len(), 1);
    let sweep = Op::Sweep(peer::Sweep {
        leases,
        ..Default::default()
    });
    applied(&state, 1, 39_999, sweep.clone());
    assert!(state.lease(&key(), None).is_some());
    applied(&state, 1, 40_000, sweep);
    assert!(state.lease(&key(), None).is_none());
}

#[tokio::test]
async fn abandoned_lease_passes_on_after_any_backoff() {
    let state = empty();
    applied(&state, 1, 1_000, set());
    applied(&state, 1, 5_000, acquire(7));
    assert!(matches!(
        applied(&state, 1, 5_000, abandon(8, None)),
        Some(OutcomeResult::Fenced(_))
    ));
    assert!(matches!(
        applied(&state, 1, 5_000, abandon(7, None)),
        Some(OutcomeResult::Unchanged(_))
    ));
    assert_won(15_000)(applied(&state, 1, 5_000, acquire(8)));

    applied(&state, 1, 5_000, abandon(8, Some(2_000)));
    let view = view(&state).unwrap();
    let failure = view.failure().unwrap();
    assert_eq!((failure.count, failure.next_attempt_ms), (1, 7_000));
    // He who failed has it no more either.
    for id in [8, 9] {
        let held = applied(&state, 1, 6_999, acquire(id));
        assert!(matches!(held, Some(OutcomeResult::Held(held)) if held.until_ms == 7_000));
    }
    assert_won(17_000)(applied(&state, 1, 7_000, acquire(9)));
    applied(&state, 1, 7_000, complete(9, "made"));
    assert!(self::view(&state).unwrap().failure().is_none());
}

#[tokio::test]
async fn lease_survives_a_restart() {
    let stores = Stores::memory();
    let state = State::open(&stores, 0, 1 << 20).unwrap();
    applied(&state, 1, 1_000, acquire(7));
    state.flush().unwrap();
    drop(state);
    let state = opened(&stores).await;
    assert!(matches!(
        applied(&state, 1, 2_000, acquire(8)),
        Some(OutcomeResult::Held(_))
    ));
    assert!(matches!(
        applied(&state, 1, 2_000, complete(7, "made")),
        Some(OutcomeResult::Done(_))
    ));
}

/// A retry is told what became of the first try, though the lease is gone by then.
#[tokio::test]
async fn retried_completion_is_applied_once() {
    let state = empty();
    applied(&state, 1, 1_000, acquire(7));
    let mut outcomes = Vec::new();
    for index in 2..4 {
        let entry = peer::LogEntry {
            format: 1,
            stamp_ms: 2_000,
            commands: vec![peer::Command {
                request_id: Some(RequestId {
                    client: vec![7; 16].into(),
                    seq: 1,
                    done_below: 1,
                }),
                op: Some(complete(7, "made")),
                ..Default::default()
            }],
        };
        let committed = Committed {
            log_id: LogId { term: 1, index },
            payload: CommittedPayload::Commands(prost::Message::encode_to_vec(&entry).into()),
        };
        outcomes.push(state.apply(&[committed]).unwrap());
    }
    assert_eq!(outcomes[0], outcomes[1]);
    assert!(matches!(
        outcomes[0][0][0].result,
        Some(OutcomeResult::Done(_))
    ));
}

/// What clients do to one key.
#[derive(Debug, Clone, Copy)]
enum Step {
    Acquire,
    /// Those before the last are of callers that were too slow.
    Complete {
        back: u64,
    },
    Abandon,
    Fail,
    Set,
    Delete,
    Invalidate,
    InvalidateAll,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => Just(Step::Acquire),
        3 => (0..3u64).prop_map(|back| Step::Complete { back }),
        1 => Just(Step::Abandon),
        1 => Just(Step::Fail),
        1 => Just(Step::Set),
        1 => Just(Step::Delete),
        1 => Just(Step::Invalidate),
        1 => Just(Step::InvalidateAll),
    ]
}

proptest! {
    /// Beside a model that knows only who has the lease, and until when.
    #[test]
    fn only_the_single_lease_holder_can_store(steps in proptest::collection::vec((step(), 0..6_000u64), 1..60)) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _entered = runtime.enter();
        let state = empty();
        let (mut now, mut last) = (1_000, 10);
        let mut has: Option<(u64, u64)> = None;
        let mut rests_until = 0;
        for (step, pause) in steps {
            now += pause;
            let valid = has.filter(|&(_, until)| now < until).map(|(id, _)| id);
            let op = match step {
                Step::Acquire => { last += 1; acquire(last) }
                Step::Complete { back } => complete(last - back, "made"),
                Step::Abandon => abandon(last, None),
                Step::Fail => abandon(last, Some(3_000)),
                Step::Set => set(),
                Step::Delete => Op::Delete(peer::Delete { key: "k".into() }),
                Step::Invalidate => Op::Invalidate(peer::Invalidate { key: "k".into() }),
                Step::InvalidateAll => barrier(peer::scope::Of::All(true), false),
            };
            let outcome = applied(&state, 1, now, op).unwrap();
            match step {
                Step::Acquire => match outcome {
                    OutcomeResult::Won(leased) => {
                        prop_assert!(valid.is_none() && now >= rests_until);
                        has = Some((last, leased.until_ms));
                    }
                    OutcomeResult::Held(_) => prop_assert!(valid.is_some() || now < rests_until),
                    outcome => prop_assert!(matches!(outcome, OutcomeResult::Unchanged(_)) && valid.is_none()),
                },
                Step::Complete { back } => {
                    let is_holder = valid == Some(last - back);
                    prop_assert_eq!(matches!(outcome, OutcomeResult::Done(_)), is_holder);
                    if is_holder { has = None; }
                }
                Step::Abandon | Step::Fail => {
                    let is_holder = valid == Some(last);
                    prop_assert_eq!(matches!(outcome, OutcomeResult::Unchanged(_)), is_holder);
                    if is_holder {
                        has = None;
                        if matches!(step, Step::Fail) { rests_until = now + 3_000; }
                    }
                }
                Step::Set | Step::Delete | Step::Invalidate | Step::InvalidateAll => (has, rests_until) = (None, 0),
            }
            let sum = HashSum::of(state.generation().store.as_ref()).unwrap().0;
            prop_assert_eq!(sum, state.applied_record().hash_sum);
        }
    }
}
