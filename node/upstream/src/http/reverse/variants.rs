//! Selects among the responses of one URL by `Vary` (RFC 9111 §4.1), without copying a request.
//!
//! A *selection* lists a request's values of the varied headers, as a shared fetch would send them. Its
//! digest is part of a variant's key, so its text is a stored format.

use std::sync::OnceLock;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};

use super::{EncodedResponse, fields, message::StoredRequest};
use crate::http::headers;

const USUAL_SELECTION_BYTES: usize = 128;
const KNOWN_VARIES_MAX: usize = 16;

/// The first few `Vary` lists of one origin. They lead to a URL's variants once its first response is gone.
#[derive(Default)]
pub struct KnownVaries([OnceLock<VariedHeaders>; KNOWN_VARIES_MAX]);

/// The request headers that a response depends on, in order. Each is marked if a shared fetch sends it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VariedHeaders(Vec<(HeaderName, bool)>);

/// Returns the selection of `request` under the `Vary` of `response`.
pub fn selection_for(response: &HeaderMap, request: &HeaderMap) -> Vec<u8> {
    VariedHeaders::of(response).request_selection(request)
}

impl KnownVaries {
    /// Adds a response's list, if it is new and there is room. A known list takes no lock.
    pub fn note(&self, response: &EncodedResponse) {
        let varied = response.varied();
        for slot in &self.0 {
            if varied.0.is_empty() || slot.get_or_init(|| varied.clone()) == varied {
                return;
            }
        }
    }

    /// Returns the selection of `request` under each list.
    pub fn selections(&self, request: &HeaderMap) -> impl Iterator<Item = Vec<u8>> {
        let lists = self.0.iter().map_while(OnceLock::get);
        lists.map(|varied| varied.request_selection(request))
    }
}

impl VariedHeaders {
    /// A coded body varies even if the origin does not say so.
    pub(super) fn of(response: &HeaderMap) -> Self {
        let listed = headers::members(response, header::VARY).flat_map(HeaderName::from_bytes);
        let is_coded = response.contains_key(header::CONTENT_ENCODING);
        let names = listed.chain(is_coded.then_some(header::ACCEPT_ENCODING));
        let mut names: Vec<_> = names.collect();
        names.sort_by(|one, other| one.as_str().cmp(other.as_str()));
        names.dedup();
        let marked = |name| {
            let is_sent = fields::is_shared(&name);
            (name, is_sent)
        };
        Self(names.into_iter().map(marked).collect())
    }

    /// Returns the selection of `request`, unless the response to `stored` answers that too.
    pub(super) fn other_selection(
        &self,
        stored: StoredRequest<'_>,
        request: &HeaderMap,
    ) -> Option<Vec<u8>> {
        if self.0.is_empty() {
            return None;
        }
        let wanted = self.request_selection(request);
        (wanted != self.stored_selection(stored)).then_some(wanted)
    }

    fn request_selection(&self, request: &HeaderMap) -> Vec<u8> {
        self.selection(|name| {
            let is_hidden = name != header::ACCEPT_ENCODING && fields::is_listed(request, name);
            let lines = request.get_all(name).into_iter();
            lines.filter(move |_| !is_hidden).map(HeaderValue::as_bytes)
        })
    }

    pub(super) fn stored_selection(&self, stored: StoredRequest<'_>) -> Vec<u8> {
        self.selection(|name| stored.values(name))
    }

    fn selection<'a, L>(&'a self, lines_of: impl Fn(&'a HeaderName) -> L) -> Vec<u8>
    where
        L: Iterator<Item = &'a [u8]>,
    {
        let mut text = Vec::with_capacity(USUAL_SELECTION_BYTES);
        for (name, is_sent) in &self.0 {
            if name == header::ACCEPT_ENCODING {
                list_values(&mut text, name, [fields::coding(lines_of(name)).as_bytes()]);
            } else {
                list_values(&mut text, name, lines_of(name).filter(|_| *is_sent));
            }
        }
        text
    }
}

/// Appends a line with a header's name and values.
pub(super) fn list_values<'a>(
    text: &mut Vec<u8>,
    name: impl AsRef<[u8]>,
    values: impl IntoIterator<Item = &'a [u8]>,
) {
    text.extend_from_slice(name.as_ref());
    for value in values {
        text.extend_from_slice(b", ");
        text.extend_from_slice(value);
    }
    text.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::{super::ProxyRequest, *};

    fn headers(text: &str) -> HeaderMap {
        let fields = text.lines().filter_map(|line| line.split_once(": "));
        fields
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn selection_is_that_of_the_shared_fetch() {
        let unrelated = b"GET / HTTP/1.1\r\na: other\r\naccept-encoding: identity\r\n\r\n";
        for (response, request, expected) in [
            ("vary: B, a\nvary: b", "b: 1\na: 2\nb: 3", "a, 2\nb, 1, 3\n"),
            ("vary: a, ab", "ab: 1", "a\nab, 1\n"),
            ("vary: a", "a: ", "a, \n"),
            ("vary: a", "a: 1\nconnection: close, A", "a\n"),
            (
                "vary: a, referer, te",
                "referer: r\nte: t",
                "a\nreferer\nte\n",
            ),
            (
                "content-encoding: gzip",
                "accept-encoding: br, GZip ; q=0.5\nconnection: accept-encoding",
                "accept-encoding, gzip\n",
            ),
            (
                "vary: accept-encoding, a",
                "accept-encoding: gzip;q=0, br",
                "a\naccept-encoding, identity\n",
            ),
        ] {
            let (varied, request) = (VariedHeaders::of(&headers(response)), headers(request));
            let fetch = ProxyRequest::new("/", request.clone());
            for headers in [&request, &fetch.headers] {
                let selection = varied.other_selection(StoredRequest(unrelated), headers);
                assert_eq!(selection.as_deref(), Some(expected.as_bytes()));
                let own = fetch.encode_stored();
                assert_eq!(varied.other_selection(StoredRequest(&own), headers), None);
            }
        }
    }
}
