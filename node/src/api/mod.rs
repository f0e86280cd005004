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

mod json;
pub(crate) mod layer;
mod reconnect;

use std::task::{Context, Poll};

use ::http::{Request, header::CONTENT_TYPE};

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
}

impl<G, H, B> Service<Request<B>> for ProtocolRouter<G, H>
where
    G: Service<Request<B>>,
    H: Service<Request<B>, Response = G::Response, Error = G::Error, Future = G::Future>,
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
        if content_type.is_some_and(|value| value.as_bytes().starts_with(GRPC)) {
            self.grpc.call(request)
        } else {
            self.http.call(request)
        }
    }
}
