//! Decides, as a pure function, the next step of a Raft group towards its target.

use std::collections::BTreeSet;

use holdfast_proto::peer::{RosterRecord, ShardPlacement};

use super::group::{GroupChange, GroupMembership};

/// The state of a shard's members, as its leader knows it.
#[derive(Debug, Clone, Default)]
pub(super) struct GroupProgress {
    pub(super) leader: u64,
    /// The members that have a replica, and know the target's generation.
    pub(super) opened: BTreeSet<u64>,
    /// The members that respond and are close behind the leader.
    pub(super) current: BTreeSet<u64>,
    /// The members whose replica may vote, and has applied the group's latest membership entry.
    pub(super) complete: BTreeSet<u64>,
    /// The members that still send their own clients' requests to their replica.
    pub(super) serving: BTreeSet<u64>,
    /// The voters that reach fewer members than a leader that the target leaves out.
    pub(super) cut_off: BTreeSet<u64>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    Change(GroupChange),
    /// The leader is not among the voters of the target, or of the group.
    HandOver(u64),
    Wait,
    /// The group has the target's members.
    Reached,
}

impl GroupProgress {
    /// Returns true if the member has the shard, so that the group can depend on it.
    fn is_ready(&self, id: &u64) -> bool {
        self.current.contains(id) && self.complete.contains(id)
    }
}

/// Returns the target of a group that has every member of the roster, and whether it is final.
///
/// A new voter stays a learner until it is ready, so that it delays no other change. The voter that it
/// replaces stays one until then, unless that was removed. Removed members stay while they are `needed`.
pub(super) fn roster_target(
    group: &GroupMembership,
    roster: &RosterRecord,
    progress: &GroupProgress,
    needed: &BTreeSet<u64>,
) -> (ShardPlacement, bool) {
    let members = roster.members.iter().map(|member| member.id);
    let is_wanted = |id: &u64| roster.voters.contains(id);
    let is_awaited =
        |id: &u64| is_wanted(id) && !group.voters.contains(id) && !progress.is_ready(id);
    let awaits = members.clone().any(|id| is_awaited(&id));
    let votes =
        |id: &u64| (is_wanted(id) && !is_awaited(id)) || (awaits && group.voters.contains(id));
    let (voters, mut learners): (Vec<u64>, Vec<u64>) = members.partition(votes);
    learners.extend(needed);
    let target = ShardPlacement {
        placed_voters: voters.clone(),
        placed_learners: learners.clone(),
        voters,
        learners,
        ..ShardPlacement::default()
    };
    (target, !awaits && needed.is_empty())
}

