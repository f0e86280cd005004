//! Tests of the order in which queued flights get their turns.

use std::time::Duration;

use holdfast_policy::Priority;
use holdfast_proto::{Key, peer::CallQuota};
use holdfast_upstream::{Limits, Rate};

use super::{
    pool::{TurnAdmission, TurnPool},
    rank::{FetchCause, FetchRank},
};
use crate::demand::Demand;

const NOW: Duration = Duration::from_secs(100);
const MISS: FetchRank = normal(FetchCause::Miss);
const ASKED: FetchRank = normal(FetchCause::Requested);
const DUE: FetchRank = normal(FetchCause::Due);

const fn normal(cause: FetchCause) -> FetchRank {
    FetchRank {
        cause,
        priority: Priority::Normal,
    }
}

fn key(n: usize) -> Key {
    Key::new(format!("k{n}")).unwrap()
}

fn unread(_: &Key) -> Demand {
    Demand::default()
}

fn read(weight: f32) -> Demand {
    let is_popular = weight >= 1.0;
    Demand { weight, is_popular }
}

fn runs(turns: &mut TurnPool, n: usize, rank: FetchRank) {
    assert_eq!(
        turns.enter(&key(n), rank, Demand::default(), NOW),
        TurnAdmission::Running
    );
}

fn waits(turns: &mut TurnPool, n: usize, rank: FetchRank) {
    assert_eq!(
        turns.enter(&key(n), rank, Demand::default(), NOW),
        TurnAdmission::Queued { instead_of: None }
    );
}

fn at_rate(per_second: f64) -> Limits {
    Limits {
        rate: Some(Rate::per_second(per_second)),
        ..Limits::default()
    }
}

#[test]
fn larger_share_shortens_the_wait_without_a_burst() {
    let mut turns = TurnPool::default();
    turns.set_limits(at_rate(1.0));
    turns.set_share(at_rate(1.0 / 64.0));
    runs(&mut turns, 0, MISS);
    waits(&mut turns, 1, MISS);
    let later = NOW + Duration::from_secs(1);
    assert!(turns.next(later, unread).is_none());
    for rate in [1.0, 1.0 / 64.0, 1.0] {
        turns.set_share(at_rate(rate));
    }
    assert!(turns.next(NOW, unread).is_none());
    assert!(turns.next(later, unread).is_some());
}

/// Each kind has all it may have, so that everything else waits.
fn full() -> TurnPool {
    let mut turns = TurnPool::default();
    (0..24).for_each(|n| runs(&mut turns, n, MISS));
    (24..32).for_each(|n| runs(&mut turns, n, ASKED));
    turns
}

#[test]
fn queue_orders_misses_before_requested_before_due() {
    let mut turns = full();
    waits(&mut turns, 100, DUE);
    waits(&mut turns, 101, ASKED);
    waits(&mut turns, 102, MISS);
    waits(&mut turns, 103, MISS);
    assert_eq!(turns.next(NOW, unread), None);
    (0..4).for_each(|_| turns.leave(FetchCause::Miss));
    let order: Vec<_> = std::iter::from_fn(|| turns.next(NOW, unread)).collect();
    assert_eq!(
        order,
        [
            (key(102), MISS),
            (key(103), MISS),
            (key(101), ASKED),
            (key(100), DUE)
        ]
    );
}

#[test]
fn a_quarter_of_the_turns_is_kept_for_misses_and_a_quarter_for_refreshes() {
    for (kind, other) in [(DUE, MISS), (MISS, DUE)] {
        let mut turns = TurnPool::default();
        (0..24).for_each(|n| runs(&mut turns, n, kind));
        waits(&mut turns, 24, kind);
        (25..33).for_each(|n| runs(&mut turns, n, other));
        waits(&mut turns, 33, other);
        // A turn that either may have goes to the MISS, those of the other kind to the other.
        turns.leave(other.cause);
        assert_eq!(turns.next(NOW, unread), Some((key(33), other)));
        turns.leave(kind.cause);
        assert_eq!(turns.next(NOW, unread), Some((key(24), kind)));
        assert_eq!(turns.next(NOW, unread), None);
    }
}

#[test]
fn a_flood_of_misses_starves_no_refresh() {
    let mut turns = full();
    (100..5_000).for_each(|n| waits(&mut turns, n, MISS));
    waits(&mut turns, 9_000, DUE);
    // Misses end and others follow, for as long as the flood lasts.
    for _ in 0..100 {
        turns.leave(FetchCause::Miss);
        assert_eq!(turns.next(NOW, unread).map(|(_, rank)| rank), Some(MISS));
    }
    turns.leave(FetchCause::Requested);
    assert_eq!(turns.next(NOW, unread), Some((key(9_000), DUE)));
}

