//! The configuration of an HTTP upstream.

use std::{path::PathBuf, sync::Arc};

use http::{Method, StatusCode};
use url::Host;

use super::{
    Http,
    auth::{AuthSpec, AwsAuth},
};
use crate::{
    Bounds, InvalidUpstream, Kind, Parts, Pointer, Source,
    template::{BodyTemplate, ProxyUrl, TextTemplate, UrlTemplate},
    tls::Tls,
};

#[derive(Debug, Clone)]
pub struct HttpSpec {
    /// The kind's name in the configuration: `http`, or a kind built on it.
    pub kind: &'static str,
    /// URLs in order of preference. Later ones are fallbacks.
    pub urls: Vec<UrlTemplate>,
    pub verb: Verb,
    pub headers: Vec<(String, TextTemplate)>,
    pub auth: Option<AuthSpec>,
    /// The location of the value in a JSON body.
    pub pointer: Option<Pointer>,
    /// The JSON fields to keep; empty keeps all.
    pub select: Vec<String>,
    /// Statuses whose body is a value.
    pub accept_status: Vec<StatusCode>,
    pub unframed: Unframed,
    /// Hosts other than the URL's own that redirects may lead to.
    pub redirects: Vec<Host>,
    /// A Unix socket that replaces every host.
    pub socket: Option<PathBuf>,
    pub tls: Tls,
    pub bounds: Bounds,
}

/// The request method and body. The request must be a read, because every refresh repeats it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verb {
    Get,
    Post(BodyTemplate),
    Put(BodyTemplate),
}

/// Whether to accept a body that is delimited only by the end of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unframed {
    Refuse,
    Allow,
}

impl HttpSpec {
    pub const ACCEPT_STATUS: [StatusCode; 2] =
        [StatusCode::OK, StatusCode::NON_AUTHORITATIVE_INFORMATION];

    /// Creates a configuration with default settings.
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
    #[doc(hidden)]
    pub fn with_proxy(mut self, proxy: Option<&ProxyUrl>) -> Self {
        for url in &mut self.urls {
            url.proxy = proxy.cloned();
        }
        self
    }

    /// Sets where responses report errors. It is kept in the URLs for the same reason as the proxy.
    #[doc(hidden)]
    pub fn with_fail_if(mut self, pointers: Option<&[Pointer]>) -> Self {
        for url in &mut self.urls {
            url.fail_if = pointers.map(<[Pointer]>::to_vec);
        }
        self
    }

    /// Signs requests for AWS. It is kept in the URLs because [`AuthSpec`] cannot gain a variant.
    #[doc(hidden)]
    pub fn with_aws(mut self, aws: Option<AwsAuth>) -> Self {
        let aws = aws.map(Arc::new);
        for url in &mut self.urls {
            url.aws.clone_from(&aws);
        }
        self
    }

    pub(super) fn aws(&self) -> Option<&AwsAuth> {
        self.urls.iter().find_map(|url| url.aws.as_deref())
    }

    #[doc(hidden)]
    pub fn fail_if(&self) -> Option<&[Pointer]> {
        self.urls.iter().find_map(|url| url.fail_if.as_deref())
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
