//! Adaptive Raft timeouts: the heartbeat interval, the leader lease and the election timeout.
//!
//! They derive from two measurements: the sync latency of the fastest quorum, and the voters'
//! round-trip time. All members use the same values: shard 0 stores them, and its leader proposes
//! updates.
//!
//! Nodes apply an update at different times, so a leader may briefly count on a longer lease than its
//! voters grant. That is safe, because no commit or read rests on the lease's length: commits and
//! linearizable reads ask a quorum, and lag counts from the last acknowledgement. The writes that such
//! a leader accepts end with an unknown outcome, instead of being refused.
//!
//! ```text
//! heartbeat      lease expires                pre-vote                 votes synced
//!   |--- lease ------|-- election (random) ------|--- vote_timeout ---------|
//! ```
//! openraft's own timeouts are fixed, and set too long to take effect (see `consensus::config`).

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use holdfast_proto::peer::SetPace;

/// Lower bounds, which apply to fast disks in one location.
const HEARTBEAT_MIN: Duration = Duration::from_millis(50);
const LEASE_MIN: Duration = Duration::from_millis(300);
const ELECTION_MIN: Duration = Duration::from_millis(200);
const SPREAD_MIN: Duration = Duration::from_millis(100);
/// A slower sync counts as a stalled disk, and the node gives up leadership.
const SYNC_MAX: Duration = Duration::from_secs(2);
/// More distant voters are not supported.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// Shorter syncs are treated as noise.
const SYNC_NOISE: Duration = Duration::from_millis(20);
/// A voter whose syncs take this long should leave leadership to a faster one.
const SYNC_SLOW: Duration = Duration::from_millis(500);
/// How long syncs must stay fast before the timeouts shrink. This can be short, because Beats keep
/// the leader if the disks turn slow again.
const SYNC_SHRINK_AFTER: Duration = Duration::from_secs(5);
/// How long round trips must stay short before the timeouts shrink.
const ROUND_TRIP_SHRINK_AFTER: Duration = Duration::from_secs(30);

/// The measurements from which all Raft timeouts derive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RaftTimeouts {
    pub sync: Duration,
    pub round_trip: Duration,
    /// Zero, except in tests that rule out elections. It is neither measured nor replicated.
    pub(super) min_lease: Duration,
}

impl std::fmt::Display for RaftTimeouts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (sync, round_trip) = (self.sync.as_millis(), self.round_trip.as_millis());
        write!(f, "disk sync {sync} ms, round trip {round_trip} ms")
    }
}

impl RaftTimeouts {
    pub fn new(sync: Duration, round_trip: Duration) -> Self {
        Self {
            sync: sync.min(SYNC_MAX),
            round_trip: round_trip.min(ROUND_TRIP_MAX),
            min_lease: Duration::ZERO,
        }
    }

    /// Returns the larger of each measurement.
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            sync: self.sync.max(other.sync),
            round_trip: self.round_trip.max(other.round_trip),
            min_lease: self.min_lease.max(other.min_lease),
        }
    }

    /// Returns the smaller of each measurement.
    pub(crate) fn min(self, other: Self) -> Self {
        Self {
            sync: self.sync.min(other.sync),
            round_trip: self.round_trip.min(other.round_trip),
            min_lease: self.min_lease.min(other.min_lease),
        }
    }

    /// Returns the timeouts for waiting on a node whose syncs take `sync`.
    pub(crate) fn allowing_for(self, sync: Duration) -> Self {
        self.max(Self::new(sync, Duration::ZERO))
    }

    /// Returns how much later than the others a voter with these timeouts campaigns, so that one with
    /// a faster disk wins.
    pub(crate) fn handicap(self, cluster: Self) -> Duration {
        self.sync.saturating_sub(cluster.sync + SYNC_NOISE)
    }

    /// Returns the heartbeat interval.
    pub fn heartbeat(self) -> Duration {
        self.round_trip.max(HEARTBEAT_MIN)
    }

    /// Returns how long a leader holds its lease after sending a message that a quorum
    /// acknowledged, and how long a voter refuses other candidates after hearing from it. Allows
    /// for a response that waits for the voter's current sync and its next one.
    pub fn lease(self) -> Duration {
        ((self.heartbeat() * 3).max(LEASE_MIN) + self.sync * 5 / 2).max(self.min_lease)
    }

    /// Returns how long a follower reports a leader after last hearing from it.
    pub fn heard_for(self) -> Duration {
        self.lease() * 2
    }

    /// Returns how long a leader that is heard, but has no quorum, can hold off elections.
    pub(crate) fn abandoned_after(self) -> Duration {
        self.heard_for() * 2 + self.vote_timeout() + ROUND_TRIP_MAX
    }

    /// Returns the delay between lease expiry and the first pre-vote. `jitter` is in [0, 1).
    pub(crate) fn election(self, jitter: f64) -> Duration {
        ELECTION_MIN + self.spread().mul_f64(jitter)
    }

    fn spread(self) -> Duration {
        SPREAD_MIN.max(self.round_trip) + self.sync / 4
    }

    /// Returns the timeout of a pre-vote, which needs no sync. It is long enough for distant voters
    /// whose round trip has not been measured yet.
    pub(crate) fn pre_vote_timeout(self) -> Duration {
        ROUND_TRIP_MAX + self.round_trip
    }

    /// Returns how long an election may take: the candidate, the voters and then the new leader
    /// each sync a vote, possibly behind a sync in flight.
    pub(crate) fn vote_timeout(self) -> Duration {
        ELECTION_MIN + self.sync * 6 + self.round_trip * 3
    }

    /// Returns `least` plus an allowance for a response that waits for a disk.
    pub(crate) fn response_timeout(self, least: Duration) -> Duration {
        least + self.sync * 4 + self.round_trip * 4
    }
}

