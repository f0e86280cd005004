//! The REST read endpoints. Single-key reads use the standard HTTP caching headers.

use std::time::Duration;

use bytes::Bytes;
use holdfast_cache::{
    Cache,
    dispatch::{Read, Reader, batch_get},
    read::provenance::Provenance,
};
use holdfast_error::Error;
use holdfast_http::{
    admitted::AdmittedRequest,
    browser::plain,
    cache_control::CacheControl,
    cache_status::{is_served, state},
    problem,
};
use holdfast_proto::v1::{self, State};
use holdfast_request::{Admission, Call, Delivery};
use holdfast_telemetry::{methods::Method, trace::Trace};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method as Verb, Response, StatusCode,
    header::{CONTENT_LENGTH, CONTENT_TYPE, IF_NONE_MATCH},
    request::Parts,
};
use serde_json::{Map, Value};
use tonic::body::Body;

use super::{
    HttpHandler,
    answer_headers::{add_headers, has_version},
    contract, json_response, list_response,
};
use crate::http::{
    ResponseFuture,
    headers::{self, Versions},
    json_body, respond, timeout_of,
};

/// The session token. A client that sends it back reads its own writes.
pub(super) const TOKEN: HeaderName = HeaderName::from_static("holdfast-token");
const CONSISTENCY: HeaderName = HeaderName::from_static("holdfast-consistency");
const OCTETS: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// Admits and serves a GET or HEAD. It gets an operation only if it has to wait.
pub(in crate::http) fn admit_get(
    handler: &HttpHandler,
    key: Vec<u8>,
    head: &Parts,
    admission: Admission,
) -> ResponseFuture {
    let trace = Trace::of_client(&head.headers, || {
        holdfast_telemetry::request::span(Method::GET.rpc().unwrap_or_default())
    });
    let request = match parse_get(key, head, &CacheControl::of(&head.headers)) {
        Ok(request) => request,
        Err(error) => {
            let error = trace.enter(|| admission.reject(Method::GET, error));
            return respond(problem::of(error));
        }
    };
    let known = Versions::of(&head.headers, &IF_NONE_MATCH);
    let (only_if_cached, is_head) = (request.only_if_cached, head.method == Verb::HEAD);
    let mut reader = Reader::new(&handler.cache, &admission);
    let get = match reader.get(request, &trace) {
        Ok(Read::Ready(answer)) => {
            return respond(match reader.response(answer) {
                Ok(found) => shown(found, Provenance::Cache, known, only_if_cached, is_head),
                Err(error) => problem::of(error),
            });
        }
        Ok(Read::Pending(get)) => get,
        Err(error) => return respond(problem::of(error)),
    };
    drop(reader);
    let (cache, timeout) = (handler.cache.clone(), timeout_of(&head.headers));
    Box::pin(trace.within(async move {
        let buffered = match get.wait(&cache, admission, timeout).await {
            Ok(finished) => finished.buffer(&cache, delivery(is_head)).await,
            Err(error) => Err(error),
        };
        Ok(match buffered {
            Ok((found, provenance, operation)) => {
                let mut response = shown(found, provenance, known, only_if_cached, is_head);
                response.extensions_mut().insert(operation);
                response
            }
            Err(error) => problem::of(error),
        })
    }))
}

/// Serves a GET or HEAD that may read its key twice. Both reads share one operation.
pub(super) async fn get(
    handler: &HttpHandler,
    key: Vec<u8>,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let head = &admitted.head;
    let control = CacheControl::of(&head.headers);
    let known = Versions::of(&head.headers, &IF_NONE_MATCH);
    let request = parse_get(key, head, &control)?;
    admitted.authorize(&request)?;
    let call = admitted.operation.call();
    let read = || read(&handler.cache, &request, &control, call);
    let is_head = head.method == Verb::HEAD;
    let operation = &admitted.operation;
    let (response, provenance) = operation.run_read_as(delivery(is_head), read).await?;
    Ok(shown(
        response,
        provenance,
        known,
        request.only_if_cached,
        is_head,
    ))
}

fn delivery(is_head: bool) -> Delivery {
    if is_head {
        Delivery::Omitted
    } else {
        Delivery::InPlace
    }
}

