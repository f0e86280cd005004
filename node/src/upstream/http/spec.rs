//! What the configuration says of an http upstream.
//!
//! Must never know how it is asked.

use std::{path::PathBuf, sync::Arc};

use http::{Method, StatusCode};
use url::Host;

use super::{Http, auth::AuthSpec};
use crate::upstream::{
    Bounds, InvalidUpstream, Kind, Parts, Pointer, Source,
    template::{BodyTemplate, ProxyUrl, TextTemplate, UrlTemplate},
    tls::Tls,
};

#[derive(Debug, Clone)]
pub struct HttpSpec {
    /// As the configuration calls it: `http`, or what is one underneath.
    pub kind: &'static str,
    /// Where it is asked, the best first; the next one while that is down.
    pub urls: Vec<UrlTemplate>,
    pub verb: Verb,
    pub headers: Vec<(String, TextTemplate)>,
    pub auth: Option<AuthSpec>,
    /// Where in a JSON body the value is.
    pub pointer: Option<Pointer>,
    /// The JSON fields of it to keep; all of it if empty.
    pub select: Vec<String>,
    /// Statuses whose body is a value.
    pub accept_status: Vec<StatusCode>,
    pub unframed: Unframed,
    /// Hosts beside the url's own that a redirect may lead to.
    pub redirects: Vec<Host>,
    /// The Unix socket that stands for every host.
    pub socket: Option<PathBuf>,
    pub tls: Tls,
    pub bounds: Bounds,
}

/// How it is asked. Whichever it is, it is a read: it is sent again by each refresh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verb {
    Get,
    Post(BodyTemplate),
    Put(BodyTemplate),
}

/// What becomes of a body that ends with its connection and says so nowhere else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unframed {
    Refuse,
    Allow,
}

impl HttpSpec {
    pub const ACCEPT_STATUS: [StatusCode; 2] =
        [StatusCode::OK, StatusCode::NON_AUTHORITATIVE_INFORMATION];

    /// With every default.
    pub fn new(url: UrlTemplate) -> Self {
        Self {
            kind: "http",
            urls: vec![url],
            verb: Verb::Get,
            headers: Vec::new(),
            auth: None,
            pointer: None,
            select: Vec::new(),
            accept_status: Self::ACCEPT_STATUS.to_vec(),
            unframed: Unframed::Allow,
            redirects: Vec::new(),
            socket: None,
            tls: Tls::default(),
            bounds: Bounds::default(),
        }
    }

    /// Routes all URLs and the token issuer through `proxy`. It is kept in the URLs because a new
    /// field would break programs that build this struct with a literal.
    pub(crate) fn with_proxy(mut self, proxy: Option<&ProxyUrl>) -> Self {
        for url in &mut self.urls {
            url.proxy = proxy.cloned();
        }
        self
    }

    pub(super) fn proxy(&self) -> Option<&ProxyUrl> {
        self.urls.iter().find_map(|url| url.proxy.as_ref())
    }
}

impl Verb {
    pub fn method(&self) -> Method {
        match self {
            Self::Get => Method::GET,
            Self::Post(_) => Method::POST,
            Self::Put(_) => Method::PUT,
        }
    }

    pub fn body(&self) -> Option<&BodyTemplate> {
        match self {
            Self::Get => None,
            Self::Post(body) | Self::Put(body) => Some(body),
        }
    }
}

impl Kind for HttpSpec {
    fn name(&self) -> &'static str {
        self.kind
    }

    fn bounds(&self) -> Bounds {
        self.bounds
    }

    fn files(&self) -> &[PathBuf] {
        &self.tls.files
    }

    fn captures(&self) -> Vec<(String, usize)> {
        let headers = self
            .headers
            .iter()
            .map(|(name, template)| (format!("header `{name}`"), template.captures_max()));
        let urls = self.urls.iter();
        let urls = urls.map(|url| ("url".to_owned(), url.captures_max()));
        let body = self.verb.body().into_iter();
        let body = body.map(|body| ("body".to_owned(), body.captures_max()));
        urls.chain(headers).chain(body).collect()
    }

    fn build(&self, parts: Parts<'_>) -> Result<Arc<dyn Source>, InvalidUpstream> {
        Ok(Arc::new(Http::new(self.clone(), parts)?))
    }
}
