//! A connection to one node, with its credentials and the Exchange streams that batch small calls.
//! Large results come over a second connection, which is dialed when it is first needed.

use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use holdfast_proto::v1::{
    self, batch_get_result, cache_service_client::CacheServiceClient, exchange_call::Call,
    exchange_reply::Reply,
};
use prost::Message as _;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::{
    error::malformed_status,
    near::NearStore,
    transport::{
        deadline::Deadline,
        exchange::{Dispatch, Exchange, MESSAGE_BYTES, TrackedStreams, VALUE_BYTES_MAX},
        security::Credentials,
        stub::{self, Channel, timed},
    },
};

/// A larger Set is sent as a unary RPC, so that it does not delay the other calls in a batch.
const SMALL_BYTES: usize = 16 << 10;
/// Larger values in one batch say nothing about the next, and cost little to read twice.
const TYPICAL_VALUE_BYTES_MAX: usize = 4 << 10;

/// A connection handle that is cheap to clone.
#[derive(Clone)]
pub(crate) struct Connection(Arc<ConnectionInner>);

struct ConnectionInner {
    channel: Channel,
    /// The same channel without credentials.
    transport: tonic::transport::Channel,
    credentials: Credentials,
    exchange: Exchange,
    tracked: TrackedStreams,
    second: LazyLock<SecondConnection, Box<dyn FnOnce() -> SecondConnection + Send>>,
    /// The mean value size of the last batch. A long batch that the node would decline is not offered.
    typical_value_bytes: AtomicUsize,
}

/// Carries large results, where they delay no small ones.
struct SecondConnection {
    channel: Channel,
    tracked: TrackedStreams,
}

impl Connection {
    pub(crate) fn new(
        transport: tonic::transport::Channel,
        dial_second: impl FnOnce() -> tonic::transport::Channel + Send + 'static,
        credentials: &Credentials,
    ) -> Self {
        let channel = Channel::new(transport.clone(), credentials.clone());
        let second_credentials = credentials.clone();
        let second = move || {
            let channel = Channel::new(dial_second(), second_credentials);
            SecondConnection {
                tracked: TrackedStreams::new(channel.clone(), true),
                channel,
            }
        };
        Self(Arc::new(ConnectionInner {
            tracked: TrackedStreams::new(channel.clone(), false),
            channel,
            transport,
            credentials: credentials.clone(),
            exchange: Exchange::default(),
            second: LazyLock::new(Box::new(second)),
            typical_value_bytes: AtomicUsize::new(0),
        }))
    }

    /// Returns the channel for RPCs that bypass Exchange.
    pub(crate) fn channel(&self) -> Channel {
        self.0.channel.clone()
    }

    /// Returns the channel for probes, which carry no credentials.
    pub(crate) fn transport(&self) -> tonic::transport::Channel {
        self.0.transport.clone()
    }

    /// Returns a cache service stub for RPCs that bypass Exchange.
    pub(crate) fn cache(&self) -> CacheServiceClient<Channel> {
        stub::cache(self.channel())
    }

    pub(crate) fn is_traced(&self) -> bool {
        self.0.credentials.is_traced()
    }

    /// Returns the current W3C `traceparent`, or an empty string.
    pub(crate) fn trace_parent(&self) -> String {
        self.0.credentials.trace_parent().unwrap_or_default()
    }

    /// Sends a call over an Exchange stream, or returns it if none takes it. A read for a near cache is
    /// offered only to that cache's stream. The reply is overdue after `due`.
    #[inline]
    pub(crate) fn share(
        &self,
        call: Call,
        near: Option<&Arc<NearStore>>,
        left: Duration,
        due: Option<Instant>,
    ) -> Dispatch {
        let inner = &*self.0;
        match near {
            _ if is_too_large(&call) => Dispatch::Unary(Box::new(call)),
            Some(near) => inner
                .tracked
                .send(near, call, self.trace_parent(), left, due),
            None => {
                let traceparent = || self.trace_parent();
                inner
                    .exchange
                    .send(&inner.channel, call, traceparent, left, due)
            }
        }
    }

    /// Opens a near cache's stream, or keeps the node from closing it as idle.
    pub(crate) fn keep_tracking(&self, near: &Arc<NearStore>, left: Duration) {
        let sync = Call::Sync(v1::SyncRequest::default());
        self.0.tracked.send(near, sync, String::new(), left, None);
    }

    pub(crate) async fn get(
        self,
        request: v1::GetRequest,
        near: Option<&Arc<NearStore>>,
        left: Duration,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let deadline = Deadline::after(left);
        let response = self.send(Call::Get(request.clone()), near, left).await?;
        self.finish_get(response, request, near, deadline).await
    }

    /// Completes a Get that has its first response.
    pub(crate) async fn finish_get(
        self,
        mut response: Response<Reply>,
        request: v1::GetRequest,
        near: Option<&Arc<NearStore>>,
        deadline: Deadline,
    ) -> Result<Response<v1::GetResponse>, Status> {
        if let Reply::Large(_) = response.get_ref() {
            response = Box::pin(self.read_large(Call::Get(request), near, deadline)).await?;
        }
        expect(response, |reply| match reply {
            Reply::Get(get) => Some(*get),
            _ => None,
        })
    }

    pub(crate) async fn batch_get(
        self,
        request: &v1::BatchGetRequest,
        near: Option<&Arc<NearStore>>,
        left: Duration,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        let deadline = Deadline::after(left);
        let call = || Call::BatchGet(request.clone());
        let typical = &self.0.typical_value_bytes;
        let mut response = None;
        if typical.load(Ordering::Relaxed) * request.keys.len() <= VALUE_BYTES_MAX as usize {
            response = Some(self.send(call(), near, left).await?);
        }
        let response = match response {
            Some(response) if !matches!(response.get_ref(), Reply::Large(_)) => response,
            _ => Box::pin(self.read_large(call(), near, deadline)).await?,
        };
        let response = expect(response, |reply| match reply {
            Reply::BatchGet(batch) => Some(batch),
            _ => None,
        })?;
        let mean =
            mean_value_bytes(response.get_ref()).filter(|&mean| mean <= TYPICAL_VALUE_BYTES_MAX);
        typical.store(mean.unwrap_or(0), Ordering::Relaxed);
        Ok(response)
    }

