//! Tests of the order in which queued flights get their slots.

use std::time::Duration;

use holdfast_proto::{Key, peer::CallQuota};

use super::slots::{FetchCause, FetchRank, SlotAdmission, Slots};
use crate::{
    policy::Priority,
    refresh::demand::Demand,
    upstream::{Limits, Rate},
};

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

fn runs(slots: &mut Slots, n: usize, rank: FetchRank) {
    assert_eq!(
        slots.enter(&key(n), rank, Demand::default(), NOW),
        SlotAdmission::Running
    );
}

fn waits(slots: &mut Slots, n: usize, rank: FetchRank) {
    assert_eq!(
        slots.enter(&key(n), rank, Demand::default(), NOW),
        SlotAdmission::Queued { instead_of: None }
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
    let mut slots = Slots::default();
    slots.set_limits(at_rate(1.0));
    slots.set_share(at_rate(1.0 / 64.0));
    runs(&mut slots, 0, MISS);
    waits(&mut slots, 1, MISS);
    let later = NOW + Duration::from_secs(1);
    assert!(slots.next(later, unread).is_none());
    for rate in [1.0, 1.0 / 64.0, 1.0] {
        slots.set_share(at_rate(rate));
    }
    assert!(slots.next(NOW, unread).is_none());
    assert!(slots.next(later, unread).is_some());
}

/// Each kind has all it may have, so that everything else waits.
fn full() -> Slots {
    let mut slots = Slots::default();
    (0..24).for_each(|n| runs(&mut slots, n, MISS));
    (24..32).for_each(|n| runs(&mut slots, n, ASKED));
    slots
}

#[test]
fn queue_orders_misses_before_requested_before_due() {
    let mut slots = full();
    waits(&mut slots, 100, DUE);
    waits(&mut slots, 101, ASKED);
    waits(&mut slots, 102, MISS);
    waits(&mut slots, 103, MISS);
    assert_eq!(slots.next(NOW, unread), None);
    (0..4).for_each(|_| slots.leave(FetchCause::Miss));
    let order: Vec<_> = std::iter::from_fn(|| slots.next(NOW, unread)).collect();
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
fn a_quarter_of_the_slots_is_kept_for_misses_and_a_quarter_for_refreshes() {
    for (kind, other) in [(DUE, MISS), (MISS, DUE)] {
        let mut slots = Slots::default();
        (0..24).for_each(|n| runs(&mut slots, n, kind));
        waits(&mut slots, 24, kind);
        (25..33).for_each(|n| runs(&mut slots, n, other));
        waits(&mut slots, 33, other);
        // A slot that either may have goes to the MISS, those of the other kind to the other.
        slots.leave(other.cause);
        assert_eq!(slots.next(NOW, unread), Some((key(33), other)));
        slots.leave(kind.cause);
        assert_eq!(slots.next(NOW, unread), Some((key(24), kind)));
        assert_eq!(slots.next(NOW, unread), None);
    }
}

#[test]
fn a_flood_of_misses_starves_no_refresh() {
    let mut slots = full();
    (100..5_000).for_each(|n| waits(&mut slots, n, MISS));
    waits(&mut slots, 9_000, DUE);
    // Misses end and others follow, for as long as the flood lasts.
    for _ in 0..100 {
        slots.leave(FetchCause::Miss);
        assert_eq!(slots.next(NOW, unread).map(|(_, rank)| rank), Some(MISS));
    }
    slots.leave(FetchCause::Requested);
    assert_eq!(slots.next(NOW, unread), Some((key(9_000), DUE)));
}

/// Queues a miss at `NOW`, whose reader can afford `queue_ms`.
fn awaited_miss(slots: &mut Slots, n: usize, queue_ms: u64) {
    waits(slots, n, MISS);
    slots.expect_reader(&key(n), NOW, Duration::from_millis(queue_ms));
}

fn next_miss(slots: &mut Slots, after_ms: u64) -> Key {
    slots.leave(FetchCause::Miss);
    let now = NOW + Duration::from_millis(after_ms);
    slots.next(now, unread).unwrap().0
}

#[test]
fn newest_miss_goes_first_once_the_oldest_is_late() {
    let mut slots = full();
    (100..200).for_each(|n| awaited_miss(&mut slots, n, 2_000));
    let order = [0, 1_999, 2_000, 2_001].map(|after_ms| next_miss(&mut slots, after_ms));
    assert_eq!(order, [100, 101, 199, 198].map(key));
}

#[test]
fn new_reader_moves_only_a_late_miss() {
    let mut slots = full();
    for (n, queue_ms) in [(100, 500), (101, 500), (102, 2_000), (103, 2_000)] {
        awaited_miss(&mut slots, n, queue_ms);
    }
    let second = Duration::from_secs(1);
    for n in [101, 102] {
        slots.expect_reader(&key(n), NOW + second, second);
    }
    let order = [(); 4].map(|()| next_miss(&mut slots, 1_000));
    assert_eq!(order, [101, 103, 102, 100].map(key));
}

#[test]
fn a_full_backlog_drops_a_refresh_for_a_miss_and_never_a_miss() {
    let mut slots = full();
    (0..10_000 - 2).for_each(|n| waits(&mut slots, 1_000 + n, MISS));
    waits(&mut slots, 100, ASKED);
    waits(&mut slots, 101, DUE);
    let instead_of = |n| SlotAdmission::Queued {
        instead_of: Some(key(n)),
    };
    let mut enter = |n, rank| slots.enter(&key(n), rank, Demand::default(), NOW);
    assert_eq!(enter(102, DUE), SlotAdmission::Refused);
    assert_eq!(enter(103, ASKED), instead_of(101));
    assert_eq!(enter(104, ASKED), SlotAdmission::Refused);
    assert_eq!(enter(105, MISS), instead_of(103));
    assert_eq!(enter(106, MISS), instead_of(100));
    assert_eq!(enter(107, MISS), SlotAdmission::Refused);
}

#[test]
fn miss_promotes_a_queued_refresh() {
    let mut slots = Slots::default();
    (0..24).for_each(|n| runs(&mut slots, n, DUE));
    waits(&mut slots, 24, DUE);
    assert_eq!(slots.next(NOW, unread), None);
    slots.promote(&key(24), MISS, Demand::default());
    assert_eq!(slots.next(NOW, unread), Some((key(24), MISS)));
}

#[test]
fn a_withdrawn_flight_waits_no_more() {
    let mut slots = full();
    waits(&mut slots, 100, MISS);
    assert!(slots.withdraw(&key(100)));
    assert!(!slots.withdraw(&key(100)));
    slots.leave(FetchCause::Miss);
    assert_eq!(slots.next(NOW, unread), None);
}

#[test]
fn policy_priority_orders_refreshes_before_their_cause() {
    let rank = |cause, priority| FetchRank { cause, priority };
    let mut slots = full();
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
        waits(&mut slots, 100 + n, rank);
    }
    slots.set_limits(Limits {
        max_backlog: 7,
        ..Limits::default()
    });
    let low_miss = rank(FetchCause::Miss, Priority::Low);
    let entered = slots.enter(&key(200), low_miss, Demand::default(), NOW);
    let instead_of = Some(key(106));
    assert_eq!(entered, SlotAdmission::Queued { instead_of });
    (0..7).for_each(|_| slots.leave(FetchCause::Miss));
    let order: Vec<_> = std::iter::from_fn(|| slots.next(NOW, unread)).collect();
    let keys: Vec<_> = order.into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, [200, 102, 101, 103, 105, 104, 100].map(key));
}

