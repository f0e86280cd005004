//! Sends requests over pooled connections and reads response bodies.
//!
//! A request is retried only if a reused connection closed without a response. The body size limit
//! is enforced while streaming.

use std::{error::Error as _, io, time::Duration};

use bytes::{Bytes, BytesMut};
use h2::Reason;
use holdfast_proto::v1::FailureClass;
use holdfast_runtime::clock::Clock;
use http::{Response, StatusCode};
use http_body::Body as _;
use http_body_util::BodyExt;
use tower::BoxError;

use super::{
    CompleteBody,
    connection::{Connection, SendError},
    dial::Dialer,
    origin::Origin,
    pool::Pool,
    proxy::ProxyError,
    redirect::AddressPolicy,
    request::OriginRequest,
    socket::DialError,
    upload::Upload,
};
use crate::{
    FetchFailed, Shared,
    bodies::{BodyBudget, BodyPermit, UNBUDGETED_BYTES},
    cause,
};

/// Limits for draining an unwanted body so that its connection can be reused.
const DRAIN_BYTES_MAX: u64 = 16 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

/// Servers keep an idle connection for a second or longer, so none is about to close one of this age.
const WRITE_IDLE_MAX: Duration = Duration::from_millis(500);
/// A server that closes each connection without announcing that has done so within this time.
const UNANNOUNCED_CLOSE_MAX: Duration = Duration::from_millis(50);

/// The most that is allocated for a body before it arrives.
const RESERVED_BYTES_MAX: u64 = 64 << 10;

/// The HTTP client of one upstream.
#[derive(Debug)]
pub(super) struct Client {
    /// The upstream's name.
    name: String,
    pub(super) dialer: Dialer,
    pool: Pool,
    pub(super) budget: BodyBudget,
    pub(super) clock: Clock,
}

/// A response whose body is unread, and the connection that carries it.
pub(super) type OpenResponse = (Response<CompleteBody>, Connection);

