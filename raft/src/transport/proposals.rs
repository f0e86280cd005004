//! A follower's stream of commands to its leader: many messages under way, answered by id in any order.
//!
//! Promises what a call does (`call.rs`): nobody waits past the deadline, and `NeverSent` is certain,
//! because each message is handed over once, to the transport or back to its caller. Must never send
//! anything again.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use foldhash::HashMap;
use futures::{Stream, StreamExt as _};
use holdfast_proto::{
    ShardId,
    peer::{Command, ProposeResponse, StreamProposeRequest},
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::Status;

use super::{
    CallError, Peers, Purpose,
    call::{Handover, without_answer},
};
use crate::runtime::{clock::Deadline, task};

/// Messages of one stream that are not answered yet: enough for the longest way between two nodes.
pub(crate) const UNDER_WAY_MAX: usize = 64;

/// The stream ends when this is dropped.
pub(crate) struct Proposals {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Queued>,
    _reader: AbortOnDropHandle<()>,
}

/// Between callers, the transport and the task that reads the answers.
struct Shared {
    peers: Arc<Peers>,
    shard: ShardId,
    leader: u64,
    is_accepted: AtomicBool,
    ended: CancellationToken,
    /// By the ids of the messages that were sent. One that is never answered stays as long as the stream.
    waiting: Mutex<HashMap<u64, Waiting>>,
}

type Waiting = oneshot::Sender<Vec<ProposeResponse>>;

struct Queued {
    commands: Vec<Command>,
    deadline: Deadline,
    handover: Arc<Handover>,
    waiting: Waiting,
}

impl Proposals {
    /// Returns at once; [`Self::is_open`] tells when the leader has accepted it.
    pub(crate) fn open(peers: Arc<Peers>, shard: ShardId, leader: u64) -> Self {
        let shared = Arc::new(Shared {
            peers,
            shard,
            leader,
            is_accepted: AtomicBool::new(false),
            ended: CancellationToken::new(),
            waiting: Mutex::default(),
        });
        let (queue, queued) = mpsc::channel(UNDER_WAY_MAX);
        let reader = task::spawn(shared.clone().run(queued));
        Self {
            shared,
            queue,
            _reader: AbortOnDropHandle::new(reader),
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.shared.is_accepted.load(Ordering::Relaxed) && !self.shared.ended.is_cancelled()
    }

    /// Sends one message and returns the results in the order of its commands. Does not wait on once
    /// `given_up` resolves.
    pub(crate) async fn propose(
        &self,
        commands: Vec<Command>,
        deadline: &Deadline,
        given_up: impl Future<Output = ()>,
    ) -> Result<Vec<ProposeResponse>, CallError> {
        let handover = Arc::new(Handover::default());
        let (waiting, results) = oneshot::channel();
        // One that finds no place is dropped with its sender, which `results` tells.
        let _ = self.queue.try_send(Queued {
            commands,
            deadline: deadline.clone(),
            handover: handover.clone(),
            waiting,
        });
        let lost = || CallError::Lost("the stream to the leader ended".into());
        let error = tokio::select! {
            biased;
            results = deadline.limit(results) => match results {
                Ok(Ok(results)) => return Ok(results),
                Ok(Err(_)) => lost(),
                Err(_) => CallError::Timeout,
            },
            () = self.shared.ended.cancelled() => lost(),
            () = given_up => CallError::GivenUp,
        };
        Err(without_answer(error, &handover))
    }
}

impl Shared {
    async fn run(self: Arc<Self>, queued: mpsc::Receiver<Queued>) {
        let _ends = self.ended.clone().drop_guard();
        let Some(member) = self.peers.member(self.leader) else {
            return;
        };
        let address = &member.peer_address;
        if let Err(status) = self.read_answers(address, queued).await {
            tracing::debug!(leader = self.leader, %status, "the stream to the leader ended");
            self.peers.note_refusal(self.leader, address, &status);
        }
    }

    async fn read_answers(
        self: &Arc<Self>,
        address: &str,
        queued: mpsc::Receiver<Queued>,
    ) -> Result<(), Status> {
        let mut client = self.peers.replica_client(address, Purpose::Forward);
        let accepted = client.stream_propose(self.clone().messages(queued)).await?;
        self.is_accepted.store(true, Ordering::Relaxed);
        let mut answers = accepted.into_inner();
        while let Some(answer) = answers.message().await? {
            let header = answer.header.as_ref();
            self.peers.heard(self.shard, self.leader, header);
            if let Some(waiting) = self.waiting.lock().remove(&answer.id) {
                // Whoever has gone needs no answer.
                let _ = waiting.send(answer.results);
            }
        }
        Ok(())
    }

    /// What the transport takes, without what was withdrawn.
    fn messages(
        self: Arc<Self>,
        queued: mpsc::Receiver<Queued>,
    ) -> impl Stream<Item = StreamProposeRequest> + Send + 'static {
        ReceiverStream::new(queued)
            .filter(|queued| std::future::ready(queued.handover.send()))
            .zip(futures::stream::iter(0..))
            .map(move |(queued, id)| {
                self.waiting.lock().insert(id, queued.waiting);
                let left = queued.deadline.left();
                StreamProposeRequest {
                    header: Some(self.peers.header(self.leader, self.shard)),
                    id,
                    timeout_us: u64::try_from(left.as_micros()).unwrap_or(u64::MAX),
                    commands: queued.commands,
                }
            })
    }
}
