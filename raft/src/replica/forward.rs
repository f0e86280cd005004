//! Forwards writes from a follower to the leader, batching all queued writes into one message. A
//! message waits only for writes that are about to be queued, and at most a few milliseconds for the
//! previous response.
//!
//! ```text
//! write ─► queue ─► one message, while the previous one is in flight ─► leader's proposer
//! ```
//! Messages share a stream, which is replaced every few seconds. Until the leader accepts the
//! stream, each message is a unary call.
//!
//! Each size class has its own queue and stream, so that a small write never shares a message with a
//! large one, which may have to wait on the leader.
//!
//! A command is sent at most once. `NeverSent` means that no command of the message was sent.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use holdfast_proto::{
    ShardId,
    peer::{Command, Outcome, ProposeManyRequest, ProposeResponse, propose_response},
};
use tokio::sync::{mpsc, watch};

use super::Throttles;
use crate::{
    consensus::{
        gather::Gather,
        leadership::{Leader, LeaderClock},
        proposer::{
            batch::CommandBatch,
            fetch_delay::FetchDelay,
            lanes::WriteSize,
            queue::{
                CommandQueue, CutOffSignal, MANY_COMMANDS, Outcomes, PendingProposal,
                ProposalBatch, fail_all, respond_each,
            },
        },
    },
    error::WriteError,
    runtime::{
        clock::{Clock, Deadline},
        task::Tasks,
    },
    transport::{
        CallError, Peers,
        multiplex::STREAM_AGE,
        proposals::{IN_FLIGHT_MAX, ProposalStream},
    },
};

/// The gap between two messages, unless the first completes sooner. A nearby leader gets fewer and
/// larger messages, and writes to a distant one do not wait for a round trip.
const BATCH_GAP: Duration = Duration::from_millis(1);
/// The gap after a large message. A nearby leader has one such entry in flight at a time, so an
/// earlier message would only queue there.
const BATCH_GAP_BUSY: Duration = Duration::from_millis(3);

/// The handles needed to reach a shard's current leader.
#[derive(Clone)]
pub(super) struct LeaderRoute {
    pub(super) shard: ShardId,
    pub(super) peers: Arc<Peers>,
    pub(super) leader: watch::Receiver<Option<Leader>>,
    pub(super) leader_clock: Arc<LeaderClock>,
    pub(super) clock: Clock,
}

pub(crate) struct Forwarder {
    /// Indexed by [`WriteSize`].
    queues: [CommandQueue; 3],
    route: LeaderRoute,
}

/// Forwards the writes of a node that has no replica of the shard.
pub(crate) struct RemoteWriter {
    forwarder: Forwarder,
    throttles: Arc<Throttles>,
}

impl RemoteWriter {
    /// Takes the forwarding of the node's replica of shard 0, whose timeouts are those of the whole cluster.
    pub(crate) fn start(
        (forwarder, throttles): (&Forwarder, &Arc<Throttles>),
        shard: ShardId,
        leader: watch::Receiver<Option<Leader>>,
        cut_off: &CutOffSignal,
        tasks: &Tasks,
    ) -> Self {
        let route = LeaderRoute {
            shard,
            leader,
            ..forwarder.route.clone()
        };
        Self {
            forwarder: Forwarder::start(tasks, route, cut_off),
            throttles: throttles.clone(),
        }
    }

    /// Makes one attempt.
    pub(crate) async fn send(
        &self,
        commands: CommandBatch,
        delay: FetchDelay,
        deadline: &Deadline,
    ) -> Outcomes {
        let route = &self.forwarder.route;
        let wait = || (route.leader_clock.pace().round_trip, deadline.left());
        let _lane = match self.throttles.sent.enter(&commands, wait).await {
            Ok(permit) => permit,
            Err(error) => return vec![Err(error); commands.len()],
        };
        let commands = delay.add_to(commands, || route.clock.monotonic());
        self.forwarder.forward(commands, deadline.left()).await
    }
}

/// The most recently opened stream.
struct OpenStream {
    to: Leader,
    /// On the monotonic clock.
    at: Duration,
    stream: Arc<ProposalStream>,
}

