//! The value of a proxy's key: the request that refreshes it, then the response, as HTTP/1.1 text.
//!
//! The response's body is the rest of the value, and keeps its content coding. A client can Set any
//! value, so decoding trusts nothing.

use std::{borrow::Cow, iter, ops::Deref, sync::OnceLock, time::Duration};

use bytes::Bytes;
use holdfast_proto::Key;
use http::{
    Method, StatusCode,
    header::{self, HeaderMap, HeaderName, HeaderValue},
};
use ring::digest::{Digest, SHA256, digest};

use super::{
    CallerCredentials, fields, incidental, key,
    variants::{VariedHeaders, list_values},
};
use crate::http::{
    freshness::{self, ResponseTimes},
    headers,
};

/// The content type of a stored response. Another format needs another type.
pub const RESPONSE_TYPE: &str = "application/vnd.holdfast.response";
const COPY_TYPE: &str = "application/vnd.holdfast.copy";
const SEALED_RESPONSE_TYPE: &str = "application/vnd.holdfast.sealed-response";
const SEALED_COPY_TYPE: &str = "application/vnd.holdfast.sealed-copy";
/// Several times what hyper accepts, and far below the capacity of a `HeaderMap`.
const FIELDS_MAX: usize = 1024;
const USUAL_FIELDS: usize = 12;
/// Begins the selection of a response to HEAD. It is part of a key's digest, and so a stored format.
const HEAD_SELECTION: &[u8] = b":method, HEAD\n";
/// The headers that give a POST's body its meaning. Origins do not list them in `Vary`.
static POST_SELECTORS: [HeaderName; 4] = [
    header::CONTENT_TYPE,
    header::CONTENT_ENCODING,
    HeaderName::from_static("soapaction"),
    HeaderName::from_static("x-amz-target"),
];

/// A read whose response may be stored. Any credentials are in `caller`.
#[derive(Debug, Clone)]
pub struct ProxyRequest {
    pub target: String,
    pub headers: HeaderMap,
    /// The fields that only this caller's own call sends. They are never stored.
    pub per_call: HeaderMap,
    pub is_head: bool,
    /// The body of a POST.
    pub body: Option<Bytes>,
    /// Set if the response belongs to this caller's own cache.
    pub caller: Option<CallerCredentials>,
}

/// The body of a request, which is hashed at most once.
#[derive(Debug, Default)]
pub struct PostBody {
    bytes: Bytes,
    digest: OnceLock<Digest>,
}

/// The parts of a read that choose its key among those of its URL.
#[derive(Clone, Copy)]
pub struct RequestSelectors<'a> {
    /// Without the caller's credentials.
    pub headers: &'a HeaderMap,
    /// The values of the headers that separate accounts.
    pub account: &'a [u8],
    pub is_head: bool,
    /// `None` for a GET.
    pub body: Option<&'a PostBody>,
    pub caller: Option<&'a CallerCredentials>,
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

/// The text of the request that a stored response answers.
#[derive(Debug, Clone, Copy)]
pub struct StoredRequest<'a>(pub(super) &'a [u8]);

/// Returns whether an entry of this content type is served only while the origin fails.
pub fn is_copy(content_type: &str) -> bool {
    matches!(content_type, COPY_TYPE | SEALED_COPY_TYPE)
}

/// Returns whether an entry of this content type is a proxy's response, in any form.
pub fn is_response(content_type: &str) -> bool {
    is_copy(content_type) || matches!(content_type, RESPONSE_TYPE | SEALED_RESPONSE_TYPE)
}

pub(super) fn entry_type(is_sealed: bool, is_copy: bool) -> &'static str {
    match (is_sealed, is_copy) {
        (false, false) => RESPONSE_TYPE,
        (false, true) => COPY_TYPE,
        (true, false) => SEALED_RESPONSE_TYPE,
        (true, true) => SEALED_COPY_TYPE,
    }
}

/// Returns the text of the entry of `key`. A caller with credentials gets only what they have encrypted.
pub(super) fn plaintext(
    key: &[u8],
    content_type: &str,
    value: Bytes,
    caller: Option<&CallerCredentials>,
) -> Option<Bytes> {
    match (content_type, caller) {
        (RESPONSE_TYPE | COPY_TYPE, None) => Some(value),
        (SEALED_RESPONSE_TYPE | SEALED_COPY_TYPE, Some(caller)) => caller.open(key, &value),
        _ => None,
    }
}

