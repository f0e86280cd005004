//! The settings of an HTTP proxy. The keys that begin with its name and a slash are its responses.

use std::{net::SocketAddr, sync::Arc};

use http::HeaderName;

use super::Policies;
use crate::upstream::http::reverse::key;

/// One entry of `proxies`.
#[derive(Debug, Clone)]
pub(crate) struct ProxySettings {
    pub(crate) name: Arc<str>,
    pub(crate) listen: SocketAddr,
    pub(crate) upstream: Arc<str>,
    pub(crate) allows_writes: bool,
    /// Request headers that hold a caller's credential, besides the usual ones.
    pub(crate) credential_headers: Vec<HeaderName>,
    /// The same for query parameters.
    pub(crate) credential_parameters: Vec<String>,
    /// Headers to discard from the responses to the upstream's credential, before they are judged.
    pub(crate) drop_headers: Vec<HeaderName>,
}

impl ProxySettings {
    pub(crate) fn owns(&self, key: &[u8]) -> bool {
        let rest = key.strip_prefix(self.name.as_bytes());
        rest.is_some_and(|rest| rest.starts_with(b"/"))
    }
}

impl Policies {
    /// Returns the proxy that a key belongs to.
    pub(crate) fn proxy_of(&self, key: &[u8]) -> Option<&ProxySettings> {
        self.node
            .proxies
            .iter()
            .map(Arc::as_ref)
            .find(|proxy| proxy.owns(key))
    }

    /// Returns the part of a key that patterns see, so that all variants of a URL share its policy.
    #[inline]
    pub(super) fn without_variant<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        let url = key::url_of_variant(key);
        url.filter(|url| self.proxy_of(url).is_some())
            .unwrap_or(key)
    }
}
