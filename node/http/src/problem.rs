//! Error responses as RFC 9457 problem details, with the same information as a gRPC error's details.

use std::time::Duration;

use holdfast_error::{Code, Details, Error};
use holdfast_proto::reason::{self, REASONS};
use http::{
    HeaderValue, Method, Response, StatusCode,
    header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE},
};
use serde_json::{Map, Value, json};
use tonic::body::Body;

use crate::{browser::plain, reconnect::FailureReason};

const PROBLEM: HeaderValue = HeaderValue::from_static("application/problem+json");
const CREDENTIALS: HeaderValue = HeaderValue::from_static("Bearer, Basic realm=\"holdfast\"");

pub fn of(error: Error) -> Response<Body> {
    let status = status(&error);
    with_status(error, status)
}

pub fn with_status(error: Error, status: StatusCode) -> Response<Body> {
    let Details {
        reason,
        message,
        metadata,
        retry_after,
    } = error.into_details();
    let known = REASONS.iter().find(|known| known.name == reason);
    let mut object = Map::new();
    object.insert("reason".into(), Value::from(&*reason));
    // Sorted for deterministic output.
    let mut metadata: Vec<_> = metadata.into_iter().collect();
    metadata.sort();
    for (name, value) in metadata {
        let name = match name {
            // `status` is reserved for the HTTP status.
            reason::STATUS => "upstream_status",
            name => name,
        };
        object.insert(name.into(), value.into());
    }
    let title = known.map_or("", |known| known.meaning);
    let mut answer = problem(status, title, &message, object);
    answer
        .extensions_mut()
        .insert(FailureReason(reason.into_owned()));
    let headers = answer.headers_mut();
    if let Some(wait) = retry_after {
        headers.insert(RETRY_AFTER, whole_seconds(wait).into());
    }
    if status == StatusCode::UNAUTHORIZED {
        headers.insert(WWW_AUTHENTICATE, CREDENTIALS);
    }
    answer
}

/// Builds a problem response. `more` holds its extension members.
pub fn problem(
    status: StatusCode,
    title: &str,
    detail: &str,
    mut more: Map<String, Value>,
) -> Response<Body> {
    let mut object = Map::new();
    object.insert("type".into(), json!("about:blank"));
    object.insert("title".into(), title.into());
    object.insert("status".into(), status.as_u16().into());
    object.insert("detail".into(), detail.into());
    object.append(&mut more);
    let mut answer = plain(status, Value::Object(object).to_string());
    answer.headers_mut().insert(CONTENT_TYPE, PROBLEM);
    answer
}

pub fn no_such_path() -> Response<Body> {
    let detail = "The REST API is under /v1/; see /v1/openapi.json. For gRPC, use a gRPC client.";
    problem(StatusCode::NOT_FOUND, "Path not found.", detail, Map::new())
}

pub fn cross_origin() -> Response<Body> {
    let detail = "Browser requests from another origin are not allowed. Send the request from your own server. If this page is behind a proxy, make the proxy forward the `Host` header (nginx: `proxy_set_header Host $http_host`).";
    let title = "Cross-origin request refused.";
    problem(StatusCode::FORBIDDEN, title, detail, Map::new())
}

pub fn not_allowed(allowed: &[Method]) -> Response<Body> {
    let allowed: Vec<&str> = allowed.iter().map(Method::as_str).collect();
    let allowed = allowed.join(", ");
    let mut answer = problem(
        StatusCode::METHOD_NOT_ALLOWED,
        "Method not allowed for this path.",
        &format!("Allowed methods: {allowed}."),
        Map::new(),
    );
    if let Ok(allowed) = HeaderValue::from_str(&allowed) {
        answer.headers_mut().insert(ALLOW, allowed);
    }
    answer
}

/// Converts a wait to whole seconds for `Retry-After`, and returns at least one.
fn whole_seconds(wait: Duration) -> u64 {
    wait.as_secs() + u64::from(wait.subsec_nanos() > 0 || wait.is_zero())
}

pub fn status(error: &Error) -> StatusCode {
    match error.reason() {
        reason::VERSION_CONFLICT => return StatusCode::PRECONDITION_FAILED,
        reason::TOO_LARGE => return StatusCode::PAYLOAD_TOO_LARGE,
        reason::DISK_FULL => return StatusCode::INSUFFICIENT_STORAGE,
        reason::COMPACTED | reason::TOO_SLOW => return StatusCode::GONE,
        _ => {}
    }
    match error.code() {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted | Code::FailedPrecondition => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Cancelled | Code::Unknown | Code::Internal | Code::DataLoss => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn problem_json_includes_error_details() {
        let error = Error::field("ttl", "it is negative").not_applied();
        let answer = of(error);
        assert_eq!(answer.status(), 400);
        assert_eq!(answer.headers()[CONTENT_TYPE], "application/problem+json");
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        let problem_json: Value = serde_json::from_slice(&body).unwrap();
        let expected = json!({
            "type": "about:blank", "title": "A request field is invalid; `field` names it.", "status": 400,
            "detail": "ttl: it is negative", "reason": "INVALID_FIELD", "applied": "no", "field": "ttl",
        });
        assert_eq!(problem_json, expected);
    }

    #[test]
    fn reasons_map_to_http_statuses() {
        for (name, status) in [
            (reason::UNAUTHENTICATED, 401),
            (reason::PERMISSION_DENIED, 403),
            (reason::VERSION_CONFLICT, 412),
            (reason::TOO_LARGE, 413),
            (reason::OVERLOADED, 429),
            (reason::INTERNAL, 500),
            (reason::NOT_BUILT, 501),
            (reason::UPSTREAM_FAILED, 503),
            (reason::DEADLINE, 504),
            (reason::DISK_FULL, 507),
        ] {
            assert_eq!(super::status(&Error::new(name, "")), status, "{name}");
        }
    }

    #[test]
    fn retry_after_rounds_up_to_whole_seconds() {
        for (millis, seconds) in [(0, 1), (1, 1), (999, 1), (1000, 1), (1001, 2)] {
            assert_eq!(whole_seconds(Duration::from_millis(millis)), seconds);
        }
        let refused = of(Error::new(reason::UNAUTHENTICATED, ""));
        assert!(refused.headers().contains_key(WWW_AUTHENTICATE));
    }
}
