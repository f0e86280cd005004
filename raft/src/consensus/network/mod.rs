//! openraft's outbound network, with one client per peer, shard and channel purpose.
//!
//! Appends are pipelined on one bidirectional stream, and responses arrive in order. The stream
//! fails when the follower needs entries that are about to be purged, so that openraft purges them
//! and sends a snapshot. A heartbeat is a unary call that outlives openraft's wait for it, so that
//! it reaches a distant learner. Votes use the heartbeat channel and never queue behind appends.
#![allow(clippy::result_large_err, reason = "openraft's own error types")]

mod input;
mod piggyback;
mod preflight;
#[cfg(test)]
mod tests;

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt, Stream, StreamExt,
    future::{BoxFuture, Future},
    stream::BoxStream,
};
use holdfast_proto::{
    ShardId,
    peer::{self as wire, Member, append_response, stream_append_response},
};
use openraft::{
    OptionalSend,
    entry::RaftEntry,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
        VoteRequest, VoteResponse,
    },
    type_config::alias::SnapshotOf,
};
use tokio::sync::{Notify, Semaphore};
use tonic::{Code, Status};

use self::piggyback::{ShardActivity, piggyback};
use super::{
    leadership::{LeaderClock, replication_monitor::ReplicationMonitor},
    log::pins::LogPins,
    majority_hash::MajorityHash,
    proposer::waves::ShardWaves,
    snapshot::SnapshotError,
    state_machine::SnapshotData,
    timeouts::RaftTimeouts,
    types::{
        LogId, Types, Vote, entry_to, log_id_from, log_id_to, vote_from, vote_to, vote_to_adopt,
    },
};
use crate::{
    state::State,
    transport::{
        CallError, ChannelPurpose, Peers,
        call::MemberRpc,
        pacing::{PeerChannel, Upload},
        packed,
    },
};

/// A stream with an unanswered request is dead once its upload has not advanced for this long.
const STREAM_STALLED: Duration = Duration::from_secs(2);
/// How often an unanswered transfer is checked for progress.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A snapshot attempt that lasts this long has outlived the keepalive, so its connection carries data.
const SNAPSHOT_PROGRESS_AFTER: Duration = Duration::from_secs(5);
/// The base timeout of a call that the peer can answer at once.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Generous, because a vote is useful for the whole campaign, and slow disks may not have been
/// measured yet.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Long enough to reach the most distant learner. Any response within this time counts.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit on heartbeats in flight to one peer: enough to last until the first times out.
const HEARTBEATS_MAX: usize = 64;
/// A peer that does not answer a heartbeat within this is sent no snapshot.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after a ReadIndex round further linearizable reads are expected.
const READS_EXPECTED_FOR: Duration = Duration::from_millis(100);

type Rpc<T> = Result<T, RPCError<Types>>;

/// Creates the peer clients of one shard.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) peers: Arc<Peers>,
    pub(crate) state: Arc<State>,
    pub(crate) shard: ShardId,
    /// The log below this index is about to be purged. Followers that need it get a snapshot.
    pub(crate) keep_from: Arc<AtomicU64>,
    pub(crate) snapshots: Arc<super::snapshot::Sender>,
    pub(crate) leader_clock: Arc<LeaderClock>,
    pub(crate) pins: LogPins,
    pub(crate) monitor: Arc<ReplicationMonitor>,
    pub(crate) agreed: Arc<MajorityHash>,
    pub(crate) refuses_values: Arc<AtomicBool>,
    pub(crate) waves: Arc<ShardWaves>,
}

impl Network {
    /// Builds a header with log time in place of the wall clock. `leads` is the leader's term, for
    /// messages that carry its proof and majority hash.
    fn header(&self, to: u64, leads: Option<u64>) -> wire::Header {
        let header = self.peers.header(to, self.shard);
        wire::Header {
            now_ms: self.leader_clock.log_time(),
            proof: leads.and_then(|term| self.leader_clock.proof(term, to)),
            agreed: leads.and_then(|_| self.agreed.get()),
            ..header
        }
    }
}

