//! Frames a unary Get without tonic, which costs more than the lookup itself. A request that is
//! compressed, malformed or slow to arrive goes to tonic untouched, and takes the same read path there.

use std::{
    collections::VecDeque,
    convert::Infallible,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::{Buf as _, BufMut as _, Bytes};
use holdfast_cache::{
    Cache,
    dispatch::{self, Reader},
};
use holdfast_error::Error;
use holdfast_http::layer::{ProtocolAdapter as _, ResponseBody, authorization_of};
use holdfast_proto::v1;
use holdfast_request::{HttpSession, Operation};
use holdfast_telemetry::{methods::Method, request, trace::Trace};
use http::{HeaderMap, HeaderValue, Version, header::CONTENT_TYPE};
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use prost::Message as _;
use tonic::{Status, metadata::GRPC_CONTENT_TYPE};
use tower::Service;

use super::{GRPC_ENCODING, GRPC_STATUS, Grpc, PREFIX_BYTES, routing, session::SessionTokens};

const GET: &str = "/holdfast.v1.CacheService/Get";
/// A request with more frames goes to tonic.
const FRAMES_MAX: usize = 3;
/// How long to wait for the message. Many clients send it shortly after the headers.
const MESSAGE_WAIT: Duration = Duration::from_millis(10);

type ResponseFuture =
    Pin<Box<dyn Future<Output = Result<http::Response<ResponseBody>, Infallible>> + Send>>;

/// Serves the unary Gets of one connection, and passes all other requests to an inner service.
pub struct GetService<S>(Arc<GetHandler<S>>);

/// Shared with the Gets that wait.
struct GetHandler<S> {
    cache: Arc<Cache>,
    session: Arc<HttpSession>,
    inner: Mutex<S>,
}

enum GetReply {
    Ready(ResponseFuture),
    Pending(ResponseFuture),
}

/// A request body that replays the frames already read from it.
#[derive(Debug)]
pub(crate) struct BufferedBody<B: Body> {
    frames: VecDeque<Result<Frame<B::Data>, B::Error>>,
    /// Whether the body has ended.
    is_whole: bool,
    body: B,
}

/// A response body of one message and the OK trailers.
struct UnaryBody {
    message: Option<Bytes>,
    is_over: bool,
}

impl<S> GetService<S> {
    pub fn new(inner: S, cache: Arc<Cache>, session: Arc<HttpSession>) -> Self {
        Self(Arc::new(GetHandler {
            cache,
            session,
            inner: Mutex::new(inner),
        }))
    }
}

impl<S: Send + 'static> GetHandler<S> {
    /// Serves the request if its message has arrived and can be decoded.
    fn answer<B>(self: &Arc<Self>, request: &http::Request<BufferedBody<B>>) -> Option<GetReply>
    where
        B: Body<Data = Bytes> + Unpin,
    {
        let mut get = v1::GetRequest::decode(request.body().message()?).ok()?;
        let headers = request.headers();
        let mut session = SessionTokens::of(headers).ok()?;
        session.merge_into(&mut get.token);
        let trace = Trace::of_client(headers, || {
            request::span(Method::GET.rpc().unwrap_or_default())
        });
        let admission = self.session.admission(authorization_of(headers));
        let mut reader = Reader::new(&self.cache, &admission);
        let response = match reader.get(get, &trace) {
            Ok(dispatch::Read::Ready(answer)) => reader.response(answer),
            Ok(dispatch::Read::Pending(get)) => {
                let (handler, admission) = (self.clone(), admission.clone());
                let timeout = Grpc.timeout(headers);
                return Some(GetReply::Pending(Box::pin(trace.within(async move {
                    let (cache, is_remote) = (&handler.cache, get.is_remote());
                    let mut response = match get.run(cache, admission, timeout).await {
                        Ok((response, operation)) => frame(Ok(response), Some(operation), session),
                        Err(error) => frame(Err(error), None, session),
                    };
                    if is_remote {
                        routing::add_shard_leaders(cache, response.headers_mut());
                    }
                    Ok(response)
                }))));
            }
            Err(error) => Err(error),
        };
        let response = frame(response, None, session);
        Some(GetReply::Ready(Box::pin(std::future::ready(Ok(response)))))
    }
}

