//! A call's end of its session, which is on the leader or on this node.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use holdfast_fetch::{PendingFill, flight::turn::Turn};
use holdfast_proto::{
    Key, ShardId,
    peer::{
        CallOriginRequest, CallProgress, ProxiedReply, call_origin_request::Request,
        call_origin_response::Response, proxied_reply::Result as FillResult,
    },
};
use holdfast_raft::{Leader, Replica, View};
use rand::seq::IteratorRandom as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{KEEPALIVE_INTERVAL, pool::PeerStream, session::Session};
use crate::calls::{
    Fault, OriginCalls,
    commit::{FillOutcome, KeyFill},
    entry::{KeyEntry, KeyRules, KeyShard},
};

/// How long a leader may be silent before a call goes ahead without it, besides the round trips.
const BRIEF_SILENCE: Duration = Duration::from_millis(500);
/// How long it may be silent if the call depends on it, as long as it leads.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// A release, the next call's claim, and a report of progress that was cancelled.
const QUEUED_REQUESTS_MAX: usize = 3;

/// The way to the session that holds a call's claim and turn. Both end on drop.
#[derive(Default)]
pub(in crate::calls) struct LeaderLink {
    end: Option<SessionEnd>,
    /// What the leader learns of the call when it ends.
    pub(in crate::calls) result: CallProgress,
}

enum SessionEnd {
    Here(Box<Session>),
    Remote(OriginCalls, Box<PeerStream>),
}

/// How long a request waits for a silent leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::calls) enum Patience {
    Brief,
    Long,
}

impl LeaderLink {
    /// Returns a link to a session on this node, which already has `turn`.
    pub(in crate::calls) fn here(
        calls: &OriginCalls,
        replica: &Arc<Replica>,
        turn: Option<Turn>,
    ) -> Self {
        let session = Session::new(calls, replica, replica.node_id(), turn);
        Self {
            end: Some(SessionEnd::Here(Box::new(session))),
            result: CallProgress::default(),
        }
    }

    pub(in crate::calls) async fn ask_here(
        &mut self,
        request: Request,
        on_wait: &(dyn Fn(bool) + Sync),
    ) -> Option<ProxiedReply> {
        match self.end.as_mut()? {
            SessionEnd::Here(session) => session.answer(request, on_wait).await,
            SessionEnd::Remote(..) => None,
        }
    }

    /// Sends a request to the shard's leader. Returns `None` if that is this node, or does not take the request.
    pub(in crate::calls) async fn ask_leader(
        &mut self,
        calls: &OriginCalls,
        shard: &KeyShard,
        request: Request,
        patience: Patience,
        on_wait: &(dyn Fn(bool) + Sync),
    ) -> Option<ProxiedReply> {
        let leader = shard
            .leader(calls.node())
            .filter(|leader| !leader.is_self)?;
        // The link keeps no stream that has failed, nor a turn on this node.
        let known = match self.end.take() {
            Some(SessionEnd::Remote(_, stream)) if stream.leader == leader => Some(stream),
            _ => None,
        };
        let mut stream = calls
            .send(shard.id, leader, known, request, patience)
            .await?;
        let reply = calls.receive(&mut stream, patience, on_wait).await?;
        self.end = Some(SessionEnd::Remote(calls.clone(), stream));
        reply
            .fault
            .is_none_or(|fault| !fault.not_leader)
            .then_some(reply)
    }

    /// Gives up what the call no longer needs. Returns whether other calls wait for a turn, or `None` if the call
    /// holds nothing any more. Cancelling this loses nothing.
    pub(in crate::calls) async fn report(&mut self, progress: CallProgress) -> Option<bool> {
        if !progress.keeps_claim && !progress.keeps_turn {
            self.release(progress);
        }
        let reply = match self.end.as_mut()? {
            SessionEnd::Here(session) => {
                let reply = session.note_progress(progress);
                (!session.holds_nothing()).then_some(reply)
            }
            SessionEnd::Remote(calls, stream) => match stream.try_send(Request::Progress(progress))
            {
                Ok(()) => calls.receive(stream, Patience::Long, &|_| {}).await,
                Err(_) => None,
            },
        };
        if reply.is_none() {
            self.end = None;
        }
        Some(reply?.is_contended)
    }

