//! Fuzzes the caching headers of requests and of upstream responses.

use std::time::Duration;

use holdfast_policy::{Policy, glob::Glob};
use holdfast_proto::fuzz::first_line;
use holdfast_upstream::{
    CacheDirectives,
    directives::millis,
    http::freshness::{self, ResponseTimes},
};
use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::http::fuzz::request_directives;

/// The headers, in the order of the input's lines. Further lines are `Cache-Control` too.
const NAMES: [HeaderName; 5] = [
    header::CACHE_CONTROL,
    header::AGE,
    header::EXPIRES,
    header::DATE,
    header::ETAG,
];

const TIMES: ResponseTimes = ResponseTimes {
    requested_ms: 1_800_000_000_000,
    received_ms: 1_800_000_000_000,
};

/// Parses one header value per line, and returns whether the response has any caching instructions.
pub fn cache_control(input: &[u8]) -> bool {
    let headers = header_map(input);
    let response = freshness::parse(&headers, TIMES);
    freshness::validators(&headers, TIMES, 0);

    // Directive names ignore case, unlike dates.
    let mut upper_case = headers.clone();
    for (name, value) in &mut upper_case {
        if name == header::CACHE_CONTROL {
            let bytes = value.as_bytes().to_ascii_uppercase();
            *value = HeaderValue::from_bytes(&bytes).expect("only letters changed");
        }
    }
    assert_eq!(freshness::parse(&upper_case, TIMES), response);
    assert_eq!(
        request_directives(&upper_case),
        request_directives(&headers)
    );

    let line = String::from_utf8_lossy(first_line(input).0);
    let directives: Vec<_> = freshness::directives(&line).collect();
    let quoted = directives.iter().map(|(name, argument)| match argument {
        Some(text) => format!(
            "{name}=\"{}\"",
            text.replace('\\', r"\\").replace('"', "\\\"")
        ),
        None => name.to_string(),
    });
    let quoted = quoted.collect::<Vec<_>>().join(", ");
    assert_eq!(Vec::from_iter(freshness::directives(&quoted)), directives);

    // Whatever the origin sends, a value is fresh for no longer than it and the policy allow.
    let policy = Policy::new(Glob::default(), "origin");
    let lifetime = policy.lifetime(&response, 0.0, Duration::from_millis(10), false);
    let allowed = response.lifetime.unwrap_or(policy.ttl);
    let allowed = allowed.saturating_sub(response.age).min(policy.max_ttl);
    assert_eq!(lifetime.fresh_ms, millis(allowed + response.age));

    response != CacheDirectives::default()
}

fn header_map(input: &[u8]) -> HeaderMap {
    let names = NAMES.into_iter().chain([header::CACHE_CONTROL; 4]);
    let mut headers = HeaderMap::new();
    for (name, line) in names.zip(input.split(|byte| *byte == b'\n')) {
        if let Ok(value) = HeaderValue::from_bytes(line)
            && !value.is_empty()
        {
            headers.append(name, value);
        }
    }
    headers
}
