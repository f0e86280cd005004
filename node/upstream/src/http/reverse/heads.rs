//! Reads stored responses without parsing their heads again.
//!
//! An origin sends the same header names, and mostly the same values, for many URLs. Each thread therefore
//! keeps one parsed head for each recent list of names. A stored head is compared with it line by line, and
//! only the values that differ, such as `ETag`, are taken from the entry.
//!
//! The number of URLs does not matter. Nothing needs invalidation, because the result depends only on the
//! entry's bytes. A kept head refers to no entry, and has no values of a response to one caller.

use std::{cell::RefCell, ops::Range, sync::Arc};

use bytes::Bytes;
use http::{
    StatusCode,
    header::{HeaderMap, HeaderValue, VARY},
};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    CallerCredentials, StoredResponse,
    message::{StoredRequest, line, plaintext},
    variants::VariedHeaders,
};

/// With the next two, this limits a thread to about 2 MiB. A usual head takes 4 KiB.
const HEADS_MAX: usize = 32;
const HEAD_BYTES_MAX: usize = 16 << 10;
const HEAD_FIELDS_MAX: usize = 128;
const HINTS: usize = 1 << 16;
/// The start of a value, which has its URL, selects its hint.
const HINTED_BYTES: usize = 128;
/// The proxy adds `Cache-Status`, `Age`, `Content-Length` and at times a policy for scripts.
const ADDED_FIELDS: usize = 4;
const USUAL_DIFFERENCES: usize = 8;

thread_local! {
    static RECENT: RefCell<RecentHeads> = RefCell::default();
}

/// A stored response whose head is known, but has no `HeaderMap` of its own yet.
pub struct EncodedResponse {
    value: Bytes,
    head_start: usize,
    head: Arc<ParsedHead>,
    differences: Differences,
}

struct ParsedHead {
    status: StatusCode,
    headers: HeaderMap,
    varied: VariedHeaders,
}

/// The parts of a stored response that a cached head does not supply. Ranges index the stored bytes.
struct Differences {
    /// By their position in `HeaderMap::values`.
    values: Vec<(usize, Range<usize>)>,
    body_start: usize,
}

/// A parsed head with its text.
struct KeptHead {
    head: Arc<ParsedHead>,
    /// Each whole line, and where its value starts if that may differ.
    lines: Vec<(Vec<u8>, Option<usize>)>,
    is_private: bool,
}

#[derive(Default)]
struct RecentHeads {
    heads: Vec<KeptHead>,
    /// The position that the next head takes.
    next: usize,
    /// The position at which the search for a value begins.
    hints: Vec<u8>,
}

impl EncodedResponse {
    /// Reads the entry of `key`, like [`StoredResponse::of_entry`].
    pub fn of_entry(
        key: &[u8],
        (content_type, value): (&str, Bytes),
        caller: Option<&CallerCredentials>,
    ) -> Option<Self> {
        Self::read(
            plaintext(key, content_type, value, caller)?,
            caller.is_some(),
        )
    }

    /// `is_private` means that the response is for one caller.
    pub fn read(value: Bytes, is_private: bool) -> Option<Self> {
        RECENT.with_borrow_mut(|recent| recent.read(value, is_private))
    }

    pub fn request(&self) -> StoredRequest<'_> {
        StoredRequest(&self.value[..self.head_start])
    }

    pub(super) fn varied(&self) -> &VariedHeaders {
        &self.head.varied
    }

    /// Returns the selection of a request with these headers, if it needs another variant.
    pub fn other_selection(&self, request: &HeaderMap) -> Option<Vec<u8>> {
        self.head.varied.other_selection(self.request(), request)
    }

    /// Returns whether the response varies by the headers of a selection, and is for its values.
    pub fn has_selection(&self, selection: &[u8]) -> bool {
        self.head.varied.stored_selection(self.request()) == selection
    }

    /// Returns the same as [`StoredResponse::decode`].
    pub fn decode(&self) -> Option<StoredResponse> {
        let mut headers = self.head.headers.clone();
        let (mut values, mut passed) = (headers.values_mut(), 0);
        for (position, range) in &self.differences.values {
            let own = HeaderValue::from_maybe_shared(self.value.slice(range.clone()));
            *values.nth(position - passed)? = own.ok()?;
            passed = position + 1;
        }
        Some(StoredResponse {
            request: self.value.slice(..self.head_start),
            status: self.head.status,
            headers,
            body: self.value.slice(self.differences.body_start..),
        })
    }
}

