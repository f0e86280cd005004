//! Tests leases that lapse without renewals, and a lease's "not found".

use holdfast_proto::{
    Key,
    peer::{command::Op, outcome::Result as OutcomeResult},
};

use super::*;
use crate::state::hash::HashSum;

const PERIOD: u64 = 5_000;
const TIMEOUT: u64 = 20_000;

struct Shard(Arc<State>);

impl Shard {
    fn new() -> Self {
        let shard = Self(empty());
        let level = feature_level::FLOOR;
        shard.apply(0, Op::RaiseFeatureLevel(peer::RaiseFeatureLevel { level }));
        shard
    }

    /// Applies a command, and checks the running hash.
    fn apply(&self, now: u64, op: Op) -> OutcomeResult {
        let outcome = applied(&self.0, 1, now, op);
        let sum = HashSum::of(self.0.generation().store.as_ref()).unwrap();
        assert_eq!(sum.0, self.0.applied_record().hash_sum);
        outcome.unwrap()
    }

    fn acquire(&self, now: u64, id: u64) -> bool {
        matches!(
            self.apply(now, Op::AcquireLease(request(id))),
            OutcomeResult::Won(_)
        )
    }

    fn renew(&self, now: u64, id: u64) -> bool {
        let renew = Op::RenewLease(peer::RenewLease {
            key: "k".into(),
            id,
        });
        matches!(self.apply(now, renew), OutcomeResult::Won(_))
    }

    /// Returns whether the value was stored as fresh, or `None` if it was refused.
    fn complete(&self, now: u64, id: u64) -> Option<bool> {
        match self.apply(now, Op::CompleteLease(completion(id))) {
            OutcomeResult::Done(done) => Some(!done.is_overtaken),
            _ => None,
        }
    }

    fn abandon(&self, now: u64, id: u64, has_failed: bool) {
        let failed = has_failed.then(peer::FetchFailed::default);
        let key = "k".into();
        self.apply(
            now,
            Op::AbandonLease(peer::AbandonLease { key, id, failed }),
        );
    }
}

fn request(id: u64) -> peer::AcquireLease {
    peer::AcquireLease {
        key: "k".into(),
        id,
        timeout_ms: TIMEOUT,
        renewal_ms: PERIOD,
        replaces_negative: false,
    }
}

