//! The service that runs each HTTP or gRPC request as an [`Operation`].
//!
//! A request is admitted before its body is read. Body bytes are counted as they arrive, because not
//! every protocol declares a length. The operation lasts until the last response byte is sent.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use holdfast_error::{Code, Error};
use holdfast_net::Caller;
use holdfast_request::{HttpSession, Operation, Permit, ResponseReservation};
use holdfast_telemetry::{
    methods::{Kind, Method},
    request,
    trace::Trace,
};
use holdfast_upstream::http::CompleteBody;
use http::{HeaderMap, header::AUTHORIZATION};
use http_body::{Frame, SizeHint};
use tonic::{Status, body::Body};
use tower::Service;

/// A response from routing alone, without an operation. Boxed because it is rare.
pub type EarlyResponse = Box<http::Response<Body>>;

/// A protocol served over HTTP.
pub trait FrontEnd: Clone + Send + 'static {
    type Adapter: ProtocolAdapter;

    /// Maps a request head to its API method, or responds directly if it has none. A [`Caller`] that it
    /// leaves in the extensions replaces the connection's.
    fn route<B>(
        &self,
        request: &mut http::Request<B>,
    ) -> Result<(&'static Method, Self::Adapter), EarlyResponse>;
}

/// The protocol-specific handling of one request.
pub trait ProtocolAdapter: Send + 'static {
    /// Returns the timeout that the client specified.
    fn timeout(&self, headers: &HeaderMap) -> Option<Duration>;

    /// Returns false for a request that its handler admits itself, without reading the body. The handler
    /// finds an `Admission` in the extensions. If it starts an operation, it adds that to those of its response.
    fn needs_operation(&self, _headers: &HeaderMap) -> bool {
        true
    }

    /// Checks the request before any of its body is read.
    fn before_body(&self, _operation: &Operation) -> Result<(), Error> {
        Ok(())
    }

    fn refuse(&self, error: Error) -> http::Response<Body>;

    /// Returns the final response, and the code to record if the handler has recorded none.
    fn end(
        &self,
        answer: http::Response<Body>,
        method: &Method,
    ) -> (http::Response<Body>, Option<Code>);
}

/// Serves the requests of one connection.
#[derive(Debug)]
pub struct OperationService<S, D> {
    inner: S,
    front_end: D,
    session: Arc<HttpSession>,
}

/// A request body whose bytes are charged to its operation.
#[derive(Debug)]
pub struct RequestBody<B> {
    body: B,
    /// `None` if the handler admits the request, which then has no body.
    operation: Option<Arc<Operation>>,
    /// Whether the permit is parked until more of the body arrives.
    is_parked: bool,
}

/// A response body that keeps its operation in flight.
#[derive(Debug)]
pub struct ResponseBody {
    body: Body,
    operation: Option<Arc<Operation>>,
}

/// Response bytes with their reservation. HTTP/2 may buffer them long after the body is dropped.
struct ReservedBytes {
    bytes: Bytes,
    _reservation: Option<ResponseReservation>,
    _operation: Arc<Operation>,
}

impl<S, D> OperationService<S, D> {
    pub fn new(inner: S, front_end: D, session: Arc<HttpSession>) -> Self {
        Self {
            inner,
            front_end,
            session,
        }
    }
}

impl<S, D, B> Service<http::Request<B>> for OperationService<S, D>
where
    D: FrontEnd,
    S: Service<
            http::Request<RequestBody<CompleteBody<B>>>,
            Response = http::Response<Body>,
            Error = Infallible,
            Future: Send + 'static,
        >,
{
    type Response = http::Response<ResponseBody>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<B>) -> Self::Future {
        let immediate = |answer: http::Response<Body>| -> Self::Future {
            Box::pin(std::future::ready(Ok(
                answer.map(|body| ResponseBody::new(body, None))
            )))
        };
        let (method, adapter) = match self.front_end.route(&mut request) {
            Ok(routed) => routed,
            Err(answer) => return immediate(*answer),
        };
        let version = request.version();
        let mut request = request.map(|body| CompleteBody::new(body, version));
        let operations = self.session.operations();
        let replaced = request.extensions().get::<Caller>();
        let replaced = replaced.map(|caller| HttpSession::new(operations, caller));
        let session = replaced.as_ref().unwrap_or(&self.session);
        if !adapter.needs_operation(request.headers()) {
            let admission = session.admission(authorization_of(request.headers()));
            request.extensions_mut().insert(admission);
            let request = request.map(|body| RequestBody::new(body, None));
            return Box::pin(answered_by_handler(self.inner.call(request)));
        }
        let trace = match method.rpc() {
            Some(name) => Trace::of_client(request.headers(), || request::span(name)),
            None => Trace::Outside,
        };
        let timeout = adapter.timeout(request.headers());
        let begun = trace.enter(|| {
            let authorization = authorization_of(request.headers());
            operations.begin(method, timeout, Some(session), authorization)
        });
        let operation = match begun {
            Ok(operation) => operation,
            Err(refused) => return immediate(adapter.refuse(refused)),
        };
        if let Err(refused) = trace.enter(|| adapter.before_body(&operation)) {
            operation.ended(refused.code(), "");
            return immediate(adapter.refuse(refused));
        }
        request.extensions_mut().insert(operation.clone());
        if method.kind == Kind::Endless {
            request.extensions_mut().insert(session.caller().clone());
        }
        let arriving = request.map(|body| RequestBody::new(body, Some(operation.clone())));
        let answer = trace.enter(|| self.inner.call(arriving));
        Box::pin(trace.within(answered(operation, adapter, answer)))
    }
}

