//! A connection to one node, with its credentials and the Exchange streams that batch small calls.

use std::{sync::Arc, time::Duration};

use holdfast_proto::v1::{
    self, cache_service_client::CacheServiceClient, exchange_call::Call, exchange_reply::Reply,
};
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::{
    error::malformed_status,
    transport::{
        exchange::{Dispatch, Exchange},
        security::Credentials,
        stub::{self, Channel, timed},
    },
};

/// A larger Set is sent as a unary RPC, so that it does not delay the other calls in a batch.
const SMALL_BYTES: usize = 16 << 10;

/// A connection handle that is cheap to clone.
#[derive(Clone)]
pub(crate) struct Connection(Arc<ConnectionInner>);

struct ConnectionInner {
    channel: Channel,
    /// The same channel without credentials.
    transport: tonic::transport::Channel,
    credentials: Credentials,
    exchange: Exchange,
}

impl Connection {
    pub(crate) fn new(channel: tonic::transport::Channel, credentials: &Credentials) -> Self {
        Self(Arc::new(ConnectionInner {
            channel: Channel::new(channel.clone(), credentials.clone()),
            transport: channel,
            credentials: credentials.clone(),
            exchange: Exchange::default(),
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

    /// Sends a call over an Exchange stream, or returns it if it must be a unary RPC. Its reply is
    /// overdue after `due`.
    #[inline]
    pub(crate) fn share(&self, call: Call, left: Duration, due: Option<Instant>) -> Dispatch {
        match &call {
            Call::Set(set) if set.value.len() > SMALL_BYTES => Dispatch::Unary(Box::new(call)),
            _ => {
                let ConnectionInner {
                    channel, exchange, ..
                } = &*self.0;
                exchange.send(channel, call, || self.trace_parent(), left, due)
            }
        }
    }
}

/// Defines a method for each call that Exchange can carry. `[*]` marks a boxed response.
macro_rules! shared {
    ($($method:ident: $kind:ident($request:ty) -> [$($star:tt)?] $response:ty);+) => {
        impl Connection {$(
            pub(crate) async fn $method(
                self,
                request: $request,
                left: Duration,
            ) -> Result<Response<$response>, Status> {
                match self.share(Call::$kind(request), left, None) {
                    Dispatch::Batched(asked) => {
                        let response = asked.await?.into_response();
                        let (metadata, reply, extensions) = response.into_parts();
                        let Reply::$kind(reply) = reply else {
                            return Err(malformed_status("the reply does not match the request"));
                        };
                        Ok(Response::from_parts(metadata, $($star)? reply, extensions))
                    }
                    Dispatch::Unary(call) => {
                        let Call::$kind(request) = *call else {
                            unreachable!("a call comes back as it was");
                        };
                        // Boxed because few calls need this future, and it is several times larger
                        // than the rest of the call.
                        Box::pin(self.cache().$method(timed(request, left))).await
                    }
                }
            }
        )+}
    };
}

shared!(
    get: Get(v1::GetRequest) -> [*] v1::GetResponse;
    set: Set(v1::SetRequest) -> [] v1::SetResponse;
    touch: Touch(v1::TouchRequest) -> [] v1::TouchResponse;
    delete: Delete(v1::DeleteRequest) -> [] v1::DeleteResponse;
    invalidate: Invalidate(v1::InvalidateRequest) -> [] v1::InvalidateResponse
);
