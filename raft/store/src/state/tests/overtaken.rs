//! Tests what becomes of a fetch or a lease that a change has overtaken.

use holdfast_proto::{
    Key, Scope, content_hash,
    peer::{command::Op, commit_fetch::Result as Fetch, outcome::Result as OutcomeResult},
    timeline::{FOREVER, Phase},
};

use super::*;
use crate::state::hash::HashSum;

const LEVEL: u32 = ApplyRule::OvertakenResults.level();
const NOW: u64 = 5_000;
const LIFETIME: peer::Lifetime = peer::Lifetime {
    fresh_ms: FOREVER,
    refresh_after_ms: FOREVER,
    stale_while_revalidate_ms: 60_000,
    stale_if_error_ms: 0,
    min_refresh_interval_ms: 1_000,
    keep_ms: 0,
};

#[derive(Debug, PartialEq, Eq)]
enum Stored {
    Fresh,
    Stale,
    No,
}

fn state_at(level: u32) -> Arc<State> {
    let state = empty();
    let raise = peer::RaiseFeatureLevel { level };
    apply(&state, Op::RaiseFeatureLevel(raise));
    state
}

/// Applies a command, and checks the running hash.
fn apply(state: &Arc<State>, op: Op) -> Option<OutcomeResult> {
    let outcome = applied(state, 1, NOW, op);
    let sum = HashSum::of(state.generation().store.as_ref()).unwrap();
    assert_eq!(sum.0, state.applied_record().hash_sum);
    outcome
}

/// Applies a command that stores a value, and compares its outcome with the entry.
fn store(state: &Arc<State>, op: Op) -> Stored {
    let Some(OutcomeResult::Done(done)) = apply(state, op) else {
        return Stored::No;
    };
    let view = state.get(&key()).unwrap().unwrap();
    assert_eq!(view.changed(), done.revision);
    assert_eq!(view.is_invalidated(), done.is_overtaken);
    match view.phase(NOW) {
        Phase::Fresh => Stored::Fresh,
        _ => Stored::Stale,
    }
}

fn key() -> Key {
    Key::new("k").unwrap()
}

fn set(lifetime: peer::Lifetime) -> Op {
    Op::Set(peer::Set {
        key: "k".into(),
        value: "set".into(),
        lifetime: Some(lifetime),
        ..Default::default()
    })
}

fn invalidate() -> Op {
    Op::Invalidate(peer::Invalidate { key: "k".into() })
}

/// Returns the commands that invalidate or delete the key, in each scope.
fn changes(deletes: bool) -> Vec<Op> {
    let scopes = [
        Scope::tag("t").unwrap(),
        Scope::prefix("k").unwrap(),
        Scope::All,
    ];
    let barriers = scopes.map(|scope| {
        let scope = Some(scope.into());
        Op::AddBarrier(peer::AddBarrier { scope, deletes })
    });
    let by_key = if deletes {
        Op::Delete(peer::Delete { key: "k".into() })
    } else {
        invalidate()
    };
    barriers.into_iter().chain([by_key]).collect()
}

fn commit(started: Revision, result: Fetch) -> Op {
    Op::CommitFetch(peer::CommitFetch {
        key: "k".into(),
        fetch_started_revision: started,
        term: 1,
        result: Some(result),
        fetched_by: 1,
    })
}

fn fetched(started: Revision) -> Op {
    let fetched = peer::Fetched {
        value: "fetched".into(),
        tags: vec!["t".into()],
        lifetime: Some(LIFETIME),
        ..Default::default()
    };
    commit(started, Fetch::Fetched(fetched))
}

fn acquire(state: &Arc<State>, id: u64) -> bool {
    let acquire = peer::AcquireLease {
        key: "k".into(),
        id,
        timeout_ms: 10_000,
        ..Default::default()
    };
    let outcome = apply(state, Op::AcquireLease(acquire));
    matches!(outcome, Some(OutcomeResult::Won(_)))
}

fn complete(id: u64) -> Op {
    Op::CompleteLease(peer::CompleteLease {
        key: "k".into(),
        id,
        value: id.to_string().into(),
        tags: vec!["t".into()],
        lifetime: Some(LIFETIME),
        ..Default::default()
    })
}

/// Returns what becomes of a fetch and of a lease that `ops` overtake, with and without an old value.
fn results_after(level: u32, ops: &[Op]) -> [Stored; 4] {
    [(false, false), (false, true), (true, false), (true, true)].map(|(is_leased, has_value)| {
        let state = state_at(level);
        if has_value {
            apply(&state, set(LIFETIME));
            apply(&state, invalidate());
        }
        let result = if is_leased {
            assert!(acquire(&state, 1));
            complete(1)
        } else {
            fetched(state.applied().revision)
        };
        ops.iter().for_each(|op| _ = apply(&state, op.clone()));
        store(&state, result)
    })
}