impl RecentHeads {
    fn read(&mut self, value: Bytes, is_private: bool) -> Option<EncodedResponse> {
        let head_start = StoredRequest::at_start_of(&value)?.0.len();
        let found = self.find(&value, head_start, is_private);
        let (head, differences) = found.or_else(|| self.parse(&value, head_start, is_private))?;
        Some(EncodedResponse {
            value,
            head_start,
            head,
            differences,
        })
    }

    fn find(
        &mut self,
        value: &[u8],
        head_start: usize,
        is_private: bool,
    ) -> Option<(Arc<ParsedHead>, Differences)> {
        let hash = xxh3_64(&value[..value.len().min(HINTED_BYTES)]);
        let hint = self.hints.get_mut(hash as usize % HINTS)?;
        let first = usize::from(*hint);
        (first..self.heads.len()).chain(0..first).find_map(|at| {
            let kept = Some(&self.heads[at]).filter(|it| it.is_private == is_private)?;
            let differences = kept.compare(value, head_start)?;
            *hint = at as u8;
            Some((kept.head.clone(), differences))
        })
    }

    #[cold]
    fn parse(
        &mut self,
        value: &Bytes,
        head_start: usize,
        is_private: bool,
    ) -> Option<(Arc<ParsedHead>, Differences)> {
        let response = StoredResponse::decode(value)?;
        let body_start = value.len() - response.body.len();
        // A value that a client has set may spell or order its names in another way.
        if body_start - head_start <= HEAD_BYTES_MAX
            && response.headers.len() <= HEAD_FIELDS_MAX
            && let Some(kept) = KeptHead::of(&response, is_private)
            && kept.compare(value, head_start).is_some()
        {
            self.keep(kept);
        }
        let (head, values) = (ParsedHead::new(response.status, response.headers), vec![]);
        Some((head, Differences { values, body_start }))
    }

    /// Replaces the oldest head once all positions are taken.
    fn keep(&mut self, kept: KeptHead) {
        self.hints.resize(HINTS, 0);
        match self.heads.get_mut(self.next) {
            Some(oldest) => *oldest = kept,
            None => self.heads.push(kept),
        }
        self.next = (self.next + 1) % HEADS_MAX;
    }
}

impl ParsedHead {
    fn new(status: StatusCode, headers: HeaderMap) -> Arc<Self> {
        Arc::new(Self {
            status,
            varied: VariedHeaders::of(&headers),
            headers,
        })
    }
}

impl KeptHead {
    fn of(response: &StoredResponse, is_private: bool) -> Option<Self> {
        let mut headers = HeaderMap::with_capacity(response.headers.len() + ADDED_FIELDS);
        let status = format!("HTTP/1.1 {}\r\n", response.status.as_str());
        let mut lines = vec![(status.into_bytes(), None)];
        for (name, value) in &response.headers {
            // The varied headers are worked out once, so `Vary` must not differ.
            let (text, may_differ) = (name.as_str().as_bytes(), name != VARY);
            let is_left_out = is_private && may_differ;
            let value = if is_left_out { &[] } else { value.as_bytes() };
            headers.append(name, HeaderValue::from_bytes(value).ok()?);
            let line = [text, b": ", value, b"\r\n"].concat();
            lines.push((line, may_differ.then_some(text.len() + 2)));
        }
        lines.push((b"\r\n".to_vec(), None));
        Some(Self {
            head: ParsedHead::new(response.status, headers),
            lines,
            is_private,
        })
    }

