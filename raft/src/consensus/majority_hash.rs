//! Finds the state hash that a majority of voters report, at the indexes where all replicas hash.
//!
//! ```text
//! followers ─ hash ─► leader tallies the voters ─ majority hash ─► followers compare with their own
//! ```
//! A single mismatch proves nothing, since the leader may be the one that diverged. Only hashes of
//! the same version are compared. Without a majority, no replica stops. Does no I/O.

use std::collections::BTreeMap;

use arc_swap::ArcSwapOption;
use holdfast_proto::peer::StateHash;

/// The number of indexes with retained reports. Voters reach an index at different times.
const INDEXES_KEPT: usize = 16;

/// The latest majority hash that this node found as leader, which it sends to followers.
#[derive(Default)]
pub(crate) struct MajorityHash(ArcSwapOption<StateHash>);

impl MajorityHash {
    pub(crate) fn set(&self, agreed: Option<StateHash>) {
        self.0.store(agreed.map(std::sync::Arc::new));
    }

    pub(crate) fn get(&self) -> Option<StateHash> {
        self.0.load().as_deref().copied()
    }
}

/// The result of comparing the voters' hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HashVerdict {
    /// A majority of the voters has this hash.
    MajorityHash(StateHash),
    /// All voters reported, and no hash has a majority.
    Split { index: u64 },
}

/// The hashes reported to a leader during one term.
#[derive(Default)]
pub(crate) struct HashTally {
    reports: BTreeMap<u64, BTreeMap<u64, StateHash>>,
}

impl HashTally {
    pub(crate) fn record(&mut self, voter: u64, hash: StateHash) {
        self.reports
            .entry(hash.index)
            .or_default()
            .insert(voter, hash);
        while self.reports.len() > INDEXES_KEPT {
            self.reports.pop_first();
        }
    }

    /// Returns the verdict at the newest index that has one.
    pub(crate) fn verdict(&self, voters: &[u64]) -> Option<HashVerdict> {
        self.reports
            .values()
            .rev()
            .find_map(|reports| judge(reports, voters))
    }
}

fn judge(reports: &BTreeMap<u64, StateHash>, voters: &[u64]) -> Option<HashVerdict> {
    let heard: Vec<&StateHash> = voters
        .iter()
        .filter_map(|voter| reports.get(voter))
        .collect();
    let has_majority = |hash: &&&StateHash| {
        let same = heard.iter().filter(|other| *other == *hash).count();
        same > voters.len() / 2
    };
    if let Some(agreed) = heard.iter().find(has_majority) {
        return Some(HashVerdict::MajorityHash(**agreed));
    }
    let first = heard.first()?;
    let comparable = heard.iter().all(|hash| hash.version == first.version);
    let all = heard.len() == voters.len();
    (all && comparable).then_some(HashVerdict::Split { index: first.index })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(index: u64, hash: u64, version: u32) -> StateHash {
        StateHash {
            index,
            hash,
            version,
        }
    }

    fn verdict(voters: &[u64], reports: &[(u64, StateHash)]) -> Option<HashVerdict> {
        let mut judge = HashTally::default();
        reports
            .iter()
            .for_each(|&(voter, hash)| judge.record(voter, hash));
        judge.verdict(voters)
    }

    #[test]
    fn majority_hash_wins_over_any_outlier() {
        let (right, wrong) = (hash(256, 1, 1), hash(256, 2, 1));
        for odd in 1..=3 {
            let reports = [1, 2, 3].map(|voter| (voter, if voter == odd { wrong } else { right }));
            assert_eq!(
                verdict(&[1, 2, 3], &reports),
                Some(HashVerdict::MajorityHash(right)),
                "{odd} is odd"
            );
        }
    }

    #[test]
    fn no_hash_wins_without_a_majority() {
        let (one, other, third) = (hash(256, 1, 1), hash(256, 2, 1), hash(256, 3, 1));
        let split = Some(HashVerdict::Split { index: 256 });
        assert_eq!(verdict(&[1, 2], &[(1, one), (2, other)]), split);
        assert_eq!(
            verdict(&[1, 2, 3], &[(1, one), (2, other), (3, third)]),
            split
        );
        // The third may yet agree with one of them.
        assert_eq!(verdict(&[1, 2, 3], &[(1, one), (2, other)]), None);
        // A lone report of three is no majority.
        assert_eq!(verdict(&[1, 2, 3], &[(1, one)]), None);
    }

    #[test]
    fn only_voters_count_and_only_hashes_of_one_version_are_compared() {
        let (one, other) = (hash(256, 1, 1), hash(256, 2, 1));
        let strangers = [(1, one), (99, other), (98, other)];
        assert_eq!(verdict(&[1, 2, 3], &strangers), None);
        let upgraded = hash(256, 2, 2);
        assert_eq!(verdict(&[1, 2], &[(1, one), (2, upgraded)]), None);
    }

    #[test]
    fn newest_conclusive_index_decides() {
        let reports = [
            (1, hash(256, 1, 1)),
            (2, hash(256, 1, 1)),
            (1, hash(512, 5, 1)),
        ];
        assert_eq!(
            verdict(&[1, 2, 3], &reports),
            Some(HashVerdict::MajorityHash(hash(256, 1, 1)))
        );
    }
}
