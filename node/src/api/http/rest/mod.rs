//! REST: every request of the API as a path, its fields in the query or as JSON, values as they are.
//!
//! ```text
//! GET HEAD PUT DELETE  /v1/kv/{key}      one value, with its content type
//! GET DELETE           /v1/kv?prefix=…   a page of entries; all of a tag, a prefix or everything
//! POST                 /v1/batch · /v1/touch · /v1/invalidate · /v1/refresh
//! GET                  /v1/watch         server-sent events
//! GET                  /v1/inspect/{key} · /v1/openapi.json
//! GET                  /v1/cluster · /v1/upstreams
//! POST                 /v1/upstreams/{name}/pause · /v1/upstreams/{name}/resume
//! ```
//! Promises that the names are the contract's (`json`), and that a field it does not know is refused by
//! name. Must never know how a question is answered.

mod operator;
mod read;
mod stream;
mod write;

use http::{Method as Verb, Request, Response, StatusCode, header::CONTENT_TYPE};
use tonic::body::Body;

use super::{Answers, JSON, Taken, headers as head, plain, problem};
use crate::{
    api::{AtOnce, json as contract},
    error::Error,
    telemetry::methods::Method,
};

/// Kept as a file, so that tools read it.
const OPENAPI: &str = include_str!("openapi.json");

/// What a request asks for.
#[derive(Debug, Clone)]
pub(crate) enum Asked {
    Get(Vec<u8>),
    Set(Vec<u8>),
    Delete(Vec<u8>),
    Scan,
    DeleteMany,
    Batch,
    Touch,
    Invalidate,
    Refresh,
    Watch,
    Inspect(Vec<u8>),
    Cluster,
    Upstreams,
    /// Whether it is paused or resumed.
    Pause(String, bool),
}

/// By its method and path; its answer, where that needs nobody.
pub(super) fn take<B>(request: &Request<B>) -> Result<Asked, AtOnce> {
    let (verb, path) = (request.method(), request.uri().path());
    let one = |allowed: Verb, asked: Asked| match *verb == allowed {
        true => Ok(asked),
        false => Err(problem::not_allowed(&[allowed]).into()),
    };
    if let Some(rest) = path.strip_prefix("/v1/kv/") {
        let key = head::key(rest).map_err(problem::of)?;
        return match *verb {
            Verb::GET | Verb::HEAD => Ok(Asked::Get(key)),
            Verb::PUT => Ok(Asked::Set(key)),
            Verb::DELETE => Ok(Asked::Delete(key)),
            _ => {
                Err(problem::not_allowed(&[Verb::GET, Verb::HEAD, Verb::PUT, Verb::DELETE]).into())
            }
        };
    }
    if let Some(rest) = path.strip_prefix("/v1/inspect/") {
        let key = head::key(rest).map_err(problem::of)?;
        return one(Verb::GET, Asked::Inspect(key));
    }
    if let Some((name, what)) = path
        .strip_prefix("/v1/upstreams/")
        .and_then(|rest| rest.rsplit_once('/'))
        .filter(|(_, what)| matches!(*what, "pause" | "resume"))
    {
        // Names are plain: none has anything encoded.
        return one(Verb::POST, Asked::Pause(name.to_owned(), what == "pause"));
    }
    match path {
        "/v1/kv" => match *verb {
            Verb::GET => Ok(Asked::Scan),
            Verb::DELETE => Ok(Asked::DeleteMany),
            _ => Err(problem::not_allowed(&[Verb::GET, Verb::DELETE]).into()),
        },
        "/v1/batch" => one(Verb::POST, Asked::Batch),
        "/v1/touch" => one(Verb::POST, Asked::Touch),
        "/v1/invalidate" => one(Verb::POST, Asked::Invalidate),
        "/v1/refresh" => one(Verb::POST, Asked::Refresh),
        "/v1/watch" => one(Verb::GET, Asked::Watch),
        "/v1/cluster" => one(Verb::GET, Asked::Cluster),
        "/v1/upstreams" => one(Verb::GET, Asked::Upstreams),
        "/v1/openapi.json" if *verb == Verb::GET => {
            let mut answer = plain(StatusCode::OK, OPENAPI);
            answer.headers_mut().insert(CONTENT_TYPE, JSON);
            Err(answer.into())
        }
        "/v1/openapi.json" => Err(problem::not_allowed(&[Verb::GET]).into()),
        _ => Err(problem::no_such_path().into()),
    }
}

impl Asked {
    /// As metrics and logs name it, and permission is asked for.
    pub(super) fn method(&self) -> &'static Method {
        Method::of(match self {
            Self::Get(_) => "/holdfast.v1.CacheService/Get",
            Self::Set(_) => "/holdfast.v1.CacheService/Set",
            Self::Delete(_) | Self::DeleteMany => "/holdfast.v1.CacheService/Delete",
            Self::Scan => "/holdfast.v1.CacheService/Scan",
            Self::Batch => "/holdfast.v1.CacheService/BatchGet",
            Self::Touch => "/holdfast.v1.CacheService/Touch",
            Self::Invalidate => "/holdfast.v1.CacheService/Invalidate",
            Self::Refresh => "/holdfast.v1.CacheService/Refresh",
            Self::Watch => "/holdfast.v1.CacheService/Watch",
            Self::Inspect(_) => "/holdfast.v1.CacheService/Inspect",
            Self::Cluster => "/holdfast.v1.ClusterService/Status",
            Self::Upstreams => "/holdfast.v1.UpstreamService/List",
            Self::Pause(_, true) => "/holdfast.v1.UpstreamService/Pause",
            Self::Pause(_, false) => "/holdfast.v1.UpstreamService/Resume",
        })
    }
}

pub(super) async fn answer(
    answers: &Answers,
    asked: Asked,
    taken: Taken,
) -> Result<Response<Body>, Error> {
    match asked {
        Asked::Get(key) => read::get(answers, key, taken).await,
        Asked::Set(key) => write::set(answers, key, taken).await,
        Asked::Delete(key) => write::delete(answers, key, taken).await,
        Asked::DeleteMany => write::delete_many(answers, taken).await,
        Asked::Scan => stream::scan(answers, taken).await,
        Asked::Batch => read::batch(answers, taken).await,
        Asked::Touch => write::touch(answers, taken).await,
        Asked::Invalidate => write::invalidate(answers, taken).await,
        Asked::Refresh => read::refresh(answers, taken).await,
        Asked::Watch => stream::watch(answers, taken).await,
        Asked::Inspect(key) => read::inspect(answers, key, taken).await,
        Asked::Cluster => operator::cluster(answers, taken).await,
        Asked::Upstreams => operator::upstreams(answers, taken).await,
        Asked::Pause(name, paused) => operator::pause(answers, name, paused, taken).await,
    }
}
