//! A follower's stream of proposals to its leader. Many messages are in flight, and responses are
//! matched by ID in any order.
//!
//! As in `call`, no wait outlives its deadline and `NeverSent` is certain: each message is claimed
//! once, by the transport or by its caller. Nothing is ever resent.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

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
    CallError, ChannelPurpose, Peers,
    call::{SendState, classify_failure},
};
use crate::runtime::{HashMap, clock::Deadline, task};

/// The limit on a stream's messages in flight: enough for the longest round trip between nodes.
pub(crate) const IN_FLIGHT_MAX: usize = 64;

/// A proposal stream, which ends when this is dropped.
pub(crate) struct ProposalStream {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Queued>,
    _reader: AbortOnDropHandle<()>,
}

/// State shared by the callers, the transport and the task that reads responses.
struct Shared {
    peers: Arc<Peers>,
    shard: ShardId,
    leader: u64,
    is_accepted: AtomicBool,
    ended: CancellationToken,
    /// Keyed by message ID. An unanswered message's entry stays until the stream ends.
    waiting: Mutex<HashMap<u64, ResultSender>>,
}

type ResultSender = oneshot::Sender<Vec<ProposeResponse>>;

struct Queued {
    commands: Vec<Command>,
    deadline: Deadline,
    send_state: Arc<SendState>,
    waiting: ResultSender,
}

impl ProposalStream {
    /// Opens the stream in the background. [`Self::is_open`] tells when the leader has accepted it.
    pub(crate) fn open(peers: Arc<Peers>, shard: ShardId, leader: u64) -> Self {
        let shared = Arc::new(Shared {
            peers,
            shard,
            leader,
            is_accepted: AtomicBool::new(false),
            ended: CancellationToken::new(),
            waiting: Mutex::default(),
        });
        let (queue, queued) = mpsc::channel(IN_FLIGHT_MAX);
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

    /// Sends one message and returns the results in the order of its commands. Stops waiting when
    /// `given_up` resolves.
    pub(crate) async fn propose(
        &self,
        commands: Vec<Command>,
        deadline: &Deadline,
        given_up: impl Future<Output = ()>,
    ) -> Result<Vec<ProposeResponse>, CallError> {
        let send_state = Arc::new(SendState::default());
        let (waiting, results) = oneshot::channel();
        // If the queue is full, the message is dropped with its sender, and `results` fails.
        let _ = self.queue.try_send(Queued {
            commands,
            deadline: deadline.clone(),
            send_state: send_state.clone(),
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
        Err(classify_failure(error, &send_state))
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
        let mut client = self.peers.replica_client(address, ChannelPurpose::Forward);
        let accepted = client.stream_propose(self.clone().messages(queued)).await?;
        self.is_accepted.store(true, Ordering::Relaxed);
        let mut answers = accepted.into_inner();
        while let Some(answer) = answers.message().await? {
            let header = answer.header.as_ref();
            self.peers.heard(self.shard, self.leader, header);
            if let Some(waiting) = self.waiting.lock().remove(&answer.id) {
                // The caller may have gone.
                let _ = waiting.send(answer.results);
            }
        }
        Ok(())
    }

    /// Returns the outgoing messages, skipping those that were withdrawn.
    fn messages(
        self: Arc<Self>,
        queued: mpsc::Receiver<Queued>,
    ) -> impl Stream<Item = StreamProposeRequest> + Send + 'static {
        ReceiverStream::new(queued)
            .filter(|queued| std::future::ready(queued.send_state.send()))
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
