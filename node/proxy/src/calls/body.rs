//! Buffers a body for its fill, while readers stream it at their own pace.
//!
//! A body takes its upstream's budget only while it arrives. After that it is charged as a hit is, so that slow
//! readers do not keep other bodies from being stored. If buffering stops before the body ends, the call's own
//! reader continues with the origin's connection.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::ready, stream};
use holdfast_fetch::context::NodeContext;
use holdfast_proto::v1::FailureClass;
use holdfast_request::{Operations, Reservation};
use holdfast_telemetry::metrics::ProxyBudget;
use holdfast_upstream::{
    FetchFailed,
    http::{
        Http,
        reverse::{BodyPermit, BodyStream, OriginBody, READ_AHEAD_BYTES},
    },
};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The most that a reader takes at once. It has a copy of that much while the body arrives.
const PART_BYTES: usize = 64 << 10;

/// The part of a body that has arrived.
#[derive(Default)]
pub(super) struct BodyBuffer {
    arrived: watch::Sender<Arrived>,
    /// The unread part, once buffering has stopped.
    rest: Mutex<Option<BodyStream>>,
}

#[derive(Default)]
struct Arrived {
    /// One allocation, so that its size does not depend on the number of chunks.
    growing: Vec<u8>,
    /// Takes the place of `growing` once nothing is added any more.
    sealed: Option<Bytes>,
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
    operations: Arc<Operations>,
    origin: Option<OriginBody>,
    bytes: u64,
    reserved_bytes: u64,
    permits: Vec<BodyPermit>,
}

/// Why a body cannot be buffered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Overflow {
    TooLarge,
    NoBudget,
}

/// A body that no longer grows. It holds response buffers, or else still its upstream's budget.
struct BudgetedBody {
    bytes: Vec<u8>,
    _response: Option<Reservation>,
    _permits: Vec<BodyPermit>,
}

impl BodyWriter {
    pub(super) fn new(origin: OriginBody, node: &NodeContext) -> Self {
        Self {
            buffer: Arc::default(),
            operations: node.operations.clone(),
            origin: Some(origin),
            bytes: 0,
            reserved_bytes: READ_AHEAD_BYTES as u64,
            permits: Vec::new(),
        }
    }

    /// Reserves the declared length, so that the buffer is sure to get the whole body.
    pub(super) fn reserve(&mut self, http: &Http, bytes_max: u64) -> Result<(), Overflow> {
        let length = self.origin.as_ref().and_then(OriginBody::length);
        let length = length.unwrap_or(0);
        self.grow_to(length, http, bytes_max)?;
        let arrived = &self.buffer.arrived;
        arrived.send_modify(|arrived| arrived.growing.reserve_exact(length as usize));
        Ok(())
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
                if let Some(origin) = &mut self.origin {
                    origin.unread(chunk);
                }
                return Ok(Err(overflow));
            }
            self.bytes = bytes;
            let arrived = &self.buffer.arrived;
            arrived.send_modify(|arrived| arrived.growing.extend_from_slice(&chunk));
        }
        self.origin = None;
        Ok(Ok(self.seal()))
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
            let Some(permit) = http.try_reserve_body(more) else {
                self.operations.budget_exhausted(ProxyBudget::Bodies);
                return Err(Overflow::NoBudget);
            };
            self.permits.push(permit);
            self.reserved_bytes += more;
        }
        Ok(())
    }

    /// Returns all that has arrived, and moves its charge to the response buffers if they have room.
    fn seal(&mut self) -> Bytes {
        let mut permits = std::mem::take(&mut self.permits);
        let load = self.operations.load();
        let mut whole = Bytes::new();
        self.buffer.arrived.send_modify(|arrived| {
            let sealed = arrived.sealed.get_or_insert_with(|| {
                let mut bytes = std::mem::take(&mut arrived.growing);
                bytes.shrink_to_fit();
                let is_charged = !permits.is_empty();
                let response = is_charged
                    .then(|| load.try_reserve_fetched(bytes.len()))
                    .flatten();
                if response.is_some() {
                    permits.clear();
                }
                Bytes::from_owner(BudgetedBody {
                    bytes,
                    _response: response,
                    _permits: permits,
                })
            });
            whole = sealed.clone();
        });
        whole
    }

    fn end(&mut self, end: BufferEnd) {
        self.origin = None;
        self.seal();
        self.buffer
            .arrived
            .send_modify(|arrived| _ = arrived.end.get_or_insert(end));
    }
}

impl Drop for BodyWriter {
    fn drop(&mut self) {
        if let Some(rest) = self.origin.take() {
            let operations = self.operations.clone();
            let rest = rest.into_stream(move |bytes| operations.try_reserve_relay(bytes));
            *self.buffer.rest.lock() = Some(rest);
        }
        self.end(BufferEnd::Stopped);
    }
}

impl BodyBuffer {
    /// Streams the body from its start. If buffering stops, only a reader that `takes_rest` gets the remainder.
    pub(super) fn stream(self: Arc<Self>, takes_rest: bool) -> BodyStream {
        // The state ends with the last part, so that the buffer is freed while the remainder streams.
        let parts = stream::try_unfold(Some((self, 0)), move |state| async move {
            let Some((buffer, start)) = state else {
                return Ok(None);
            };
            match buffer.part_from(start).await {
                Ok(part) => {
                    let next = start + part.len();
                    let part = stream::once(ready(Ok(part))).boxed();
                    Ok(Some((part, Some((buffer, next)))))
                }
                Err(BufferEnd::Complete) => Ok(None),
                Err(BufferEnd::Failed(failed)) => Err(failed),
                Err(BufferEnd::Stopped) => {
                    let rest = takes_rest.then(|| buffer.rest.lock().take()).flatten();
                    Ok(Some((rest.ok_or(FailureClass::Incomplete)?, None)))
                }
            }
        });
        parts.try_flatten().boxed()
    }

    async fn part_from(&self, start: usize) -> Result<Bytes, BufferEnd> {
        let mut arrived = self.arrived.subscribe();
        let arrived = arrived.wait_for(|arrived| start < arrived.len() || arrived.end.is_some());
        let arrived = arrived.await.map_err(|_| BufferEnd::Stopped)?;
        let range = start..arrived.len().min(start + PART_BYTES);
        match &arrived.sealed {
            _ if range.is_empty() => Err(arrived.end.unwrap_or(BufferEnd::Stopped)),
            Some(sealed) => Ok(sealed.slice(range)),
            None => Ok(Bytes::copy_from_slice(&arrived.growing[range])),
        }
    }
}

impl Arrived {
    fn len(&self) -> usize {
        self.sealed.as_ref().map_or(self.growing.len(), Bytes::len)
    }
}

impl AsRef<[u8]> for BudgetedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
