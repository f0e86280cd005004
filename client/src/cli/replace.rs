//! `holdfast member replace`: replaces a member in steps that each preserve a quorum.
//!
//! ```text
//! with another node        it joins ─► catches up ─► votes ─► old one transfers leadership ─► is removed
//! with itself, disk lost   old one is removed ─► it joins ─► catches up ─► votes
//! ```
//! The next step is derived from the cluster's status, so the command can be interrupted and run
//! again. The cluster rejects any step that would lose the quorum. With placement, a running member
//! gives up its replicas before it is removed, and the command ends once every shard has its voters.

use std::time::Duration;

use super::{
    failure::{Failure, print_stderr},
    output::safe,
    placement::removal::{departure, describe_wait, reports_own_removal},
};
use crate::{Client, ClusterStatus, Error, NodeStatus, ShardStatus, types::answer::Role};

/// The interval between status requests while waiting.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive polls after which a silent member counts as lost, and of consecutive
/// refusals after which a step fails.
const ATTEMPTS_MAX: u32 = 4;

pub(super) struct Replacement {
    old: String,
    new: String,
    /// The new node's peer address.
    address: Option<String>,
    removed: Option<Removed>,
    /// The node named `new` is the replacement, not a member from before.
    is_replacement: bool,
    /// The ID of another node that is ready to take the old member's place.
    replacement_id: Option<u64>,
    has_transferred_leadership: bool,
    /// The ID that had the name when this run began. Only that member may be replaced in place.
    original: Option<u64>,
    /// Consecutive polls in which that member did not respond.
    silent_polls: u32,
    /// The same count for its replacement, which may join before it responds.
    replacement_silent_polls: u32,
    refused: u32,
    /// A description of the current step.
    state: String,
    /// Whether to print progress on stderr.
    prints_progress: bool,
}

/// A member that this run removed.
#[derive(Debug, Clone, Copy)]
struct Removed {
    id: u64,
    voted: bool,
}

#[derive(Debug, PartialEq)]
enum Step {
    Join,
    Wait(String),
    Promote,
    TransferLeadership,
    Remove(Removal),
    /// Holds the new member's ID.
    Done(u64),
    Refuse(String),
}

#[derive(Debug, PartialEq)]
struct Removal {
    id: u64,
    votes: bool,
    /// The ID of the replacement if it has already joined, which makes this the last step.
    replacement_id: Option<u64>,
}

impl Replacement {
    /// Creates a replacement. Without `new`, the old member rejoins under its name with no data.
    pub(super) fn new(
        old: String,
        new: Option<String>,
        address: Option<String>,
        prints_progress: bool,
    ) -> Self {
        Self {
            new: new.unwrap_or_else(|| old.clone()),
            old,
            address,
            removed: None,
            is_replacement: false,
            replacement_id: None,
            has_transferred_leadership: false,
            original: None,
            silent_polls: 0,
            replacement_silent_polls: 0,
            refused: 0,
            state: String::new(),
            prints_progress,
        }
    }

    /// Runs the replacement, and returns the new member's ID.
    pub(super) async fn run(mut self, client: &Client, timeout: Duration) -> Result<u64, Failure> {
        // Fails at once on a wrong endpoint, one that is no member, or a missing permission.
        client.cluster().member_status().await?;
        match tokio::time::timeout(timeout, self.run_steps(client)).await {
            Ok(done) => done,
            Err(_) => Err(Failure::Unfinished(format!(
                "{}; timed out: run the same command again to resume",
                self.state
            ))),
        }
    }

