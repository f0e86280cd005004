//! The leader lease: when a quorum last acknowledged a message from this node as leader of a term.
//! It counts from the send time, so each voter that acknowledged refuses other candidates for at
//! least as long. Late responses still count, so an expired lease can be regained.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;

use crate::consensus::quorum::Quorum;
use crate::runtime::seq_cell::{SeqCell, Words, instant_from_word, instant_to_word};

/// The monotonic send times of acknowledged messages.
#[derive(Default)]
pub(crate) struct Lease {
    acknowledged: Mutex<LeaseAcks>,
    summary: SeqCell<LeaseSummary, 4>,
}

#[derive(Default)]
struct LeaseAcks {
    term: u64,
    by: BTreeMap<u64, Duration>,
    quorum: Quorum,
    by_quorum: Option<Duration>,
}

/// The part of [`LeaseAcks`] that requests read.
#[derive(Default)]
struct LeaseSummary {
    term: u64,
    by_quorum: Option<Duration>,
    sole_voter: Option<u64>,
}

impl Lease {
    /// Updates the set of voters.
    pub(crate) fn set_quorum(&self, me: u64, quorum: Quorum) {
        self.update(|acknowledged| {
            acknowledged.quorum = quorum;
            acknowledged.count(me);
        });
    }

    /// Records that `voter` acknowledged a message sent at `sent_at` in `term`.
    pub(crate) fn acknowledge(&self, me: u64, voter: u64, term: u64, sent_at: Duration) {
        self.update(|acknowledged| {
            if term < acknowledged.term {
                return;
            }
            acknowledged.begin(term);
            let latest = acknowledged.by.entry(voter).or_default();
            *latest = sent_at.max(*latest);
            acknowledged.count(me);
        });
    }

    /// Discards acknowledgements from before `term`, which another node leads.
    pub(crate) fn superseded(&self, term: u64) {
        if self.summary.read().term < term {
            self.update(|acknowledged| acknowledged.begin(term));
        }
    }

    /// Returns the latest term that was acknowledged or heard.
    pub(crate) fn term(&self) -> u64 {
        self.summary.read().term
    }

    /// Returns the latest send time that a quorum has acknowledged in `term`. A sole voter is its
    /// own quorum, so it gets `now`.
    pub(crate) fn by_quorum(&self, me: u64, term: u64, now: Duration) -> Option<Duration> {
        let summary = self.summary.read();
        if summary.sole_voter == Some(me) && summary.term <= term {
            return Some(now);
        }
        summary.by_quorum.filter(|_| summary.term == term)
    }

    fn update(&self, change: impl FnOnce(&mut LeaseAcks)) {
        let mut acknowledged = self.acknowledged.lock();
        change(&mut acknowledged);
        self.summary.set(LeaseSummary {
            term: acknowledged.term,
            by_quorum: acknowledged.by_quorum,
            sole_voter: acknowledged.quorum.sole_voter(),
        });
    }
}

impl Words<4> for LeaseSummary {
    fn to_words(&self) -> [u64; 4] {
        [
            self.term,
            instant_to_word(self.by_quorum),
            u64::from(self.sole_voter.is_some()),
            self.sole_voter.unwrap_or(0),
        ]
    }

    #[inline]
    fn from_words([term, by_quorum, is_alone, voter]: [u64; 4]) -> Self {
        Self {
            term,
            by_quorum: instant_from_word(by_quorum),
            sole_voter: (is_alone != 0).then_some(voter),
        }
    }
}

impl LeaseAcks {
    /// Resets the acknowledgements if `term` is newer.
    fn begin(&mut self, term: u64) {
        if term > self.term {
            (self.term, self.by_quorum) = (term, None);
            self.by.clear();
        }
    }

    fn count(&mut self, me: u64) {
        let by = &self.by;
        self.by_quorum = self.quorum.latest(|voter| {
            if voter == me {
                Some(Duration::MAX)
            } else {
                by.get(&voter).copied()
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: u64 = 1;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn of_three() -> Lease {
        let lease = Lease::default();
        lease.set_quorum(ME, Quorum::new(vec![[1, 2, 3].into()]));
        lease
    }

    #[test]
    fn lease_starts_at_slowest_quorum_ack() {
        let lease = of_three();
        assert_eq!(lease.by_quorum(ME, 1, at(9)), None);
        lease.acknowledge(ME, 2, 1, at(10));
        assert_eq!(lease.by_quorum(ME, 1, at(99)), Some(at(10)));
        lease.acknowledge(ME, 3, 1, at(30));
        assert_eq!(lease.by_quorum(ME, 1, at(99)), Some(at(30)));
        lease.set_quorum(ME, Quorum::new(vec![[1, 2, 3, 4, 5].into()]));
        assert_eq!(lease.by_quorum(ME, 1, at(99)), Some(at(10)));
    }

    #[test]
    fn late_ack_does_not_shorten_the_lease() {
        let lease = of_three();
        lease.acknowledge(ME, 2, 1, at(30));
        lease.acknowledge(ME, 2, 1, at(10));
        assert_eq!(lease.by_quorum(ME, 1, at(99)), Some(at(30)));
    }

    #[test]
    fn acks_from_another_term_are_ignored() {
        let lease = of_three();
        lease.acknowledge(ME, 2, 1, at(10));
        assert_eq!(lease.by_quorum(ME, 2, at(99)), None);
        lease.acknowledge(ME, 3, 2, at(20));
        assert_eq!(lease.by_quorum(ME, 2, at(99)), Some(at(20)));
        lease.acknowledge(ME, 2, 1, at(90));
        assert_eq!(lease.by_quorum(ME, 2, at(99)), Some(at(20)));
        assert_eq!(lease.by_quorum(ME, 1, at(99)), None);
    }

    #[test]
    fn a_lone_voter_is_its_own_quorum() {
        let lease = Lease::default();
        assert_eq!(lease.by_quorum(ME, 1, at(9)), None, "not a voter yet");
        lease.set_quorum(ME, Quorum::new(vec![[1].into()]));
        assert_eq!(lease.by_quorum(ME, 1, at(9)), Some(at(9)));
    }

    #[test]
    fn a_deposed_leader_gains_no_lease_from_the_voters_that_its_successor_chose() {
        let (lease, now) = (Lease::default(), Duration::from_secs(1));
        lease.set_quorum(1, Quorum::new(vec![(1..=5).collect()]));
        lease.acknowledge(1, 2, 7, now);
        lease.superseded(8);
        for voters in [3, 1] {
            lease.set_quorum(1, Quorum::new(vec![(1..=voters).collect()]));
            assert_eq!(lease.by_quorum(1, 7, now), None, "{voters} voters");
        }
    }
}
