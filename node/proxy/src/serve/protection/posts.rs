//! Finds the reads among the POSTs that pass through as writes.
//!
//! A GraphQL query shows by itself that it is a read. Any other POST counts as one from its third time on, if it
//! gets the same 200 again. A single repetition may be the retry of a write. Only hashes are kept.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use holdfast_policy::proxy::{FingerprintSet, READ_BODY_BYTES_MAX};
use holdfast_proto::peer::ProxyExample;
use holdfast_telemetry::metrics::proxy::Unprotected;
use holdfast_upstream::http::reverse::{decode_small, fields, graphql};
use http::{
    HeaderMap, Method, Response, StatusCode,
    header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE},
};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tonic::{Status, body::Body};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use crate::serve::{ProxiedRequest, Proxy};

/// Responses are compared by this much of their bodies.
const COMPARED_BYTES: usize = 64 << 10;

/// The recent POSTs of one proxy on this node, and the responses to those that have repeated.
#[derive(Default)]
pub(in crate::serve) struct PostHistory(FingerprintSet);

/// The hash of a request's body that streams, with its length. Its clones share it.
#[derive(Clone, Default)]
pub(in crate::serve) struct BodyHash(Arc<Mutex<(Xxh3Default, usize)>>);

/// The body of a response whose start is compared with the earlier ones.
struct WatchedBody {
    body: Body,
    /// `None` once the body has been compared, or has failed.
    post: Option<WatchedPost>,
}

struct WatchedPost {
    proxy: Arc<Proxy>,
    /// The hashes of its target and body.
    request: (u64, u64),
    example: ProxyExample,
    /// The response's `Content-Encoding`.
    coding: HeaderMap,
    start: Vec<u8>,
    /// A body of a declared length is not polled after its last byte.
    start_bytes_max: usize,
}

impl BodyHash {
    pub(in crate::serve) fn add(&self, part: &[u8]) {
        let (hasher, bytes) = &mut *self.0.lock();
        *bytes = bytes.saturating_add(part.len());
        if *bytes <= READ_BODY_BYTES_MAX {
            hasher.update(part);
        }
    }

    fn digest(&self) -> Option<u64> {
        let (hasher, bytes) = &*self.0.lock();
        (*bytes <= READ_BODY_BYTES_MAX).then(|| hasher.digest())
    }
}

impl Proxy {
    /// Counts a POST as unprotected if it turns out to be a read. That may show only as its response is sent.
    pub(in crate::serve) fn watch_post(
        self: &Arc<Self>,
        request: &ProxiedRequest,
        response: &mut Response<Body>,
    ) {
        if response.status() != StatusCode::OK || !request.is_unlisted_post() {
            return;
        }
        if request.is_graphql_query() {
            return self.count_protection(request, Some(Unprotected::Post));
        }
        let Some(body) = request.body_hash() else {
            return;
        };
        let hashes = (xxh3_64(request.plain_target().as_bytes()), body);
        if self.posts.0.insert(hashes) {
            return;
        }
        let headers = response.headers();
        let length = headers.get(CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
        let coding = headers.get(CONTENT_ENCODING).cloned();
        let post = WatchedPost {
            proxy: self.clone(),
            request: hashes,
            example: request.example(Vec::new()),
            coding: HeaderMap::from_iter(coding.map(|coding| (CONTENT_ENCODING, coding))),
            start: Vec::new(),
            start_bytes_max: COMPARED_BYTES.min(length.unwrap_or(usize::MAX)),
        };
        let watched = WatchedBody {
            body: std::mem::take(response.body_mut()),
            post: Some(post),
        };
        *response.body_mut() = Body::new(watched);
    }
}

impl ProxiedRequest {
    fn is_unlisted_post(&self) -> bool {
        let settings = self.settings();
        self.head.method == Method::POST
            && !fields::overrides_method(&self.head.headers)
            && !settings.may_read_by_post(&self.target)
            && !settings.bypass.matches_path(&self.target)
            && !settings.asks_for_latest(&self.target)
    }

    fn is_graphql_query(&self) -> bool {
        let content_type = self.head.headers.get(CONTENT_TYPE);
        let content_type = content_type.and_then(|value| value.to_str().ok());
        self.body.len() <= READ_BODY_BYTES_MAX
            && content_type.is_some_and(|name| graphql::check_query(name, &self.body).is_ok())
    }

    /// Returns `None` if the body is too large to be cached.
    fn body_hash(&self) -> Option<u64> {
        match &self.streamed_body {
            Some(streamed) => streamed.digest(),
            None => (self.body.len() <= READ_BODY_BYTES_MAX).then(|| xxh3_64(&self.body)),
        }
    }
}

impl WatchedPost {
    /// Keeps the next part of the response, and returns whether that completes its start.
    fn add(&mut self, part: &[u8]) -> bool {
        let missing = self.start_bytes_max - self.start.len();
        self.start
            .extend_from_slice(&part[..missing.min(part.len())]);
        part.len() >= missing
    }

    fn compare(self) {
        let start = Bytes::from(self.start);
        let start = decode_small(&self.coding, &start).unwrap_or(start);
        let response = xxh3_64(first_listed_object(&start).unwrap_or(&start));
        // An empty body only acknowledges a write.
        if !start.is_empty() && !self.proxy.posts.0.insert((self.request, response)) {
            let counters = &self.proxy.counters;
            counters.count_protection(Some(Unprotected::PostRead), || self.example);
        }
    }
}

impl http_body::Body for WatchedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let has_start = match (&frame, &mut self.post) {
            (Some(Ok(frame)), Some(post)) => frame.data_ref().is_some_and(|data| post.add(data)),
            (Some(Err(_)), post) => {
                *post = None;
                false
            }
            _ => true,
        };
        if (has_start || self.body.is_end_stream())
            && let Some(post) = self.post.take()
        {
            post.compare();
        }
        Poll::Ready(frame)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Returns the first object in a JSON list, up to the first closing brace. The results of a search repeat, although
/// its duration and ID do not.
fn first_listed_object(body: &[u8]) -> Option<&[u8]> {
    let lists = memchr::memchr_iter(b'[', body);
    let mut members = lists.map(|at| body[at + 1..].trim_ascii_start());
    let object = members.find(|member| member.starts_with(b"{"))?;
    Some(&object[..memchr::memchr(b'}', object)?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_is_compared_by_its_first_result() {
        for (body, expected) in [
            (
                r#"{"took":3,"hits":[ {"id":1},{"id":2}]}"#,
                Some(r#"{"id":1"#),
            ),
            (r#"{"tags":[],"hits":[{"id":1}]}"#, Some(r#"{"id":1"#)),
            (r#"{"id":17,"tags":["a"]}"#, None),
            ("[{", None),
            ("[", None),
        ] {
            let found = first_listed_object(body.as_bytes());
            assert_eq!(found, expected.map(str::as_bytes), "{body}");
        }
    }
}
