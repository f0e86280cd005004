//! A request to an origin, and how redirects rewrite it.
//!
//! Configured headers and bodies are never sent to another origin.

use std::borrow::Cow;

use bytes::Bytes;
use http::{
    Method, Request, StatusCode, Uri, Version,
    header::{self, HeaderMap, HeaderValue},
};
use http_body_util::Full;
use url::{Position, Url};

use super::{connection::WireRequest, headers, proxy::Proxy, redirect, tunnel::Tunnel};

/// A request to an origin. It has no `Debug`, because the body may contain a secret.
#[derive(Clone)]
pub(super) struct OriginRequest {
    pub(super) method: Method,
    pub(super) url: Url,
    /// The path and query as a proxy's caller wrote them, where `url` has escaped some characters.
    pub(super) raw_target: Option<String>,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    /// A second way to the origin.
    pub(super) tunnel: Option<Tunnel>,
}

impl OriginRequest {
    /// Rewrites the request for a redirect (RFC 9110 §15.4). 303 switches to GET, as do 301 and 302
    /// for a POST; 307 and 308 keep the method and body. Returns `None` if the redirect would
    /// disclose the body to another origin.
    pub(super) fn redirected(mut self, status: StatusCode, to: Url) -> Option<Self> {
        let becomes_get = match status {
            StatusCode::SEE_OTHER => true,
            StatusCode::MOVED_PERMANENTLY | StatusCode::FOUND => self.method == Method::POST,
            _ => false,
        };
        if becomes_get && self.method != Method::GET {
            self.method = Method::GET;
            self.body = Bytes::new();
            self.headers.remove(header::CONTENT_TYPE);
            self.headers.remove(header::CONTENT_ENCODING);
            self.headers.remove(header::CONTENT_LANGUAGE);
        }
        if to.origin() != self.url.origin() {
            if !self.body.is_empty() {
                return None;
            }
            self.headers = headers::plain();
        }
        self.url = to;
        Some(self)
    }

    /// Returns the URL as the origin sees it: with the authority of an overridden `Host`.
    pub(super) fn effective_url(&self) -> Cow<'_, Url> {
        let overridden = self.headers.get(header::HOST).and_then(|host| {
            let (scheme, host) = (self.url.scheme(), host.to_str().ok()?);
            Url::parse(&format!(
                "{scheme}://{host}{}",
                &self.url[Position::BeforePath..]
            ))
            .ok()
        });
        overridden.map_or(Cow::Borrowed(&self.url), Cow::Owned)
    }

    /// Maps a redirect to the overridden `Host` back to the server that was asked. Servers build
    /// `Location` from that name and either its port or the port they listen on.
    pub(super) fn redirect_to_virtual_host(&self, response: &HeaderMap) -> Option<Url> {
        self.headers.get(header::HOST)?;
        let effective = self.effective_url();
        let mut to = redirect::target(&effective, &effective, response, &[])
            .filter(|to| [effective.port(), self.url.port()].contains(&to.port()))?;
        to.set_host(self.url.host_str()).ok()?;
        to.set_port(self.url.port()).ok()?;
        Some(to)
    }

    /// Builds the request for the connection's HTTP version. A `proxy` that forwards it gets the
    /// absolute URL and its credentials. Returns `None` if the URL is too long or contains invalid
    /// characters.
    pub(super) fn to_send(&self, is_http2: bool, proxy: Option<&Proxy>) -> Option<WireRequest> {
        let mut request = Request::new(Full::new(self.body.clone()));
        *request.method_mut() = self.method.clone();
        let mut headers = self.headers.clone();
        if !matches!(self.method, Method::GET | Method::HEAD) || !self.body.is_empty() {
            // Also for an empty body, or some servers wait for one (RFC 9110 §8.6).
            let length = HeaderValue::from(self.body.len());
            headers.insert(header::CONTENT_LENGTH, length);
        }
        if let Some(credentials) = proxy.and_then(|proxy| proxy.authorization.clone()) {
            headers.insert(header::PROXY_AUTHORIZATION, credentials);
        }
        let url = self.effective_url();
        if is_http2 {
            headers.remove(header::HOST);
        } else {
            let host =
                HeaderValue::from_str(&url[Position::BeforeHost..Position::AfterPort]).ok()?;
            headers.entry(header::HOST).or_insert(host);
        }
        let is_absolute = is_http2 || proxy.is_some();
        let origin = if is_absolute {
            &url[..Position::BeforePath]
        } else {
            ""
        };
        let parsed = &url[Position::BeforePath..Position::AfterQuery];
        let target = [origin, self.raw_target.as_deref().unwrap_or(parsed)].concat();
        *request.headers_mut() = headers;
        *request.uri_mut() = Uri::try_from(target).ok()?;
        if is_http2 {
            *request.version_mut() = Version::HTTP_2;
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent_on(method: &Method, status: u16, to: &str) -> Option<(Method, usize, usize)> {
        let original = OriginRequest {
            method: method.clone(),
            url: Url::parse("https://h/a").unwrap(),
            raw_target: None,
            tunnel: None,
            headers: HeaderMap::from_iter([
                (header::CONTENT_TYPE, HeaderValue::from_static("text/plain")),
                (header::AUTHORIZATION, HeaderValue::from_static("x")),
            ]),
            body: match method {
                &Method::GET => Bytes::new(),
                _ => "body".into(),
            },
        };
        let status = StatusCode::from_u16(status).unwrap();
        let original = original.redirected(status, Url::parse(to).unwrap())?;
        let ours = [header::CONTENT_TYPE, header::AUTHORIZATION];
        let kept = ours
            .iter()
            .filter(|name| original.headers.contains_key(*name));
        Some((original.method.clone(), original.body.len(), kept.count()))
    }

    #[test]
    fn redirect_never_sends_body_to_another_host() {
        for (method, status, at_home, elsewhere) in [
            (Method::GET, 301, (Method::GET, 0, 2), Some(0)),
            (Method::GET, 307, (Method::GET, 0, 2), Some(0)),
            (Method::POST, 301, (Method::GET, 0, 1), Some(0)),
            (Method::POST, 302, (Method::GET, 0, 1), Some(0)),
            (Method::POST, 303, (Method::GET, 0, 1), Some(0)),
            (Method::POST, 307, (Method::POST, 4, 2), None),
            (Method::POST, 308, (Method::POST, 4, 2), None),
            (Method::PUT, 302, (Method::PUT, 4, 2), None),
            (Method::PUT, 303, (Method::GET, 0, 1), Some(0)),
        ] {
            let found = sent_on(&method, status, "https://h/b");
            assert_eq!(found, Some(at_home), "{method} {status}");
            let found = sent_on(&method, status, "https://other/b");
            let elsewhere = elsewhere.map(|kept| (Method::GET, 0, kept));
            assert_eq!(found, elsewhere, "{method} {status}");
        }
    }
}