impl Forwarder {
    pub(super) fn start(tasks: &Tasks, route: LeaderRoute, cut_off: &CutOffSignal) -> Self {
        let queues = std::array::from_fn(|_| {
            let (queue, waiting) = CommandQueue::new(cut_off.clone());
            let run = forward_all(route.clone(), waiting, queue.gather());
            tasks.essential("forwarder", run);
            queue
        });
        Self { queues, route }
    }

    pub(super) async fn forward(&self, commands: CommandBatch, timeout: Duration) -> Outcomes {
        let queue = &self.queues[WriteSize::of(&commands).0 as usize];
        queue.outcomes_of(commands, timeout).await
    }

    /// Resolves when a response from `old` can no longer be expected.
    pub(super) async fn deposed(&self, old: Leader) {
        self.route.deposed(old).await;
    }
}

/// Sends queued writes until every handle to the queue is dropped.
async fn forward_all(
    route: LeaderRoute,
    mut waiting: mpsc::Receiver<PendingProposal>,
    gather: Arc<Gather>,
) {
    let mut in_flight = FuturesUnordered::new();
    let mut gap = pin!(tokio::time::sleep(Duration::ZERO));
    let (mut held_back, mut opened) = (None, None);
    let mut leaders = route.leader.clone();
    loop {
        let first = match held_back.take() {
            Some(first) => first,
            None => tokio::select! {
                Some(()) = in_flight.next() => continue,
                Ok(()) = leaders.changed() => {
                    // The old stream closes when its last in-flight message completes.
                    opened.take_if(|opened: &mut OpenStream| *leaders.borrow() != Some(opened.to));
                    continue;
                }
                first = waiting.recv() => match first {
                    Some(first) => first,
                    None => return,
                },
            },
        };
        gather.wait_driving(&mut in_flight).await;
        while !in_flight.is_empty() && (!gap.is_elapsed() || in_flight.len() >= IN_FLIGHT_MAX) {
            tokio::select! {
                _ = in_flight.next() => {}
                () = gap.as_mut(), if !gap.is_elapsed() => {}
            }
        }
        let mut taken = ProposalBatch::all(first, &mut waiting);
        gather.taken(taken.is_shared_with_room());
        held_back = taken.next.take();
        let leader = *leaders.borrow();
        let Some(leader) = leader.filter(|leader| !leader.is_self) else {
            fail_all(taken.callers, &WriteError::NotLeader { leader: None });
            continue;
        };
        // A message that is lost on the way has an unknown outcome, while one that is held back can
        // wait for a leader that this node reaches.
        if route.peers.link_is_down(leader.id) {
            fail_all(taken.callers, &WriteError::Unreachable);
            continue;
        }
        // All callers have cancelled.
        if taken.commands == 0 {
            continue;
        }
        gap.set(tokio::time::sleep(match taken.commands {
            MANY_COMMANDS.. => BATCH_GAP_BUSY,
            _ => BATCH_GAP,
        }));
        in_flight.push(route.forward(taken, leader, route.stream(&mut opened, leader)));
    }
}

impl LeaderRoute {
    /// Returns the stream to `leader` if it is ready. Opens one for later messages if needed.
    fn stream(
        &self,
        opened: &mut Option<OpenStream>,
        leader: Leader,
    ) -> Option<Arc<ProposalStream>> {
        let now = self.clock.monotonic();
        opened.take_if(|opened| opened.to != leader || now >= opened.at + STREAM_AGE);
        let OpenStream { stream, .. } = opened.get_or_insert_with(|| OpenStream {
            to: leader,
            at: now,
            stream: ProposalStream::open(self.peers.clone(), self.shard, leader.id).into(),
        });
        stream.is_open().then(|| stream.clone())
    }

    async fn forward(
        &self,
        taken: ProposalBatch,
        leader: Leader,
        stream: Option<Arc<ProposalStream>>,
    ) {
        let (mut commands, callers) = (Vec::with_capacity(taken.commands), taken.callers);
        for batch in taken.batches {
            commands.extend_from_slice(&batch);
        }
        // The leader does not propose commands whose callers have timed out.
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
            Ok(results) => respond_each(callers, results.into_iter().map(outcome), unanswered),
            Err(error) => fail_all(callers, &failure(&error)),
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

    /// Resolves once a later term's leader is known and `old` has had time to respond for what it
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

/// Converts the leader's response for one command.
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
