//! Sends one request to the origin, and returns the response's head with a body that can stream.
//!
//! A write is sent at most once. A read is sent again only if a reused connection closes without a
//! response, the origin rejects the upstream's token, or another endpoint is tried.

use std::{borrow::Cow, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::v1::FailureClass;
use http::{
    HeaderMap, Method, StatusCode,
    header::{CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING},
};
use url::Position;

use super::{Identity, OriginBody, Tunnel, fields, judged_status, links};
use crate::{
    FetchFailed,
    http::{
        EndpointRegion, Http,
        auth::Auth,
        client::{Client, OpenResponse},
        freshness::{self, ResponseTimes},
        redirect::AddressPolicy,
        request::OriginRequest,
        response, should_fail_over,
        upload::Upload,
    },
};

/// A request to the origin.
pub struct OriginCall<'a> {
    pub method: Method,
    pub target: String,
    pub headers: HeaderMap,
    pub body: Bytes,
    pub identity: Identity,
    pub kind: CallKind<'a>,
    /// How long the head waits for the start of the body. Once a caller has the head, nothing can
    /// replace a body that is cut.
    pub read_ahead: Duration,
    /// How long the body may pause.
    pub idle_timeout: Duration,
    /// A working origin is expected to take long, so silence is no reason to try the next endpoint.
    pub is_slow: bool,
    /// The region whose endpoints come first, in place of this node's.
    pub region: Option<&'a str>,
    /// Another node through which the call can reach the origin.
    pub tunnel: Option<Tunnel>,
}

/// Decides when a call may try again.
pub enum CallKind<'a> {
    /// A read whose response may be stored. It tries the next endpoint after an outage of one. It is
    /// conditional if it has the headers of a stored response, and the source of their validators.
    Fetch(Option<(&'a HeaderMap, u64)>),
    /// Any other read. It tries the next endpoint only if it cannot connect.
    Pass,
    /// A request that may change something.
    Write {
        /// Takes the place of the call's `body`.
        upload: Option<Upload>,
    },
}

/// A response whose body may still be arriving.
pub struct OriginResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: OriginBody,
    pub times: ResponseTimes,
    /// Identifies the endpoint and settings that the response's validators are valid for.
    pub source: u64,
    /// It is a 304 for the validators of [`CallKind::Fetch`].
    pub is_confirmation: bool,
    /// The position of the endpoint that has sent it.
    pub endpoint: usize,
}

impl OriginCall<'_> {
    /// Returns the request's body, if that streams.
    pub fn upload(&self) -> Option<&Upload> {
        match &self.kind {
            CallKind::Write { upload } => upload.as_ref(),
            CallKind::Fetch(_) | CallKind::Pass => None,
        }
    }
}

impl OriginResponse {
    /// Returns the failure that this response stands for, if it counts as one.
    pub fn as_failure(&self) -> FetchFailed {
        let delay = response::retry_after(self.status, &self.headers, self.times.received_ms);
        let status = judged_status(self.status, &self.headers);
        FetchFailed::from_status(status.as_u16().into(), delay)
    }

    pub fn is_event_stream(&self) -> bool {
        let content_type = self.headers.get(CONTENT_TYPE);
        content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream"))
    }
}

impl Http {
    /// Calls the endpoints in turn. Each but the last gets a share of `fetch_timeout` to answer a fetch.
    /// The caller limits the whole call.
    pub async fn call(&self, call: &OriginCall<'_>) -> Result<OriginResponse, FetchFailed> {
        let is_fetch = matches!(call.kind, CallKind::Fetch(_));
        let deadline = self.clock.deadline(self.spec.bounds.fetch_timeout);
        Self::await_credentials(self.client_of(call.identity).1, &deadline).await?;
        let places = self.endpoints_from(call.region);
        let mut result = Err(FailureClass::Refused.into());
        for (tried, &place) in places.iter().enumerate() {
            let left = u32::try_from(places.len() - tried).unwrap_or(u32::MAX);
            let is_timed = is_fetch && left > 1 && !call.is_slow;
            let sent = Box::pin(self.call_below(place, call, is_timed));
            result = if is_timed {
                let timed = tokio::time::timeout(deadline.left() / left, sent).await;
                timed.unwrap_or(Err(FailureClass::Timeout.into()))
            } else {
                sent.await
            };
            let failed = result
                .as_ref()
                .map_or_else(|failed| *failed, OriginResponse::as_failure);
            if failed.class != FailureClass::Connect && !(is_fetch && should_fail_over(failed)) {
                break;
            }
            self.mark_down(place, failed);
        }
        result
    }

    /// Has the next calls prefer another endpoint than one whose body has broken off.
    pub fn note_cut_body(&self, endpoint: usize, failed: FetchFailed) {
        if should_fail_over(failed) {
            self.mark_down(endpoint, failed);
        }
    }

