//! Decides the next bootstrap step from this node's state and the discovered nodes. All functions
//! are pure.
//!
//! At most one cluster forms: a node only ever accepts one `Formation`, a formation has exactly
//! `expect` members, and no node initialises Raft until all of them have accepted. Two formations
//! would need two disjoint sets of `expect` nodes that cannot see each other. A node that sees more
//! than `expect` empty nodes proposes nothing and reports why. [`History`] keeps a reload of `expect`
//! from creating such sets.

use std::{collections::BTreeSet, net::SocketAddr};

use holdfast_proto::{
    Revision, SlotRule,
    peer::{Formation, HelloResponse, Member, NodeState, PlacementSettings},
};

use crate::transport::feature_limit::why_too_old;

const SLOT_RULES_DIFFER: &str = "`cluster.slot_rule` differs between the nodes";
const PLACEMENTS_DIFFER: &str =
    "`cluster.replicas` or `cluster.region_copies` differs between the nodes";

/// This node's inputs to the decision.
#[derive(Debug, Clone)]
pub(super) struct LocalState {
    pub(super) member: Member,
    pub(super) expect: u32,
    pub(super) history: History,
    pub(super) slot_rule: SlotRule,
    pub(super) placement: Option<PlacementSettings>,
    pub(super) accepted: Option<Formation>,
}

/// The results of all discovery rounds of this process.
///
/// One edit of a shared file reloads every node, also those that are cut off from the others and
/// those that are about to be stopped. After a reload, a node therefore founds a cluster only if it
/// has never met one, and with a majority both of the nodes that it has met and of every earlier
/// `expect`. Two majorities overlap.
#[derive(Debug, Clone, Default)]
pub(super) struct History {
    /// The highest `expect` before a reload; `None` until `expect` or the seeds change.
    earlier_expect: Option<u32>,
    has_met_cluster: bool,
    /// The names of the other nodes that could bootstrap. A restart may change an incarnation.
    empty_nodes: BTreeSet<String>,
}

/// A node that responded to a `Hello`.
#[derive(Debug, Clone)]
pub(crate) struct DiscoveredNode {
    pub(crate) address: SocketAddr,
    pub(crate) hello: HelloResponse,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum BootstrapStep {
    /// Ask the formed cluster at this address to admit this node.
    Join(SocketAddr),
    /// Accept a formation of these members and propose it. The caller generates the cluster ID.
    Propose(Vec<Member>),
    /// Ask these empty nodes to accept the formation that this node has accepted.
    RequestAccept {
        nodes: Vec<(u64, SocketAddr)>,
        /// The status to report if none of them accepts.
        so_far: String,
    },
    /// Every member has accepted, so initialise the cluster.
    Initialize,
    /// Wait, for the given reason.
    Wait(String),
}

impl History {
    pub(super) fn record(&mut self, met: &[DiscoveredNode]) {
        self.has_met_cluster |= met.iter().any(|met| met.hello.state() == NodeState::Formed);
        let empty = met.iter().filter(|met| met.can_bootstrap());
        let names = empty.filter_map(|met| Some(met.member()?.name.clone()));
        self.empty_nodes.extend(names);
    }

    pub(super) fn record_reload(&mut self, previous_expect: u32) {
        self.earlier_expect = self.earlier_expect.max(Some(previous_expect));
    }

    /// Returns the reason, if any, why a formation of `expect` nodes could be a second cluster.
    pub(super) fn why_unsafe(&self, expect: u32) -> Option<String> {
        let count = (self.earlier_expect? as usize).max(self.empty_nodes.len() + 1);
        let cause = if self.has_met_cluster {
            "this node has found a cluster before".to_owned()
        } else if 2 * expect as usize <= count {
            format!(
                "`cluster.expect` {expect} is no majority of the {count} nodes found or expected before"
            )
        } else {
            return None;
        };
        Some(format!(
            "{cause}, so forming one after a reload could make two clusters; waiting to join one. If the other nodes are gone for good, restart this node"
        ))
    }
}

impl DiscoveredNode {
    pub(super) fn incarnation(&self) -> u64 {
        self.member().map_or(0, |member| member.incarnation)
    }