    /// Returns `None` unless the value's head has the same status, names and `Vary`.
    fn compare(&self, value: &[u8], head_start: usize) -> Option<Differences> {
        let mut rest = &value[head_start..];
        let mut values = Vec::with_capacity(USUAL_DIFFERENCES);
        for (number, (own, value_start)) in self.lines.iter().enumerate() {
            if let Some(after) = rest.strip_prefix(&own[..]) {
                rest = after;
                continue;
            }
            rest = rest.strip_prefix(&own[..(*value_start)?])?;
            let start = value.len() - rest.len();
            values.push((number - 1, start..start + line(&mut rest)?.len()));
        }
        let body_start = value.len() - rest.len();
        Some(Differences { values, body_start })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIELDS: &str = "etag: \"1\"\r\nlink: a\r\nlink: b\r\nvary: a\r\nx-empty: \r\nx-id: 1\r\n";

    fn value(url: usize, fields: &str) -> Bytes {
        format!("GET /{url} HTTP/1.1\r\na: 1\r\n\r\nHTTP/1.1 200\r\n{fields}\r\nx: body\r\n\r\n")
            .into()
    }

    /// Checks the response against a full parse, and returns whether its head was recognized.
    fn is_recognized(recent: &mut RecentHeads, value: &Bytes, is_private: bool) -> bool {
        let read = recent.read(value.clone(), is_private);
        let parts = |it: StoredResponse| (it.encode(), it.status, it.headers, it.body);
        assert_eq!(
            read.as_ref().and_then(EncodedResponse::decode).map(parts),
            StoredResponse::decode(value).map(parts),
            "{value:?}"
        );
        read.is_some_and(|it| Arc::strong_count(&it.head) > 1)
    }

    #[test]
    fn many_urls_take_one_parse_for_each_list_of_names() {
        let mut recent = RecentHeads::default();
        let parses = (0..10_000).filter(|url| {
            let fields = FIELDS.replace('1', &url.to_string());
            let fields = fields.replace("x-id", &format!("x-{}", url % HEADS_MAX));
            !is_recognized(&mut recent, &value(*url, &fields), false)
        });
        assert_eq!(parses.count(), HEADS_MAX);
    }

    #[test]
    fn edited_values_read_as_a_full_parse_does() {
        let (original, mut recognized) = (value(0, FIELDS), 0);
        for is_private in [false, true] {
            for at in 0..original.len() {
                for new in ["", "\r", "\n", "\r\n", ":", " ", "\0", "A", "4", "\r\nb: c"] {
                    let mut recent = RecentHeads::default();
                    assert!(!is_recognized(&mut recent, &original, is_private));
                    let edited = [&original[..at], new.as_bytes(), &original[at + 1..]].concat();
                    for value in [edited.into(), original.slice(..at)] {
                        recognized += usize::from(is_recognized(&mut recent, &value, is_private));
                    }
                }
            }
        }
        assert!(recognized > 100, "{recognized}");
    }

    #[test]
    fn each_response_has_its_own_vary() {
        let mut recent = RecentHeads::default();
        for name in ["a", "b", "a", "b"] {
            let read = recent.read(value(0, &format!("vary: {name}\r\n")), false);
            let read = read.unwrap();
            assert_eq!(read.has_selection(b"a, 1\n"), name == "a");
            let selection = read.other_selection(&HeaderMap::new());
            assert_eq!(selection, (name == "a").then(|| b"a\n".to_vec()));
        }
    }

    #[test]
    fn kept_heads_are_bounded_and_hold_no_entry() {
        let mut recent = RecentHeads::default();
        let long = format!("a: {}\r\n", "a".repeat(HEAD_BYTES_MAX));
        for fields in [long, "a: 1\r\n".repeat(HEAD_FIELDS_MAX + 1)] {
            assert!(!is_recognized(&mut recent, &value(0, &fields), false));
        }
        assert!(recent.heads.is_empty());
        for number in 0..3 * HEADS_MAX {
            let value = value(0, &format!("x-{number}: 1\r\n"));
            assert!(!is_recognized(&mut recent, &value, false));
            assert!(is_recognized(&mut recent, &value, false));
            assert!(value.is_unique());
        }
        assert_eq!(recent.heads.len(), HEADS_MAX);
    }

    #[test]
    fn private_values_are_not_kept() {
        let (mut recent, value) = (RecentHeads::default(), value(0, "x-user: ann\r\n"));
        assert!(!is_recognized(&mut recent, &value, true));
        assert!(is_recognized(&mut recent, &value, true));
        assert_eq!(recent.heads[0].head.headers["x-user"], "");
        assert_eq!(recent.heads[0].lines[1].0, b"x-user: \r\n");
    }
}
