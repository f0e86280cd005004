//! Reads of single keys, with HTTP's own words for what a cache knows of them.

use std::{fmt::Write as _, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use holdfast_proto::v1::{self, State};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode,
    header::{AGE, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_NONE_MATCH},
};
use serde_json::{Map, Value};
use tonic::body::Body;

use super::{
    super::{Answers, Taken, json, plain, problem},
    contract,
};
use crate::{
    api::{
        dispatch::batch_get,
        http::{
            headers as head,
            headers::{CacheControl, Versions},
        },
    },
    cache::{
        Cache,
        read::provenance::{FetchStatus, ForwardReason, Provenance},
    },
    error::Error,
    request::Call,
};

/// What a session has seen: sent back, it reads its own writes.
pub(super) const TOKEN: HeaderName = HeaderName::from_static("holdfast-token");
const CONSISTENCY: HeaderName = HeaderName::from_static("holdfast-consistency");
const STATE: HeaderName = HeaderName::from_static("holdfast-state");
const REPLICA: HeaderName = HeaderName::from_static("holdfast-replica");
/// RFC 9211.
const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");
const OCTETS: HeaderValue = HeaderValue::from_static("application/octet-stream");

pub(super) async fn get(
    answers: &Answers,
    key: Vec<u8>,
    taken: Taken,
) -> Result<Response<Body>, Error> {
    let head = &taken.head;
    let control = CacheControl::of(&head.headers);
    let known = Versions::of(&head.headers, &IF_NONE_MATCH);
    let mut fields = head::query(head.uri.query());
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
    taken.authorize(&request)?;
    let read = || read(&answers.cache, &request, &control, taken.operation.call());
    let (response, provenance) = taken.operation.run_read(read).await?;
    let is_head = head.method == Method::HEAD;
    Ok(shown(
        response,
        provenance,
        known,
        request.only_if_cached,
        is_head,
    ))
}

/// What HTTP's words ask for beyond the contract's.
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
    let (found, provenance) = cache.get_with_provenance(asked, call).await?;
    let answer = found.answer.as_ref();
    // Nobody has a younger one where there is no upstream: this is the origin then.
    let is_older = !request.only_if_cached
        && max_age.is_some()
        && answer.is_some_and(|answer| answer.state() == State::Miss);
    let stale_for = answer
        .and_then(|answer| answer.ttl_ms)
        .map_or(0, |ttl| ttl.min(0).unsigned_abs());
    let is_too_stale = control
        .max_stale
        .is_some_and(|seconds| stale_for > seconds.saturating_mul(1000));
    match (is_older, is_too_stale) {
        (false, false) => Ok((found, provenance)),
        (true, _) => cache.get_with_provenance(request.clone(), call).await,
        // RFC 9111 §5.2.1.7: nothing else is to be had.
        (false, true) if request.only_if_cached => Ok((
            v1::GetResponse {
                answer: None,
                ..found
            },
            provenance,
        )),
        (false, true) => {
            let anew = v1::GetRequest {
                no_cache: true,
                ..request.clone()
            };
            cache.get_with_provenance(anew, call).await
        }
    }
}