#[test]
fn an_upstreams_own_limits_hold() {
    let mut slots = Slots::default();
    slots.set_limits(Limits {
        max_concurrent: 2,
        max_backlog: 3,
        ..Limits::default()
    });
    runs(&mut slots, 1, MISS);
    runs(&mut slots, 2, DUE);
    (3..6).for_each(|n| waits(&mut slots, n, MISS));
    assert_eq!(
        slots.enter(&key(6), MISS, Demand::default(), NOW),
        SlotAdmission::Refused
    );
    slots.leave(FetchCause::Due);
    assert!(slots.next(NOW, unread).is_some());
    assert_eq!(slots.next(NOW, unread), None);
}

#[test]
fn a_flood_of_misses_starves_no_refresh_of_few_slots() {
    let mut slots = Slots::default();
    slots.set_limits(Limits {
        max_concurrent: 2,
        ..Limits::default()
    });
    (0..2).for_each(|n| runs(&mut slots, n, MISS));
    (2..100).for_each(|n| waits(&mut slots, n, MISS));
    slots.enter(&key(100), ASKED, read(5.0), NOW);
    let next = |_| {
        slots.leave(FetchCause::Miss);
        slots.next(NOW, |_| read(5.0)).unwrap().1
    };
    // It takes eight calls to recognize the flood.
    let order: Vec<_> = (0..10).map(next).collect();
    assert_eq!(order, [&[MISS; 9][..], &[ASKED]].concat());
}