fn parse_get(key: Vec<u8>, head: &Parts, control: &CacheControl) -> Result<v1::GetRequest, Error> {
    let mut fields = headers::query(head.uri.query());
    level(&mut fields, &head.headers)?;
    let mut request: v1::GetRequest = contract::read_query("GetRequest", fields)?;
    if !request.key.is_empty() {
        return Err(Error::field(
            "key",
            "already given in the path; remove it from the query",
        ));
    }
    if request.lease {
        return Err(Error::not_built("lease"));
    }
    request.key = key.into();
    request.no_cache |= control.no_cache || control.max_age == Some(0);
    request.only_if_cached |= control.only_if_cached;
    Ok(request)
}

/// Runs a Get, applying the `max-age` and `max-stale` directives of `Cache-Control`.
async fn read(
    cache: &Cache,
    request: &v1::GetRequest,
    control: &CacheControl,
    call: &Call,
) -> Result<(v1::GetResponse, Provenance), Error> {
    let mut asked = request.clone();
    let max_age = control.max_age.filter(|seconds| *seconds > 0);
    if asked.max_age.is_none() {
        asked.max_age = max_age.and_then(|seconds| Duration::from_secs(seconds).try_into().ok());
    }
    let (mut found, mut provenance) = cache.reads().get(asked.clone(), call).await?;
    // Without an upstream no newer value exists: the cache is the origin, so `max-age` is dropped.
    if !request.only_if_cached && max_age.is_some() && is_miss_without_upstream(&found) {
        asked = request.clone();
        (found, provenance) = cache.reads().get(asked.clone(), call).await?;
    }
    let stale_for = found
        .answer
        .as_ref()
        .and_then(|answer| answer.ttl_ms)
        .map_or(0, |ttl| ttl.min(0).unsigned_abs());
    let is_too_stale = control
        .max_stale
        .is_some_and(|seconds| stale_for > seconds.saturating_mul(1000));
    if !is_too_stale {
        return Ok((found, provenance));
    }
    // RFC 9111 §5.2.1.7: `only-if-cached` forbids a fetch.
    if request.only_if_cached {
        found.answer = None;
        return Ok((found, provenance));
    }
    asked.no_cache = true;
    cache.reads().get(asked, call).await
}

fn is_miss_without_upstream(found: &v1::GetResponse) -> bool {
    let answer = found.answer.as_ref();
    answer.is_some_and(|answer| answer.state() == State::Miss && answer.upstream.is_empty())
}

/// Copies the session token and consistency headers into the request's fields.
pub(super) fn level(fields: &mut Map<String, Value>, headers: &HeaderMap) -> Result<(), Error> {
    let text = |name: &HeaderName, field: &'static str| {
        let value = headers.get(name).map(HeaderValue::to_str).transpose();
        value.map_err(|_| not_ascii(field))
    };
    if let Some(token) = text(&TOKEN, "token")? {
        fields.insert("token".into(), token.into());
    }
    // `bounded; max_staleness=5s`, as RFC 9651 writes parameters.
    if let Some(level) = text(&CONSISTENCY, "consistency")? {
        let mut parts = level.split(';').map(str::trim);
        fields.insert(
            "consistency".into(),
            parts.next().unwrap_or_default().into(),
        );
        for part in parts {
            let (name, value) = part.split_once('=').unwrap_or((part, "true"));
            fields.insert(name.into(), value.trim_matches('"').into());
        }
    }
    Ok(())
}

pub(super) fn not_ascii(field: &'static str) -> Error {
    let why = "the header must contain only printable ASCII characters";
    Error::field(field, why)
}

fn shown(
    response: v1::GetResponse,
    provenance: Provenance,
    known: Option<Versions>,
    only_if_cached: bool,
    is_head: bool,
) -> Response<Body> {
    let answer = response.answer.unwrap_or_default();
    let is_known = match known {
        Some(Versions::Any) => true,
        Some(Versions::These(versions)) => versions.contains(&answer.version),
        None => false,
    };
    let state = state(&answer);
    let mut shown = match &answer.value {
        // The value is omitted if the query named the stored version.
        _ if has_version(&answer) && (is_known || answer.value.is_none()) && is_served(&answer) => {
            plain(StatusCode::NOT_MODIFIED, "")
        }
        Some(value) => {
            let mut shown = plain(
                StatusCode::OK,
                if is_head { Bytes::new() } else { value.clone() },
            );
            let content_type = HeaderValue::from_str(&answer.content_type).ok();
            let content_type = content_type
                .filter(|text| !text.is_empty())
                .unwrap_or(OCTETS);
            shown.headers_mut().insert(CONTENT_TYPE, content_type);
            shown
                .headers_mut()
                .insert(CONTENT_LENGTH, value.len().into());
            shown
        }
        None => {
            let (status, title) = if only_if_cached {
                // RFC 9111 §5.2.1.7.
                (StatusCode::GATEWAY_TIMEOUT, "The key is not cached.")
            } else {
                (StatusCode::NOT_FOUND, "Key not found.")
            };
            let detail = match answer.state() {
                State::Negative => "The upstream or a loader reported that the key does not exist.",
                State::Placeholder if answer.refreshing => {
                    "The value is being fetched. Retry shortly."
                }
                State::Placeholder => "The value could not be fetched, and no fetch is in flight.",
                _ => "The key has no value.",
            };
            let more = Map::from_iter([("state".to_owned(), state.into())]);
            problem::problem(status, title, detail, more)
        }
    };
    let replica = response.replica.as_ref();
    add_headers(
        shown.headers_mut(),
        &answer,
        provenance,
        replica,
        &response.token,
    );
    shown
}

