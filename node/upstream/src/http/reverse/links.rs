//! Points `Link`, `Location`, `Content-Location` and paging headers at the proxy.
//!
//! Callers reach the proxy under many names. A received URL therefore gets a placeholder for its
//! origin, which each response replaces with the one that its caller used. Paging headers are stored as they
//! arrive, because earlier releases would not replace a placeholder in them.

use http::header::{
    CONTENT_LOCATION, Entry, HOST, HeaderMap, HeaderName, HeaderValue, LINK, LOCATION,
};
use url::{Position, Url};

use super::ConfiguredCredentials;
use crate::http::{Http, request::OriginRequest};

/// Part of the stored format.
const PLACEHOLDER: &str = "http://proxy.holdfast.invalid";
/// The name of a paging header has one of these words, as in `Next-Page` and `X-Pagination-Prev`.
const PAGING_WORDS: [&str; 8] = [
    "next",
    "nextlink",
    "nextpage",
    "page",
    "pagination",
    "paging",
    "prev",
    "previous",
];
/// With one of these, it holds a user's data or a value that the client must send back as it is.
const OPAQUE_WORDS: [&str; 3] = ["cursor", "meta", "token"];

impl Http {
    /// Points the URLs below the base in paging headers at the caller's `scheme://host`.
    pub fn localize_paging(&self, headers: &mut HeaderMap, origin: impl Fn() -> String) {
        let credentials = &self.credentials;
        let map = |url: &str| {
            let redacted = credentials.redact(url);
            let mut bases = credentials.urls.iter().flatten();
            let found = bases.find_map(|base| {
                // Unlike in `Location`, a path outside the base may be a cursor.
                below(&redacted, base, &with_host(base, credentials))
                    .filter(|url| url.starts_with('/') || url.starts_with(PLACEHOLDER))
            });
            found.map_or_else(|| url.to_owned(), |url| localized(&url, &origin))
        };
        for (name, line) in headers.iter_mut() {
            let may_be_url = matches!(
                line.as_bytes(),
                [b'/' | b'<', ..] | [b'h', b't', b't', b'p', ..]
            );
            if may_be_url && is_paging(name) {
                rewrite_line(line, line.as_bytes().starts_with(b"<"), map);
            }
        }
    }
}

/// Replaces the placeholder with the caller's `scheme://host`.
pub fn localize(headers: &mut HeaderMap, origin: impl Fn() -> String) {
    rewrite(headers, |url| localized(url, &origin));
}

/// Returns the proxied targets that a response to a write of `target` names (RFC 9111 §4.4).
pub fn named_targets(headers: &HeaderMap, target: &str) -> Vec<String> {
    let resolve = |name| {
        let reference = headers.get(name)?.to_str().ok()?;
        let base = Url::parse(&format!("{PLACEHOLDER}{target}")).ok()?;
        let url = base.join(reference).ok()?;
        let target = &url[Position::BeforePath..Position::AfterQuery];
        (url.origin() == base.origin()).then(|| target.to_owned())
    };
    [LOCATION, CONTENT_LOCATION]
        .into_iter()
        .filter_map(resolve)
        .collect()
}

/// Rewrites the URLs below `base` in the response to `request`.
pub(super) fn generalize(
    headers: &mut HeaderMap,
    request: &OriginRequest,
    base: &Url,
    credentials: &ConfiguredCredentials,
) {
    rewrite(headers, |url| {
        let url = credentials.redact(url);
        below(&url, base, &request.effective_url()).unwrap_or(url)
    });
}

fn is_paging(name: &HeaderName) -> bool {
    let has_any = |words: &[&str]| {
        name.as_str()
            .split(['-', '_'])
            .any(|word| words.contains(&word))
    };
    has_any(&PAGING_WORDS) && !has_any(&OPAQUE_WORDS)
}

fn localized(url: &str, origin: impl Fn() -> String) -> String {
    url.strip_prefix(PLACEHOLDER)
        .map_or_else(|| url.to_owned(), |rest| origin() + rest)
}

/// Returns a base URL with the `Host` that the upstream sends.
fn with_host(base: &Url, credentials: &ConfiguredCredentials) -> Url {
    let host = credentials
        .headers
        .get(HOST)
        .and_then(|host| host.to_str().ok());
    let overridden = host.and_then(|host| Url::parse(&format!("{}://{host}", base.scheme())).ok());
    overridden.unwrap_or_else(|| base.clone())
}