impl PostBody {
    /// Returns its SHA-256.
    pub fn digest(&self) -> &[u8] {
        let digest = self.digest.get_or_init(|| digest(&SHA256, &self.bytes));
        digest.as_ref()
    }

    pub fn to_bytes(&self) -> Bytes {
        self.bytes.clone()
    }
}

impl From<Bytes> for PostBody {
    fn from(bytes: Bytes) -> Self {
        Self {
            bytes,
            digest: OnceLock::new(),
        }
    }
}

impl Deref for PostBody {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl RequestSelectors<'_> {
    /// Returns the key of the variant of `url` that has this selection.
    pub fn variant_key(&self, url: &Key, selection: &[u8]) -> Key {
        let mut variant = match (self.account, selection) {
            (account, _) if self.is_head => {
                Cow::Owned([HEAD_SELECTION, account, selection].concat())
            }
            ([], only) | (only, []) => Cow::Borrowed(only),
            (account, _) => Cow::Owned([account, selection].concat()),
        };
        if let Some(body) = self.body {
            let variant = variant.to_mut();
            // No selection contains an empty line.
            variant.extend_from_slice(b"\n\n");
            for name in &POST_SELECTORS {
                let values = self.headers.get_all(name).into_iter();
                let sent = values.filter(|_| !fields::is_listed(self.headers, name));
                list_values(variant, name, sent.map(HeaderValue::as_bytes));
            }
            variant.extend_from_slice(body.digest());
        }
        match (self.caller, self.body) {
            (Some(caller), _) => {
                key::of_digest(url, Some(key::CALLER_MARK), &caller.digest(url, &variant))
            }
            (None, Some(_)) => key::of_digest(
                url,
                Some(key::POST_MARK),
                digest(&SHA256, &variant).as_ref(),
            ),
            (None, None) if variant.is_empty() => url.clone(),
            (None, None) => key::of_variant(url, &variant),
        }
    }
}