    /// Ends the call's claim and its turn.
    pub(in crate::calls) fn end(&mut self) {
        self.release(CallProgress {
            has_ended: true,
            ..self.result
        });
    }

    /// Returns the entry that a reply has, if any. A replica keeps a pending fill, in case the leader is lost.
    pub(in crate::calls) fn receive_entry(
        calls: &OriginCalls,
        key: &Key,
        shard: &KeyShard,
        reply: &ProxiedReply,
    ) -> Option<KeyEntry> {
        let sent = reply.entry.as_ref()?;
        let view = View::with_value(sent.record.as_ref()?, &sent.value);
        let pending = sent
            .is_pending
            .then(|| PendingFill::new(view.clone(), Duration::ZERO));
        if let Some((replica, fill)) = shard.held().zip(pending.as_ref()) {
            calls
                .flights
                .failover
                .add_leaders(replica, key, fill, replica.leader()?);
        }
        Some(KeyEntry {
            view,
            pending,
            read_at: reply.now_ms,
        })
    }

    /// Lets the next call use the stream, once the leader is known to hold nothing for this one.
    pub(in crate::calls) fn recycle(&mut self) {
        if let Some(SessionEnd::Remote(calls, stream)) = self.end.take() {
            calls.state().peer_streams.put(stream);
        }
    }

    fn release(&mut self, progress: CallProgress) {
        let is_sent = match &mut self.end {
            Some(SessionEnd::Here(session)) => {
                session.note_progress(progress);
                false
            }
            Some(SessionEnd::Remote(_, stream)) => {
                stream.try_send(Request::Progress(progress)).is_ok()
            }
            None => false,
        };
        if is_sent {
            self.recycle();
        }
        self.end = None;
    }
}

impl OriginCalls {
    /// Waits for the turn of a request that passes through. The leaders share the configured limits, so a random
    /// shard's leader grants it, unless there is none.
    pub(in crate::calls) async fn turn_in_cluster(
        &self,
        url: &Key,
        rules: &KeyRules<'_>,
    ) -> Result<LeaderLink, Fault> {
        let per_node = &rules.all.policy_set().node.per_node_upstreams;
        // A limit per minute or hour has a ledger, which every node reserves from.
        let has_pace = rules.proxy.limits.has_rate_limit && rules.upstream.quota().is_none();
        let is_shared = (rules.proxy.limits.has_max_concurrent || has_pace)
            && !per_node.contains(rules.upstream.name());
        let replicas = &self.node().replicas;
        let shard = replicas
            .data_shards()
            .filter(|_| is_shared)
            .choose(&mut rand::rng());
        let mut link = LeaderLink::default();
        if let Some(shard) = shard.and_then(|shard| KeyShard::with_id(self.node(), shard))
            && let Some(reply) = link
                .ask_leader(
                    self,
                    &shard,
                    Request::Turn(url.clone().into()),
                    Patience::Long,
                    &|_| {},
                )
                .await
        {
            return reply.fault.map_or(Ok(link), |fault| Err(fault.into()));
        }
        let mut turn = self.turn(rules, None).await?;
        if !turn.begin_call().await {
            return Err(Fault::OVERLOADED);
        }
        Ok(replicas
            .first()
            .map(|first| LeaderLink::here(self, first, Some(turn)))
            .unwrap_or_default())
    }

