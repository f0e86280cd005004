//! The gRPC service for Raft RPCs and forwarded writes, served on the peer listener.

use std::{
    borrow::Cow,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::{FutureExt as _, Stream, StreamExt, stream::BoxStream};
use holdfast_proto::{
    ShardId,
    peer::{
        self as wire, Header, ReplyHeader, append_response, install_snapshot_request::Part,
        propose_response, replica_service_server::ReplicaService, stream_append_response,
    },
    timeout,
};
use openraft::{
    raft::{AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteResponse},
    storage::Snapshot,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{heartbeats, local::LocalNode};
use crate::{
    consensus::{
        read_index::leader_proof::VoterAck,
        state_machine::{SnapshotData, snapshot_meta},
        types::{Types, entry_from, log_id_from, log_id_to, vote_from, vote_to},
    },
    error::WriteError,
    replica::Replica,
    transport::{packed, proposals},
};

/// The timeout of a forwarded command whose sender set none.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The responses buffered per append stream. openraft keeps as many requests in flight.
const APPENDS_IN_PIPELINE: usize = 64;

#[derive(Clone)]
pub struct ReplicaServer {
    local: Arc<LocalNode>,
}

impl ReplicaServer {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        Self { local }
    }

    fn replica(&self, header: Option<&Header>) -> Result<Arc<Replica>, Status> {
        let peers = self.local.peers().ok_or_else(not_formed)?;
        self.of_shard(peers.check(header)?.shard)
    }

    /// Like `replica`, with the stricter checks for RPCs that reach openraft.
    fn raft_replica(&self, header: Option<&Header>) -> Result<Arc<Replica>, Status> {
        let peers = self.local.peers().ok_or_else(not_formed)?;
        let shard = peers.check_raft(header)?.shard;
        #[cfg(holdfast_sim)]
        if shard == 0 && crate::runtime::sim::host().refuses_first_shard() {
            return Err(Status::unavailable("the simulation holds back shard 0"));
        }
        self.of_shard(shard)
    }

    fn of_shard(&self, shard: ShardId) -> Result<Arc<Replica>, Status> {
        self.local
            .replica(shard)
            .map(Cow::into_owned)
            .ok_or_else(|| {
                Status::failed_precondition(format!("this node has no replica of shard {shard}"))
            })
    }

    /// Like `replica`, for forwarded writes. The sender may have an outdated route, and must learn that
    /// nothing was applied.
    fn proposer(&self, header: Option<&Header>) -> Result<Option<Arc<Replica>>, Status> {
        let peers = self.local.peers().ok_or_else(not_formed)?;
        // A node without the shard may not know yet that a stopping leader has handed it over.
        if peers.is_closed() && self.local.opened().is_some_and(|it| it.routes.is_placed()) {
            return Ok(None);
        }
        let replica = self.local.replica(peers.check(header)?.shard);
        Ok(replica.map(Cow::into_owned))
    }

    /// Refuses to vote right after a restart, until any lease granted before it has expired.
    fn may_vote(replica: &Replica) -> Result<(), Status> {
        if replica.campaign().is_quiet() {
            return Err(Status::unavailable(
                "this node has just started and does not vote yet",
            ));
        }
        Ok(())
    }
}

fn not_formed() -> Status {
    Status::unavailable("this node does not belong to a cluster yet")
}

fn fatal(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this replica has stopped: {error}"))
}

fn missing(missing: crate::consensus::types::MissingField) -> Status {
    Status::invalid_argument(missing.to_string())
}

type StreamAppendStream = BoxStream<'static, Result<wire::StreamAppendResponse, Status>>;
type BeatStream = BoxStream<'static, Result<wire::BeatResponse, Status>>;
type StreamProposeStream = BoxStream<'static, Result<wire::StreamProposeResponse, Status>>;

holdfast_proto::serve! {
    impl ReplicaService for ReplicaServer {
        type StreamAppendStream = StreamAppendStream;
        type BeatStream = BeatStream;
        type StreamProposeStream = StreamProposeStream;

        fn stream_append(Streaming<wire::StreamAppendRequest>) -> StreamAppendStream;
        fn append(wire::AppendRequest) -> wire::AppendResponse;
        fn beat(Streaming<wire::BeatRequest>) -> BeatStream;
        fn vote(wire::VoteRequest) -> wire::VoteResponse;
        fn pre_vote(wire::PreVoteRequest) -> wire::PreVoteResponse;
        fn transfer_leader(wire::TransferLeaderRequest) -> wire::TransferLeaderResponse;
        fn install_snapshot(Streaming<wire::InstallSnapshotRequest>) -> wire::InstallSnapshotResponse;
        fn propose(wire::ProposeRequest) -> wire::ProposeResponse;
        fn propose_many(wire::ProposeManyRequest) -> wire::ProposeManyResponse;
        fn stream_propose(Streaming<wire::StreamProposeRequest>) -> StreamProposeStream;
        fn read_index(wire::ReadIndexRequest) -> wire::ReadIndexResponse;
    }
}

impl ReplicaServer {
    async fn stream_append(
        &self,
        request: Request<Streaming<wire::StreamAppendRequest>>,
    ) -> Result<Response<StreamAppendStream>, Status> {
        let mut messages = request.into_inner();
        let Some(first) = messages.message().await? else {
            return Ok(Response::new(futures::stream::empty().boxed()));
        };
        let replica = self.raft_replica(first.header.as_ref())?;

        let (server, target) = (self.clone(), replica.clone());
        let requests = futures::stream::once(futures::future::ready(Ok(first))).chain(messages);
        let requests = requests.map(move |message| {
            let message = message?;
            let (vote, header) = (message.vote.as_ref(), message.header.as_ref());
            server.raft_replica(header)?;
            target.beats().record_append(vote, header);
            target.divergence().check_majority_hash(vote, header);
            let entries = if message.packed_entries.is_empty() {
                message.entries
            } else {
                packed::unpack(&message.packed_entries)?
            };
            let rpc = append_request(
                message.vote,
                message.prev_log_id,
                entries,
                message.leader_commit,
            )?;
            target.snapshots().check_append(&rpc).map(|()| rpc)
        });
        Ok(Response::new(answers(replica, requests).boxed()))
    }

    async fn append(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendResponse>, Status> {
        #[cfg(holdfast_sim)]
        crate::runtime::sim::host().count_call("Append");
        let message = request.into_inner();
        let replica = self.raft_replica(message.header.as_ref())?;
        let arrived_at = replica.monotonic();
        let (beats, header) = (replica.beats(), message.header.as_ref());
        beats.record_heartbeat(header);
        // Record it on arrival, as the stream does: the response waits for the disk.
        beats.record_append(message.vote.as_ref(), header);
        let rpc = append_request(
            message.vote,
            message.prev_log_id,
            message.entries,
            message.leader_commit,
        )?;
        replica.snapshots().check_append(&rpc)?;
        let last_index = replica.log_last_index();
        let response = replica.raft().append_entries(rpc).await.map_err(fatal)?;
        // openraft does not wait for earlier entries, but a follower whose disk hangs must not renew the
        // leader's lease. A new leader has matched nothing yet, and waiting would delay its first writes.
        if matches!(response, Ok(Some(_))) {
            let mut flushes = replica.raft().watch_log_progress();
            let synced = flushes.wait_until(|_| replica.log().is_synced(last_index));
            synced.await.map_err(fatal)?;
        }
        let result = match response {
            Ok(_) => append_response::Result::Success(wire::Appended {}),
            Err(AppendError::Conflict { .. }) => {
                append_response::Result::Conflict(wire::Conflicted {})
            }
            Err(AppendError::HigherVote(vote)) => {
                append_response::Result::HigherVote(vote_to(&vote))
            }
        };
        let held = replica.monotonic().saturating_sub(arrived_at);
        Ok(Response::new(wire::AppendResponse {
            header: Some(ReplyHeader {
                held_us: u32::try_from(held.as_micros()).ok(),
                ..replica.reply()
            }),
            result: Some(result),
        }))
    }

    async fn beat(
        &self,
        request: Request<Streaming<wire::BeatRequest>>,
    ) -> Result<Response<BeatStream>, Status> {
        #[cfg(holdfast_sim)]
        crate::runtime::sim::host().count_call("Beat");
        let local = self.local.clone();
        let requests = request.into_inner();
        let responses = requests.map(move |message| heartbeats::answer(&local, &message?));
        Ok(Response::new(responses.boxed()))
    }

    async fn vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteResponse>, Status> {
        let message = request.into_inner();
        let replica = self.raft_replica(message.header.as_ref())?;
        Self::may_vote(&replica)?;
        let campaign = replica.campaign();
        let candidate = vote_from(message.vote).map_err(missing)?;
        let last = message.last_log_id.map(log_id_from);
        let refused = !campaign.may_vote(message.leadership_transfer);
        let response = if refused {
            VoteResponse::new(campaign.vote(), campaign.last_log_id(), false)
        } else {
            campaign.on_vote_request(&candidate, last);
            let asked = campaign.ask_for_vote(candidate, last);
            asked.await.map_err(fatal)?
        };
        Ok(Response::new(wire::VoteResponse {
            header: Some(replica.reply()),
            vote: Some(vote_to(&response.vote)),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.as_ref().map(log_id_to),
        }))
    }

    async fn pre_vote(
        &self,
        request: Request<wire::PreVoteRequest>,
    ) -> Result<Response<wire::PreVoteResponse>, Status> {
        let message = request.into_inner();
        let replica = self.raft_replica(message.header.as_ref())?;
        Self::may_vote(&replica)?;
        let candidate = vote_from(message.vote).map_err(missing)?;
        let last = message.last_log_id.map(log_id_from);
        // A committed vote comes from a leader that looks for a successor. It omits its log to insist.
        if candidate.committed
            && let Some(why) = self
                .local
                .why_declining_leadership(&replica, last.is_none())
        {
            return Err(Status::unavailable(why));
        }
        let granted = replica.campaign().would_vote(&candidate, last);
        Ok(Response::new(wire::PreVoteResponse {
            // A pre-vote does not wait for anything.
            header: Some(ReplyHeader {
                held_us: Some(0),
                ..replica.reply()
            }),
            vote: Some(vote_to(&replica.campaign().vote())),
            granted,
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> Result<Response<wire::TransferLeaderResponse>, Status> {
        let message = request.into_inner();
        let replica = self.raft_replica(message.header.as_ref())?;
        let vote = vote_from(message.from_leader).map_err(missing)?;
        let is_target = message.to_node == replica.node_id();
        if !is_target {
            replica.campaign().yield_to_transfer(vote.leader_id.term);
        }
        if !replica.state().is_usable() {
            return Err(Status::unavailable(
                "this replica's state is diverged or discarded, so it cannot lead",
            ));
        }
        Self::may_vote(&replica)?;
        let last = message.last_log_id.map(log_id_from);
        if is_target && last == replica.campaign().last_log_id() {
            // After a restart, openraft counts its log as flushed only from the next append on, and
            // waits for that before it campaigns. An idle leader sends only Beats, so the transfer
            // request stands in for a heartbeat.
            let heartbeat = AppendEntriesRequest::<Types> {
                vote,
                prev_log_id: last,
                entries: Vec::new(),
                leader_commit: None,
            };
            // If this is rejected, so is the transfer.
            let appended = replica.raft().append_entries(heartbeat).await;
            let _ = appended.map_err(fatal)?;
        }
        let rpc = TransferLeaderRequest::<Types>::new(vote, message.to_node, last);
        let accepted = replica
            .raft()
            .handle_transfer_leader(rpc)
            .await
            .map_err(fatal)?
            .is_ok();
        Ok(Response::new(wire::TransferLeaderResponse {
            header: Some(replica.reply()),
            accepted,
        }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::InstallSnapshotRequest>>,
    ) -> Result<Response<wire::InstallSnapshotResponse>, Status> {
        #[cfg(holdfast_sim)]
        crate::runtime::sim::host().count_call("InstallSnapshot");
        let mut parts = request.into_inner();
        let Some(Part::Header(header)) = parts.message().await?.and_then(|message| message.part)
        else {
            return Err(Status::invalid_argument(
                "a snapshot must start with its header",
            ));
        };
        let replica = self.raft_replica(header.header.as_ref())?;
        let attempt = self.local.catch_up().begin_snapshot(replica.shard());
        let (snapshots, sender_vote) = (replica.snapshots(), header.vote);
        let vote = vote_from(header.vote).map_err(missing)?;
        if header.repair
            && (replica.state().is_usable()
                || !replica
                    .group()
                    .is_from_leader(sender_vote.as_ref(), header.header.as_ref()))
        {
            return Err(Status::failed_precondition(
                "this replica does not need a snapshot from this node",
            ));
        }
        if !header.repair
            && let Some(vote) = snapshots.decline(vote, &header).await?
        {
            return Ok(Response::new(wire::InstallSnapshotResponse {
                header: Some(replica.reply()),
                vote: Some(vote_to(&vote)),
            }));
        }
        // The old state keeps serving reads until it is replaced, if there is room for both.
        let move_rate = self.local.move_rate().load(Ordering::Relaxed);
        snapshots
            .intake()
            .set_limit(replica.is_arriving().then_some(move_rate));
        let received = tokio::select! {
            biased;
            () = replica.closed() => return Err(fatal("it is being deleted")),
            received = snapshots.receive(&header, &mut parts) => received,
        };
        attempt.record(received.as_ref().err());
        let (dir, applied, bytes) =
            received.map_err(|error| Status::data_loss(error.to_string()))?;
        if header.repair {
            let _installing = snapshots.begin_install();
            snapshots.repair(dir).await.map_err(fatal)?;
            return Ok(Response::new(wire::InstallSnapshotResponse {
                header: Some(replica.reply()),
                vote: sender_vote,
            }));
        }
        let meta = snapshot_meta(&applied)
            .map_err(fatal)?
            .ok_or_else(|| Status::invalid_argument("the snapshot is empty"))?;
        // The files may be newer than the header, and the sender may have been deposed since.
        // openraft accepts no entry with a later term than its sender's.
        let newest_term = meta
            .last_log_id
            .as_ref()
            .map_or(0, |last| last.committed_leader_id().term);
        if newest_term > vote.leader_id.term {
            return Err(Status::failed_precondition(
                "the snapshot's term is later than its sender's",
            ));
        }
        let _installing = snapshots.begin_install();
        tracing::info!(shard = replica.shard(), bytes, "installing a snapshot");
        let snapshot = if replica.state().is_usable() {
            SnapshotData::Received { dir, bytes }
        } else {
            snapshots.repair(dir).await.map_err(fatal)?;
            SnapshotData::Installed { bytes }
        };
        let snapshot = Snapshot { meta, snapshot };
        let response = replica
            .raft()
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(fatal)?;
        Ok(Response::new(wire::InstallSnapshotResponse {
            header: Some(replica.reply()),
            vote: Some(vote_to(&response.vote)),
        }))
    }

    async fn propose(
        &self,
        request: Request<wire::ProposeRequest>,
    ) -> Result<Response<wire::ProposeResponse>, Status> {
        let given = timeout::remaining(request.metadata()).unwrap_or(PROPOSE_TIMEOUT);
        let message = request.into_inner();
        let replica = self.proposer(message.header.as_ref())?;
        let command = message
            .command
            .ok_or_else(|| Status::invalid_argument("the command is missing"))?;
        let (header, mut results) = propose(replica, vec![command], given).await;
        Ok(Response::new(wire::ProposeResponse {
            header,
            result: results.pop().and_then(|response| response.result),
        }))
    }

    async fn propose_many(
        &self,
        request: Request<wire::ProposeManyRequest>,
    ) -> Result<Response<wire::ProposeManyResponse>, Status> {
        let given = timeout::remaining(request.metadata()).unwrap_or(PROPOSE_TIMEOUT);
        let message = request.into_inner();
        let replica = self.proposer(message.header.as_ref())?;
        let (header, results) = propose(replica, message.commands, given).await;
        Ok(Response::new(wire::ProposeManyResponse { header, results }))
    }

    async fn stream_propose(
        &self,
        request: Request<Streaming<wire::StreamProposeRequest>>,
    ) -> Result<Response<StreamProposeStream>, Status> {
        let server = self.clone();
        // Check every message, because the sender may have been removed since the previous one.
        let (proposals, refusal) = until_refused(request.into_inner().map(move |message| {
            let message = message?;
            let replica = server.proposer(message.header.as_ref())?;
            let (id, given) = (message.id, Duration::from_micros(message.timeout_us));
            let proposed = propose(replica, message.commands, given);
            Ok(
                proposed.map(move |(header, results)| wire::StreamProposeResponse {
                    header,
                    id,
                    results,
                }),
            )
        }));
        let answers = proposals.buffer_unordered(proposals::IN_FLIGHT_MAX);
        Ok(Response::new(
            answers.map(Ok).chain(refusal.map(Err)).boxed(),
        ))
    }

    async fn read_index(
        &self,
        request: Request<wire::ReadIndexRequest>,
    ) -> Result<Response<wire::ReadIndexResponse>, Status> {
        let message = request.into_inner();
        let header = message.header.as_ref();
        let replica = self.replica(header)?;
        // A voter that may have lost log entries cannot confirm leadership, just as it cannot vote.
        let voter = header.filter(|header| self.raft_replica(Some(header)).is_ok());
        let word = voter
            .zip(message.voted_in)
            .map(|(header, voted_in)| VoterAck {
                voter: header.from,
                voted_in,
            });
        let arrived_at = replica.monotonic();
        let index = replica.read_index_for_peer(word).await;
        let held = replica.monotonic().saturating_sub(arrived_at);
        Ok(Response::new(wire::ReadIndexResponse {
            header: Some(ReplyHeader {
                held_us: u32::try_from(held.as_micros()).ok(),
                ..replica.reply()
            }),
            confirmed: index.is_ok(),
            log_time_ms: replica.now(),
            read_log_id: index.ok().map(|index| wire::LogId { term: 0, index }),
            leader: replica.leader().map_or(0, |leader| leader.id),
        }))
    }
}

/// Splits a stream into the requests before the first error, and that error. Send the error after
/// the last response, so that every accepted request gets its own.
fn until_refused<T>(
    requests: impl Stream<Item = Result<T, Status>>,
) -> (impl Stream<Item = T>, impl Stream<Item = Status> + Unpin) {
    let refused = Arc::new(parking_lot::Mutex::new(None));
    let accepted = requests.scan(refused.clone(), |refused, request| {
        futures::future::ready(
            request
                .map_err(|status| *refused.lock() = Some(status))
                .ok(),
        )
    });
    let refusal = std::iter::from_fn(move || refused.lock().take());
    (accepted, futures::stream::iter(refusal))
}

async fn propose(
    replica: Option<Arc<Replica>>,
    commands: Vec<wire::Command>,
    given: Duration,
) -> (Option<ReplyHeader>, Vec<wire::ProposeResponse>) {
    let Some(replica) = replica else {
        let refusal = proposed(Err(WriteError::NotLeader { leader: None }));
        return (None, vec![refusal; commands.len()]);
    };
    let results = replica.proposer().propose(commands.into(), given).await;
    let results = results.into_iter().map(proposed).collect();
    (Some(replica.reply()), results)
}

/// Converts a proposal's result to a response without a header.
fn proposed(result: Result<wire::Outcome, WriteError>) -> wire::ProposeResponse {
    wire::ProposeResponse {
        header: None,
        result: Some(match result {
            Ok(outcome) => propose_response::Result::Outcome(outcome),
            Err(error) => propose_response::Result::Failed(failed(&error)),
        }),
    }
}

fn failed(error: &WriteError) -> wire::ProposeFailed {
    wire::ProposeFailed {
        reason: error.reason().into(),
        message: error.to_string(),
        not_applied: error.not_applied(),
        leader: error.leader().unwrap_or(0),
    }
}

/// Feeds requests to openraft's append pipeline and returns the responses in order.
fn answers(
    replica: Arc<Replica>,
    requests: impl Stream<Item = Result<AppendEntriesRequest<Types>, Status>> + Send + 'static,
) -> impl Stream<Item = Result<wire::StreamAppendResponse, Status>> + Send + 'static {
    let (accepted, mut refusal) = until_refused(requests);
    // openraft's stream borrows its handle, but a response must be `'static`, so a task owns both.
    let (answers, received) = mpsc::channel(APPENDS_IN_PIPELINE);
    let tasks = replica.tasks().clone();
    tasks.detach("appends", async move {
        let raft = replica.raft().clone();
        let mut results = std::pin::pin!(raft.stream_append(accepted));
        while let Some(result) = results.next().await {
            let response = append_response(&replica, result);
            if answers.send(response).await.is_err() {
                return;
            }
        }
        if let Some(status) = refusal.next().await {
            let _ = answers.send(Err(status)).await;
        }
    });
    ReceiverStream::new(received)
}

fn append_response(
    replica: &Replica,
    result: Result<AppendResult<Types>, impl std::fmt::Display>,
) -> Result<wire::StreamAppendResponse, Status> {
    let result = match result.map_err(fatal)? {
        Ok(log_id) => stream_append_response::Result::Matched(wire::Matched {
            log_id: log_id.as_ref().map(log_id_to),
        }),
        Err(AppendError::Conflict { log_id, .. }) => {
            stream_append_response::Result::Conflict(log_id_to(&log_id))
        }
        Err(AppendError::HigherVote(vote)) => {
            stream_append_response::Result::HigherVote(vote_to(&vote))
        }
    };
    Ok(wire::StreamAppendResponse {
        header: Some(replica.reply()),
        result: Some(result),
    })
}

fn append_request(
    vote: Option<wire::Vote>,
    prev: Option<wire::LogId>,
    entries: Vec<wire::Entry>,
    commit: Option<wire::LogId>,
) -> Result<AppendEntriesRequest<Types>, Status> {
    Ok(AppendEntriesRequest {
        vote: vote_from(vote).map_err(missing)?,
        prev_log_id: prev.map(log_id_from),
        entries: entries
            .into_iter()
            .map(entry_from)
            .collect::<Result<_, _>>()
            .map_err(missing)?,
        leader_commit: commit.map(log_id_from),
    })
}
