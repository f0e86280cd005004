//! Tracks which members can reach each other, from this node's Beats and its peers' reports of theirs.
//!
//! A leader dials its followers to replicate, and they dial it to forward requests, so a link counts as
//! broken if either direction fails. A member that is down is cut off from all voters alike.

use std::{collections::BTreeMap, time::Duration};

use holdfast_proto::peer::Reachability;

/// How long a link must be up before it counts as reached. The links to a member that returns come up
/// at different times, and the first must not attract leadership.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// The members that a voter cannot serve as their leader. Fewer are better, and voters count first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CutOff {
    pub(crate) voters: usize,
    pub(crate) learners: usize,
}

/// Bounds on [`CutOff`], which differ while some of the voter's links are unsettled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CutOffBounds {
    pub(crate) at_least: CutOff,
    pub(crate) at_most: CutOff,
}

/// This node's links, by peer. Instants are monotonic.
#[derive(Default)]
pub(super) struct LinkTable(BTreeMap<u64, LinkStatus>);

pub(super) enum LinkStatus {
    Up {
        since: Duration,
        report: Reachability,
    },
    /// The peer responds with an error.
    Refused,
    /// The connection has failed, or the peer is silent.
    Down,
}

impl LinkTable {
    pub(super) fn answered(&mut self, peer: u64, report: Reachability, now: Duration) {
        let since = match self.0.get(&peer) {
            Some(LinkStatus::Up { since, .. }) => *since,
            _ => now,
        };
        self.set(peer, LinkStatus::Up { since, report });
    }

    /// Returns true if the link was up before.
    pub(super) fn set(&mut self, peer: u64, status: LinkStatus) -> bool {
        matches!(self.0.insert(peer, status), Some(LinkStatus::Up { .. }))
    }

    pub(super) fn forget(&mut self, peer: u64) {
        self.0.remove(&peer);
    }

    pub(super) fn is_down(&self, peer: u64) -> bool {
        matches!(self.0.get(&peer), Some(LinkStatus::Down))
    }

    /// Returns true if the link between `me` and `peer` is known to fail in either direction.
    pub(super) fn is_broken(&self, me: u64, peer: u64) -> bool {
        match self.0.get(&peer) {
            Some(LinkStatus::Up { report, .. }) => report.lost.contains(&me),
            Some(LinkStatus::Refused | LinkStatus::Down) => true,
            None => false,
        }
    }

    /// Returns the report for peers, which does not list a member that has lost `me` as reached. A
    /// leader that has lost that member cannot learn this from the member itself.
    pub(super) fn report_to_peers(&self, me: u64, now: Duration) -> Reachability {
        let mut report = self.report(now);
        // Listing the member as lost would make the two reports keep each other that way.
        report.reached.retain(|peer| match self.0.get(peer) {
            Some(LinkStatus::Up { report: its, .. }) => !its.lost.contains(&me),
            _ => true,
        });
        report
    }

    fn report(&self, now: Duration) -> Reachability {
        let mut report = Reachability::default();
        for (&peer, status) in &self.0 {
            match status {
                LinkStatus::Up { since, .. } if now < *since + SETTLED_AFTER => {}
                LinkStatus::Up { .. } => report.reached.push(peer),
                LinkStatus::Refused | LinkStatus::Down => report.lost.push(peer),
            }
        }
        report
    }

    /// Counts the members from which each voter is cut off, among those whose link from `me` has
    /// settled. A voter that reports nothing is taken to reach the same members as this node.
    pub(super) fn cut_off(
        &self,
        me: u64,
        voters: &[u64],
        now: Duration,
    ) -> BTreeMap<u64, CutOffBounds> {
        let own = self.report(now);
        let report_of = |id: u64| match self.0.get(&id) {
            Some(LinkStatus::Up { report, .. }) => Some(report),
            _ => (id == me).then_some(&own),
        };
        let mut members = [own.reached.as_slice(), own.lost.as_slice()].concat();
        members.push(me);
        let bounds_of = |voter: u64| {
            let (report, mut bounds) = (report_of(voter), CutOffBounds::default());
            for &member in members.iter().filter(|&&member| member != voter) {
                let is_broken = own.lost.contains(&voter)
                    || report.unwrap_or(&own).lost.contains(&member)
                    || report_of(member).is_some_and(|its| its.lost.contains(&voter));
                let is_voter = voters.contains(&member);
                if is_broken {
                    bounds.at_least.add_member(is_voter);
                }
                if is_broken || report.is_some_and(|report| !report.reached.contains(&member)) {
                    bounds.at_most.add_member(is_voter);
                }
            }
            (voter, bounds)
        };
        voters.iter().copied().map(bounds_of).collect()
    }
}

