//! Writes on their way from a follower to the leader: all that wait go in one message. It sets out at once,
//! or waits a few milliseconds at most for the answer to the one before.
//!
//! ```text
//! write ─► queue ─► one message, while the one before is under way ─► leader's proposer
//! ```
//! Messages share a stream, which is replaced every few seconds. Until the leader has accepted it, and with
//! an older one that never does, each is a call of its own.
//!
//! Promises that a command is sent once, and what its failure says: `NeverSent` holds for all of a
//! message.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use holdfast_proto::{
    ShardId,
    peer::{Command, Outcome, ProposeManyRequest, ProposeResponse, propose_response},
};
use tokio::sync::{mpsc, watch};

use crate::{
    consensus::{
        leadership::{Leader, LeaderClock},
        proposer::queue::{Commands, MANY_COMMANDS, Outcomes, Pending, Taken, tell_all, tell_each},
    },
    error::WriteError,
    runtime::{
        clock::{Clock, Deadline},
        task::Tasks,
    },
    transport::{
        CallError, Peers,
        proposals::{Proposals, UNDER_WAY_MAX},
    },
};

/// Between two messages, unless the first is answered sooner: near leaders are sent fewer and larger
/// ones, and to far ones nobody waits to set out.
const APART: Duration = Duration::from_millis(1);
/// After one with many commands. A near leader has one such entry under way at a time, so what set out
/// sooner would wait there, and cost a message more.
const APART_BUSY: Duration = Duration::from_millis(3);
/// How long a stream takes messages, and so how soon another is tried after one that failed. A stream does
/// not learn that its connection is asked to go, as a plain one is once TLS is required: it must have moved
/// on before that is cut, five seconds later.
const STREAM_AGE: Duration = Duration::from_secs(2);

/// The way to the leader of one shard.
#[derive(Clone)]
pub(super) struct Way {
    pub(super) shard: ShardId,
    pub(super) peers: Arc<Peers>,
    pub(super) leader: watch::Receiver<Option<Leader>>,
    pub(super) leader_clock: Arc<LeaderClock>,
    pub(super) clock: Clock,
}

pub(super) struct Forwarder {
    queue: Commands,
    way: Way,
}

/// The stream that was opened last.
struct Opened {
    to: Leader,
    /// On the monotonic clock.
    at: Duration,
    stream: Arc<Proposals>,
}

impl Forwarder {
    pub(super) fn start(tasks: &Tasks, way: Way) -> Self {
        let (queue, waiting) = Commands::new();
        tasks.essential("forwarder", forward_all(way.clone(), waiting));
        Self { queue, way }
    }

    pub(super) async fn forward(&self, commands: Vec<Command>, timeout: Duration) -> Outcomes {
        self.queue.outcomes_of(commands, timeout).await
    }

    /// Resolves when it is for nothing to wait for this leader's answer any longer.
    pub(super) async fn deposed(&self, old: Leader) {
        self.way.deposed(old).await;
    }
}

/// Ends when every handle to the queue is gone.
async fn forward_all(way: Way, mut waiting: mpsc::Receiver<Pending>) {
    let mut under_way = FuturesUnordered::new();
    let mut apart = pin!(tokio::time::sleep(Duration::ZERO));
    let (mut held_back, mut opened) = (None, None);
    let mut leaders = way.leader.clone();
    loop {
        let first = match held_back.take() {
            Some(first) => first,
            None => tokio::select! {
                Some(()) = under_way.next() => continue,
                Ok(()) = leaders.changed() => {
                    // It ends with the last message that is under way on it.
                    opened.take_if(|opened: &mut Opened| *leaders.borrow() != Some(opened.to));
                    continue;
                }
                first = waiting.recv() => match first {
                    Some(first) => first,
                    None => return,
                },
            },
        };
        while !under_way.is_empty() && (!apart.is_elapsed() || under_way.len() >= UNDER_WAY_MAX) {
            tokio::select! {
                _ = under_way.next() => {}
                () = apart.as_mut(), if !apart.is_elapsed() => {}
            }
        }
        let mut taken = Taken::all(first, &mut waiting);
        held_back = taken.next.take();
        let leader = *leaders.borrow();
        let Some(leader) = leader.filter(|leader| !leader.is_self) else {
            tell_all(taken.callers, &WriteError::NotLeader { leader: None });
            continue;
        };
        // All were withdrawn.
        if taken.commands.is_empty() {
            continue;
        }
        apart.set(tokio::time::sleep(match taken.commands.len() {
            MANY_COMMANDS.. => APART_BUSY,
            _ => APART,
        }));
        under_way.push(way.forward(taken, leader, way.stream(&mut opened, leader)));
    }
}