async fn answered(
    operation: Arc<Operation>,
    adapter: impl ProtocolAdapter,
    answer: impl Future<Output = Result<http::Response<Body>, Infallible>>,
) -> Result<http::Response<ResponseBody>, Infallible> {
    let answer = match operation.in_time_with_request(answer).await {
        Ok(Ok(answer)) => answer,
        Err(late) => adapter.refuse(late),
    };
    let (answer, ended) = adapter.end(answer, operation.method());
    if let Some(code) = ended {
        operation.ended(code, "");
    }
    Ok(answer.map(|body| ResponseBody::new(body, Some(operation))))
}

async fn answered_by_handler(
    answer: impl Future<Output = Result<http::Response<Body>, Infallible>>,
) -> Result<http::Response<ResponseBody>, Infallible> {
    let mut answer = answer.await?;
    let operation = answer.extensions_mut().remove::<Arc<Operation>>();
    Ok(answer.map(|body| ResponseBody::new(body, operation)))
}

/// Returns the `Authorization` header. A repeated header yields an empty value, which is malformed.
pub fn authorization_of(headers: &HeaderMap) -> Option<&[u8]> {
    let mut shown = headers.get_all(AUTHORIZATION).iter();
    let first = shown.next()?;
    Some(match shown.next() {
        Some(_) => b"",
        None => first.as_bytes(),
    })
}

impl<B> http_body::Body for RequestBody<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            self.park();
            return Poll::Pending;
        };
        self.unpark();
        let Some(operation) = &self.operation else {
            return Poll::Ready(None);
        };
        let Some(frame) = frame else {
            operation.mark_request_complete();
            return Poll::Ready(None);
        };
        let frame = match frame {
            Ok(frame) => frame,
            Err(error) => return Poll::Ready(Some(Err(Status::from_error(error.into())))),
        };
        if self.body.is_end_stream() {
            operation.mark_request_complete();
        }
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        let counted = operation.reserve_request_bytes(bytes);
        Poll::Ready(Some(counted.map(|()| frame).map_err(Status::from)))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl<B> RequestBody<B> {
    pub fn new(body: B, operation: Option<Arc<Operation>>) -> Self {
        Self {
            body,
            operation,
            is_parked: false,
        }
    }

    fn park(&mut self) {
        let Some(operation) = &self.operation else {
            return;
        };
        let is_bounded = operation.method().kind != Kind::Endless;
        let permit = operation.call().permit().filter(|_| is_bounded);
        self.is_parked = self.is_parked || permit.is_some_and(Permit::park_if_busy);
    }

    fn unpark(&mut self) {
        if std::mem::take(&mut self.is_parked)
            && let Some(operation) = &self.operation
            && let Some(permit) = operation.call().permit()
        {
            permit.unpark();
        }
    }
}

impl<B> Drop for RequestBody<B> {
    fn drop(&mut self) {
        self.unpark();
    }
}

impl ResponseBody {
    /// Wraps the body of a response. `operation` is `None` if the request never waited.
    pub fn new(body: Body, operation: Option<Arc<Operation>>) -> Self {
        Self { body, operation }
    }

    fn with_reservation(&self, bytes: Bytes) -> Bytes {
        let Some(operation) = self.operation.clone() else {
            return bytes;
        };
        // The last frame takes all that is left, which saves a second release under the budget's lock.
        let is_last = http_body::Body::is_end_stream(self);
        let share = if is_last { usize::MAX } else { bytes.len() };
        reserved(bytes, operation, share)
    }
}

/// Moves up to `share` of an operation's buffer space to `bytes`, which hold it until their last slice is dropped.
pub fn reserved(bytes: Bytes, operation: Arc<Operation>, share: usize) -> Bytes {
    let permit = operation.call().permit();
    Bytes::from_owner(ReservedBytes {
        _reservation: permit.map(|permit| permit.split_reservation(share)),
        _operation: operation,
        bytes,
    })
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        frame.map(|frame| {
            Some(frame?.map(|frame| frame.map_data(|bytes| self.with_reservation(bytes))))
        })
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
