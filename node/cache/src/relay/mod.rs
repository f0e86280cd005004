//! Takes a request for keys to a replica of their shard: this node's, or else a holder's.
//!
//! ```text
//! relay ─► route ─► local replica ───────────► relayed
//!                └► stream ─► holder (api) ──► relayed ─► leader, as for the holder's own clients
//! ```
//! Every call is safe to repeat, so it goes to the next holder when one fails or gives up its replica.
//! Concurrent reads first try a shared call (`coalesce`).
//! The receiving node authorizes and counts the client's request; the holder does neither.

pub(crate) mod coalesce;
pub mod lag_bound;
mod stream;

use std::{
    pin::Pin,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::BoxFuture;
use holdfast_error::Error;
use holdfast_proto::{
    ShardId,
    peer::{KeyCall, KeyReply, key_call::Request, key_reply::Response},
    reason,
};
use holdfast_raft::{CallError, Deadline, Replica, Route, Routed};
use holdfast_request::{Call, note_upstream_waits};
use holdfast_upstream::directives::millis;
use tonic::Status;

use self::stream::HolderStreams;
use crate::router::Router;

/// The pause before a call starts again because the local replica was withdrawn.
const RESTART_PAUSE: Duration = Duration::from_millis(5);

part! {
    /// Sends calls to the replicas of any shard. It holds the local handler weakly, because that owns it.
    pub(crate) struct Relay {
        router: Router,
        local: Weak<dyn CallHandler>,
        /// One for each holder.
        streams: HolderStreams = HolderStreams::default(),
    }
}

/// Serves calls from this node's replicas.
pub(crate) trait CallHandler: Send + Sync {
    /// Boxed, because a handler relays its own request if its replica is withdrawn.
    fn serve_locally(
        self: Arc<Self>,
        key_call: KeyCall,
        call: Call,
    ) -> BoxFuture<'static, KeyReply>;
}

impl Relay {
    /// Returns a replica's response. Fails with UNAVAILABLE if no holder can be reached.
    pub(crate) async fn call(
        &self,
        route: &Route,
        request: Request,
        deadline: &Deadline,
    ) -> Result<Response, Error> {
        response_of(Box::pin(self.call_for_reply(route, request, deadline)).await?)
    }

    /// Like [`Self::call`], but leaves the replica's error in its reply.
    async fn call_for_reply(
        &self,
        route: &Route,
        request: Request,
        deadline: &Deadline,
    ) -> Result<KeyReply, Error> {
        let call = KeyCall {
            shard: route.shard(),
            max_lag_ms: lag_bound::current().map_or(0, millis),
            request: Some(request),
            ..KeyCall::default()
        };
        loop {
            // A local replica serves from memory even after the deadline.
            if route.local().is_none() {
                let mut untried = route.holders().len();
                let routed = route.ask(deadline, |holder| {
                    untried = untried.saturating_sub(1);
                    self.ask_holder(holder, &call, untried > 0, deadline)
                });
                if let Routed::Remote(reply) =
                    routed.await.map_err(|cause| no_holder(route, cause))?
                {
                    note_upstream_waits(reply.upstream_waits);
                    return Ok(reply);
                }
            }
            let local = self.local.upgrade().ok_or_else(|| Error::not_ready(None))?;
            let reply = local
                .serve_locally(call.clone(), Call::unmetered(deadline))
                .await;
            if !matches!(reply.response, Some(Response::NotHeld(_))) {
                return Ok(reply);
            }
            if deadline.has_passed() {
                return Err(Error::not_here(route.shard()));
            }
            tokio::time::sleep(RESTART_PAUSE).await;
        }
    }

    /// Makes one attempt at a holder of `shards`. If that fails, the holder comes last in their routes.
    async fn try_call(
        &self,
        holder: u64,
        shards: &[ShardId],
        request: Request,
        deadline: &Deadline,
    ) -> Option<Response> {
        let route = |shard: &ShardId| self.router.route_to(*shard);
        let first = shards.first().and_then(route)?;
        let call = KeyCall {
            max_lag_ms: lag_bound::current().map_or(0, millis),
            request: Some(request),
            ..KeyCall::default()
        };
        let reply = tokio::select! {
            biased;
            reply = self.streams.call(&self.router, holder, call, deadline) => reply,
            () = first.holder_is_lost(holder) => Err(CallError::GivenUp),
        };
        // A client's short deadline is no fault of the holder.
        if reply.is_err() && !deadline.has_passed() {
            for route in shards.iter().filter_map(route) {
                route.holder_failed(holder);
            }
        }
        reply.ok()?.response
    }

    /// Fails if another holder should be asked.
    async fn ask_holder(
        &self,
        holder: u64,
        call: &KeyCall,
        has_alternative: bool,
        deadline: &Deadline,
    ) -> Result<KeyReply, CallError> {
        let reply = self
            .streams
            .call(&self.router, holder, call.clone(), deadline);
        let reply = reply.await?;
        let cause = match &reply.response {
            Some(Response::NotHeld(_)) => "it no longer serves the shard",
            Some(Response::Error(error)) if error.reason == reason::NOT_READY => &error.message,
            // Another replica may be far enough, even without a leader.
            Some(Response::Error(error)) if error.reason == reason::BEHIND && has_alternative => {
                &error.message
            }
            _ => return Ok(reply),
        };
        Err(CallError::Refused(Status::unavailable(cause)))
    }
}

/// Runs `work` on a local replica. Returns `None` if the replica was withdrawn before it ended, because
/// it may then wait for ever, or have read a state that was being deleted.
pub async fn while_in_service<T>(
    replica: &Replica,
    work: Pin<&mut impl Future<Output = T>>,
) -> Option<T> {
    tokio::select! {
        biased;
        output = work => replica.is_in_service().then_some(output),
        () = replica.withdrawn() => None,
    }
}

pub(crate) fn response_of(reply: KeyReply) -> Result<Response, Error> {
    match reply.response {
        Some(Response::Error(error)) => Err(Error::from_key_error(error)),
        response => response.ok_or_else(unexpected_response),
    }
}

pub(crate) fn unexpected_response() -> Error {
    let message = "a holder of the key's shard returned an unexpected response";
    Error::internal(message, "it does not match the request")
}

pub(crate) fn no_holder(route: &Route, cause: CallError) -> Error {
    if matches!(cause, CallError::Timeout) {
        return Error::deadline();
    }
    let shard = route.shard();
    let message = format!("no node that holds shard {shard} can serve it; retry later ({cause})");
    crate::with_leaderless(Error::new(reason::NO_LEADER, message), route.cut_off_for())
}
