//! Sends a body to its caller at the caller's pace, in bounded memory.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_proto::v1::FailureClass;
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;

use super::Proxy;
use crate::{
    api::layer::reserved,
    request::Operation,
    upstream::{FetchFailed, http::reverse::BodyStream},
};

/// The most that one chunk of a streamed response is charged, which is above what hyper reads at once.
pub(super) const CHUNK_BYTES_MAX: usize = 1 << 20;
/// A larger body is handed to the connection in parts of this size.
const PART_BYTES: usize = 256 << 10;
/// The start of a response is not charged. The number of requests in flight bounds those bytes.
const SMALL_BODY_BYTES: usize = 16 << 10;
/// A chunk counts this many times, for the buffer that it was read into and the one that is filling.
const CHUNK_WEIGHT: usize = 2;
/// How long a chunk waits for its charge.
const CHARGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The body of a response that is being relayed.
struct BodyRelay {
    origin: BodyStream,
    operation: Arc<Operation>,
    sent_bytes: usize,
    streams: Arc<Semaphore>,
}

/// A chunk that is charged until the caller's connection has sent it, so that an idle stream costs nothing.
struct ChargedChunk {
    chunk: Bytes,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Proxy {
    pub(super) fn streamed(&self, origin: BodyStream, operation: Arc<Operation>) -> Body {
        let relay = BodyRelay {
            origin,
            operation,
            sent_bytes: 0,
            streams: self.streams.clone(),
        };
        Body::new(StreamBody::new(stream::try_unfold(relay, BodyRelay::next)))
    }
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

impl BodyRelay {
    async fn next(mut self) -> Result<Option<(Frame<Bytes>, Self)>, FetchFailed> {
        self.operation.wait_for_node();
        let chunk = self.next_chunk().await;
        self.operation.wait_for_client();
        Ok(chunk?.map(|chunk| (Frame::data(chunk), self)))
    }

    async fn next_chunk(&mut self) -> Result<Option<Bytes>, FetchFailed> {
        let Some(mut chunk) = self.origin.next().await.transpose()? else {
            return Ok(None);
        };
        self.sent_bytes = self.sent_bytes.saturating_add(chunk.len());
        if self.sent_bytes > SMALL_BODY_BYTES {
            let bytes = (chunk.len() * CHUNK_WEIGHT).min(CHUNK_BYTES_MAX) as u32;
            let permit = self.streams.clone().acquire_many_owned(bytes);
            let permit = tokio::time::timeout(CHARGE_TIMEOUT, permit).await;
            let _permit = permit.map_err(|_| FailureClass::Overloaded)?.ok();
            chunk = Bytes::from_owner(ChargedChunk { chunk, _permit });
        }
        Ok(Some(chunk))
    }
}

impl AsRef<[u8]> for ChargedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}
