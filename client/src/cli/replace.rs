//! `holdfast member replace`: replaces a member in steps that each preserve a quorum.
//!
//! ```text
//! with another node        it joins ─► catches up ─► votes ─► old one transfers leadership ─► is removed
//! with itself, disk lost   old one is removed ─► it joins ─► catches up ─► votes
//! ```
//! The next step is derived from the cluster's status, so the command can be interrupted and run
//! again. The cluster rejects any step that would lose the quorum.

use std::time::Duration;

use super::{
    failure::{Failure, say},
    output::safe,
};
use crate::{Client, ClusterStatus, Error, NodeStatus, ShardStatus, types::answer::Role};

/// The interval between status requests while waiting.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The number of consecutive polls after which a silent member counts as lost, and of consecutive
/// refusals after which a step fails.
const ENOUGH: u32 = 4;

pub(super) struct Replacement {
    old: String,
    new: String,
    /// The new node's peer address.
    address: Option<String>,
    removed: Option<Removed>,
    /// The node named `new` is the replacement, not a member from before.
    is_newcomer: bool,
    has_handed_over: bool,
    /// The ID that had the name when this run began. Only that member may be replaced in place.
    original: Option<u64>,
    /// Consecutive polls in which that member did not respond.
    silent: u32,
    refused: u32,
    /// A description of the current step.
    state: String,
    /// Whether to print progress on stderr.
    tells: bool,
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
    Vote,
    HandOver,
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
    newcomer: Option<u64>,
}

impl Replacement {
    /// Creates a replacement. Without `new`, the old member rejoins under its name with no data.
    pub(super) fn new(
        old: String,
        new: Option<String>,
        address: Option<String>,
        tells: bool,
    ) -> Self {
        Self {
            new: new.unwrap_or_else(|| old.clone()),
            old,
            address,
            removed: None,
            is_newcomer: false,
            has_handed_over: false,
            original: None,
            silent: 0,
            refused: 0,
            state: String::new(),
            tells,
        }
    }

    /// Runs the replacement, and returns the new member's ID.
    pub(super) async fn run(mut self, client: &Client, within: Duration) -> Result<u64, Failure> {
        // Fails at once on a wrong endpoint or a missing permission.
        client.cluster().status().await?;
        match tokio::time::timeout(within, self.go_on(client)).await {
            Ok(done) => done,
            Err(_) => Err(Failure::Unfinished(format!(
                "{}; timed out: run the same command again to resume",
                self.state
            ))),
        }
    }

