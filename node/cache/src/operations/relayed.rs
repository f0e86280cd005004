//! Serves a call from this node's replica. As in the read path, a hit needs no future.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use holdfast_error::Error;
use holdfast_proto::{
    peer::{
        KeyCall, KeyReply, RelayedGet, SharedAnswers, SharedReads, key_call::Request,
        key_reply::Response,
    },
    v1,
};
use holdfast_raft::{ReadRequirement, Replica, Route};
use holdfast_request::Call;

use crate::{
    checked_key,
    facade::Cache,
    read::{
        Lookup, PendingRead, ReadBatch, lease::lease_progress, provenance::Provenance,
        remote::relayed_answer,
    },
    relay::{CallHandler, lag_bound, while_in_service},
    txn::load::{load_entries, measure_values},
};

/// Once the values in the reply to a shared call reach this size, it takes only small ones.
const SHARED_REPLY_BYTES: u64 = 256 << 10;
const SHARED_VALUE_BYTES: u64 = 4 << 10;

/// The result of the first stage for a call from another node.
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost every hit an allocation"
)]
pub enum CallProgress {
    Ready(KeyReply),
    Pending(Box<PendingCall>),
}

/// A call that [`Cache::finish_relayed`] continues.
pub struct PendingCall {
    pub call: KeyCall,
    /// The state of a Get that has been looked up.
    read: Option<PendingRead>,
}

impl Cache {
    /// Answers a call from another node, unless it has to wait. The calls of a message share `batch`.
    pub fn begin_relayed(&self, batch: &mut ReadBatch, call: KeyCall) -> CallProgress {
        if let Err(error) = self.check_lag(&call) {
            return CallProgress::Ready(error_reply(call.id, error));
        }
        let response = match &call.request {
            Some(Request::Get(
                get @ RelayedGet {
                    request: Some(request),
                    ..
                },
            )) => {
                batch.begin_relayed(get.value_bytes_max);
                match self.reads().lookup_get(batch, request) {
                    Ok(Lookup::Ready(answer)) => self
                        .reads()
                        .get_response(batch, answer)
                        .map(|response| relayed_answer(get, response, Provenance::Cache)),
                    Ok(Lookup::Pending(PendingRead::Remote(_))) => Ok(Response::NotHeld(true)),
                    Ok(Lookup::Pending(read)) => {
                        let read = Some(read);
                        return CallProgress::Pending(Box::new(PendingCall { call, read }));
                    }
                    Err(error) => Err(error),
                }
            }
            Some(Request::Hits(hits)) => self.hits().serve_hits(hits).map(Response::Hits),
            Some(Request::Shared(reads)) => Ok(self.serve_shared(batch, reads)),
            Some(Request::Load(load))
                if (load.keys.first())
                    .is_some_and(|key| self.tokens().is_far_behind(key, &load.token)) =>
            {
                let why = "this replica has not caught up with its leader";
                Err(Error::not_ready(Some(why.to_owned())))
            }
            _ => return CallProgress::Pending(Box::new(call.into())),
        };
        CallProgress::Ready(reply(call.id, response))
    }

    /// Runs the first stage of each read. A declined read has not been counted.
    fn serve_shared(&self, batch: &mut ReadBatch, reads: &SharedReads) -> Response {
        let (bytes_max, mut room) = (reads.value_bytes_max, SHARED_REPLY_BYTES);
        let mut answer = |get: &v1::GetRequest| {
            batch.begin_relayed(bytes_max);
            let Ok(Lookup::Ready(answer)) = self.reads().lookup_get(batch, get) else {
                return None;
            };
            let bytes = answer.value.as_ref().map_or(0, Bytes::len) as u64;
            if bytes > bytes_max || bytes > room.max(SHARED_VALUE_BYTES) {
                return Some((v1::GetResponse::default(), bytes));
            }
            room = room.saturating_sub(bytes);
            Some((self.reads().get_response(batch, answer).ok()?, 0))
        };
        let gets = reads.gets.iter().map(|get| answer(get).unwrap_or_default());
        let (gets, value_bytes) = gets.unzip();
        let runs = reads.runs.iter();
        let runs = runs.map(|run| self.hits().serve_hits(run).unwrap_or_default());
        Response::Shared(SharedAnswers {
            gets,
            value_bytes,
            runs: runs.collect(),
        })
    }

