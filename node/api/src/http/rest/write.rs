//! The REST write endpoints. A committed write returns a session token.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use holdfast_cache::Acknowledged;
use holdfast_error::Error;
use holdfast_http::{admitted::AdmittedRequest, browser::plain};
use holdfast_proto::{reason::LEADER_HEADER, v1};
use http::{
    HeaderName, HeaderValue, Response, StatusCode,
    header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH},
};
use tonic::body::Body;

use super::{
    HttpHandler, contract, json_response,
    read::{TOKEN, etag, not_ascii},
};
use crate::http::{
    headers::{self, Versions},
    json_body,
};

/// Stores the body as the value. The TTL, stale windows and tags are in the query.
pub(super) async fn set(
    handler: &HttpHandler,
    key: Vec<u8>,
    mut admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let head = &admitted.head;
    let mut request: v1::SetRequest =
        contract::read_query("SetRequest", headers::query(head.uri.query()))?;
    if !request.key.is_empty() || !request.value.is_empty() {
        return Err(Error::field(
            "value",
            "not allowed in the query; send the key in the path and the value in the body",
        ));
    }
    match Versions::of(&head.headers, &IF_MATCH) {
        None => {}
        Some(Versions::These(versions)) if versions.len() == 1 => {
            request.if_version = Some(versions[0])
        }
        Some(_) => {
            return Err(Error::field(
                "if_version",
                "If-Match must be a single quoted version, such as \"7\"",
            ));
        }
    }
    match Versions::of(&head.headers, &IF_NONE_MATCH) {
        None => {}
        Some(Versions::Any) => request.if_absent = true,
        Some(_) => {
            return Err(Error::field(
                "if_absent",
                "If-None-Match must be `*` on a PUT",
            ));
        }
    }
    if let Some(content_type) = head
        .headers
        .get(CONTENT_TYPE)
        .filter(|_| request.content_type.is_empty())
    {
        let text = content_type
            .to_str()
            .map_err(|_| not_ascii("content_type"))?;
        request.content_type = text.to_owned();
    }
    request.key = key.into();
    // Authorize before reading the value.
    admitted.authorize(&request)?;
    request.value = admitted.body("value").await?;
    let write = handler.cache.set(request, admitted.operation.call());
    let written = admitted.operation.run(Box::pin(write)).await?;
    let (version, token) = (written.response.version, &written.response.token);
    let mut done = done(token, &written);
    if let Ok(version) = HeaderValue::from_str(&etag(version)) {
        done.headers_mut().insert(ETAG, version);
    }
    Ok(done)
}

pub(super) async fn delete(
    handler: &HttpHandler,
    key: Vec<u8>,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let head = &admitted.head;
    if head.uri.query().is_some_and(|query| !query.is_empty()) {
        return Err(Error::field(
            "key",
            "a DELETE with a key in the path takes no query parameters",
        ));
    }
    for condition in [&IF_MATCH, &IF_NONE_MATCH] {
        if head.headers.contains_key(condition) {
            return Err(Error::not_built("if_version"));
        }
    }
    let request = v1::DeleteRequest {
        target: Some(v1::delete_request::Target::Key(key.into())),
        ..Default::default()
    };
    let written = deleted(handler, request, &admitted).await?;
    Ok(done(&written.response.token, &written))
}

/// Deletes many keys: `?tag=…`, `?prefix=…` or `?all=true`.
pub(super) async fn delete_many(
    handler: &HttpHandler,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let request = contract::read_query("DeleteRequest", headers::query(admitted.head.uri.query()))?;
    let written = deleted(handler, request, &admitted).await?;
    Ok(json_response("DeleteResponse", &written.response))
}

async fn deleted(
    handler: &HttpHandler,
    request: v1::DeleteRequest,
    admitted: &AdmittedRequest,
) -> Result<Acknowledged<v1::DeleteResponse>, Error> {
    admitted.authorize(&request)?;
    let write = handler.cache.delete(request, admitted.operation.call());
    admitted.operation.run(Box::pin(write)).await
}

pub(super) async fn touch(
    handler: &HttpHandler,
    mut admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let request: v1::TouchRequest =
        contract::read("TouchRequest", json_body::receive(&mut admitted).await?)?;
    admitted.authorize(&request)?;
    let write = handler.cache.touch(request, admitted.operation.call());
    let written = admitted.operation.run(Box::pin(write)).await?;
    Ok(json_response("TouchResponse", &written.response))
}

pub(super) async fn invalidate(
    handler: &HttpHandler,
    mut admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let request: v1::InvalidateRequest = contract::read(
        "InvalidateRequest",
        json_body::receive(&mut admitted).await?,
    )?;
    admitted.authorize(&request)?;
    let write = handler.cache.invalidate(request, admitted.operation.call());
    let written = admitted.operation.run(Box::pin(write)).await?;
    Ok(json_response("InvalidateResponse", &written.response))
}

fn done<T>(token: &[u8], written: &Acknowledged<T>) -> Response<Body> {
    let done = plain(StatusCode::NO_CONTENT, "");
    with_position(done, token, written.leader.as_deref())
}

/// Adds the session token, and the leader hint so that the client sends its next write there.
pub(super) fn with_position(
    mut response: Response<Body>,
    token: &[u8],
    leader: Option<&str>,
) -> Response<Body> {
    let token = URL_SAFE_NO_PAD.encode(token);
    let headers = [
        (TOKEN, Some(token.as_str())),
        (HeaderName::from_static(LEADER_HEADER), leader),
    ];
    for (name, value) in headers {
        if let Some(value) = value.and_then(|value| HeaderValue::from_str(value).ok()) {
            response.headers_mut().insert(name, value);
        }
    }
    response
}
