//! Sends a body to its caller at the caller's pace. Only the time in which the caller leaves bytes unread counts
//! against it.

use std::{convert::Infallible, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_http::layer::reserved;
use holdfast_request::Operation;
use holdfast_upstream::http::reverse::BodyStream;
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tonic::body::Body;

/// A larger body is handed to the connection in parts of this size.
const PART_BYTES: usize = 256 << 10;

/// Sends a body as it arrives.
pub(super) fn streamed(origin: BodyStream, operation: Arc<Operation>) -> Body {
    let frames = stream::unfold((origin, operation), |(mut origin, operation)| async move {
        operation.wait_for_node();
        let chunk = origin.next().await;
        operation.wait_for_client();
        Some((chunk?.map(Frame::data), (origin, operation)))
    });
    Body::new(StreamBody::new(frames.fuse()))
}

/// Sends a large body in parts, so that a slow download is not taken for a stalled one.
pub(super) fn whole(body: Bytes, operation: Option<&Arc<Operation>>) -> Body {
    let Some(operation) = operation.filter(|_| body.len() > PART_BYTES).cloned() else {
        return Body::new(Full::new(body));
    };
    // Each part keeps the whole body in memory.
    let body = reserved(body, operation.clone(), usize::MAX);
    let starts = (0..body.len()).step_by(PART_BYTES);
    let parts = stream::iter(starts).map(move |start| {
        operation.wait_for_client();
        let end = body.len().min(start + PART_BYTES);
        Ok::<_, Infallible>(Frame::data(body.slice(start..end)))
    });
    Body::new(StreamBody::new(parts))
}
