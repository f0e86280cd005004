//! Recognizes the credentials in a caller's request, and those that are the upstream's own.

use http::header::{ACCEPT_ENCODING, COOKIE, HOST, HeaderMap, HeaderName, HeaderValue};
use subtle::ConstantTimeEq as _;
use url::{Url, form_urlencoded};

use super::{CallerCredentials, sessions::is_session};
use crate::{
    http::HttpSpec,
    secret::Secrets,
    template::{Refused, UrlTemplate},
};

/// A header whose name ends like this is a credential, as in `X-Api-Key` and `Private-Token`.
const HEADER_ENDINGS: [&str; 10] = [
    "authorization",
    "cookie",
    "token",
    "key",
    "secret",
    "password",
    "signature",
    "auth",
    "jwt",
    "assertion",
];
/// The last bytes of each ending, which rule out most names at once.
const HEADER_TAILS: [[u8; 3]; HEADER_ENDINGS.len()] = {
    let (mut tails, mut index) = ([[0; 3]; HEADER_ENDINGS.len()], 0);
    while index < tails.len() {
        let ending = HEADER_ENDINGS[index].as_bytes();
        tails[index] = *ending.last_chunk().expect("no ending is shorter");
        index += 1;
    }
    tails
};
/// These end like a credential, but only make a request repeatable or confirm a setting.
const EXEMPT_ENDINGS: [&str; 4] = [
    "idempotency-key",
    "x-amz-client-token",
    "x-amzn-client-token",
    "x-amz-bucket-object-lock-token",
];
/// A name that ends in `cookie`, `token` or `key` may only carry state, such as a position in a list.
/// With one of these words, and none of the next, it identifies the caller.
const IDENTIFYING_WORDS: [&str; 15] = [
    "access",
    "api",
    "auth",
    "bearer",
    "consul",
    "deploy",
    "functions",
    "job",
    "license",
    "nomad",
    "private",
    "secret",
    "security",
    "subscription",
    "vault",
];
const PAGING_WORDS: [&str; 5] = ["continuation", "cursor", "next", "page", "paging"];
/// These identify a caller. Other names that suggest a secret, such as `key` and `token`, may only carry state.
const PARAMETERS: [&str; 11] = [
    "access_token",
    "api-key",
    "api_key",
    "apikey",
    "auth_token",
    "client_secret",
    "password",
    "private_token",
    "sig",
    "x-amz-security-token",
    "x-amz-signature",
];

/// The headers and query parameters that an upstream adds to every request.
#[derive(Default)]
pub struct ConfiguredCredentials {
    pub(super) headers: HeaderMap,
    /// The headers that contain a secret, and whose names do not show that.
    secret_names: Vec<HeaderName>,
    parameters: Vec<(String, String)>,
    /// A proxy's base URLs, with the secrets of their queries.
    pub(in crate::http) urls: Vec<Result<Url, Refused>>,
}

impl ConfiguredCredentials {
    pub(in crate::http) fn of(spec: &HttpSpec, secrets: &Secrets) -> Self {
        let mut found = Self::default();
        for (name, template) in &spec.headers {
            if let Ok(name) = HeaderName::try_from(name)
                && name != ACCEPT_ENCODING
                && let Ok(text) = template.fill(&[], &[], secrets)
                && let Ok(mut value) = HeaderValue::try_from(text)
            {
                if template.secrets().next().is_some() && !found.is_credential(&name) {
                    found.secret_names.push(name.clone());
                }
                value.set_sensitive(true);
                found.headers.insert(name, value);
            }
        }
        let fill = |url: &UrlTemplate| url.fill_with(&[], &[], Some(secrets));
        found.urls = spec.urls().map(fill).collect();
        for url in found.urls.iter().flatten() {
            found.parameters.extend(url.query_pairs().into_owned());
        }
        found
    }

    /// Returns whether a request header of this name holds a credential.
    pub fn is_credential(&self, name: &HeaderName) -> bool {
        ends_like_credential(name.as_str()) || self.secret_names.contains(name)
    }