pub(super) fn next_step(
    group: &GroupMembership,
    target: &ShardPlacement,
    roster: &RosterRecord,
    progress: &GroupProgress,
) -> Step {
    if group.is_joint {
        return Step::Change(GroupChange::FinishVoters);
    }
    // The end of an inherited change has demoted the leader. It must not go on to remove itself.
    if !group.voters.contains(&progress.leader) {
        let can_lead = |id: &&u64| group.voters.contains(id) && progress.current.contains(id);
        let successor = target.voters.iter().chain(&group.voters).find(can_lead);
        return successor.map_or(Step::Wait, |&id| Step::HandOver(id));
    }
    let present = group.present();
    let destinations: BTreeSet<u64> = target.destinations().collect();
    let mut missing = target.target().filter(|id| !present.contains(id));
    let may_add = |id: &u64| !destinations.contains(id) || progress.opened.contains(id);
    let member = |id: u64| roster.members.iter().find(|member| member.id == id);
    if let Some(new) = missing.clone().find(may_add).and_then(member) {
        return Step::Change(GroupChange::AddLearner(new.clone()));
    }
    let is_ready = |id: &u64| progress.is_ready(id);
    if missing.next().is_some() {
        return Step::Wait;
    }

    let mut voters: BTreeSet<u64> = target.voters.iter().copied().collect();
    if voters != group.voters {
        let has_quorum = voters.intersection(&progress.current).count() > voters.len() / 2;
        if !has_quorum || !voters.difference(&group.voters).all(is_ready) {
            return Step::Wait;
        }
        // A leader stays a voter until another has taken over, which costs no election timeout.
        if voters.insert(progress.leader) {
            let can_lead = |id: &&u64| group.voters.contains(id) && is_ready(id);
            let mut successors = target.voters.iter().filter(can_lead);
            let is_connected = |id: &&u64| !progress.cut_off.contains(id);
            if let Some(&successor) = successors.clone().find(is_connected) {
                return Step::HandOver(successor);
            }
            // Otherwise a new voter may be a better successor.
            if voters.is_subset(&group.voters) {
                return successors
                    .next()
                    .map_or(Step::Wait, |&id| Step::HandOver(id));
            }
        }
        return Step::Change(GroupChange::SetVoters(voters));
    }

    // A region keeps its old copy until the new one is ready.
    let mut new_learners = destinations.difference(&group.voters);
    if !new_learners.all(is_ready) {
        return Step::Wait;
    }
    let removed = present.into_iter().filter(|&id| !target.targets(id));
    let removed: BTreeSet<u64> = removed.collect();
    if !removed.is_disjoint(&progress.serving) {
        return Step::Wait;
    }
    if !removed.is_empty() {
        return Step::Change(GroupChange::RemoveLearners(removed));
    }
    let outdated = group.outdated(roster);
    if outdated.is_empty() {
        return Step::Reached;
    }
    Step::Change(GroupChange::UpdateMembers(outdated))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::Member;

    use super::*;

    fn member(id: u64) -> Member {
        Member {
            id,
            ..Member::default()
        }
    }

    fn group(voters: &[u64], learners: &[u64]) -> GroupMembership {
        let members = voters.iter().chain(learners).map(|&id| (id, member(id)));
        GroupMembership {
            voters: voters.iter().copied().collect(),
            learners: learners.iter().copied().collect(),
            members: members.collect(),
            is_joint: false,
        }
    }

    /// Returns the next step of a move from node 3 to node 4.
    fn step(voters: &[u64], learners: &[u64], progress: &GroupProgress) -> Step {
        let target = ShardPlacement {
            voters: vec![2, 1, 4],
            placed_voters: vec![1, 2, 3],
            ..ShardPlacement::default()
        };
        let roster = RosterRecord {
            members: (1..=4).map(member).collect(),
            ..RosterRecord::default()
        };
        next_step(&group(voters, learners), &target, &roster, progress)
    }

    /// Returns the next step of leader 1 towards a roster. Only node 9 lacks the shard.
    fn follow(group: &GroupMembership, members: &[u64], voters: &[u64], needed: &[u64]) -> Step {
        let roster = RosterRecord {
            members: members.iter().copied().map(member).collect(),
            voters: voters.to_vec(),
            ..RosterRecord::default()
        };
        let progress = GroupProgress {
            leader: 1,
            current: (1..=9).collect(),
            complete: (1..=8).collect(),
            ..GroupProgress::default()
        };
        let needed = needed.iter().copied().collect();
        let (target, is_final) = roster_target(group, &roster, &progress, &needed);
        match next_step(group, &target, &roster, &progress) {
            Step::Reached if !is_final => Step::Wait,
            step => step,
        }
    }

    fn set_voters<const N: usize>(voters: [u64; N]) -> Step {
        Step::Change(GroupChange::SetVoters(voters.into()))
    }

    #[test]
    fn group_follows_the_roster_one_step_at_a_time() {
        let add = Step::Change(GroupChange::AddLearner(member(4)));
        let remove = Step::Change(GroupChange::RemoveLearners([2].into()));
        for (group, members, voters, step) in [
            (
                group(&[1, 2], &[3]),
                &[1, 2, 3][..],
                &[1, 2][..],
                Step::Reached,
            ),
            (group(&[1, 2], &[3]), &[1, 2, 4], &[1, 2], add),
            (
                group(&[1, 2], &[3]),
                &[1, 2, 3],
                &[1, 2, 3],
                set_voters([1, 2, 3]),
            ),
            (
                group(&[1, 2], &[3]),
                &[1, 2, 3],
                &[1, 3],
                set_voters([1, 3]),
            ),
            (group(&[1, 2], &[]), &[1], &[1], set_voters([1])),
            (group(&[1], &[2]), &[1], &[1], remove),
            (group(&[1, 2], &[]), &[2], &[2], Step::HandOver(2)),
            // The roster lists a voter that is no member.
            (group(&[1], &[]), &[1], &[1, 7], Step::Reached),
        ] {
            assert_eq!(follow(&group, members, voters, &[]), step, "{group:?}");
        }
    }

    #[test]
    fn group_finishes_a_joint_change_and_learns_addresses() {
        let mut group = group(&[1], &[]);
        group.members.get_mut(&1).unwrap().peer_address = "old:1".into();
        let update = GroupChange::UpdateMembers([(1, member(1))].into());
        assert_eq!(follow(&group, &[1], &[1], &[]), Step::Change(update));
        group.is_joint = true;
        let finish = Step::Change(GroupChange::FinishVoters);
        assert_eq!(follow(&group, &[1], &[1], &[]), finish);
    }

    #[test]
    fn member_without_the_shard_neither_votes_nor_delays_others() {
        for (group, members, voters, step) in [
            (group(&[1], &[9]), &[1, 9][..], &[1, 9][..], Step::Wait),
            (
                group(&[1], &[2, 9]),
                &[1, 2, 9],
                &[1, 9, 2],
                set_voters([1, 2]),
            ),
            // Node 9 replaces node 3, which is demoted, and then removed.
            (
                group(&[1, 2, 3], &[9]),
                &[1, 2, 3, 9],
                &[1, 2, 9],
                Step::Wait,
            ),
            (
                group(&[1, 2, 3], &[9]),
                &[1, 2, 9],
                &[1, 2, 9],
                set_voters([1, 2]),
            ),
            // The only copy stays, although the roster has dropped it.
            (group(&[1], &[9]), &[9], &[9], Step::Wait),
        ] {
            assert_eq!(follow(&group, members, voters, &[]), step, "{group:?}");
        }
    }

    #[test]
    fn removed_member_stays_a_learner_while_it_is_needed() {
        assert_eq!(
            follow(&group(&[1, 2], &[]), &[1], &[1], &[2]),
            set_voters([1])
        );
        assert_eq!(follow(&group(&[1], &[2]), &[1], &[1], &[2]), Step::Wait);
    }

    #[test]
    fn each_step_of_a_move_waits_for_its_condition() {
        let mut progress = GroupProgress {
            leader: 1,
            current: [1, 2, 3].into(),
            complete: [1, 2, 3].into(),
            serving: [3].into(),
            ..GroupProgress::default()
        };
        assert_eq!(step(&[1, 2, 3], &[], &progress), Step::Wait);
        progress.opened.insert(4);
        let add = Step::Change(GroupChange::AddLearner(member(4)));
        assert_eq!(step(&[1, 2, 3], &[], &progress), add);

        progress.current.insert(4);
        assert_eq!(step(&[1, 2, 3], &[4], &progress), Step::Wait);
        progress.complete.insert(4);
        let swap = Step::Change(GroupChange::SetVoters([1, 2, 4].into()));
        assert_eq!(step(&[1, 2, 3], &[4], &progress), swap);

        assert_eq!(step(&[1, 2, 4], &[3], &progress), Step::Wait);
        progress.serving.clear();
        let remove = Step::Change(GroupChange::RemoveLearners([3].into()));
        assert_eq!(step(&[1, 2, 4], &[3], &progress), remove);
        assert_eq!(step(&[1, 2, 4], &[], &progress), Step::Reached);
    }

    #[test]
    fn leaving_leader_hands_over_before_the_swap() {
        let progress = GroupProgress {
            leader: 3,
            current: [1, 2, 3, 4].into(),
            complete: [1, 2, 3, 4].into(),
            ..GroupProgress::default()
        };
        assert_eq!(step(&[1, 2, 3], &[4], &progress), Step::HandOver(2));
    }

    #[test]
    fn leaving_leader_prefers_a_successor_that_reaches_all() {
        let mut progress = GroupProgress {
            leader: 3,
            current: [1, 2, 3, 4].into(),
            complete: [1, 2, 3, 4].into(),
            cut_off: [1, 2].into(),
            ..GroupProgress::default()
        };
        let add = Step::Change(GroupChange::SetVoters([1, 2, 3, 4].into()));
        assert_eq!(step(&[1, 2, 3], &[4], &progress), add);
        assert_eq!(step(&[1, 2, 3, 4], &[], &progress), Step::HandOver(4));
        progress.cut_off.insert(4);
        assert_eq!(step(&[1, 2, 3, 4], &[], &progress), Step::HandOver(2));
    }

    #[test]
    fn demoted_leader_hands_over_instead_of_removing_itself() {
        let mut progress = GroupProgress {
            leader: 3,
            current: [3].into(),
            ..GroupProgress::default()
        };
        assert_eq!(step(&[1, 2, 4], &[3], &progress), Step::Wait);
        progress.current.insert(4);
        assert_eq!(step(&[1, 2, 4], &[3], &progress), Step::HandOver(4));
    }

    #[test]
    fn voters_without_a_live_quorum_are_not_chosen() {
        let progress = GroupProgress {
            leader: 1,
            current: [1, 3].into(),
            complete: [1, 3].into(),
            ..GroupProgress::default()
        };
        assert_eq!(step(&[1, 2, 3, 4], &[], &progress), Step::Wait);
    }
}