    /// Returns whether a request's signature covers its body, which therefore cannot stream.
    pub fn signs_bodies(&self) -> bool {
        matches!(self.auth, Some(Auth::Signer(_) | Auth::Aws(_)))
    }

    /// Returns the upstream's `fetch_timeout`.
    pub fn fetch_timeout(&self) -> Duration {
        self.spec.bounds.fetch_timeout
    }

    /// Returns the region of each endpoint that names one.
    pub fn regions(&self) -> impl Iterator<Item = &EndpointRegion> {
        self.spec
            .endpoints
            .iter()
            .filter_map(|url| url.region.as_ref())
    }

    /// Returns the region of an endpoint, if the origin has endpoints elsewhere that may lag behind it.
    pub fn region_among_several(&self, endpoint: usize) -> Option<&str> {
        let urls = &self.spec.endpoints;
        let own = &urls.get(endpoint)?.region;
        let has_others = urls.iter().any(|other| other.region != *own);
        Some(&own.as_ref().filter(|_| has_others)?.name)
    }

    fn client_of(&self, identity: Identity) -> (&Arc<Client>, Option<&Auth>) {
        match identity {
            Identity::Upstream => (&self.client, self.auth.as_ref()),
            Identity::Caller => (&self.callers_client, None),
        }
    }

    async fn call_below(
        &self,
        place: usize,
        call: &OriginCall<'_>,
        is_timed: bool,
    ) -> Result<OriginResponse, FetchFailed> {
        let is_write = matches!(call.kind, CallKind::Write { .. });
        let mut headers = fields::end_to_end(call.headers.clone(), |name| {
            fields::is_forwarded(name, is_write)
        });
        fields::join_cookies(&mut headers);
        let (mut request, base) =
            self.request_below(place, &call.target, headers, call.identity)?;
        request.method = call.method.clone();
        request.body = call.body.clone();
        request.tunnel = call.tunnel.clone();
        let (client, auth) = self.client_of(call.identity);
        // Without the query, which may hold a secret.
        let source = self.source(&base[..Position::AfterPath]);
        let requested_ms = self.clock.wall_ms();
        let known = match call.kind {
            CallKind::Fetch(Some((stored, from))) if from == source => {
                let now = ResponseTimes {
                    requested_ms,
                    received_ms: requested_ms,
                };
                freshness::validators(stored, now, source)
            }
            _ => None,
        };
        let (answered, is_conditional) = if let CallKind::Write { upload } = &call.kind {
            let request = Cow::Borrowed(&request);
            let sent = send_write(client, request, upload.as_ref(), auth);
            (Box::pin(sent).await?, false)
        } else {
            let policy = &AddressPolicy::Configured;
            let exchange = self.exchange(client, &request, policy, auth, known.as_ref());
            let exchange = Box::pin(exchange).await?;
            (exchange.answered, exchange.is_conditional)
        };
        let times = ResponseTimes {
            requested_ms,
            received_ms: self.clock.wall_ms(),
        };
        let (received, connection) = answered;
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
        let running = call.upload().and_then(|upload| upload.running(head.status));
        let body = OriginBody::new(body, connection, running, client.clone(), call.idle_timeout);
        let mut response = OriginResponse {
            status: head.status,
            body: body.with_framing(is_close_delimited, &headers),
            headers,
            times,
            source,
            is_confirmation: is_conditional && head.status == StatusCode::NOT_MODIFIED,
            endpoint: place,
        };
        // If a body of known length stalls at its start, the next endpoint can still replace it.
        let read_ahead = if is_timed && response.body.length().is_some() {
            Duration::MAX
        } else {
            call.read_ahead
        };
        if !read_ahead.is_zero() && !response.is_event_stream() {
            let read = tokio::time::timeout(read_ahead, response.body.read_ahead()).await;
            // The status of an error says more than the cut of its body, which the relay repeats.
            if let (Ok(Err(failed)), true) = (read, response.status.is_success()) {
                return Err(failed);
            }
        }
        Ok(response)
    }
}

/// Sends a write once. If the origin rejects its credentials, only the next call gets new ones.
async fn send_write(
    client: &Client,
    mut request: Cow<'_, OriginRequest>,
    upload: Option<&Upload>,
    auth: Option<&Auth>,
) -> Result<OpenResponse, FetchFailed> {
    let Some(auth) = auth else {
        return client.send_once(&request, upload).await;
    };
    let request = request.to_mut();
    let proof = auth.authorize(request).await?;
    let (response, connection) = client.send_once(request, upload).await?;
    if response.status() == StatusCode::UNAUTHORIZED {
        let renewed = auth.reauthorize(&proof, response.status(), response.headers(), request);
        Box::pin(renewed).await;
    }
    Ok((response, connection))
}
