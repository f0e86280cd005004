//! The doors: ways to ask the same rules, side by side on the port for clients.
//!
//! ```text
//!                 ┌─ gRPC      ─► grpc ─┐
//! client port ─► layer                  ├─► operation ─► cache (the rules)
//!                 └─ any other ─► http ─┘
//!                                  └─ rest · cachish · dache
//! RESP port   ─► resp ─────────────────► operation ─► cache
//! ```
//! Promises that a door translates and decides nothing: what may be asked, what is counted and what is
//! true is the same through each. Must never know how a value is found.

pub(crate) mod admin;
pub mod diagnosis;
pub mod grpc;
pub(crate) mod http;
pub(crate) mod members;
pub mod peer;
pub mod ready;

mod dispatch;
mod json;
mod layer;
pub(crate) mod resp;

use std::task::{Context, Poll};

use ::http::{Request, header::CONTENT_TYPE};

pub(crate) use self::layer::{AtOnce, Door, Operated, OperationLayer, Talk, authorization_of};
use tower::Service;

/// How every content type of gRPC begins.
const GRPC: &[u8] = b"application/grpc";

/// What listens for clients: each request goes to the door whose language it is in.
#[derive(Debug, Clone)]
pub(crate) struct Doors<G, H> {
    pub(crate) grpc: G,
    pub(crate) http: H,
}

impl<G, H, B> Service<Request<B>> for Doors<G, H>
where
    G: Service<Request<B>>,
    H: Service<Request<B>, Response = G::Response, Error = G::Error, Future = G::Future>,
{
    type Response = G::Response;
    type Error = G::Error;
    type Future = G::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), G::Error>> {
        // None of them ever waits to be ready, and only one is called.
        std::task::ready!(self.grpc.poll_ready(context))?;
        self.http.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let content_type = request.headers().get(CONTENT_TYPE);
        match content_type.is_some_and(|said| said.as_bytes().starts_with(GRPC)) {
            true => self.grpc.call(request),
            false => self.http.call(request),
        }
    }
}
