//! Lists the request headers that are known not to select a response, for `vary_headers: all`.
//!
//! A header that may select one must stay out, since a miss is better than a wrong answer. That rules out
//! wide patterns: `x-pull-request-id` is no request ID, and `l5d-client-id` names a caller. Headers that
//! never select one, such as `traceparent`, are in [`super::fields::is_shared`].
//!
//! An addition changes the keys of the requests that have the header.

const CALL_PREFIXES: &[&str] = &[
    "amz-sdk-",
    "dd-pathway-ctx",
    "l5d-ctx-",
    "ot-tracer-",
    "x-b3-",
    "x-datadog-",
    "x-envoy-retry-",
    "x-envoy-upstream-rq-",
    "x-newrelic-",
    "x-stainless-read-timeout",
    "x-stainless-timeout",
];
const CALL_SUFFIXES: &[&str] = &[
    "-telemetry",
    "retry-count",
    "retry-attempt",
    "attempt-count",
];
const CLIENT_PREFIXES: &[&str] = &[
    "apollographql-client-",
    "apollographql-library-",
    "pacote-",
    "sec-fetch-",
    "x-envoy-peer-metadata",
    "x-fern-",
    "x-stainless-",
];

/// Returns whether a header line with this lower-case name is left out of the key.
pub fn is_incidental(name: &str, value: &[u8]) -> bool {
    match name {
        // These values mean the same as no header (RFC 9110 §12.5).
        "accept" => value == b"*/*",
        "accept-language" => value == b"*",
        _ => describes_client(name) || describes_call(name),
    }
}

/// Returns whether a header is only about one call, so that a refresh must not repeat it.
#[rustfmt::skip]
pub(crate) fn describes_call(name: &str) -> bool {
    matches!(
        name,
        // Tracing
        "b3" | "elastic-apm-traceparent" | "grpc-trace-bin" | "ms-cv" | "newrelic"
        | "request-context" | "sentry-trace" | "sw8" | "sw8-x" | "uber-trace-id"
        | "x-amzn-trace-id" | "x-appgw-trace-id" | "x-client-trace-id" | "x-cloud-trace-context"
        | "x-dynatrace" | "x-honeycomb-trace" | "x-instana-l" | "x-instana-s" | "x-instana-t"
        | "x-ot-span-context" | "x-span-id" | "x-trace-id"
        // Request IDs
        | "audit-id" | "client-request-id" | "correlation-id" | "request-id"
        | "return-client-request-id" | "x-amzn-requestid" | "x-client-request-id"
        | "x-idempotency-key" | "x-ms-client-request-id" | "x-ms-correlation-request-id"
        | "x-ms-return-client-request-id" | "x-opaque-id"
        // Times and timeouts
        | "connect-timeout-ms" | "date" | "grpc-timeout" | "x-amz-date" | "x-goog-date"
        | "x-ms-date" | "x-queue-start" | "x-request-start" | "x-server-timeout"
        // Service meshes and load balancers
        | "cf-ray" | "x-amz-cf-id" | "x-azure-ref" | "x-envoy-expected-rq-timeout-ms"
        | "x-envoy-force-trace" | "x-envoy-is-timeout-retry" | "x-envoy-max-retries" | "x-varnish"
    ) || CALL_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
        || CALL_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns whether a header describes the client. A refresh repeats it, since some origins require it.
#[rustfmt::skip]
fn describes_client(name: &str) -> bool {
    matches!(
        name,
        // The key covers these by other means.
        "accept-encoding" | "content-length" | "x-amz-content-sha256"
        // SDK telemetry
        | "kubectl-command" | "kubectl-session" | "npm-auth-type" | "npm-command" | "npm-in-ci"
        | "npm-scope" | "npm-session" | "stripe-request-trigger" | "unleash-connection-id"
        | "unleash-interval" | "unleash-sdk" | "x-elastic-client-meta" | "x-goog-api-client"
        | "x-hf-download-counter" | "x-launchdarkly-instance-id" | "x-launchdarkly-tags"
        | "x-launchdarkly-wrapper" | "x-ms-useragent" | "x-twilio-client" | "x-vault-request"
        // Service meshes and load balancers
        | "cdn-loop" | "l5d-dst-canonical" | "l5d-orig-proto" | "via" | "x-envoy-decorator-operation"
    ) || name.ends_with("user-agent")
        || CLIENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}