fn frame(
    response: Result<v1::GetResponse, Error>,
    operation: Option<Arc<Operation>>,
    session: SessionTokens,
) -> http::Response<ResponseBody> {
    let response = match response {
        Ok(response) => {
            let mut framed = http::Response::new(tonic::body::Body::new(UnaryBody::of(&response)));
            framed.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
            session.add_header(&response, framed.headers_mut());
            framed
        }
        Err(error) => Grpc.refuse(error),
    };
    response.map(|body| ResponseBody::new(body, operation))
}

fn is_plain_get<B>(request: &http::Request<B>) -> bool {
    request.uri().path() == GET
        && request.version() == Version::HTTP_2
        && !request.headers().contains_key(&GRPC_ENCODING)
}

impl<S, B> Service<http::Request<B>> for GetService<S>
where
    S: Service<
            http::Request<BufferedBody<B>>,
            Response = http::Response<ResponseBody>,
            Error = Infallible,
            Future = ResponseFuture,
        > + Send
        + 'static,
    B: Body<Data = Bytes, Error: Send> + Send + Unpin + 'static,
{
    type Response = http::Response<ResponseBody>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.inner.lock().poll_ready(context)
    }

    fn call(&mut self, request: http::Request<B>) -> ResponseFuture {
        let is_plain_get = is_plain_get(&request);
        let mut request = request.map(|body| BufferedBody {
            frames: VecDeque::new(),
            is_whole: false,
            body,
        });
        if !is_plain_get {
            return self.0.inner.lock().call(request);
        }
        // A no-op waker suffices, because the next poll registers a real one.
        let mut now = Context::from_waker(Waker::noop());
        if request.body_mut().poll_buffer(&mut now).is_ready() {
            return match self.0.answer(&request) {
                Some(GetReply::Ready(response)) => {
                    self.0.session.caller().note_ready_response();
                    response
                }
                Some(GetReply::Pending(response)) => response,
                None => self.0.inner.lock().call(request),
            };
        }
        let handler = self.0.clone();
        Box::pin(async move {
            let whole = poll_fn(|context| request.body_mut().poll_buffer(context));
            let _ = tokio::time::timeout(MESSAGE_WAIT, whole).await;
            let response = match handler.answer(&request) {
                Some(GetReply::Ready(response) | GetReply::Pending(response)) => response,
                None => handler.inner.lock().call(request),
            };
            response.await
        })
    }
}

impl<B: Body<Data = Bytes> + Unpin> BufferedBody<B> {
    /// Buffers frames until the body ends or `FRAMES_MAX` is reached.
    fn poll_buffer(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while !self.is_whole && self.frames.len() < FRAMES_MAX {
            let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(context));
            // An error also ends the body.
            self.is_whole = frame.as_ref().is_none_or(Result::is_err) || self.body.is_end_stream();
            self.frames.extend(frame);
        }
        Poll::Ready(())
    }

    /// Returns the request's message, if it arrived complete and uncompressed in one frame.
    fn message(&self) -> Option<Bytes> {
        let mut message = Bytes::new();
        for frame in self.frames.iter().filter(|_| self.is_whole) {
            let part = frame.as_ref().ok()?.data_ref()?;
            match (message.is_empty(), part.is_empty()) {
                (true, _) => message = part.clone(),
                // Many clients end the stream with an empty frame.
                (false, true) => {}
                (false, false) => return None,
            }
        }
        let is_whole = message.len() >= PREFIX_BYTES
            && message.get_u8() == 0
            && message.get_u32() as usize == message.len();
        is_whole.then_some(message)
    }
}

impl<B> Body for BufferedBody<B>
where
    B: Body<Data = Bytes, Error: Unpin> + Unpin,
{
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        match self.frames.pop_front() {
            Some(frame) => Poll::Ready(Some(frame)),
            None => Pin::new(&mut self.body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.frames.is_empty() {
            self.body.size_hint()
        } else {
            SizeHint::default()
        }
    }
}

impl UnaryBody {
    fn of(response: &v1::GetResponse) -> Self {
        let length = response.encoded_len();
        let mut message = Vec::with_capacity(PREFIX_BYTES + length);
        message.put_u8(0);
        message.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
        // Encoding into a `Vec` cannot fail.
        let _ = response.encode(&mut message);
        Self {
            message: Some(message.into()),
            is_over: false,
        }
    }
}

impl Body for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(message) = self.message.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        if std::mem::replace(&mut self.is_over, true) {
            return Poll::Ready(None);
        }
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(GRPC_STATUS.clone(), HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_over
    }
}
