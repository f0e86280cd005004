//! The one layer around every request of the client listener: what `operation` does around one
//! question, for one that comes as an HTTP request, whichever door it comes through.
//!
//! Promises that a request is refused before a byte of it is read, that its bytes are counted as they
//! arrive, because not every door announces them, and that it is under way until the last byte of its
//! answer is taken. Must never know what a request asks for: only its headers and its size.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, header::AUTHORIZATION};
use http_body::{Frame, SizeHint};
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Status, body::Body};
use tower::{Layer, Service};

use crate::{
    error::{Code, Error},
    net::Caller,
    request::{Operation, Operations, Permit},
    telemetry::{
        methods::{Kind, Method},
        request,
        trace::Trace,
    },
};

/// An answer that takes nobody's work. Boxed, because few requests have one.
pub(crate) type AtOnce = Box<http::Response<Body>>;

/// A way to ask over HTTP.
pub(crate) trait Door: Clone + Send + 'static {
    type Talk: Talk;

    /// What a request asks for, by its head. Where that is nothing of the rules, its answer.
    fn take<B>(
        &self,
        request: &mut http::Request<B>,
    ) -> Result<(&'static Method, Self::Talk), AtOnce>;
}

/// One request's side of a door: what it says in its headers, and how it is answered.
pub(crate) trait Talk: Send + 'static {
    /// As the caller named it.
    fn timeout(&self, headers: &HeaderMap) -> Option<Duration>;

    /// Checks the request before any of its body is read.
    fn before_body(&self, _operation: &Operation) -> Result<(), Error> {
        Ok(())
    }

    fn refuse(&self, error: Error) -> http::Response<Body>;

    /// An answer as the caller gets it, and how the request ended, where the rules have not said so.
    fn end(
        &self,
        answer: http::Response<Body>,
        method: &Method,
    ) -> (http::Response<Body>, Option<Code>);
}

#[derive(Debug, Clone)]
pub(crate) struct OperationLayer<D> {
    door: D,
    operations: Arc<Operations>,
}

#[derive(Debug, Clone)]
pub(crate) struct Operated<S, D> {
    inner: S,
    door: D,
    operations: Arc<Operations>,
}

/// A request's body; its bytes count while their operation is under way.
#[derive(Debug)]
pub(crate) struct Arriving<B> {
    body: B,
    operation: Arc<Operation>,
    /// Its place is others' until more of it comes.
    is_aside: bool,
}

/// An answer's body, which keeps its operation under way.
#[derive(Debug)]
pub(crate) struct Leaving {
    body: Body,
    operation: Option<Arc<Operation>>,
}

/// Bytes of an answer, and what they take: HTTP/2 holds them back long after the body that they came
/// from is gone.
struct Taking {
    bytes: Bytes,
    _room: Option<OwnedSemaphorePermit>,
    _operation: Arc<Operation>,
}

impl<D> OperationLayer<D> {
    pub(crate) fn new(door: D, operations: Arc<Operations>) -> Self {
        Self { door, operations }
    }
}

impl<S, D: Clone> Layer<S> for OperationLayer<D> {
    type Service = Operated<S, D>;

    fn layer(&self, inner: S) -> Operated<S, D> {
        Operated {
            inner,
            door: self.door.clone(),
            operations: self.operations.clone(),
        }
    }
}

