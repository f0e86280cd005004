//! An upper bound on a replica's lag behind its leader that needs no synchronized clocks.
//!
//! ```text
//! follower  responds at t0 ──────────────────────────────► t0 confirmed at index i ─► applied i: current at t0
//! leader    receives at r ─► sends at q ≥ r, a quorum acks ─┘ has applied i
//! ```
//! The leader still led at q, so what it had applied after q includes every write acknowledged
//! before t0. The follower measures from t0 on its own clock, so network delay and process pauses
//! can only overstate the lag. A partitioned or paused leader has no newer quorum, and so confirms
//! nothing newer.
//!
//! A ReadIndex round proves the same for the instant at which it began, and the leader knows it for
//! q directly. A proof stays valid across leader changes. A forward jump of the wall clock adds to
//! its age, because it may be a pause that the monotonic clock missed.

use std::{collections::BTreeMap, time::Duration};

use holdfast_proto::peer::Confirmed;
use parking_lot::Mutex;

use crate::runtime::seq_cell::{SeqCell, Words, instant_from_word, instant_to_word};

// ---- the replica's side ----

/// Tracks the last instant at which this replica was known to be caught up.
pub(crate) struct LagTracker {
    /// A random offset that distinguishes this process's marks from an earlier process's.
    base: u64,
    known: SeqCell<LagState, 5>,
}

#[derive(Default)]
struct LagState {
    current_at: Option<Duration>,
    /// Confirmed claims that may not be applied yet: the oldest and the newest.
    waiting: Option<LagClaim>,
    newest: Option<LagClaim>,
}

/// The replica is current as of `at` once it has applied `index`.
#[derive(Debug, Clone, Copy)]
struct LagClaim {
    at: Duration,
    index: u64,
}

impl LagTracker {
    pub(crate) fn new() -> Self {
        Self {
            base: rand::random(),
            known: SeqCell::default(),
        }
    }

    /// Encodes `now` as an opaque mark for a response to the leader.
    pub(crate) fn mark(&self, now: Duration) -> u64 {
        self.base.wrapping_add(micros(now))
    }

    /// Records that the leader still led after receiving a mark, and what it had applied.
    pub(crate) fn confirmed(&self, now: Duration, confirmed: &Confirmed) {
        let since = confirmed.mark.wrapping_sub(self.base);
        // Ignore marks from another process.
        if since <= micros(now) {
            self.proven(Duration::from_micros(since), confirmed.applied_index);
        }
    }

    /// Records that every write acknowledged before `at` is in the log up to `index`.
    pub(crate) fn proven(&self, at: Duration, index: u64) {
        let claim = LagClaim { at, index };
        self.known.update(|known| {
            // ReadIndex rounds and heartbeats can complete out of order.
            if known.newest.is_none_or(|newest| newest.at <= at) {
                known.newest = Some(claim);
            }
            known.waiting.get_or_insert(claim);
        });
    }

    /// Discards all proofs, after the state was replaced by one that may be older.
    pub(crate) fn forget(&self) {
        self.known.set(LagState::default());
    }

    /// Returns when this replica was last current, or `None` if never. `led` is the last instant at
    /// which it is known to have been the leader.
    pub(crate) fn current_at(&self, applied_index: u64, led: Option<Duration>) -> Option<Duration> {
        self.known.read().current_at(applied_index).max(led)
    }

    /// Stores the result of `current_at`, which frees the slot for the next waiting claim.
    pub(crate) fn remember(&self, applied_index: u64, led: Option<Duration>) {
        self.known.update(|known| {
            known.current_at = known.current_at(applied_index).max(led);
            let mut claims = known.claims();
            known.waiting = claims.find(|claim| claim.index > applied_index);
        });
    }
}

impl LagState {
    fn claims(&self) -> impl Iterator<Item = LagClaim> + use<> {
        [self.waiting, self.newest].into_iter().flatten()
    }

    fn current_at(&self, applied_index: u64) -> Option<Duration> {
        let reached = self.claims().filter(|claim| claim.index <= applied_index);
        reached.map(|claim| claim.at).max().max(self.current_at)
    }
}

impl Words<5> for LagState {
    fn to_words(&self) -> [u64; 5] {
        let at = |claim: Option<LagClaim>| instant_to_word(claim.map(|claim| claim.at));
        let index = |claim: Option<LagClaim>| claim.map_or(0, |claim| claim.index);
        [
            instant_to_word(self.current_at),
            at(self.waiting),
            index(self.waiting),
            at(self.newest),
            index(self.newest),
        ]
    }

    #[inline]
    fn from_words([current_at, waiting_at, waiting, newest_at, newest]: [u64; 5]) -> Self {
        let claim = |at: u64, index: u64| instant_from_word(at).map(|at| LagClaim { at, index });
        Self {
            current_at: instant_from_word(current_at),
            waiting: claim(waiting_at, waiting),
            newest: claim(newest_at, newest),
        }
    }
}

// ---- the leader's side ----

/// The marks that the leader has confirmed for each follower in its current term.
#[derive(Default)]
pub(crate) struct LagConfirmations {
    of: Mutex<(u64, BTreeMap<u64, FollowerMark>)>,
}

