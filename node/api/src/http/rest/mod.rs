//! The REST API. Request fields are in the query or a JSON body, and single values are raw bytes.
//!
//! ```text
//! GET HEAD PUT DELETE  /v1/kv/{key}      one value, with its content type
//! GET DELETE           /v1/kv?prefix=…   a page of entries; all of a tag, a prefix or everything
//! POST                 /v1/batch · /v1/touch · /v1/invalidate · /v1/refresh
//! POST                 /v1/txn · /v1/incr · /v1/atomic-get
//! GET                  /v1/watch         server-sent events
//! GET                  /v1/inspect/{key} · /v1/openapi.json
//! GET                  /v1/cluster · /v1/upstreams · /v1/overview
//! POST                 /v1/upstreams/{name}/pause · /v1/upstreams/{name}/resume
//! ```
//! Field names are those of the protobuf API (see `crate::json`). An unknown field is rejected by name.

mod answer_headers;
mod operator;
mod overview;
mod read;
mod stream;
mod txn;
mod write;

use std::{fmt::Write as _, iter};

use holdfast_error::Error;
use holdfast_http::{admitted::AdmittedRequest, browser::plain, layer::EarlyResponse, problem};
use holdfast_request::Operation;
use holdfast_telemetry::methods::Method;
use http::{Method as Verb, Request, Response, StatusCode, header::CONTENT_TYPE};
use serde_json::{Map, Value};
use tonic::body::Body;

pub(super) use self::read::admit_get;
use super::{
    HttpHandler, JSON, headers, json,
    json_text::{self, Piece},
};
use crate::json as contract;

/// A separate file, so that tools can read it.
const OPENAPI: &str = include_str!("openapi.json");

/// A REST endpoint, with its path parameters.
#[derive(Debug, Clone)]
pub enum RestRoute {
    Get(Vec<u8>),
    Set(Vec<u8>),
    Delete(Vec<u8>),
    Scan,
    DeleteMany,
    Batch,
    Touch,
    Invalidate,
    Refresh,
    Txn,
    Incr,
    AtomicGet,
    Watch,
    Inspect(Vec<u8>),
    Cluster,
    Upstreams,
    Overview,
    /// The upstream's name, and true to pause it or false to resume it.
    Pause(String, bool),
}

/// Routes a request by method and path, or responds directly if it needs no operation.
pub(super) fn route<B>(request: &Request<B>) -> Result<RestRoute, EarlyResponse> {
    let (verb, path) = (request.method(), request.uri().path());
    let one = |allowed: Verb, route: RestRoute| {
        if *verb == allowed {
            Ok(route)
        } else {
            Err(problem::not_allowed(&[allowed]).into())
        }
    };
    if let Some(rest) = path.strip_prefix("/v1/kv/") {
        let key = headers::key(rest).map_err(problem::of)?;
        return match *verb {
            Verb::GET | Verb::HEAD => Ok(RestRoute::Get(key)),
            Verb::PUT => Ok(RestRoute::Set(key)),
            Verb::DELETE => Ok(RestRoute::Delete(key)),
            _ => {
                Err(problem::not_allowed(&[Verb::GET, Verb::HEAD, Verb::PUT, Verb::DELETE]).into())
            }
        };
    }
    if let Some(rest) = path.strip_prefix("/v1/inspect/") {
        let key = headers::key(rest).map_err(problem::of)?;
        return one(Verb::GET, RestRoute::Inspect(key));
    }
    if let Some((name, what)) = path
        .strip_prefix("/v1/upstreams/")
        .and_then(|rest| rest.rsplit_once('/'))
        .filter(|(_, what)| matches!(*what, "pause" | "resume"))
    {
        // Upstream names never need percent-decoding.
        return one(
            Verb::POST,
            RestRoute::Pause(name.to_owned(), what == "pause"),
        );
    }
    match path {
        "/v1/kv" => match *verb {
            Verb::GET => Ok(RestRoute::Scan),
            Verb::DELETE => Ok(RestRoute::DeleteMany),
            _ => Err(problem::not_allowed(&[Verb::GET, Verb::DELETE]).into()),
        },
        "/v1/batch" => one(Verb::POST, RestRoute::Batch),
        "/v1/touch" => one(Verb::POST, RestRoute::Touch),
        "/v1/invalidate" => one(Verb::POST, RestRoute::Invalidate),
        "/v1/refresh" => one(Verb::POST, RestRoute::Refresh),
        "/v1/txn" => one(Verb::POST, RestRoute::Txn),
        "/v1/incr" => one(Verb::POST, RestRoute::Incr),
        "/v1/atomic-get" => one(Verb::POST, RestRoute::AtomicGet),
        "/v1/watch" => one(Verb::GET, RestRoute::Watch),
        "/v1/cluster" => one(Verb::GET, RestRoute::Cluster),
        "/v1/upstreams" => one(Verb::GET, RestRoute::Upstreams),
        "/v1/overview" => one(Verb::GET, RestRoute::Overview),
        "/v1/openapi.json" if *verb == Verb::GET => {
            let mut answer = plain(StatusCode::OK, OPENAPI);
            answer.headers_mut().insert(CONTENT_TYPE, JSON);
            Err(answer.into())
        }
        "/v1/openapi.json" => Err(problem::not_allowed(&[Verb::GET]).into()),
        _ => Err(problem::no_such_path().into()),
    }
}

