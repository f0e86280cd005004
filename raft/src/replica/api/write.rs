//! Proposes writes if this node leads, and forwards them to the leader otherwise. An error reports
//! a command as not applied only if that is certain.

use std::{pin::pin, time::Duration};

use holdfast_proto::{
    peer::{Command, Outcome, ProposeRequest, command::Op},
    reason,
    v1::RequestId,
};
use prost::Message as _;

use super::Replica;
use crate::{
    consensus::{
        leadership::Leader,
        proposer::{
            batch::CommandBatch,
            fetch_delay::FetchDelay,
            queue::{Outcomes, only},
        },
    },
    error::WriteError,
    replica::forward,
    runtime::{clock::Deadline, task},
    state::deferral,
};

/// Once a batch's outcomes take this much, its deferred commands are refused.
const BATCH_OUTCOME_BYTES_MAX: usize = 256 << 20;

/// A way to a shard's leader.
pub(crate) trait WritePath: Sync {
    /// Sends the commands until a leader takes them, or certainly none will in time.
    fn send_until_accepted(
        &self,
        commands: &CommandBatch,
        deadline: &Deadline,
    ) -> impl Future<Output = Outcomes> + Send;
}

pub(crate) async fn write_batch(
    path: &impl WritePath,
    commands: Vec<(Op, Option<RequestId>)>,
    deadline: &Deadline,
) -> Outcomes {
    let commands = batch(commands.into_iter().map(command));
    let outcomes = path.send_until_accepted(&commands, deadline).await;
    if !outcomes.iter().any(is_deferred) {
        return outcomes;
    }
    // Boxed to keep the future of the usual write small.
    Box::pin(resend_deferred(path, &commands, outcomes, deadline)).await
}

/// Sends the deferred commands again, until none is left or a limit is reached.
async fn resend_deferred(
    path: &impl WritePath,
    commands: &[Command],
    mut outcomes: Outcomes,
    deadline: &Deadline,
) -> Outcomes {
    loop {
        let deferred: Vec<usize> = (0..outcomes.len())
            .filter(|&index| is_deferred(&outcomes[index]))
            .collect();
        if deferred.is_empty() {
            return outcomes;
        }
        if deadline.has_passed() {
            return refuse_deferred(outcomes, &WriteError::DeadlineBefore);
        }
        let held: usize = outcomes.iter().flatten().map(Outcome::encoded_len).sum();
        if held >= BATCH_OUTCOME_BYTES_MAX {
            return refuse_deferred(outcomes, &WriteError::Overloaded);
        }
        let rest = batch(deferred.iter().map(|&index| commands[index].clone()));
        let resent = path.send_until_accepted(&rest, deadline).await;
        for (index, outcome) in deferred.into_iter().zip(resent) {
            outcomes[index] = outcome;
        }
    }
}

impl WritePath for Replica {
    async fn send_until_accepted(&self, commands: &CommandBatch, deadline: &Deadline) -> Outcomes {
        let delay = FetchDelay::begin(commands, || self.clock.monotonic());
        let mut last = None;
        while !deadline.has_passed() {
            if let Some(leader) = self.leader() {
                let outcomes = self.send(leader, commands.clone(), delay, deadline).await;
                if !is_retryable(&outcomes) {
                    return outcomes;
                }
                last = Some(outcomes);
            } else if self.cut_off_for().is_some() {
                break;
            }
            // It may hear of no further leader.
            if self.service.is_withdrawn() {
                break;
            }
            self.next_leader(deadline).await;
        }
        last.unwrap_or_else(|| vec![Err(WriteError::NoLeader); commands.len()])
    }
}

impl Replica {
    /// Writes one command, as a batch of one.
    pub async fn write(
        &self,
        op: Op,
        request_id: Option<RequestId>,
        deadline: &Deadline,
    ) -> Result<Outcome, WriteError> {
        only(self.write_batch(vec![(op, request_id)], deadline).await)
    }

    /// Writes at most `ENTRY_COMMANDS_MAX` commands in order, and returns their outcomes. Waits for a
    /// leader until the deadline, unless the replica is cut off. A command is sent again only if neither it
    /// nor a later one was applied, which keeps the order.
    pub async fn write_batch(
        &self,
        commands: Vec<(Op, Option<RequestId>)>,
        deadline: &Deadline,
    ) -> Outcomes {
        write_batch(self, commands, deadline).await
    }

