//! The gRPC and HTTP front ends, and the admin and peer services.
//!
//! ```text
//!                 ┌─ gRPC      ─► grpc ─┐
//! client port ─► layer                  ├─► request ─► cache
//!                 └─ any other ─► http ─┘
//!                                  └─ rest · cachish · dache
//! proxy ports ─► proxy ────────────────► request ─► cache
//! ```
//! A front end only translates. Permissions, metrics and cache semantics are the same for all of them.

pub(crate) mod admin;
pub mod diagnosis;
pub(crate) mod dispatch;
pub(crate) mod fanout;
pub mod grpc;
pub(crate) mod http;
pub(crate) mod members;
pub mod peer;
pub mod ready;
pub(crate) mod relay;
pub(crate) mod usage;

mod hosts;
mod json;
pub(crate) mod layer;
mod reconnect;

use std::{
    convert::Infallible,
    future::ready,
    task::{Context, Poll},
};

use ::http::{Request, Response, Version, header::CONTENT_TYPE};
use futures::future::BoxFuture;

pub(crate) use self::hosts::{AllowedHosts, HostGuard};
use self::layer::ResponseBody;
pub(crate) use self::layer::{
    EarlyResponse, FrontEnd, OperationService, ProtocolAdapter, authorization_of,
};
pub(crate) use self::reconnect::{ClosePolicy, Reconnect};
use tower::Service;

/// The prefix of every gRPC content type.
const GRPC: &[u8] = b"application/grpc";

/// Routes each request on the client listener to gRPC or plain HTTP, by content type.
#[derive(Debug)]
pub(crate) struct ProtocolRouter<G, H> {
    pub(crate) grpc: G,
    pub(crate) http: H,
    pub(crate) hosts: HostGuard,
}

type ResponseFuture = BoxFuture<'static, Result<Response<ResponseBody>, Infallible>>;

impl<G, H, B> Service<Request<B>> for ProtocolRouter<G, H>
where
    G: Service<
            Request<B>,
            Response = Response<ResponseBody>,
            Error = Infallible,
            Future = ResponseFuture,
        >,
    H: Service<Request<B>, Error = Infallible, Future = ResponseFuture>,
{
    type Response = G::Response;
    type Error = G::Error;
    type Future = G::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), G::Error>> {
        // Neither service applies backpressure, so polling both is harmless.
        std::task::ready!(self.grpc.poll_ready(context))?;
        self.http.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let content_type = request.headers().get(CONTENT_TYPE);
        let is_grpc = content_type.is_some_and(|value| value.as_bytes().starts_with(GRPC));
        // gRPC clients send any authority, such as a resolver's name. No browser speaks HTTP/2 without TLS.
        let is_grpc_client = is_grpc && request.version() == Version::HTTP_2;
        if !is_grpc_client && let Err(refusal) = self.hosts.check(&request) {
            return Box::pin(ready(Ok(refusal.map(|body| ResponseBody::new(body, None)))));
        }
        if is_grpc {
            self.grpc.call(request)
        } else {
            self.http.call(request)
        }
    }
}
