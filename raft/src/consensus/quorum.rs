//! The voters of a Raft group and their quorum: a majority, or during joint consensus a majority of
//! both the old and the new voters.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use openraft::type_config::async_runtime::watch::WatchReceiver;
use smallvec::SmallVec;

use super::RaftHandle;
use crate::transport::Peers;

/// One set of voters, or two during joint consensus.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Quorum {
    configs: Vec<BTreeSet<u64>>,
}

/// The voters in a group's current membership.
pub(crate) struct Voters {
    pub(crate) quorum: Quorum,
    /// From the roster, or from the group's membership if the roster has dropped the node.
    pub(crate) addresses: BTreeMap<u64, String>,
}

impl Voters {
    pub(crate) fn of(raft: &RaftHandle, peers: &Peers) -> Self {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        Self {
            quorum: Quorum::new(membership.get_joint_config().clone()),
            addresses: membership
                .nodes()
                .map(|(&id, node)| {
                    let member = peers.member(id);
                    let address = member
                        .map_or_else(|| node.peer_address.clone(), |member| member.peer_address);
                    (id, address)
                })
                .collect(),
        }
    }
}

impl Quorum {
    pub(crate) fn of(raft: &RaftHandle) -> Self {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        Self::new(metrics.membership_config.get_joint_config().clone())
    }

    pub(crate) fn new(configs: Vec<BTreeSet<u64>>) -> Self {
        Self { configs }
    }

    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        self.configs.iter().flatten().copied().collect()
    }

    pub(crate) fn is_only(&self, id: u64) -> bool {
        !self.configs.is_empty() && self.configs.iter().all(|config| config.iter().eq([&id]))
    }

    /// Returns the voter, if there is only one.
    pub(crate) fn sole_voter(&self) -> Option<u64> {
        let first = *self.configs.first()?.first()?;
        self.is_only(first).then_some(first)
    }

    pub(crate) fn is_reached(&self, agree: &BTreeSet<u64>) -> bool {
        self.configs
            .iter()
            .all(|config| config.intersection(agree).count() > config.len() / 2)
    }

    /// Returns the latest instant that a quorum has reached, given each voter's own.
    pub(crate) fn latest(&self, reached: impl Fn(u64) -> Option<Duration>) -> Option<Duration> {
        let of_config = |config: &BTreeSet<u64>| {
            let mut instants: SmallVec<Option<Duration>, 8> =
                config.iter().map(|&voter| reached(voter)).collect();
            instants.sort_unstable_by(|one, other| other.cmp(one));
            instants.get(config.len() / 2).copied().flatten()
        };
        self.configs.iter().map(of_config).min().flatten()
    }

    /// Returns the time that the fastest quorum takes, given each voter's own. Returns `None` if too
    /// few are known.
    pub(crate) fn fastest(&self, takes: impl Fn(u64) -> Option<Duration>) -> Option<Duration> {
        let mirror = |time: Duration| Duration::MAX - time;
        self.latest(|voter| takes(voter).map(mirror)).map(mirror)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quorum(configs: &[&[u64]]) -> Quorum {
        Quorum::new(
            configs
                .iter()
                .map(|config| config.iter().copied().collect())
                .collect(),
        )
    }

    fn reached<const N: usize>(configs: &[&[u64]], agree: [u64; N]) -> bool {
        quorum(configs).is_reached(&agree.into())
    }

    #[test]
    fn a_quorum_is_more_than_half() {
        assert!(reached(&[&[1]], [1]));
        assert!(!reached(&[&[1, 2]], [1]));
        assert!(reached(&[&[1, 2, 3]], [1, 3]));
        assert!(!reached(&[&[1, 2, 3]], [1]));
        assert!(!reached(&[&[1, 2, 3, 4]], [1, 2]));
        assert!(!reached(&[&[1, 2, 3]], [1, 8, 9]), "others do not count");
    }

    #[test]
    fn joint_quorum_needs_both_majorities() {
        assert!(!reached(&[&[1, 2, 3], &[3, 4, 5]], [1, 2, 3]));
        assert!(!reached(&[&[1, 2, 3], &[3, 4, 5]], [3, 4, 5]));
        assert!(reached(&[&[1, 2, 3], &[3, 4, 5]], [2, 3, 5]));
    }

    #[test]
    fn slow_voter_counts_only_if_the_quorum_needs_it() {
        let ms = Duration::from_millis;
        let takes = |voter: u64| (voter != 9).then(|| ms(voter * 100));
        assert_eq!(quorum(&[&[1, 2, 3]]).fastest(takes), Some(ms(200)));
        assert_eq!(quorum(&[&[1, 9, 3]]).fastest(takes), Some(ms(300)));
        assert_eq!(quorum(&[&[1, 9]]).fastest(takes), None);
        let joint = quorum(&[&[1, 2, 3], &[1, 4, 5]]);
        assert_eq!(joint.fastest(takes), Some(ms(400)));
    }

    #[test]
    fn quorum_time_is_reached_by_a_majority() {
        let latest = |configs: &[&[u64]], of: &[(u64, u64)]| {
            quorum(configs)
                .latest(|voter| {
                    of.iter()
                        .find(|(id, _)| *id == voter)
                        .map(|&(_, at)| Duration::from_millis(at))
                })
                .map(|at| at.as_millis())
        };
        assert_eq!(latest(&[&[1]], &[(1, 7)]), Some(7));
        assert_eq!(latest(&[&[1, 2, 3]], &[(1, 9), (2, 5), (3, 3)]), Some(5));
        assert_eq!(latest(&[&[1, 2, 3]], &[(1, 9), (3, 3)]), Some(3));
        assert_eq!(latest(&[&[1, 2, 3]], &[(1, 9)]), None);
        assert_eq!(latest(&[&[1, 2]], &[(1, 9)]), None);
        assert_eq!(
            latest(&[&[1, 2, 3, 4]], &[(1, 9), (2, 8), (3, 4), (4, 2)]),
            Some(4)
        );
        assert_eq!(
            latest(&[&[1, 2, 3], &[3, 4, 5]], &[(1, 9), (2, 8), (3, 7), (4, 2)]),
            Some(2),
            "the slower of both"
        );
        assert_eq!(latest(&[&[1, 2, 3], &[4]], &[(1, 9), (2, 8)]), None);
        assert_eq!(latest(&[], &[(1, 9)]), None, "no voters, no quorum");
    }
}
