//! Validates and fills the configured request headers.
//!
//! They cannot change a message's framing or destination, request part of a value, or accept a
//! coding that cannot be decoded. All are marked sensitive, to keep them out of logs.

use std::{collections::HashSet, hash::Hash};

use holdfast_proto::Key;
use http::header::{self, AsHeaderName, HeaderMap, HeaderName, HeaderValue};
use url::Url;

use super::InvalidHttp;
use crate::{
    coding::Coding,
    secret::{Secret, Secrets},
    template::{Refused, TextTemplate},
};

pub(crate) const USER_AGENT: HeaderValue =
    HeaderValue::from_static(concat!("holdfast/", env!("CARGO_PKG_VERSION")));

/// Headers that cannot be configured: they control the connection, framing, ranges or conditions.
const RESERVED: [HeaderName; 12] = [
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::TRANSFER_ENCODING,
    header::TE,
    header::TRAILER,
    header::UPGRADE,
    header::RANGE,
    header::IF_RANGE,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_UNMODIFIED_SINCE,
];

/// Validated header templates, in configuration order.
#[derive(Debug)]
pub(super) struct HeaderTemplates(Vec<(HeaderName, TextTemplate)>);

impl HeaderTemplates {
    pub(super) fn check(
        headers: &[(String, TextTemplate)],
        secrets: &Secrets,
    ) -> Result<Self, InvalidHttp> {
        let mut checked = Vec::with_capacity(headers.len());
        for (text, template) in headers {
            let name = HeaderName::from_bytes(text.as_bytes())
                .map_err(|_| InvalidHttp::HeaderName(text.clone()))?;
            if RESERVED.contains(&name) || name == header::HOST && !is_valid_host(template) {
                return Err(InvalidHttp::ReservedHeader(text.clone()));
            }
            if name == header::ACCEPT_ENCODING {
                check_codings(template)?;
            }
            for secret in template.secrets() {
                let value = self::secret(secret, secrets)?;
                HeaderValue::from_bytes(value.expose().as_bytes())
                    .map_err(|_| InvalidHttp::UnfitSecret(secret.to_owned()))?;
            }
            checked.push((name, template.clone()));
        }
        match repeated(checked.iter().map(|(name, _)| name)) {
            Some(name) => Err(InvalidHttp::RepeatedHeader(name.to_string())),
            None => Ok(Self(checked)),
        }
    }

    /// Builds a request's headers. Configured ones override `extra`, which overrides the defaults.
    pub(super) fn fill(
        &self,
        key: &Key,
        captures: &[&[u8]],
        extra: &HeaderMap,
        secrets: &Secrets,
    ) -> Result<HeaderMap, Refused> {
        let mut headers = plain();
        headers.extend(extra.clone());
        for (name, template) in &self.0 {
            let text = template.fill(key, captures, secrets)?;
            let mut value =
                HeaderValue::from_bytes(text.as_bytes()).map_err(|_| Refused::Control)?;
            value.set_sensitive(true);
            headers.insert(name, value);
        }
        Ok(headers)
    }
}

/// Returns whether `value` may override `Host`. It must be fixed, so that no key can choose the
/// virtual host that receives the upstream's credentials.
pub fn is_valid_host(value: &TextTemplate) -> bool {
    value.literal().is_some_and(|host| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
        host.bytes().all(is_allowed) && Url::parse(&format!("http://{host}")).is_ok()
    })
}

/// Returns the default headers, which are safe to send to any host.
pub(super) fn plain() -> HeaderMap {
    HeaderMap::from_iter([
        (header::ACCEPT, HeaderValue::from_static("*/*")),
        (
            header::ACCEPT_ENCODING,
            HeaderValue::from_static("identity"),
        ),
        (header::USER_AGENT, USER_AGENT),
    ])
}

pub(super) fn repeated<T: Eq + Hash + Copy>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let mut seen = HashSet::new();
    items.find(|item| !seen.insert(*item))
}

/// Checks that an `Accept-Encoding` such as `gzip, zstd;q=0.5` lists only supported codings.
fn check_codings(template: &TextTemplate) -> Result<(), InvalidHttp> {
    let text = template.literal().unwrap_or_default();
    let is_known = |item: &str| {
        let name = item.split(';').next().unwrap_or_default().trim();
        !name.is_empty() && Coding::named(name).is_some()
    };
    if text.split(',').all(is_known) {
        Ok(())
    } else {
        Err(InvalidHttp::UnknownCoding)
    }
}

pub(super) fn secret<'s>(name: &str, secrets: &'s Secrets) -> Result<&'s Secret, InvalidHttp> {
    let found = secrets.get(name);
    found.ok_or_else(|| InvalidHttp::NoSuchSecret(name.to_owned()))
}

/// Returns the members of a comma-separated field, over all its lines.
pub fn members(headers: &HeaderMap, name: impl AsHeaderName) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(name).into_iter();
    lines.flat_map(|line| members_of(line.as_bytes()))
}

pub(crate) fn members_of(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let members = line.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    members.filter(|member| !member.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is sensitive is shown by no formatting, and kept out of HTTP/2's tables.
    #[test]
    fn each_configured_header_counts_as_a_secret() {
        let template = TextTemplate::parse("{key} of hunter2").unwrap();
        let configured = [("x-user".to_owned(), template)];
        let headers = HeaderTemplates::check(&configured, &Secrets::default()).unwrap();
        let key = Key::new("k").unwrap();
        let filled = headers
            .fill(&key, &[], &HeaderMap::new(), &Secrets::default())
            .unwrap();
        assert_eq!(filled["x-user"], "k of hunter2");
        assert!(filled["x-user"].is_sensitive() && !format!("{filled:?}").contains("hunter2"));
    }
}
