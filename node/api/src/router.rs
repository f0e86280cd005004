//! Tells gRPC from plain HTTP on the client port.

use std::{
    convert::Infallible,
    future::ready,
    task::{Context, Poll},
};

use ::http::{Request, Response, Version, header::CONTENT_TYPE};
use futures::future::BoxFuture;
use holdfast_http::{hosts::HostGuard, layer::ResponseBody};
use tower::Service;

use crate::grpc::upgrade;

/// The prefix of every gRPC content type.
const GRPC: &[u8] = b"application/grpc";

/// Routes each request on the client listener to gRPC or plain HTTP, by content type.
#[derive(Debug)]
pub struct ProtocolRouter<G, U, H> {
    pub grpc: G,
    /// Serves the requests for an Exchange stream on a plain connection.
    pub upgrades: U,
    pub http: H,
    pub hosts: HostGuard,
}

type ResponseFuture = BoxFuture<'static, Result<Response<ResponseBody>, Infallible>>;

impl<G, U, H, B> Service<Request<B>> for ProtocolRouter<G, U, H>
where
    G: Service<
            Request<B>,
            Response = Response<ResponseBody>,
            Error = Infallible,
            Future = ResponseFuture,
        >,
    U: Service<Request<B>, Error = Infallible, Future = ResponseFuture>,
    H: Service<Request<B>, Error = Infallible, Future = ResponseFuture>,
{
    type Response = G::Response;
    type Error = G::Error;
    type Future = G::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), G::Error>> {
        // No service applies backpressure, so polling all is harmless.
        std::task::ready!(self.grpc.poll_ready(context))?;
        std::task::ready!(self.upgrades.poll_ready(context))?;
        self.http.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // No browser can send this request, so it may have any host, like gRPC.
        if upgrade::is_requested(&request) {
            return self.upgrades.call(request);
        }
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
