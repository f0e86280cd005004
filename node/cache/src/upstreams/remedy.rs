//! Fits the advice for a proxy's unprotected responses to its current settings.

use holdfast_policy::{
    proxy::{BARE_NUMBER, ProxySettings, is_bare_number},
    rules::Rules,
};
use holdfast_proto::{limits::VALUE_BYTES_MAX, peer::ProxyExample};
use holdfast_telemetry::metrics::proxy::Unprotected::{self, *};
use holdfast_upstream::http::reverse::Fallback;
use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{HOST, SET_COOKIE},
};
use url::form_urlencoded;

/// Returns the advice that replaces a cause's usual one, if that does not fit the example's proxy.
pub(super) fn fitted(
    rules: &Rules,
    cause: Unprotected,
    example: &ProxyExample,
) -> Option<&'static str> {
    let policies = rules.policy_set();
    let key = &example.key[..];
    let proxy = policies.proxy_of(key)?;
    let bytes_max = || Some(proxy.value_bytes_max(rules.policy(key)?, policies.explicit(key)));
    Some(match cause {
        BodyLinks if example.names.is_empty() => {
            "If clients follow these links, keep the origin's name: point their DNS at the proxy, and for HTTPS give the proxy a certificate for that name. See docs/proxy.md#links."
        }
        _ if is_applied(rules, proxy, cause, example) => {
            "The setting that helps is in place. Earlier responses count for five more minutes of traffic."
        }
        NoStore | Private | Cookie if proxy.is_per_caller && example.has_credential => {
            "Set `fallback: all` on the proxy. Each credential gets its own encrypted copy, and only callers without one share theirs."
        }
        Credential if proxy.replaces_credentials => "Set `per_caller: true` on the proxy.",
        NewCookie if proxy.drop_headers.contains(&SET_COOKIE) => {
            "The proxy already drops the origin's cookies. Stop the client from sending its own."
        }
        TooLarge if bytes_max() >= Some(VALUE_BYTES_MAX as u64) => {
            "No setting helps above 8MiB, which is the current limit."
        }
        TooLarge if policies.explicit(key).max_value_bytes => {
            "Raise the policy's `max_value_bytes`, up to 8MiB."
        }
        _ => return None,
    })
}

/// Returns whether the usual advice has been followed since the example was recorded.
fn is_applied(
    rules: &Rules,
    proxy: &ProxySettings,
    cause: Unprotected,
    example: &ProxyExample,
) -> bool {
    let target = String::from_utf8_lossy(&example.key[proxy.name.len()..]);
    let mut names = example.names.iter();
    let is_ignored = |name: HeaderName| {
        let headers = HeaderMap::from_iter([(name, HeaderValue::from_static("1"))]);
        proxy.account(&headers).is_empty()
    };
    let is_sent_as_host = |host: HeaderValue| {
        let upstream = rules.upstream(&proxy.upstream);
        let http = upstream.and_then(|upstream| upstream.http());
        http.is_some_and(|http| http.credentials.includes(&HOST, &host))
    };
    match cause {
        Revalidate | Status | Tags => proxy.fallback != Fallback::None,
        NoStore | Private | Cookie => proxy.fallback == Fallback::All,
        Credential => proxy.is_per_caller,
        NewCredential => proxy.replaces_credentials,
        NewParameter => {
            let sent =
                form_urlencoded::parse(target.split_once('?').unwrap_or_default().1.as_bytes());
            let left = Vec::from_iter(
                sent.filter(|(name, _)| !proxy.ignore_parameters.matches(name.as_bytes())),
            );
            names.all(|name| match name.as_str() {
                BARE_NUMBER => !left.iter().any(|(name, value)| is_bare_number(name, value)),
                name => proxy.ignore_parameters.matches(name.as_bytes()),
            })
        }
        NewHeader => names.all(|name| name.parse().is_ok_and(is_ignored)),
        Post | PostRead => proxy.may_read_by_post(&target),
        Refused => proxy.allows_writes || proxy.may_read_by_post(&target),
        NotRead => proxy.allows_writes,
        BodyLinks => names.all(|host| host.parse().is_ok_and(is_sent_as_host)),
        Method | NewCookie | Miss | Failed | Signed | TooLarge | Streamed | Policy | Other => false,
    }
}