    /// Sends a fill to the shard's leader. Returns `None` if this node has to commit it.
    pub(in crate::calls) async fn send_fill(
        &self,
        shard: &KeyShard,
        link: &mut LeaderLink,
        fill: &KeyFill,
        status: u32,
        within: Option<Duration>,
    ) -> Option<FillOutcome> {
        let leader = shard.leader(self.node())?;
        let mut send = async |fill: &KeyFill| {
            let request = Request::Fill(fill.to_message(status, within));
            link.ask_leader(self, shard, request, Patience::Long, &|_| {})
                .await
        };
        let mut reply = send(fill).await?;
        // The leader may lack the entry that the fill revalidates.
        if reply.result() == FillResult::Refused
            && let Some(whole) = fill.whole()
        {
            reply = send(&whole).await?;
        }
        let outcome = match reply.result() {
            FillResult::Pending => FillOutcome::Pending(leader),
            FillResult::Stored => FillOutcome::Stored(reply.applied),
            FillResult::StoredStale => FillOutcome::StoredStale(reply.applied),
            FillResult::Superseded => FillOutcome::Superseded,
            FillResult::Refused => {
                link.end();
                FillOutcome::Refused
            }
            _ => return None,
        };
        link.recycle();
        Some(outcome)
    }

    /// Sends a request on the `known` stream, on an idle one, or on a new one.
    async fn send(
        &self,
        shard: ShardId,
        leader: Leader,
        known: Option<Box<PeerStream>>,
        mut request: Request,
        patience: Patience,
    ) -> Option<Box<PeerStream>> {
        let pool = &self.state().peer_streams;
        let now = self.node().clock.monotonic();
        if let Some(mut stream) = known.or_else(|| pool.take(shard, leader, now)) {
            match stream.try_send(request) {
                Ok(()) => return Some(stream),
                Err(unsent) => request = *unsent?,
            }
        }
        let peers = self.node().replicas.peers()?;
        let first = CallOriginRequest {
            header: Some(peers.header(leader.id, shard)),
            request: Some(request),
        };
        let place = pool.place_for_new();
        let (requests, later) = mpsc::channel(QUEUED_REQUESTS_MAX);
        let sent = stream::iter([first]).chain(ReceiverStream::new(later));
        let opened = Box::pin(peers.open_origin_call(leader.id, place.connection, sent));
        Some(Box::new(PeerStream {
            requests,
            responses: self
                .while_alive(shard, leader, patience, opened)
                .await?
                .ok()?,
            replies_due: 1,
            shard,
            leader,
            opened_at: now,
            _place: place,
        }))
    }

    /// Waits for the reply to the stream's last request.
    async fn receive(
        &self,
        stream: &mut PeerStream,
        patience: Patience,
        on_wait: &(dyn Fn(bool) + Sync),
    ) -> Option<ProxiedReply> {
        loop {
            let message = stream.responses.message();
            let message = self
                .while_alive(stream.shard, stream.leader, patience, message)
                .await?;
            match message.ok()??.response {
                Some(Response::Reply(reply)) => {
                    stream.replies_due = stream.replies_due.checked_sub(1)?;
                    if stream.replies_due == 0 {
                        return Some(reply);
                    }
                }
                Some(Response::AwaitsCall(awaits_call)) => on_wait(awaits_call),
                None => {}
            }
        }
    }

    /// Waits for the leader's next message, unless it is silent for too long.
    async fn while_alive<T>(
        &self,
        shard: ShardId,
        leader: Leader,
        patience: Patience,
        next: impl Future<Output = T>,
    ) -> Option<T> {
        let mut next = pin!(next);
        let step = KEEPALIVE_INTERVAL / 2;
        // Counted in steps, so that a pause of this node is not taken for the leader's.
        let mut silence = Duration::ZERO;
        loop {
            if let Ok(message) = tokio::time::timeout(step, &mut next).await {
                return Some(message);
            }
            silence += step;
            let replicas = &self.node().replicas;
            let brief = BRIEF_SILENCE + 2 * replicas.peers()?.round_trip(leader.id);
            let is_needed =
                patience == Patience::Long && replicas.route_to(shard)?.leader() == Some(leader);
            if silence >= SILENCE_MAX || (silence >= brief && !is_needed) {
                return None;
            }
        }
    }
}