impl ShardActivity for Network {
    fn now(&self) -> Duration {
        self.leader_clock.monotonic()
    }

    fn is_in_waves(&self) -> bool {
        self.waves.is_active(self.now())
    }

    fn has_linearizable_reads(&self) -> bool {
        self.leader_clock.since_read_index() < READS_EXPECTED_FOR
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, member: &Member) -> PeerClient {
        PeerClient {
            network: self.clone(),
            target,
            address: member.peer_address.clone(),
            purpose: ChannelPurpose::Append,
            heartbeats: Arc::new(Semaphore::new(HEARTBEATS_MAX)),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, member: &Member) -> PeerClient {
        PeerClient {
            purpose: ChannelPurpose::Control,
            ..self.new_client(target, member).await
        }
    }

    async fn new_snapshot_client(&mut self, target: u64, member: &Member) -> PeerClient {
        PeerClient {
            purpose: ChannelPurpose::Bulk,
            ..self.new_client(target, member).await
        }
    }
}

pub(crate) struct PeerClient {
    network: Network,
    target: u64,
    address: String,
    purpose: ChannelPurpose,
    /// Limits the heartbeats in flight.
    heartbeats: Arc<Semaphore>,
}

impl PeerClient {
    fn heard(&self, reply: Option<&wire::ReplyHeader>) {
        self.network
            .peers
            .heard(self.network.shard, self.target, reply);
    }

    async fn call<Q: MemberRpc>(&self, request: Q, timeout: Duration) -> Rpc<Q::Reply> {
        self.open()?;
        let header = self.network.header(self.target, None);
        let deadline = self.network.leader_clock.deadline(timeout);
        self.network
            .peers
            .call_at(&self.address(), header, &deadline, request)
            .await
            .map_err(|error| failed(&error))
    }

    fn open(&self) -> Rpc<()> {
        if self.network.peers.is_closed() {
            return Err(RPCError::Unreachable(Unreachable::from_string(
                "this node's disk is stalled; peer traffic is suspended",
            )));
        }
        Ok(())
    }

    /// Like `open`, but also fails for a peer that is down. The node's Beats probe it for all shards.
    fn reachable(&self) -> Rpc<()> {
        if self.network.peers.is_unreachable(self.target) {
            return Err(RPCError::Unreachable(Unreachable::from_string(
                "the peer does not accept connections",
            )));
        }
        self.open()
    }

    fn client(
        &self,
        purpose: ChannelPurpose,
    ) -> wire::replica_service_client::ReplicaServiceClient<PeerChannel> {
        self.network.peers.replica_client(&self.address(), purpose)
    }

    /// Returns the peer's current address, which can change.
    fn address(&self) -> String {
        match self.network.peers.member(self.target) {
            Some(member) => member.peer_address,
            None => self.address.clone(),
        }
    }

    /// Converts the failure of an append or snapshot stream, and records a rejection.
    fn stream_failed(&self, status: Status) -> RPCError<Types> {
        let error = CallError::from(status);
        if let CallError::Refused(status) = &error {
            self.network
                .peers
                .note_refusal(self.target, &self.address(), status);
        }
        failed(&error)
    }

    /// Converts the vote in the response to a request that carried `sent`.
    fn vote_of(&self, theirs: Option<wire::Vote>, sent: Vote) -> Rpc<Vote> {
        let theirs = vote_from(theirs).map_err(network_error)?;
        Ok(vote_to_adopt(theirs, self.target, sent.leader_id))
    }

    /// Returns the timeouts for this peer, whose disk may be slower than the quorum's.
    fn pace(&self) -> RaftTimeouts {
        let view = self.network.peers.view(self.network.shard, self.target);
        let sync_time = view.map_or(Duration::ZERO, |view| view.sync_time);
        self.network.leader_clock.pace().allowing_for(sync_time)
    }

    fn call_timeout(&self) -> Duration {
        self.pace().response_timeout(CALL_TIMEOUT)
    }

