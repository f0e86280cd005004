//! Unary RPCs to peers.
//!
//! A request to a member carries the sender's header and trace context, and the response header
//! updates this node's view of the peer. No call outlives its deadline. `NeverSent` guarantees that
//! no byte of the request body has left or will leave this node, because the body is claimed
//! exactly once, by the transport or by the caller:
//!
//! ```text
//!             ┌─ the transport takes the body ──► SENT: only the peer knows the outcome
//! WAITING ────┤
//!             └─ the caller gives up ───────────► WITHDRAWN: the transport finds no body
//! ```
//! A request stays WAITING through a failed dial, a slow dial or a queue for the connection. The
//! state is never inferred from an error message.

use std::{
    error::Error,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::Stream;
use holdfast_proto::peer::{
    FoundShardRequest, FoundShardResponse, HoldCheckpointsRequest, HoldCheckpointsResponse,
    ReadCheckpointRequest, ReadCheckpointResponse, StoreUploadRequest, StoreUploadResponse,
    SurveyShardsRequest, SurveyShardsResponse, TakeCheckpointRequest, TakeCheckpointResponse,
    backup_service_client::BackupServiceClient,
};
use holdfast_proto::peer::{
    IntroduceRequest, IntroduceResponse, QueryShardRequest, QueryShardResponse, RelayRequest,
    RelayResponse, WatchShardsRequest, WatchShardsResponse,
    fanout_service_client::FanoutServiceClient, key_service_client::KeyServiceClient,
    redis_discovery_service_client::RedisDiscoveryServiceClient,
};
use holdfast_proto::{
    limits::PEER_MESSAGE_BYTES_MAX,
    peer::{
        AcceptRequest, AcceptResponse, AppendRequest, AppendResponse, CallOriginRequest,
        CallOriginResponse, ChangeMemberRequest, ChangeMemberResponse, DrainRequest, DrainResponse,
        EndTurnRequest, EndTurnResponse, FetchRequest, FetchResponse, FindCursorRequest,
        FindCursorResponse, FlushFillsRequest, FlushFillsResponse, ForwardSetRequest,
        ForwardSetResponse, Header, HelloRequest, HelloResponse, JoinRequest, JoinResponse,
        PreVoteRequest, PreVoteResponse, ProposeManyRequest, ProposeManyResponse, ProposeRequest,
        ProposeResponse, PurgeRequest, PurgeResponse, ReadIndexRequest, ReadIndexResponse,
        ReadRequest, ReadResponse, ReplyHeader, ReportReadsRequest, ReportReadsResponse,
        ReportRequest, ReportResponse, ReportUpstreamsRequest, ReportUpstreamsResponse,
        ReportUsageRequest, ReportUsageResponse, ShareTokenRequest, ShareTokenResponse,
        SyncScriptsRequest, SyncScriptsResponse, TakeTurnRequest, TakeTurnResponse,
        TransferLeaderRequest, TransferLeaderResponse, TunnelRequest, TunnelResponse, VoteRequest,
        VoteResponse, membership_service_client::MembershipServiceClient,
        redis_service_client::RedisServiceClient, refresh_service_client::RefreshServiceClient,
        replica_service_client::ReplicaServiceClient,
    },
};
use http_body::{Body as HttpBody, Frame, SizeHint};
use tonic::{Request, Response, Status, Streaming, TimeoutExpired, body::Body};
use tower::Service;

use super::{
    Peers,
    channel::{ChannelPurpose, dial},
    dial::PeerLinks,
    pacing::PeerChannel,
};
use crate::runtime::clock::Deadline;

/// Why a call to a peer failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The peer has not received the request and never will.
    #[error("cannot reach the peer: {0}")]
    NeverSent(String),
    #[error("the peer did not respond in time")]
    Timeout,
    /// The caller stopped waiting.
    #[error("the request was abandoned before the response arrived")]
    GivenUp,
    /// The peer responded with an error.
    #[error("the peer refused: {}", .0.message().trim_start_matches(super::REFUSED))]
    Refused(Status),
    #[error("the connection failed before a response arrived: {0}")]
    Lost(String),
}

/// A unary peer request, with its response type and channel.
pub trait PeerRpc: Sized + Send + 'static {
    type Reply: Send;
    const PURPOSE: ChannelPurpose;

    fn send(
        request: Request<Self>,
        connection: Connection,
    ) -> impl Future<Output = Result<Response<Self::Reply>, Status>> + Send;
}

