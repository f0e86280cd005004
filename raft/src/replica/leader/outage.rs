//! Tracks how long a replica has had no leader, and decides when requests stop waiting for one.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{consensus::proposer::queue::CutOffSignal, runtime::clock::millis};

/// After this long without a leader, an election is unlikely to end within a request's deadline.
pub(crate) const LEADER_WAIT_MAX: Duration = Duration::from_secs(10);
/// A replica is cut off once it has reached no quorum for this long, and has had no leader for this
/// much longer than an election takes.
pub(crate) const CUT_OFF_AFTER: Duration = Duration::from_millis(1500);
/// A longer gap between two observations is a process pause, which says nothing about the leader.
const STEP_MAX: Duration = Duration::from_secs(1);
/// The value of `leaderless_ms` while there is a leader.
const HAS_LEADER: u64 = u64::MAX;

pub(crate) struct OutageTracker {
    leaderless_ms: AtomicU64,
    leader_wait_ms: AtomicU64,
    is_lost: watch::Sender<bool>,
    is_cut_off: watch::Sender<bool>,
    last: Mutex<Observation>,
}

/// Whom a replica is in contact with.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contact {
    Leader,
    /// No leader, but enough voters to elect one, however slowly.
    Quorum,
    Minority,
}

/// Instants are monotonic.
struct Observation {
    at: Duration,
    leaderless: Option<Duration>,
    in_minority: Duration,
    term: u64,
    electing_until: Duration,
    has_had_leader: bool,
}

