//! Compares a leader with another voter. Working links count first, then disks, and then the shard's
//! order. A later criterion never undoes an earlier one, so a shard is not passed back and forth.

use std::time::Duration;

use crate::{consensus::timeouts::is_slower, transport::reachability::CutOffBounds};

/// How well a voter can lead.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Merit {
    pub(super) cut_off: CutOffBounds,
    pub(super) sync_time: Duration,
}

/// Why another voter should lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Motive {
    /// It reaches voters whose requests fail under this leader.
    VoterLinks,
    /// It reaches as many voters, and more learners.
    LearnerLinks,
    /// Its disk is much faster, or it ranks earlier.
    Preference,
}

impl Merit {
    /// Returns why `other` should replace this leader, if it should. `quorum_sync` is the sync time
    /// that commits wait for under any leader.
    pub(super) fn yields_to(
        self,
        other: Self,
        ranks_earlier: bool,
        quorum_sync: Duration,
    ) -> Option<Motive> {
        if other.cut_off.at_most < self.cut_off.at_least {
            if other.cut_off.at_most.voters < self.cut_off.at_least.voters {
                return Some(Motive::VoterLinks);
            }
            return Some(Motive::LearnerLinks);
        }
        let is_worse = other.cut_off.at_least > self.cut_off.at_least
            || is_slower(other.sync_time, self.sync_time);
        let is_faster = is_slower(self.sync_time, other.sync_time.max(quorum_sync));
        (!is_worse && (is_faster || ranks_earlier)).then_some(Motive::Preference)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::reachability::CutOff;

    const FAST: Duration = Duration::ZERO;

    fn merit(voters: usize, sync_ms: u64) -> Merit {
        let cut_off = CutOff {
            voters,
            learners: 0,
        };
        Merit {
            cut_off: CutOffBounds {
                at_least: cut_off,
                at_most: cut_off,
            },
            sync_time: Duration::from_millis(sync_ms),
        }
    }

    #[test]
    fn links_outrank_disks_and_the_order() {
        let (apart, slow) = (merit(1, 0), merit(0, 1000));
        assert_eq!(apart.yields_to(slow, false, FAST), Some(Motive::VoterLinks));
        assert_eq!(slow.yields_to(apart, true, FAST), None);
    }

    #[test]
    fn lost_learner_is_a_motive_of_its_own() {
        let (mut apart, whole) = (merit(0, 0), merit(0, 0));
        apart.cut_off.at_least.learners = 1;
        apart.cut_off.at_most.learners = 1;
        assert_eq!(
            apart.yields_to(whole, false, FAST),
            Some(Motive::LearnerLinks)
        );
        assert_eq!(whole.yields_to(apart, true, FAST), None);
        assert_eq!(
            merit(1, 0).yields_to(apart, false, FAST),
            Some(Motive::VoterLinks)
        );
    }

    #[test]
    fn slow_leader_yields_unless_the_quorum_needs_its_disk() {
        let (slow, fast) = (merit(0, 1000), merit(0, 5));
        assert_eq!(slow.yields_to(fast, false, FAST), Some(Motive::Preference));
        assert_eq!(slow.yields_to(fast, false, slow.sync_time), None);
        assert_eq!(fast.yields_to(slow, true, FAST), None);
    }

    #[test]
    fn order_decides_between_equals_also_while_a_voter_is_down() {
        let one = merit(1, 5);
        assert_eq!(one.yields_to(one, true, FAST), Some(Motive::Preference));
        assert_eq!(one.yields_to(one, false, FAST), None);
    }
}
