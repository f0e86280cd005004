//! dache's face, for the clients that it has: `/dache/{key}` with values that are texts, and `/health`.
//! A key here is the same one as through every other door.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::v1;
use http::{Method as Verb, Response, StatusCode};
use serde_json::{Map, json as object};
use tonic::body::Body;

use super::{Answers, Taken, headers as head, json, json_body, plain, problem};
use crate::{
    api::AtOnce,
    error::{Code, Error},
    telemetry::methods::Method,
};

const PREFIX: &str = "/dache/";
const HEALTH: &str = "/health";
const VALUE: &str = "value is required.";
const EXPIRY: &str = "expiry should be omitted, null or a unix timestamp.";

#[derive(Debug, Clone)]
pub(crate) enum Asked {
    Get(Bytes),
    Set(Bytes),
    Delete(Bytes),
}

pub(super) fn has(path: &str) -> bool {
    path == HEALTH || path.starts_with(PREFIX)
}

pub(super) fn take(verb: &Verb, path: &str) -> Result<Asked, AtOnce> {
    let Some(rest) = path.strip_prefix(PREFIX) else {
        let passes = Map::from_iter([("status".to_owned(), "pass".into())]);
        let answer = match *verb {
            Verb::GET | Verb::HEAD => json(StatusCode::OK, passes),
            _ => problem::not_allowed(&[Verb::GET, Verb::HEAD]),
        };
        return Err(answer.into());
    };
    // One segment of the path: what has slashes has them encoded.
    if rest.is_empty() || rest.contains('/') {
        return Err(plain(StatusCode::NOT_FOUND, "404 Not Found").into());
    }
    let key = Bytes::from(head::key(rest).map_err(refuse)?);
    match *verb {
        Verb::GET | Verb::HEAD => Ok(Asked::Get(key)),
        Verb::POST => Ok(Asked::Set(key)),
        Verb::DELETE => Ok(Asked::Delete(key)),
        _ => Err(problem::not_allowed(&[Verb::GET, Verb::HEAD, Verb::POST, Verb::DELETE]).into()),
    }
}

impl Asked {
    pub(super) fn method(&self) -> &'static Method {
        Method::of(match self {
            Self::Get(_) => "/holdfast.v1.CacheService/Get",
            Self::Set(_) => "/holdfast.v1.CacheService/Set",
            Self::Delete(_) => "/holdfast.v1.CacheService/Delete",
        })
    }
}

pub(super) async fn answer(
    answers: &Answers,
    asked: Asked,
    taken: Taken,
) -> Result<Response<Body>, Error> {
    match asked {
        Asked::Get(key) => get(answers, key, &taken).await,
        Asked::Set(key) => set(answers, key, taken).await,
        Asked::Delete(key) => {
            let request = v1::DeleteRequest {
                target: Some(v1::delete_request::Target::Key(key)),
                ..Default::default()
            };
            taken.authorize(&request)?;
            let write = answers.cache.delete(request, taken.operation.call());
            taken.operation.run(Box::pin(write)).await?;
            Ok(plain(StatusCode::NO_CONTENT, ""))
        }
    }
}

async fn get(answers: &Answers, key: Bytes, taken: &Taken) -> Result<Response<Body>, Error> {
    let request = v1::GetRequest {
        key: key.clone(),
        ..Default::default()
    };
    taken.authorize(&request)?;
    let read = || answers.cache.get(request.clone(), taken.operation.call());
    let answer = taken
        .operation
        .run_read(read)
        .await?
        .answer
        .unwrap_or_default();
    let Some(value) = answer.value else {
        return Ok(plain(StatusCode::NOT_FOUND, ""));
    };
    // Its clients know texts only. What another door stored may be none.
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let found = [("key", text(&key)), ("value", text(&value))];
    let found = found.map(|(name, text)| (name.to_owned(), text.into()));
    Ok(json(StatusCode::OK, Map::from_iter(found)))
}

async fn set(answers: &Answers, key: Bytes, mut taken: Taken) -> Result<Response<Body>, Error> {
    let mut request = v1::SetRequest {
        key,
        ..Default::default()
    };
    taken.authorize(&request)?;
    let body = taken.body("value").await?;
    let members = json_body::raw_members(&body)?;
    let value = members.get("value").map(|raw| raw.get());
    let Some(value) = value.filter(|raw| raw.starts_with('"')) else {
        return Ok(refused(&taken, VALUE));
    };
    let expiry = match members.get("expiry").map(|raw| raw.get()) {
        None | Some("null") => None,
        Some(expiry) => match expiry.parse().ok().and_then(instant) {
            Some(at) => Some(at),
            None => return Ok(refused(&taken, EXPIRY)),
        },
    };
    let value = body.slice_ref(value.as_bytes());
    // Leaves `value` as the buffer's only owner.
    drop(members);
    drop(body);
    request.value = json_body::unescape(value)?;
    request.expires_at = expiry;
    let write = answers.cache.set(request, taken.operation.call());
    taken.operation.run(Box::pin(write)).await?;
    Ok(plain(StatusCode::NO_CONTENT, ""))
}

/// Seconds since 1970, perhaps with a fraction. What is before is over as well.
fn instant(seconds: f64) -> Option<prost_types::Timestamp> {
    let since = Duration::try_from_secs_f64(seconds.max(0.0)).ok()?;
    let seconds = i64::try_from(since.as_secs()).ok()?;
    Some(prost_types::Timestamp {
        seconds,
        nanos: i32::try_from(since.subsec_nanos()).ok()?,
    })
}

fn refused(taken: &Taken, message: &str) -> Response<Body> {
    taken.operation.ended(Code::InvalidArgument, "");
    said(StatusCode::BAD_REQUEST, message)
}

pub(super) fn refuse(error: Error) -> Response<Body> {
    said(problem::status(&error), &error.to_string())
}

fn said(status: StatusCode, message: &str) -> Response<Body> {
    let mut said = plain(status, object!({ "message": message }).to_string());
    said.headers_mut()
        .insert(http::header::CONTENT_TYPE, super::JSON);
    said
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expiry_is_seconds_with_or_without_a_fraction() {
        let at = |seconds, nanos| Some(prost_types::Timestamp { seconds, nanos });
        assert_eq!(instant(1_700_000_000.0), at(1_700_000_000, 0));
        assert_eq!(instant(1.5), at(1, 500_000_000));
        assert_eq!(instant(-5.0), at(0, 0));
        assert_eq!(instant(f64::NAN), at(0, 0));
        assert_eq!(instant(1e300), None);
    }
}
