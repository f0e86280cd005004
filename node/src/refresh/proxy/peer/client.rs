//! The end of the stream on the caller's node.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_proto::{
    Key,
    peer::{
        CallOriginRequest, ProxiedRead, ProxiedReply, call_origin_request::Request,
        call_origin_response::Response,
    },
    v1::FailureClass,
};
use holdfast_raft::{Leader, Route, View};
use rand::seq::IteratorRandom as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::{FREE_BYTES, KEEPALIVE_INTERVAL, PeerFailure, pool::PeerStream};
use crate::{
    policy::millis,
    refresh::PendingFill,
    refresh::proxy::{
        Disposition, EntryRef, Fault, OriginCalls, ProxyRead, Relayed, Reply, plan::KeyRules,
        resume::LEADER_LOST, turn::Turn,
    },
    telemetry::trace,
    upstream::{
        FetchFailed,
        http::reverse::{BodyStream, StoredResponse},
    },
};

/// How long a node may be silent, once it no longer leads.
const DEPOSED_SILENCE_MAX: Duration = Duration::from_millis(700);
/// How long it may be silent in any case.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// The most credit that one body has.
const WINDOW_BYTES_MAX: usize = 4 << 20;

/// A response that the leader has stored. It sends that only on request, because this node usually has it already.
pub(crate) struct HeldResponse {
    calls: OriginCalls,
    stream: Option<Box<PeerStream>>,
    /// An idle stream would keep too much memory on the leader.
    is_large: bool,
}

/// A turn under the limits, which ends on drop.
#[expect(dead_code, reason = "the fields are guards")]
pub(in crate::refresh::proxy) enum ClusterTurn {
    Here(Turn),
    AtLeader(Box<PeerStream>),
}

/// Grants credit as the caller takes the body. The window grows while the node's budget allows.
struct BodyReceiver {
    stream: Box<PeerStream>,
    budget: Arc<Semaphore>,
    permits: Vec<OwnedSemaphorePermit>,
    window: usize,
    /// The part of the window that the leader does not have as credit.
    taken: usize,
}

impl OriginCalls {
    pub(in crate::refresh::proxy) async fn read_remotely(
        &self,
        read: &ProxyRead,
        route: &Route,
        leader: Leader,
    ) -> Result<Reply, PeerFailure> {
        let request = Request::Read(ProxiedRead {
            key: read.key.clone().into(),
            request: read.request.encode(),
            traceparent: trace::traceparent(),
            max_age_ms: read.max_age.map(millis),
            is_outdated: read.is_outdated,
            is_alone: read.is_alone,
            has_stored: read.has_stored,
            fallback: read.fallback.into(),
            id: read.id,
            wait_max_ms: read.wait_max.map(millis),
        });
        let (reply, stream) = self.exchange(route, leader, request).await?;
        let is_stored = reply.disposition() == Disposition::Stored;
        let is_fetched = reply.pending.as_ref().is_some_and(|fill| fill.is_fetched);
        if (is_stored || is_fetched)
            && let Some(proxy) = self.node().rules.load().policy_set().proxy_of(&read.key)
        {
            proxy.predict_shared(&read.key);
        }
        if is_stored {
            return Ok(Reply::Filled {
                revision: reply.revision,
                held: HeldResponse {
                    calls: self.clone(),
                    stream: Some(stream),
                    is_large: reply.has_chunks,
                },
            });
        }
        let revision = (reply.revision > 0).then_some(reply.revision);
        let entry = match self.receive_fill(&reply, &read.key, route, leader) {
            Some(fill) => Some(EntryRef::Pending(fill)),
            None => revision.map(EntryRef::Logged),
        };
        let relayed = self.receive(&reply, stream);
        Ok(match (reply.selection, reply.fault, relayed) {
            (Some(selection), ..) => Reply::OtherVariant(selection.into()),
            (_, Some(fault), relayed) => Reply::Failed {
                fault: fault.into(),
                relayed,
                entry,
            },
            (_, _, Some(relayed)) => {
                let rules = self.node().rules.load();
                if let Some(rules) = KeyRules::of(&rules, &read.key) {
                    let bytes_max = rules.proxy.value_bytes_max(rules.policy, rules.explicit);
                    rules.proxy.predict(
                        &read.key,
                        &relayed.response,
                        relayed.disposition,
                        bytes_max,
                        // The leader may have an entry that has not reached this node.
                        read.has_stored || revision.is_some(),
                    );
                }
                Reply::Response { relayed, revision }
            }
            (None, None, None) => Reply::Stored {
                entry: entry.unwrap_or(EntryRef::Logged(0)),
                is_fetched,
            },
        })
    }

