//! The response headers that describe an answer: its state, age, validator, replica and session token.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use holdfast_proto::v1::{self, State};
use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{AGE, CACHE_CONTROL, ETAG},
};
use smallvec::SmallVec;

use super::read::TOKEN;
use crate::cache::read::provenance::{FetchStatus, ForwardReason, Provenance};

const STATE: HeaderName = HeaderName::from_static("holdfast-state");
const REPLICA: HeaderName = HeaderName::from_static("holdfast-replica");
/// RFC 9211.
pub(crate) const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");
const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache");
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");
/// The usual size of all formatted header values of a GET's response.
const HEADER_TEXT_BYTES: usize = 192;

/// Returns true if the answer's version can be a validator, which an unstored value's cannot.
pub(super) fn has_version(answer: &v1::Answer) -> bool {
    answer.stored && answer.version > 0
}

pub(super) fn is_served(answer: &v1::Answer) -> bool {
    matches!(
        answer.state(),
        State::Fresh | State::Stale | State::StaleOnError
    )
}

pub(super) fn state(answer: &v1::Answer) -> &'static str {
    let name = answer.state().as_str_name();
    name.strip_prefix("STATE_").unwrap_or(name)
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

/// Formats `Cache-Status` (RFC 9211). A miss that went nowhere is neither `hit` nor `fwd`.
pub(crate) fn write_cache_status(text: &mut String, answer: &v1::Answer, provenance: Provenance) {
    text.push_str("Holdfast");
    match provenance {
        Provenance::Cache | Provenance::Upstream(_, FetchStatus::Skipped) => {
            if answer.stored || is_served(answer) {
                text.push_str("; hit");
            } else if answer.state() == State::Placeholder && answer.refreshing {
                text.push_str("; fwd=uri-miss");
            }
        }
        Provenance::Upstream(reason, fetch) => {
            let forward = match reason {
                ForwardReason::Miss => "; fwd=uri-miss",
                ForwardReason::Stale => "; fwd=stale",
                ForwardReason::Request => "; fwd=request",
                ForwardReason::Policy => "; fwd=bypass",
            };
            text.push_str(forward);
            match fetch {
                FetchStatus::Succeeded if answer.stored => text.push_str("; stored"),
                FetchStatus::Failed { status: Some(code) } => {
                    write_number(text, "; fwd-status=", code);
                }
                _ => {}
            }
        }
        Provenance::Unknown if answer.stored && answer.upstream.is_empty() => {
            text.push_str("; hit");
        }
        Provenance::Unknown => {}
    }
    if let Some(ttl) = answer.ttl_ms {
        write_number(text, "; ttl=", ttl.div_euclid(1000));
    }
    text.extend(["; detail=", state(answer)]);
}

fn write_number(text: &mut String, prefix: &str, number: impl itoa::Integer) {
    text.push_str(prefix);
    text.push_str(itoa::Buffer::new().format(number));
}
