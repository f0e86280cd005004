//! Streaming REST responses: a scan page as one JSON object, and a watch as server-sent events.
//!
//! A page is never held in memory whole. A truncated page is invalid JSON, so a client cannot mistake
//! it for a complete one.

use std::convert::Infallible;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use holdfast_error::Error;
use holdfast_http::admitted::AdmittedRequest;
use holdfast_proto::{reason, v1};
use http::{
    HeaderName, HeaderValue, Response,
    header::{CACHE_CONTROL, CONTENT_TYPE},
};
use http_body::Frame;
use http_body_util::StreamBody;
use serde_json::{Map, Value};
use tonic::body::Body;

use super::{
    super::{HttpHandler, JSON},
    contract,
    read::level,
};
use crate::http::{
    headers,
    json_text::{self, Chunks, Piece},
};

const EVENTS: HeaderValue = HeaderValue::from_static("text/event-stream");
const LAST_EVENT: HeaderName = HeaderName::from_static("last-event-id");
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");

/// `{"entries": […], "next_cursor": …, "replica": …, "token": …}`
pub(super) async fn scan(
    handler: &HttpHandler,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let mut fields = headers::query(admitted.head.uri.query());
    level(&mut fields, &admitted.head.headers)?;
    let request: v1::ScanRequest = contract::read_query("ScanRequest", fields)?;
    admitted.authorize(&request)?;
    let keys_only = request.keys_only;
    let page = Box::pin(handler.cache.scan(request, admitted.operation.call()));
    let messages = admitted.operation.run_stream(page).await?;
    let (operation, mut is_first) = (admitted.operation.clone(), true);
    let parts = messages.map_ok(move |mut message| {
        let entries = std::mem::take(&mut message.entries);
        let mut pieces = Vec::new();
        for entry in entries {
            let before = if std::mem::take(&mut is_first) {
                "{\"entries\":["
            } else {
                ","
            };
            let mut entry = contract::of("ScanEntry", &entry);
            if keys_only {
                entry.remove("value");
            }
            pieces.extend(json_text::object(before, entry, ""));
        }
        // Only the last message of a page names the replica.
        if message.replica.is_some() {
            if std::mem::take(&mut is_first) {
                pieces.push(Piece::Literal("{\"entries\":[".to_owned()));
            }
            let mut rest = contract::of("ScanResponse", &message);
            rest.remove("entries");
            let rest = Value::Object(rest).to_string();
            pieces.push(Piece::Literal(format!("],{}", &rest[1..])));
        }
        let chunks = Chunks::reserved(pieces.into_iter(), &operation);
        stream::iter(chunks.map(Ok::<Bytes, Error>))
    });
    let mut answer = Response::new(streamed(parts.try_flatten()));
    answer.headers_mut().insert(CONTENT_TYPE, JSON);
    Ok(answer)
}

/// Streams one event per change. An event's id is the token that resumes the watch.
pub(super) async fn watch(
    handler: &HttpHandler,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let mut fields = headers::query(admitted.head.uri.query());
    // A reconnecting browser sends this header, which is newer than the token in the URL.
    if let Some(last) = admitted
        .head
        .headers
        .get(LAST_EVENT)
        .filter(|last| !last.is_empty())
    {
        let last = last
            .to_str()
            .map_err(|_| Error::field("token", "the Last-Event-ID header is not a valid token"))?;
        fields.insert("token".into(), last.into());
    }
    let request: v1::WatchRequest = contract::read_query("WatchRequest", fields)?;
    admitted.authorize(&request)?;
    let is_reconnect = admitted.head.headers.contains_key(LAST_EVENT);
    let watch = handler.cache.watch(request, admitted.operation.call());
    let messages = match admitted.operation.run_stream(Box::pin(watch)).await {
        Ok(messages) => messages,
        // EventSource gives up for good on an error status, but reconnects when a stream ends.
        Err(error) if is_reconnect && error.reason() == reason::BEHIND => {
            stream::iter([Err(error)]).boxed()
        }
        Err(error) => return Err(error),
    };
    let operation = admitted.operation.clone();
    let parts = messages.flat_map(move |message| {
        let chunks = Chunks::reserved(events(message).into_iter(), &operation);
        stream::iter(chunks.map(Ok::<Bytes, Infallible>))
    });
    // Sent immediately, so that the client knows that the watch has started.
    let begins = stream::once(async { Ok(Bytes::from_static(b": watching\n\n")) });
    let mut answer = Response::new(streamed(begins.chain(parts)));
    answer.headers_mut().insert(CONTENT_TYPE, EVENTS);
    answer.headers_mut().insert(CACHE_CONTROL, NO_STORE);
    // A watch ends when the node stops, so its client must resume on a new connection.
    holdfast_net::close_after(&mut answer, admitted.head.version);
    Ok(answer)
}

fn events(message: Result<v1::WatchResponse, Error>) -> Vec<Piece> {
    let message = match message {
        Ok(message) => message,
        Err(error) => {
            let details = Map::from_iter([
                ("reason".to_owned(), error.reason().into()),
                ("detail".to_owned(), error.to_string().into()),
            ]);
            return json_text::object("event: error\ndata: ", details, "\n\n");
        }
    };
    // The token covers all events, so it goes on the last. Without events the client only stores it.
    let id = if message.token.is_empty() {
        String::new()
    } else {
        format!("id: {}\n", URL_SAFE_NO_PAD.encode(&message.token))
    };
    let Some((last, others)) = message.events.split_last() else {
        return vec![Piece::Literal(format!("{id}\n"))];
    };
    let change = |id: &str, event: &v1::WatchEvent| {
        let before = format!("{id}event: change\ndata: ");
        json_text::object(&before, contract::of("WatchEvent", event), "\n\n")
    };
    let others = others.iter().flat_map(|event| change("", event));
    others.chain(change(&id, last)).collect()
}

fn streamed<E>(parts: impl Stream<Item = Result<Bytes, E>> + Send + 'static) -> Body
where
    E: Into<Box<dyn std::error::Error + Send + Sync>> + 'static,
{
    Body::new(StreamBody::new(parts.map(|part| part.map(Frame::data))))
}
