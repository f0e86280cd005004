//! Formats the `Cache-Status` header (RFC 9211).

use holdfast_cache::read::provenance::{FetchStatus, ForwardReason, Provenance};
use holdfast_proto::v1::{self, State};
use http::HeaderName;

/// RFC 9211.
pub const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

pub fn is_served(answer: &v1::Answer) -> bool {
    matches!(
        answer.state(),
        State::Fresh | State::Stale | State::StaleOnError
    )
}

pub fn state(answer: &v1::Answer) -> &'static str {
    let name = answer.state().as_str_name();
    name.strip_prefix("STATE_").unwrap_or(name)
}

/// Formats `Cache-Status` (RFC 9211). A miss that went nowhere is neither `hit` nor `fwd`.
pub fn write_cache_status(text: &mut String, answer: &v1::Answer, provenance: Provenance) {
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

pub fn write_number(text: &mut String, prefix: &str, number: impl itoa::Integer) {
    text.push_str(prefix);
    text.push_str(itoa::Buffer::new().format(number));
}