#[tokio::test]
async fn invalidation_makes_the_result_stale_from_its_feature_level_on() {
    assert_eq!(results_after(LEVEL, &[]), [const { Stored::Fresh }; 4]);
    for op in changes(false) {
        let ops = [op.clone(), op];
        assert_eq!(
            results_after(LEVEL, &ops),
            [const { Stored::Stale }; 4],
            "{ops:?}"
        );
        assert_eq!(
            results_after(LEVEL - 1, &ops),
            [const { Stored::No }; 4],
            "{ops:?}"
        );
    }
}

#[tokio::test]
async fn write_keeps_its_fence_among_invalidations() {
    for write in changes(true).into_iter().chain([set(LIFETIME)]) {
        for other in changes(false) {
            let ops = [other.clone(), write.clone(), other];
            assert_eq!(
                results_after(LEVEL, &ops),
                [const { Stored::No }; 4],
                "{ops:?}"
            );
        }
    }
}

#[tokio::test]
async fn every_kind_of_response_can_be_overtaken() {
    let revalidated = peer::Revalidated {
        lifetime: Some(LIFETIME),
        content_hash: content_hash(b"set"),
        ..Default::default()
    };
    let not_found = peer::NotFound {
        lifetime: Some(LIFETIME),
        ..Default::default()
    };
    for (result, expected) in [
        (Fetch::Revalidated(revalidated), Stored::Stale),
        (Fetch::NotFound(not_found), Stored::Stale),
        (Fetch::Failed(peer::FetchFailed::default()), Stored::No),
    ] {
        let state = state_at(LEVEL);
        apply(&state, set(LIFETIME));
        apply(&state, invalidate());
        assert_eq!(store(&state, commit(1, result)), expected);
        assert!(state.get(&key()).unwrap().unwrap().failure().is_none());
    }
}

#[tokio::test]
async fn sweep_of_an_invalidated_entry_fences_only_what_the_entry_did() {
    let without_window = peer::Lifetime {
        stale_while_revalidate_ms: 0,
        ..LIFETIME
    };
    for (started, expected) in [(0, Stored::No), (1, Stored::Stale), (2, Stored::Fresh)] {
        let state = state_at(LEVEL);
        apply(&state, set(without_window));
        apply(&state, invalidate());
        let sweep = peer::Sweep {
            keys: vec![peer::SweepKey {
                key: "k".into(),
                changed: 2,
            }],
            ..Default::default()
        };
        apply(&state, Op::Sweep(sweep));
        assert!(state.get(&key()).unwrap().is_none());
        assert_eq!(store(&state, fetched(started)), expected);
    }
}

#[tokio::test]
async fn overtaken_holders_store_in_the_order_of_their_leases() {
    use Stored::{Fresh, No, Stale};
    for op in [invalidate(), changes(false).remove(1)] {
        for (order, expected) in [
            ([1, 2, 3], [Stale, Stale, Fresh]),
            ([2, 1, 3], [Stale, No, Fresh]),
            ([3, 1, 2], [Fresh, No, No]),
        ] {
            let state = state_at(LEVEL);
            for id in 1..=3 {
                apply(&state, op.clone());
                assert!(state.lease(&key(), None).is_none());
                assert!(acquire(&state, id) && !acquire(&state, 9));
            }
            assert_eq!(order.map(|id| store(&state, complete(id))), expected);
        }
    }
}

#[tokio::test]
async fn stale_value_neither_frees_the_lease_nor_hides_an_invalidation() {
    let state = state_at(LEVEL);
    assert!(acquire(&state, 1));
    apply(&state, invalidate());
    assert!(acquire(&state, 2));
    assert_eq!(store(&state, complete(1)), Stored::Stale);
    let view = state.get(&key()).unwrap();
    assert!(state.lease(&key(), view.as_ref()).is_some() && !acquire(&state, 9));

    apply(&state, invalidate());
    assert!(acquire(&state, 3));
    apply(&state, invalidate());
    assert_eq!(store(&state, complete(2)), Stored::Stale);
    assert_eq!(store(&state, complete(3)), Stored::Stale);
}

#[tokio::test]
async fn overtaken_holder_outlasts_an_abandoned_successor() {
    for failed in [None, Some(peer::FetchFailed::default())] {
        let state = state_at(LEVEL);
        assert!(acquire(&state, 1));
        apply(&state, invalidate());
        assert!(acquire(&state, 2));
        let (key, id) = ("k".into(), 2);
        apply(
            &state,
            Op::AbandonLease(peer::AbandonLease { key, id, failed }),
        );
        assert_eq!(store(&state, complete(2)), Stored::No);
        assert_eq!(store(&state, complete(1)), Stored::Stale);
    }
}
