//! Tells a complete HTTP/2 body from one whose stream was reset.
//!
//! hyper reports `RST_STREAM(NO_ERROR)` as the end of a body, even halfway through it. Node's `destroy()` sends
//! that frame. Every body that is read from another program therefore goes through [`CompleteBody`].

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use http::{Response, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tower::BoxError;

/// A body that fails unless its sender has finished it.
#[derive(Debug)]
pub struct CompleteBody<B = Incoming> {
    body: B,
    /// HTTP/1 needs no check, and `h2` itself compares END_STREAM with the declared length.
    awaits_end_stream: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("the HTTP/2 stream was reset before the end of its body")]
struct StreamReset;

impl<B> CompleteBody<B> {
    /// Wraps the body of a message that has this `version`.
    pub fn new(body: B, version: Version) -> Self {
        Self {
            body,
            awaits_end_stream: version == Version::HTTP_2,
        }
    }

    pub(crate) fn of_response(response: Response<B>) -> Response<Self> {
        let version = response.version();
        response.map(|body| Self::new(body, version))
    }
}

impl<B: Body<Error: Into<BoxError>> + Unpin> Body for CompleteBody<B> {
    type Data = B::Data;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, BoxError>>> {
        Poll::Ready(match ready!(Pin::new(&mut self.body).poll_frame(context)) {
            Some(frame) => Some(frame.map_err(Into::into)),
            None => {
                let is_cut =
                    std::mem::take(&mut self.awaits_end_stream) && !self.body.is_end_stream();
                is_cut.then(|| Err(StreamReset.into()))
            }
        })
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
