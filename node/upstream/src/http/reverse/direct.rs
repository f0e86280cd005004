//! Passes one caller's request to the origin, and streams the response back.
//!
//! A write is sent at most once. Direct calls have their own connections, so a caller that stops
//! reading cannot use up the HTTP/2 window of the shared fetches.

use std::{borrow::Cow, collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::v1::FailureClass;
use http::{
    HeaderMap, Method, StatusCode,
    header::{CONTENT_LENGTH, TRANSFER_ENCODING},
};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::sync::Semaphore;

use super::{Identity, fetch::BodyReport, fields, links};
use crate::{
    FetchFailed, Parts,
    body::is_truncated_json,
    http::{
        Http,
        auth::Auth,
        client::{Client, OpenResponse},
        connection::Connection,
        dial::Dialer,
        redirect::AddressPolicy,
        request::OriginRequest,
        response,
    },
};

/// How long a streamed body may pause.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Less than a connection's own buffer, so it needs no charge.
const READ_AHEAD_BYTES: usize = 64 << 10;

/// A request that is passed through.
pub struct DirectCall {
    pub method: Method,
    pub target: String,
    pub headers: HeaderMap,
    pub body: Bytes,
    pub identity: Identity,
    /// It may change something, so it is sent at most once.
    pub is_write: bool,
}

/// A response whose body is unread.
pub struct DirectResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub retry_after: Option<Duration>,
    /// The start of the body, if it has been read ahead.
    buffered: VecDeque<Bytes>,
    body: Incoming,
    is_close_delimited: bool,
    /// `None` once the body has ended.
    connection: Option<Connection>,
    client: Arc<Client>,
}

/// The connection pools of one upstream's direct calls.
#[derive(Debug)]
pub(in crate::http) struct DirectClients {
    upstream: Arc<Client>,
    /// Presents no client certificate.
    caller: Arc<Client>,
    /// One permit for each call that awaits its response head.
    slots: Semaphore,
}

impl DirectClients {
    pub(in crate::http) fn new(upstream: Dialer, caller: Dialer, parts: Parts<'_>) -> Self {
        let calls = parts.limits.max_concurrent;
        let client = |dialer| Arc::new(Client::new(parts.name, dialer, calls, parts.shared));
        Self {
            upstream: client(upstream),
            caller: client(caller),
            slots: Semaphore::new(calls.min(Semaphore::MAX_PERMITS)),
        }
    }
}

impl Http {
    /// Waits until this node may start another direct call.
    #[doc(hidden)]
    pub async fn direct_slot(&self) -> impl Sized {
        self.direct.slots.acquire().await
    }

    /// Returns whether [`Self::direct_slot`] would not wait now.
    #[doc(hidden)]
    pub fn has_direct_slot(&self) -> bool {
        self.direct.slots.available_permits() > 0
    }

    /// Sends the request to the first endpoint that accepts a connection. It has no timeout.
    #[doc(hidden)]
    pub async fn call_directly(&self, call: &DirectCall) -> Result<DirectResponse, FetchFailed> {
        let mut result = Err(FailureClass::Refused.into());
        for place in self.endpoints() {
            result = Box::pin(self.call_below(place, call)).await;
            match &result {
                Err(failed) if failed.class == FailureClass::Connect => {
                    self.mark_down(place, *failed)
                }
                _ => break,
            }
        }
        result
    }

    /// Returns whether a body that has been read ahead in full reports an error, as a fetch would find.
    #[doc(hidden)]
    pub async fn reports_error(&self, response: &DirectResponse, is_graphql: bool) -> bool {
        let is_whole = response.connection.is_none() && !response.buffered.is_empty();
        if !is_whole || !(is_graphql || self.spec.fail_if().is_some()) {
            return false;
        }
        let body = response.read_so_far();
        let report = self.body_report(&response.headers, &body, false, is_graphql);
        matches!(report.await, Ok(BodyReport::Error(_)))
    }