    /// Returns the reply's pending fill, if it has the value. A replica keeps it, in case the leader is lost.
    fn receive_fill(
        &self,
        reply: &ProxiedReply,
        key: &Key,
        route: &Route,
        leader: Leader,
    ) -> Option<Arc<PendingFill>> {
        let sent = reply.pending.as_ref()?;
        let view = View::with_value(sent.record.as_ref()?, sent.value.as_ref()?);
        let fill = PendingFill::new(view, Duration::ZERO);
        if let Some(replica) = route.local() {
            self.flights
                .failover
                .add_leaders(&replica, key, &fill, leader);
        }
        Some(fill)
    }

    /// Waits for the turn of a call that this node makes. The leaders share the configured limits,
    /// so a random shard's leader grants it, unless there is none.
    pub(in crate::refresh::proxy) async fn turn_in_cluster(
        &self,
        url: &Key,
        rules: &KeyRules<'_>,
    ) -> Result<ClusterTurn, Fault> {
        let per_node = &rules.all.policy_set().node.per_node_upstreams;
        // A limit per minute or hour has a ledger, which every node reserves from.
        let has_pace = rules.proxy.limits.has_rate_limit && rules.upstream.quota().is_none();
        let is_shared = (rules.proxy.limits.has_max_concurrent || has_pace)
            && !per_node.contains(rules.upstream.name());
        let replicas = &self.node().replicas;
        let shard = replicas.data_shards().choose(&mut rand::rng());
        if let Some(route) = shard
            .filter(|_| is_shared)
            .and_then(|shard| replicas.route_to(shard))
            && let Some(leader) = route.leader().filter(|leader| !leader.is_self)
            && let Ok((reply, stream)) = self
                .exchange(route, leader, Request::Turn(url.clone().into()))
                .await
        {
            let granted = ClusterTurn::AtLeader(stream);
            return reply.fault.map_or(Ok(granted), |fault| Err(fault.into()));
        }
        let mut turn = self.turn(rules, None).await?;
        if turn.begin_call().await {
            Ok(ClusterTurn::Here(turn))
        } else {
            Err(Fault::OVERLOADED)
        }
    }

    async fn exchange(
        &self,
        route: &Route,
        leader: Leader,
        request: Request,
    ) -> Result<(ProxiedReply, Box<PeerStream>), PeerFailure> {
        let mut stream = self.send(route, leader, request).await?;
        loop {
            let message = stream.responses.message();
            let message = self.while_alive(route, leader, message).await?;
            match message.ok().flatten().ok_or(PeerFailure::Lost)?.response {
                Some(Response::Reply(reply))
                    if reply.fault.is_some_and(|fault| fault.not_leader) =>
                {
                    return Err(PeerFailure::NotLeading);
                }
                Some(Response::Reply(reply))
                    if reply.fault.is_some_and(|fault| fault.no_policy) =>
                {
                    return Err(PeerFailure::Lost);
                }
                Some(Response::Reply(reply)) => return Ok((reply, stream)),
                _ => {}
            }
        }
    }

    /// Sends a request on an idle stream, or on a new one.
    async fn send(
        &self,
        route: &Route,
        leader: Leader,
        request: Request,
    ) -> Result<Box<PeerStream>, PeerFailure> {
        let pool = &self.state().peer_streams;
        let now = self.node().clock.monotonic();
        let mut message = CallOriginRequest {
            header: None,
            request: Some(request),
        };
        if let Some(idle) = pool.take(route.shard(), leader, now) {
            match idle.requests.try_send(message) {
                Ok(()) => return Ok(idle),
                Err(closed) => message = closed.into_inner(),
            }
        }
        message.header = Some(route.header(leader.id));
        let peers = self.node().replicas.peers().ok_or(PeerFailure::Lost)?;
        let place = pool.place_for_new();
        let (requests, later) = mpsc::channel(1);
        let sent = stream::iter([message]).chain(ReceiverStream::new(later));
        let opened = Box::pin(peers.open_origin_call(leader.id, place.connection, sent));
        let responses = self.while_alive(route, leader, opened).await?;
        Ok(Box::new(PeerStream {
            requests,
            responses: responses.map_err(|_| PeerFailure::Lost)?,
            shard: route.shard(),
            leader,
            opened_at: now,
            _place: place,
        }))
    }