impl ProxyRequest {
    /// Creates a GET from the fields of a caller's request, which must not include its credentials.
    pub fn new(target: &str, received: HeaderMap) -> Self {
        let accepted = received.get_all(header::ACCEPT_ENCODING).into_iter();
        let coding = fields::coding(accepted.map(HeaderValue::as_bytes));
        let mut headers = fields::end_to_end(received, |name| fields::is_forwarded(name, false));
        let mut per_call = HeaderMap::new();
        for (name, value) in &headers {
            if !fields::is_shared(name) && !fields::is_item_range(name.as_ref(), value.as_bytes()) {
                per_call.append(name, value.clone());
            }
        }
        for name in per_call.keys() {
            headers.remove(name);
        }
        headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static(coding));
        Self {
            target: target.to_owned(),
            headers,
            per_call,
            is_head: false,
            body: None,
            caller: None,
        }
    }

    /// Returns the key of the variant of `url` that has this selection, for the request's `account`.
    pub fn variant_key(&self, url: &Key, account: &[u8], selection: &[u8]) -> Key {
        let body = self.body.clone().map(PostBody::from);
        let selectors = RequestSelectors {
            headers: &self.headers,
            account,
            is_head: self.is_head,
            body: body.as_ref(),
            caller: self.caller.as_ref(),
        };
        selectors.variant_key(url, selection)
    }

    /// Returns whether the response goes to a cache that only one caller uses.
    pub fn is_private(&self) -> bool {
        let caller = self.caller.as_ref();
        caller.is_some_and(CallerCredentials::are_private)
    }

    pub fn method(&self) -> Method {
        match self.body {
            Some(_) => Method::POST,
            None if self.is_head => Method::HEAD,
            None => Method::GET,
        }
    }

    /// Returns the request as a refresh repeats it: without the headers of one call, unless they select
    /// the response.
    pub fn for_refresh(&self, selects: impl Fn(&HeaderName) -> bool) -> Self {
        let mut headers = self.headers.clone();
        for name in self.headers.keys() {
            if incidental::describes_call(name.as_str()) && !selects(name) {
                headers.remove(name);
            }
        }
        Self {
            target: self.target.clone(),
            headers,
            per_call: HeaderMap::new(),
            is_head: self.is_head,
            body: self.body.clone(),
            caller: self.caller.clone(),
        }
    }

    /// Returns the target and the headers for the origin. A request that `is_widened` asks for the whole
    /// response, whatever range or validators the caller has sent.
    pub fn to_send(&self, is_widened: bool) -> (String, HeaderMap) {
        let mut target = self.target.clone();
        let mut headers = self.headers.clone();
        for (name, value) in &self.per_call {
            if !(is_widened && fields::narrows_response(name)) {
                headers.append(name, value.clone());
            }
        }
        if let Some(caller) = &self.caller {
            headers.extend(caller.headers.clone());
            target = caller.secret_target.clone().unwrap_or(target);
            if !caller.query.is_empty() {
                target.push(if target.contains('?') { '&' } else { '?' });
                target.push_str(&caller.query);
            }
        }
        (target, headers)
    }

    /// Returns whether `key` is one that this request can fill.
    pub fn is_for(&self, proxy: &str, key: &[u8]) -> bool {
        self.mark() == key::mark(key)
            && key::of_target(proxy, &self.target)[..] == *key::url_of_variant(key).unwrap_or(key)
    }

    /// Encodes the request for a peer.
    pub fn encode(&self) -> Bytes {
        let mut headers = self.headers.clone();
        headers.extend(self.per_call.clone());
        let request = self.encode_with(&headers);
        let Some(caller) = &self.caller else {
            return request;
        };
        // A peer that does not know this line refuses the request, and so never sends a digest to the origin.
        let target = caller.secret_target.as_ref();
        let target = target.map_or_else(String::new, |target| format!("TARGET {target}\r\n"));
        let first_line = ["CALLER ", &caller.query];
        message(target.as_bytes(), &first_line, &caller.headers, &request)
    }

    pub fn decode(text: &Bytes) -> Option<Self> {
        let (mut rest, mut target) = (&text[..], None);
        if let Some(after) = rest.strip_prefix(b"TARGET ") {
            rest = after;
            target = Some(str::from_utf8(line(&mut rest)?).ok()?.to_owned());
        }
        let Some(mut rest) = rest.strip_prefix(b"CALLER ") else {
            return Self::read(text, &mut &text[..]);
        };
        let query = str::from_utf8(line(&mut rest)?).ok()?.to_owned();
        let headers = read_fields(text, &mut rest)?;
        let caller = Some(CallerCredentials::with_target(headers, query, target));
        Some(Self {
            caller,
            ..Self::read(text, &mut rest)?
        })
    }

    /// Leaves out the caller's credentials.
    pub fn encode_stored(&self) -> Bytes {
        self.encode_with(&self.headers)
    }

    fn encode_with(&self, headers: &HeaderMap) -> Bytes {
        let Some(body) = &self.body else {
            let method = if self.is_head { "HEAD " } else { "GET " };
            return message(b"", &[method, &self.target, " HTTP/1.1"], headers, b"");
        };
        let mut headers = headers.clone();
        headers.insert(header::CONTENT_LENGTH, body.len().into());
        message(b"", &["POST ", &self.target, " HTTP/1.1"], &headers, body)
    }

    fn read(text: &Bytes, rest: &mut &[u8]) -> Option<Self> {
        let first = str::from_utf8(line(rest)?).ok()?;
        let (method, target) = first.strip_suffix(" HTTP/1.1")?.split_once(' ')?;
        let headers = read_fields(text, rest)?;
        let body = match method {
            "GET" | "HEAD" => None,
            "POST" => {
                let length = headers.get(header::CONTENT_LENGTH)?.to_str().ok()?;
                Some(text.slice_ref(rest.split_off(..length.parse().ok()?)?))
            }
            _ => return None,
        };
        Some(Self {
            body,
            is_head: method == "HEAD",
            ..Self::new(target, headers)
        })
    }

    fn mark(&self) -> Option<u8> {
        let of_caller = self.caller.as_ref().map(|_| key::CALLER_MARK);
        of_caller.or(self.body.as_ref().map(|_| key::POST_MARK))
    }
}