/// Offers `misses` a second for 20 s to an upstream that allows 20 calls, beside a backlog of refreshes and
/// an initial `burst` of misses. Returns the refreshes of the last 5 s, and the misses still queued.
fn beside_misses(misses: usize, burst: usize, rank: FetchRank, demand: Demand) -> (usize, usize) {
    let mut slots = Slots::default();
    slots.set_limits(at_rate(20.0));
    (0..2).for_each(|n| runs(&mut slots, n, MISS));
    (10_000..10_500).for_each(|n| _ = slots.enter(&key(n), rank, demand, NOW));
    let (mut offered, mut started, mut refreshes) = (0, 0, 0);
    for step in 1..=400 {
        let now = NOW + Duration::from_millis(50 * step as u64);
        let (_, next) = slots.next(now, |_| demand).unwrap();
        slots.leave(next.cause);
        started += usize::from(next == MISS);
        refreshes += usize::from(next == rank && step > 300);
        while offered < burst + misses * step / 20 {
            offered += 1;
            slots.enter(&key(100 + offered), MISS, Demand::default(), now);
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
    let mut slots = full();
    let demands = [
        Demand::AWAITED,
        Demand::AWAITED,
        Demand::AWAITED,
        read(5.0),
        read(0.5),
    ];
    for (n, demand) in demands.into_iter().enumerate() {
        slots.enter(&key(100 + n), ASKED, demand, NOW);
    }
    let demand_of = |of: &Key| demands[(0..5).position(|n| key(100 + n) == *of).unwrap()];
    (0..5).for_each(|_| slots.leave(FetchCause::Miss));
    let order = std::iter::from_fn(|| Some(slots.next(NOW, demand_of)?.0));
    assert_eq!(
        order.collect::<Vec<_>>(),
        [100, 103, 101, 102, 104].map(key)
    );
}

#[test]
fn misses_may_fill_paced_batches() {
    let mut slots = Slots::default();
    slots.has_paced_batches = true;
    (0..32).for_each(|n| runs(&mut slots, n, MISS));
}

#[test]
fn most_read_keys_go_first_within_their_rank() {
    let mut slots = full();
    let weights = [0.5, 9.0, 3.0, 50.0, 0.2, 99.0];
    for (n, weight) in weights.into_iter().enumerate() {
        let rank = if n == 5 { DUE } else { ASKED };
        slots.enter(&key(100 + n), rank, read(weight), NOW);
    }
    // One key is read again, and the readers of another are gone.
    slots.promote(&key(104), ASKED, read(5.0));
    let demand_of = |of: &Key| {
        let n = (0..6).position(|n| key(100 + n) == *of).unwrap();
        read([0.5, 9.0, 3.0, 0.1, 5.0, 99.0][n])
    };
    (0..6).for_each(|_| slots.leave(FetchCause::Miss));
    let order = std::iter::from_fn(|| Some(slots.next(NOW, demand_of)?.0));
    assert_eq!(
        order.collect::<Vec<_>>(),
        [101, 104, 102, 100, 103, 105].map(key)
    );
}

#[test]
fn much_read_key_displaces_a_rarely_read_one_from_a_full_backlog() {
    let mut slots = full();
    slots.set_limits(Limits {
        max_backlog: 2,
        ..Limits::default()
    });
    let mut enter = |n, weight| slots.enter(&key(n), ASKED, read(weight), NOW);
    enter(100, 1.0);
    enter(101, 2.0);
    assert_eq!(enter(102, 1.5), SlotAdmission::Refused);
    let instead_of = Some(key(100));
    assert_eq!(enter(103, 8.0), SlotAdmission::Queued { instead_of });
}

#[test]
fn only_spare_calls_are_reserved_for_background_refreshes() {
    let mut slots = Slots::default();
    let quota = CallQuota {
        calls: 100,
        period_ms: 60_000,
        burst: 10,
    };
    let mut rate = Rate::per_second(1.0);
    rate.quota = Some(quota);
    slots.set_limits(Limits {
        rate: Some(rate),
        ..Limits::default()
    });
    (0..2).for_each(|n| waits(&mut slots, n, MISS));
    (2..8).for_each(|n| waits(&mut slots, n, DUE));
    slots.enter(&key(8), ASKED, Demand::AWAITED, NOW);
    assert_eq!(
        [0, 2, u64::MAX].map(|spare| slots.calls_wanted(NOW, spare)),
        [3, 5, 9]
    );
}

#[test]
fn unused_calls_are_refunded_and_a_new_rate_starts_anew() {
    let mut slots = Slots::default();
    slots.set_limits(at_rate(10.0));
    runs(&mut slots, 0, DUE);
    slots.leave_without_call(FetchCause::Due);
    runs(&mut slots, 1, DUE);
    waits(&mut slots, 2, DUE);
    slots.set_limits(at_rate(1_000.0));
    assert!(slots.next(NOW, unread).is_some());
}

#[test]
fn calls_begin_at_the_upstreams_rate_in_the_order_of_their_rank() {
    let mut slots = Slots::default();
    slots.set_limits(at_rate(50.0));
    // Five at once are a tenth of a second's.
    (0..5).for_each(|n| runs(&mut slots, n, MISS));
    waits(&mut slots, 5, DUE);
    waits(&mut slots, 6, MISS);
    assert_eq!(slots.next(NOW, unread), None);
    let later = NOW + Duration::from_millis(20);
    // A new flight does not overtake a queued one.
    assert_eq!(
        slots.enter(&key(7), DUE, Demand::default(), later),
        SlotAdmission::Queued { instead_of: None }
    );
    assert_eq!(slots.next(later, unread), Some((key(6), MISS)));
    assert_eq!(slots.next(later, unread), None);
    let mut begun = 0;
    for ms in 20..2_020u64 {
        let now = NOW + Duration::from_millis(ms);
        slots.enter(&key(1_000 + ms as usize), ASKED, Demand::default(), now);
        while let Some((_, rank)) = slots.next(now, unread) {
            slots.leave(rank.cause);
            begun += 1;
        }
    }
    assert!((95..=105).contains(&begun), "{begun}");
}