/// The headers that say how much a read must have seen.
pub(super) fn level(fields: &mut Map<String, Value>, headers: &HeaderMap) -> Result<(), Error> {
    let text = |name: &HeaderName, field: &'static str| {
        let value = headers.get(name).map(HeaderValue::to_str).transpose();
        value.map_err(|_| {
            Error::field(
                field,
                "the header must contain only printable ASCII characters",
            )
        })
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
    let headers = headers(
        &answer,
        provenance,
        response.replica.as_ref(),
        &response.token,
    );
    let state = state(&answer);
    let mut shown = match &answer.value {
        // Where the query named the version that is stored, it comes without its value.
        _ if answer.version > 0 && (is_known || answer.value.is_none()) && is_served(&answer) => {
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
            let (status, title) = match only_if_cached {
                // RFC 9111 §5.2.1.7.
                true => (StatusCode::GATEWAY_TIMEOUT, "The key is not cached."),
                false => (StatusCode::NOT_FOUND, "Key not found."),
            };
            let detail = match answer.state() {
                State::Negative => "The upstream reported that the key does not exist.",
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
    shown.headers_mut().extend(headers);
    shown
}

fn is_served(answer: &v1::Answer) -> bool {
    matches!(
        answer.state(),
        State::Fresh | State::Stale | State::StaleOnError
    )
}

fn state(answer: &v1::Answer) -> &'static str {
    let name = answer.state().as_str_name();
    name.strip_prefix("STATE_").unwrap_or(name)
}

/// What an answer says of itself.
fn headers(
    answer: &v1::Answer,
    provenance: Provenance,
    replica: Option<&v1::Replica>,
    token: &[u8],
) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let mut say = |name: HeaderName, value: String| {
        // None of it can have what no header may: regions are names.
        if let Ok(value) = HeaderValue::from_str(&value) {
            headers.insert(name, value);
        }
    };
    let state = state(answer);
    say(STATE, state.to_owned());
    say(TOKEN, URL_SAFE_NO_PAD.encode(token));
    say(CACHE_STATUS, cache_status(answer, provenance));
    // Whoever keeps it on the way asks each time whether it is still the same.
    say(CACHE_CONTROL, "no-cache".to_owned());
    if answer.version > 0 {
        say(ETAG, etag(answer.version));
        say(AGE, (answer.age_ms / 1000).to_string());
    }
    if let Some(replica) = replica {
        let role = match replica.role() {
            v1::Role::Leader => "leader",
            v1::Role::Learner => "learner",
            v1::Role::Voter | v1::Role::Unspecified => "voter",
        };
        let mut said = format!(
            "node={}; role={role}; revision={}",
            replica.node_id, replica.revision
        );
        if !replica.region.is_empty() {
            let _ = write!(said, "; region=\"{}\"", replica.region);
        }
        if let Some(lag) = replica.replica_lag_ms {
            let _ = write!(said, "; lag_ms={lag}");
        }
        if replica.stale {
            said.push_str("; stale");
        }
        say(REPLICA, said);
    }
    headers
}

/// Formats `Cache-Status` (RFC 9211). A miss that went nowhere is neither `hit` nor `fwd`.
fn cache_status(answer: &v1::Answer, provenance: Provenance) -> String {
    let mut status = "Holdfast".to_owned();
    match provenance {
        Provenance::Cache | Provenance::Upstream(_, FetchStatus::Skipped) => {
            if answer.stored {
                status.push_str("; hit");
            } else if answer.state() == State::Placeholder && answer.refreshing {
                status.push_str("; fwd=uri-miss");
            }
        }
        Provenance::Upstream(reason, fetch) => {
            status.push_str(match reason {
                ForwardReason::Miss => "; fwd=uri-miss",
                ForwardReason::Stale => "; fwd=stale",
                ForwardReason::Request => "; fwd=request",
                ForwardReason::Policy => "; fwd=bypass",
            });
            match fetch {
                FetchStatus::Succeeded if answer.stored => status.push_str("; stored"),
                FetchStatus::Failed { status: Some(code) } => {
                    let _ = write!(status, "; fwd-status={code}");
                }
                _ => {}
            }
        }
        Provenance::Unknown if answer.stored && answer.upstream.is_empty() => {
            status.push_str("; hit")
        }
        Provenance::Unknown => {}
    }
    if let Some(ttl) = answer.ttl_ms {
        let _ = write!(status, "; ttl={}", ttl.div_euclid(1000));
    }
    let _ = write!(status, "; detail={}", state(answer));
    status
}

pub(super) fn etag(version: u64) -> String {
    format!("\"{version}\"")
}

/// `{"keys": ["a", "b"]}`: a result for each, in their order.
pub(super) async fn batch(answers: &Answers, mut taken: Taken) -> Result<Response<Body>, Error> {
    let mut fields = taken.object().await?;
    level(&mut fields, &taken.head.headers)?;
    let request: v1::BatchGetRequest = contract::read("BatchGetRequest", fields)?;
    taken.authorize(&request)?;
    let response = batch_get(&answers.cache, &taken.operation, &request).await?;
    Ok(json(
        StatusCode::OK,
        contract::of("BatchGetResponse", &response),
    ))
}

pub(super) async fn refresh(answers: &Answers, mut taken: Taken) -> Result<Response<Body>, Error> {
    let request: v1::RefreshRequest = contract::read("RefreshRequest", taken.object().await?)?;
    taken.authorize(&request)?;
    let refresh = answers.cache.refresh(request, taken.operation.call());
    let response = taken.operation.run(Box::pin(refresh)).await?;
    Ok(json(
        StatusCode::OK,
        contract::of("RefreshResponse", &response),
    ))
}

/// Everything known of a key, and why.
pub(super) async fn inspect(
    answers: &Answers,
    key: Vec<u8>,
    taken: Taken,
) -> Result<Response<Body>, Error> {
    let mut fields = head::query(taken.head.uri.query());
    level(&mut fields, &taken.head.headers)?;
    let mut request: v1::InspectRequest = contract::read_query("InspectRequest", fields)?;
    request.key = key.into();
    taken.authorize(&request)?;
    let read = answers.cache.inspect(request, taken.operation.call());
    let response = taken.operation.run(Box::pin(read)).await?;
    Ok(json(
        StatusCode::OK,
        contract::of("InspectResponse", &response),
    ))
}
