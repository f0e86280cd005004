//! Tells a voter's long outage from a restart. Every node keeps its own record, so that one outlasts
//! a leader change or the restart of another node.

use std::{collections::BTreeMap, time::Duration};

use holdfast_proto::{
    v1::NodeProblem,
    verdict::{VOTER_OUTAGE_MAX, long_outage_problem},
};

/// The voters that the last sample found missing. Times are monotonic.
#[derive(Default)]
pub(super) struct VoterOutages {
    sampled_at: Duration,
    missing_since: BTreeMap<String, Duration>,
}

impl VoterOutages {
    /// Records the voters that are missing at `now`. A name may be repeated.
    pub(super) fn sample(&mut self, missing: Vec<String>, now: Duration) {
        self.sampled_at = now;
        self.missing_since.retain(|name, _| missing.contains(name));
        for name in missing {
            self.missing_since.entry(name).or_insert(now);
        }
    }

    pub(super) fn problems(&self) -> Vec<NodeProblem> {
        let outages = self.missing_since.iter();
        outages
            .filter(|(_, since)| self.sampled_at.saturating_sub(**since) >= VOTER_OUTAGE_MAX)
            .map(|(name, _)| long_outage_problem(name))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unbroken_outage_of_one_voter_is_reported() {
        let mut outages = VoterOutages::default();
        let mut sample = |minute: u64, voter: &str| {
            outages.sample(vec![voter.to_owned()], Duration::from_secs(minute * 60));
            outages.problems()
        };
        for (minute, voter) in [(0, "a"), (10, "b"), (20, "a"), (34, "a")] {
            assert!(sample(minute, voter).is_empty(), "minute {minute}");
        }
        assert_eq!(sample(35, "a"), [long_outage_problem("a")]);
        assert!(sample(36, "b").is_empty());
    }
}