impl CutOff {
    fn add_member(&mut self, is_voter: bool) {
        self.voters += usize::from(is_voter);
        self.learners += usize::from(!is_voter);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTERS: [u64; 3] = [1, 2, 3];

    /// Returns the table of node 1, given the directions that are broken. Node 4 is a learner.
    fn table(broken: &[(u64, u64)]) -> LinkTable {
        let mut table = LinkTable::default();
        for peer in 2..=4 {
            let others = (1..=4).filter(|&other| other != peer);
            let (lost, reached) = others.partition(|&other| broken.contains(&(peer, other)));
            table.answered(peer, Reachability { reached, lost }, Duration::ZERO);
            if broken.contains(&(1, peer)) {
                table.set(peer, LinkStatus::Down);
            }
        }
        table
    }

    /// Returns the voters and learners from which each voter is certainly cut off.
    fn counts(table: &LinkTable) -> [(usize, usize); 3] {
        let cut_off = table.cut_off(1, &VOTERS, SETTLED_AFTER);
        VOTERS.map(|id| (cut_off[&id].at_least.voters, cut_off[&id].at_least.learners))
    }

    #[test]
    fn either_direction_breaks_a_link_for_both_ends() {
        assert_eq!(counts(&table(&[])), [(0, 0); 3]);
        assert_eq!(counts(&table(&[(3, 1)])), [(1, 0), (0, 0), (1, 0)]);
        assert_eq!(counts(&table(&[(1, 3)])), [(1, 0), (0, 0), (2, 1)]);
        assert_eq!(counts(&table(&[(2, 3)])), [(0, 0), (1, 0), (1, 0)]);
        assert_eq!(counts(&table(&[(4, 2)])), [(0, 0), (0, 1), (0, 0)]);
        let links = table(&[(1, 2), (3, 1), (4, 2)]);
        let broken = [1, 2, 3, 4].map(|peer| links.is_broken(1, peer));
        assert_eq!(broken, [false, true, true, false]);
    }

    #[test]
    fn dead_member_favours_no_voter() {
        assert_eq!(counts(&table(&[(1, 3), (2, 3)]))[..2], [(1, 0); 2]);
    }

    #[test]
    fn voter_that_a_member_cannot_dial_is_no_better_than_one_that_lost_it() {
        // Node 3 dials nobody, and answers node 1 but not node 2.
        let first = table(&[(3, 1), (3, 2), (2, 3)]);
        let report = first.report_to_peers(1, SETTLED_AFTER);
        assert_eq!(report.reached, [2, 4]);
        assert!(report.lost.is_empty());

        let mut second = LinkTable::default();
        second.answered(1, report, Duration::ZERO);
        second.set(3, LinkStatus::Refused);
        let cut_off = second.cut_off(2, &VOTERS, SETTLED_AFTER);
        assert_eq!(cut_off[&2].at_least.voters, 1);
        assert_eq!(cut_off[&1].at_most, cut_off[&2].at_least);
    }

    #[test]
    fn link_that_has_just_recovered_proves_nothing() {
        let mut table = table(&[(1, 3)]);
        let report = Reachability {
            reached: vec![1, 4],
            lost: Vec::new(),
        };
        table.answered(2, report, SETTLED_AFTER);
        let second = table.cut_off(1, &VOTERS, SETTLED_AFTER)[&2];
        assert_eq!((second.at_least.voters, second.at_most.voters), (0, 1));
        table.answered(3, Reachability::default(), SETTLED_AFTER);
        assert_eq!(table.report(SETTLED_AFTER).reached, [2, 4]);
        assert_eq!(table.report(SETTLED_AFTER * 2).reached, [2, 3, 4]);
    }
}
