//! Parses a request head: the key in the path, the query and preconditions (RFC 9110 §13).
//!
//! A path names at most one key. Paths that a proxy might rewrite or truncate are rejected.

use std::borrow::Cow;

use holdfast_error::Error;
use http::{HeaderMap, HeaderName};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};
use url::form_urlencoded;

/// `If-Match` or `If-None-Match`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Versions {
    Any,
    These(Vec<u64>),
}

/// Percent-decodes the rest of a path into a key.
pub(super) fn key(rest: &str) -> Result<Vec<u8>, Error> {
    let wrong = |why: &str| Err(Error::field("key", why));
    let key = Cow::from(percent_decode_str(rest)).into_owned();
    let is_encoded = |at: usize| {
        let digits = rest.as_bytes().get(at + 1..at + 3);
        digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    if rest.match_indices('%').any(|(at, _)| !is_encoded(at)) {
        return wrong("a `%` in the path is not followed by two hexadecimal digits");
    }
    if key.contains(&0) {
        return wrong(
            "a key in the path cannot contain a NUL byte; send this key in the body of /v1/batch",
        );
    }
    if key
        .split(|byte| *byte == b'/')
        .any(|part| part == b"." || part == b"..")
    {
        return wrong(
            "a key in the path cannot contain a `.` or `..` segment, because clients and proxies remove them; send this key in the body of /v1/batch",
        );
    }
    Ok(key)
}

/// Parses a query into an object. A repeated parameter becomes a list.
pub(super) fn query(query: Option<&str>) -> Map<String, Value> {
    let mut object = Map::new();
    for (name, value) in form_urlencoded::parse(query.unwrap_or_default().as_bytes()) {
        let value = Value::from(value.into_owned());
        match object.get_mut(name.as_ref()) {
            None => _ = object.insert(name.into_owned(), value),
            Some(Value::Array(values)) => values.push(value),
            Some(first) => *first = Value::Array(vec![first.take(), value]),
        }
    }
    object
}

impl Versions {
    /// Parses the header, if present. An entity tag is a version in quotes.
    pub(super) fn of(headers: &HeaderMap, name: &HeaderName) -> Option<Self> {
        let mut lines = headers.get_all(name).iter().peekable();
        lines.peek()?;
        let lines = lines.filter_map(|line| line.to_str().ok());
        let mut tags = lines
            .flat_map(|line| line.split(','))
            .map(str::trim)
            .peekable();
        if tags.peek() == Some(&"*") {
            return Some(Self::Any);
        }
        let versions = tags.filter_map(|tag| {
            let tag = tag.strip_prefix("W/").unwrap_or(tag);
            tag.strip_prefix('"')?.strip_suffix('"')?.parse().ok()
        });
        Some(Self::These(versions.collect()))
    }
}

#[cfg(test)]
mod tests {
    use http::header::{HeaderValue, IF_NONE_MATCH};
    use serde_json::json;

    use super::*;

    #[test]
    fn path_decodes_to_an_unambiguous_key() {
        for (path, named) in [
            ("user/7", &b"user/7"[..]),
            ("user%2F7", b"user/7"),
            ("a%20b+c", b"a b+c"),
            ("%ff%FE", b"\xff\xfe"),
            ("a//b/", b"a//b/"),
            (".a/..b/...", b".a/..b/..."),
            ("", b""),
        ] {
            assert_eq!(key(path).unwrap(), named, "{path}");
        }
        for path in [
            "../a", "a/..", "a/./b", "%2e%2e/a", "a%2F..", "a%00", "%", "a%2", "%zz",
        ] {
            assert!(key(path).is_err(), "{path}");
        }
    }

    #[test]
    fn repeated_query_parameter_becomes_a_list() {
        let object = Value::Object(query(Some("a=1&tags=x&tags=y+z&b")));
        assert_eq!(object, json!({"a": "1", "tags": ["x", "y z"], "b": ""}));
        assert!(query(None).is_empty());
    }

    #[test]
    fn versions_are_entity_tags() {
        let of = |value: &'static str| {
            let value = HeaderValue::from_static(value);
            Versions::of(
                &HeaderMap::from_iter([(IF_NONE_MATCH, value)]),
                &IF_NONE_MATCH,
            )
        };
        assert_eq!(of("*"), Some(Versions::Any));
        assert_eq!(
            of("\"7\", W/\"8\", \"x\""),
            Some(Versions::These(vec![7, 8]))
        );
        assert_eq!(Versions::of(&HeaderMap::new(), &IF_NONE_MATCH), None);
    }
}