    /// Sends one append as a unary call. It runs in its own task, because a heartbeat stops waiting
    /// when the next is due and a distant learner should still receive it.
    async fn append(
        &self,
        rpc: &AppendEntriesRequest<Types>,
        timeout: Duration,
    ) -> Rpc<AppendResult<Types>> {
        self.reachable()?;
        let too_many = |_| network_error("the peer has not responded to earlier heartbeats");
        let permit = self
            .heartbeats
            .clone()
            .try_acquire_owned()
            .map_err(too_many)?;
        let (network, term) = (&self.network, rpc.vote.leader_id.term);
        let mut header = network.header(self.target, Some(term));
        header.acknowledged = network.peers.acknowledged().of_shard(network.shard);
        header.refuses_values = network.refuses_values.load(Ordering::Relaxed);
        if network.peers.may_wait_for_connection(self.target) {
            header.now_ms = 0;
        }
        let message = wire::AppendRequest {
            header: None,
            vote: Some(vote_to(&rpc.vote)),
            prev_log_id: rpc.prev_log_id.as_ref().map(log_id_to),
            entries: rpc.entries.iter().map(entry_to).collect(),
            leader_commit: rpc.leader_commit.as_ref().map(log_id_to),
        };
        let (peers, address, target) = (network.peers.clone(), self.address(), self.target);
        let leader_clock = network.leader_clock.clone();
        let monitor = network.monitor.clone();
        let call = crate::runtime::task::spawn(async move {
            let _permit = permit;
            let sent_at = leader_clock.monotonic();
            let deadline = leader_clock.deadline(timeout);
            let response = peers.call_at(&address, header, &deadline, message).await?;
            let took = leader_clock.monotonic().saturating_sub(sent_at);
            peers.measured(target, took, response.header.as_ref());
            if is_acknowledged(response.result.as_ref()) && !monitor.is_stalled(term) {
                leader_clock.acknowledged(target, term, sent_at);
            }
            Ok::<_, CallError>(response.result)
        });
        let result = call
            .await
            .map_err(network_error)?
            .map_err(|error| failed(&error))?;
        match result {
            Some(append_response::Result::Success(_)) => {
                let last = rpc.entries.last().map(RaftEntry::log_id);
                Ok(Ok(last.or(rpc.prev_log_id)))
            }
            Some(append_response::Result::Partial(matched)) => {
                Ok(Ok(matched.log_id.map(log_id_from)))
            }
            Some(append_response::Result::Conflict(_)) => {
                let previous = rpc.prev_log_id;
                let previous =
                    previous.ok_or_else(|| network_error("an empty log cannot conflict"))?;
                Ok(Err(conflict(previous)))
            }
            Some(append_response::Result::HigherVote(vote)) => {
                let higher = self.vote_of(Some(vote), rpc.vote)?;
                Ok(Err(AppendError::HigherVote(higher)))
            }
            None => Err(network_error("the response has no result")),
        }
    }

    /// Returns by the time the next heartbeat is due, because openraft's heartbeat worker sends one
    /// request per stream and waits for it.
    async fn heartbeat(&self, rpc: &AppendEntriesRequest<Types>) -> Rpc<AppendResult<Types>> {
        let pace = self.pace();
        let response = self.append(rpc, pace.response_timeout(HEARTBEAT_TIMEOUT));
        let response = tokio::time::timeout(pace.heartbeat(), response).await;
        response.map_err(|_| network_error("the response is late"))?
    }