impl<'a> StoredRequest<'a> {
    pub fn target(self) -> &'a str {
        let first = line(&mut &*self.0).and_then(|line| str::from_utf8(line).ok());
        first
            .and_then(|it| it.split(' ').nth(1))
            .unwrap_or_default()
    }

    pub fn is_head(self) -> bool {
        self.0.starts_with(b"HEAD ")
    }

    /// Returns the names of the headers that a refresh would send.
    pub fn names(self) -> impl Iterator<Item = HeaderName> {
        let names = self
            .fields()
            .flat_map(|(name, _)| HeaderName::from_bytes(name));
        names.filter(fields::is_shared)
    }

    /// Returns the name and the value of each header line.
    pub fn fields(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        self.lines().map(|line| {
            let colon = line.iter().position(|byte| *byte == b':');
            let (name, rest) = line.split_at(colon.unwrap_or(line.len()));
            (name, rest.get(2..).unwrap_or_default())
        })
    }

    pub(super) fn at_start_of(value: &'a [u8]) -> Option<Self> {
        let mut rest = value;
        while !line(&mut rest)?.is_empty() {}
        let mut end = value.len() - rest.len();
        if value.starts_with(b"POST ") {
            let name = header::CONTENT_LENGTH;
            let length = Self(value).values(&name).next()?;
            end = end.checked_add(str::from_utf8(length).ok()?.parse().ok()?)?;
        }
        value.get(..end).map(Self)
    }

    pub(super) fn values(self, name: &'a HeaderName) -> impl Iterator<Item = &'a [u8]> {
        let name = name.as_str().as_bytes();
        self.lines().filter_map(move |field| {
            let (own, rest) = field.split_at_checked(name.len())?;
            rest.strip_prefix(b": ")
                .filter(|_| own.eq_ignore_ascii_case(name))
        })
    }

    fn lines(self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = self.0;
        line(&mut rest);
        iter::from_fn(move || line(&mut rest).filter(|line| !line.is_empty()))
    }
}

impl StoredResponse {
    pub fn encode(&self) -> Bytes {
        let first = ["HTTP/1.1 ", self.status.as_str()];
        message(&self.request, &first, &self.headers, &self.body)
    }

    /// Decodes the entry of `key`, if it is a response that `caller` may get.
    pub fn of_entry(
        key: &[u8],
        (content_type, value): (&str, &Bytes),
        caller: Option<&CallerCredentials>,
    ) -> Option<Self> {
        Self::decode(&plaintext(key, content_type, value.clone(), caller)?)
    }

    pub fn decode(value: &Bytes) -> Option<Self> {
        let request = value.slice_ref(StoredRequest::at_start_of(value)?.0);
        let mut rest = &value[request.len()..];
        let status = StatusCode::from_bytes(line(&mut rest)?.strip_prefix(b"HTTP/1.1 ")?).ok();
        Some(Self {
            request,
            status: status.filter(|status| !status.is_informational())?,
            headers: read_fields(value, &mut rest)?,
            body: value.slice_ref(rest),
        })
    }

    /// Returns whether the origin has stated that the response stays fresh for a while.
    pub fn states_lifetime(&self, times: ResponseTimes) -> bool {
        freshness::parse(&self.headers, times).lifetime > Some(Duration::ZERO)
    }

    /// Returns the request that the origin answered, without any credentials.
    pub fn request(&self) -> Option<ProxyRequest> {
        ProxyRequest::read(&self.request, &mut &self.request[..])
    }

    pub fn request_text(&self) -> StoredRequest<'_> {
        StoredRequest(&self.request)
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
        self.other_selection(request).is_none() && self.request().is_some()
    }

    /// Returns the selection of the variant that `request` needs, unless that is this response.
    pub fn other_selection(&self, request: &ProxyRequest) -> Option<Vec<u8>> {
        VariedHeaders::of(&self.headers).other_selection(self.request_text(), &request.headers)
    }

    /// Returns whether `Vary` names a request header.
    pub fn varies_by(&self, name: &HeaderName) -> bool {
        let mut varied = headers::members(&self.headers, header::VARY);
        varied.any(|member| member.eq_ignore_ascii_case(name.as_ref()))
    }
}