    /// Returns whether the upstream would send this very credential.
    pub fn includes(&self, name: &HeaderName, value: &HeaderValue) -> bool {
        let own = self.headers.get(name);
        own.is_some_and(|own| without_scheme(own).ct_eq(without_scheme(value)).into())
    }

    /// Returns whether a credential header identifies its sender, and does not only carry state.
    pub fn identifies(&self, name: &HeaderName) -> bool {
        self.is_credential(name) && (!ends_like_state(name) || self.headers.contains_key(name))
    }

    /// Returns whether a caller's credentials identify it in place of the upstream's. `is_named` accepts
    /// more headers that do.
    pub fn are_replaced_by(
        &self,
        caller: &CallerCredentials,
        is_named: impl Fn(&str) -> bool,
    ) -> bool {
        let identifies = |name: &HeaderName| self.identifies(name) || is_named(name.as_str());
        let mut headers = caller.headers.iter();
        headers.any(|(name, value)| identifies(name) && !self.includes(name, value))
            || !caller.query.is_empty()
    }

    /// Returns the headers and parameters that count as credentials because the upstream sends them.
    pub fn added_names(&self) -> impl Iterator<Item = &str> {
        let parameters = self.parameters.iter().map(|(name, _)| name.as_str());
        self.secret_names
            .iter()
            .map(HeaderName::as_str)
            .chain(parameters)
    }

    /// Returns the hosts of a proxy's base URLs, and the `Host` that the upstream sends in their place.
    pub fn hosts(&self) -> Vec<String> {
        let of_urls = self.urls.iter().flatten().filter_map(Url::host_str);
        let sent = self.headers.get(HOST).and_then(|host| host.to_str().ok());
        of_urls.chain(sent).map(str::to_owned).collect()
    }

    /// Returns whether a query parameter holds a credential.
    pub fn is_credential_parameter(&self, name: &str) -> bool {
        self.parameters.iter().any(|(own, _)| own == name)
            || PARAMETERS.iter().any(|it| name.eq_ignore_ascii_case(it))
    }

    /// Removes the upstream's parameters from a URL in which the origin has repeated them.
    pub(super) fn redact(&self, url: &str) -> String {
        let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
        let split = split_query(url, |name, value| self.has_parameter(name, value));
        [split.as_ref().map_or(url, |(rest, _)| rest), fragment].concat()
    }

    /// Returns whether the upstream would send this very parameter.
    pub fn has_parameter(&self, name: &str, value: &str) -> bool {
        let mut named = self.parameters.iter().filter(|(own, _)| own == name);
        named.any(|(_, own)| own.as_bytes().ct_eq(value.as_bytes()).into())
    }
}

/// Returns whether the name alone shows that a header can identify a caller.
pub fn identifies_caller(name: &HeaderName) -> bool {
    name == COOKIE || (ends_like_credential(name.as_str()) && !ends_like_state(name))
}

/// Returns whether a credential header may only carry state, as a load balancer's cookie, a session or a paging
/// token does.
pub(super) fn may_be_state(name: &HeaderName) -> bool {
    ends_like_state(name) || (!ends_like_credential(name.as_str()) && is_session(name.as_str()))
}

/// Returns whether a header holds no secret, whatever its name suggests.
pub(super) fn is_exempt(name: &str) -> bool {
    name.starts_with("x-amz-meta-") || EXEMPT_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

fn ends_like_credential(name: &str) -> bool {
    let tail = name.as_bytes().last_chunk();
    tail.is_some_and(|tail| HEADER_TAILS.contains(tail))
        && HEADER_ENDINGS.iter().any(|ending| name.ends_with(ending))
        && !is_exempt(name)
}

fn ends_like_state(name: &HeaderName) -> bool {
    let text = name.as_str();
    let has_any = |words: &[&str]| words.iter().any(|word| text.contains(word));
    ["cookie", "token", "key"]
        .iter()
        .any(|ending| text.ends_with(ending))
        && (!has_any(&IDENTIFYING_WORDS) || has_any(&PAGING_WORDS))
}

impl std::fmt::Debug for ConfiguredCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("[redacted]")
    }
}