#[derive(Default)]
struct FollowerMark {
    /// A mark and when it was received.
    waiting: Option<(u64, Duration)>,
    confirmed: Option<Confirmed>,
}

impl LagConfirmations {
    /// Confirms a follower's waiting mark if it was received by `quorum_at`, the send time of a
    /// message that a quorum acknowledged. `applied_index` must cover all earlier terms.
    pub(crate) fn step(
        &self,
        term: u64,
        follower: u64,
        mark: (u64, Duration),
        quorum_at: Duration,
        applied_index: u64,
    ) {
        let mut of = self.of.lock();
        if of.0 != term {
            *of = (term, BTreeMap::new());
        }
        let confirming = of.1.entry(follower).or_default();
        // Keep the old mark until it is confirmed: marks arrive faster than quorums.
        let (waiting, heard_at) = *confirming.waiting.get_or_insert(mark);
        if heard_at <= quorum_at {
            confirming.confirmed = Some(Confirmed {
                mark: waiting,
                applied_index,
            });
            confirming.waiting = Some(mark);
        }
    }

    /// Returns the confirmation to send to `follower`.
    pub(crate) fn of(&self, term: u64, follower: u64) -> Option<Confirmed> {
        let of = self.of.lock();
        (of.0 == term)
            .then(|| of.1.get(&follower)?.confirmed)
            .flatten()
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn confirmed(lag: &LagTracker, at_ms: u64, index: u64) -> Confirmed {
        Confirmed {
            mark: lag.mark(at(at_ms)),
            applied_index: index,
        }
    }

    #[test]
    fn replica_is_current_after_applying_confirmed_index() {
        let lag = LagTracker::new();
        assert_eq!(lag.current_at(100, None), None);
        lag.confirmed(at(50), &confirmed(&lag, 10, 7));
        assert_eq!(lag.current_at(6, None), None);
        assert_eq!(lag.current_at(7, None), Some(at(10)));
        lag.confirmed(at(90), &confirmed(&lag, 60, 9));
        assert_eq!(lag.current_at(7, None), Some(at(10)));
        assert_eq!(lag.current_at(9, None), Some(at(60)));
    }

    #[test]
    fn lag_stays_bounded_under_continuous_load() {
        let lag = LagTracker::new();
        for n in 1..100u64 {
            lag.remember(n.saturating_sub(4), None);
            lag.confirmed(at(n * 10 + 5), &confirmed(&lag, n * 10, n));
            let current_at = lag.current_at(n.saturating_sub(3), None);
            if n > 8 {
                let behind = at(n * 10) - current_at.expect("some claim was reached");
                assert!(behind <= at(80), "{behind:?} at {n}");
            }
        }
    }

    #[test]
    fn late_proof_does_not_increase_lag() {
        let lag = LagTracker::new();
        lag.proven(at(100), 9);
        lag.proven(at(60), 8);
        assert_eq!(lag.current_at(9, None), Some(at(100)));
        lag.proven(at(80), 9);
        assert_eq!(lag.current_at(9, None), Some(at(100)));
    }

    #[test]
    fn isolated_leader_lags_from_its_last_lease() {
        let lag = LagTracker::new();
        lag.proven(at(10), 1);
        assert_eq!(lag.current_at(5, Some(at(500))), Some(at(500)));
        lag.remember(5, Some(at(500)));
        assert_eq!(lag.current_at(5, None), Some(at(500)));
        lag.proven(at(600), 7);
        assert_eq!(lag.current_at(6, None), Some(at(500)));
        assert_eq!(lag.current_at(7, None), Some(at(600)));
        lag.forget();
        assert_eq!(lag.current_at(7, None), None);
    }

    #[test]
    fn mark_from_another_process_is_ignored() {
        let (before, now) = (LagTracker::new(), LagTracker::new());
        now.confirmed(at(1000), &confirmed(&before, 900, 1));
        assert_eq!(now.current_at(1, None), None);
        now.confirmed(at(1000), &confirmed(&now, 1001, 1));
        assert_eq!(now.current_at(1, None), None, "nor one of the future");
    }

    #[test]
    fn leader_confirms_marks_preceding_quorum_ack() {
        let confirmations = LagConfirmations::default();
        let step = |term, mark, heard, quorum| {
            confirmations.step(term, 2, (mark, at(heard)), at(quorum), mark);
            confirmations.of(term, 2).map(|confirmed| confirmed.mark)
        };
        assert_eq!(
            step(1, 11, 100, 99),
            None,
            "heard after what was acknowledged"
        );
        assert_eq!(step(1, 12, 120, 110), Some(11), "not the newer one");
        assert_eq!(step(1, 13, 130, 119), Some(11));
        assert_eq!(step(1, 14, 140, 120), Some(12));
        assert_eq!(step(2, 15, 150, 140), None, "another term");
        assert_eq!(confirmations.of(1, 2), None);
        assert_eq!(step(2, 16, 160, 150), Some(15));
        assert_eq!(
            confirmations.of(2, 3),
            None,
            "nothing was heard of that one"
        );
    }
}