    pub(crate) fn member(&self) -> Option<&Member> {
        self.hello.self_.as_ref()
    }

    /// Returns true for a node without a cluster, unless it is a learner. Learners neither
    /// bootstrap a cluster nor block one.
    fn can_bootstrap(&self) -> bool {
        self.hello.state() != NodeState::Formed
            && self.member().is_some_and(|member| !member.learner_only)
    }

    fn has_accepted(&self, formation: &Formation) -> bool {
        let theirs = self.hello.formation.as_ref();
        theirs.is_some_and(|theirs| theirs.cluster_id == formation.cluster_id)
    }

    /// Returns true if the node has accepted a formation that includes `incarnation`.
    fn wants(&self, incarnation: u64) -> bool {
        let formation = self.hello.formation.as_ref();
        formation.is_some_and(|formation| has(formation, incarnation))
    }
}

/// Returns the incarnations of the nodes that can bootstrap a cluster, including this one.
fn sees(mine: &LocalState, met: &[DiscoveredNode]) -> BTreeSet<u64> {
    let others = met.iter().filter(|met| met.can_bootstrap());
    let mut sees: BTreeSet<u64> = others.map(DiscoveredNode::incarnation).collect();
    if !mine.member.learner_only {
        sees.insert(mine.member.incarnation);
    }
    sees
}

/// Returns the nodes with which this one would form a cluster, to report to the others. No node
/// proposes a formation until all its members report the same.
pub(super) fn candidates(mine: &LocalState, met: &[DiscoveredNode]) -> BTreeSet<u64> {
    let mut candidates = sees(mine, met);
    let differs = |met: &&DiscoveredNode| {
        why_too_old(&met.hello).is_some()
            || has_other_slot_rule(mine, met)
            || has_other_placement(mine, met)
    };
    for other in met.iter().filter(differs) {
        candidates.remove(&other.incarnation());
    }
    candidates
}

/// Returns the next step. `just_accepted` lists the nodes that accepted after `met` was collected.
pub(super) fn decide(
    mine: &LocalState,
    met: &[DiscoveredNode],
    just_accepted: &BTreeSet<u64>,
) -> BootstrapStep {
    let formed = |met: &&DiscoveredNode| met.hello.state() == NodeState::Formed;
    if let Some(formation) = &mine.accepted {
        let strange =
            |met: &&DiscoveredNode| formed(met) && met.hello.cluster_id != formation.cluster_id;
        if met.iter().any(|met| strange(&met)) {
            return BootstrapStep::Wait(
                "found a different cluster from the one this node agreed to form; to join it, stop this node and delete this node's data directory".into(),
            );
        }
        return finish(mine, formation, met, just_accepted);
    }
    let joinable = |met: &&DiscoveredNode| formed(met) && why_too_old(&met.hello).is_none();
    // Try a node that refuses this one only if all of them do.
    let willing = |met: &&DiscoveredNode| joinable(met) && met.hello.refusal.is_empty();
    if let Some(met) = met
        .iter()
        .find(willing)
        .or_else(|| met.iter().find(joinable))
    {
        return BootstrapStep::Join(met.address);
    }
    // Ignoring such a node could make a second cluster.
    match met.iter().find_map(|met| why_too_old(&met.hello)) {
        Some(why) => BootstrapStep::Wait(why),
        None => form(mine, met),
    }
}

/// Returns true if waiting cannot help: there is a foreign cluster, there are more empty nodes than
/// expected, another node has this node's name or is too old, or the slot rules or placements differ.
pub(super) fn is_misconfigured(mine: &LocalState, met: &[DiscoveredNode]) -> bool {
    if let Some(formation) = &mine.accepted {
        return met.iter().any(|met| {
            met.hello.state() == NodeState::Formed && met.hello.cluster_id != formation.cluster_id
        });
    }
    let mut others = met.iter().filter_map(DiscoveredNode::member);
    sees(mine, met).len() > mine.expect as usize
        || others.any(|other| other.name == mine.member.name)
        || met.iter().any(|met| why_too_old(&met.hello).is_some())
        || met.iter().any(|met| has_other_slot_rule(mine, met))
        || met.iter().any(|met| has_other_placement(mine, met))
}

fn has_other_slot_rule(mine: &LocalState, met: &DiscoveredNode) -> bool {
    met.can_bootstrap() && met.hello.slot_rule() != mine.slot_rule
}

fn has_other_placement(mine: &LocalState, met: &DiscoveredNode) -> bool {
    met.can_bootstrap() && met.hello.placement != mine.placement
}

/// Decides the next step when no formed cluster was discovered.
fn form(mine: &LocalState, met: &[DiscoveredNode]) -> BootstrapStep {
    if mine.member.learner_only {
        return BootstrapStep::Wait("this node is a learner; waiting for a cluster to join".into());
    }
    let (expect, sees) = (mine.expect as usize, sees(mine, met));
    let others: Vec<&DiscoveredNode> = met.iter().filter(|met| met.can_bootstrap()).collect();
    if let Some(why) = must_wait(mine, &others, &sees) {
        return BootstrapStep::Wait(why);
    }
    if sees.first() != Some(&mine.member.incarnation) {
        return BootstrapStep::Wait(format!(
            "found all {expect} nodes; waiting for the cluster to form"
        ));
    }
    let members = others.iter().filter_map(|met| met.member().cloned());
    BootstrapStep::Propose(numbered(members.chain([mine.member.clone()]).collect()))
}

/// Returns the reason, if any, why no proposal can be made yet.
fn must_wait(
    mine: &LocalState,
    others: &[&DiscoveredNode],
    sees: &BTreeSet<u64>,
) -> Option<String> {
    let (expect, count) = (mine.expect as usize, sees.len());
    let accepted = |met: &&&DiscoveredNode| met.hello.state() == NodeState::Accepted;
    if others.iter().any(|met| accepted(&met)) {
        let wanted = others.iter().any(|met| met.wants(mine.member.incarnation));
        return Some(if wanted {
            "other nodes accepted a bootstrap proposal that includes this node; waiting to receive it".into()
        } else {
            "other nodes are bootstrapping without this node; waiting to join their cluster".into()
        });
    }
    if count > expect {
        return Some(format!(
            "found {count} empty nodes, but `cluster.expect` is {expect}, so no cluster can form; stop {} of them until it has formed",
            count - expect
        ));
    }
    if count < expect {
        return Some(format!("found {count} of {expect} nodes"));
    }
    if let Some(why) = mine.history.why_unsafe(mine.expect) {
        return Some(why);
    }
    if others.iter().any(|met| has_other_slot_rule(mine, met)) {
        return Some(format!("{SLOT_RULES_DIFFER}; set the same rule on all"));
    }
    if others.iter().any(|met| has_other_placement(mine, met)) {
        return Some(format!("{PLACEMENTS_DIFFER}; set the same values on all"));
    }
    let agrees = |met: &&&DiscoveredNode| {
        met.hello.expect == mine.expect
            && met.hello.sees.iter().copied().collect::<BTreeSet<_>>() == *sees
    };
    if others.iter().filter(agrees).count() + 1 != expect {
        return Some(format!(
            "found {expect} nodes; waiting until they all see each other and agree on `cluster.expect`"
        ));
    }
    let names: BTreeSet<&str> = others
        .iter()
        .filter_map(|met| met.member())
        .chain([&mine.member])
        .map(|member| member.name.as_str())
        .collect();
    (names.len() != expect)
        .then(|| "two nodes have the same `node.name`; give one of them another name and an empty data directory".into())
}

/// Assigns IDs in name order, which is what operators expect.
fn numbered(mut members: Vec<Member>) -> Vec<Member> {
    members.sort_by(|a, b| a.name.cmp(&b.name));
    for (member, id) in members.iter_mut().zip(1..) {
        member.id = id;
    }
    members
}

/// Returns the revision at which a new cluster begins. A founder of release 0.1.4 begins at 0 instead
/// of `wanted` in any case, so the others then must too.
pub(super) fn first_revision(met: &[DiscoveredNode], wanted: Revision) -> Revision {
    let mut founders = met.iter().filter(|met| met.can_bootstrap());
    if founders.all(|met| met.hello.supports_first_revision) {
        wanted
    } else {
        0
    }
}

/// Decides the next step once this node has accepted a formation.
fn finish(
    mine: &LocalState,
    formation: &Formation,
    met: &[DiscoveredNode],
    just_accepted: &BTreeSet<u64>,
) -> BootstrapStep {
    let mut accepted = just_accepted.clone();
    accepted.insert(mine.member.incarnation);
    let of_formation = met.iter().filter(|met| has(formation, met.incarnation()));
    for met in of_formation
        .clone()
        .filter(|met| met.has_accepted(formation))
    {
        accepted.insert(met.incarnation());
        // A member forms the cluster only after all members have accepted.
        if met.hello.state() == NodeState::Formed {
            accepted.extend(formation.members.iter().map(|member| member.incarnation));
        }
    }
    let all = |member: &Member| accepted.contains(&member.incarnation);
    if formation.members.iter().all(all) {
        return BootstrapStep::Initialize;
    }
    let to_ask: Vec<(u64, SocketAddr)> = of_formation
        .filter(|met| met.hello.state() == NodeState::Empty)
        .map(|met| (met.incarnation(), met.address))
        .filter(|(incarnation, _)| !accepted.contains(incarnation))
        .collect();
    let so_far = format!(
        "{} of {} nodes have accepted the bootstrap proposal",
        accepted.len(),
        formation.members.len()
    );
    if to_ask.is_empty() {
        return BootstrapStep::Wait(so_far);
    }
    BootstrapStep::RequestAccept {
        nodes: to_ask,
        so_far,
    }
}

/// Checks whether an empty node may accept a formation. Extra nodes that appeared after the
/// proposer's discovery are no reason to refuse. They can join later, whereas a refusal would
/// strand the nodes that have already accepted irrevocably. The same holds for a reload since this
/// node reported its `expect` to the proposer.
pub(super) fn may_accept(
    mine: &LocalState,
    shards: u32,
    sees: &BTreeSet<u64>,
    formation: &Formation,
    proposer: u64,
) -> Result<(), &'static str> {
    let members: BTreeSet<u64> = formation
        .members
        .iter()
        .map(|member| member.incarnation)
        .collect();
    if !members.contains(&mine.member.incarnation) || !sees.is_superset(&members) {
        return Err("this node cannot reach all of the proposed members");
    }
    let is_expected =
        members.len() == mine.expect as usize || mine.history.earlier_expect.is_some();
    if members.first() != Some(&proposer) || !is_expected {
        return Err("the proposal comes from the wrong node or does not match `cluster.expect`");
    }
    if formation.members.iter().any(|member| member.learner_only) {
        return Err("a node with `node.role: learner` cannot bootstrap a cluster");
    }
    if formation.shards != shards {
        return Err("`cluster.shards` differs between the nodes");
    }
    if formation.slot_rule() != mine.slot_rule {
        return Err(SLOT_RULES_DIFFER);
    }
    if formation.placement != mine.placement {
        return Err(PLACEMENTS_DIFFER);
    }
    Ok(())
}