/// SDKs differ in which of these they put before an API key.
fn without_scheme(value: &HeaderValue) -> &[u8] {
    let value = value.as_bytes();
    let bare = |scheme: &str| {
        let (start, rest) = value.split_at_checked(scheme.len())?;
        start
            .eq_ignore_ascii_case(scheme.as_bytes())
            .then_some(rest)
    };
    bare("bearer ").or_else(|| bare("token ")).unwrap_or(value)
}

/// Returns a URL without the parameters that `removes` accepts, and those as a query of their own. All
/// stay as they are written. Returns `None` if none is removed.
pub fn split_query(
    url: &str,
    mut removes: impl FnMut(&str, &str) -> bool,
) -> Option<(String, String)> {
    let (path, query) = url.split_once('?')?;
    let mut is_removed = |pair: &&str| {
        if pair.bytes().any(|byte| matches!(byte, b'%' | b'+')) {
            return form_urlencoded::parse(pair.as_bytes()).any(|it| removes(&it.0, &it.1));
        }
        let end = pair.bytes().position(|byte| byte == b'=');
        let (name, value) = end.map_or((*pair, ""), |end| (&pair[..end], &pair[end + 1..]));
        !pair.is_empty() && removes(name, value)
    };
    let mut pairs = query.split('&');
    let (before, first) = pairs.by_ref().enumerate().find(|it| is_removed(&it.1))?;
    let (mut removed, after): (Vec<&str>, Vec<&str>) = pairs.partition(is_removed);
    removed.insert(0, first);
    let kept: Vec<&str> = query.split('&').take(before).chain(after).collect();
    let separator = if kept.is_empty() { "" } else { "?" };
    let rest = [path, separator, &kept.join("&")].concat();
    Some((rest, removed.join("&")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_identity_replaces_the_upstreams_credential() {
        let header = |name: &str, value: &str| (name.parse().unwrap(), value.parse().unwrap());
        let upstream = ConfiguredCredentials {
            headers: HeaderMap::from_iter([header("x-app-key", "service")]),
            ..Default::default()
        };
        for (name, value, expected) in [
            ("cookie", "balancer=1", false),
            ("x-continuation-token", "2", false),
            ("x-api-page-token", "2", false),
            ("x-metabase-session", "own", false),
            ("x-app-key", "service", false),
            ("x-app-key", "own", true),
            ("authorization", "own", true),
            ("private-token", "own", true),
            ("x-api-key", "own", true),
            ("x-listed-token", "own", true),
        ] {
            let caller = HeaderMap::from_iter([header(name, value)]);
            let caller = CallerCredentials::new(caller, String::new());
            assert_eq!(
                upstream.are_replaced_by(&caller, |name| name == "x-listed-token"),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn query_is_split_as_it_is_written() {
        for (url, expected) in [
            ("/a", None),
            ("/a?&b=k&kk", None),
            ("/a?k", Some(("/a", "k"))),
            (
                "/a?b&&k=1=2&c=+&%6B=%41",
                Some(("/a?b&&c=+", "k=1=2&%6B=%41")),
            ),
            ("/a?b=x+y&c=x%20y&d=x", Some(("/a?d=x", "b=x+y&c=x%20y"))),
        ] {
            let mut pairs = Vec::new();
            let split = split_query(url, |name, value| {
                pairs.push((name.to_owned(), value.to_owned()));
                name == "k" || value == "x y"
            });
            assert_eq!(split, expected.map(|(a, b)| (a.into(), b.into())));
            let query = url.split_once('?').unwrap_or_default().1;
            let parsed = form_urlencoded::parse(query.as_bytes());
            assert_eq!(pairs, parsed.into_owned().collect::<Vec<_>>());
        }
    }
}