/// An RPC between cluster members. Its headers identify the sender and report the peer's status.
pub trait MemberRpc: PeerRpc {
    fn set_header(&mut self, header: Header);
    fn header_of(reply: &Self::Reply) -> Option<&ReplyHeader>;
}

macro_rules! peer_rpcs {
    ($($message:ident => $reply:ident by $client:ident::$method:ident over $purpose:ident;)*) => {$(
        impl PeerRpc for $message {
            type Reply = $reply;
            const PURPOSE: ChannelPurpose = ChannelPurpose::$purpose;

            async fn send(
                request: Request<Self>,
                connection: Connection,
            ) -> Result<Response<$reply>, Status> {
                $client::new(connection)
                    .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
                    .$method(request)
                    .await
            }
        }
    )*};
}

macro_rules! between_members {
    ($($message:ident)*) => {$(
        impl MemberRpc for $message {
            fn set_header(&mut self, header: Header) {
                self.header = Some(header);
            }

            fn header_of(reply: &Self::Reply) -> Option<&ReplyHeader> {
                reply.header.as_ref()
            }
        }
    )*};
}

peer_rpcs! {
    HelloRequest => HelloResponse by MembershipServiceClient::hello over Control;
    AcceptRequest => AcceptResponse by MembershipServiceClient::accept over Control;
    JoinRequest => JoinResponse by MembershipServiceClient::join over Control;
    ChangeMemberRequest => ChangeMemberResponse by MembershipServiceClient::change_member over Control;
    ReportRequest => ReportResponse by MembershipServiceClient::report over Control;
    DrainRequest => DrainResponse by MembershipServiceClient::drain over Control;
    TakeCheckpointRequest => TakeCheckpointResponse by BackupServiceClient::take_checkpoint over Control;
    ReadCheckpointRequest => ReadCheckpointResponse by BackupServiceClient::read_checkpoint over Bulk;
    HoldCheckpointsRequest => HoldCheckpointsResponse by BackupServiceClient::hold_checkpoints over Control;
    SurveyShardsRequest => SurveyShardsResponse by BackupServiceClient::survey_shards over Control;
    StoreUploadRequest => StoreUploadResponse by BackupServiceClient::store_upload over Bulk;
    FoundShardRequest => FoundShardResponse by BackupServiceClient::found_shard over Control;
    IntroduceRequest => IntroduceResponse by RedisDiscoveryServiceClient::introduce over Control;
    AppendRequest => AppendResponse by ReplicaServiceClient::append over Control;
    VoteRequest => VoteResponse by ReplicaServiceClient::vote over Control;
    PreVoteRequest => PreVoteResponse by ReplicaServiceClient::pre_vote over Control;
    TransferLeaderRequest => TransferLeaderResponse by ReplicaServiceClient::transfer_leader over Control;
    ProposeRequest => ProposeResponse by ReplicaServiceClient::propose over Forward;
    ProposeManyRequest => ProposeManyResponse by ReplicaServiceClient::propose_many over Forward;
    ReadIndexRequest => ReadIndexResponse by ReplicaServiceClient::read_index over Control;
    QueryShardRequest => QueryShardResponse by FanoutServiceClient::query_shard over Fetch;
    ReportReadsRequest => ReportReadsResponse by RefreshServiceClient::report_reads over Fetch;
    FlushFillsRequest => FlushFillsResponse by RefreshServiceClient::flush_fills over Fetch;
    PurgeRequest => PurgeResponse by RefreshServiceClient::purge over Fetch;
    ReadRequest => ReadResponse by RefreshServiceClient::read over Fetch;
    ForwardSetRequest => ForwardSetResponse by RefreshServiceClient::forward_set over Fetch;
    ReportUpstreamsRequest => ReportUpstreamsResponse by RefreshServiceClient::report_upstreams over Fetch;
    ReportUsageRequest => ReportUsageResponse by RefreshServiceClient::report_usage over Fetch;
    ShareTokenRequest => ShareTokenResponse by RefreshServiceClient::share_token over Fetch;
    TakeTurnRequest => TakeTurnResponse by RefreshServiceClient::take_turn over Fetch;
    EndTurnRequest => EndTurnResponse by RefreshServiceClient::end_turn over Fetch;
    FindCursorRequest => FindCursorResponse by RedisServiceClient::find_cursor over Fetch;
    SyncScriptsRequest => SyncScriptsResponse by RedisServiceClient::sync_scripts over Fetch;
}