    async fn go_on(&mut self, client: &Client) -> Result<u64, Failure> {
        loop {
            let taken = match client.cluster().status().await {
                Ok(status) => match self.next(&status) {
                    Step::Done(id) => return Ok(id),
                    Step::Refuse(why) => return Err(Failure::Refused(why)),
                    Step::Wait(why) => {
                        self.tell(why);
                        tokio::time::sleep(LOOK_EVERY).await;
                        continue;
                    }
                    step => self.take(step, client).await,
                },
                Err(error) => Err(error),
            };
            match taken {
                Ok(Some(id)) => return Ok(id),
                Ok(None) => self.refused = 0,
                Err(error) => {
                    self.bear(error)?;
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            }
        }
    }

    /// Returns the error unless it is worth retrying. The next poll may find the step done or
    /// possible, after an election or a slow member's response.
    fn bear(&mut self, error: Error) -> Result<(), Error> {
        let is_refusal = matches!(error, Error::Membership { .. } | Error::NoMember { .. });
        self.refused += u32::from(is_refusal);
        if self.refused >= ENOUGH || !is_refusal && !error.is_retryable() {
            return Err(error);
        }
        self.tell(error.to_string());
        Ok(())
    }

    /// Executes a step. Returns the new member's ID if it was the last one.
    async fn take(&mut self, step: Step, client: &Client) -> Result<Option<u64>, Error> {
        let cluster = client.cluster();
        let (old, new) = (self.old.clone(), self.new.clone());
        match step {
            Step::Join => {
                self.tell(format!("adding `{new}` as a learner"));
                let address = self.address.as_deref().unwrap_or_default();
                cluster.add_member(&new, address).await?;
            }
            Step::Vote => {
                self.tell(format!("promoting `{new}` to voter"));
                cluster.promote(&new).await?;
            }
            Step::HandOver => {
                self.tell(format!("transferring leadership from `{old}` to `{new}`"));
                // Tried only once: if the old member still leads, removing it causes an election.
                self.has_handed_over = true;
                cluster.transfer_leader(Some(&new)).await?;
            }
            Step::Remove(removal) => {
                self.tell(format!("removing `{old}`"));
                cluster.remove_id(&old, removal.id).await?;
                self.removed = Some(Removed {
                    id: removal.id,
                    voted: removal.votes,
                });
                return Ok(removal.newcomer);
            }
            Step::Wait(_) | Step::Done(_) | Step::Refuse(_) => {}
        }
        Ok(None)
    }

    fn next(&mut self, status: &ClusterStatus) -> Step {
        let gone = self.removed.map(|removed| removed.id);
        let find = |name: &str| {
            let mut nodes = status.nodes.iter();
            // The responding node may not have applied the removal yet.
            nodes.find(|node| node.name == name && Some(node.id) != gone)
        };
        let (old, new) = (find(&self.old), find(&self.new));
        // Nodes of earlier versions do not report removed members.
        let was_member = gone.is_some() || status.removed.contains(&self.old) || status.expect == 0;
        if old.is_none() && !was_member {
            return Step::Refuse(format!(
                "`{}` is not a member and was not removed recently; see `holdfast member list`",
                self.old
            ));
        }
        let Some(new) = new else {
            self.is_newcomer = true;
            return self.join();
        };
        match old {
            Some(_) if self.old == self.new => self.next_in_place(status, new),
            Some(old) => self.next_beside(status, old, new),
            // The old member is already removed. Promote only if a voter is missing.
            None => self.settle(new, votes(status, new) || !lacks_voters(status)),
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
    fn next_beside(&mut self, status: &ClusterStatus, old: &NodeStatus, new: &NodeStatus) -> Step {
        let (old_votes, new_votes) = (votes(status, old), votes(status, new));
        self.is_newcomer |= !new_votes;
        if old_votes && new.learner_only {
            return Step::Refuse(format!(
                "`{}` has `node.role: learner`: it cannot replace a voter",
                self.new
            ));
        }
        // A promotion by an earlier run shows as one voter more than expected.
        let voters = voters(status);
        if old_votes && new_votes && !self.is_newcomer && voters <= status.expect as usize {
            return Step::Refuse(format!(
                "`{new}` is already a voter, so without `{old}` there would be {} voters: name a new node, or run `holdfast member remove {old}` to shrink the cluster",
                voters - 1,
                old = self.old,
                new = self.new,
            ));
        }
        let leads = |shard: &ShardStatus| shard.leader.as_deref() == Some(&*self.old);
        match self.settle(new, new_votes || !old_votes) {
            Step::Done(_) if !self.has_handed_over && status.per_shard.iter().any(leads) => {
                Step::HandOver
            }
            Step::Done(id) => Step::Remove(Removal {
                id: old.id,
                votes: old_votes,
                newcomer: Some(id),
            }),
            step => step,
        }
    }

    /// Removes the member if it stays silent, and waits for its replacement however long that takes.
    fn next_in_place(&mut self, status: &ClusterStatus, node: &NodeStatus) -> Step {
        // The version is known only from the node's own response.
        let answers = !node.version.is_empty();
        // An earlier run may have removed the lost member already.
        let is_name_reused = status.removed.contains(&self.old);
        let original = *self.original.get_or_insert(node.id);
        self.is_newcomer |=
            node.id != original || is_name_reused && (answers || is_joining(status, node));
        if answers {
            self.silent = 0;
            let is_to_vote = match self.removed {
                Some(lost) => lost.voted,
                None => lacks_voters(status),
            };
            return self.settle(node, votes(status, node) || !is_to_vote);
        }
        if self.is_newcomer {
            return Step::Wait(format!(
                "the new `{name}` has joined but does not respond at {}; if it is lost too, run `holdfast member remove {name}`",
                node.peer_address,
                name = self.new,
            ));
        }
        self.silent += 1;
        if self.silent < ENOUGH {
            return Step::Wait(format!("`{}` does not respond", self.old));
        }
        Step::Remove(Removal {
            id: node.id,
            votes: votes(status, node),
            newcomer: None,
        })
    }

    /// Returns the next step for a node that has joined.
    fn settle(&self, new: &NodeStatus, votes_enough: bool) -> Step {
        if !new.healthy {
            let problems = new.problems.join("; ");
            return Step::Wait(format!("`{}` has not caught up yet: {problems}", self.new));
        }
        if votes_enough || new.learner_only {
            Step::Done(new.id)
        } else {
            Step::Vote
        }
    }

    fn tell(&mut self, state: String) {
        if self.tells && self.state != state {
            say(&safe(&state));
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
    use crate::test_support::operators::{node, status};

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

    fn removal(id: u64, newcomer: Option<u64>) -> Step {
        Step::Remove(Removal {
            id,
            votes: true,
            newcomer,
        })
    }

    #[test]
    fn another_node_votes_before_the_old_one_goes() {
        let mut b_by_d = replacement("b", Some("d"));
        assert!(matches!(next(&mut b_by_d, &status()), Step::Wait(why) if why.contains("to join")));
        let mut joined = with_d(v1::Role::Learner);
        node(&mut joined, "d").healthy = false;
        assert!(
            matches!(next(&mut b_by_d, &joined), Step::Wait(why) if why.contains("not caught up"))
        );
        assert_eq!(next(&mut b_by_d, &with_d(v1::Role::Learner)), Step::Vote);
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
        assert_eq!(next(&mut a_by_d, &with_d(v1::Role::Voter)), Step::HandOver);
        a_by_d.has_handed_over = true;
        assert_eq!(
            next(&mut a_by_d, &with_d(v1::Role::Voter)),
            removal(1, Some(4))
        );
    }

    #[test]
    fn a_lost_member_goes_before_it_comes_back() {
        let mut b = replacement("b", None);
        let mut lost = status();
        let silent = node(&mut lost, "b");
        (silent.version, silent.healthy) = (String::new(), false);
        for _ in 1..ENOUGH {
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
        assert_eq!(next(&mut b, &back), Step::Vote);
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

    fn first_action(run: &mut Replacement, status: &v1::StatusResponse) -> Option<Step> {
        let mut steps = (0..3 * ENOUGH).map(|_| next(run, status));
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
    fn what_would_cost_a_voter_is_refused() {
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
