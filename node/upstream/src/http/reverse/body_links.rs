//! Finds links to the origin in a response's body.

use bytes::Bytes;
use http::{
    HeaderMap,
    header::{CONTENT_TYPE, HOST},
    uri::Authority,
};
use memchr::memmem;
use url::Url;

use crate::{coding::Coding, http::Http};

/// A text type contains one of these.
const TEXT_TYPES: [&str; 5] = ["json", "script", "text/", "xml", "yaml"];
/// Bounds the work for one mention of the host.
const LINK_BYTES_MAX: usize = 512;

/// Returns whether a response with these headers may be text.
pub fn may_be_text(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_none_or(|content_type| {
        let name = content_type.as_bytes().to_ascii_lowercase();
        TEXT_TYPES
            .iter()
            .any(|part| memmem::find(&name, part.as_bytes()).is_some())
    })
}

impl Http {
    /// Returns whether a body has a URL below the base that does not lead to the host `proxy`.
    pub async fn has_links_past(
        &self,
        proxy: &Authority,
        headers: &HeaderMap,
        body: Bytes,
    ) -> bool {
        let bases = self.credentials.urls.iter().flatten();
        let bases: Vec<Url> = bases
            .filter(|base| !is_named(base, proxy))
            .cloned()
            .collect();
        let Some(coding) = Coding::of(headers).filter(|_| !bases.is_empty()) else {
            return false;
        };
        let bytes_max = self.max_body_bytes();
        let work_bytes = if coding == Coding::Identity {
            body.len() as u64
        } else {
            bytes_max
        };
        let found = self.workers.run(work_bytes, move || {
            let text = coding.decode(body, bytes_max).unwrap_or_default();
            bases.iter().any(|base| has_link(&text, base))
        });
        found.await.unwrap_or(false)
    }

    /// Returns whether a caller that uses `host` has kept the origin's name.
    pub fn is_named(&self, host: &Authority) -> bool {
        self.credentials
            .urls
            .iter()
            .flatten()
            .any(|base| is_named(base, host))
    }

    /// Returns whether setting the upstream's `Host` is still to be tried, and would give links that work.
    /// They would repeat a base URL's path, and may keep its `https`.
    pub fn may_send_proxy_host(&self, is_proxy_encrypted: bool) -> bool {
        let fits =
            |base: &Url| base.path() == "/" && (is_proxy_encrypted || base.scheme() == "http");
        !self.credentials.headers.contains_key(HOST)
            && self.credentials.urls.iter().flatten().all(fits)
    }
}

fn is_named(base: &Url, host: &Authority) -> bool {
    base.host_str()
        .is_some_and(|name| name.eq_ignore_ascii_case(host.host()))
        && host.port_u16().map_or(base.port().is_none(), |port| {
            base.port_or_known_default() == Some(port)
        })
}

fn has_link(text: &[u8], base: &Url) -> bool {
    let host = base.host_str().unwrap_or_default();
    let port = format!(":{}", base.port_or_known_default().unwrap_or_default());
    let path = base.path().trim_end_matches('/');
    memmem::find_iter(text, host).any(|start| {
        // JSON may escape each slash.
        let before = &text[..start];
        if !before.ends_with(b"//") && !before.ends_with(br"\/\/") {
            return false;
        }
        let after = text[start + host.len()..].iter().take(LINK_BYTES_MAX);
        let rest: Vec<u8> = after.copied().filter(|byte| *byte != b'\\').collect();
        let rest = rest
            .strip_prefix(port.as_bytes())
            .or(base.port().is_none().then_some(&rest[..]));
        let continues = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._:@".contains(byte);
        rest.and_then(|rest| rest.strip_prefix(path.as_bytes()))
            .is_some_and(|rest| !rest.first().is_some_and(continues))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_urls_below_the_base_are_links() {
        for (base, text, expected) in [
            ("https://a.test", r#"{"next": "https://a.test/b"}"#, true),
            ("https://a.test", r#""https:\/\/a.test:443\/b""#, true),
            ("https://a.test", "<a href=//a.test>", true),
            (
                "https://a.test",
                "me@a.test https://cdn.a.test/ https://a.test.org/",
                false,
            ),
            (
                "https://a.test",
                "https://a.test:8443/ https://a.test:4430/",
                false,
            ),
            (
                "http://a.test:81",
                "http://a.test/ http://a.test:810/",
                false,
            ),
            ("http://[::1]:81/v1/", "http://[::1]:81/v1?page=2", true),
            (
                "http://a.test/v1",
                r"http://a.test/v10/ http:\/\/a.test\/v1\/b",
                true,
            ),
            (
                "http://a.test/v1",
                "http://a.test/v10/ http://a.test/",
                false,
            ),
        ] {
            let found = has_link(text.as_bytes(), &base.parse().unwrap());
            assert_eq!(found, expected, "{base} in {text}");
        }
    }
}
