//! The value of a proxy's key: the request that refreshes it, then the response, as HTTP/1.1 text.
//!
//! The body is the rest of the value, and keeps its content coding. A client can Set any value, so
//! decoding trusts nothing.

use bytes::Bytes;
use holdfast_proto::Key;
use http::{
    StatusCode,
    header::{self, HeaderMap, HeaderName, HeaderValue},
};

use super::{fields, key};

/// The content type of a stored response. Another format needs another type.
pub const RESPONSE_TYPE: &str = "application/vnd.holdfast.response";
/// Several times what hyper accepts, and far below the capacity of a `HeaderMap`.
const FIELDS_MAX: usize = 1024;
const USUAL_FIELDS: usize = 12;

/// A GET whose response all callers may share. It has no credentials.
#[derive(Debug, Clone)]
pub struct ProxyRequest {
    pub target: String,
    pub(super) headers: HeaderMap,
}

/// An origin's complete response.
#[derive(Debug, Clone)]
pub struct StoredResponse {
    /// Encoded, because most hits do not need it.
    pub(super) request: Bytes,
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl ProxyRequest {
    /// Takes the fields of a caller's request from which the credentials have been removed.
    pub fn new(target: &str, received: &HeaderMap) -> Self {
        let mut headers = fields::end_to_end(received, fields::is_shared);
        // Two codings, instead of one variant for each way to write the list.
        let coding = if fields::accepts_gzip(received) {
            "gzip"
        } else {
            "identity"
        };
        headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static(coding));
        Self {
            target: target.to_owned(),
            headers,
        }
    }

    pub fn encode(&self) -> Bytes {
        head(format!("GET {} HTTP/1.1", self.target), &self.headers).into()
    }

    pub fn decode(text: &Bytes) -> Option<Self> {
        let mut rest = &text[..];
        let target = line(&mut rest)?
            .strip_prefix(b"GET ")?
            .strip_suffix(b" HTTP/1.1")?;
        Some(Self::new(
            str::from_utf8(target).ok()?,
            &read_fields(text, &mut rest)?,
        ))
    }
}

impl StoredResponse {
    pub fn encode(&self) -> Bytes {
        let head = head(format!("HTTP/1.1 {}", self.status.as_str()), &self.headers);
        [&self.request[..], &head, &self.body].concat().into()
    }

    pub fn decode(value: &Bytes) -> Option<Self> {
        let mut rest = &value[..];
        while !line(&mut rest)?.is_empty() {}
        let request = value.slice(..value.len() - rest.len());
        let status = StatusCode::from_bytes(line(&mut rest)?.strip_prefix(b"HTTP/1.1 ")?).ok();
        Some(Self {
            request,
            status: status.filter(|status| !status.is_informational())?,
            headers: read_fields(value, &mut rest)?,
            body: value.slice_ref(rest),
        })
    }

    /// Returns the request that the origin answered.
    pub fn request(&self) -> Option<ProxyRequest> {
        ProxyRequest::decode(&self.request)
    }

    pub fn content_type(&self) -> &str {
        let value = self.headers.get(header::CONTENT_TYPE);
        value
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    }

    /// Returns whether the response depends on any request header.
    pub fn varies(&self) -> bool {
        self.headers.contains_key(header::VARY)
            || self.headers.contains_key(header::CONTENT_ENCODING)
    }

    /// Returns whether the response also answers `request` (RFC 9111 §4.1).
    pub fn matches(&self, request: &ProxyRequest) -> bool {
        let own = self.request();
        own.is_some_and(|own| self.selection(&own) == self.selection(request))
    }

    /// Returns the key of the variant of `url` that answers `request`.
    pub fn variant_key(&self, url: &Key, request: &ProxyRequest) -> Key {
        key::of_variant(url, &self.selection(request))
    }

    /// Lists the request's values of the varied headers. A coded body varies even if the origin
    /// does not say so.
    fn selection(&self, request: &ProxyRequest) -> Vec<u8> {
        let names = fields::members(&self.headers, header::VARY);
        let mut names: Vec<HeaderName> = names.flat_map(HeaderName::from_bytes).collect();
        names.extend(
            self.headers
                .get(header::CONTENT_ENCODING)
                .map(|_| header::ACCEPT_ENCODING),
        );
        names.sort_by(|one, other| one.as_str().cmp(other.as_str()));
        names.dedup();
        let mut selection = Vec::new();
        for name in names {
            selection.extend_from_slice(name.as_ref());
            for line in request.headers.get_all(name) {
                selection.extend_from_slice(b", ");
                selection.extend_from_slice(line.as_bytes());
            }
            selection.push(b'\n');
        }
        selection
    }
}

fn head(first_line: String, headers: &HeaderMap) -> Vec<u8> {
    let mut text = first_line.into_bytes();
    for (name, value) in headers {
        for part in [b"\r\n", name.as_str().as_bytes(), b": ", value.as_bytes()] {
            text.extend_from_slice(part);
        }
    }
    text.extend_from_slice(b"\r\n\r\n");
    text
}

fn line<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (line, after) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')? + 1);
    *rest = after;
    line.strip_suffix(b"\r\n")
}

/// Reads up to an empty line. The values share the memory of `text`, of which `rest` is a part.
fn read_fields(text: &Bytes, rest: &mut &[u8]) -> Option<HeaderMap> {
    let mut headers = HeaderMap::with_capacity(USUAL_FIELDS);
    for _ in 0..FIELDS_MAX {
        let line = line(rest)?;
        if line.is_empty() {
            return Some(headers);
        }
        let (name, value) = line.split_at(line.iter().position(|byte| *byte == b':')?);
        let name = HeaderName::from_bytes(name).ok();
        let value = HeaderValue::from_maybe_shared(text.slice_ref(value.strip_prefix(b": ")?));
        headers.append(
            name.filter(|name| name != header::TRANSFER_ENCODING)?,
            value.ok()?,
        );
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADS: &str = "GET /a?b HTTP/1.1\r\naccept-language: de\r\naccept-encoding: identity\r\n\r\n\
        HTTP/1.1 200\r\nvary: Accept-Language\r\nx-empty: \r\n\r\n";

    #[test]
    fn stored_format_does_not_change() {
        let value = Bytes::from(format!("{HEADS}one\r\n\r\ntwo"));
        let response = StoredResponse::decode(&value).unwrap();
        assert_eq!(response.body, "one\r\n\r\ntwo");
        assert_eq!(response.encode(), value);
        let request = response.request().unwrap();
        assert_eq!(request.encode(), response.request);
        assert_eq!(response.selection(&request), b"accept-language, de\n");
        assert!(!response.matches(&ProxyRequest::new("/a?b", &HeaderMap::new())));
    }

    #[test]
    fn damaged_values_are_not_responses() {
        let truncated = (0..HEADS.len()).map(|end| HEADS[..end].to_owned());
        let edits = [
            ("200", "101"),
            ("x-empty", "transfer-encoding"),
            ("x-empty", "x y"),
        ];
        for value in truncated.chain(edits.map(|(old, new)| HEADS.replace(old, new))) {
            assert!(
                StoredResponse::decode(&value.clone().into()).is_none(),
                "{value}"
            );
        }
    }
}
