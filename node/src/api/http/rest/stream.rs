//! Answers in parts: a page of entries as one object that is written as it is read, and a watch as
//! server-sent events.
//!
//! Promises that no page is in memory whole, and that one which breaks off is no JSON: nobody takes a
//! part of it for all.

use std::{convert::Infallible, fmt::Write as _};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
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
    super::{Answers, JSON, Taken},
    contract,
    read::level,
};
use crate::{api::http::headers as head, error::Error};

const EVENTS: HeaderValue = HeaderValue::from_static("text/event-stream");
const LAST_EVENT: HeaderName = HeaderName::from_static("last-event-id");
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");

/// `{"entries": […], "next_cursor": …, "replica": …, "token": …}`
pub(super) async fn scan(answers: &Answers, taken: Taken) -> Result<Response<Body>, Error> {
    let mut fields = head::query(taken.head.uri.query());
    level(&mut fields, &taken.head.headers)?;
    let request: v1::ScanRequest = contract::read_query("ScanRequest", fields)?;
    taken.authorize(&request)?;
    let keys_only = request.keys_only;
    let page = Box::pin(answers.cache.scan(request, taken.operation.call()));
    let messages = taken.operation.run_stream(page).await?;
    let mut is_first = true;
    let parts = messages.map(move |message| {
        let mut message = message?;
        let entries = std::mem::take(&mut message.entries);
        let mut text = String::new();
        for entry in entries {
            text.push_str(if std::mem::take(&mut is_first) {
                "{\"entries\":["
            } else {
                ","
            });
            let mut entry = contract::of("ScanEntry", &entry);
            if keys_only {
                entry.remove("value");
            }
            text.push_str(&Value::Object(entry).to_string());
        }
        // Only the last message of a page says whose it is.
        if message.replica.is_some() {
            if std::mem::take(&mut is_first) {
                text.push_str("{\"entries\":[");
            }
            let mut rest = contract::of("ScanResponse", &message);
            rest.remove("entries");
            let rest = Value::Object(rest).to_string();
            text.push_str("],");
            text.push_str(&rest[1..]);
        }
        Ok::<_, Error>(Bytes::from(text))
    });
    let mut answer = Response::new(streamed(parts));
    answer.headers_mut().insert(CONTENT_TYPE, JSON);
    Ok(answer)
}

/// An event for each change; its id is the token from which another watch goes on.
pub(super) async fn watch(answers: &Answers, taken: Taken) -> Result<Response<Body>, Error> {
    let mut fields = head::query(taken.head.uri.query());
    // Sent by a browser that comes again; newer than what the address says.
    if let Some(last) = taken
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
    taken.authorize(&request)?;
    let is_reconnect = taken.head.headers.contains_key(LAST_EVENT);
    let watch = answers.cache.watch(request, taken.operation.call());
    let messages = match taken.operation.run_stream(Box::pin(watch)).await {
        Ok(messages) => messages,
        // EventSource gives up for good on an error status, but reconnects when a stream ends.
        Err(error) if is_reconnect && error.reason() == reason::BEHIND => {
            stream::iter([Err(error)]).boxed()
        }
        Err(error) => return Err(error),
    };
    let parts = messages.map(|message| Ok::<_, Infallible>(Bytes::from(events(message))));
    // At once, so that the other side knows that it listens.
    let begins = stream::once(async { Ok(Bytes::from_static(b": watching\n\n")) });
    let mut answer = Response::new(streamed(begins.chain(parts)));
    answer.headers_mut().insert(CONTENT_TYPE, EVENTS);
    answer.headers_mut().insert(CACHE_CONTROL, NO_STORE);
    Ok(answer)
}

fn events(message: Result<v1::WatchResponse, Error>) -> String {
    let message = match message {
        Ok(message) => message,
        Err(error) => {
            let said = Map::from_iter([
                ("reason".to_owned(), error.reason().into()),
                ("detail".to_owned(), error.to_string().into()),
            ]);
            return format!("event: error\ndata: {}\n\n", Value::Object(said));
        }
    };
    // With the last of them: the token has seen each. Without an event it is only remembered.
    let id = match message.token.is_empty() {
        true => String::new(),
        false => format!("id: {}\n", URL_SAFE_NO_PAD.encode(&message.token)),
    };
    let Some((last, others)) = message.events.split_last() else {
        return format!("{id}\n");
    };
    let data = |event| Value::Object(contract::of("WatchEvent", event));
    let mut text = String::new();
    for event in others {
        let _ = write!(text, "event: change\ndata: {}\n\n", data(event));
    }
    let _ = write!(text, "{id}event: change\ndata: {}\n\n", data(last));
    text
}

fn streamed<E>(parts: impl Stream<Item = Result<Bytes, E>> + Send + 'static) -> Body
where
    E: Into<Box<dyn std::error::Error + Send + Sync>> + 'static,
{
    Body::new(StreamBody::new(parts.map(|part| part.map(Frame::data))))
}