impl Way {
    /// The stream to this leader, if it takes messages. Opens one for those that follow.
    fn stream(&self, opened: &mut Option<Opened>, leader: Leader) -> Option<Arc<Proposals>> {
        let now = self.clock.monotonic();
        opened.take_if(|opened| opened.to != leader || now >= opened.at + STREAM_AGE);
        let Opened { stream, .. } = opened.get_or_insert_with(|| Opened {
            to: leader,
            at: now,
            stream: Proposals::open(self.peers.clone(), self.shard, leader.id).into(),
        });
        stream.is_open().then(|| stream.clone())
    }

    async fn forward(&self, taken: Taken, leader: Leader, stream: Option<Arc<Proposals>>) {
        let Taken {
            commands, callers, ..
        } = taken;
        // The leader proposes nothing that nobody waits for any more.
        let deadline = self.clock.deadline(taken.timeout);
        let results = match stream {
            Some(stream) => {
                stream
                    .propose(commands, &deadline, self.deposed(leader))
                    .await
            }
            None => Box::pin(self.call(commands, leader, &deadline)).await,
        };
        match results {
            Ok(results) => tell_each(callers, results.into_iter().map(outcome), unanswered),
            Err(error) => tell_all(callers, &failure(&error)),
        }
    }

    async fn call(
        &self,
        commands: Vec<Command>,
        leader: Leader,
        deadline: &Deadline,
    ) -> Result<Vec<ProposeResponse>, CallError> {
        let header = self.peers.header(leader.id, self.shard);
        let question = ProposeManyRequest {
            header: None,
            commands,
        };
        let answer = self
            .peers
            .call_until(header, deadline, question, self.deposed(leader));
        Ok(answer.await?.results)
    }

    /// Resolves when another term's leader is known, and the old one had the time to answer what it
    /// committed.
    async fn deposed(&self, old: Leader) {
        let mut leader = self.leader.clone();
        let is_newer =
            |leader: &Option<Leader>| leader.is_some_and(|leader| leader.term > old.term);
        if leader.wait_for(is_newer).await.is_err() {
            return std::future::pending().await;
        }
        tokio::time::sleep(self.leader_clock.pace().lease()).await;
    }
}

/// What the leader answered to one command.
pub(super) fn outcome(response: ProposeResponse) -> Result<Outcome, WriteError> {
    match response.result {
        Some(propose_response::Result::Outcome(outcome)) => Ok(outcome),
        Some(propose_response::Result::Failed(failed)) => Err(WriteError::Remote {
            reason: failed.reason,
            message: failed.message,
            not_applied: failed.not_applied,
            leader: (failed.leader != 0).then_some(failed.leader),
        }),
        None => Err(unanswered()),
    }
}

fn unanswered() -> WriteError {
    WriteError::Unknown("the leader sent an empty response".into())
}

pub(super) fn failure(error: &CallError) -> WriteError {
    match error {
        CallError::NeverSent(_) => WriteError::Unreachable,
        CallError::Timeout => WriteError::DeadlineAfter,
        CallError::GivenUp => {
            WriteError::Unknown("another leader was elected while the write was in flight".into())
        }
        CallError::Refused(_) | CallError::Lost(_) => WriteError::Unknown(error.to_string()),
    }
}
