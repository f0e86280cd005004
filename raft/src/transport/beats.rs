//! The stream of Beats to one peer, which is also the only probe of a peer that is down.
//!
//! Responses arrive in the order of the requests, so each is matched with its request's send time.
//! A stream that fails or stalls is replaced at the next Beat. Nothing is resent.

use std::{
    collections::VecDeque,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use holdfast_proto::peer::{BeatRequest, BeatResponse, Header, ShardBeat};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::{CallError, ChannelPurpose, Peers};

/// The limit on unanswered Beats: enough for the most distant learner.
const IN_FLIGHT_MAX: usize = 64;
/// How often a peer that does not implement Beats is asked again.
const UNIMPLEMENTED_RETRY: Duration = Duration::from_secs(5);
/// How long a failed connection marks a peer as unreachable. It outlasts the next dial.
const UNREACHABLE_FOR: Duration = Duration::from_secs(1);

/// Sends Beats to one peer. Instants are monotonic.
pub(crate) struct BeatLink {
    peers: Arc<Peers>,
    peer: u64,
    stream: Option<OpenStream>,
    needs_heartbeats: bool,
    /// No stream is opened before this.
    retry_at: Duration,
}

struct OpenStream {
    address: String,
    requests: mpsc::Sender<BeatRequest>,
    responses: BoxStream<'static, Result<BeatResponse, Status>>,
    /// The send times of the unanswered requests, oldest first.
    in_flight: VecDeque<Duration>,
    /// The version of the acknowledged positions that this stream has carried.
    positions_sent: u64,
}

impl BeatLink {
    pub(crate) fn new(peers: Arc<Peers>, peer: u64) -> Self {
        Self {
            peers,
            peer,
            stream: None,
            needs_heartbeats: true,
            retry_at: Duration::ZERO,
        }
    }

    /// Returns true if each shard must send the peer its own heartbeats: the peer runs an older
    /// version, or the first Beat has no result yet.
    pub(crate) fn needs_heartbeats(&self) -> bool {
        self.needs_heartbeats
    }

    /// Sends `shards`, which are in shard order. Replaces a stream that is silent for `timeout`.
    pub(crate) fn send(&mut self, shards: Vec<ShardBeat>, now: Duration, timeout: Duration) {
        let oldest = self.stream.as_ref().and_then(|open| open.in_flight.front());
        if oldest.is_some_and(|&sent_at| now > sent_at + timeout) {
            self.stream = None;
            self.needs_heartbeats = false;
        }
        if self.stream.is_none() && now >= self.retry_at {
            self.stream = OpenStream::new(&self.peers, self.peer);
            // Only the shards know the address of a member that the roster has dropped.
            self.needs_heartbeats |= self.stream.is_none();
        }
        let Some(stream) = &mut self.stream else {
            return;
        };
        if stream.in_flight.len() == IN_FLIGHT_MAX {
            return;
        }
        let positions = self.peers.acknowledged();
        let mut acknowledged = positions.changed_since(&mut stream.positions_sent);
        acknowledged.retain(|position| {
            let found = shards.binary_search_by_key(&position.shard, |beat| beat.shard);
            found.is_ok()
        });
        let header = Some(Header {
            acknowledged,
            ..self.peers.header(self.peer, 0)
        });
        let request = BeatRequest { header, shards };
        // If the transport has dropped the body, the responses report why.
        if stream.requests.try_send(request).is_ok() {
            stream.in_flight.push_back(now);
        }
    }

    /// Polls for the next response and the send time of its request.
    pub(crate) fn poll_response(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<(Duration, BeatResponse)> {
        let Some(stream) = &mut self.stream else {
            return Poll::Pending;
        };
        let response = ready!(stream.responses.poll_next_unpin(context));
        match (response, stream.in_flight.pop_front()) {
            (Some(Ok(response)), Some(sent_at)) => {
                let took = self.peers.clock.monotonic().saturating_sub(sent_at);
                self.peers
                    .measured(self.peer, took, response.header.as_ref());
                self.peers.unreachable_until.lock().remove(&self.peer);
                self.needs_heartbeats = false;
                return Poll::Ready((sent_at, response));
            }
            (Some(Err(status)), _) => {
                let address = std::mem::take(&mut stream.address);
                self.note_failure(&address, status);
            }
            _ => {}
        }
        // Only `send` opens the next stream, and its caller polls again.
        self.stream = None;
        Poll::Pending
    }

    fn note_failure(&mut self, address: &str, status: Status) {
        let now = self.peers.clock.monotonic();
        self.needs_heartbeats = status.code() == Code::Unimplemented;
        if self.needs_heartbeats {
            self.retry_at = now + UNIMPLEMENTED_RETRY;
        }
        if let CallError::Refused(status) = CallError::from(status) {
            self.peers.unreachable_until.lock().remove(&self.peer);
            self.peers.note_refusal(self.peer, address, &status);
        } else {
            let mut unreachable = self.peers.unreachable_until.lock();
            unreachable.retain(|_, until| *until > now);
            unreachable.insert(self.peer, now + UNREACHABLE_FOR);
        }
    }
}

impl OpenStream {
    /// Returns `None` if the peer's address is unknown. The call starts when it is first polled.
    fn new(peers: &Peers, peer: u64) -> Option<Self> {
        let address = peers.member(peer)?.peer_address;
        let mut client = peers.replica_client(&address, ChannelPurpose::Control);
        let (requests, queued) = mpsc::channel::<BeatRequest>(IN_FLIGHT_MAX);
        let call = async move {
            let response = client.beat(ReceiverStream::new(queued)).await;
            response.map(tonic::Response::into_inner)
        };
        Some(Self {
            address,
            requests,
            responses: futures::stream::once(call).try_flatten().boxed(),
            in_flight: VecDeque::new(),
            positions_sent: 0,
        })
    }
}

impl Peers {
    /// Returns true if the connection for Beats to `peer` has just failed. Shards then do not dial it.
    pub(crate) fn is_unreachable(&self, peer: u64) -> bool {
        let until = self.unreachable_until.lock().get(&peer).copied();
        until.is_some_and(|until| self.clock.monotonic() < until)
    }
}