impl<S, D, B> Service<http::Request<B>> for Operated<S, D>
where
    D: Door,
    S: Service<
            http::Request<Arriving<B>>,
            Response = http::Response<Body>,
            Error = Infallible,
            Future: Send + 'static,
        >,
{
    type Response = http::Response<Leaving>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<B>) -> Self::Future {
        let at_once = |answer: http::Response<Body>| -> Self::Future {
            Box::pin(std::future::ready(Ok(
                answer.map(|body| Leaving::new(body, None))
            )))
        };
        let (method, talk) = match self.door.take(&mut request) {
            Ok(taken) => taken,
            Err(answer) => return at_once(*answer),
        };
        let trace = match method.rpc() {
            Some(name) => Trace::of_client(request.headers(), || request::span(name)),
            None => Trace::Outside,
        };
        let caller = request.extensions().get::<Caller>().cloned();
        let timeout = talk.timeout(request.headers());
        let begun = trace.enter(|| {
            let authorization = authorization_of(request.headers());
            self.operations
                .begin(method, timeout, caller, authorization)
        });
        let operation = match begun {
            Ok(operation) => operation,
            Err(refused) => return at_once(talk.refuse(refused)),
        };
        if let Err(refused) = trace.enter(|| talk.before_body(&operation)) {
            operation.ended(refused.code(), "");
            return at_once(talk.refuse(refused));
        }
        request.extensions_mut().insert(operation.clone());
        let arriving = request.map(|body| Arriving {
            body,
            operation: operation.clone(),
            is_aside: false,
        });
        let answer = trace.enter(|| self.inner.call(arriving));
        Box::pin(trace.within(answered(operation, talk, answer)))
    }
}

async fn answered(
    operation: Arc<Operation>,
    talk: impl Talk,
    answer: impl Future<Output = Result<http::Response<Body>, Infallible>>,
) -> Result<http::Response<Leaving>, Infallible> {
    let answer = match operation.in_time_with_request(answer).await {
        Ok(Ok(answer)) => answer,
        Err(late) => talk.refuse(late),
    };
    let (answer, ended) = talk.end(answer, operation.method());
    if let Some(code) = ended {
        operation.ended(code, "");
    }
    Ok(answer.map(|body| Leaving::new(body, Some(operation))))
}

/// Who shows two shows none that can be read.
pub(crate) fn authorization_of(headers: &HeaderMap) -> Option<&[u8]> {
    let mut shown = headers.get_all(AUTHORIZATION).iter();
    let first = shown.next()?;
    Some(match shown.next() {
        Some(_) => b"",
        None => first.as_bytes(),
    })
}

impl<B> http_body::Body for Arriving<B>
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
            self.step_aside();
            return Poll::Pending;
        };
        self.step_back();
        let Some(frame) = frame else {
            self.operation.request_has_come();
            return Poll::Ready(None);
        };
        let frame = match frame {
            Ok(frame) => frame,
            Err(error) => return Poll::Ready(Some(Err(Status::from_error(error.into())))),
        };
        if self.body.is_end_stream() {
            self.operation.request_has_come();
        }
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        let counted = self.operation.request_came(bytes);
        Poll::Ready(Some(counted.map(|()| frame).map_err(Status::from)))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl<B> Arriving<B> {
    fn step_aside(&mut self) {
        let is_bounded = self.operation.method().kind != Kind::Endless;
        let place = self.operation.call().permit().filter(|_| is_bounded);
        self.is_aside = self.is_aside || place.is_some_and(Permit::step_aside);
    }

    fn step_back(&mut self) {
        if std::mem::take(&mut self.is_aside)
            && let Some(place) = self.operation.call().permit()
        {
            place.step_back();
        }
    }
}

impl<B> Drop for Arriving<B> {
    fn drop(&mut self) {
        self.step_back();
    }
}

impl Leaving {
    /// Wraps the body of a response. `operation` is `None` if the request never waited.
    pub(super) fn new(body: Body, operation: Option<Arc<Operation>>) -> Self {
        Self { body, operation }
    }

    fn taken(&self, bytes: Bytes) -> Bytes {
        let Some(operation) = self.operation.clone() else {
            return bytes;
        };
        let place = operation.call().permit();
        Bytes::from_owner(Taking {
            _room: place.and_then(|place| place.answered(bytes.len())),
            _operation: operation,
            bytes,
        })
    }
}

impl http_body::Body for Leaving {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        frame.map(|frame| Some(frame?.map(|frame| frame.map_data(|bytes| self.taken(bytes)))))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl AsRef<[u8]> for Taking {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