    async fn run_steps(&mut self, client: &Client) -> Result<u64, Failure> {
        loop {
            let mut polled = client.cluster().status().await;
            // A node that is no member reports no shards, and waiting for it would not help.
            if let Ok(status) = &polled
                && status.per_shard.is_empty()
            {
                if let Some(id) = self.replacement_of_responder(status) {
                    return Ok(id);
                }
                polled = Ok(client.cluster().member_status().await?);
            }
            let result = match polled {
                Ok(status) => match self.next(&status) {
                    Step::Done(id) => return Ok(id),
                    Step::Refuse(why) => return Err(Failure::Refused(why)),
                    Step::Wait(why) => {
                        self.report(why);
                        tokio::time::sleep(POLL_INTERVAL).await;
                        continue;
                    }
                    step => self.execute(step, client).await,
                },
                Err(error) => Err(error),
            };
            match result {
                Ok(Some(id)) => return Ok(id),
                Ok(None) => self.refused = 0,
                Err(error) => {
                    self.retry_or_fail(error)?;
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Returns the new member's ID if the status is from the old member, which has been removed. It had
    /// given up its replicas by then.
    fn replacement_of_responder(&self, status: &ClusterStatus) -> Option<u64> {
        self.replacement_id
            .filter(|_| reports_own_removal(status, &self.old))
    }

    /// Returns the error unless it is worth retrying. The next poll may find the step done or
    /// possible, after an election or a slow member's response.
    fn retry_or_fail(&mut self, error: Error) -> Result<(), Error> {
        let is_refusal = matches!(error, Error::Membership { .. } | Error::NoMember { .. });
        self.refused += u32::from(is_refusal);
        if self.refused >= ATTEMPTS_MAX || !is_refusal && !error.is_retryable() {
            return Err(error);
        }
        self.report(error.to_string());
        Ok(())
    }

    /// Executes a step. Returns the new member's ID if it was the last one.
    async fn execute(&mut self, step: Step, client: &Client) -> Result<Option<u64>, Error> {
        let cluster = client.cluster();
        let (old, new) = (self.old.clone(), self.new.clone());
        match step {
            Step::Join => {
                self.report(format!("adding `{new}` as a learner"));
                let address = self.address.as_deref().unwrap_or_default();
                cluster.add_member(&new, address).await?;
            }
            Step::Promote => {
                self.report(format!("promoting `{new}` to voter"));
                cluster.promote(&new).await?;
            }
            Step::TransferLeadership => {
                self.report(format!("transferring leadership from `{old}` to `{new}`"));
                // Tried only once: if the old member still leads, removing it causes an election.
                self.has_transferred_leadership = true;
                cluster.transfer_leader(Some(&new)).await?;
            }
            Step::Remove(removal) => {
                self.report(format!("removing `{old}`"));
                cluster.remove_id(&old, removal.id).await?;
                self.removed = Some(Removed {
                    id: removal.id,
                    voted: removal.votes,
                });
                return Ok(removal.replacement_id);
            }
            Step::Wait(_) | Step::Done(_) | Step::Refuse(_) => {}
        }
        Ok(None)
    }

    fn next(&mut self, status: &ClusterStatus) -> Step {
        let step = self.next_member_change(status);
        if let Step::Remove(removal) = &step {
            self.replacement_id = removal.replacement_id;
        }
        let Some(placement) = &status.placement else {
            return step;
        };
        let wait = |state: Result<String, String>| state.map_or_else(Step::Refuse, Step::Wait);
        match step {
            // The cluster removes a leaving member by itself.
            Step::Remove(_) if self.old != self.new && placement.leaving.contains(&self.old) => {
                wait(departure(status, &self.old))
            }
            Step::Remove(removal) => Step::Remove(Removal {
                replacement_id: None,
                ..removal
            }),
            Step::Done(_) => self.missing_voters(status).map_or(step, wait),
            step => step,
        }
    }

    /// Describes the wait for placed shards that lack a voter. A voter that is only down does not count.
    fn missing_voters(&self, status: &ClusterStatus) -> Option<Result<String, String>> {
        let removed_id = self.removed.map(|removed| removed.id);
        let stays = |node: &NodeStatus| Some(node.id) != removed_id;
        let state = status.missing_shard_voters(stays)?;
        let is_short = |shard: &&ShardStatus| {
            let voters = status.voters_of(shard).filter(|node| stays(node));
            voters.count() < shard.wanted_voters as usize
        };
        let short: Vec<&ShardStatus> = status.per_shard.iter().filter(is_short).collect();
        Some(describe_wait(status, &short, state))
    }

    fn next_member_change(&mut self, status: &ClusterStatus) -> Step {
        let removed_id = self.removed.map(|removed| removed.id);
        let find = |name: &str| {
            let mut nodes = status.nodes.iter();
            // The responding node may not have applied the removal yet.
            nodes.find(|node| node.name == name && Some(node.id) != removed_id)
        };
        let (old, new) = (find(&self.old), find(&self.new));
        let was_member = removed_id.is_some() || status.removed.contains(&self.old);
        if old.is_none() && !was_member {
            return Step::Refuse(format!(
                "`{}` is not a member and was not removed recently; see `holdfast member list`",
                self.old
            ));
        }
        let Some(new) = new else {
            self.is_replacement = true;
            return self.join();
        };
        match old {
            Some(_) if self.old == self.new => self.next_in_place(status, new),
            Some(old) => self.next_with_other_node(status, old, new),
            // The old member is already removed. Promote only if a voter is missing.
            None => self.next_after_join(new, votes(status, new) || !lacks_voters(status)),
        }
    }

    fn join(&self) -> Step {
        match &self.address {
            Some(_) => Step::Join,
            None => Step::Wait(format!(
                "waiting for `{}` to join: start it with an empty data directory and with nodes of this cluster in `cluster.discover`",
                self.new
            )),
        }
    }

    /// Returns the next step when the old and the new node are both members.
    fn next_with_other_node(
        &mut self,
        status: &ClusterStatus,
        old: &NodeStatus,
        new: &NodeStatus,
    ) -> Step {
        let (old_votes, new_votes) = (votes(status, old), votes(status, new));
        self.is_replacement |= !new_votes;
        if old_votes && new.learner_only {
            return Step::Refuse(format!(
                "`{}` has `node.role: learner`: it cannot replace a voter",
                self.new
            ));
        }
        // A promotion by an earlier run shows as one voter more than expected.
        let voters = voters(status);
        if old_votes && new_votes && !self.is_replacement && voters <= status.expect as usize {
            return Step::Refuse(format!(
                "`{new}` is already a voter, so without `{old}` there would be {} voters: name a new node, or run `holdfast member remove {old}` to shrink the cluster",
                voters - 1,
                old = self.old,
                new = self.new,
            ));
        }
        // The new node may not vote in a placed shard, whose move hands over its leadership.
        let leads = |shard: &ShardStatus| {
            shard.wanted_voters == 0 && shard.leader.as_deref() == Some(&*self.old)
        };
        match self.next_after_join(new, new_votes || !old_votes) {
            Step::Done(_)
                if !self.has_transferred_leadership && status.per_shard.iter().any(leads) =>
            {
                Step::TransferLeadership
            }
            Step::Done(id) => Step::Remove(Removal {
                id: old.id,
                votes: old_votes,
                replacement_id: Some(id),
            }),
            step => step,
        }
    }

    /// Removes the member if it stays silent, and waits for its replacement however long that takes.
    fn next_in_place(&mut self, status: &ClusterStatus, node: &NodeStatus) -> Step {
        // The version is known only from the node's own response.
        let responds = !node.version.is_empty();
        // An earlier run may have removed the lost member already.
        let is_name_reused = status.removed.contains(&self.old);
        let original = *self.original.get_or_insert(node.id);
        self.is_replacement |=
            node.id != original || is_name_reused && (responds || is_joining(status, node));
        if responds {
            (self.silent_polls, self.replacement_silent_polls) = (0, 0);
            let should_vote = match self.removed {
                Some(lost) => lost.voted,
                None => lacks_voters(status),
            };
            return self.next_after_join(node, votes(status, node) || !should_vote);
        }
        if self.is_replacement {
            self.replacement_silent_polls += 1;
            if self.replacement_silent_polls < ATTEMPTS_MAX {
                return Step::Wait(format!("the new `{}` does not respond yet", self.new));
            }
            return Step::Wait(format!(
                "the new `{name}` has joined but does not respond at {}; if it is lost too, run `holdfast member remove {name}`",
                node.peer_address,
                name = self.new,
            ));
        }
        self.silent_polls += 1;
        if self.silent_polls < ATTEMPTS_MAX {
            return Step::Wait(format!("`{}` does not respond", self.old));
        }
        Step::Remove(Removal {
            id: node.id,
            votes: votes(status, node),
            replacement_id: None,
        })
    }

    /// Returns the next step for a node that has joined.
    fn next_after_join(&self, new: &NodeStatus, needs_no_promotion: bool) -> Step {
        if !new.healthy {
            let problems = new.problems.join("; ");
            return Step::Wait(format!("`{}` has not caught up yet: {problems}", self.new));
        }
        if needs_no_promotion || new.learner_only {
            Step::Done(new.id)
        } else {
            Step::Promote
        }
    }

    fn report(&mut self, state: String) {
        if self.prints_progress && self.state != state {
            print_stderr(&safe(&state));
        }
        self.state = state;
    }
}

/// Returns whether the node votes in any shard.
fn votes(status: &ClusterStatus, node: &NodeStatus) -> bool {
    let mut others = status.per_shard.iter().filter(|shard| shard.shard != 0);
    is_voter(node) || others.any(|shard| shard.voters.contains(&node.name))
}

/// Returns whether the node is a learner that was never heard from, or that is to fill a vacant vote.
fn is_joining(status: &ClusterStatus, node: &NodeStatus) -> bool {
    !votes(status, node) && (node.revision == 0 || lacks_voters(status) && !node.learner_only)
}

fn is_voter(node: &NodeStatus) -> bool {
    matches!(node.role, Role::Leader | Role::Voter)
}

fn voters(status: &ClusterStatus) -> usize {
    status.nodes.iter().filter(|node| is_voter(node)).count()
}

fn lacks_voters(status: &ClusterStatus) -> bool {
    voters(status) < status.expect as usize
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1;

    use super::*;
    use crate::test_support::operators::{node, placed_status, status};

    fn replacement(old: &str, new: Option<&str>) -> Replacement {
        Replacement::new(old.into(), new.map(Into::into), None, false)
    }

    /// Returns three voters and a new node `d`.
    fn with_d(role: v1::Role) -> v1::StatusResponse {
        let mut status = status();
        let d = v1::NodeStatus {
            name: "d".into(),
            id: 4,
            role: role.into(),
            ..status.nodes[1].clone()
        };
        status.nodes.push(d);
        status
    }

    fn next(replacement: &mut Replacement, status: &v1::StatusResponse) -> Step {
        replacement.next(&status.clone().into())
    }

    fn removal(id: u64, replacement_id: Option<u64>) -> Step {
        Step::Remove(Removal {
            id,
            votes: true,
            replacement_id,
        })
    }

    #[test]
    fn new_node_is_promoted_before_removal() {
        let mut b_by_d = replacement("b", Some("d"));
        assert!(matches!(next(&mut b_by_d, &status()), Step::Wait(why) if why.contains("to join")));
        let mut joined = with_d(v1::Role::Learner);
        node(&mut joined, "d").healthy = false;
        assert!(
            matches!(next(&mut b_by_d, &joined), Step::Wait(why) if why.contains("not caught up"))
        );
        assert_eq!(next(&mut b_by_d, &with_d(v1::Role::Learner)), Step::Promote);
        let voting = with_d(v1::Role::Voter);
        assert_eq!(next(&mut b_by_d, &voting), removal(2, Some(4)));

        // Run again after an interruption here, and once more after completion.
        let mut again = replacement("b", Some("d"));
        assert_eq!(next(&mut again, &voting), removal(2, Some(4)));
        let mut done = voting;
        done.nodes.remove(1);
        done.removed = vec!["b".into()];
        assert_eq!(next(&mut again, &done), Step::Done(4));

        let mut a_by_d = replacement("a", Some("d"));
        assert_eq!(
            next(&mut a_by_d, &with_d(v1::Role::Voter)),
            Step::TransferLeadership
        );
        a_by_d.has_transferred_leadership = true;
        assert_eq!(
            next(&mut a_by_d, &with_d(v1::Role::Voter)),
            removal(1, Some(4))
        );
    }

    #[test]
    fn placed_replacement_waits_for_replicas_and_voters() {
        let mut placed = placed_status();
        placed.expect = 3;
        // `b` leads shard 2, which its move hands over.
        let mut b_by_d = replacement("b", Some("d"));
        assert_eq!(next(&mut b_by_d, &placed), removal(2, None));
        placed.placement.as_mut().unwrap().leaving = vec!["b".into()];
        assert!(waits_for(next(&mut b_by_d, &placed), "holds 2 shards"));

        placed.nodes.remove(1);
        placed.removed = vec!["b".into()];
        assert!(waits_for(next(&mut b_by_d, &placed), "shards 1, 2 have"));
        let mut paused = placed.clone();
        paused.placement.as_mut().unwrap().paused = true;
        assert!(matches!(next(&mut b_by_d, &paused), Step::Refuse(why) if why.contains("paused")));
        for shard in &mut placed.per_shard {
            shard.voters = ["a", "c", "d"].map(str::to_owned).to_vec();
        }
        assert_eq!(next(&mut b_by_d, &placed), Step::Done(4));
    }

    #[test]
    fn replacement_ends_when_the_queried_node_is_removed() {
        let mut removed = v1::StatusResponse {
            nodes: vec![node(&mut status(), "b").clone()],
            ..Default::default()
        };
        let text = "this node was removed from cluster 1";
        removed.nodes[0].problems = vec![text.into()];
        removed.nodes[0].problem_details =
            vec![v1::NodeProblem::new(v1::ProblemKind::Removed, text)];
        let (mut b_by_d, removed) = (replacement("b", Some("d")), ClusterStatus::from(removed));
        assert_eq!(b_by_d.replacement_of_responder(&removed), None);
        let mut placed = placed_status();
        placed.expect = 3;
        assert_eq!(next(&mut b_by_d, &placed), removal(2, None));
        assert_eq!(b_by_d.replacement_of_responder(&removed), Some(4));
        let unjoined = v1::StatusResponse::default().into();
        assert_eq!(b_by_d.replacement_of_responder(&unjoined), None);
    }

    #[test]
    fn lost_member_is_removed_before_it_rejoins() {
        let mut b = replacement("b", None);
        let mut lost = status();
        let silent = node(&mut lost, "b");
        (silent.version, silent.healthy) = (String::new(), false);
        for _ in 1..ATTEMPTS_MAX {
            assert!(matches!(next(&mut b, &lost), Step::Wait(_)));
        }
        assert_eq!(next(&mut b, &lost), removal(2, None));
        // The removal's response was lost, and the rejoined node does not respond yet.
        let mut new = lost.clone();
        node(&mut new, "b").id = 4;
        assert!(matches!(next(&mut b, &new), Step::Wait(why) if why.contains("not respond")));
        b.removed = Some(Removed { id: 2, voted: true });
        // The status of a node that has not applied the removal.
        assert!(matches!(next(&mut b, &lost), Step::Wait(why) if why.contains("to join")));
        let mut back = with_d(v1::Role::Learner);
        back.nodes.remove(1);
        node(&mut back, "d").name = "b".into();
        assert_eq!(next(&mut b, &back), Step::Promote);
        node(&mut back, "b").role = v1::Role::Voter.into();
        assert_eq!(next(&mut b, &back), Step::Done(4));
        // A healthy member is not removed.
        assert_eq!(next(&mut replacement("b", None), &back), Step::Done(4));
    }

    /// Returns a status in which an earlier `b` was removed and the current one does not respond.
    fn with_silent_b(id: u64, role: v1::Role) -> v1::StatusResponse {
        let mut status = status();
        status.removed = vec!["b".into()];
        let b = node(&mut status, "b");
        (b.id, b.role, b.version, b.healthy) = (id, role.into(), String::new(), false);
        status
    }

    fn waits_for(step: Step, text: &str) -> bool {
        matches!(step, Step::Wait(why) if why.contains(text))
    }

    fn first_action(run: &mut Replacement, status: &v1::StatusResponse) -> Option<Step> {
        let mut steps = (0..3 * ATTEMPTS_MAX).map(|_| next(run, status));
        steps.find(|step| !matches!(step, Step::Wait(_)))
    }

    #[test]
    fn unreachable_replacement_is_never_removed() {
        let mut run = replacement("b", None);
        let lost = with_silent_b(2, v1::Role::Voter);
        assert_eq!(first_action(&mut run, &lost), Some(removal(2, None)));
        for role in [v1::Role::Voter, v1::Role::Learner] {
            assert_eq!(first_action(&mut run, &with_silent_b(4, role)), None);
        }
    }

    #[test]
    fn removing_the_replacement_is_advised_only_if_it_stays_silent() {
        let mut run = replacement("b", None);
        let lost = with_silent_b(2, v1::Role::Voter);
        assert_eq!(first_action(&mut run, &lost), Some(removal(2, None)));
        let joined = with_silent_b(4, v1::Role::Learner);
        for _ in 1..ATTEMPTS_MAX {
            assert!(waits_for(next(&mut run, &joined), "does not respond yet"));
        }
        assert!(waits_for(next(&mut run, &joined), "member remove b"));
    }

    #[test]
    fn resumed_run_does_not_remove_the_replacement() {
        let joined = with_silent_b(4, v1::Role::Learner);
        assert_eq!(first_action(&mut replacement("b", None), &joined), None);

        let promoted = with_silent_b(4, v1::Role::Voter);
        let (mut absent, mut catching_up) = (promoted.clone(), promoted.clone());
        absent.nodes.remove(1);
        node(&mut catching_up, "b").version = "1".into();
        for start in [absent, catching_up] {
            let mut run = replacement("b", None);
            assert_eq!(first_action(&mut run, &start), None);
            assert_eq!(first_action(&mut run, &promoted), None);
        }
    }

    #[test]
    fn replacement_that_loses_a_voter_is_refused() {
        let refused = |old, new, status: &v1::StatusResponse| match next(
            &mut replacement(old, new),
            status,
        ) {
            Step::Refuse(why) => why,
            step => panic!("{step:?}"),
        };
        let why = refused("b", Some("c"), &status());
        assert!(why.contains("there would be 2 voters"), "{why}");
        let mut learner = with_d(v1::Role::Learner);
        node(&mut learner, "d").learner_only = true;
        let why = refused("b", Some("d"), &learner);
        assert!(why.contains("`node.role: learner`"), "{why}");
        for new in [None, Some("d")] {
            let why = refused("nobody", new, &learner);
            assert!(why.contains("`nobody` is not a member"), "{why}");
        }
    }
}
