//! The response headers that describe an answer: its state, age, validator, replica and session token.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use holdfast_cache::read::provenance::Provenance;
use holdfast_http::cache_status::{
    CACHE_STATUS, is_served, state, write_cache_status, write_number,
};
use holdfast_proto::v1;
use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{AGE, CACHE_CONTROL, ETAG},
};
use smallvec::SmallVec;

use super::read::TOKEN;

const STATE: HeaderName = HeaderName::from_static("holdfast-state");
const REPLICA: HeaderName = HeaderName::from_static("holdfast-replica");
const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache");
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");
/// The usual size of all formatted header values of a GET's response.
const HEADER_TEXT_BYTES: usize = 192;

/// Returns true if the answer's version can be a validator, which an unstored value's cannot.
pub(super) fn has_version(answer: &v1::Answer) -> bool {
    answer.stored && answer.version > 0
}

/// Adds the response headers that describe an answer. Their values share one allocation.
pub(super) fn add_headers(
    headers: &mut HeaderMap,
    answer: &v1::Answer,
    provenance: Provenance,
    replica: Option<&v1::Replica>,
    token: &[u8],
) {
    let mut text = String::with_capacity(HEADER_TEXT_BYTES);
    // Where each value ends in `text`.
    let mut ends = SmallVec::<(HeaderName, usize), 5>::new();
    URL_SAFE_NO_PAD.encode_string(token, &mut text);
    ends.push((TOKEN, text.len()));
    write_cache_status(&mut text, answer, provenance);
    ends.push((CACHE_STATUS, text.len()));
    let is_unstored = is_served(answer) && !answer.stored;
    if has_version(answer) {
        write_number(&mut text, "\"", answer.version);
        text.push('"');
        ends.push((ETAG, text.len()));
    }
    if has_version(answer) || is_unstored {
        write_number(&mut text, "", answer.age_ms / 1000);
        ends.push((AGE, text.len()));
    }
    if let Some(replica) = replica {
        write_replica(&mut text, replica);
        ends.push((REPLICA, text.len()));
    }

    headers.insert(STATE, HeaderValue::from_static(state(answer)));
    // Intermediate caches must revalidate on every request, and must not keep a value that the
    // cluster does not hold or that a lagging replica served.
    let is_unshared = is_unstored || replica.is_some_and(|replica| replica.stale);
    headers.insert(CACHE_CONTROL, if is_unshared { NO_STORE } else { NO_CACHE });
    let (mut text, mut start) = (Bytes::from(text), 0);
    for (name, end) in ends {
        // These are always valid header values, because regions are validated names.
        if let Ok(value) = HeaderValue::from_maybe_shared(text.split_to(end - start)) {
            headers.insert(name, value);
        }
        start = end;
    }
}

fn write_replica(text: &mut String, replica: &v1::Replica) {
    let role = match replica.role() {
        v1::Role::Leader => "leader",
        v1::Role::Learner => "learner",
        v1::Role::Voter | v1::Role::Unspecified => "voter",
    };
    write_number(text, "node=", replica.node_id);
    text.extend(["; role=", role]);
    write_number(text, "; revision=", replica.revision);
    if !replica.region.is_empty() {
        text.extend(["; region=\"", &replica.region, "\""]);
    }
    if let Some(lag) = replica.replica_lag_ms {
        write_number(text, "; lag_ms=", lag);
    }
    if replica.stale {
        text.push_str("; stale");
    }
}