/// Queues a miss at `NOW`, whose reader can afford `queue_ms`.
fn awaited_miss(turns: &mut TurnPool, n: usize, queue_ms: u64) {
    waits(turns, n, MISS);
    turns.expect_reader(&key(n), NOW, Duration::from_millis(queue_ms));
}

fn next_miss(turns: &mut TurnPool, after_ms: u64) -> Key {
    turns.leave(FetchCause::Miss);
    let now = NOW + Duration::from_millis(after_ms);
    turns.next(now, unread).unwrap().0
}

#[test]
fn newest_miss_goes_first_once_the_oldest_is_late() {
    let mut turns = full();
    (100..200).for_each(|n| awaited_miss(&mut turns, n, 2_000));
    let order = [0, 1_999, 2_000, 2_001].map(|after_ms| next_miss(&mut turns, after_ms));
    assert_eq!(order, [100, 101, 199, 198].map(key));
}

#[test]
fn new_reader_moves_only_a_late_miss() {
    let mut turns = full();
    for (n, queue_ms) in [(100, 500), (101, 500), (102, 2_000), (103, 2_000)] {
        awaited_miss(&mut turns, n, queue_ms);
    }
    let second = Duration::from_secs(1);
    for n in [101, 102] {
        turns.expect_reader(&key(n), NOW + second, second);
    }
    let order = [(); 4].map(|()| next_miss(&mut turns, 1_000));
    assert_eq!(order, [101, 103, 102, 100].map(key));
}

#[test]
fn a_full_backlog_drops_a_refresh_for_a_miss_and_never_a_miss() {
    let mut turns = full();
    (0..10_000 - 2).for_each(|n| waits(&mut turns, 1_000 + n, MISS));
    waits(&mut turns, 100, ASKED);
    waits(&mut turns, 101, DUE);
    let instead_of = |n| TurnAdmission::Queued {
        instead_of: Some(key(n)),
    };
    let mut enter = |n, rank| turns.enter(&key(n), rank, Demand::default(), NOW);
    assert_eq!(enter(102, DUE), TurnAdmission::Refused);
    assert_eq!(enter(103, ASKED), instead_of(101));
    assert_eq!(enter(104, ASKED), TurnAdmission::Refused);
    assert_eq!(enter(105, MISS), instead_of(103));
    assert_eq!(enter(106, MISS), instead_of(100));
    assert_eq!(enter(107, MISS), TurnAdmission::Refused);
}

#[test]
fn miss_promotes_a_queued_refresh() {
    let mut turns = TurnPool::default();
    (0..24).for_each(|n| runs(&mut turns, n, DUE));
    waits(&mut turns, 24, DUE);
    assert_eq!(turns.next(NOW, unread), None);
    turns.promote(&key(24), MISS, Demand::default());
    assert_eq!(turns.next(NOW, unread), Some((key(24), MISS)));
}

#[test]
fn a_withdrawn_flight_waits_no_more() {
    let mut turns = full();
    waits(&mut turns, 100, MISS);
    assert!(turns.withdraw(&key(100)));
    assert!(!turns.withdraw(&key(100)));
    turns.leave(FetchCause::Miss);
    assert_eq!(turns.next(NOW, unread), None);
}

#[test]
fn policy_priority_orders_refreshes_before_their_cause() {
    let rank = |cause, priority| FetchRank { cause, priority };
    let mut turns = full();
    let ranks = [
        rank(FetchCause::Due, Priority::Low),
        rank(FetchCause::Always, Priority::High),
        rank(FetchCause::Due, Priority::High),
        rank(FetchCause::Warm, Priority::High),
        rank(FetchCause::Requested, Priority::Low),
        rank(FetchCause::Due, Priority::Normal),
        rank(FetchCause::Recovery, Priority::High),
    ];
    for (n, rank) in ranks.into_iter().enumerate() {
        waits(&mut turns, 100 + n, rank);
    }
    turns.set_limits(Limits {
        max_backlog: 7,
        ..Limits::default()
    });
    let low_miss = rank(FetchCause::Miss, Priority::Low);
    let entered = turns.enter(&key(200), low_miss, Demand::default(), NOW);
    let instead_of = Some(key(106));
    assert_eq!(entered, TurnAdmission::Queued { instead_of });
    (0..7).for_each(|_| turns.leave(FetchCause::Miss));
    let order: Vec<_> = std::iter::from_fn(|| turns.next(NOW, unread)).collect();
    let keys: Vec<_> = order.into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, [200, 102, 101, 103, 105, 104, 100].map(key));
}