fn completion(id: u64) -> peer::CompleteLease {
    peer::CompleteLease {
        key: "k".into(),
        id,
        tags: vec!["t".into()],
        lifetime: Some(peer::Lifetime {
            fresh_ms: 3_600_000,
            refresh_after_ms: 3_600_000,
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn tag_barrier(deletes: bool) -> Op {
    let of = Some(peer::scope::Of::Tag("t".into()));
    let scope = Some(peer::Scope { of });
    Op::AddBarrier(peer::AddBarrier { scope, deletes })
}

#[tokio::test]
async fn renewals_keep_a_lease_until_its_timeout() {
    let shard = Shard::new();
    assert!(shard.acquire(0, 1));
    for now in (4_000..TIMEOUT).step_by(4_000) {
        // Released libraries take a later expiry for a new holder.
        let held = shard.apply(now, Op::AcquireLease(request(2)));
        assert!(matches!(held, OutcomeResult::Held(held) if held.until_ms == TIMEOUT));
        assert!(shard.renew(now, 1) && !shard.renew(now, 2));
    }
    assert!(!shard.acquire(TIMEOUT - 1, 2));
    assert!(!shard.renew(TIMEOUT, 1));
    assert!(shard.acquire(TIMEOUT, 2));
}

#[tokio::test]
async fn lapsed_lease_can_be_renewed_until_it_passes_on() {
    let shard = Shard::new();
    assert!(shard.acquire(0, 1));
    assert!(shard.renew(PERIOD + 1, 1));
    assert!(!shard.acquire(2 * PERIOD, 2));
    assert!(shard.acquire(2 * PERIOD + 1, 2));
    assert!(!shard.renew(2 * PERIOD + 1, 1));
}

#[tokio::test]
async fn lapsed_holder_stores_unless_its_successor_is_first() {
    for first in [1, 2] {
        let shard = Shard::new();
        assert!(shard.acquire(0, 1) && shard.acquire(PERIOD, 2));
        assert_eq!(shard.complete(PERIOD, first), Some(true));
        assert_eq!(shard.complete(PERIOD, 3 - first), None);
    }
}

#[tokio::test]
async fn lapsed_holder_is_fenced_like_any_other() {
    let key = || "k".into();
    for (change, expected) in [
        (Op::Invalidate(peer::Invalidate { key: key() }), Some(false)),
        (tag_barrier(false), Some(false)),
        (Op::Delete(peer::Delete { key: key() }), None),
        (tag_barrier(true), None),
    ] {
        for passes_on_first in [false, true] {
            let shard = Shard::new();
            assert!(shard.acquire(0, 1));
            assert!(!passes_on_first || shard.acquire(PERIOD, 2));
            shard.apply(PERIOD, change.clone());
            assert!(shard.acquire(2 * PERIOD, 3));
            assert_eq!(shard.complete(2 * PERIOD, 1), expected, "{change:?}");
        }
    }
}

#[tokio::test]
async fn invalidation_reaches_holders_behind_an_overtaken_one() {
    let shard = Shard::new();
    let key = || "k".into();
    let other_write = Op::Delete(peer::Delete { key: "j".into() });
    let expired = peer::Set {
        key: key(),
        tags: vec!["t".into()],
        ..Default::default()
    };
    shard.apply(0, Op::Set(expired));
    for id in 1..=3 {
        assert!(shard.acquire(id * PERIOD, id));
        shard.apply(id * PERIOD, other_write.clone());
    }
    let now = 3 * PERIOD;
    shard.apply(now, tag_barrier(false));
    assert!(shard.acquire(now, 4));
    shard.abandon(now, 4, false);
    shard.apply(now, Op::Invalidate(peer::Invalidate { key: key() }));
    for id in [1, 2] {
        let untagged = peer::CompleteLease {
            tags: Vec::new(),
            ..completion(id)
        };
        let outcome = shard.apply(now, Op::CompleteLease(untagged));
        assert!(matches!(outcome, OutcomeResult::Done(done) if done.is_overtaken));
    }
}

#[tokio::test]
async fn lapsed_holders_failure_spares_its_successor() {
    let shard = Shard::new();
    assert!(shard.acquire(0, 1) && shard.acquire(PERIOD, 2));
    shard.abandon(PERIOD, 1, true);
    assert!(shard.renew(PERIOD, 2));
    assert_eq!(shard.complete(PERIOD, 2), Some(true));
}

#[tokio::test]
async fn lapsed_holder_outlasts_its_successor_for_five_minutes() {
    for has_failed in [false, true] {
        for (now, expected) in [(299_999, Some(true)), (300_000, None)] {
            let shard = Shard::new();
            assert!(shard.acquire(0, 1) && shard.acquire(PERIOD, 2));
            shard.abandon(PERIOD, 2, has_failed);
            assert!(shard.acquire(PERIOD, 3));
            shard.abandon(PERIOD, 3, has_failed);
            assert_eq!(
                shard.0.expired_leases(now, 1).is_empty(),
                expected.is_some()
            );
            assert_eq!(shard.complete(now, 1), expected);
        }
    }
}

#[tokio::test]
async fn not_found_holds_back_only_callers_that_accept_it() {
    let shard = Shard::new();
    assert!(shard.acquire(0, 1));
    let not_found = peer::CompleteLease {
        is_negative: true,
        ..completion(1)
    };
    shard.apply(0, Op::CompleteLease(not_found));
    let view = shard.0.get(&Key::new("k").unwrap()).unwrap().unwrap();
    assert!(view.is_negative() && !shard.acquire(1, 2));
    let needs_value = peer::AcquireLease {
        replaces_negative: true,
        ..request(2)
    };
    let outcome = shard.apply(1, Op::AcquireLease(needs_value));
    assert!(matches!(outcome, OutcomeResult::Won(_)));
}
