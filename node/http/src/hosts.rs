//! Protects a node without authentication from DNS rebinding.
//!
//! Such a node trusts every program that can reach its loopback ports. A web page reaches them once its own name
//! resolves to 127.0.0.1, and the browser then sends that name as `Host`. The node therefore accepts only names
//! whose DNS records no stranger controls.

use std::sync::Arc;

use arc_swap::ArcSwap;
use holdfast_net::Caller;
use http::{Request, StatusCode, header::HOST};
use serde_json::Map;

use crate::{layer::EarlyResponse, problem::problem};

/// Public DNS never resolves these domains (RFC 6761 §6.3, and ICANN's resolution 2024.07.29.06).
const PRIVATE_DOMAINS: [&str; 3] = ["*.localhost", "*.internal", "localhost.localdomain"];

/// The names that a node accepts besides local ones. Replaced on reload.
#[derive(Debug, Default)]
pub enum AllowedHosts {
    #[default]
    Any,
    /// Names, and patterns such as `*.example.com`.
    Listed(Vec<String>),
}

/// Checks the requests of one connection.
#[derive(Debug, Clone)]
pub struct HostGuard {
    allowed: Arc<ArcSwap<AllowedHosts>>,
    is_encrypted: bool,
}

impl AllowedHosts {
    fn includes(&self, name: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Listed(patterns) => patterns.iter().any(|pattern| matches(pattern, name)),
        }
    }
}

impl HostGuard {
    pub fn new(allowed: &Arc<ArcSwap<AllowedHosts>>, caller: &Caller) -> Self {
        Self {
            allowed: allowed.clone(),
            is_encrypted: caller.remote().is_some_and(|remote| remote.is_encrypted),
        }
    }

    /// Refuses a request for a name that is neither local nor configured.
    pub fn check<B>(&self, request: &Request<B>) -> Result<(), EarlyResponse> {
        self.check_with(request, Vec::new)
    }

    /// Like [`Self::check`], but also accepts the hosts that `others` returns.
    pub fn check_with<B>(
        &self,
        request: &Request<B>,
        others: impl FnOnce() -> Vec<String>,
    ) -> Result<(), EarlyResponse> {
        // A browser has already compared the name with the node's certificate.
        if self.is_encrypted {
            return Ok(());
        }
        let host = match (request.uri().host(), request.headers().get(HOST)) {
            (Some(host), _) => host.into(),
            (None, Some(host)) => String::from_utf8_lossy(host.as_bytes()),
            (None, None) => return Ok(()),
        };
        let name = name_of(&host);
        let is_named = |other: &String| name_of(other).eq_ignore_ascii_case(name);
        if is_local(name) || self.allowed.load().includes(name) || others().iter().any(is_named) {
            return Ok(());
        }
        let detail = format!(
            "This node has no authentication, so it does not serve the host `{name}`, which a web page could have pointed at it. Use `localhost` or an IP address, add the name to `security.allowed_hosts`, or configure `auth`."
        );
        Err(problem(
            StatusCode::FORBIDDEN,
            "Host not allowed.",
            &detail,
            Map::new(),
        )
        .into())
    }
}

/// Removes the port and a final dot. Of an IPv6 address, only the first group remains.
fn name_of(host: &str) -> &str {
    let name = host.split_once(':').map_or(host, |(name, _)| name);
    name.trim_end_matches('.')
}

/// Returns true for an IP address, and for a name that public DNS cannot hold, such as one without a dot.
fn is_local(name: &str) -> bool {
    name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.'))
        || !name.contains('.')
        || PRIVATE_DOMAINS.iter().any(|domain| matches(domain, name))
}

fn matches(pattern: &str, name: &str) -> bool {
    let pattern = pattern.trim_end_matches('.');
    match pattern.strip_prefix('*') {
        Some(domain) => {
            let end = name.get(name.len().saturating_sub(domain.len())..);
            end.is_some_and(|end| end.eq_ignore_ascii_case(domain))
        }
        None => pattern.eq_ignore_ascii_case(name),
    }
}
