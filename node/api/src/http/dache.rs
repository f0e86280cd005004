//! The dache compatibility API: `/dache/{key}` with string values, and `/health`. It shares its key
//! space with the other protocols.

use std::time::Duration;

use bytes::Bytes;
use holdfast_error::{Code, Error};
use holdfast_http::{admitted::AdmittedRequest, browser::plain, layer::EarlyResponse, problem};
use holdfast_proto::v1;
use holdfast_telemetry::methods::Method;
use http::{Method as Verb, Response, StatusCode};
use serde_json::Map;
use tonic::body::Body;

use super::{HttpHandler, headers, json, json_body, json_text};

const PREFIX: &str = "/dache/";
const HEALTH: &str = "/health";
const VALUE: &str = "value is required.";
const EXPIRY: &str = "expiry should be omitted, null or a unix timestamp.";

#[derive(Debug, Clone)]
pub enum DacheRoute {
    Get(Bytes),
    Set(Bytes),
    Delete(Bytes),
}

pub(super) fn has(path: &str) -> bool {
    path == HEALTH || path.starts_with(PREFIX)
}

pub(super) fn route(verb: &Verb, path: &str) -> Result<DacheRoute, EarlyResponse> {
    let Some(rest) = path.strip_prefix(PREFIX) else {
        let passes = Map::from_iter([("status".to_owned(), "pass".into())]);
        let answer = match *verb {
            Verb::GET | Verb::HEAD => json(StatusCode::OK, passes),
            _ => problem::not_allowed(&[Verb::GET, Verb::HEAD]),
        };
        return Err(answer.into());
    };
    // The key is one path segment, so slashes in it must be percent-encoded.
    if rest.is_empty() || rest.contains('/') {
        return Err(plain(StatusCode::NOT_FOUND, "404 Not Found").into());
    }
    let key = Bytes::from(headers::key(rest).map_err(refuse)?);
    match *verb {
        Verb::GET | Verb::HEAD => Ok(DacheRoute::Get(key)),
        Verb::POST => Ok(DacheRoute::Set(key)),
        Verb::DELETE => Ok(DacheRoute::Delete(key)),
        _ => Err(problem::not_allowed(&[Verb::GET, Verb::HEAD, Verb::POST, Verb::DELETE]).into()),
    }
}

impl DacheRoute {
    pub(super) fn method(&self) -> &'static Method {
        match self {
            Self::Get(_) => Method::GET,
            Self::Set(_) => Method::SET,
            Self::Delete(_) => Method::DELETE,
        }
    }
}

pub(super) async fn answer(
    handler: &HttpHandler,
    route: DacheRoute,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    match route {
        DacheRoute::Get(key) => get(handler, key, &admitted).await,
        DacheRoute::Set(key) => set(handler, key, admitted).await,
        DacheRoute::Delete(key) => {
            let request = v1::DeleteRequest {
                target: Some(v1::delete_request::Target::Key(key)),
                ..Default::default()
            };
            admitted.authorize(&request)?;
            let write = handler.cache.delete(request, admitted.operation.call());
            admitted.operation.run(Box::pin(write)).await?;
            Ok(plain(StatusCode::NO_CONTENT, ""))
        }
    }
}

async fn get(
    handler: &HttpHandler,
    key: Bytes,
    admitted: &AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let request = v1::GetRequest {
        key: key.clone(),
        ..Default::default()
    };
    admitted.authorize(&request)?;
    let call = admitted.operation.call();
    let read = || handler.cache.get(request.clone(), call);
    let response = admitted.operation.run_read(read).await?;
    let Some(value) = response.answer.and_then(|answer| answer.value) else {
        return Ok(plain(StatusCode::NOT_FOUND, ""));
    };
    // dache clients expect text, but another protocol may have stored binary data.
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let found = [("key", text(&key)), ("value", text(&value))];
    let found = found.map(|(name, text)| (name.to_owned(), text.into()));
    let fields = Map::from_iter(found);
    Ok(json_text::object_response(fields, &admitted.operation))
}

async fn set(
    handler: &HttpHandler,
    key: Bytes,
    mut admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let mut request = v1::SetRequest {
        key,
        ..Default::default()
    };
    admitted.authorize(&request)?;
    let body = admitted.body("value").await?;
    let members = json_body::raw_members(&body)?;
    let value = members.get("value").map(|raw| raw.get());
    let Some(value) = value.filter(|raw| raw.starts_with('"')) else {
        return Ok(refused(&admitted, VALUE));
    };
    let expiry = match members.get("expiry").map(|raw| raw.get()) {
        None | Some("null") => None,
        Some(expiry) => match expiry.parse().ok().and_then(instant) {
            Some(at) => Some(at),
            None => return Ok(refused(&admitted, EXPIRY)),
        },
    };
    let value = body.slice_ref(value.as_bytes());
    // Leaves `value` as the buffer's only owner.
    drop(members);
    drop(body);
    request.value = json_body::unescape(value)?;
    request.expires_at = expiry;
    let write = handler.cache.set(request, admitted.operation.call());
    admitted.operation.run(Box::pin(write)).await?;
    Ok(plain(StatusCode::NO_CONTENT, ""))
}

/// Converts Unix seconds, which may have a fraction. A time before 1970 counts as expired.
fn instant(seconds: f64) -> Option<prost_types::Timestamp> {
    let since = Duration::try_from_secs_f64(seconds.max(0.0)).ok()?;
    let seconds = i64::try_from(since.as_secs()).ok()?;
    Some(prost_types::Timestamp {
        seconds,
        nanos: i32::try_from(since.subsec_nanos()).ok()?,
    })
}

fn refused(admitted: &AdmittedRequest, message: &str) -> Response<Body> {
    admitted.operation.ended(Code::InvalidArgument, "");
    error_response(StatusCode::BAD_REQUEST, message)
}

pub(super) fn refuse(error: Error) -> Response<Body> {
    error_response(problem::status(&error), &error.to_string())
}

fn error_response(status: StatusCode, message: &str) -> Response<Body> {
    let object = Map::from_iter([("message".to_owned(), message.into())]);
    json(status, object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_accepts_fractional_seconds() {
        let at = |seconds, nanos| Some(prost_types::Timestamp { seconds, nanos });
        assert_eq!(instant(1_700_000_000.0), at(1_700_000_000, 0));
        assert_eq!(instant(1.5), at(1, 500_000_000));
        assert_eq!(instant(-5.0), at(0, 0));
        assert_eq!(instant(f64::NAN), at(0, 0));
        assert_eq!(instant(1e300), None);
    }
}
