//! Fuzzes what the HTTP front end parses: paths, queries, JSON bodies and request headers.

use bytes::Bytes;
use holdfast_http::cache_control::CacheControl;
use holdfast_proto::{fuzz::first_line, v1};
use http::{HeaderMap, header::CACHE_CONTROL};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use prost::Message;
use serde_json::{Map, Value};

use super::{
    headers::{self, Versions},
    json_body::{self, ITEMS_MAX, STRING_BYTES_MAX, TXN_JSON_ITEMS_MAX},
};
use crate::json;

/// A shorter body exceeds no limit.
const SHORT_BYTES: usize = 1000;

/// Decodes a request, and returns whether it is valid. The first line is `Message/key?query`. The
/// rest is the body, which replaces the query unless it is empty.
pub fn rest(input: &[u8]) -> bool {
    let (target, body) = first_line(input);
    let target = String::from_utf8_lossy(target);
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let (message, key) = path.split_once('/').unwrap_or((path, ""));
    if let Ok(key) = headers::key(key) {
        let encoded = percent_encode(&key, NON_ALPHANUMERIC).to_string();
        assert_eq!(headers::key(&encoded).ok(), Some(key));
    }
    let fields = if body.is_empty() {
        Some(headers::query(Some(query)))
    } else {
        check_raw_strings(body);
        object(body, message == "Txn")
    };
    let decode = match message {
        "AtomicGet" => decode::<v1::AtomicGetRequest>,
        "BatchGet" => decode::<v1::BatchGetRequest>,
        "Delete" => decode::<v1::DeleteRequest>,
        "Get" => decode::<v1::GetRequest>,
        "Incr" => decode::<v1::IncrRequest>,
        "Inspect" => decode::<v1::InspectRequest>,
        "Invalidate" => decode::<v1::InvalidateRequest>,
        "Refresh" => decode::<v1::RefreshRequest>,
        "Scan" => decode::<v1::ScanRequest>,
        "Set" => decode::<v1::SetRequest>,
        "Touch" => decode::<v1::TouchRequest>,
        "Txn" => decode::<v1::TxnRequest>,
        "Watch" => decode::<v1::WatchRequest>,
        _ => return false,
    };
    fields.is_some_and(|fields| decode(&format!("{message}Request"), fields))
}

/// Parses a request's `Cache-Control`. Its lines are also parsed as a list of entity tags.
pub(crate) fn request_directives(headers: &HeaderMap) -> impl PartialEq + std::fmt::Debug {
    Versions::of(headers, &CACHE_CONTROL);
    CacheControl::of(headers)
}

/// Parses a body, and checks that the scan before the parser enforces the limits and no more.
fn object(body: &[u8], is_txn: bool) -> Option<Map<String, Value>> {
    let (parsed, items_max, string_bytes_max) = if is_txn {
        (json_body::transaction(body), TXN_JSON_ITEMS_MAX, usize::MAX)
    } else {
        (json_body::object(body), ITEMS_MAX, STRING_BYTES_MAX)
    };
    if body.len() < SHORT_BYTES {
        let expected = serde_json::from_slice::<Map<_, _>>(body).ok();
        assert_eq!(parsed.as_ref().ok(), expected.as_ref());
    }
    let fields = parsed.ok()?;
    let (mut pending, mut items) = (Vec::from_iter(fields.values()), 0);
    while let Some(value) = pending.pop() {
        items += 1;
        match value {
            Value::Array(values) => pending.extend(values),
            Value::Object(members) => pending.extend(members.values()),
            Value::String(text) => assert!(text.len() <= string_bytes_max),
            _ => {}
        }
    }
    assert!(items <= items_max, "{items} items passed");
    Some(fields)
}

/// Checks that unescaping a string in pieces equals unescaping it at once.
fn check_raw_strings(body: &[u8]) {
    let members = json_body::raw_members(body).unwrap_or_default();
    let texts = members.values().map(|raw| raw.get());
    for quoted in texts.filter(|text| text.starts_with('"')) {
        let expected = serde_json::from_str::<String>(quoted).map(Bytes::from);
        let unescaped = json_body::unescape(Bytes::copy_from_slice(quoted.as_bytes()));
        assert_eq!(unescaped.ok(), expected.ok());
    }
}

fn decode<M: Message + Default>(name: &str, fields: Map<String, Value>) -> bool {
    let Ok(request) = json::read_query::<M>(name, fields) else {
        return false;
    };
    // Responses repeat keys and times from requests, so the encoder must take them too.
    assert!(request.encoded_len() == 0 || !json::of(name, &request).is_empty());
    true
}
