//! Tells an operator how long a proxy reuses a response that states no lifetime.

use humantime::format_duration;

use super::ProxySettings;
use crate::{Policies, Read, Window};

impl Policies {
    /// Completes the sentence "A response that states no lifetime is …", for the URLs that no narrower
    /// policy covers.
    pub fn describe_default_lifetime(&self, proxy: &ProxySettings) -> Option<String> {
        // No target has a control character, so only a pattern for all of the proxy's keys matches.
        let key = format!("{}/\0", proxy.name);
        let policy = self.of(key.as_bytes())?;
        let ttl = policy.ttl.max(policy.min_ttl).min(policy.max_ttl);
        let window = match policy.stale_while_revalidate {
            _ if self.explicit(key.as_bytes()).has_strict_ttl => None,
            Window::For(window) if window.is_zero() => None,
            Window::For(window) => Some(format!("for {} more", format_duration(window))),
            Window::Forever => Some("without a limit".to_owned()),
        };
        let reused = format!("reused for {}", format_duration(ttl));
        Some(match window {
            _ if policy.read == Read::NetworkFirst || (window.is_none() && ttl.is_zero()) => {
                "fetched for every read, and served again only in an outage".to_owned()
            }
            Some(window) => {
                format!("{reused}, and then served stale {window} while it is refreshed")
            }
            None => reused,
        })
    }
}
