//! The span of a request, following OpenTelemetry's conventions for RPC or HTTP. It holds no request content.

use holdfast_error::Code;
use http::{Method, StatusCode};
use tracing::{Span, field::Empty};

/// Creates the span. `method` includes its service: `holdfast.v1.CacheService/Get`.
pub fn span(method: &str) -> Span {
    tracing::info_span!(
        "request",
        otel.name = method,
        otel.kind = "server",
        otel.status_code = Empty,
        rpc.system.name = "grpc",
        rpc.method = method,
        rpc.response.status_code = Empty,
        "error.type" = Empty,
        holdfast.state = Empty,
    )
}

/// Creates the span of a request to a proxy.
pub fn proxy_span(proxy: &str, method: &Method) -> Span {
    // A caller can make up any method, and span names must be few.
    let (name, method) = match method.as_str() {
        known @ ("CONNECT" | "DELETE" | "GET" | "HEAD" | "OPTIONS" | "PATCH" | "POST" | "PUT"
        | "QUERY" | "TRACE") => (known, known),
        _ => ("HTTP", "_OTHER"),
    };
    tracing::info_span!(
        "request",
        otel.name = format!("{name} {proxy}"),
        otel.kind = "server",
        otel.status_code = Empty,
        http.request.method = method,
        http.response.status_code = Empty,
        "error.type" = Empty,
        holdfast.proxy = proxy,
        holdfast.state = Empty,
    )
}

/// Records the status of a proxy's response, if its request has a span.
pub fn responded(span: Option<&Span>, status: StatusCode) {
    let Some(span) = span else {
        return;
    };
    span.record("http.response.status_code", i64::from(status.as_u16()));
    if status.is_server_error() {
        span.record("otel.status_code", "ERROR");
    }
}

/// Records the outcome and the end time. `state` is empty if the response has none.
pub fn ended(span: &Span, code: Code, state: &'static str) {
    if span.is_none() {
        return;
    }
    span.record("rpc.response.status_code", code.name());
    if !state.is_empty() {
        span.record("holdfast.state", state);
    }
    if is_fault(code) {
        span.record("error.type", code.name());
        span.record("otel.status_code", "ERROR");
    }
    // A span's end time is when it was last exited, and its owner drops it later.
    span.in_scope(|| {});
}

/// Returns whether the code is a server error, not a client error.
fn is_fault(code: Code) -> bool {
    matches!(
        code,
        Code::Unknown
            | Code::DeadlineExceeded
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss
    )
}