    /// Waits for the leader's next message, unless its silence shows that it is gone.
    async fn while_alive<T>(
        &self,
        route: &Route,
        leader: Leader,
        next: impl Future<Output = T>,
    ) -> Result<T, PeerFailure> {
        let mut next = pin!(next);
        let step = KEEPALIVE_INTERVAL / 2;
        // Counted in steps, so that a pause of this node is not taken for the leader's.
        let mut silence = Duration::ZERO;
        loop {
            if let Ok(message) = tokio::time::timeout(step, &mut next).await {
                return Ok(message);
            }
            silence += step;
            if silence >= SILENCE_MAX
                || (silence >= DEPOSED_SILENCE_MAX && route.leader() != Some(leader))
            {
                return Err(PeerFailure::Lost);
            }
        }
    }

    /// Returns the reply's response, whose body may follow on the stream.
    fn receive(&self, reply: &ProxiedReply, stream: Box<PeerStream>) -> Option<Relayed> {
        let body = if reply.has_chunks {
            Some(self.receive_body(stream))
        } else {
            self.state().peer_streams.put(stream);
            None
        };
        Some(Relayed {
            response: StoredResponse::decode(&reply.response)?,
            stream: body,
            is_from_leader: true,
            is_complete: reply.is_complete,
            disposition: reply.disposition(),
            age_ms: reply.age_ms,
            pending: (reply.pending.as_ref())
                .filter(|fill| fill.value.is_none())
                .and_then(|fill| Some(fill.record.clone()?.into())),
        })
    }

    fn receive_body(&self, stream: Box<PeerStream>) -> BodyStream {
        let receiver = BodyReceiver {
            stream,
            budget: self.state().credit.clone(),
            permits: Vec::new(),
            window: FREE_BYTES,
            taken: 0,
        };
        stream::try_unfold(receiver, BodyReceiver::next).boxed()
    }
}

impl HeldResponse {
    /// Returns `None` if the leader is lost.
    pub(crate) async fn fetch(mut self) -> Option<Relayed> {
        let mut stream = self.stream.take()?;
        let credit = CallOriginRequest {
            header: None,
            request: Some(Request::Credit(FREE_BYTES as u64)),
        };
        stream.requests.send(credit).await.ok()?;
        let message = tokio::time::timeout(SILENCE_MAX, stream.responses.message());
        match message.await.ok()?.ok()??.response? {
            Response::Reply(reply) => self.calls.receive(&reply, stream),
            Response::Chunk(_) | Response::End(_) => None,
        }
    }
}

impl Drop for HeldResponse {
    fn drop(&mut self) {
        if let Some(stream) = self.stream.take_if(|_| !self.is_large) {
            self.calls.state().peer_streams.put(stream);
        }
    }
}

impl BodyReceiver {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, FetchFailed> {
        if self.taken >= self.window / 2 {
            let mut credit = std::mem::take(&mut self.taken);
            if self.window < WINDOW_BYTES_MAX
                && let Ok(permit) = self
                    .budget
                    .clone()
                    .try_acquire_many_owned(self.window as u32)
            {
                self.permits.push(permit);
                credit += self.window;
                self.window *= 2;
            }
            // The leader may have sent all of the body, and closed the stream.
            let _ = self
                .stream
                .requests
                .send(CallOriginRequest {
                    header: None,
                    request: Some(Request::Credit(credit as u64)),
                })
                .await;
        }
        let message = self.stream.responses.message().await;
        match message.ok().flatten().and_then(|message| message.response) {
            Some(Response::Chunk(chunk)) => {
                self.taken += chunk.len();
                Ok(Some((chunk, self)))
            }
            Some(Response::End(true)) => Ok(None),
            Some(_) => Err(FailureClass::Incomplete.into()),
            None => Err(LEADER_LOST.into()),
        }
    }
}
