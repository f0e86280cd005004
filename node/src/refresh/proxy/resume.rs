//! Continues a body whose leader is lost while it relays it, from a second call.
//!
//! Bytes that a caller has cannot be taken back, so the second response must have the same head, and begin
//! with exactly those bytes. Otherwise its body is cut short.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::ready, stream};
use holdfast_proto::v1::FailureClass;
use http::header::{AGE, CONTENT_ENCODING, CONTENT_LENGTH, DATE, ETAG};
use xxhash_rust::xxh3::Xxh3;

use super::{Disposition, EntryRef, OriginCalls, ProxyRead, Relayed, Reply, StoredUse};
use crate::upstream::{
    FetchFailed,
    http::reverse::{BodyStream, Restriction, StoredResponse},
};

/// How a body fails if the leader is at fault, and not the origin.
pub(super) const LEADER_LOST: FailureClass = FailureClass::Unspecified;

/// A body on its way from the leader.
struct ResumableBody {
    calls: OriginCalls,
    read: ProxyRead,
    head: StoredResponse,
    body: BodyStream,
    sent_bytes: usize,
    sent_hash: Xxh3,
}

impl OriginCalls {
    /// Lets a body that the leader streams outlive that leader, if its request may be sent again.
    pub(super) fn make_resumable(&self, relayed: &mut Relayed, read: &ProxyRead) {
        let headers = &relayed.response.headers;
        // A disposition that is due to the body's size says nothing about the headers.
        let is_reusable = || {
            matches!(
                relayed.disposition,
                Disposition::Unspecified | Disposition::Stored | Disposition::TooLarge
            ) && Restriction::of(headers, true, read.request.is_private()).is_none()
        };
        // Any other response may be a queue's message, and a second call would consume the next.
        let is_repeatable = || headers.contains_key(ETAG) || is_reusable();
        let can_resume = relayed.is_from_leader && relayed.stream.is_some() && is_repeatable();
        let Some(body) = relayed.stream.take_if(|_| can_resume) else {
            return;
        };
        let body = Box::new(ResumableBody {
            calls: self.clone(),
            read: ProxyRead {
                is_outdated: true,
                fallback: StoredUse::Unspecified,
                id: 0,
                ..read.clone()
            },
            head: relayed.response.clone(),
            body,
            sent_bytes: 0,
            sent_hash: Xxh3::new(),
        });
        let parts = stream::try_unfold(Some(body), async |body| match body {
            Some(body) => body.next_part().await,
            None => Ok(None),
        });
        relayed.stream = Some(parts.try_flatten().boxed());
    }
}

impl ResumableBody {
    /// Returns the next chunk, or all the rest once the leader is lost.
    async fn next_part(
        mut self: Box<Self>,
    ) -> Result<Option<(BodyStream, Option<Box<Self>>)>, FetchFailed> {
        match self.body.next().await {
            None => Ok(None),
            Some(Ok(chunk)) => {
                self.sent_bytes += chunk.len();
                self.sent_hash.update(&chunk);
                Ok(Some((once(chunk), Some(self))))
            }
            Some(Err(failed)) if failed.class == LEADER_LOST => {
                let rest = Box::pin(self.rest()).await;
                Ok(Some((rest.ok_or(FailureClass::Incomplete)?, None)))
            }
            Some(Err(failed)) => Err(failed),
        }
    }

    /// Repeats the request. Returns the bytes that the caller lacks, unless the response has changed.
    async fn rest(self: Box<Self>) -> Option<BodyStream> {
        let relayed = match self.calls.answer(&self.read).await {
            Reply::Response { relayed, .. } => relayed,
            Reply::Filled { held, .. } => held.fetch().await?,
            Reply::Stored {
                entry: EntryRef::Pending(fill),
                ..
            } => Relayed::of_fill(&fill, &self.read)?,
            _ => return None,
        };
        if !is_same_head(&self.head, &relayed) {
            return None;
        }
        let whole = relayed.response.body;
        let mut body = relayed.stream.unwrap_or_else(|| once(whole));
        let mut hash = Xxh3::new();
        let mut bytes_to_skip = self.sent_bytes;
        let mut chunk = Bytes::new();
        while bytes_to_skip > 0 {
            chunk = body.next().await?.ok()?;
            let skipped = chunk.split_to(bytes_to_skip.min(chunk.len()));
            hash.update(&skipped);
            bytes_to_skip -= skipped.len();
        }
        (hash.digest128() == self.sent_hash.digest128()).then(|| once(chunk).chain(body).boxed())
    }
}

/// Returns whether the head that the caller has also describes the body of the `second` response.
fn is_same_head(sent: &StoredResponse, second: &Relayed) -> bool {
    let response = &second.response;
    let length = match second.stream {
        Some(_) => response.headers.get(CONTENT_LENGTH).cloned(),
        None => Some(response.body.len().into()),
    };
    let sent_length = sent.headers.get(CONTENT_LENGTH);
    // Any header may describe the body, as a checksum or a signature does.
    let lasting = |response: &StoredResponse| {
        let mut headers = response.headers.clone();
        for name in [AGE, CONTENT_LENGTH, DATE] {
            headers.remove(name);
        }
        headers
    };
    let is_equal = |name| sent.headers.get(&name) == response.headers.get(&name);
    let tag = sent.headers.get(ETAG);
    let is_strong = tag.is_some_and(|tag| tag.as_bytes().starts_with(b"\""));
    sent.status == response.status
        && (sent_length.is_none() || sent_length == length.as_ref())
        && (lasting(sent) == lasting(response)
            || (is_strong && is_equal(ETAG) && is_equal(CONTENT_ENCODING)))
}

fn once(chunk: Bytes) -> BodyStream {
    stream::once(ready(Ok(chunk))).boxed()
}
