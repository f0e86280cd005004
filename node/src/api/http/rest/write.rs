//! Writes. What a quorum has is answered with the token that a session goes on with.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use holdfast_proto::{reason::LEADER_HEADER, v1};
use http::{
    HeaderName, HeaderValue, Response, StatusCode,
    header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH},
};
use tonic::body::Body;

use super::{
    super::{Answers, Taken, json, plain},
    contract,
    read::{TOKEN, etag},
};
use crate::{
    api::http::{headers as head, headers::Versions},
    cache::Acknowledged,
    error::Error,
};

/// The body is the value; its times and tags are in the query.
pub(super) async fn set(
    answers: &Answers,
    key: Vec<u8>,
    mut taken: Taken,
) -> Result<Response<Body>, Error> {
    let head = &taken.head;
    let mut request: v1::SetRequest =
        contract::read_query("SetRequest", head::query(head.uri.query()))?;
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
        let text = content_type.to_str();
        let text = text.map_err(|_| {
            Error::field(
                "content_type",
                "the header must contain only printable ASCII characters",
            )
        })?;
        request.content_type = text.to_owned();
    }
    request.key = key.into();
    // Judged before the value is taken in.
    taken.authorize(&request)?;
    request.value = taken.body("value").await?;
    let write = answers.cache.set(request, taken.operation.call());
    let written = taken.operation.run(Box::pin(write)).await?;
    let (version, token) = (written.response.version, &written.response.token);
    let mut done = done(token, &written);
    if let Ok(version) = HeaderValue::from_str(&etag(version)) {
        done.headers_mut().insert(ETAG, version);
    }
    Ok(done)
}

pub(super) async fn delete(
    answers: &Answers,
    key: Vec<u8>,
    taken: Taken,
) -> Result<Response<Body>, Error> {
    if taken
        .head
        .uri
        .query()
        .is_some_and(|query| !query.is_empty())
    {
        return Err(Error::field(
            "key",
            "a DELETE with a key in the path takes no query parameters",
        ));
    }
    for condition in [&IF_MATCH, &IF_NONE_MATCH] {
        if taken.head.headers.contains_key(condition) {
            return Err(Error::not_built("if_version"));
        }
    }
    let request = v1::DeleteRequest {
        target: Some(v1::delete_request::Target::Key(key.into())),
        ..Default::default()
    };
    let written = deleted(answers, request, &taken).await?;
    Ok(done(&written.response.token, &written))
}

/// All of a tag, a prefix or everything: `?tag=…`, `?prefix=…`, `?all=true`.
pub(super) async fn delete_many(answers: &Answers, taken: Taken) -> Result<Response<Body>, Error> {
    let request = contract::read_query("DeleteRequest", head::query(taken.head.uri.query()))?;
    let written = deleted(answers, request, &taken).await?;
    Ok(json(
        StatusCode::OK,
        contract::of("DeleteResponse", &written.response),
    ))
}

async fn deleted(
    answers: &Answers,
    request: v1::DeleteRequest,
    taken: &Taken,
) -> Result<Acknowledged<v1::DeleteResponse>, Error> {
    taken.authorize(&request)?;
    let write = answers.cache.delete(request, taken.operation.call());
    taken.operation.run(Box::pin(write)).await
}

pub(super) async fn touch(answers: &Answers, mut taken: Taken) -> Result<Response<Body>, Error> {
    let request: v1::TouchRequest = contract::read("TouchRequest", taken.object().await?)?;
    taken.authorize(&request)?;
    let write = answers.cache.touch(request, taken.operation.call());
    let written = taken.operation.run(Box::pin(write)).await?;
    Ok(json(
        StatusCode::OK,
        contract::of("TouchResponse", &written.response),
    ))
}

pub(super) async fn invalidate(
    answers: &Answers,
    mut taken: Taken,
) -> Result<Response<Body>, Error> {
    let request: v1::InvalidateRequest =
        contract::read("InvalidateRequest", taken.object().await?)?;
    taken.authorize(&request)?;
    let write = answers.cache.invalidate(request, taken.operation.call());
    let written = taken.operation.run(Box::pin(write)).await?;
    Ok(json(
        StatusCode::OK,
        contract::of("InvalidateResponse", &written.response),
    ))
}

/// Names the leader as well, so that the next one goes there.
fn done<T>(token: &[u8], written: &Acknowledged<T>) -> Response<Body> {
    let mut done = plain(StatusCode::NO_CONTENT, "");
    let said = [
        (TOKEN, Some(URL_SAFE_NO_PAD.encode(token))),
        (
            HeaderName::from_static(LEADER_HEADER),
            written.leader.clone(),
        ),
    ];
    for (name, value) in said {
        if let Some(value) = value.and_then(|value| HeaderValue::from_str(&value).ok()) {
            done.headers_mut().insert(name, value);
        }
    }
    done
}
