//! The body of an origin's response, read as it arrives.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use holdfast_proto::v1::FailureClass;
use http::{HeaderMap, header::CONTENT_TYPE};
use http_body::Body as _;
use http_body_util::BodyExt as _;

use crate::{
    FetchFailed, body,
    http::{
        CompleteBody,
        client::{Client, is_unexpected_eof},
        connection::Connection,
        stream::SMALL_READ_BYTES,
        upload::RunningUpload,
    },
};

/// The most that is read ahead. It is less than a connection's own buffer, so it needs no budget.
pub const READ_AHEAD_BYTES: usize = 64 << 10;

/// Smaller chunks that follow each other within the delay are merged, because each costs its readers a wake-up and
/// a write. One that follows a pause, as an event does, is not delayed.
const MERGED_BYTES: usize = 16 << 10;
const MERGE_DELAY: Duration = Duration::from_millis(1);

/// A relay's large reads take this much: hyper's largest buffer, once filling and once being sent.
const LARGE_READS_BYTES: usize = 1 << 20;
/// Large reads would save a shorter body little.
const LARGE_READS_AFTER_BYTES: usize = 256 << 10;
/// A relay releases its reservation if the origin pauses for this long, so that an idle stream holds none.
const LARGE_READS_PAUSE: Duration = Duration::from_millis(250);

/// The chunks of a body. An error breaks the body off, so that no caller takes a part for the whole.
pub type BodyStream = BoxStream<'static, Result<Bytes, FetchFailed>>;

/// A body that returns its connection to the pool when it ends.
pub struct OriginBody {
    /// A copy, because a chunk keeps the connection's whole buffer alive.
    buffered: Vec<u8>,
    body: CompleteBody,
    /// `None` once the origin has sent all of it.
    connection: Option<Connection>,
    upload: Option<RunningUpload>,
    client: Arc<Client>,
    idle_timeout: Duration,
    length: Option<u64>,
    is_close_delimited: bool,
    /// Many servers close TLS without `close_notify`. JSON shows by itself whether it is complete.
    allows_abrupt_end: bool,
    /// The failure that follows `buffered`.
    failure: Option<FetchFailed>,
}

/// A body on its way to one reader.
struct BodyRelay<R> {
    origin: OriginBody,
    reserve: Box<dyn Fn(usize) -> Option<R> + Send>,
    /// Allows large reads.
    reservation: Option<Arc<R>>,
    sent_bytes: usize,
}

/// A chunk that keeps its relay's reservation until it has been sent.
struct ReservedChunk<R> {
    chunk: Bytes,
    _reservation: Arc<R>,
}

impl OriginBody {
    pub(super) fn new(
        body: CompleteBody,
        connection: Connection,
        upload: Option<RunningUpload>,
        client: Arc<Client>,
        idle_timeout: Duration,
    ) -> Self {
        let mut new = Self {
            buffered: Vec::new(),
            length: body.size_hint().exact(),
            body,
            connection: Some(connection),
            upload,
            client,
            idle_timeout,
            is_close_delimited: false,
            allows_abrupt_end: false,
            failure: None,
        };
        new.release_if(new.body.is_end_stream());
        new
    }

    pub(super) fn with_framing(self, is_close_delimited: bool, headers: &HeaderMap) -> Self {
        let content_type = headers.get(CONTENT_TYPE).map(|value| value.to_str());
        let is_json = || matches!(content_type, Some(Ok(text)) if body::is_json(text));
        Self {
            is_close_delimited,
            allows_abrupt_end: is_close_delimited && is_json(),
            ..self
        }
    }

    /// Returns the length that the origin has declared.
    pub fn length(&self) -> Option<u64> {
        self.length
    }

    /// Returns whether only the end of the connection marks the end of the body.
    pub fn is_close_delimited(&self) -> bool {
        self.is_close_delimited
    }

    /// Takes the body if all of it has been read ahead.
    pub fn take_whole(&mut self) -> Option<Bytes> {
        if self.connection.is_some() || self.failure.is_some() {
            return None;
        }
        Some(std::mem::take(&mut self.buffered).into())
    }

