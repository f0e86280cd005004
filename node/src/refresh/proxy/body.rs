//! Buffers a body for its fill, while readers stream it at their own pace.
//!
//! If buffering stops before the body ends, the call's own reader continues with the origin's connection.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::ready, stream};
use holdfast_proto::v1::FailureClass;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::upstream::{
    FetchFailed,
    http::{
        Http,
        reverse::{BodyPermit, BodyStream, OriginBody, READ_AHEAD_BYTES},
    },
};

/// The part of a body that has arrived.
#[derive(Default)]
pub(super) struct BodyBuffer {
    arrived: watch::Sender<Arrived>,
    /// The unread part, once buffering has stopped.
    rest: Mutex<Option<OriginBody>>,
    permits: Mutex<Vec<Arc<BodyPermit>>>,
}

#[derive(Default)]
struct Arrived {
    chunks: Vec<Bytes>,
    /// Set once no chunk is added any more.
    end: Option<BufferEnd>,
}

#[derive(Clone, Copy)]
enum BufferEnd {
    Complete,
    Stopped,
    Failed(FetchFailed),
}

/// Reads a body into its buffer. Dropping it hands the unread part over.
pub(super) struct BodyWriter {
    pub(super) buffer: Arc<BodyBuffer>,
    origin: Option<OriginBody>,
    bytes: u64,
    reserved_bytes: u64,
}

/// Why a body cannot be buffered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Overflow {
    TooLarge,
    NoBudget,
}

/// A whole body, which keeps its part of the budget.
struct BudgetedBody {
    bytes: Vec<u8>,
    _permits: Vec<Arc<BodyPermit>>,
}

impl BodyWriter {
    pub(super) fn new(origin: OriginBody) -> Self {
        Self {
            buffer: Arc::default(),
            origin: Some(origin),
            bytes: 0,
            reserved_bytes: READ_AHEAD_BYTES as u64,
        }
    }

    /// Reserves the declared length, so that the buffer is sure to get the whole body.
    pub(super) fn reserve(&mut self, http: &Http, bytes_max: u64) -> Result<(), Overflow> {
        let length = self.origin.as_ref().and_then(OriginBody::length);
        self.grow_to(length.unwrap_or(0), http, bytes_max)
    }

    /// Reads to the end, and returns the whole body. Readers see the end only after [`Self::finish`].
    /// Cancelling this loses nothing.
    pub(super) async fn read(
        &mut self,
        http: &Http,
        bytes_max: u64,
    ) -> Result<Result<Bytes, Overflow>, FetchFailed> {
        while let Some(origin) = &mut self.origin {
            let chunk = match origin.chunk().await {
                Ok(Some(chunk)) => chunk,
                Ok(None) => break,
                Err(failed) => {
                    self.end(BufferEnd::Failed(failed));
                    return Err(failed);
                }
            };
            let bytes = self.bytes + chunk.len() as u64;
            if let Err(overflow) = self.grow_to(bytes, http, bytes_max) {
                self.origin
                    .iter_mut()
                    .for_each(|origin| origin.unread(chunk.clone()));
                return Ok(Err(overflow));
            }
            self.bytes = bytes;
            // A chunk keeps the connection's whole buffer alive, which the budget does not cover.
            let chunk = Bytes::copy_from_slice(&chunk);
            self.buffer
                .arrived
                .send_modify(|arrived| arrived.chunks.push(chunk));
        }
        self.origin = None;
        let whole = Bytes::from_owner(BudgetedBody {
            bytes: self.buffer.arrived.borrow().chunks.concat(),
            _permits: self.buffer.permits.lock().clone(),
        });
        // Readers continue from the copy, so that the body is in memory only once.
        self.buffer.arrived.send_modify(|arrived| {
            let mut rest = whole.clone();
            for chunk in &mut arrived.chunks {
                *chunk = rest.split_to(chunk.len());
            }
        });
        Ok(Ok(whole))
    }

    /// Ends a body that has been read, with the result of checking it.
    pub(super) fn finish(mut self, checked: Result<(), FetchFailed>) {
        self.end(checked.map_or_else(BufferEnd::Failed, |()| BufferEnd::Complete));
    }

    fn grow_to(&mut self, bytes: u64, http: &Http, bytes_max: u64) -> Result<(), Overflow> {
        if bytes > bytes_max {
            return Err(Overflow::TooLarge);
        }
        if bytes > self.reserved_bytes {
            let more = (bytes - self.reserved_bytes).max(READ_AHEAD_BYTES as u64);
            let permit = http.try_reserve_body(more).ok_or(Overflow::NoBudget)?;
            self.buffer.permits.lock().push(Arc::new(permit));
            self.reserved_bytes += more;
        }
        Ok(())
    }

    fn end(&mut self, end: BufferEnd) {
        self.origin = None;
        self.buffer
            .arrived
            .send_modify(|arrived| _ = arrived.end.get_or_insert(end));
    }
}

impl Drop for BodyWriter {
    fn drop(&mut self) {
        *self.buffer.rest.lock() = self.origin.take();
        self.end(BufferEnd::Stopped);
    }
}

impl BodyBuffer {
    /// Streams the body from its start. If buffering stops, only a reader that `takes_rest` gets the remainder.
    pub(super) fn stream(self: Arc<Self>, takes_rest: bool) -> BodyStream {
        // The state ends with the last part, so that the buffer is freed while the remainder streams.
        let parts = stream::try_unfold(Some((self, 0)), move |state| async move {
            let Some((buffer, index)) = state else {
                return Ok(None);
            };
            match buffer.chunk(index).await {
                Ok(chunk) => {
                    let part = stream::once(ready(Ok(chunk))).boxed();
                    Ok(Some((part, Some((buffer, index + 1)))))
                }
                Err(BufferEnd::Complete) => Ok(None),
                Err(BufferEnd::Failed(failed)) => Err(failed),
                Err(BufferEnd::Stopped) => {
                    let rest = takes_rest.then(|| buffer.rest.lock().take()).flatten();
                    let rest = rest.ok_or(FailureClass::Incomplete)?;
                    Ok(Some((rest.into_stream(), None)))
                }
            }
        });
        parts.try_flatten().boxed()
    }

    async fn chunk(&self, index: usize) -> Result<Bytes, BufferEnd> {
        let mut arrived = self.arrived.subscribe();
        let arrived =
            arrived.wait_for(|arrived| index < arrived.chunks.len() || arrived.end.is_some());
        let arrived = arrived.await.map_err(|_| BufferEnd::Stopped)?;
        let end = arrived.end.unwrap_or(BufferEnd::Stopped);
        arrived.chunks.get(index).cloned().ok_or(end)
    }
}

impl AsRef<[u8]> for BudgetedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