/// Why a request got no complete response.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("no valid response: {0}")]
    Send(#[from] hyper::Error),
    #[error("the response body is incomplete: {0}")]
    Body(#[source] BoxError),
    #[error("the URL is too long or contains invalid characters")]
    Url,
}

impl Client {
    /// Creates a client that keeps up to `idle_max` idle connections.
    pub(super) fn new(name: &str, dialer: Dialer, idle_max: usize, shared: &Shared) -> Self {
        Self {
            name: name.to_owned(),
            dialer,
            pool: Pool::with_idle_max(idle_max),
            budget: shared.body_budget(),
            clock: shared.clock.clone(),
        }
    }

    /// Sends a request and returns the response head. An origin may close an idle connection at any
    /// time, so a request on a reused connection that closes without a response is retried once on
    /// a new one. This is safe for GET (RFC 9110 §9.2.2) and for the other configured methods,
    /// which are also reads that every refresh repeats.
    pub(super) async fn send(
        &self,
        request: &OriginRequest,
        policy: &AddressPolicy,
    ) -> Result<OpenResponse, FetchFailed> {
        self.checked(Box::pin(self.try_to_send(request, policy)).await)
    }

    /// Sends a request that must not be repeated, on a connection that the origin cannot be about to close.
    pub(super) async fn send_once(
        &self,
        request: &OriginRequest,
        upload: Option<&Upload>,
    ) -> Result<OpenResponse, FetchFailed> {
        self.checked(Box::pin(self.try_to_send_once(request, upload)).await)
    }

    fn checked(
        &self,
        answered: Result<OpenResponse, RequestError>,
    ) -> Result<OpenResponse, FetchFailed> {
        let (response, connection) = answered.map_err(|error| self.failed(&error))?;
        let status = response.status();
        if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED
            && self.dialer.forwarding_proxy(&connection.origin).is_some()
        {
            return Err(self.failed(&RequestError::Dial(ProxyError::Refused(status).into())));
        }
        Ok((response, connection))
    }

    async fn try_to_send(
        &self,
        request: &OriginRequest,
        policy: &AddressPolicy,
    ) -> Result<OpenResponse, RequestError> {
        let origin = Origin::of(&request.url).ok_or(RequestError::Url)?;
        let proxy = self.dialer.forwarding_proxy(&origin);
        let now = self.clock.monotonic();
        let is_suitable = |own: &Connection| match &request.tunnel {
            Some(tunnel) => own.is_tunnelled || !tunnel.is_preferred,
            None => !own.is_tunnelled,
        };
        if let Some(mut used) = self.pool.take(&origin, policy, is_suitable, now).await {
            used.has_repeated_write = false;
            let wire = request.to_send(used.is_http2(), proxy);
            match used.send(wire.ok_or(RequestError::Url)?, None).await {
                Ok(response) => return Ok((response, used)),
                Err(SendError { error, .. }) if !closed_without_response(&error) => {
                    return Err(error.into());
                }
                Err(SendError { error, .. }) => {
                    self.pool.drop_older_than(&used);
                    let upstream = self.name.as_str();
                    tracing::debug!(upstream, %error,
                        "a reused connection closed; retrying on a new one"
                    );
                }
            }
        }
        self.dial_and_send(request, None, policy).await
    }

    async fn try_to_send_once(
        &self,
        request: &OriginRequest,
        upload: Option<&Upload>,
    ) -> Result<OpenResponse, RequestError> {
        let origin = Origin::of(&request.url).ok_or(RequestError::Url)?;
        let policy = &AddressPolicy::Configured;
        let now = self.clock.monotonic();
        let is_suitable = |own: &Connection| takes_write(own, upload.is_some(), now);
        if let Some(mut used) = self.pool.take(&origin, policy, is_suitable, now).await {
            used.has_repeated_write = true;
            let wire = request.to_send(used.is_http2(), self.dialer.forwarding_proxy(&origin));
            match used.send(wire.ok_or(RequestError::Url)?, upload).await {
                Ok(response) => return Ok((response, used)),
                Err(failed) if failed.is_unsent => {}
                Err(failed) if is_refused_stream(&failed.error) => {}
                Err(failed) => return Err(failed.error.into()),
            }
        }
        self.dial_and_send(request, upload, policy).await
    }

    async fn dial_and_send(
        &self,
        request: &OriginRequest,
        upload: Option<&Upload>,
        policy: &AddressPolicy,
    ) -> Result<OpenResponse, RequestError> {
        let origin = Origin::of(&request.url).ok_or(RequestError::Url)?;
        let proxy = self.dialer.forwarding_proxy(&origin);
        let mut new = self
            .dialer
            .dial(&origin, policy, request.tunnel.as_ref())
            .await?;
        if let Some(shared) = new.share().filter(|_| upload.is_none()) {
            self.keep(shared);
        }
        let wire = request.to_send(new.is_http2(), proxy);
        let sent = new.send(wire.ok_or(RequestError::Url)?, upload).await;
        Ok((sent.map_err(|failed| failed.error)?, new))
    }

    /// Reads a whole body. Reserves `reserve_bytes` once it grows past `UNBUDGETED_BYTES`.
    ///
    /// Many servers close TLS without `close_notify`, which looks like truncation (RFC 9112 §9.8).
    /// Set `allows_abrupt_end` for a close-delimited body whose format proves that it is complete.
    pub(super) async fn read(
        &self,
        mut body: CompleteBody,
        bytes_max: u64,
        reserve_bytes: u64,
        allows_abrupt_end: bool,
    ) -> Result<(Bytes, Option<BodyPermit>), FetchFailed> {
        let mut held = None;
        let declared = body.size_hint().exact().unwrap_or(0);
        let mut read = BytesMut::with_capacity(declared.min(RESERVED_BYTES_MAX) as usize);
        while let Some(frame) = body.frame().await {
            let frame = match frame {
                Ok(frame) => frame,
                Err(error) if allows_abrupt_end && is_unexpected_eof(&error) => break,
                Err(error) => return Err(self.body_failed(error)),
            };
            // Ignore trailers.
            let Ok(data) = frame.into_data() else {
                continue;
            };
            let bytes = (read.len() + data.len()) as u64;
            if bytes > bytes_max {
                return Err(FailureClass::TooLarge.into());
            }
            if bytes > UNBUDGETED_BYTES && held.is_none() {
                held = self.budget.reserve(reserve_bytes).await;
            }
            read.extend_from_slice(&data);
        }
        Ok((read.freeze(), held))
    }

    /// Returns a connection to the pool. Its last response must have been read to the end.
    pub(super) fn keep(&self, connection: Connection) {
        self.pool.put(connection, self.clock.monotonic());
    }

    /// Discards a body if it is small and arrives quickly, so that its connection can be reused.
    pub(super) async fn drain(&self, (response, connection): OpenResponse) {
        let mut body = response.into_body();
        let bytes = body.size_hint().exact();
        if bytes.is_none_or(|bytes| bytes > DRAIN_BYTES_MAX) {
            return;
        }
        let drained = async {
            while let Some(frame) = body.frame().await {
                frame?;
            }
            Ok::<_, BoxError>(())
        };
        if let Ok(Ok(())) = tokio::time::timeout(DRAIN_TIMEOUT, drained).await {
            self.keep(connection);
        }
    }

    pub(super) fn body_failed(&self, error: BoxError) -> FetchFailed {
        self.failed(&RequestError::Body(error))
    }

    /// Logs the error and converts it. The cause omits the URL, which would contain the key.
    fn failed(&self, error: &RequestError) -> FetchFailed {
        let cause = cause::chain(error);
        tracing::debug!(upstream = self.name, cause, "fetch failed");
        FetchFailed::from(error.class()).because(cause)
    }
}

impl RequestError {
    fn class(&self) -> FailureClass {
        match self {
            Self::Dial(error) => error.class(),
            Self::Url => FailureClass::Refused,
            Self::Send(_) | Self::Body(_) => FailureClass::Incomplete,
        }
    }
}

/// Returns whether a pooled connection is safe for a write.
fn takes_write(connection: &Connection, is_streamed: bool, now: Duration) -> bool {
    let idle_for = now.saturating_sub(connection.idle_since);
    let is_safe = if connection.is_http2() {
        // A GOAWAY may refuse any request but the first, and a streamed body cannot be sent again.
        !is_streamed
    } else {
        // After an unhandled exception, uvicorn sends 500 and closes without announcing that.
        !connection.has_server_error
            && (connection.has_repeated_write || idle_for >= UNANNOUNCED_CLOSE_MAX)
    };
    is_safe && idle_for < WRITE_IDLE_MAX && !connection.is_tunnelled
}

pub(super) fn is_unexpected_eof(error: &BoxError) -> bool {
    let source = error
        .source()
        .and_then(|source| source.downcast_ref::<io::Error>());
    source.is_some_and(|source| source.kind() == io::ErrorKind::UnexpectedEof)
}

/// Returns whether an HTTP/2 server has declared that it did not process the request (RFC 9113 §8.7).
fn is_refused_stream(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref());
    cause.is_some_and(|h2: &h2::Error| {
        let is_graceful = h2.is_go_away() && h2.reason() == Some(Reason::NO_ERROR);
        h2.is_remote() && (is_graceful || h2.reason() == Some(Reason::REFUSED_STREAM))
    })
}

/// Returns whether the connection closed without a response. A stream reset other than
/// `REFUSED_STREAM` counts as a response and is not retried.
fn closed_without_response(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref());
    let was_answered = cause
        .is_some_and(|h2: &h2::Error| h2.is_reset() && h2.reason() != Some(Reason::REFUSED_STREAM));
    !was_answered && !error.is_parse() && !error.is_user()
}