    /// Sends a call on the near cache's stream, or else on a shared one, or else as a unary RPC.
    async fn send(
        &self,
        mut call: Call,
        near: Option<&Arc<NearStore>>,
        left: Duration,
    ) -> Result<Response<Reply>, Status> {
        if let Some(near) = near {
            // Boxed to keep the futures of other calls small.
            let tracked = Box::pin(self.send_tracked(&self.0.tracked, call, near, left));
            call = match tracked.await {
                Dispatch::Batched(reply) => return Ok(reply.await?.into_response()),
                Dispatch::Unary(call) => *call,
            };
        }
        match self.share(call, None, left, None) {
            Dispatch::Batched(reply) => Ok(reply.await?.into_response()),
            Dispatch::Unary(call) => unary(self.channel(), *call, left).await,
        }
    }

    async fn send_tracked(
        &self,
        streams: &TrackedStreams,
        call: Call,
        near: &Arc<NearStore>,
        left: Duration,
    ) -> Dispatch {
        if is_too_large(&call) {
            return Dispatch::Unary(Box::new(call));
        }
        let deadline = Deadline::after(left);
        streams.prepare(near, left).await;
        streams.send(near, call, self.trace_parent(), deadline.left(), None)
    }

    /// Sends a read on the second connection, or on this one if that fails.
    async fn read_large(
        &self,
        mut call: Call,
        near: Option<&Arc<NearStore>>,
        deadline: Deadline,
    ) -> Result<Response<Reply>, Status> {
        let second = &*self.0.second;
        if let Some(near) = near {
            call = match self
                .send_tracked(&second.tracked, call, near, deadline.left())
                .await
            {
                Dispatch::Batched(reply) => return Ok(reply.await?.into_response()),
                Dispatch::Unary(call) => *call,
            };
        }
        match unary(second.channel.clone(), call.clone(), deadline.left()).await {
            // The node or a proxy may allow no further connection.
            Err(status) if std::error::Error::source(&status).is_some() => {
                unary(self.channel(), call, deadline.left()).await
            }
            response => response,
        }
    }
}

/// Defines a method for each write that Exchange can carry.
macro_rules! writes {
    ($($method:ident: $kind:ident($request:ty) -> $response:ty);+) => {
        impl Connection {$(
            pub(crate) async fn $method(
                self,
                request: $request,
                left: Duration,
            ) -> Result<Response<$response>, Status> {
                let response = self.send(Call::$kind(request), None, left).await?;
                expect(response, |reply| match reply {
                    Reply::$kind(reply) => Some(reply),
                    _ => None,
                })
            }
        )+}
    };
}

writes!(
    set: Set(v1::SetRequest) -> v1::SetResponse;
    touch: Touch(v1::TouchRequest) -> v1::TouchResponse;
    delete: Delete(v1::DeleteRequest) -> v1::DeleteResponse;
    invalidate: Invalidate(v1::InvalidateRequest) -> v1::InvalidateResponse
);

/// Sends a call as its own RPC. Boxed because few calls need this future, and it is several times larger
/// than the rest of a call.
fn unary(
    channel: Channel,
    call: Call,
    left: Duration,
) -> BoxFuture<'static, Result<Response<Reply>, Status>> {
    Box::pin(async move {
        let mut cache = stub::cache(channel);
        Ok(match call {
            Call::Get(get) => {
                let response = cache.get(timed(get, left)).await?;
                response.map(|get| Reply::Get(Box::new(get)))
            }
            Call::BatchGet(batch) => cache
                .batch_get(timed(batch, left))
                .await?
                .map(Reply::BatchGet),
            Call::Set(set) => cache.set(timed(set, left)).await?.map(Reply::Set),
            Call::Touch(touch) => cache.touch(timed(touch, left)).await?.map(Reply::Touch),
            Call::Delete(delete) => cache.delete(timed(delete, left)).await?.map(Reply::Delete),
            Call::Invalidate(request) => {
                let response = cache.invalidate(timed(request, left)).await?;
                response.map(Reply::Invalidate)
            }
            Call::Sync(_) => unreachable!("only a stream sends syncs"),
        })
    })
}

/// Returns whether a request would delay the other calls of a stream.
#[inline]
fn is_too_large(call: &Call) -> bool {
    match call {
        Call::Set(set) => set.value.len() > SMALL_BYTES,
        Call::BatchGet(batch) => batch.encoded_len() > MESSAGE_BYTES,
        _ => false,
    }
}

/// Converts a response whose reply `of_kind` accepts.
#[inline]
fn expect<T>(
    response: Response<Reply>,
    of_kind: impl FnOnce(Reply) -> Option<T>,
) -> Result<Response<T>, Status> {
    let (metadata, reply, extensions) = response.into_parts();
    let reply =
        of_kind(reply).ok_or_else(|| malformed_status("the reply does not match the request"))?;
    Ok(Response::from_parts(metadata, reply, extensions))
}

fn mean_value_bytes(batch: &v1::BatchGetResponse) -> Option<usize> {
    let sizes = batch.results.iter().map(|result| match &result.result {
        Some(batch_get_result::Result::Answer(answer)) => answer.value().len(),
        _ => 0,
    });
    sizes.sum::<usize>().checked_div(batch.results.len())
}