impl OutageTracker {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            leaderless_ms: AtomicU64::new(0),
            leader_wait_ms: AtomicU64::new(millis(LEADER_WAIT_MAX)),
            is_lost: watch::Sender::new(false),
            is_cut_off: watch::Sender::new(false),
            last: Mutex::new(Observation {
                at: now,
                leaderless: Some(Duration::ZERO),
                in_minority: Duration::ZERO,
                term: 0,
                electing_until: now,
                has_had_leader: false,
            }),
        }
    }

    /// Records whether there is a leader. Because of the pre-vote, a higher term means that a
    /// candidate has reached a quorum, so it gets `election` to win.
    pub(crate) fn observe(&self, now: Duration, contact: Contact, term: u64, election: Duration) {
        let has_leader = contact == Contact::Leader;
        let mut last = self.last.lock();
        let step = now.saturating_sub(last.at).min(STEP_MAX);
        let so_far = last.leaderless.map_or(Duration::ZERO, |time| time + step);
        last.leaderless = (!has_leader).then_some(so_far);
        last.in_minority = match contact {
            Contact::Minority => last.in_minority + step,
            Contact::Leader | Contact::Quorum => Duration::ZERO,
        };
        last.at = now;
        if term > last.term {
            (last.term, last.electing_until) = (term, now + election);
        }
        let leaderless_ms = last.leaderless.map(millis);
        self.leaderless_ms
            .store(leaderless_ms.unwrap_or(HAS_LEADER), Ordering::Release);
        let wait_ms = self.leader_wait_ms.load(Ordering::Relaxed);
        let is_lost = leaderless_ms.is_some_and(|ms| ms >= wait_ms) && now >= last.electing_until;
        self.is_lost
            .send_if_modified(|was_lost| std::mem::replace(was_lost, is_lost) != is_lost);
        // A node that has just started may still be looking for its peers.
        last.has_had_leader |= has_leader;
        let is_overdue = last.has_had_leader
            && last.in_minority >= CUT_OFF_AFTER
            && last.leaderless >= Some(CUT_OFF_AFTER + election)
            && now >= last.electing_until;
        let is_cut_off = is_lost || is_overdue;
        self.is_cut_off
            .send_if_modified(|was| std::mem::replace(was, is_cut_off) != is_cut_off);
    }

    pub(crate) fn cut_off_signal(&self) -> CutOffSignal {
        CutOffSignal(self.is_cut_off.subscribe())
    }

    pub(crate) fn set_leader_wait(&self, wait: Duration) {
        self.leader_wait_ms.store(millis(wait), Ordering::Relaxed);
    }

    pub(crate) fn is_lost(&self) -> bool {
        *self.is_lost.borrow()
    }

    pub(crate) async fn until_lost(&self) {
        // The sender lives as long as `self`.
        let _ = self.is_lost.subscribe().wait_for(|is_lost| *is_lost).await;
    }

    pub(crate) fn is_cut_off(&self) -> bool {
        *self.is_cut_off.borrow()
    }

    #[inline]
    pub(crate) fn leaderless_for(&self) -> Option<Duration> {
        let ms = self.leaderless_ms.load(Ordering::Acquire);
        (ms != HAS_LEADER).then(|| Duration::from_millis(ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes at second `at`, and returns the seconds without a leader and whether it is lost.
    fn observe(
        outage: &OutageTracker,
        at: u64,
        has_leader: bool,
        term: u64,
    ) -> (Option<u64>, bool) {
        let election = Duration::from_secs(2);
        let contact = if has_leader {
            Contact::Leader
        } else {
            Contact::Minority
        };
        outage.observe(Duration::from_secs(at), contact, term, election);
        let seconds = outage.leaderless_for().map(|time| time.as_secs());
        (seconds, outage.is_lost())
    }

    #[test]
    fn leader_is_lost_after_ten_seconds_except_during_an_election() {
        let outage = OutageTracker::new(Duration::ZERO);
        for at in 1..10 {
            assert_eq!(observe(&outage, at, false, 1), (Some(at), false));
        }
        assert_eq!(observe(&outage, 10, false, 1), (Some(10), true));
        assert_eq!(observe(&outage, 11, false, 2), (Some(11), false));
        assert_eq!(observe(&outage, 12, false, 2), (Some(12), false));
        assert_eq!(observe(&outage, 13, false, 2), (Some(13), true));
        assert_eq!(observe(&outage, 14, true, 2), (None, false));
        assert_eq!(observe(&outage, 15, false, 2), (Some(0), false));
    }

    #[test]
    fn replica_is_cut_off_once_an_election_is_overdue() {
        let outage = OutageTracker::new(Duration::ZERO);
        let is_cut_off = |at: u64, has_leader: bool, term: u64| {
            observe(&outage, at, has_leader, term);
            outage.is_cut_off()
        };
        assert!((1..6).all(|at| !is_cut_off(at, false, 0)), "at the start");
        assert!(!is_cut_off(6, true, 1));
        assert!((7..11).all(|at| !is_cut_off(at, false, 1)));
        assert!(is_cut_off(11, false, 1));
        assert!(!is_cut_off(12, false, 2), "during an election");
        assert!(!is_cut_off(13, true, 2));
    }

    #[test]
    fn slow_election_does_not_cut_off_a_replica_that_reaches_a_quorum() {
        let outage = OutageTracker::new(Duration::ZERO);
        let is_cut_off = |at: u64, contact: Contact| {
            outage.observe(Duration::from_secs(at), contact, 1, Duration::ZERO);
            outage.is_cut_off()
        };
        assert!(!is_cut_off(1, Contact::Leader));
        assert!((2..8).all(|at| !is_cut_off(at, Contact::Quorum)));
        assert!(!is_cut_off(8, Contact::Minority), "a brief silence");
        assert!(is_cut_off(9, Contact::Minority));
        assert!(!is_cut_off(10, Contact::Quorum), "the voters are back");
    }

    #[test]
    fn process_pause_is_not_an_outage() {
        let outage = OutageTracker::new(Duration::ZERO);
        observe(&outage, 1, true, 1);
        assert_eq!(observe(&outage, 60, false, 1), (Some(0), false));
        assert_eq!(observe(&outage, 120, false, 1), (Some(1), false));
    }
}
