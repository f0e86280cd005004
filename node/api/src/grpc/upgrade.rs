//! Carries an Exchange stream on an upgraded HTTP/1.1 connection, for clients whose gRPC library is too slow.
//!
//! The connection's bytes become the request body of the gRPC method, and its response body is written back.
//! Both transports therefore share their framing, admission and limits.

use std::{
    convert::Infallible,
    io,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{BufMut as _, Bytes};
use futures::{
    FutureExt as _, TryFutureExt as _, TryStreamExt as _, channel::oneshot, future::BoxFuture,
};
use holdfast_error::{Error, REASON_TRAILER};
use holdfast_http::{layer::ResponseBody, problem};
use holdfast_net::{Caller, StreamReader};
use http::{
    HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version,
    header::{CONNECTION, CONTENT_TYPE, UPGRADE},
};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    time::timeout,
};
use tokio_util::io::ReaderStream;
use tonic::{Status, body::Body, metadata::GRPC_CONTENT_TYPE};
use tower::Service;

const PATH: &str = "/v1/exchange";
const PROTOCOL: &str = "holdfast-exchange";
const EXCHANGE: &str = "/holdfast.v1.CacheService/Exchange";
/// The first byte of the frame with the trailers, as in gRPC-Web.
const TRAILERS_FLAG: u8 = 0x80;
/// The size of a TLS record.
const READ_BYTES: usize = 16 << 10;
/// A client that takes no byte for this long is disconnected. It has no pings to miss, as it would over gRPC.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Marks the gRPC request that stands for an upgraded connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Upgraded;

/// Answers one connection's request for an upgrade, with the help of its gRPC service.
#[derive(Debug)]
pub struct UpgradeService<S> {
    grpc: S,
    caller: Caller,
}

#[inline]
pub(crate) fn is_requested<B>(request: &Request<B>) -> bool {
    let is_ours = |protocol: &HeaderValue| {
        protocol
            .as_bytes()
            .eq_ignore_ascii_case(PROTOCOL.as_bytes())
    };
    request.version() == Version::HTTP_11
        && request.uri().path() == PATH
        && request.method() == Method::GET
        && request.headers().get(UPGRADE).is_some_and(is_ours)
}

impl<S> UpgradeService<S> {
    pub fn new(grpc: S, caller: Caller) -> Self {
        Self { grpc, caller }
    }
}

impl<S, B> Service<Request<B>> for UpgradeService<S>
where
    S: Service<Request<Body>, Response = Response<ResponseBody>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.grpc.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let (send_reader, reader) = oneshot::channel::<StreamReader>();
        let mut request = request.map(|_| request_body(reader.map_err(io::Error::other)));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static(EXCHANGE);
        request
            .headers_mut()
            .insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        request.extensions_mut().insert(Upgraded);
        let caller = self.caller.clone();
        let response = self.grpc.call(request);
        let switch = move |response: Response<ResponseBody>| {
            let (mut head, replies) = response.into_parts();
            if let Some(status) = head.extensions.get::<Status>() {
                return refusal(status, &head.headers).map(|body| ResponseBody::new(body, None));
            }
            caller.takeover().set(async move |stream| {
                let (reader, writer) = holdfast_net::split(stream);
                // The method has dropped its request only if it has ended, and the replies then say why.
                let _ = send_reader.send(reader);
                if let Err(error) = write_frames(replies, writer, STALL_TIMEOUT).await {
                    tracing::debug!(%error, "an upgraded connection ended");
                }
            });
            head.status = StatusCode::SWITCHING_PROTOCOLS;
            let headers = &mut head.headers;
            headers.remove(CONTENT_TYPE);
            headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
            headers.insert(UPGRADE, HeaderValue::from_static(PROTOCOL));
            Response::from_parts(head, ResponseBody::new(Body::empty(), None))
        };
        response.map_ok(switch).boxed()
    }
}

/// Returns a body with the bytes of a connection that becomes available later.
pub(crate) fn request_body<R: AsyncRead + Send + 'static>(
    reader: impl Future<Output = io::Result<R>> + Send + 'static,
) -> Body {
    let chunks = reader.map_ok(|reader| ReaderStream::with_capacity(reader, READ_BYTES));
    let frames = chunks.try_flatten_stream().map_ok(Frame::data);
    Body::new(StreamBody::new(frames))
}

/// Writes a gRPC response body, which is already framed, and then its trailers. Fails after `stall` without progress.
async fn write_frames(
    mut replies: ResponseBody,
    mut writer: impl AsyncWrite + Unpin,
    stall: Duration,
) -> io::Result<()> {
    while let Some(frame) = replies.frame().await {
        let mut bytes = match frame.map_err(io::Error::other)?.into_data() {
            Ok(messages) => messages,
            Err(frame) => trailers_frame(&frame.into_trailers().unwrap_or_default()),
        };
        while !bytes.is_empty() {
            if timeout(stall, writer.write_buf(&mut bytes)).await?? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        timeout(stall, writer.flush()).await??;
    }
    timeout(stall, writer.shutdown()).await?
}

fn trailers_frame(trailers: &HeaderMap) -> Bytes {
    let lines = trailers
        .iter()
        .flat_map(|(name, value)| [name.as_ref(), b": ".as_slice(), value.as_bytes(), b"\r\n"]);
    let text = lines.collect::<Vec<_>>().concat();
    let mut frame = vec![TRAILERS_FLAG];
    frame.put_u32(text.len() as u32);
    frame.extend(text);
    frame.into()
}

/// Converts the status of a stream that did not begin to an HTTP error.
fn refusal(status: &Status, headers: &HeaderMap) -> Response<Body> {
    let reason = headers.get(REASON_TRAILER);
    problem::of(match reason.and_then(|reason| reason.to_str().ok()) {
        Some(reason) => Error::new(reason.to_owned(), status.message().to_owned()),
        None => Error::internal("the stream could not begin", status.message()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn client_that_stops_reading_is_disconnected() {
        let (writer, _unread) = tokio::io::duplex(8);
        let replies = Body::new(http_body_util::Full::new(Bytes::from_static(&[0; 9])));
        let written = write_frames(ResponseBody::new(replies, None), writer, Duration::ZERO).await;
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