impl RestRoute {
    /// Returns the API method, for metrics, logs and admission.
    pub(super) fn method(&self) -> &'static Method {
        match self {
            Self::Get(_) => Method::GET,
            Self::Set(_) => Method::SET,
            Self::Delete(_) | Self::DeleteMany => Method::DELETE,
            Self::Scan => Method::of("/holdfast.v1.CacheService/Scan"),
            Self::Batch => Method::BATCH_GET,
            Self::Touch => Method::TOUCH,
            Self::Invalidate => Method::INVALIDATE,
            Self::Refresh => Method::of("/holdfast.v1.CacheService/Refresh"),
            Self::Txn => Method::TXN,
            Self::Incr => Method::INCR,
            Self::AtomicGet => Method::ATOMIC_GET,
            Self::Watch => Method::of("/holdfast.v1.CacheService/Watch"),
            Self::Inspect(_) => Method::of("/holdfast.v1.CacheService/Inspect"),
            Self::Cluster | Self::Overview => Method::of("/holdfast.v1.ClusterService/Status"),
            Self::Upstreams => Method::of("/holdfast.v1.UpstreamService/List"),
            Self::Pause(_, true) => Method::of("/holdfast.v1.UpstreamService/Pause"),
            Self::Pause(_, false) => Method::of("/holdfast.v1.UpstreamService/Resume"),
        }
    }
}

pub(super) async fn answer(
    handler: &HttpHandler,
    route: RestRoute,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    match route {
        RestRoute::Get(key) => read::get(handler, key, admitted).await,
        RestRoute::Set(key) => write::set(handler, key, admitted).await,
        RestRoute::Delete(key) => write::delete(handler, key, admitted).await,
        RestRoute::DeleteMany => write::delete_many(handler, admitted).await,
        RestRoute::Scan => stream::scan(handler, admitted).await,
        RestRoute::Batch => read::batch(handler, admitted).await,
        RestRoute::Touch => write::touch(handler, admitted).await,
        RestRoute::Invalidate => write::invalidate(handler, admitted).await,
        RestRoute::Refresh => read::refresh(handler, admitted).await,
        RestRoute::Txn => txn::txn(handler, admitted).await,
        RestRoute::Incr => txn::incr(handler, admitted).await,
        RestRoute::AtomicGet => txn::atomic_get(handler, admitted).await,
        RestRoute::Watch => stream::watch(handler, admitted).await,
        RestRoute::Inspect(key) => read::inspect(handler, key, admitted).await,
        RestRoute::Cluster => operator::cluster(handler, admitted).await,
        RestRoute::Upstreams => operator::upstreams(handler, admitted).await,
        RestRoute::Overview => overview::get(handler, admitted).await,
        RestRoute::Pause(name, paused) => operator::pause(handler, name, paused, admitted).await,
    }
}

/// Responds with `message`, whose type in `holdfast.v1` is `name`.
fn json_response(name: &str, message: &impl prost::Message) -> Response<Body> {
    json(StatusCode::OK, contract::of(name, message))
}

/// Responds with `items`, of the type `item_name`, in the field `list`, and with the other `fields`.
fn list_response<M: prost::Message + Send + 'static>(
    list: &str,
    item_name: &'static str,
    items: Vec<M>,
    fields: Map<String, Value>,
    operation: &Operation,
) -> Response<Body> {
    let bytes: usize = items.iter().map(prost::Message::encoded_len).sum();
    // Encoding makes several copies of a value, so the items are encoded and freed one by one.
    let items = items
        .into_iter()
        .enumerate()
        .flat_map(move |(index, item)| {
            let comma = if index == 0 { "" } else { "," };
            json_text::object(comma, contract::of(item_name, &item), "")
        });
    let mut end = "]".to_owned();
    for (name, value) in fields {
        if name != list {
            let _ = write!(end, ",\"{name}\":{value}");
        }
    }
    end.push('}');
    let start = iter::once(Piece::Literal(format!("{{\"{list}\":[")));
    let pieces = start.chain(items).chain([Piece::Literal(end)]);
    json_text::response(pieces, bytes, operation)
}