    /// Fails if the call would read entries from a replica that is further behind than it allows.
    fn check_lag(&self, call: &KeyCall) -> Result<(), Error> {
        if call.max_lag_ms == 0 {
            return Ok(());
        }
        let most = Duration::from_millis(call.max_lag_ms);
        let check = |route: &Route| match route.local() {
            Some(replica) => lag_bound::check(replica.lag(), most),
            None => Ok(()),
        };
        match call.request {
            // The keys belong to any shards. After a refusal, each is asked for on its own.
            Some(Request::Hits(_) | Request::Shared(_)) => {
                self.router().routes().iter().try_for_each(check)
            }
            Some(Request::Get(_) | Request::BatchGet(_) | Request::Load(_)) => {
                self.router().route_to(call.shard).map_or(Ok(()), check)
            }
            _ => Ok(()),
        }
    }

    async fn serve_call(&self, replica: &Replica, pending: PendingCall, call: &Call) -> KeyReply {
        let deadline = &call.deadline;
        let response = match pending.call.request {
            Some(Request::Get(get)) => {
                return Box::pin(self.serve_get(get, pending.read, call)).await;
            }
            Some(Request::BatchGet(read)) => {
                Box::pin(self.atomic().serve_batch_get(read, call)).await
            }
            Some(Request::Load(load)) => {
                let loaded = load_entries(replica, load, deadline).await;
                loaded.map(Response::Load)
            }
            Some(Request::Measure(measure)) => {
                let measured = measure_values(replica, measure, deadline).await;
                measured.map(Response::Measure)
            }
            Some(Request::Lease(key)) => {
                checked_key(key).map(|key| Response::Lease(lease_progress(replica, &key)))
            }
            Some(Request::Refresh(refresh)) => {
                Box::pin(self.refreshes().serve_refresh(refresh, deadline)).await
            }
            Some(Request::CatchUp(_)) => replica
                .wait_until_seen(&ReadRequirement::Everything, deadline.left(), deadline)
                .await
                .map(|()| Response::Revision(replica.applied().revision))
                .map_err(Error::from),
            // The first stage has answered the calls that never wait.
            Some(Request::Hits(_) | Request::Shared(_)) | None => {
                Err(Error::field("request", "this node does not know the call"))
            }
        };
        reply(0, response)
    }

    async fn serve_get(&self, get: RelayedGet, read: Option<PendingRead>, call: &Call) -> KeyReply {
        let Some(request) = &get.request else {
            return error_reply(0, Error::field("request", "the call contains no Get"));
        };
        // Fetching without the caller's request could store a response that is not meant for the key.
        if !get.proxy_request.is_empty() && !request.only_if_cached {
            return error_reply(
                0,
                Error::field("proxy_request", "upgrade the sender to 0.1.4"),
            );
        }
        let result = match read {
            Some(read) => Box::pin(self.reads().resume_get(read, request, call)).await,
            None => Box::pin(self.reads().get_committed(request.clone(), call)).await,
        };
        let answer = |(response, provenance)| relayed_answer(&get, response, provenance);
        reply(0, result.map(answer))
    }
}

impl CallHandler for Cache {
    fn serve_locally(
        self: Arc<Self>,
        key_call: KeyCall,
        call: Call,
    ) -> BoxFuture<'static, KeyReply> {
        self.finish_relayed(key_call.into(), call)
    }
}

impl Cache {
    /// Continues a call that has to wait.
    pub fn finish_relayed(
        self: Arc<Self>,
        pending: PendingCall,
        call: Call,
    ) -> BoxFuture<'static, KeyReply> {
        async move {
            let (id, shard) = (pending.call.id, pending.call.shard);
            let not_held = || reply(id, Ok(Response::NotHeld(true)));
            let route = self.router().route_to(shard);
            let Some(replica) = route.and_then(|route| route.local()) else {
                return not_held();
            };
            let served = pin!(self.serve_call(&replica, pending, &call));
            let served = while_in_service(&replica, served).await;
            served.map_or_else(not_held, |reply| KeyReply { id, ..reply })
        }
        .boxed()
    }
}

impl From<KeyCall> for PendingCall {
    fn from(call: KeyCall) -> Self {
        Self { call, read: None }
    }
}

pub fn error_reply(id: u64, error: Error) -> KeyReply {
    reply(id, Err(error))
}

fn reply(id: u64, response: Result<Response, Error>) -> KeyReply {
    KeyReply {
        id,
        response: Some(response.unwrap_or_else(|error| Response::Error(error.into()))),
        ..KeyReply::default()
    }
}