between_members! {
    ChangeMemberRequest ReportRequest DrainRequest IntroduceRequest
    TakeCheckpointRequest ReadCheckpointRequest HoldCheckpointsRequest
    SurveyShardsRequest StoreUploadRequest FoundShardRequest
    AppendRequest VoteRequest PreVoteRequest TransferLeaderRequest ProposeRequest ProposeManyRequest
    ReadIndexRequest QueryShardRequest
    ReportReadsRequest ReadRequest ForwardSetRequest ReportUpstreamsRequest ReportUsageRequest
    ShareTokenRequest TakeTurnRequest EndTurnRequest FlushFillsRequest PurgeRequest
    FindCursorRequest SyncScriptsRequest
}

impl Peers {
    /// Calls the member that `header` is addressed to.
    pub async fn call<Q: MemberRpc>(
        &self,
        header: Header,
        deadline: &Deadline,
        message: Q,
    ) -> Result<Q::Reply, CallError> {
        self.call_until(header, deadline, message, std::future::pending())
            .await
    }

    /// Like `call`, but stops waiting when `given_up` resolves.
    pub async fn call_until<Q: MemberRpc>(
        &self,
        header: Header,
        deadline: &Deadline,
        message: Q,
        given_up: impl Future<Output = ()> + Send,
    ) -> Result<Q::Reply, CallError> {
        let address = self.address_of(header.to)?;
        self.exchange(&address, header, deadline, message, given_up)
            .await
    }

    /// Opens a bidirectional fetch stream to a member. The first request must carry the header, and
    /// the caller is responsible for recording the response headers.
    pub async fn open_fetch(
        &self,
        to: u64,
        deadline: &Deadline,
        requests: impl Stream<Item = FetchRequest> + Send + 'static,
    ) -> Result<Streaming<FetchResponse>, CallError> {
        let address = self.address_of(to)?;
        let channel = self.channels.to(&address, ChannelPurpose::Fetch);
        let mut client = RefreshServiceClient::new(channel)
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
        match deadline.limit(client.fetch(requests)).await {
            Ok(Ok(answers)) => Ok(answers.into_inner()),
            Ok(Err(status)) => {
                self.note_refusal(to, &address, &status);
                Err(CallError::Refused(status))
            }
            Err(_) => Err(CallError::Timeout),
        }
    }

    /// Opens a stream of a proxy's claims to a member, over the connection with this number. The first
    /// request must carry the header. The caller limits the wait.
    pub async fn open_origin_call(
        &self,
        to: u64,
        connection: usize,
        requests: impl Stream<Item = CallOriginRequest> + Send + 'static,
    ) -> Result<Streaming<CallOriginResponse>, CallError> {
        let address = self.address_of(to)?;
        let channel = self
            .channels
            .to(&address, ChannelPurpose::Proxy(connection));
        let mut client = RefreshServiceClient::new(channel)
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
        Ok(client.call_origin(requests).await?.into_inner())
    }

    /// Opens a connection to an upstream through a member. The first request must carry the header. The caller
    /// limits the wait.
    pub async fn open_tunnel(
        &self,
        to: u64,
        requests: impl Stream<Item = TunnelRequest> + Send + 'static,
    ) -> Result<Streaming<TunnelResponse>, CallError> {
        let address = self.address_of(to)?;
        let channel = self.channels.to(&address, ChannelPurpose::Tunnel);
        let mut client = RefreshServiceClient::new(channel);
        Ok(client.tunnel(requests).await?.into_inner())
    }

    /// Opens a stream of calls for keys to a holder. The caller limits the wait.
    pub async fn open_relay(
        &self,
        to: u64,
        calls: impl Stream<Item = RelayRequest> + Send + 'static,
    ) -> Result<Streaming<RelayResponse>, CallError> {
        let address = self.address_of(to)?;
        let channel = self.channels.to(&address, ChannelPurpose::Fetch);
        let mut client = KeyServiceClient::new(channel)
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
        Ok(client.relay(calls).await?.into_inner())
    }

