//! Parses the `limits` section. No limit can be set so low that it locks out a well-behaved client.

use std::time::Duration;

use holdfast_net::Limits;

use crate::fields::{Fields, SectionKeys, WAIT_MAX};

pub(crate) const LIMITS: SectionKeys = SectionKeys::new(&[
    "max_connections",
    "max_concurrent_streams",
    "max_header_bytes",
    "handshake_timeout",
    "request_timeout",
    "send_timeout",
    "idle_timeout",
    "max_connection_age",
    "max_connection_age_grace",
]);

const CONNECTIONS_MAX: u64 = 1_000_000;
const STREAMS_MAX: u64 = 1 << 20;
/// Enough for a token, trace headers and gRPC's own headers.
const HEADER_BYTES_MIN: u64 = 4 << 10;
const HEADER_BYTES_MAX: u64 = 1 << 20;
/// A lower value is probably a wrong unit, and would make connections churn.
const SECOND: Duration = Duration::from_secs(1);
const AGE_MAX: Duration = Duration::from_secs(365 * 86_400);

/// Returns the section, and whether it sets `max_connections`.
pub(crate) fn limits(mut fields: Fields<'_>) -> (Limits, bool) {
    let default = Limits::default();
    let connections: Option<usize> = fields.count("max_connections", CONNECTIONS_MAX);
    let streams = fields.count("max_concurrent_streams", STREAMS_MAX);
    let headers = fields.size("max_header_bytes", HEADER_BYTES_MIN..=HEADER_BYTES_MAX);
    let age = fields.duration("max_connection_age", SECOND..=AGE_MAX);
    let mut time = |key, most, default| fields.duration(key, SECOND..=most).unwrap_or(default);
    let limits = Limits {
        max_connections: connections.unwrap_or(default.max_connections),
        max_concurrent_streams: streams.unwrap_or(default.max_concurrent_streams),
        max_header_bytes: headers
            .and_then(|most| u32::try_from(most).ok())
            .unwrap_or(default.max_header_bytes),
        handshake_timeout: time("handshake_timeout", WAIT_MAX, default.handshake_timeout),
        request_timeout: time("request_timeout", WAIT_MAX, default.request_timeout),
        send_timeout: time("send_timeout", WAIT_MAX, default.send_timeout),
        idle_timeout: time("idle_timeout", AGE_MAX, default.idle_timeout),
        max_connection_age: age,
        max_connection_age_grace: time(
            "max_connection_age_grace",
            AGE_MAX,
            default.max_connection_age_grace,
        ),
    };
    (limits, connections.is_some())
}
