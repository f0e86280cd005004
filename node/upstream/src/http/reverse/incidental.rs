//! Lists the request headers that are known not to select a response, for `vary_headers: all`.
//!
//! A header that may select one must stay out, since a miss is better than a wrong answer. That rules out
//! wide patterns: `x-pull-request-id` is no request ID, and `l5d-client-id` names a caller. Headers that no
//! fetch sends, such as `traceparent`, are in [`super::fields::is_shared`].
//!
//! An addition changes the keys of the requests that have the header.

const PREFIXES: &[&str] = &[
    "amz-sdk-",
    "apollographql-client-",
    "apollographql-library-",
    "dd-pathway-ctx",
    "l5d-ctx-",
    "ot-tracer-",
    "pacote-",
    "sec-fetch-",
    "x-b3-",
    "x-datadog-",
    "x-envoy-peer-metadata",
    "x-envoy-retry-",
    "x-envoy-upstream-rq-",
    "x-fern-",
    "x-newrelic-",
    "x-stainless-",
];
const SUFFIXES: &[&str] = &[
    "user-agent",
    "-telemetry",
    "retry-count",
    "retry-attempt",
    "attempt-count",
];

/// Returns whether a header line with this lower-case name is left out of the key.
pub fn is_incidental(name: &str, value: &[u8]) -> bool {
    match name {
        // These values mean the same as no header (RFC 9110 §12.5).
        "accept" => value == b"*/*",
        "accept-language" => value == b"*",
        _ => {
            is_listed(name)
                || SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
                || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        }
    }
}

#[rustfmt::skip]
fn is_listed(name: &str) -> bool {
    matches!(
        name,
        // The key covers these by other means.
        "accept-encoding" | "content-length" | "x-amz-content-sha256"
        // Tracing
        | "b3" | "elastic-apm-traceparent" | "grpc-trace-bin" | "ms-cv" | "newrelic"
        | "request-context" | "sentry-trace" | "sw8" | "sw8-x" | "uber-trace-id"
        | "x-amzn-trace-id" | "x-appgw-trace-id" | "x-client-trace-id" | "x-cloud-trace-context"
        | "x-dynatrace" | "x-honeycomb-trace" | "x-instana-l" | "x-instana-s" | "x-instana-t"
        | "x-ot-span-context" | "x-span-id" | "x-trace-id"
        // Request IDs
        | "audit-id" | "client-request-id" | "correlation-id" | "request-id"
        | "return-client-request-id" | "x-amzn-requestid" | "x-client-request-id"
        | "x-idempotency-key" | "x-ms-client-request-id" | "x-ms-correlation-request-id"
        | "x-ms-return-client-request-id" | "x-opaque-id"
        // SDK telemetry
        | "kubectl-command" | "kubectl-session" | "npm-auth-type" | "npm-command" | "npm-in-ci"
        | "npm-scope" | "npm-session" | "stripe-request-trigger" | "unleash-connection-id"
        | "unleash-instanceid" | "unleash-interval" | "unleash-sdk" | "x-client-cpu"
        | "x-client-os" | "x-client-sku" | "x-client-ver" | "x-elastic-client-meta"
        | "x-goog-api-client" | "x-hf-download-counter" | "x-launchdarkly-instance-id"
        | "x-launchdarkly-tags" | "x-launchdarkly-wrapper" | "x-ms-useragent" | "x-twilio-client"
        | "x-vault-request"
        // Times, timeouts and priorities
        | "connect-timeout-ms" | "date" | "grpc-timeout" | "priority" | "x-amz-date"
        | "x-goog-date" | "x-ms-date" | "x-queue-start" | "x-request-start" | "x-server-timeout"
        // Service meshes and load balancers
        | "cdn-loop" | "cf-ray" | "l5d-dst-canonical" | "l5d-orig-proto" | "via" | "x-amz-cf-id"
        | "x-azure-ref" | "x-envoy-decorator-operation" | "x-envoy-expected-rq-timeout-ms"
        | "x-envoy-external-address" | "x-envoy-force-trace" | "x-envoy-internal"
        | "x-envoy-is-timeout-retry" | "x-envoy-max-retries" | "x-varnish"
    )
}
