//! One connection as calls use it: with the credentials that go with each, and the streams that small
//! calls share.

use std::{sync::Arc, time::Duration};

use holdfast_proto::v1::{
    self, cache_service_client::CacheServiceClient, exchange_call::Call, exchange_reply::Reply,
};
use tonic::{Response, Status};

use crate::transport::{
    exchange::{Exchange, Sent},
    security::Credentials,
    stub,
    stub::{Channel, timed},
};

/// A larger value goes by itself: the other calls would wait for it.
const SMALL_BYTES: usize = 16 << 10;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Wire(Arc<Connection>);

struct Connection {
    channel: Channel,
    credentials: Credentials,
    exchange: Exchange,
}

impl Wire {
    pub(crate) fn new(channel: tonic::transport::Channel, credentials: &Credentials) -> Self {
        Self(Arc::new(Connection {
            channel: Channel::new(channel, credentials.clone()),
            credentials: credentials.clone(),
            exchange: Exchange::default(),
        }))
    }

    /// For a call of its own.
    pub(crate) fn channel(&self) -> Channel {
        self.0.channel.clone()
    }

    /// A stub of the cache service, for a call of its own.
    pub(crate) fn cache(&self) -> CacheServiceClient<Channel> {
        stub::cache(self.channel())
    }

    pub(crate) fn is_traced(&self) -> bool {
        self.0.credentials.is_traced()
    }

    /// In whose trace a call is.
    pub(crate) fn trace_parent(&self) -> String {
        self.0.credentials.trace_parent().unwrap_or_default()
    }

    /// Sends a call over a stream that small ones share, if there is one.
    #[inline]
    pub(crate) fn share(&self, call: Call, left: Duration) -> Sent {
        match &call {
            Call::Set(set) if set.value.len() > SMALL_BYTES => Sent::Alone(Box::new(call)),
            _ => {
                let Connection {
                    channel, exchange, ..
                } = &*self.0;
                exchange.send(channel, call, || self.trace_parent(), left)
            }
        }
    }
}

/// The calls that may share a stream. A response with a star is in a box.
macro_rules! shared {
    ($($method:ident: $kind:ident($request:ty) -> [$($star:tt)?] $response:ty);+) => {
        impl Wire {$(
            pub(crate) async fn $method(
                self,
                request: $request,
                left: Duration,
            ) -> Result<Response<$response>, Status> {
                match self.share(Call::$kind(request), left) {
                    Sent::Shared(asked) => {
                        let response = asked.await?.into_response();
                        let (metadata, reply, extensions) = response.into_parts();
                        let Reply::$kind(reply) = reply else {
                            return Err(Status::internal("the reply does not match the request"));
                        };
                        Ok(Response::from_parts(metadata, $($star)? reply, extensions))
                    }
                    Sent::Alone(call) => {
                        let Call::$kind(request) = *call else {
                            unreachable!("a call comes back as it was");
                        };
                        // In a place of its own: few calls need it, and it is several times as large as all
                        // else that a call has.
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
