//! Pure functions that decide which membership changes are safe and which one comes next.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use holdfast_proto::peer::{Member, RosterRecord};
use openraft::ChangeMembers;

use crate::consensus::types::Membership;

/// The members of one Raft group.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct GroupMembership {
    pub(crate) voters: BTreeSet<u64>,
    pub(crate) learners: BTreeSet<u64>,
    /// Voters and learners, as recorded in the group.
    pub(crate) members: BTreeMap<u64, Member>,
    /// True during joint consensus.
    pub(crate) is_joint: bool,
}

/// One change of a Raft group towards the roster.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ReconcileStep {
    /// Leaves a joint configuration whose proposer lost leadership or timed out. Nothing else would
    /// complete the change.
    FinishVoters,
    AddLearner(Member),
    /// Makes exactly these members the voters. Demoted voters stay as learners.
    SetVoters(BTreeSet<u64>),
    RemoveVoters(BTreeSet<u64>),
    RemoveLearners(BTreeSet<u64>),
    /// Updates members whose addresses, region or role have changed.
    UpdateMembers(BTreeMap<u64, Member>),
}

impl fmt::Display for ReconcileStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (action, ids): (&str, Vec<&u64>) = match self {
            Self::FinishVoters => return f.write_str("FinishVoters"),
            Self::AddLearner(member) => {
                return write!(f, "AddLearner {} ({})", member.id, member.name);
            }
            Self::SetVoters(ids) => ("SetVoters", ids.iter().collect()),
            Self::RemoveVoters(ids) => ("RemoveVoters", ids.iter().collect()),
            Self::RemoveLearners(ids) => ("RemoveLearners", ids.iter().collect()),
            Self::UpdateMembers(members) => ("UpdateMembers", members.keys().collect()),
        };
        let ids: Vec<String> = ids.into_iter().map(u64::to_string).collect();
        write!(f, "{action} {}", ids.join(", "))
    }
}

impl ReconcileStep {
    /// Returns openraft's change, and whether it retains demoted voters as learners.
    pub(crate) fn into_change(self) -> (ChangeMembers<u64, Member>, bool) {
        match self {
            Self::AddLearner(member) => {
                (ChangeMembers::AddNodes([(member.id, member)].into()), true)
            }
            // An empty change leaves the joint configuration. It is refused, and retried, until that
            // configuration is committed.
            Self::FinishVoters => (ChangeMembers::AddVoterIds(BTreeSet::new()), true),
            Self::SetVoters(voters) => (ChangeMembers::ReplaceAllVoters(voters), true),
            Self::RemoveVoters(voters) => (ChangeMembers::RemoveVoters(voters), false),
            Self::RemoveLearners(removed) => (ChangeMembers::RemoveNodes(removed), false),
            Self::UpdateMembers(members) => (ChangeMembers::SetNodes(members), true),
        }
    }
}

impl GroupMembership {
    pub(crate) fn of(membership: &Membership) -> Self {
        let members = membership.nodes().map(|(&id, member)| (id, member.clone()));
        Self {
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            members: members.collect(),
            is_joint: membership.get_joint_config().len() > 1,
        }
    }

    pub(crate) fn present(&self) -> BTreeSet<u64> {
        self.voters.union(&self.learners).copied().collect()
    }
}

/// Returns the next step, or `None` if the group matches the roster.
pub(super) fn next_step(group: &GroupMembership, roster: &RosterRecord) -> Option<ReconcileStep> {
    if group.is_joint {
        return Some(ReconcileStep::FinishVoters);
    }
    let present = group.present();
    let wanted: BTreeSet<u64> = roster.members.iter().map(|member| member.id).collect();
    let mut members = roster.members.iter();
    if let Some(new) = members.find(|member| !present.contains(&member.id)) {
        return Some(ReconcileStep::AddLearner(new.clone()));
    }
    // Voters that leave the cluster are removed in a separate step.
    let leaving = group.voters.difference(&wanted).copied();
    let roster_voters = roster
        .voters
        .iter()
        .copied()
        .filter(|id| wanted.contains(id));
    let voters: BTreeSet<u64> = leaving.chain(roster_voters).collect();
    if voters != group.voters {
        return Some(ReconcileStep::SetVoters(voters));
    }
    let removed: BTreeSet<u64> = present.difference(&wanted).copied().collect();
    let voters: BTreeSet<u64> = removed.intersection(&group.voters).copied().collect();
    match (voters.is_empty(), removed.is_empty()) {
        (false, _) => Some(ReconcileStep::RemoveVoters(voters)),
        (true, false) => Some(ReconcileStep::RemoveLearners(removed)),
        (true, true) => changed(group, roster).map(ReconcileStep::UpdateMembers),
    }
}

