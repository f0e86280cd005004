//! The body of an origin's response, read as it arrives.

use std::{collections::VecDeque, sync::Arc, time::Duration};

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

/// The chunks of a body. An error breaks the body off, so that no caller takes a part for the whole.
pub type BodyStream = BoxStream<'static, Result<Bytes, FetchFailed>>;

/// A body that returns its connection to the pool when it ends.
pub struct OriginBody {
    buffered: VecDeque<Bytes>,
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
    /// Why reading ahead has failed.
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
            buffered: VecDeque::new(),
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
        let chunks = Vec::from(std::mem::take(&mut self.buffered));
        // A copy, because a chunk keeps the connection's whole buffer alive.
        Some(chunks.concat().into())
    }

    /// Returns the next chunk, or `None` at the end. Trailers are dropped. Cancelling this loses nothing.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, FetchFailed> {
        match (self.buffered.pop_front(), self.failure) {
            (Some(chunk), _) => Ok(Some(chunk)),
            (None, Some(failed)) => Err(failed),
            (None, None) => self.receive().await,
        }
    }

    /// Puts back the chunk that was returned last.
    pub fn unread(&mut self, chunk: Bytes) {
        self.buffered.push_front(chunk);
    }

    pub fn into_stream(self) -> BodyStream {
        let next = async |mut body: Self| Ok(body.chunk().await?.map(|chunk| (chunk, body)));
        stream::try_unfold(self, next).boxed()
    }

    /// Buffers a small body, or the start of a large one. Cancelling this loses nothing.
    pub(super) async fn read_ahead(&mut self) -> Result<(), FetchFailed> {
        let mut bytes = 0;
        while bytes < READ_AHEAD_BYTES {
            let received = self.receive().await;
            self.failure = received.as_ref().err().copied();
            let Some(chunk) = received? else { break };
            bytes += chunk.len();
            self.buffered.push_back(chunk);
        }
        // Only the format shows whether the end of the connection has cut such a body.
        if self.is_close_delimited
            && self.connection.is_none()
            && body::is_truncated_json(&self.buffered.make_contiguous().concat())
        {
            return Err(FailureClass::Incomplete.into());
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, FetchFailed> {
        if self.connection.is_none() {
            return Ok(None);
        }
        let frame = tokio::time::timeout(self.idle_timeout, self.body.frame()).await;
        let data = match frame.map_err(|_| FailureClass::Timeout)?.transpose() {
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
