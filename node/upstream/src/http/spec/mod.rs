//! The configuration of an HTTP upstream.

pub mod auth;

use std::{path::PathBuf, sync::Arc};

use http::{Method, StatusCode};
use url::Host;

use super::{Http, spec::auth::AuthSpec};
use crate::{
    Bounds, InvalidUpstream, Kind, Parts, Pointer, Source,
    template::{BodyTemplate, ProxyUrl, TextTemplate, UrlTemplate},
    tls::Tls,
};

#[derive(Debug, Clone)]
pub struct HttpSpec {
    /// The kind's name in the configuration: `http`, or a kind built on it.
    pub kind: &'static str,
    /// In order of preference. Later ones are fallbacks.
    pub endpoints: Vec<Endpoint>,
    /// The forward proxy for the endpoints and the token issuer.
    pub proxy: Option<ProxyUrl>,
    pub verb: Verb,
    pub headers: Vec<(String, TextTemplate)>,
    pub auth: Option<AuthSpec>,
    /// The location of the value in a JSON body.
    pub pointer: Option<Pointer>,
    /// The JSON fields to keep; empty keeps all.
    pub select: Vec<String>,
    /// Where responses report errors. `None` is the default rule.
    pub fail_if: Option<Vec<Pointer>>,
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

/// One of the addresses that serve an upstream's data.
#[derive(Debug, Clone)]
pub struct Endpoint {
    pub url: UrlTemplate,
    pub region: Option<EndpointRegion>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointRegion {
    pub name: String,
    /// It is this node's region.
    pub is_local: bool,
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
            endpoints: vec![url.into()],
            proxy: None,
            verb: Verb::Get,
            headers: Vec::new(),
            auth: None,
            pointer: None,
            select: Vec::new(),
            fail_if: None,
            accept_status: Self::ACCEPT_STATUS.to_vec(),
            unframed: Unframed::Allow,
            redirects: Vec::new(),
            socket: None,
            tls: Tls::default(),
            bounds: Bounds::default(),
        }
    }

    /// Returns the URL of each endpoint.
    pub fn urls(&self) -> impl Iterator<Item = &UrlTemplate> {
        self.endpoints.iter().map(|endpoint| &endpoint.url)
    }
}

impl From<UrlTemplate> for Endpoint {
    fn from(url: UrlTemplate) -> Self {
        Self { url, region: None }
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
        let urls = self
            .urls()
            .map(|url| ("url".to_owned(), url.captures_max()));
        let body = self.verb.body().into_iter();
        let body = body.map(|body| ("body".to_owned(), body.captures_max()));
        urls.chain(headers).chain(body).collect()
    }

    fn build(&self, parts: Parts<'_>) -> Result<Arc<dyn Source>, InvalidUpstream> {
        Ok(Arc::new(Http::new(self.clone(), parts)?))
    }
}
