//! Recognizes the credentials in a caller's request, and those that are the upstream's own.

use http::header::{ACCEPT_ENCODING, HeaderMap, HeaderName, HeaderValue};
use subtle::ConstantTimeEq as _;
use url::form_urlencoded;

use crate::{http::HttpSpec, secret::Secrets};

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
    /// The headers that contain a secret.
    secret_names: Vec<HeaderName>,
    parameters: Vec<(String, String)>,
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
                found
                    .secret_names
                    .extend(template.secrets().next().map(|_| name.clone()));
                value.set_sensitive(true);
                found.headers.insert(name, value);
            }
        }
        for url in spec
            .urls
            .iter()
            .flat_map(|url| url.fill_with(&[], &[], Some(secrets)))
        {
            found.parameters.extend(url.query_pairs().into_owned());
        }
        found
    }

    /// Returns whether a request header of this name holds a credential.
    pub fn is_credential(&self, name: &HeaderName) -> bool {
        let text = name.as_str();
        let is_named = HEADER_ENDINGS.iter().any(|ending| text.ends_with(ending));
        (is_named && !text.ends_with("idempotency-key")) || self.secret_names.contains(name)
    }

    /// Returns whether the upstream would send this very credential.
    pub fn includes(&self, name: &HeaderName, value: &HeaderValue) -> bool {
        let own = self.headers.get(name);
        own.is_some_and(|own| without_scheme(own).ct_eq(without_scheme(value)).into())
    }

    /// Returns `target` without the credentials in its query, and whether all of them are the
    /// upstream's. Returns `None` if it has none. `named` are more parameters that count.
    pub fn split_query(&self, target: &str, named: &[String]) -> Option<(String, bool)> {
        let mut are_own = true;
        let rest = without_parameters(target, |name, value| {
            let is_credential = self.parameters.iter().any(|(own, _)| own == name)
                || PARAMETERS
                    .into_iter()
                    .chain(named.iter().map(String::as_str))
                    .any(|known| name.eq_ignore_ascii_case(known));
            are_own &= !is_credential || self.has_parameter(name, value);
            is_credential
        })?;
        Some((rest, are_own))
    }

    /// Removes the upstream's parameters from a URL in which the origin has repeated them.
    pub(super) fn redact(&self, url: &str) -> String {
        let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
        let rest = without_parameters(url, |name, value| self.has_parameter(name, value));
        [rest.as_deref().unwrap_or(url), fragment].concat()
    }

    fn has_parameter(&self, name: &str, value: &str) -> bool {
        let mut named = self.parameters.iter().filter(|(own, _)| own == name);
        named.any(|(_, own)| own.as_bytes().ct_eq(value.as_bytes()).into())
    }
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

/// Keeps the other parameters as they are written. Returns `None` if none is removed.
fn without_parameters(url: &str, mut removes: impl FnMut(&str, &str) -> bool) -> Option<String> {
    let (path, query) = url.split_once('?')?;
    let mut pairs: Vec<&str> = query.split('&').collect();
    let count = pairs.len();
    pairs.retain(|pair| {
        !form_urlencoded::parse(pair.as_bytes()).any(|(name, value)| removes(&name, &value))
    });
    let separator = if pairs.is_empty() { "" } else { "?" };
    (pairs.len() < count).then(|| [path, separator, &pairs.join("&")].concat())
}