/// Returns `before`, followed by a message with this first line. It allocates once.
fn message(before: &[u8], first_line: &[&str], headers: &HeaderMap, body: &[u8]) -> Bytes {
    let each_part = |visit: &mut dyn FnMut(&[&[u8]])| {
        visit(&[before]);
        for word in first_line {
            visit(&[word.as_bytes()]);
        }
        for (name, value) in headers {
            visit(&[b"\r\n", name.as_ref(), b": ", value.as_bytes()]);
        }
        visit(&[b"\r\n\r\n", body]);
    };
    let mut bytes = 0;
    each_part(&mut |parts| bytes += parts.iter().map(|part| part.len()).sum::<usize>());
    let mut text = Vec::with_capacity(bytes);
    each_part(&mut |parts| parts.iter().for_each(|part| text.extend_from_slice(part)));
    text.into()
}

#[inline]
pub(super) fn line<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (line, after) = rest.split_at(first_line_feed(rest)? + 1);
    *rest = after;
    match line {
        [line @ .., b'\r', b'\n'] => Some(line),
        _ => None,
    }
}

/// Tests eight bytes at a time. The subtraction sets the high bit of the first byte that is zero.
#[inline]
fn first_line_feed(text: &[u8]) -> Option<usize> {
    let each = |byte: u8| u64::from_le_bytes([byte; 8]);
    let (words, rest) = text.as_chunks::<8>();
    for (index, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word) ^ each(b'\n');
        let zeros = word.wrapping_sub(each(1)) & !word & each(0x80);
        if zeros != 0 {
            return Some(index * 8 + zeros.trailing_zeros() as usize / 8);
        }
    }
    let position = rest.iter().position(|byte| *byte == b'\n')?;
    Some(text.len() - rest.len() + position)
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
        assert!(response.matches(&request));
        assert!(!response.matches(&ProxyRequest::new("/a?b", HeaderMap::new())));
    }

    #[test]
    fn line_feed_is_found_among_any_bytes() {
        for (other, at) in (0..=u8::MAX).flat_map(|other| (0..20).map(move |at| (other, at))) {
            let mut text = [other; 19];
            text.iter_mut()
                .skip(at)
                .step_by(3)
                .for_each(|it| *it = b'\n');
            let expected = text.iter().position(|byte| *byte == b'\n');
            assert_eq!(first_line_feed(&text), expected, "{text:?}");
        }
    }

    fn post(body: &'static str, token: Option<&str>) -> ProxyRequest {
        let credentials = |token: &str| {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, token.parse().unwrap())]);
            CallerCredentials::new(headers, "api_key=k".to_owned())
        };
        ProxyRequest {
            body: Some(body.into()),
            caller: token.map(credentials),
            ..ProxyRequest::new("/a", HeaderMap::new())
        }
    }

    fn key_of(request: &ProxyRequest, url: &Key) -> Key {
        request.variant_key(url, b"", b"")
    }

    #[test]
    fn stored_post_does_not_change() {
        let request = "POST /a HTTP/1.1\r\naccept-encoding: identity\r\ncontent-length: 18\r\n\r\n\r\n\r\nHTTP/1.1 500\r\n";
        let sent = post("\r\n\r\nHTTP/1.1 500\r\n", Some("token"));
        assert_eq!(sent.encode_stored(), request);
        let value = Bytes::from(format!("{request}HTTP/1.1 200\r\n\r\nbody"));
        let response = StoredResponse::decode(&value).unwrap();
        assert_eq!(
            (response.status, &response.body[..]),
            (StatusCode::OK, &b"body"[..])
        );
        assert_eq!(response.request().unwrap().body, sent.body);
        let url = key::of_target("api", "/a");
        assert_eq!(
            &key_of(&post("b", None), &url)[..],
            b"api/a#p5cec8028b1f44c477c91b14f7b8f567"
        );
    }

    #[test]
    fn each_body_and_caller_has_its_own_key_on_every_node() {
        let (url, get) = (
            key::of_target("api", "/a"),
            ProxyRequest::new("/a", HeaderMap::new()),
        );
        let requests = [
            get,
            post("", None),
            post("a", None),
            post("a", Some("1")),
            post("a", Some("2")),
        ];
        let keys = requests.each_ref().map(|request| key_of(request, &url));
        assert_eq!(
            std::collections::HashSet::from(keys.clone()).len(),
            keys.len()
        );
        for (request, key) in requests.iter().zip(&keys) {
            assert_eq!(
                key_of(&ProxyRequest::decode(&request.encode()).unwrap(), &url),
                *key
            );
            assert!(request.is_for("api", key));
        }
        assert!(!requests[2].is_for("api", &url) && !requests[2].is_for("api", &keys[3]));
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