    /// Opens the stream of a relayed watch to a member, over the connection with this number. The first
    /// request must carry the header.
    pub async fn open_watch(
        &self,
        to: u64,
        connection: usize,
        deadline: &Deadline,
        requests: impl Stream<Item = WatchShardsRequest> + Send + 'static,
    ) -> Result<Streaming<WatchShardsResponse>, CallError> {
        let address = self.address_of(to)?;
        let purpose = ChannelPurpose::Watch(connection);
        let mut client = FanoutServiceClient::new(self.channels.to(&address, purpose))
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX);
        let opened = deadline
            .limit(Box::pin(client.watch_shards(requests)))
            .await;
        let opened = opened.map_err(|_| CallError::Timeout)?;
        let opened = opened.inspect_err(|status| self.note_refusal(to, &address, status));
        Ok(opened?.into_inner())
    }

    pub(super) fn address_of(&self, id: u64) -> Result<String, CallError> {
        let unknown = || CallError::NeverSent(format!("node {id} is not a known member"));
        Ok(self.member(id).ok_or_else(unknown)?.peer_address)
    }

    /// Calls a member at the address that its Raft group has, since the roster drops members first.
    pub(crate) async fn call_at<Q: MemberRpc>(
        &self,
        address: &str,
        header: Header,
        deadline: &Deadline,
        message: Q,
    ) -> Result<Q::Reply, CallError> {
        let never = std::future::pending();
        self.exchange(address, header, deadline, message, never)
            .await
    }

    async fn exchange<Q: MemberRpc>(
        &self,
        address: &str,
        header: Header,
        deadline: &Deadline,
        mut message: Q,
        given_up: impl Future<Output = ()> + Send,
    ) -> Result<Q::Reply, CallError> {
        let (to, shard) = (header.to, header.shard);
        message.set_header(header);
        let mut request = Request::new(message);
        self.events.outgoing(request.metadata_mut());
        let channel = self.channels.to(address, Q::PURPOSE);
        let sent_at = self.clock.monotonic();
        let answer = exchange(channel, deadline, request, given_up).await;
        match &answer {
            Ok(reply) => self.heard_since(shard, to, Q::header_of(reply), sent_at),
            Err(CallError::Refused(status)) => self.note_refusal(to, address, status),
            Err(_) => {}
        }
        answer
    }
}

/// Calls a node that need not be a member, over a new connection.
pub(crate) async fn call_address<Q: PeerRpc>(
    address: &str,
    links: &Arc<PeerLinks>,
    deadline: &Deadline,
    message: Q,
) -> Result<Q::Reply, CallError> {
    let never = std::future::pending();
    exchange(
        PeerChannel::unpaced(dial(address, links)),
        deadline,
        Request::new(message),
        never,
    )
    .await
}

async fn exchange<Q: PeerRpc>(
    channel: PeerChannel,
    deadline: &Deadline,
    mut request: Request<Q>,
    given_up: impl Future<Output = ()> + Send,
) -> Result<Q::Reply, CallError> {
    request.set_timeout(deadline.left());
    let send_state = Arc::new(SendState::default());
    let connection = Connection {
        channel,
        send_state: send_state.clone(),
    };
    // Boxed, because the transport's future is large and would inflate every caller's.
    let sent = Box::pin(Q::send(request, connection));
    let answer = tokio::select! {
        answer = deadline.limit(sent) => answer,
        () = given_up => return Err(classify_failure(CallError::GivenUp, &send_state)),
    };
    match answer {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(classify_failure(status.into(), &send_state)),
        Err(_) => Err(classify_failure(CallError::Timeout, &send_state)),
    }
}

fn classify_failure(error: CallError, send_state: &SendState) -> CallError {
    match error {
        CallError::Refused(_) => error,
        error if send_state.withdraw() => CallError::NeverSent(error.to_string()),
        error => error,
    }
}

/// A status with a source was created locally. One without came from the peer.
impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        let Some(source) = status.source() else {
            return Self::Refused(status);
        };
        let (mut cause, mut timed_out) = (source, false);
        loop {
            timed_out |= cause.is::<TimeoutExpired>();
            match cause.source() {
                Some(deeper) => cause = deeper,
                None if timed_out => return Self::Timeout,
                None => return Self::Lost(cause.to_string()),
            }
        }
    }
}

/// Records whether the transport or the caller has claimed a request's body.
#[derive(Default)]
struct SendState(AtomicU8);

