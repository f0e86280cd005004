//! Conventions of widely used APIs that HTTP does not express.

use http::{Method, request::Parts};

use super::ProxySettings;

impl ProxySettings {
    /// Returns whether a target waits for a change or rules out an old answer, as in Consul, Nomad,
    /// Kubernetes, CouchDB and Socket.IO. A stored "nothing has changed" would make its client spin.
    pub fn asks_for_latest(&self, target: &str) -> bool {
        let Some((_, query)) = target.split_once('?') else {
            return false;
        };
        let has = |start: &str| query.split('&').any(|pair| pair.starts_with(start));
        let is_live = |pair: &str| match pair.split_once('=').unwrap_or((pair, "")) {
            ("wait", _) => has("index="),
            ("transport", "polling") => has("EIO="),
            ("consistent" | "watch", "" | "1" | "true" | "True") | ("feed", "longpoll") => true,
            _ => false,
        };
        query.split('&').any(is_live)
    }

    /// Turns Vault's method `LIST`, which would count as a write, into the GET that Vault takes for the same.
    pub fn translate_list(&self, head: &mut Parts) {
        let is_vaults = head.method == "LIST"
            && head
                .headers
                .keys()
                .any(|name| name.as_str().starts_with("x-vault-"));
        if !is_vaults {
            return;
        }
        let separator = if head.uri.query().is_some() { '&' } else { '?' };
        if let Ok(uri) = format!("{}{separator}list=true", head.uri).parse() {
            head.uri = uri;
            head.method = Method::GET;
        }
    }
}
