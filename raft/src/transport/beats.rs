//! The stream of Beats to one peer, which also shows whether the link to it works.
//!
//! Responses arrive in the order of the requests, so each is matched with its request's send time.
//! A stream that fails or stalls is replaced at the next Beat. Nothing is resent.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use holdfast_proto::peer::{BeatRequest, BeatResponse, Header, Reachability, ShardBeat};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{
    CallError, ChannelPurpose, Peers,
    reachability::{CutOffBounds, LinkStatus},
};

/// The limit on unanswered Beats: enough for the most distant learner.
const IN_FLIGHT_MAX: usize = 64;
/// How long a failed connection marks a peer as unreachable. It outlasts the next dial.
const UNREACHABLE_FOR: Duration = Duration::from_millis(2500);
/// How often a peer that follows this node in no shard gets an empty Beat.
const PROBE_EVERY: Duration = Duration::from_millis(250);
/// A link is down once a response is overdue by this much, plus two round trips.
const SILENT_AFTER: Duration = Duration::from_millis(500);

/// Sends Beats to one peer. Instants are monotonic.
pub(crate) struct BeatLink {
    peers: Arc<Peers>,
    peer: u64,
    stream: Option<OpenStream>,
    needs_heartbeats: bool,
    /// No empty Beat is sent before this.
    probe_at: Duration,
    /// Whether the latest Beat was empty.
    is_probing: bool,
    answered_at: Duration,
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
            probe_at: Duration::ZERO,
            is_probing: false,
            answered_at: Duration::ZERO,
        }
    }

    /// Returns true if each shard must send the peer its own heartbeats: its address is unknown, or
    /// the first Beat has no result yet.
    pub(crate) fn needs_heartbeats(&self) -> bool {
        self.needs_heartbeats
    }

    /// Sends `shards`, which are in shard order. Without any, only probes the link when that is due.
    /// Replaces a stream that is silent for `timeout`.
    pub(crate) fn send(&mut self, mut shards: Vec<ShardBeat>, now: Duration, timeout: Duration) {
        self.check_silence(now, timeout);
        self.is_probing = shards.is_empty();
        if self.is_probing {
            if now < self.probe_at || self.oldest_in_flight().is_some() {
                return;
            }
            self.probe_at = now + PROBE_EVERY;
        }
        if self.stream.is_none() {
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
        if self.peers.may_wait_for_connection(self.peer) {
            for beat in &mut shards {
                beat.log_time_ms = 0;
            }
        }
        let request = BeatRequest { header, shards };
        // If the transport has dropped the body, the responses report why.
        if stream.requests.try_send(request).is_ok() {
            stream.in_flight.push_back(now);
        }
    }

    fn oldest_in_flight(&self) -> Option<Duration> {
        self.stream.as_ref()?.in_flight.front().copied()
    }

    fn check_silence(&mut self, now: Duration, timeout: Duration) {
        let Some(sent_at) = self.oldest_in_flight() else {
            return;
        };
        let patience = SILENT_AFTER + self.peers.round_trip(self.peer) * 2;
        if now > sent_at.max(self.answered_at) + patience {
            self.peers.links.lock().set(self.peer, LinkStatus::Down);
        }
        if now > sent_at + timeout {
            self.stream = None;
            self.needs_heartbeats = false;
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
            (Some(Ok(mut response)), Some(sent_at)) => {
                let now = self.peers.clock.monotonic();
                let took = now.saturating_sub(sent_at);
                let report = response.reachability.take().unwrap_or_default();
                self.answered_at = now;
                self.peers.links.lock().answered(self.peer, report, now);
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
        self.needs_heartbeats = false;
        if let CallError::Refused(status) = CallError::from(status) {
            self.peers.unreachable_until.lock().remove(&self.peer);
            self.peers.links.lock().set(self.peer, LinkStatus::Refused);
            // Probes go both ways. If they restarted the handshake, two distant nodes could keep
            // undoing each other's.
            if !self.is_probing {
                self.peers.note_refusal(self.peer, address, &status);
            }
        } else {
            if self.peers.links.lock().set(self.peer, LinkStatus::Down) {
                // Forwarded writes wait for this link, and perhaps only the connection was reset.
                self.probe_at = now;
            }
            let mut unreachable = self.peers.unreachable_until.lock();
            unreachable.retain(|_, until| *until > now);
            unreachable.insert(self.peer, now + UNREACHABLE_FOR);
        }
    }
}

impl Drop for BeatLink {
    fn drop(&mut self) {
        self.peers.links.lock().forget(self.peer);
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

    /// Returns true if Beats to `peer` fail or get no response.
    pub(crate) fn link_is_down(&self, peer: u64) -> bool {
        self.links.lock().is_down(peer)
    }

    /// Returns true if a message to `peer` may be queued for seconds, until it has restarted. Such a message
    /// must carry no log time, because a restarted node believes the first that it gets.
    pub(crate) fn may_wait_for_connection(&self, peer: u64) -> bool {
        self.link_is_down(peer)
    }

    /// Returns true if Beats fail from this node to `peer`, or from `peer` to this node.
    pub(crate) fn link_is_broken(&self, peer: u64) -> bool {
        self.links.lock().is_broken(self.identity.node_id, peer)
    }

    /// Returns the members that this node's Beats reach, and those that they do not.
    pub(crate) fn reachability(&self) -> Reachability {
        let (me, now) = (self.identity.node_id, self.clock.monotonic());
        self.links.lock().report_to_peers(me, now)
    }

    /// Returns how many members each voter could not serve as their leader.
    pub(crate) fn cut_off(&self, voters: &[u64]) -> BTreeMap<u64, CutOffBounds> {
        let (me, now) = (self.identity.node_id, self.clock.monotonic());
        self.links.lock().cut_off(me, voters, now)
    }
}
