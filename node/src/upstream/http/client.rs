//! Requests to origins over connections that are used again, and their answers read whole.
//!
//! Promises that a request is sent twice only over a used connection that ended without an answer, and
//! that a body is bounded while it streams. Must never know what an answer is for.

use std::{error::Error as _, io, time::Duration};

use bytes::{Bytes, BytesMut};
use h2::Reason;
use holdfast_proto::v1::FailureClass;
use holdfast_raft::Clock;
use http::{Response, StatusCode};
use http_body::Body as _;
use http_body_util::BodyExt;
use hyper::body::Incoming;

use super::{
    connection::Connection,
    dial::{DialError, Dialer},
    origin::Origin,
    pool::Pool,
    proxy::ProxyError,
    redirect::Reach,
    request::Asked,
};
use crate::upstream::{
    FetchFailed,
    bodies::{Held, ROOM_FREE_BYTES, Room},
    cause,
};

/// An answer that is not wanted is read so far and so long, to keep its connection.
const DRAIN_BYTES_MAX: u64 = 16 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

/// The connections of one upstream.
#[derive(Debug)]
pub(super) struct Client {
    /// Of the upstream.
    name: String,
    dialer: Dialer,
    pool: Pool,
    pub(super) room: Room,
    clock: Clock,
}

/// The head of an answer, and the connection that its body comes over.
pub(super) type Answered = (Response<Incoming>, Connection);

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoAnswer {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("no valid response: {0}")]
    Send(#[from] hyper::Error),
    #[error("the response body is incomplete: {0}")]
    Body(#[source] hyper::Error),
    #[error("the URL is too long or contains invalid characters")]
    Url,
}

impl Client {
    /// Keeps so many connections that are idle.
    pub(super) fn new(name: &str, dialer: Dialer, idle_max: usize, clock: &Clock) -> Self {
        Self {
            name: name.to_owned(),
            dialer,
            pool: Pool::keeping(idle_max),
            room: Room::default(),
            clock: clock.clone(),
        }
    }

    /// One request and the head of its answer. An origin closes idle connections when it likes,
    /// perhaps just now: what was sent over a used one that ended without an answer is sent once more
    /// over a new one. So may be any GET (RFC 9110 §9.2.2), and any other method that an upstream is
    /// asked with: that is a read too, which each refresh sends again.
    pub(super) async fn send(&self, asked: &Asked, reach: &Reach) -> Result<Answered, FetchFailed> {
        let answered = Box::pin(self.try_to_send(asked, reach)).await;
        let (response, connection) = answered.map_err(|error| self.failed(&error))?;
        let status = response.status();
        if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED
            && self.dialer.forwarding_proxy(&connection.origin).is_some()
        {
            return Err(self.failed(&NoAnswer::Dial(ProxyError::Refused(status).into())));
        }
        Ok((response, connection))
    }

    async fn try_to_send(&self, asked: &Asked, reach: &Reach) -> Result<Answered, NoAnswer> {
        let origin = Origin::of(&asked.url).ok_or(NoAnswer::Url)?;
        let proxy = self.dialer.forwarding_proxy(&origin);
        let now = self.clock.monotonic();
        if let Some(mut used) = self.pool.take(&origin, reach, now).await {
            match used
                .send(asked.to_send(used.is_http2(), proxy).ok_or(NoAnswer::Url)?)
                .await
            {
                Ok(answer) => return Ok((answer, used)),
                Err(error) if !ended_unanswered(&error) => return Err(error.into()),
                Err(error) => {
                    let upstream = self.name.as_str();
                    tracing::debug!(upstream, %error, "a reused connection closed; retrying on a new one");
                }
            }
        }
        let mut new = self.dialer.dial(&origin, reach).await?;
        if let Some(shared) = new.share() {
            self.keep(shared);
        }
        let answer = new
            .send(asked.to_send(new.is_http2(), proxy).ok_or(NoAnswer::Url)?)
            .await?;
        Ok((answer, new))
    }

    /// All of a body, as it comes. Beyond what any may hold it first waits for room, once.
    ///
    /// Many servers close TLS without `close_notify`, which looks like truncation (RFC 9112 §9.8).
    /// Set `allows_abrupt_end` for a close-delimited body whose format proves that it is complete.
    pub(super) async fn read(
        &self,
        mut body: Incoming,
        bytes_max: u64,
        room_bytes: u64,
        allows_abrupt_end: bool,
    ) -> Result<(Bytes, Option<Held>), FetchFailed> {
        let mut held = None;
        let mut read = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let frame = match frame {
                Ok(frame) => frame,
                Err(error) if allows_abrupt_end && is_unexpected_eof(&error) => break,
                Err(error) => return Err(self.failed(&NoAnswer::Body(error))),
            };
            // What is no data are trailers, which nobody asked for.
            let Ok(data) = frame.into_data() else {
                continue;
            };
            let bytes = (read.len() + data.len()) as u64;
            if bytes > bytes_max {
                return Err(FailureClass::TooLarge.into());
            }
            if bytes > ROOM_FREE_BYTES && held.is_none() {
                held = self.room.hold(room_bytes).await;
            }
            read.extend_from_slice(&data);
        }
        Ok((read.freeze(), held))
    }

    /// For another request: its last answer was read to the end.
    pub(super) fn keep(&self, connection: Connection) {
        self.pool.put(connection, self.clock.monotonic());
    }

    /// Reads what nobody wants, if it is little and comes at once: then its connection can be used
    /// again.
    pub(super) async fn drain(&self, (answer, connection): Answered) {
        let mut body = answer.into_body();
        if body
            .size_hint()
            .exact()
            .is_none_or(|bytes| bytes > DRAIN_BYTES_MAX)
        {
            return;
        }
        let drained = async {
            while let Some(frame) = body.frame().await {
                frame?;
            }
            hyper::Result::Ok(())
        };
        if let Ok(Ok(())) = tokio::time::timeout(DRAIN_TIMEOUT, drained).await {
            self.keep(connection);
        }
    }

    /// The cause goes to the log; no URL is in it, for a key would be in that.
    fn failed(&self, error: &NoAnswer) -> FetchFailed {
        let cause = cause::chain(error);
        tracing::debug!(upstream = self.name, cause, "fetch failed");
        FetchFailed::from(error.class()).because(cause)
    }
}

impl NoAnswer {
    fn class(&self) -> FailureClass {
        match self {
            Self::Dial(error) => error.class(),
            Self::Url => FailureClass::Refused,
            Self::Send(_) | Self::Body(_) => FailureClass::Incomplete,
        }
    }
}

fn is_unexpected_eof(error: &hyper::Error) -> bool {
    let source = error
        .source()
        .and_then(|source| source.downcast_ref::<io::Error>());
    source.is_some_and(|source| source.kind() == io::ErrorKind::UnexpectedEof)
}

/// Whether the connection ended with no answer on it. What an origin did answer, if only by ending
/// the one stream, it is not asked again.
fn ended_unanswered(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref());
    let was_answered = cause
        .is_some_and(|h2: &h2::Error| h2.is_reset() && h2.reason() != Some(Reason::REFUSED_STREAM));
    !was_answered && !error.is_parse() && !error.is_user()
}