#[test]
fn an_upstreams_own_limits_hold() {
    let mut turns = TurnPool::default();
    turns.set_limits(Limits {
        max_concurrent: 2,
        max_backlog: 3,
        ..Limits::default()
    });
    runs(&mut turns, 1, MISS);
    runs(&mut turns, 2, DUE);
    (3..6).for_each(|n| waits(&mut turns, n, MISS));
    assert_eq!(
        turns.enter(&key(6), MISS, Demand::default(), NOW),
        TurnAdmission::Refused
    );
    turns.leave(FetchCause::Due);
    assert!(turns.next(NOW, unread).is_some());
    assert_eq!(turns.next(NOW, unread), None);
}

#[test]
fn a_flood_of_misses_starves_no_refresh_of_few_turns() {
    let mut turns = TurnPool::default();
    turns.set_limits(Limits {
        max_concurrent: 2,
        ..Limits::default()
    });
    (0..2).for_each(|n| runs(&mut turns, n, MISS));
    (2..100).for_each(|n| waits(&mut turns, n, MISS));
    turns.enter(&key(100), ASKED, read(5.0), NOW);
    let next = |_| {
        turns.leave(FetchCause::Miss);
        turns.next(NOW, |_| read(5.0)).unwrap().1
    };
    // It takes eight calls to recognize the flood.
    let order: Vec<_> = (0..10).map(next).collect();
    assert_eq!(order, [&[MISS; 9][..], &[ASKED]].concat());
}

/// Offers `misses` a second for 20 s to an upstream that allows 20 calls, beside a backlog of refreshes and
/// an initial `burst` of misses. Returns the refreshes of the last 5 s, and the misses still queued.
fn beside_misses(misses: usize, burst: usize, rank: FetchRank, demand: Demand) -> (usize, usize) {
    let mut turns = TurnPool::default();
    turns.set_limits(at_rate(20.0));
    (0..2).for_each(|n| runs(&mut turns, n, MISS));
    (10_000..10_500).for_each(|n| _ = turns.enter(&key(n), rank, demand, NOW));
    let (mut offered, mut started, mut refreshes) = (0, 0, 0);
    for step in 1..=400 {
        let now = NOW + Duration::from_millis(50 * step as u64);
        let (_, next) = turns.next(now, |_| demand).unwrap();
        turns.leave(next.cause);
        started += usize::from(next == MISS);
        refreshes += usize::from(next == rank && step > 300);
        while offered < burst + misses * step / 20 {
            offered += 1;
            turns.enter(&key(100 + offered), MISS, Demand::default(), now);
        }
    }
    (refreshes, offered - started)
}

#[test]
fn misses_within_the_rate_never_fall_behind() {
    for burst in [0, 30] {
        for (rank, demand) in [(DUE, read(5.0)), (DUE, Demand::AWAITED), (ASKED, read(5.0))] {
            assert_eq!(beside_misses(17, burst, rank, demand), (15, 1));
        }
    }
}

#[test]
fn awaited_and_popular_refreshes_share_the_rate_with_a_flood() {
    let refreshes = |rank, demand| beside_misses(30, 0, rank, demand).0;
    assert_eq!(refreshes(DUE, read(5.0)), 0);
    assert_eq!(refreshes(ASKED, read(0.5)), 0);
    assert_eq!(refreshes(ASKED, read(5.0)), 25);
    assert_eq!(refreshes(ASKED, Demand::AWAITED), 25);
}

#[test]
fn always_warm_and_high_priority_keys_share_the_rate_with_a_flood() {
    for (cause, priority, share) in [
        (FetchCause::Always, Priority::Low, 25),
        (FetchCause::Warm, Priority::Normal, 25),
        (FetchCause::Due, Priority::High, 25),
        (FetchCause::Recovery, Priority::High, 0),
    ] {
        let rank = FetchRank { cause, priority };
        assert_eq!(beside_misses(30, 0, rank, read(0.0)).0, share, "{rank:?}");
        assert_eq!(beside_misses(17, 0, rank, read(0.0)), (15, 1), "{rank:?}");
    }
}

#[test]
fn awaited_refreshes_alternate_with_popular_keys() {
    let mut turns = full();
    let demands = [
        Demand::AWAITED,
        Demand::AWAITED,
        Demand::AWAITED,
        read(5.0),
        read(0.5),
    ];
    for (n, demand) in demands.into_iter().enumerate() {
        turns.enter(&key(100 + n), ASKED, demand, NOW);
    }
    let demand_of = |of: &Key| demands[(0..5).position(|n| key(100 + n) == *of).unwrap()];
    (0..5).for_each(|_| turns.leave(FetchCause::Miss));
    let order = std::iter::from_fn(|| Some(turns.next(NOW, demand_of)?.0));
    assert_eq!(
        order.collect::<Vec<_>>(),
        [100, 103, 101, 102, 104].map(key)
    );
}