impl From<SetPace> for RaftTimeouts {
    fn from(set: SetPace) -> Self {
        Self::new(
            Duration::from_millis(set.sync_ms.into()),
            Duration::from_millis(set.round_trip_ms.into()),
        )
    }
}

impl From<RaftTimeouts> for SetPace {
    fn from(pace: RaftTimeouts) -> Self {
        Self {
            sync_ms: millis(pace.sync),
            round_trip_ms: millis(pace.round_trip),
        }
    }
}

/// The timeouts that all replicas of a node share. Shard 0 sets them.
#[derive(Debug, Default)]
pub(crate) struct SharedTimeouts {
    sync_ms: AtomicU32,
    round_trip_ms: AtomicU32,
    min_lease_ms: AtomicU32,
}

impl SharedTimeouts {
    pub(crate) fn get(&self) -> RaftTimeouts {
        let load = |ms: &AtomicU32| Duration::from_millis(ms.load(Ordering::Relaxed).into());
        RaftTimeouts {
            min_lease: load(&self.min_lease_ms),
            ..RaftTimeouts::new(load(&self.sync_ms), load(&self.round_trip_ms))
        }
    }

    pub(crate) fn set_min_lease(&self, lease: Duration) {
        self.min_lease_ms.store(millis(lease), Ordering::Relaxed);
    }

    pub(crate) fn set(&self, pace: RaftTimeouts) {
        let SetPace {
            sync_ms,
            round_trip_ms,
        } = pace.into();
        self.sync_ms.store(sync_ms, Ordering::Relaxed);
        self.round_trip_ms.store(round_trip_ms, Ordering::Relaxed);
    }
}

/// Decides when measurements call for new timeouts. They grow at once and shrink only after a
/// period of low measurements, so they do not oscillate.
#[derive(Debug, Default)]
pub(crate) struct TimeoutTuner {
    sync_less_since: Option<Duration>,
    round_trip_less_since: Option<Duration>,
}

impl TimeoutTuner {
    /// Returns the timeouts to propose, if they should change.
    pub(crate) fn adjust(
        &mut self,
        now: Duration,
        pace: RaftTimeouts,
        measured: RaftTimeouts,
    ) -> Option<RaftTimeouts> {
        let sync = if measured.sync < SYNC_NOISE {
            Duration::ZERO
        } else {
            measured.sync
        };
        let round_trip = if measured.round_trip < HEARTBEAT_MIN {
            Duration::ZERO
        } else {
            measured.round_trip
        };
        let next = RaftTimeouts::new(
            adjusted(
                now,
                pace.sync,
                sync,
                &mut self.sync_less_since,
                SYNC_SHRINK_AFTER,
            ),
            adjusted(
                now,
                pace.round_trip,
                round_trip,
                &mut self.round_trip_less_since,
                ROUND_TRIP_SHRINK_AFTER,
            ),
        );
        ((next.sync, next.round_trip) != (pace.sync, pace.round_trip)).then_some(next)
    }
}

/// Returns true if syncs that take `sync` are slow, and clearly slower than those that take `other`.
pub(crate) fn is_slower(sync: Duration, other: Duration) -> bool {
    sync >= SYNC_SLOW.max(other * 2)
}

/// Adds 20% and rounds up to a multiple of 10 ms.
fn with_margin(measured: Duration) -> Duration {
    let hundredths = (measured.as_millis() * 12).div_ceil(100);
    Duration::from_millis(u64::try_from(hundredths).unwrap_or(u64::MAX) * 10)
}