/// Returns the members whose roster entry differs from the group's.
pub(crate) fn changed(
    group: &GroupMembership,
    roster: &RosterRecord,
) -> Option<BTreeMap<u64, Member>> {
    let differs = |member: &&Member| {
        group
            .members
            .get(&member.id)
            .is_some_and(|known| known != *member)
    };
    let changed: BTreeMap<u64, Member> = roster
        .members
        .iter()
        .filter(differs)
        .map(|member| (member.id, member.clone()))
        .collect();
    (!changed.is_empty()).then_some(changed)
}

/// Returns true if a caught-up learner may be promoted automatically. If all voters are in one
/// region, a voter elsewhere would add cross-region latency to every write, so it must be in a
/// preferred leader region.
pub(super) fn may_auto_promote(
    learner: &Member,
    roster: &RosterRecord,
    leader_regions: &[String],
) -> bool {
    let votes = |member: &&Member| roster.voters.contains(&member.id);
    let voters = roster.members.iter().filter(votes);
    let regions: BTreeSet<&str> = voters.map(|voter| voter.region.as_str()).collect();
    let is_near = match regions.first() {
        Some(&home) if regions.len() == 1 => {
            home.is_empty() || home == learner.region || leader_regions.contains(&learner.region)
        }
        _ => true,
    };
    is_near && !learner.learner_only && !roster.voters.contains(&learner.id)
}

/// Picks the learner in `ready` that replaces `dead`: one in the same region, or else any that may
/// be promoted automatically. Returns `None` if `alive` lacks the quorum to commit the change.
pub(super) fn successor(
    dead: u64,
    alive: &BTreeSet<u64>,
    ready: &BTreeSet<u64>,
    roster: &RosterRecord,
    leader_regions: &[String],
) -> Option<u64> {
    let voters = roster.voters.iter().filter(|voter| alive.contains(voter));
    if voters.count() < majority(roster.voters.len()) {
        return None;
    }
    let find = |id: u64| roster.members.iter().find(|member| member.id == id);
    let region = &find(dead)?.region;
    let may_vote = |learner: &&Member| may_auto_promote(learner, roster, leader_regions);
    let ready = ready.iter().filter_map(|&id| find(id)).filter(may_vote);
    let successor = ready.min_by_key(|learner| (learner.region != *region, learner.id));
    successor.map(|learner| learner.id)
}

/// Checks that removing `removed` is safe: both the current and the remaining voters need a quorum in
/// `alive`, the members that have just responded.
pub(super) fn may_remove(
    voters: &BTreeSet<u64>,
    alive: &BTreeSet<u64>,
    removed: &BTreeSet<u64>,
    name: &str,
) -> Result<(), String> {
    let left: BTreeSet<u64> = voters.difference(removed).copied().collect();
    let alive_of = |set: &BTreeSet<u64>| set.intersection(alive).count();
    if left.is_empty() || alive_of(&left) < majority(left.len()) {
        return Err(format!(
            "removing `{name}` would leave {} of {} voters alive, which is no quorum. Bring another voter back first",
            alive_of(&left),
            left.len()
        ));
    }
    if alive_of(voters) < majority(voters.len()) {
        return Err(format!(
            "{} of {} voters are alive, so there is no quorum to remove `{name}`. Bring another voter back first",
            alive_of(voters),
            voters.len()
        ));
    }
    Ok(())
}

fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    fn group(voters: &[u64], learners: &[u64]) -> GroupMembership {
        GroupMembership {
            voters: ids(voters),
            learners: ids(learners),
            members: BTreeMap::new(),
            is_joint: false,
        }
    }

    fn member(id: u64) -> Member {
        Member {
            id,
            name: format!("n{id}"),
            ..Default::default()
        }
    }

    fn roster(members: &[u64], voters: &[u64]) -> RosterRecord {
        RosterRecord {
            members: members.iter().copied().map(member).collect(),
            voters: voters.to_vec(),
            ..Default::default()
        }
    }

    #[test]
    fn membership_converges_one_step_at_a_time() {
        let joint = GroupMembership {
            is_joint: true,
            ..group(&[1, 2], &[])
        };
        let moved = Member {
            peer_address: "elsewhere:1".into(),
            ..member(1)
        };
        let before = GroupMembership {
            members: BTreeMap::from([(1, moved), (2, member(2))]),
            ..group(&[1, 2], &[])
        };
        let now = BTreeMap::from([(1, member(1))]);
        for (group, roster, step) in [
            (
                before,
                roster(&[1, 2], &[1, 2]),
                Some(ReconcileStep::UpdateMembers(now)),
            ),
            (group(&[1, 2], &[3]), roster(&[1, 2, 3], &[1, 2]), None),
            (joint, roster(&[1], &[1]), Some(ReconcileStep::FinishVoters)),
            (
                group(&[1, 2], &[3]),
                roster(&[1, 2, 4], &[1, 2]),
                Some(ReconcileStep::AddLearner(member(4))),
            ),
            (
                group(&[1, 2], &[3, 4]),
                roster(&[1, 2, 3], &[1, 2, 3]),
                Some(ReconcileStep::SetVoters(ids(&[1, 2, 3]))),
            ),
            // One votes in the place of another.
            (
                group(&[1, 2], &[3]),
                roster(&[1, 2, 3], &[1, 3]),
                Some(ReconcileStep::SetVoters(ids(&[1, 3]))),
            ),
            (
                group(&[1, 2], &[3]),
                roster(&[1], &[1]),
                Some(ReconcileStep::RemoveVoters(ids(&[2]))),
            ),
            (
                group(&[1], &[3]),
                roster(&[1], &[1]),
                Some(ReconcileStep::RemoveLearners(ids(&[3]))),
            ),
            // Told to vote, and forgotten before it did.
            (group(&[1], &[]), roster(&[1], &[1, 7]), None),
        ] {
            assert_eq!(next_step(&group, &roster), step, "{group:?}");
        }
    }

    fn in_region(id: u64, region: &str) -> Member {
        Member {
            region: region.into(),
            ..member(id)
        }
    }

    #[test]
    fn remote_learner_promotion_needs_multi_region_voters() {
        for (voters, learner, may) in [
            (["eu", "eu"], "eu", true),
            (["eu", "eu"], "us", false),
            (["eu", "eu"], "", false),
            (["eu", "ap"], "us", true),
            // Nobody has said where they are.
            (["", ""], "us", true),
        ] {
            let learner = in_region(3, learner);
            let roster = RosterRecord {
                members: vec![
                    in_region(1, voters[0]),
                    in_region(2, voters[1]),
                    learner.clone(),
                ],
                voters: vec![1, 2],
                ..Default::default()
            };
            let votes = |wanted: &[String]| may_auto_promote(&learner, &roster, wanted);
            assert_eq!(votes(&[]), may, "{learner:?}");
            assert!(votes(std::slice::from_ref(&learner.region)));
            let of_reads = Member {
                learner_only: true,
                ..learner.clone()
            };
            assert!(!may_auto_promote(&of_reads, &roster, &[]));
        }
    }

    #[test]
    fn successor_prefers_the_dead_voters_region() {
        let regions = ["eu", "us", "eu", "eu", "us", "eu"];
        let members = (1..).zip(regions).map(|(id, region)| in_region(id, region));
        let roster = RosterRecord {
            members: members.collect(),
            voters: vec![1, 2, 3],
            ..Default::default()
        };
        let successor = |dead, alive: &[u64], ready: &[u64]| {
            successor(dead, &ids(alive), &ids(ready), &roster, &[])
        };
        assert_eq!(successor(3, &[1, 2], &[4, 5, 6]), Some(4));
        assert_eq!(successor(2, &[1, 3], &[4, 5, 6]), Some(5));
        // Better one of elsewhere than none.
        assert_eq!(successor(3, &[1, 2], &[5]), Some(5));
        assert_eq!(successor(3, &[1, 2], &[]), None);
        // Nobody can decide it, whoever else is alive.
        assert_eq!(successor(3, &[1, 4, 5], &[4, 5]), None);
    }

    #[test]
    fn removal_needs_quorum_before_and_after() {
        for (voters, alive, removed, may) in [
            (&[1, 2, 3][..], &[1, 2, 3][..], 3, true),
            (&[1, 2, 3], &[1, 2], 3, true),
            (&[1, 2, 3], &[1, 3], 3, false),
            (&[1, 2, 3], &[1], 3, false),
            // One would be left and is alive, and cannot decide it alone.
            (&[1, 2], &[1], 2, false),
            (&[1, 2], &[1, 2], 2, true),
            (&[1], &[1], 1, false),
        ] {
            let verdict = may_remove(&ids(voters), &ids(alive), &ids(&[removed]), "n");
            assert_eq!(verdict.is_ok(), may, "{voters:?} {alive:?} {removed}");
        }
    }
}