impl SendState {
    const WAITING: u8 = 0;
    const SENT: u8 = 1;
    const WITHDRAWN: u8 = 2;

    /// Claims the body for the transport. Returns false if it was withdrawn.
    fn send(&self) -> bool {
        self.take(Self::SENT)
    }

    /// Claims the body for the caller. Returns false if it was sent.
    fn withdraw(&self) -> bool {
        self.take(Self::WITHDRAWN)
    }

    fn take(&self, taken: u8) -> bool {
        let exchanged =
            self.0
                .compare_exchange(Self::WAITING, taken, Ordering::AcqRel, Ordering::Acquire);
        exchanged.map_or_else(|already| already == taken, |_| true)
    }
}

/// A channel for one request, which tracks whether the request was sent.
#[derive(Clone)]
pub struct Connection {
    channel: PeerChannel,
    send_state: Arc<SendState>,
}

impl Service<http::Request<Body>> for Connection {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = tonic::transport::channel::ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let send_state = self.send_state.clone();
        let request = request.map(|inner| Body::new(GuardedBody { inner, send_state }));
        self.channel.call(request)
    }
}

/// A request body that fails instead of sending if it was withdrawn.
struct GuardedBody {
    inner: Body,
    send_state: Arc<SendState>,
}

impl HttpBody for GuardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.send_state.send() {
            let withdrawn = Status::cancelled("the request was cancelled");
            return Poll::Ready(Some(Err(withdrawn)));
        }
        Pin::new(&mut self.inner).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{
        io::AsyncReadExt,
        net::{TcpListener, TcpSocket, TcpStream},
    };

    use super::*;
    use crate::runtime::clock::Clock;

    const SHORT: Duration = Duration::from_millis(150);
    const LONG: Duration = Duration::from_secs(20);

    async fn ask(address: &str, timeout: Duration) -> CallError {
        let deadline = Clock::system().deadline(timeout);
        let asked =
            call_address(address, &Arc::default(), &deadline, HelloRequest::default()).await;
        asked.expect_err("nobody answers there")
    }

    async fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        (listener, address)
    }

    #[tokio::test]
    async fn call_to_closed_port_is_never_sent() {
        let address = crate::harness::free_port_and(&[]).expect("a port");
        let error = ask(&address.to_string(), LONG).await;
        assert!(matches!(error, CallError::NeverSent(_)), "{error:?}");
    }

    #[tokio::test]
    async fn timeout_during_dial_is_never_sent() {
        // A listener whose queue is full lets a dial hang, as an address does that leads nowhere.
        let socket = TcpSocket::new_v4().expect("a socket");
        socket
            .bind("127.0.0.1:0".parse().expect("an address"))
            .expect("a port");
        let full = socket.listen(1).expect("listens");
        let address = full.local_addr().expect("bound");
        let mut queue = Vec::new();
        while let Ok(Ok(stream)) = tokio::time::timeout(SHORT, TcpStream::connect(address)).await {
            queue.push(stream);
        }
        let error = ask(&address.to_string(), SHORT).await;
        assert!(matches!(error, CallError::NeverSent(_)), "{error:?}");
    }

    #[tokio::test]
    async fn unanswered_call_times_out() {
        let (_listener, address) = listen().await;
        let error = ask(&address, SHORT).await;
        assert!(matches!(error, CallError::Timeout), "{error:?}");
    }

    #[tokio::test]
    async fn cut_connection_is_a_lost_call() {
        let (listener, address) = listen().await;
        let cut = async {
            let (mut stream, _) = listener.accept().await.expect("a caller");
            // The preface, settings, headers and the question.
            let mut heard = vec![0; 4096];
            for _ in 0..100 {
                let read = tokio::time::timeout(SHORT, stream.read(&mut heard)).await;
                if !matches!(read, Ok(Ok(1..))) {
                    break;
                }
            }
        };
        let (error, ()) = tokio::join!(ask(&address, LONG), cut);
        assert!(matches!(error, CallError::Lost(_)), "{error:?}");
    }

    #[test]
    fn send_and_withdraw_are_mutually_exclusive() {
        let sent = SendState::default();
        assert!(sent.send() && !sent.withdraw() && sent.send());
        let withdrawn = SendState::default();
        assert!(withdrawn.withdraw() && !withdrawn.send() && withdrawn.withdraw());
    }
}
