//! The body of a caller's request. If nobody wants the rest of it, that is read and discarded.
//!
//! Many clients send the whole body before they read. Closing the connection under them would replace an early
//! response, such as a 401, by a broken pipe (RFC 9112 §9.6).

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use holdfast_request::Operations;
use holdfast_upstream::http::CompleteBody;
use http::{header::EXPECT, request::Parts};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tower::BoxError;

/// A caller who pauses for this long has seen the response, and stopped.
const DISCARD_PAUSE_MAX: Duration = Duration::from_secs(5);

pub(super) struct CallerBody {
    /// `None` once it has ended or failed.
    body: Option<CompleteBody>,
    /// The caller sends nothing until the first read asks for it with `100 Continue`.
    is_withheld: bool,
    discard_timeout: Duration,
}

impl CallerBody {
    /// Returns `None` if the request has no body.
    pub(super) fn of(head: &Parts, body: Incoming, operations: &Operations) -> Option<Self> {
        (!body.is_end_stream()).then(|| Self {
            body: Some(CompleteBody::new(body, head.version)),
            is_withheld: head.headers.contains_key(EXPECT),
            discard_timeout: operations.request_timeout(),
        })
    }
}

impl Body for CallerBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.is_withheld = false;
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(body).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        Poll::Ready(frame)
    }

    fn size_hint(&self) -> SizeHint {
        let body = self.body.as_ref();
        body.map_or(SizeHint::with_exact(0), Body::size_hint)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }
}

impl Drop for CallerBody {
    fn drop(&mut self) {
        let rest = self.body.take().filter(|body| !body.is_end_stream());
        if let Some(rest) = rest.filter(|_| !self.is_withheld) {
            // The task ends with the caller's connection at the latest.
            tokio::spawn(tokio::time::timeout(self.discard_timeout, discard(rest)));
        }
    }
}

async fn discard(mut body: CompleteBody) {
    while let Ok(Some(Ok(_))) = tokio::time::timeout(DISCARD_PAUSE_MAX, body.frame()).await {}
}