    async fn send(
        &self,
        leader: Leader,
        commands: CommandBatch,
        delay: FetchDelay,
        deadline: &Deadline,
    ) -> Outcomes {
        let wait = || (self.pace().round_trip, deadline.left());
        let _lane = match self.throttles.sent.enter(&commands, wait).await {
            Ok(permit) => permit,
            Err(error) => return vec![Err(error); commands.len()],
        };
        let commands = delay.add_to(commands, || self.clock.monotonic());
        if leader.is_self {
            return self.proposer.propose(commands, deadline.left()).await;
        }
        // A leader of release 0.1.4 would take commands that its level does not have.
        if self.awaits_floor() {
            return vec![Err(WriteError::NoQuorum); commands.len()];
        }
        // The batch RPC has no field for a trace context.
        if task::request_span().is_none() {
            return self.forwarder.forward(commands, deadline.left()).await;
        }
        if self.peers.link_is_down(leader.id) {
            return vec![Err(WriteError::Unreachable); commands.len()];
        }
        let mut outcomes: Outcomes = Vec::with_capacity(commands.len());
        for command in commands.into_commands() {
            // No command may overtake a deferred one.
            if outcomes.last().is_some_and(is_deferred) {
                outcomes.push(Ok(deferral::deferred()));
                continue;
            }
            // Boxed to keep the future of the usual write small.
            outcomes.push(Box::pin(self.forward_one(leader, command, deadline)).await);
        }
        outcomes
    }

    async fn forward_one(
        &self,
        leader: Leader,
        command: Command,
        deadline: &Deadline,
    ) -> Result<Outcome, WriteError> {
        let header = self.peers.header(leader.id, self.shard);
        let request = ProposeRequest {
            header: None,
            command: Some(command),
        };
        let deposed = self.forwarder.deposed(leader);
        let call = pin!(self.peers.call_until(header, deadline, request, deposed));
        // The call keeps its own deadline, and knows whether it was sent by then.
        let cut_off = self.leadership.outage.cut_off_signal();
        let response = cut_off.limit(Duration::MAX, call);
        forward::outcome(response.await?.map_err(|error| forward::failure(&error))?)
    }
}

/// Returns whether no command reached a log, and the next leader might accept one of them.
pub(crate) fn is_retryable(outcomes: &Outcomes) -> bool {
    let is_absent = |outcome: &Result<Outcome, WriteError>| {
        outcome.as_ref().is_err_and(WriteError::not_applied)
    };
    let needs_leader = |outcome: &Result<Outcome, WriteError>| match outcome {
        Err(WriteError::NotLeader { .. } | WriteError::NoQuorum | WriteError::Unreachable) => true,
        // The node that the commands were forwarded to no longer leads, or its lease has lapsed.
        Err(error @ WriteError::Remote { .. }) => {
            [reason::NO_LEADER, reason::NO_QUORUM].contains(&error.reason())
        }
        _ => false,
    };
    outcomes.iter().all(is_absent) && outcomes.iter().any(needs_leader)
}

fn is_deferred(outcome: &Result<Outcome, WriteError>) -> bool {
    outcome.as_ref().is_ok_and(deferral::is_deferred)
}

fn refuse_deferred(mut outcomes: Outcomes, error: &WriteError) -> Outcomes {
    for outcome in outcomes.iter_mut().filter(|outcome| is_deferred(outcome)) {
        *outcome = Err(error.clone());
    }
    outcomes
}

fn batch(commands: impl IntoIterator<Item = Command>) -> CommandBatch {
    let mut commands: Vec<Command> = commands.into_iter().collect();
    deferral::link_batch(&mut commands);
    commands.into()
}

fn command((op, request_id): (Op, Option<RequestId>)) -> Command {
    Command {
        request_id,
        caller: String::new(),
        op: Some(op),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_that_a_leader_without_a_lease_refused_is_sent_again() {
        let refusal = |not_applied| {
            vec![Err(WriteError::Remote {
                reason: reason::NO_QUORUM.into(),
                message: String::new(),
                not_applied,
                leader: None,
            })]
        };
        assert!(is_retryable(&refusal(true)));
        assert!(!is_retryable(&refusal(false)));
    }
}
