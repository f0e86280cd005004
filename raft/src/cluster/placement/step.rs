//! Decides, as a pure function, the next step of a Raft group towards its target in the map.

use std::collections::BTreeSet;

use holdfast_proto::peer::{RosterRecord, ShardPlacement};

use crate::cluster::membership::rules::{self, GroupMembership, ReconcileStep};

/// What a shard's leader knows about the other members.
#[derive(Debug, Clone, Default)]
pub(super) struct MoveProgress {
    pub(super) leader: u64,
    /// The members that have a replica, and know the target's generation.
    pub(super) opened: BTreeSet<u64>,
    /// The members that respond and are close behind the leader.
    pub(super) current: BTreeSet<u64>,
    /// The members whose replica may vote, and has the group's latest membership entry.
    pub(super) complete: BTreeSet<u64>,
    /// The members that still send their own clients' requests to their replica.
    pub(super) serving: BTreeSet<u64>,
    /// The voters that reach fewer members than a leader that the target leaves out.
    pub(super) cut_off: BTreeSet<u64>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum MoveStep {
    Change(ReconcileStep),
    /// The leader is not among the voters of the target, or of the group.
    HandOver(u64),
    Wait,
    /// The group has the target's members.
    Reached,
}

pub(super) fn next_step(
    group: &GroupMembership,
    target: &ShardPlacement,
    roster: &RosterRecord,
    progress: &MoveProgress,
) -> MoveStep {
    if group.is_joint {
        return MoveStep::Change(ReconcileStep::FinishVoters);
    }
    // The end of an inherited change has demoted the leader. It must not go on to remove itself.
    if !group.voters.contains(&progress.leader) {
        let can_lead = |id: &&u64| group.voters.contains(id) && progress.current.contains(id);
        let successor = target.voters.iter().chain(&group.voters).find(can_lead);
        return successor.map_or(MoveStep::Wait, |&id| MoveStep::HandOver(id));
    }
    let present = group.present();
    let destinations: BTreeSet<u64> = target.destinations().collect();
    let mut missing = target.target().filter(|id| !present.contains(id));
    let may_add = |id: &u64| !destinations.contains(id) || progress.opened.contains(id);
    let member = |id: u64| roster.members.iter().find(|member| member.id == id);
    if let Some(new) = missing.clone().find(may_add).and_then(member) {
        return MoveStep::Change(ReconcileStep::AddLearner(new.clone()));
    }
    let is_ready = |id: &u64| progress.current.contains(id) && progress.complete.contains(id);
    if missing.next().is_some() {
        return MoveStep::Wait;
    }

    let mut voters: BTreeSet<u64> = target.voters.iter().copied().collect();
    if voters != group.voters {
        let has_quorum = voters.intersection(&progress.current).count() > voters.len() / 2;
        if !has_quorum || !voters.difference(&group.voters).all(is_ready) {
            return MoveStep::Wait;
        }
        // A leader stays a voter until another has taken over, which costs no election timeout.
        if voters.insert(progress.leader) {
            let can_lead = |id: &&u64| group.voters.contains(id) && is_ready(id);
            let mut successors = target.voters.iter().filter(can_lead);
            let is_connected = |id: &&u64| !progress.cut_off.contains(id);
            if let Some(&successor) = successors.clone().find(is_connected) {
                return MoveStep::HandOver(successor);
            }
            // Otherwise a new voter may be a better successor.
            if voters.is_subset(&group.voters) {
                return successors
                    .next()
                    .map_or(MoveStep::Wait, |&id| MoveStep::HandOver(id));
            }
        }
        return MoveStep::Change(ReconcileStep::SetVoters(voters));
    }

    // A region keeps its old copy until the new one is ready.
    let mut new_learners = destinations.difference(&group.voters);
    if !new_learners.all(is_ready) {
        return MoveStep::Wait;
    }
    let removed = present.into_iter().filter(|&id| !target.targets(id));
    let removed: BTreeSet<u64> = removed.collect();
    if !removed.is_disjoint(&progress.serving) {
        return MoveStep::Wait;
    }
    if !removed.is_empty() {
        return MoveStep::Change(ReconcileStep::RemoveLearners(removed));
    }
    match rules::changed(group, roster) {
        Some(members) => MoveStep::Change(ReconcileStep::UpdateMembers(members)),
        None => MoveStep::Reached,
    }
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

    /// Returns the next step of a move from node 3 to node 4.
    fn step(voters: &[u64], learners: &[u64], progress: &MoveProgress) -> MoveStep {
        let members = voters.iter().chain(learners).map(|&id| (id, member(id)));
        let group = GroupMembership {
            voters: voters.iter().copied().collect(),
            learners: learners.iter().copied().collect(),
            members: members.collect(),
            is_joint: false,
        };
        let target = ShardPlacement {
            voters: vec![2, 1, 4],
            placed_voters: vec![1, 2, 3],
            ..ShardPlacement::default()
        };
        let roster = RosterRecord {
            members: (1..=4).map(member).collect(),
            ..RosterRecord::default()
        };
        next_step(&group, &target, &roster, progress)
    }

    #[test]
    fn each_step_of_a_move_waits_for_its_condition() {
        let mut progress = MoveProgress {
            leader: 1,
            current: [1, 2, 3].into(),
            complete: [1, 2, 3].into(),
            serving: [3].into(),
            ..MoveProgress::default()
        };
        assert_eq!(step(&[1, 2, 3], &[], &progress), MoveStep::Wait);
        progress.opened.insert(4);
        let add = MoveStep::Change(ReconcileStep::AddLearner(member(4)));
        assert_eq!(step(&[1, 2, 3], &[], &progress), add);

        progress.current.insert(4);
        assert_eq!(step(&[1, 2, 3], &[4], &progress), MoveStep::Wait);
        progress.complete.insert(4);
        let swap = MoveStep::Change(ReconcileStep::SetVoters([1, 2, 4].into()));
        assert_eq!(step(&[1, 2, 3], &[4], &progress), swap);

        assert_eq!(step(&[1, 2, 4], &[3], &progress), MoveStep::Wait);
        progress.serving.clear();
        let remove = MoveStep::Change(ReconcileStep::RemoveLearners([3].into()));
        assert_eq!(step(&[1, 2, 4], &[3], &progress), remove);
        assert_eq!(step(&[1, 2, 4], &[], &progress), MoveStep::Reached);
    }

    #[test]
    fn leaving_leader_hands_over_before_the_swap() {
        let progress = MoveProgress {
            leader: 3,
            current: [1, 2, 3, 4].into(),
            complete: [1, 2, 3, 4].into(),
            ..MoveProgress::default()
        };
        assert_eq!(step(&[1, 2, 3], &[4], &progress), MoveStep::HandOver(2));
    }

    #[test]
    fn leaving_leader_prefers_a_successor_that_reaches_all() {
        let mut progress = MoveProgress {
            leader: 3,
            current: [1, 2, 3, 4].into(),
            complete: [1, 2, 3, 4].into(),
            cut_off: [1, 2].into(),
            ..MoveProgress::default()
        };
        let add = MoveStep::Change(ReconcileStep::SetVoters([1, 2, 3, 4].into()));
        assert_eq!(step(&[1, 2, 3], &[4], &progress), add);
        assert_eq!(step(&[1, 2, 3, 4], &[], &progress), MoveStep::HandOver(4));
        progress.cut_off.insert(4);
        assert_eq!(step(&[1, 2, 3, 4], &[], &progress), MoveStep::HandOver(2));
    }

    #[test]
    fn demoted_leader_hands_over_instead_of_removing_itself() {
        let mut progress = MoveProgress {
            leader: 3,
            current: [3].into(),
            ..MoveProgress::default()
        };
        assert_eq!(step(&[1, 2, 4], &[3], &progress), MoveStep::Wait);
        progress.current.insert(4);
        assert_eq!(step(&[1, 2, 4], &[3], &progress), MoveStep::HandOver(4));
    }

    #[test]
    fn voters_without_a_live_quorum_are_not_chosen() {
        let progress = MoveProgress {
            leader: 1,
            current: [1, 3].into(),
            complete: [1, 3].into(),
            ..MoveProgress::default()
        };
        assert_eq!(step(&[1, 2, 3, 4], &[], &progress), MoveStep::Wait);
    }
}
