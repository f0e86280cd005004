//! Counts the responses to a pre-vote.

use std::{collections::BTreeMap, time::Duration};

use crate::consensus::{
    quorum::Quorum,
    timeouts::{RaftTimeouts, is_slower},
};

pub(super) struct PreVoteTally<'q> {
    quorum: &'q Quorum,
    pace: RaftTimeouts,
    /// The sync time of each voter that has granted the pre-vote.
    granted: BTreeMap<u64, Duration>,
    /// The shortest sync time of the voters that have refused it.
    fastest_refusal: Option<Duration>,
}

impl<'q> PreVoteTally<'q> {
    pub(super) fn new(quorum: &'q Quorum, candidate: u64, pace: RaftTimeouts) -> Self {
        Self {
            quorum,
            pace,
            granted: [(candidate, Duration::ZERO)].into(),
            fastest_refusal: None,
        }
    }

    pub(super) fn record(&mut self, voter: u64, is_granted: bool, sync: Duration) {
        if is_granted {
            self.granted.insert(voter, sync);
        } else {
            self.fastest_refusal = Some(self.fastest_refusal.map_or(sync, |it| it.min(sync)));
        }
    }

    /// Returns how long to wait for another response, or `None` if none can improve the result.
    pub(super) fn next_timeout(&self) -> Option<Duration> {
        if self.has_fast_quorum() {
            None
        } else if self.is_granted() {
            Some(self.pace.heartbeat() * 2)
        } else if self.fastest_refusal.is_some() {
            // The other voters may be down, and this pre-vote holds up other candidates.
            Some(self.pace.heartbeat())
        } else {
            Some(self.pace.pre_vote_timeout())
        }
    }

    pub(super) fn is_granted(&self) -> bool {
        self.quorum
            .is_reached(&self.granted.keys().copied().collect())
    }

    /// Returns true if the election would wait for a slow disk although a voter with a fast one has
    /// responded. That voter usually has the longer log, and can win without the slow disk.
    pub(super) fn has_faster_rival(&self) -> bool {
        !self.has_fast_quorum() && self.fastest_refusal.is_some_and(|sync| self.is_fast(sync))
    }

    /// Returns the longest sync time of the voters that granted the pre-vote.
    pub(super) fn slowest_sync(&self) -> Duration {
        self.granted.values().copied().max().unwrap_or_default()
    }

    fn has_fast_quorum(&self) -> bool {
        let fast = self.granted.iter().filter(|(_, sync)| self.is_fast(**sync));
        self.quorum.is_reached(&fast.map(|(&id, _)| id).collect())
    }

    fn is_fast(&self, sync: Duration) -> bool {
        !is_slower(sync, self.pace.sync)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::ZERO;
    const SLOW: Duration = Duration::from_secs(1);

    fn five() -> Quorum {
        Quorum::new(vec![(1..=5).collect()])
    }

    #[test]
    fn quorum_with_a_slow_disk_waits_for_the_other_voters() {
        let quorum = five();
        for is_granted in [true, false] {
            let mut tally = PreVoteTally::new(&quorum, 1, RaftTimeouts::default());
            tally.record(2, true, FAST);
            tally.record(3, true, SLOW);
            assert!(tally.is_granted() && !tally.has_faster_rival());
            assert!(tally.next_timeout().is_some());
            tally.record(4, is_granted, FAST);
            assert_eq!(tally.has_faster_rival(), !is_granted);
            assert_eq!(tally.next_timeout().is_none(), is_granted);
        }
    }

    #[test]
    fn no_disk_is_slow_if_all_are() {
        let quorum = five();
        let mut tally = PreVoteTally::new(&quorum, 1, RaftTimeouts::new(SLOW, Duration::ZERO));
        tally.record(2, false, SLOW);
        tally.record(3, true, SLOW);
        assert!(!tally.is_granted());
        tally.record(4, true, SLOW);
        assert!(tally.is_granted() && !tally.has_faster_rival());
        assert_eq!(tally.next_timeout(), None);
    }
}