#[test]
fn misses_may_fill_paced_batches() {
    let mut turns = TurnPool::default();
    turns.has_paced_batches = true;
    (0..32).for_each(|n| runs(&mut turns, n, MISS));
}

#[test]
fn most_read_keys_go_first_within_their_rank() {
    let mut turns = full();
    let weights = [0.5, 9.0, 3.0, 50.0, 0.2, 99.0];
    for (n, weight) in weights.into_iter().enumerate() {
        let rank = if n == 5 { DUE } else { ASKED };
        turns.enter(&key(100 + n), rank, read(weight), NOW);
    }
    // One key is read again, and the readers of another are gone.
    turns.promote(&key(104), ASKED, read(5.0));
    let demand_of = |of: &Key| {
        let n = (0..6).position(|n| key(100 + n) == *of).unwrap();
        read([0.5, 9.0, 3.0, 0.1, 5.0, 99.0][n])
    };
    (0..6).for_each(|_| turns.leave(FetchCause::Miss));
    let order = std::iter::from_fn(|| Some(turns.next(NOW, demand_of)?.0));
    assert_eq!(
        order.collect::<Vec<_>>(),
        [101, 104, 102, 100, 103, 105].map(key)
    );
}

#[test]
fn much_read_key_displaces_a_rarely_read_one_from_a_full_backlog() {
    let mut turns = full();
    turns.set_limits(Limits {
        max_backlog: 2,
        ..Limits::default()
    });
    let mut enter = |n, weight| turns.enter(&key(n), ASKED, read(weight), NOW);
    enter(100, 1.0);
    enter(101, 2.0);
    assert_eq!(enter(102, 1.5), TurnAdmission::Refused);
    let instead_of = Some(key(100));
    assert_eq!(enter(103, 8.0), TurnAdmission::Queued { instead_of });
}

#[test]
fn only_spare_calls_are_reserved_for_background_refreshes() {
    let mut turns = TurnPool::default();
    let quota = CallQuota {
        calls: 100,
        period_ms: 60_000,
        burst: 10,
    };
    let mut rate = Rate::per_second(1.0);
    rate.quota = Some(quota);
    turns.set_limits(Limits {
        rate: Some(rate),
        ..Limits::default()
    });
    (0..2).for_each(|n| waits(&mut turns, n, MISS));
    (2..8).for_each(|n| waits(&mut turns, n, DUE));
    turns.enter(&key(8), ASKED, Demand::AWAITED, NOW);
    assert_eq!(
        [0, 2, u64::MAX].map(|spare| turns.calls_wanted(NOW, spare)),
        [3, 5, 9]
    );
}

#[test]
fn unused_calls_are_refunded_and_a_new_rate_starts_anew() {
    let mut turns = TurnPool::default();
    turns.set_limits(at_rate(10.0));
    runs(&mut turns, 0, DUE);
    turns.leave_without_call(FetchCause::Due);
    runs(&mut turns, 1, DUE);
    waits(&mut turns, 2, DUE);
    turns.set_limits(at_rate(1_000.0));
    assert!(turns.next(NOW, unread).is_some());
}

#[test]
fn calls_begin_at_the_upstreams_rate_in_the_order_of_their_rank() {
    let mut turns = TurnPool::default();
    turns.set_limits(at_rate(50.0));
    // Five at once are a tenth of a second's.
    (0..5).for_each(|n| runs(&mut turns, n, MISS));
    waits(&mut turns, 5, DUE);
    waits(&mut turns, 6, MISS);
    assert_eq!(turns.next(NOW, unread), None);
    let later = NOW + Duration::from_millis(20);
    // A new flight does not overtake a queued one.
    assert_eq!(
        turns.enter(&key(7), DUE, Demand::default(), later),
        TurnAdmission::Queued { instead_of: None }
    );
    assert_eq!(turns.next(later, unread), Some((key(6), MISS)));
    assert_eq!(turns.next(later, unread), None);
    let mut begun = 0;
    for ms in 20..2_020u64 {
        let now = NOW + Duration::from_millis(ms);
        turns.enter(&key(1_000 + ms as usize), ASKED, Demand::default(), now);
        while let Some((_, rank)) = turns.next(now, unread) {
            turns.leave(rank.cause);
            begun += 1;
        }
    }
    assert!((95..=105).contains(&begun), "{begun}");
}
