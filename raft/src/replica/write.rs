//! Writes: proposed here if this node leads, else forwarded once. What became of a write is said
//! exactly: `applied: no` only where it is certain.

use std::time::Duration;

use futures::future::join_all;
use holdfast_proto::{
    peer::{Command, Outcome, ProposeRequest, command::Op, commit_fetch},
    v1::RequestId,
};

use super::{Replica, forward};
use crate::{
    consensus::{leadership::Leader, proposer::queue::Outcomes},
    error::WriteError,
    runtime::{clock::Deadline, task},
};

/// Of one that carries a value: a full disk refuses those alone.
fn has_value(command: &Command) -> bool {
    match &command.op {
        Some(Op::Set(_) | Op::CompleteLease(_)) => true,
        Some(Op::CommitFetch(commit)) => {
            !matches!(commit.result, Some(commit_fetch::Result::Withdrawn(_)))
        }
        _ => false,
    }
}

impl Replica {
    /// Proposes a command, here or through the leader, and says what it came to. A forwarded
    /// command is forwarded once.
    pub async fn write(
        &self,
        op: Op,
        request_id: Option<RequestId>,
        deadline: &Deadline,
    ) -> Result<Outcome, WriteError> {
        let command = command(op, request_id);
        let mut last = WriteError::NoLeader;
        while !deadline.has_passed() {
            let outcome = match self.leader() {
                None => {
                    self.next_leader(deadline).await;
                    continue;
                }
                Some(leader) if leader.is_self => {
                    self.propose_here(command.clone(), deadline.left()).await
                }
                // Boxed, so that a write at the leader does not carry its size.
                Some(leader) => Box::pin(self.forward(leader, command.clone(), deadline)).await,
            };
            match outcome {
                // Certain not to be in a log, whoever leads now or next may have it.
                Err(
                    error @ (WriteError::NotLeader { .. }
                    | WriteError::NoQuorum
                    | WriteError::Unreachable),
                ) => last = error,
                outcome => return outcome,
            }
            self.next_leader(deadline).await;
        }
        Err(last)
    }

    /// Proposes commands that came together, and says what each came to. Tries nothing twice: who is told
    /// that his was not applied may `write` it. No more than `ENTRY_COMMANDS_MAX`.
    pub async fn write_together(
        &self,
        commands: Vec<(Op, Option<RequestId>)>,
        deadline: &Deadline,
    ) -> Outcomes {
        let commands: Vec<Command> = commands
            .into_iter()
            .map(|(op, request_id)| command(op, request_id))
            .collect();
        match self.leader() {
            Some(leader) if leader.is_self => {
                self.propose_together(commands, deadline.left()).await
            }
            Some(_) if self.takes_many() => self.forwarder.forward(commands, deadline.left()).await,
            _ => vec![Err(WriteError::NoLeader); commands.len()],
        }
    }

    /// Proposes here, whether this node leads or not: only a leader gets an outcome.
    pub(crate) async fn propose_here(
        &self,
        command: Command,
        timeout: Duration,
    ) -> Result<Outcome, WriteError> {
        if has_value(&command) && self.disk_full() {
            return Err(WriteError::DiskFull);
        }
        only(self.proposer.propose(vec![command], timeout).await)
    }

    /// The same of several, in one log entry.
    pub(crate) async fn propose_together(
        &self,
        commands: Vec<Command>,
        timeout: Duration,
    ) -> Outcomes {
        if commands.iter().any(has_value) && self.disk_full() {
            let commands = commands.into_iter();
            return join_all(commands.map(|command| self.propose_here(command, timeout))).await;
        }
        self.proposer.propose(commands, timeout).await
    }

    async fn forward(
        &self,
        leader: Leader,
        command: Command,
        deadline: &Deadline,
    ) -> Result<Outcome, WriteError> {
        // One that is traced goes by itself, with its trace.
        if self.takes_many() && task::request_span().is_none() {
            return only(self.forwarder.forward(vec![command], deadline.left()).await);
        }
        let header = self.peers.header(leader.id, self.shard);
        let question = ProposeRequest {
            header: None,
            command: Some(command),
        };
        let response = self
            .peers
            .call_until(header, deadline, question, self.forwarder.deposed(leader))
            .await
            .map_err(|error| forward::failure(&error))?;
        forward::outcome(response)
    }
}

fn command(op: Op, request_id: Option<RequestId>) -> Command {
    Command {
        request_id,
        caller: String::new(),
        op: Some(op),
    }
}

/// Of one command.
fn only(outcomes: Outcomes) -> Result<Outcome, WriteError> {
    let nothing = || Err(WriteError::Unknown("no outcome was reported".into()));
    outcomes.into_iter().next().unwrap_or_else(nothing)
}
