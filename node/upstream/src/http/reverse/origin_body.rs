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
        upload::RunningUpload,
    },
};

/// The most that is read ahead. It is less than a connection's own buffer, so it needs no budget.
pub const READ_AHEAD_BYTES: usize = 64 << 10;

/// Smaller chunks that follow each other within the delay are merged, because each costs its readers a wake-up and
/// a write. One that follows a pause, as an event does, is not delayed.
const MERGED_BYTES: usize = 16 << 10;
const MERGE_DELAY: Duration = Duration::from_millis(1);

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

    pub fn into_stream(self) -> BodyStream {
        let next = async |mut body: Self| Ok(body.chunk().await?.map(|chunk| (chunk, body)));
        stream::try_unfold(self, next).boxed()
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