pub(super) fn etag(version: u64) -> String {
    format!("\"{version}\"")
}

/// Serves `{"keys": ["a", "b"]}` with one result per key, in order.
pub(super) async fn batch(
    handler: &HttpHandler,
    mut admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let mut fields = json_body::receive(&mut admitted).await?;
    level(&mut fields, &admitted.head.headers)?;
    let request: v1::BatchGetRequest = contract::read("BatchGetRequest", fields)?;
    admitted.authorize(&request)?;
    let mut response = batch_get(&handler.cache, &admitted.operation, &request).await?;
    let results = std::mem::take(&mut response.results);
    let fields = contract::of("BatchGetResponse", &response);
    Ok(list_response(
        "results",
        "BatchGetResult",
        results,
        fields,
        &admitted.operation,
    ))
}

pub(super) async fn refresh(
    handler: &HttpHandler,
    mut admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let request: v1::RefreshRequest =
        contract::read("RefreshRequest", json_body::receive(&mut admitted).await?)?;
    admitted.authorize(&request)?;
    let refresh = handler.cache.refresh(request, admitted.operation.call());
    let response = admitted.operation.run(Box::pin(refresh)).await?;
    Ok(json_response("RefreshResponse", &response))
}

/// Serves the diagnostic details of a key.
pub(super) async fn inspect(
    handler: &HttpHandler,
    key: Vec<u8>,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let mut fields = headers::query(admitted.head.uri.query());
    level(&mut fields, &admitted.head.headers)?;
    let mut request: v1::InspectRequest = contract::read_query("InspectRequest", fields)?;
    request.key = key.into();
    admitted.authorize(&request)?;
    let read = handler.cache.inspect(request, admitted.operation.call());
    let response = admitted.operation.run(Box::pin(read)).await?;
    Ok(json_response("InspectResponse", &response))
}

#[cfg(test)]
mod tests {
    use http::header::{AGE, CACHE_CONTROL, ETAG};

    use super::*;

    fn conditional_get(stored: bool, stale: bool) -> Response<Body> {
        let response = v1::GetResponse {
            answer: Some(v1::Answer {
                value: Some("v".into()),
                state: State::Fresh.into(),
                version: u64::from(stored),
                age_ms: 3_000,
                stored,
                ..Default::default()
            }),
            replica: Some(v1::Replica {
                stale,
                ..Default::default()
            }),
            ..Default::default()
        };
        let known = Some(Versions::These(vec![0, 1]));
        shown(response, Provenance::Cache, known, false, false)
    }

    #[test]
    fn max_age_is_dropped_only_without_an_upstream() {
        for (upstream, is_dropped) in [("", true), ("users", false)] {
            let found = v1::GetResponse {
                answer: Some(v1::Answer {
                    state: State::Miss.into(),
                    upstream: upstream.into(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            assert_eq!(is_miss_without_upstream(&found), is_dropped);
        }
    }

    #[test]
    fn unstored_value_has_an_age_but_no_validator() {
        let response = conditional_get(false, false);
        assert_eq!(response.status(), StatusCode::OK);
        assert!(!response.headers().contains_key(ETAG));
        assert_eq!(response.headers()[AGE], "3");
        assert_eq!(response.headers()[CACHE_CONTROL], "no-store");
    }

    #[test]
    fn response_from_a_stale_replica_must_not_be_cached() {
        for (stale, directive) in [(false, "no-cache"), (true, "no-store")] {
            let response = conditional_get(true, stale);
            assert_eq!(response.status(), StatusCode::NOT_MODIFIED);
            assert_eq!(response.headers()[CACHE_CONTROL], directive);
        }
    }
}