    /// Returns the next chunk, or `None` at the end. Trailers are dropped. Cancelling this loses nothing.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, FetchFailed> {
        if self.buffered.is_empty() {
            if let Some(failed) = self.failure {
                return Err(failed);
            }
            let merges_until = self.client.clock.monotonic() + MERGE_DELAY;
            let received = tokio::time::timeout(self.idle_timeout, self.receive()).await;
            let Some(chunk) = received.map_err(|_| FailureClass::Timeout)?? else {
                return Ok(None);
            };
            if chunk.len() >= MERGED_BYTES / 4 || self.client.clock.monotonic() >= merges_until {
                return Ok(Some(chunk));
            }
            self.buffered.extend_from_slice(&chunk);
            let _ = tokio::time::timeout(MERGE_DELAY, self.buffer_up_to(MERGED_BYTES)).await;
        }
        Ok(Some(std::mem::take(&mut self.buffered).into()))
    }

    /// Puts back the chunk that was returned last.
    pub fn unread(&mut self, chunk: Bytes) {
        self.buffered = chunk.into();
    }

    /// Streams the body at its reader's pace. It is read in small parts, unless `reserve` grants the bytes for
    /// large ones. It never waits for that, so no reader delays another.
    pub fn into_stream<R: Send + Sync + 'static>(
        self,
        reserve: impl Fn(usize) -> Option<R> + Send + 'static,
    ) -> BodyStream {
        let relay = BodyRelay {
            origin: self,
            reserve: Box::new(reserve),
            reservation: None,
            sent_bytes: 0,
        };
        stream::try_unfold(relay, BodyRelay::next).boxed()
    }

    /// Buffers a small body, or the start of a large one. Cancelling this loses nothing.
    pub(super) async fn read_ahead(&mut self) -> Result<(), FetchFailed> {
        while self.connection.is_some() && self.buffered.len() < READ_AHEAD_BYTES {
            let more = self.buffered.len() + 1;
            let read = tokio::time::timeout(self.idle_timeout, self.buffer_up_to(more)).await;
            if read.is_err() {
                self.failure = Some(FailureClass::Timeout.into());
            }
            if let Some(failed) = self.failure {
                return Err(failed);
            }
        }
        // Only the format shows whether the end of the connection has cut such a body.
        if self.is_close_delimited
            && self.connection.is_none()
            && body::is_truncated_json(&self.buffered)
        {
            return Err(FailureClass::Incomplete.into());
        }
        Ok(())
    }

    /// Reads until `bytes` are buffered, or the body ends or fails.
    async fn buffer_up_to(&mut self, bytes: usize) {
        while self.buffered.len() < bytes {
            let received = self.receive().await;
            self.failure = received.as_ref().err().copied();
            let Ok(Some(chunk)) = received else { break };
            self.buffered.extend_from_slice(&chunk);
        }
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, FetchFailed> {
        if self.connection.is_none() {
            return Ok(None);
        }
        let data = match self.body.frame().await.transpose() {
            Ok(frame) => frame.and_then(|frame| frame.into_data().ok()),
            Err(error) if self.allows_abrupt_end && is_unexpected_eof(&error) => None,
            Err(error) => return Err(self.client.body_failed(error)),
        };
        // A body of known length is not polled after its last byte.
        self.release_if(data.is_none() || self.body.is_end_stream());
        Ok(data)
    }

    fn release_if(&mut self, has_ended: bool) {
        let Some(connection) = self.connection.take_if(|_| has_ended) else {
            return;
        };
        connection.set_small_reads(false);
        let Some(upload) = self.upload.take() else {
            return self.client.keep(connection);
        };
        let (client, pause_max) = (self.client.clone(), self.idle_timeout);
        tokio::spawn(async move {
            if upload.finish(pause_max).await {
                client.keep(connection);
            }
        });
    }
}

impl<R: Send + Sync + 'static> BodyRelay<R> {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, FetchFailed> {
        let Some(mut chunk) = self.receive().await? else {
            return Ok(None);
        };
        self.sent_bytes = self.sent_bytes.saturating_add(chunk.len());
        let fills_reads = chunk.len() > SMALL_READ_BYTES * 3 / 4;
        if self.reservation.is_none() && fills_reads && self.sent_bytes > LARGE_READS_AFTER_BYTES {
            self.reservation = (self.reserve)(LARGE_READS_BYTES).map(Arc::new);
        }
        if let Some(_reservation) = self.reservation.clone() {
            chunk = Bytes::from_owner(ReservedChunk {
                chunk,
                _reservation,
            });
        }
        Ok(Some((chunk, self)))
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, FetchFailed> {
        if self.reservation.is_some() {
            self.set_small_reads(false);
            if let Ok(chunk) = tokio::time::timeout(LARGE_READS_PAUSE, self.origin.chunk()).await {
                return chunk;
            }
            self.reservation = None;
        }
        self.set_small_reads(true);
        self.origin.chunk().await
    }

    fn set_small_reads(&self, are_small: bool) {
        if let Some(connection) = &self.origin.connection {
            connection.set_small_reads(are_small);
        }
    }
}

impl<R> AsRef<[u8]> for ReservedChunk<R> {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}