/// Returns `None` for a reference that is right as it stands. `effective` has the `Host` that was sent.
fn below(reference: &str, base: &Url, effective: &Url) -> Option<String> {
    let relative_to_base = |target: &str| {
        let rest = target.strip_prefix(base.path().trim_end_matches('/'))?;
        match rest.bytes().next() {
            Some(b'/') => Some(rest.to_owned()),
            None | Some(b'?' | b'#') => Some(format!("/{rest}")),
            Some(_) => None,
        }
    };
    if reference.starts_with('/') && !reference.starts_with("//") {
        return Some(match relative_to_base(reference) {
            // It would be taken for a host.
            Some(rest) if rest.starts_with("//") => format!("{PLACEHOLDER}{rest}"),
            Some(rest) => rest,
            None => format!("{}{reference}", &base[..Position::BeforePath]),
        });
    }
    let (scheme, rest) = reference.split_once("//")?;
    let url = base
        .join(reference)
        .ok()
        .filter(|_| !scheme.contains(['/', '?', '#']))?;
    // Servers build URLs from the `Host` and either its port or the one that they listen on.
    let is_origin = (scheme.is_empty() || scheme.ends_with(':'))
        && url.scheme() == base.scheme()
        && [base.host(), effective.host()].contains(&url.host())
        && [base.port(), effective.port()].contains(&url.port());
    let target = relative_to_base(&rest[rest.find(['/', '?', '#']).unwrap_or(rest.len())..])?;
    is_origin.then(|| format!("{PLACEHOLDER}{target}"))
}

fn rewrite(headers: &mut HeaderMap, map: impl Fn(&str) -> String) {
    for name in [LINK, LOCATION, CONTENT_LOCATION] {
        // `entry` costs more, and may grow the map.
        if !headers.contains_key(&name) {
            continue;
        }
        let is_link = name == LINK;
        let Entry::Occupied(lines) = headers.entry(name) else {
            continue;
        };
        for line in lines {
            rewrite_line(line, is_link, &map);
        }
    }
}

fn rewrite_line(line: &mut HeaderValue, is_link: bool, map: impl Fn(&str) -> String) {
    let old = String::from_utf8_lossy(line.as_bytes());
    let new = if is_link {
        map_links(&old, &map)
    } else {
        map(&old)
    };
    if new != old
        && let Ok(new) = HeaderValue::try_from(new)
    {
        *line = new;
    }
}

/// Maps each `<URL>` of a `Link` line, except within quoted parameters.
fn map_links(line: &str, map: impl Fn(&str) -> String) -> String {
    let (mut mapped, mut rest, mut is_quoted) = (String::new(), line.chars(), false);
    while let Some(next) = rest.next() {
        mapped.push(next);
        match next {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => mapped.extend(rest.next()),
            '<' if !is_quoted => {
                if let Some((url, after)) = rest.as_str().split_once('>') {
                    mapped += &(map(url) + ">");
                    rest = after.chars();
                }
            }
            _ => {}
        }
    }
    mapped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_urls_below_the_base_lead_to_the_proxy() {
        let base = Url::parse("https://api.example/v1").unwrap();
        for (reference, expected) in [
            ("https://API.example:443/v1/a?q='", Some("PROXY/a?q='")),
            ("//api.example/v1?page=2", Some("PROXY/?page=2")),
            ("/v1/a", Some("/a")),
            ("/v1//other.example", Some("PROXY//other.example")),
            ("/v10/a", Some("https://api.example/v10/a")),
            ("https://api.example/v10/a", None),
            ("https://api.example.org/v1/a", None),
            ("http://api.example/v1/a", None),
            ("?next=https://api.example/v1/a", None),
            ("a//b/v1/c", None),
        ] {
            let found = below(reference, &base, &base).map(|url| url.replace(PLACEHOLDER, "PROXY"));
            assert_eq!(found.as_deref(), expected, "{reference}");
        }
    }

    #[test]
    fn quoted_link_parameters_stay_text() {
        let mapped = map_links(r#"<a>; title="\"<b>", <c>; rel=<"#, str::to_uppercase);
        assert_eq!(mapped, r#"<A>; title="\"<b>", <C>; rel=<"#);
    }
}