fn has(formation: &Formation, incarnation: u64) -> bool {
    let mut members = formation.members.iter();
    members.any(|member| member.incarnation == incarnation)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn member(incarnation: u64) -> Member {
        Member {
            name: format!("n{incarnation}"),
            incarnation,
            ..Default::default()
        }
    }

    fn mine(incarnation: u64) -> LocalState {
        LocalState {
            member: member(incarnation),
            expect: 3,
            history: History::default(),
            slot_rule: SlotRule::WholeKey,
            accepted: None,
            placement: None,
        }
    }

    fn address(incarnation: u64) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], incarnation as u16))
    }

    fn met(incarnation: u64, state: NodeState, sees: &[u64]) -> DiscoveredNode {
        DiscoveredNode {
            address: address(incarnation),
            hello: HelloResponse {
                self_: Some(member(incarnation)),
                state: state.into(),
                expect: 3,
                sees: sees.to_vec(),
                supported_feature_level: holdfast_proto::feature_level::FLOOR,
                ..Default::default()
            },
        }
    }

    fn formation(of: &[u64]) -> Formation {
        Formation {
            cluster_id: "f".into(),
            members: of.iter().copied().map(member).collect(),
            shards: 1,
            epoch: 1,
            ..Default::default()
        }
    }

    fn accepted(incarnation: u64, state: NodeState, formation: &Formation) -> DiscoveredNode {
        let mut met = met(incarnation, state, &[]);
        met.hello.formation = Some(formation.clone());
        if state == NodeState::Formed {
            met.hello.cluster_id = formation.cluster_id.clone();
        }
        met
    }

    fn next(mine: &LocalState, met: &[DiscoveredNode]) -> BootstrapStep {
        decide(mine, met, &BTreeSet::new())
    }

    fn waits(step: BootstrapStep) -> String {
        match step {
            BootstrapStep::Wait(why) => why,
            other => panic!("{other:?}"),
        }
    }

    const ALL: [u64; 3] = [1, 2, 3];

    #[test]
    fn lowest_of_the_expected_nodes_proposes() {
        let empty = |incarnation| met(incarnation, NodeState::Empty, &ALL);
        match next(&mine(1), &[empty(2), empty(3)]) {
            BootstrapStep::Propose(members) => {
                assert_eq!(members.iter().map(|m| m.id).collect::<Vec<_>>(), [1, 2, 3])
            }
            other => panic!("{other:?}"),
        }
        let why = waits(next(&mine(2), &[empty(1), empty(3)]));
        assert!(why.contains("waiting for the cluster to form"), "{why}");
    }

    #[test]
    fn placement_forms_only_with_nodes_that_have_the_same() {
        let placement = Some(PlacementSettings {
            replicas: 3,
            region_copies: 1,
        });
        let placed = LocalState {
            placement,
            ..mine(1)
        };
        let mut others = [2, 3].map(|incarnation| met(incarnation, NodeState::Empty, &ALL));
        others[0].hello.placement = placement;
        assert!(waits(next(&placed, &others)).contains(PLACEMENTS_DIFFER));
        assert_eq!(candidates(&placed, &others), BTreeSet::from([1, 2]));
        others[1].hello.placement = placement;
        assert!(matches!(next(&placed, &others), BootstrapStep::Propose(_)));
    }

    #[test]
    fn redis_rule_forms_with_no_other_rule() {
        let redis = LocalState {
            slot_rule: SlotRule::Redis,
            ..mine(1)
        };
        let mut others = [2, 3].map(|incarnation| met(incarnation, NodeState::Empty, &ALL));
        for other in &mut others {
            other.hello.hash_tags = true;
        }
        others[0].hello.redis_slots = true;
        assert!(waits(next(&redis, &others)).contains(SLOT_RULES_DIFFER));
        assert_eq!(candidates(&redis, &others), BTreeSet::from([1, 2]));
    }

    #[test]
    fn node_below_the_floor_is_neither_joined_nor_ignored() {
        for state in [NodeState::Empty, NodeState::Formed] {
            let mut others = [met(2, NodeState::Empty, &ALL), met(3, state, &ALL)];
            others[1].hello.supported_feature_level = 0;
            assert!(waits(next(&mine(1), &others)).contains("`n3` runs a release"));
            assert!(is_misconfigured(&mine(1), &others));
            assert_eq!(candidates(&mine(1), &others), BTreeSet::from([1, 2]));
        }
    }

    #[test]
    fn revisions_follow_the_clock_only_if_all_founders_can() {
        let mut others = [2, 3].map(|incarnation| met(incarnation, NodeState::Empty, &ALL));
        others[0].hello.supports_first_revision = true;
        assert_eq!(first_revision(&others, 77), 0);
        others[1].hello.supports_first_revision = true;
        assert_eq!(first_revision(&others, 77), 77);
    }

    #[test]
    fn blocked_proposal_reports_its_reason() {
        let empty = |incarnation, sees: &[u64]| met(incarnation, NodeState::Empty, sees);
        let other_expect = {
            let mut met = empty(3, &ALL);
            met.hello.expect = 5;
            met
        };
        let same_name = {
            let mut met = empty(3, &ALL);
            met.hello.self_.as_mut().unwrap().name = "n1".into();
            met
        };
        let learner = {
            let mut met = empty(3, &ALL);
            met.hello.self_.as_mut().unwrap().learner_only = true;
            met
        };
        let other_rule = {
            let mut met = empty(3, &ALL);
            met.hello.hash_tags = true;
            met
        };
        let with_me = accepted(3, NodeState::Accepted, &formation(&ALL));
        let without_me = accepted(3, NodeState::Accepted, &formation(&[2, 3, 4]));
        for (others, why) in [
            (vec![empty(2, &ALL)], "found 2 of 3 nodes"),
            (vec![empty(2, &ALL), learner], "found 2 of 3 nodes"),
            (
                vec![empty(2, &ALL), empty(3, &ALL), empty(4, &ALL)],
                "stop 1 of them",
            ),
            (
                vec![empty(2, &ALL), empty(3, &[1, 3])],
                "until they all see",
            ),
            (vec![empty(2, &ALL), other_expect], "until they all see"),
            (vec![empty(2, &ALL), same_name], "the same `node.name`"),
            (vec![empty(2, &ALL), other_rule], "`cluster.slot_rule`"),
            (vec![empty(2, &ALL), with_me], "waiting to receive it"),
            (
                vec![empty(2, &ALL), without_me],
                "waiting to join their cluster",
            ),
        ] {
            let said = waits(next(&mine(1), &others));
            assert!(said.contains(why), "{said}, and not {why}");
        }
    }

    #[test]
    fn node_joins_formed_cluster_unless_a_founder() {
        let formed = accepted(2, NodeState::Formed, &formation(&ALL));
        assert_eq!(
            next(&mine(9), std::slice::from_ref(&formed)),
            BootstrapStep::Join(address(2))
        );
        let founder = LocalState {
            accepted: Some(formation(&ALL)),
            ..mine(1)
        };
        assert_eq!(next(&founder, &[formed]), BootstrapStep::Initialize);
        let mut other = accepted(4, NodeState::Formed, &formation(&[4, 5, 6]));
        other.hello.cluster_id = "g".into();
        let why = waits(next(&founder, &[other]));
        assert!(why.contains("found a different cluster"), "{why}");
    }

    #[test]
    fn bootstrap_starts_once_all_members_accept() {
        let mine = LocalState {
            accepted: Some(formation(&ALL)),
            ..mine(1)
        };
        let (two, three) = (
            accepted(2, NodeState::Accepted, &formation(&ALL)),
            met(3, NodeState::Empty, &[]),
        );
        let both = [two.clone(), three];
        let asks = BootstrapStep::RequestAccept {
            nodes: vec![(3, address(3))],
            so_far: "2 of 3 nodes have accepted the bootstrap proposal".into(),
        };
        assert_eq!(next(&mine, &both), asks);
        assert_eq!(
            decide(&mine, &both, &BTreeSet::from([3])),
            BootstrapStep::Initialize
        );
        let why = waits(next(&mine, &[two]));
        assert_eq!(why, "2 of 3 nodes have accepted the bootstrap proposal");
    }

    #[test]
    fn invalid_proposal_is_not_accepted() {
        let all = BTreeSet::from(ALL);
        let learner = {
            let mut formation = formation(&ALL);
            formation.members[1].learner_only = true;
            formation
        };
        assert_eq!(may_accept(&mine(2), 1, &all, &formation(&ALL), 1), Ok(()));
        for (sees, formation, proposer, shards, why) in [
            (
                BTreeSet::from([1, 2]),
                formation(&ALL),
                1,
                1,
                "cannot reach all",
            ),
            (all.clone(), formation(&[1, 3, 4]), 1, 1, "cannot reach all"),
            (all.clone(), formation(&ALL), 2, 1, "from the wrong node"),
            (all.clone(), formation(&[1, 2]), 1, 1, "from the wrong node"),
            (all.clone(), learner, 1, 1, "cannot bootstrap"),
            (all, formation(&ALL), 1, 2, "`cluster.shards` differs"),
        ] {
            let refused = may_accept(&mine(2), shards, &sees, &formation, proposer).unwrap_err();
            assert!(refused.contains(why), "{refused}, and not {why}");
        }
    }

    /// A node that met `before`, and was then reloaded from 3 to `expect`.
    fn reloaded(incarnation: u64, expect: u32, before: &[DiscoveredNode]) -> LocalState {
        let mut mine = mine(incarnation);
        mine.history.record(before);
        mine.history.record_reload(3);
        mine.expect = expect;
        mine
    }

    #[test]
    fn reloaded_node_founds_no_cluster_after_meeting_one() {
        let cluster = [met(2, NodeState::Formed, &[])];
        let mine = reloaded(1, 1, &cluster);
        assert!(waits(next(&mine, &[])).contains("has found a cluster before"));
        assert_eq!(next(&mine, &cluster), BootstrapStep::Join(address(2)));
    }

    #[test]
    fn node_that_was_always_cut_off_counts_its_earlier_expect() {
        let mut mine = reloaded(1, 1, &[]);
        mine.history.record_reload(1);
        assert!(waits(next(&mine, &[])).contains("no majority of the 3 nodes"));
    }

    #[test]
    fn reload_does_not_strand_a_proposal() {
        let (mine, sees) = (reloaded(2, 5, &[]), BTreeSet::from(ALL));
        assert_eq!(may_accept(&mine, 1, &sees, &formation(&ALL), 1), Ok(()));
    }

    #[test]
    fn only_a_majority_of_a_partition_forms_after_a_reload() {
        let proposes = |side: &[u64], count: u64| {
            let expect = side.len() as u32;
            let empty = |incarnation| {
                let mut met = met(incarnation, NodeState::Empty, side);
                met.hello.expect = expect;
                met
            };
            let before: Vec<_> = (2..=count).map(empty).collect();
            let now: Vec<_> = side[1..].iter().copied().map(empty).collect();
            let step = next(&reloaded(1, expect, &before), &now);
            matches!(step, BootstrapStep::Propose(_))
        };
        for count in 3..=7 {
            for size in 1..=count {
                let side: Vec<u64> = (1..=size).collect();
                assert_eq!(
                    proposes(&side, count),
                    2 * size > count,
                    "{size} of {count}"
                );
            }
        }
    }

    proptest! {
        /// However many see each other: one of exactly the expected number proposes, else nobody.
        #[test]
        fn nodes_that_all_see_each_other_propose_once(
            count in 1_u64..6,
            expect in 1_u32..6,
        ) {
            let everybody: Vec<u64> = (1..=count).collect();
            let proposals = everybody.iter().filter(|&&me| {
                let others: Vec<DiscoveredNode> = everybody
                    .iter()
                    .filter(|&&other| other != me)
                    .map(|&other| {
                        let mut met = met(other, NodeState::Empty, &everybody);
                        met.hello.expect = expect;
                        met
                    })
                    .collect();
                let mine = LocalState { expect, ..mine(me) };
                matches!(next(&mine, &others), BootstrapStep::Propose(_))
            });
            prop_assert_eq!(proposals.count(), usize::from(count == u64::from(expect)));
        }
    }
}