    /// Checks that the peer is reachable and accepts this leader, before paying for a checkpoint.
    /// Returns the peer's vote if that is higher.
    async fn probe(&self, vote: &Vote) -> Rpc<Option<Vote>> {
        let heartbeat = AppendEntriesRequest {
            vote: *vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        match self.append(&heartbeat, PROBE_TIMEOUT).await? {
            Err(AppendError::HigherVote(higher)) => Ok(Some(higher)),
            _ => Ok(None),
        }
    }

    async fn send_snapshot(
        &self,
        vote: &Vote,
        announced: u64,
        install_timeout: Duration,
    ) -> Rpc<SnapshotResponse<Types>> {
        if let Some(higher) = self.probe(vote).await? {
            return Ok(SnapshotResponse { vote: higher });
        }
        let network = &self.network;
        // openraft resumes from the index that it announced, even if the files are newer.
        let pinned = network.pins.pin(self.target, announced);
        let client = self.client(ChannelPurpose::Bulk);
        let header = wire::SnapshotHeader {
            header: Some(network.header(self.target, None)),
            vote: Some(vote_to(vote)),
            ..Default::default()
        };
        let sent = network
            .snapshots
            .send(&network.state, client, header, install_timeout);
        let sent = sent.await.inspect_err(|error| {
            tracing::warn!(%error, shard = network.shard, node = self.target, "cannot send a snapshot");
        });
        let response = sent.map_err(|error| match error {
            SnapshotError::Peer(status) => self.stream_failed(*status),
            other => network_error(other),
        })?;
        self.heard(response.header.as_ref());
        let vote = self.vote_of(response.vote, *vote)?;
        pinned.arrived();
        Ok(SnapshotResponse { vote })
    }
}

/// Makes openraft back off before retrying. Each attempt may cost a checkpoint, and openraft would
/// otherwise retry ten times without a pause.
fn with_backoff(error: RPCError<Types>) -> StreamingError<Types> {
    StreamingError::Unreachable(Unreachable::from_string(error))
}

impl RaftNetworkV2<Types> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        self.append(&rpc, self.call_timeout()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        async move {
            let Some(mut first) = input.next().await else {
                return Ok(futures::stream::empty().boxed());
            };
            self.reachable()?;
            if self.purpose == ChannelPurpose::Control {
                let answer = self.heartbeat(&first).await?;
                return Ok(futures::stream::iter([Ok(answer)]).boxed());
            }
            if let Some(answer) = self.preflight(&mut first).await? {
                self.move_pin(&answer);
                return Ok(futures::stream::iter([Ok(answer)]).boxed());
            }
            let vote = first.vote;
            let (input, guard) = input::guarded(input);
            let input = futures::stream::iter([first]).chain(input);
            let progress = Arc::new(StreamProgress::default());
            let upload = Arc::new(Upload::default());
            let requests = upload.request(self.outgoing(input, progress.clone()));
            let mut client = self.client(self.purpose);
            let responses = self
                .unless_stalled(client.stream_append(requests), &progress, &upload)
                .await?
                .map_err(|status| self.stream_failed(status))?
                .into_inner();
            let this: &'s PeerClient = self;
            let answers = futures::stream::unfold(
                (responses, guard, false),
                move |(mut responses, guard, ended)| {
                    let (progress, upload) = (progress.clone(), upload.clone());
                    async move {
                        if ended {
                            return None;
                        }
                        let answer = this
                            .next_answer(vote, &mut responses, &progress, &upload)
                            .await?;
                        let ended = !matches!(answer, Ok(Ok(_)));
                        Some((answer, (responses, guard, ended)))
                    }
                },
            );
            Ok(answers.boxed())
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<Types>> {
        let request = wire::VoteRequest {
            header: None,
            vote: Some(vote_to(&rpc.vote)),
            last_log_id: rpc.last_log_id.as_ref().map(log_id_to),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
        };
        let response = self.call(request, VOTE_TIMEOUT).await?;
        Ok(VoteResponse::new(
            self.vote_of(response.vote, rpc.vote)?,
            response.last_log_id.map(log_id_from),
            response.granted,
        ))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let announced = snapshot
            .meta
            .last_log_id
            .as_ref()
            .map_or(0, |last| last.index());
        drop(snapshot);
        let mut cancel = pin!(cancel);
        let mut sending = pin!(self.send_snapshot(&vote, announced, option.hard_ttl()));
        // A snapshot has its own timeouts. Until one expires, checkpoint and installation are progress too.
        loop {
            tokio::select! {
                closed = &mut cancel => return Err(StreamingError::Closed(closed)),
                sent = &mut sending => return sent.map_err(with_backoff),
                () = tokio::time::sleep(SNAPSHOT_PROGRESS_AFTER) => self.note_transferring(),
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> Rpc<openraft::raft::TransferLeaderResponse<Types>> {
        let term = req.from_leader().leader_id.term;
        self.network.leader_clock.begin_transfer(term);
        let request = wire::TransferLeaderRequest {
            header: None,
            from_leader: Some(vote_to(req.from_leader())),
            to_node: *req.to_node_id(),
            last_log_id: req.last_log_id().map(log_id_to),
        };
        let response = self.call(request, self.call_timeout()).await?;
        if !response.accepted {
            return Err(network_error("the peer cannot take over leadership now"));
        }
        Ok(Ok(()))
    }

    fn backoff(&self) -> Option<Backoff> {
        const FIRST: Duration = Duration::from_millis(20);
        const LAST: Duration = Duration::from_millis(500);
        const LAST_SNAPSHOT: Duration = Duration::from_secs(2);
        let longest = if self.purpose == ChannelPurpose::Bulk {
            LAST_SNAPSHOT
        } else {
            LAST
        };
        let steps = std::iter::successors(Some(FIRST), move |last| Some((*last * 2).min(longest)));
        Some(Backoff::new(steps))
    }
}

/// State shared by the request and response halves of an append stream.
#[derive(Default)]
struct StreamProgress {
    sent: AtomicU64,
    answered: AtomicU64,
    /// Notified after each increment of `sent`.
    on_send: Notify,
    behind: AtomicBool,
}

impl PeerClient {
    /// Encodes the requests. Ends when one needs entries that are about to be purged, or when peer
    /// traffic is suspended.
    fn outgoing<S>(
        &self,
        input: S,
        progress: Arc<StreamProgress>,
    ) -> impl Stream<Item = wire::StreamAppendRequest> + Send + 'static + use<S>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let (network, target) = (self.network.clone(), self.target);
        let is_far = network.peers.is_in_another_region(target);
        piggyback(input, |rpc| rpc.entries.is_empty(), network.clone())
            .map(move |rpc| {
                let next = rpc.prev_log_id.as_ref().map_or(0, |prev| prev.index() + 1);
                if network.peers.is_closed() {
                    return None;
                }
                if !rpc.entries.is_empty() && next < network.keep_from.load(Ordering::Relaxed) {
                    progress.behind.store(true, Ordering::Relaxed);
                    return None;
                }
                progress.sent.fetch_add(1, Ordering::Relaxed);
                progress.on_send.notify_waiters();
                let mut entries: Vec<_> = rpc.entries.iter().map(entry_to).collect();
                let packed = is_far.then(|| packed::pack(&entries)).flatten();
                if packed.is_some() {
                    entries.clear();
                }
                Some(wire::StreamAppendRequest {
                    header: Some(network.header(target, Some(rpc.vote.leader_id.term))),
                    vote: Some(vote_to(&rpc.vote)),
                    prev_log_id: rpc.prev_log_id.as_ref().map(log_id_to),
                    entries,
                    leader_commit: rpc.leader_commit.as_ref().map(log_id_to),
                    packed_entries: packed.unwrap_or_default(),
                })
            })
            .take_while(|message| futures::future::ready(message.is_some()))
            .filter_map(futures::future::ready)
    }

    /// Waits for `response` as long as the stream is idle or its upload advances.
    async fn unless_stalled<T>(
        &self,
        response: impl Future<Output = T>,
        progress: &StreamProgress,
        upload: &Upload,
    ) -> Rpc<T> {
        let mut response = pin!(response);
        let (mut was_waiting, mut silent_for) = (false, Duration::ZERO);
        loop {
            if let Ok(response) = tokio::time::timeout(CHECK_EVERY, &mut response).await {
                return Ok(response);
            }
            // Created before the check, so that it misses no request.
            let next_send = progress.on_send.notified();
            let answered = progress.answered.load(Ordering::Relaxed);
            if progress.sent.load(Ordering::Relaxed) <= answered {
                // An idle stream needs no timer.
                tokio::select! {
                    ended = &mut response => return Ok(ended),
                    () = next_send => continue,
                }
            }
            let has_advanced = upload.has_advanced();
            if !was_waiting {
                // The first check proves nothing: even a dead link takes one window of data.
                was_waiting = true;
            } else if has_advanced {
                silent_for = Duration::ZERO;
                self.note_transferring();
            } else {
                silent_for += CHECK_EVERY;
            }
            if silent_for >= self.pace().response_timeout(STREAM_STALLED) {
                return Err(network_error("the peer does not respond to appends"));
            }
        }
    }

    fn note_transferring(&self) {
        let now = self.network.leader_clock.monotonic();
        self.network.monitor.transferring(self.target, now);
        self.network.pins.renew(self.target);
    }

    fn move_pin(&self, answer: &AppendResult<Types>) {
        if let Ok(Some(matched)) = answer {
            self.network.pins.moved(self.target, matched.index());
        }
    }

    async fn next_answer(
        &self,
        sent: Vote,
        responses: &mut tonic::Streaming<wire::StreamAppendResponse>,
        progress: &StreamProgress,
        upload: &Upload,
    ) -> Option<Rpc<AppendResult<Types>>> {
        let response = match self
            .unless_stalled(responses.message(), progress, upload)
            .await
        {
            Ok(response) => response,
            Err(stalled) => return Some(Err(stalled)),
        };
        match response {
            Ok(Some(response)) => {
                progress.answered.fetch_add(1, Ordering::Relaxed);
                self.heard(response.header.as_ref());
                let answer = self.append_answer(response.result, sent);
                Some(answer.inspect(|answer| self.move_pin(answer)))
            }
            Ok(None) if progress.behind.load(Ordering::Relaxed) => Some(Err(network_error(
                "the follower needs log entries that are about to be purged",
            ))),
            Ok(None) => self.open().err().map(Err),
            Err(status) => Some(Err(self.stream_failed(status))),
        }
    }

    fn append_answer(
        &self,
        result: Option<stream_append_response::Result>,
        sent: Vote,
    ) -> Rpc<AppendResult<Types>> {
        match result {
            Some(stream_append_response::Result::Matched(matched)) => {
                Ok(Ok(matched.log_id.map(log_id_from)))
            }
            Some(stream_append_response::Result::Conflict(log_id)) => {
                Ok(Err(conflict(log_id_from(log_id))))
            }
            Some(stream_append_response::Result::HigherVote(vote)) => {
                let higher = self.vote_of(Some(vote), sent)?;
                Ok(Err(AppendError::HigherVote(higher)))
            }
            None => Err(network_error("the response has no result")),
        }
    }
}

/// Converts a call error. openraft backs off from a peer that is unreachable or rejects this node,
/// and retries other failures soon.
fn failed(error: &CallError) -> RPCError<Types> {
    let is_lasting = match error {
        CallError::NeverSent(_) | CallError::Lost(_) => true,
        CallError::Refused(status) => {
            matches!(status.code(), Code::FailedPrecondition | Code::Unavailable)
        }
        CallError::Timeout | CallError::GivenUp => false,
    };
    if is_lasting {
        RPCError::Unreachable(Unreachable::from_string(error))
    } else {
        network_error(error)
    }
}

/// Returns true if the response accepts the sender as the leader of its term.
fn is_acknowledged(result: Option<&append_response::Result>) -> bool {
    match result {
        Some(
            append_response::Result::Success(_)
            | append_response::Result::Partial(_)
            | append_response::Result::Conflict(_),
        ) => true,
        Some(append_response::Result::HigherVote(_)) | None => false,
    }
}

/// Returns the rejection of a request that follows `log_id`. Peers send no hint of where their logs diverge.
fn conflict(log_id: LogId) -> AppendError<Types> {
    AppendError::Conflict { log_id, hint: None }
}

fn network_error(error: impl ToString) -> RPCError<Types> {
    RPCError::Network(NetworkError::from_string(error))
}