    async fn call_below(
        &self,
        place: usize,
        call: &DirectCall,
    ) -> Result<DirectResponse, FetchFailed> {
        let is_write = call.is_write;
        let mut headers = fields::end_to_end(call.headers.clone(), |name| {
            fields::is_forwarded(name, is_write)
        });
        fields::join_cookies(&mut headers);
        let (mut request, base) =
            self.request_below(place, &call.target, headers, call.identity)?;
        (request.method, request.body) = (call.method.clone(), call.body.clone());
        let (client, auth) = match call.identity {
            Identity::Upstream => (&self.direct.upstream, self.auth.as_ref()),
            Identity::Caller => (&self.direct.caller, None),
        };
        let mut request: Cow<'_, OriginRequest> = Cow::Owned(request);
        let (received, connection) = if is_write {
            Box::pin(send_write(client, request.to_mut(), auth)).await?
        } else {
            let policy = &AddressPolicy::Configured;
            Self::send_authorized(client, &mut request, policy, auth)
                .await?
                .0
        };
        let is_close_delimited = response::is_close_delimited(&received);
        let (head, body) = received.into_parts();
        if head.status.is_informational() {
            return Err(FailureClass::Malformed.into());
        }
        response::check_transfer_coding(&head.headers)?;
        // hyper has framed the body by its transfer coding, whatever length it declares.
        let is_chunked = head.headers.contains_key(TRANSFER_ENCODING);
        let mut headers =
            fields::end_to_end(head.headers, |name| !is_chunked || name != CONTENT_LENGTH);
        links::generalize(&mut headers, &request, base, &self.credentials);
        let mut response = DirectResponse {
            status: head.status,
            retry_after: response::retry_after(head.status, &headers, self.clock.wall_ms()),
            headers,
            buffered: VecDeque::new(),
            body,
            is_close_delimited,
            connection: Some(connection),
            client: client.clone(),
        };
        response.release_if(response.body.is_end_stream());
        Ok(response)
    }
}

/// Sends a write once. If the origin rejects its credentials, only the next call gets new ones.
async fn send_write(
    client: &Client,
    request: &mut OriginRequest,
    auth: Option<&Auth>,
) -> Result<OpenResponse, FetchFailed> {
    let Some(auth) = auth else {
        return client.send_once(request).await;
    };
    let proof = auth.authorize(request).await?;
    let (response, connection) = client.send_once(request).await?;
    if response.status() == StatusCode::UNAUTHORIZED {
        let renewed = auth.reauthorize(&proof, response.status(), response.headers(), request);
        Box::pin(renewed).await;
    }
    Ok((response, connection))
}

impl DirectResponse {
    pub fn has_body(&self) -> bool {
        self.connection.is_some() || !self.buffered.is_empty()
    }

    /// Takes a body of at most `bytes_max` that has been read ahead in one piece.
    pub fn take_whole_body(&mut self, bytes_max: usize) -> Option<Bytes> {
        let is_whole = self.connection.is_none() && self.buffered.len() == 1;
        self.buffered
            .pop_front_if(|body| is_whole && body.len() <= bytes_max)
    }

    /// Buffers a small body, or the start of a large one. Cancelling this loses nothing.
    pub async fn read_ahead(&mut self) -> Result<(), FetchFailed> {
        let mut bytes = 0;
        while bytes < READ_AHEAD_BYTES
            && let Some(chunk) = self.receive().await?
        {
            bytes += chunk.len();
            self.buffered.push_back(chunk);
        }
        // Only the format shows whether the end of the connection has cut such a body.
        if self.is_close_delimited
            && self.connection.is_none()
            && is_truncated_json(&self.read_so_far())
        {
            return Err(FailureClass::Incomplete.into());
        }
        Ok(())
    }

    /// Returns the next part of the body, or `None` at its end. Trailers are dropped.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, FetchFailed> {
        match self.buffered.pop_front() {
            Some(chunk) => Ok(Some(chunk)),
            None => self.receive().await,
        }
    }

    fn read_so_far(&self) -> Bytes {
        self.buffered.iter().flatten().copied().collect()
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, FetchFailed> {
        if self.connection.is_none() {
            return Ok(None);
        }
        let frame = tokio::time::timeout(BODY_TIMEOUT, self.body.frame()).await;
        let frame = frame.map_err(|_| FailureClass::Timeout)?.transpose();
        let data = frame
            .map_err(|_| FailureClass::Incomplete)?
            .and_then(|frame| frame.into_data().ok());
        // A body of known length is not polled after its last byte.
        self.release_if(data.is_none() || self.body.is_end_stream());
        Ok(data)
    }

    fn release_if(&mut self, has_ended: bool) {
        if let Some(connection) = self.connection.take_if(|_| has_ended) {
            self.client.keep(connection);
        }
    }
}
