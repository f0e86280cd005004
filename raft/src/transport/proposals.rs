//! A follower's stream of proposals to its leader, with one batch of commands per message.
//!
//! As in `call`, no wait outlives its deadline and `NeverSent` is certain.

use std::sync::Arc;

use futures::{StreamExt as _, stream};
use holdfast_proto::{
    ShardId,
    peer::{Command, ProposeResponse, StreamProposeRequest, StreamProposeResponse},
};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;
use tonic::Response;

use super::{
    CallError, ChannelPurpose, Peers,
    multiplex::{PeerStream, StreamCall},
};
use crate::runtime::{clock::Deadline, task};

/// The limit on a stream's messages in flight: enough for the longest round trip between nodes.
pub(crate) const IN_FLIGHT_MAX: usize = 64;

/// A proposal stream, which ends when this is dropped.
pub(crate) struct ProposalStream {
    stream: Arc<Proposals>,
    _reader: AbortOnDropHandle<()>,
}

type Proposals = PeerStream<Proposal, oneshot::Sender<Vec<ProposeResponse>>>;

struct Proposal {
    id: u64,
    commands: Vec<Command>,
    deadline: Deadline,
}

impl ProposalStream {
    /// Opens the stream in the background. [`Self::is_open`] tells when the leader has accepted it.
    pub(crate) fn open(peers: Arc<Peers>, shard: ShardId, leader: u64) -> Self {
        let stream = Arc::<Proposals>::default();
        let reader = task::spawn(run(stream.clone(), peers, shard, leader));
        Self {
            stream,
            _reader: AbortOnDropHandle::new(reader),
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.stream.is_open()
    }

    /// Sends one message and returns the results in the order of its commands. Stops waiting when
    /// `given_up` resolves.
    pub(crate) async fn propose(
        &self,
        commands: Vec<Command>,
        deadline: &Deadline,
        given_up: impl Future<Output = ()>,
    ) -> Result<Vec<ProposeResponse>, CallError> {
        let proposal = Proposal {
            id: 0,
            commands,
            deadline: deadline.clone(),
        };
        let Ok((id, results)) = self.stream.call(proposal) else {
            let why = "the stream to the leader is full or has ended";
            return Err(CallError::NeverSent(why.into()));
        };
        let results = tokio::select! {
            biased;
            results = self.stream.reply(results, deadline) => results,
            () = given_up => Err(CallError::GivenUp),
        };
        results.map_err(|error| match error {
            error if self.stream.withdraw(id) => CallError::NeverSent(error.to_string()),
            CallError::Lost(_) => CallError::Lost("the stream to the leader ended".into()),
            error => error,
        })
    }
}

impl StreamCall for Proposal {
    const UNSENT_MAX: usize = IN_FLIGHT_MAX;
    const MESSAGE_CALLS: usize = 1;
    const MESSAGE_BYTES: usize = usize::MAX;
    const IS_EAGER: bool = false;

    fn set_id(&mut self, id: u64) {
        self.id = id;
    }

    fn size(&self) -> usize {
        0
    }
}

async fn run(stream: Arc<Proposals>, peers: Arc<Peers>, shard: ShardId, leader: u64) {
    let Ok(address) = peers.address_of(leader) else {
        return stream.end();
    };
    let sender = peers.clone();
    let proposals = stream.clone().batches();
    let messages = proposals
        .flat_map(|batch| stream::iter(batch.calls))
        .map(move |proposal| StreamProposeRequest {
            header: Some(sender.header(leader, shard)),
            id: proposal.id,
            timeout_us: u64::try_from(proposal.deadline.left().as_micros()).unwrap_or(u64::MAX),
            commands: proposal.commands,
        });
    let mut client = peers.replica_client(&address, ChannelPurpose::Forward);
    let open = async {
        let accepted = client.stream_propose(messages).await;
        accepted.map(Response::into_inner)
    };
    let receive = |response: StreamProposeResponse| {
        peers.heard(shard, leader, response.header.as_ref());
        stream.deliver([(response.id, response.results)]);
    };
    if let Err(status) = stream.run(Box::pin(open), receive).await {
        tracing::debug!(leader, %status, "the stream to the leader ended");
        peers.note_refusal(leader, &address, &status);
    }
}