fn adjusted(
    now: Duration,
    current: Duration,
    measured: Duration,
    less_since: &mut Option<Duration>,
    shrink_after: Duration,
) -> Duration {
    if measured > current {
        *less_since = None;
        return with_margin(measured);
    }
    if measured * 2 >= current {
        *less_since = None;
        return current;
    }
    let since = *less_since.get_or_insert(now);
    if now.saturating_sub(since) < shrink_after {
        return current;
    }
    *less_since = None;
    with_margin(measured)
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pace(sync_ms: u64, round_trip_ms: u64) -> RaftTimeouts {
        RaftTimeouts::new(
            Duration::from_millis(sync_ms),
            Duration::from_millis(round_trip_ms),
        )
    }

    #[test]
    fn fast_local_cluster_uses_minimum_timeouts() {
        let best = pace(0, 0);
        assert_eq!(best.heartbeat().as_millis(), 50);
        assert_eq!(best.lease().as_millis(), 300);
        assert_eq!(best.election(0.0).as_millis(), 200);
        assert_eq!(best.election(1.0).as_millis(), 300);
    }

    #[test]
    fn minimum_lease_changes_no_heartbeat_and_is_not_proposed() {
        let (shared, min_lease) = (SharedTimeouts::default(), Duration::from_secs(3));
        shared.set_min_lease(min_lease);
        shared.set(pace(0, 0));
        let long = shared.get().allowing_for(Duration::ZERO);
        assert_eq!((long.lease(), long.heartbeat()), (min_lease, HEARTBEAT_MIN));
        let proposed = TimeoutTuner::default().adjust(Duration::ZERO, long, pace(0, 0));
        assert_eq!(proposed, None);
    }

    /// The failover budget: the lease, the wait, the question, and the syncs of an
    /// election, of its first entry and of the write that waited.
    #[test]
    fn failover_bound_holds_at_any_latency() {
        for (sync_ms, gap_ms) in [(0, 1000), (150, 3000), (400, 6000), (1000, 15_000)] {
            let paced = pace(sync_ms * 12 / 10, 0);
            let gap = paced.lease() + paced.election(1.0) + Duration::from_millis(7 * sync_ms);
            assert!(
                gap.as_millis() < gap_ms,
                "{sync_ms} ms a sync: {gap:?} of {gap_ms} ms"
            );
        }
        for round_trip_ms in [80, 150, 300] {
            let paced = pace(0, round_trip_ms * 12 / 10);
            let trips = Duration::from_millis(4 * round_trip_ms);
            let gap = paced.lease() + paced.election(1.0) + trips;
            let bound = Duration::from_millis(10 * round_trip_ms + 1000);
            assert!(gap < bound, "{round_trip_ms} ms: {gap:?} of {bound:?}");
        }
    }

    /// A heartbeat's answer may be late by what its voter syncs and the next one, and by the way.
    #[test]
    fn a_lease_outlasts_the_slowest_answer() {
        for sync_ms in [0, 20, 150, 400, 1000, 2000] {
            for round_trip_ms in [0, 50, 80, 150, 300, 1000] {
                let pace = pace(sync_ms, round_trip_ms);
                let oldest = pace.heartbeat() + pace.round_trip + pace.sync * 2;
                assert!(oldest < pace.lease(), "{pace:?}");
                assert!(pace.heard_for() > pace.lease());
            }
        }
    }

    #[test]
    fn timeouts_grow_immediately_and_shrink_late() {
        let mut governor = TimeoutTuner::default();
        let at = Duration::from_secs;
        assert_eq!(governor.adjust(at(1), pace(0, 0), pace(19, 40)), None);
        let slower = governor.adjust(at(2), pace(0, 0), pace(150, 80));
        assert_eq!(slower, Some(pace(180, 100)));
        let slower = slower.expect("slower");
        for (second, sync_ms) in [(3, 150), (4, 180), (5, 100), (6, 90)] {
            let measured = pace(sync_ms, 80);
            assert_eq!(governor.adjust(at(second), slower, measured), None);
        }
        // Fast for a moment, and slow again: it stays.
        assert_eq!(governor.adjust(at(10), slower, pace(1, 80)), None);
        assert_eq!(governor.adjust(at(14), slower, pace(1, 80)), None);
        assert_eq!(governor.adjust(at(15), slower, pace(100, 80)), None);
        assert_eq!(governor.adjust(at(16), slower, pace(1, 80)), None);
        assert_eq!(governor.adjust(at(20), slower, pace(1, 80)), None);
        let faster = governor.adjust(at(21), slower, pace(1, 80));
        assert_eq!(faster, Some(pace(0, 100)));
        for (second, next) in [(22, None), (51, None), (52, Some(pace(0, 0)))] {
            assert_eq!(governor.adjust(at(second), pace(0, 100), pace(1, 1)), next);
        }
    }
}
