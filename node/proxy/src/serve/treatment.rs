//! Chooses how a request is handled: through the cache, as an uncached read, or as a write.

use holdfast_policy::proxy::{ProxySettings, READ_BODY_BYTES_MAX};
use holdfast_telemetry::metrics::proxy::Unprotected;
use holdfast_upstream::http::{
    headers,
    reverse::{CallerCredentials, PostBody, graphql::WriteReason},
};
use http::{
    HeaderMap, Method,
    header::{CACHE_CONTROL, IF_MATCH, IF_UNMODIFIED_SINCE},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Treatment {
    Cache,
    /// A read that goes to the origin. It has no cause if the operator or the caller has asked for that.
    Pass(Option<Unprotected>),
    Write,
}

/// The parts of a request that decide its treatment.
pub(super) struct RequestParts<'a> {
    pub(super) method: &'a Method,
    /// Without credentials and ignored parameters.
    pub(super) target: &'a str,
    pub(super) headers: &'a HeaderMap,
    pub(super) body: &'a PostBody,
    pub(super) caller: Option<&'a CallerCredentials>,
}

impl RequestParts<'_> {
    /// Checks that the request changes nothing at the origin.
    pub(super) fn check_read(&self, settings: &ProxySettings) -> Result<(), WriteReason> {
        let posted = match *self.method {
            Method::GET | Method::HEAD
                if self.body.is_empty() || !settings.graphql.matches_path(self.target) =>
            {
                None
            }
            // Some servers run the document in the body, whatever the method.
            Method::GET | Method::HEAD => return Err("it is a GET with a body".into()),
            Method::POST => Some(self.body),
            _ => return Err("its method is not GET, HEAD or POST".into()),
        };
        settings.check_read(self.target, self.headers, posted)
    }
}

pub(super) fn treatment(settings: &ProxySettings, request: &RequestParts<'_>) -> Treatment {
    let RequestParts {
        method,
        target,
        headers,
        body,
        caller,
    } = *request;
    if request.check_read(settings).is_err() {
        return Treatment::Write;
    }
    let body_bytes_max = if *method == Method::POST {
        READ_BODY_BYTES_MAX
    } else {
        0
    };
    if settings.bypass.matches_path(target) || settings.asks_for_latest(target) {
        return Treatment::Pass(None);
    }
    // Only an origin can evaluate these preconditions (RFC 9111 §4.3.2).
    let needs_origin = headers.contains_key(IF_MATCH)
        || headers.contains_key(IF_UNMODIFIED_SINCE)
        || headers::members(headers, CACHE_CONTROL).any(|it| it.eq_ignore_ascii_case(b"no-store"));
    let cause = match caller {
        _ if needs_origin || body.len() > body_bytes_max => Unprotected::Other,
        Some(caller) if caller.are_signature() => Unprotected::Signed,
        Some(caller) if caller.are_private() && !settings.is_per_caller => Unprotected::Credential,
        _ => return Treatment::Cache,
    };
    Treatment::Pass(Some(cause))
}

#[cfg(test)]
mod tests {
    use holdfast_policy::{glob::Glob, proxy::Patterns};

    use super::{Treatment::*, *};

    const QUERY: &str = r#"{"query": "{ a }"}"#;
    const JSON: &str = "content-type: application/json";

    fn settings() -> ProxySettings {
        let patterns =
            |texts: &[&str]| Patterns(texts.iter().map(|it| Glob::parse(it).unwrap()).collect());
        ProxySettings {
            graphql: patterns(&["/graphql"]),
            post_reads: patterns(&["/*/search", "/graphql"]),
            bypass: patterns(&["/live/*"]),
            ..ProxySettings::example()
        }
    }

    fn of(settings: &ProxySettings, line: &str, fields: &str, body: &str) -> Treatment {
        let (method, target) = line.split_once(' ').unwrap();
        let fields = fields.lines().filter_map(|line| line.split_once(": "));
        let headers: HeaderMap = fields
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect();
        let caller = headers
            .contains_key("authorization")
            .then(|| CallerCredentials::new(headers.clone(), String::new()));
        let request = RequestParts {
            method: &method.parse().unwrap(),
            target,
            headers: &headers,
            body: &bytes::Bytes::from(body.to_owned()).into(),
            caller: caller.as_ref(),
        };
        treatment(settings, &request)
    }

    #[test]
    fn request_is_cached_passed_or_written() {
        let other = Pass(Some(Unprotected::Other));
        let large = format!("{QUERY}{}", " ".repeat(READ_BODY_BYTES_MAX));
        for (line, fields, body, expected) in [
            ("GET /a", "", "", Cache),
            ("HEAD /a?b=/live/c", "", "", Cache),
            ("GET /a", "", "body", other),
            ("GET /a", "if-match: *", "", other),
            ("GET /a", "range: Bytes=0-9", "", Cache),
            ("GET /a", "range: items=0-9", "", Cache),
            ("GET /a", "range: 0-9", "", Cache),
            ("GET /a", "cache-control: max-age=0, No-Store", "", other),
            ("GET /live/a", "", "", Pass(None)),
            ("POST /a", "", "", Write),
            ("PUT /v1/search", "", "a", Write),
            ("POST /v1/search?page=2", "", "a", Cache),
            ("POST /v1/delete?a=/search", "", "a", Write),
            (
                "POST /v1/search",
                "x-http-method-override: DELETE",
                "a",
                Write,
            ),
            ("POST /v1/search", "", &large, other),
            ("POST /live/search", "", "a", Pass(None)),
            ("POST /graphql", JSON, QUERY, Cache),
            (
                "POST /graphql",
                JSON,
                r#"{"query": "mutation { a }"}"#,
                Write,
            ),
            ("POST /graphql", JSON, &large, Write),
            ("POST /graphql", "", QUERY, Write),
            (
                "POST /graphql",
                &format!("{JSON}\ncontent-type: text/plain"),
                QUERY,
                Write,
            ),
            (
                "POST /graphql",
                &format!("{JSON}\ncontent-encoding: br"),
                QUERY,
                Write,
            ),
            ("POST /graphql?query=mutation{a}", JSON, QUERY, Write),
            ("GET /graphql", JSON, QUERY, Write),
            ("POST /v1/search?_method=DELETE", "", "", Write),
            ("POST /v1/search", "", "a=b&%5Fmethod=PUT", Write),
            ("POST /v1/search", JSON, r#"{"_method": "PUT"}"#, Write),
            ("POST /v1/search", "", "payment_method=card", Cache),
            ("GET /graphql?query={a}", "", "", Cache),
            ("GET /graphql?query=mutation{a}", "", "", Write),
        ] {
            assert_eq!(
                of(&settings(), line, fields, body),
                expected,
                "{line} {fields}"
            );
        }
    }

    #[test]
    fn own_credentials_need_per_caller() {
        for (is_per_caller, value, expected) in [
            (false, "Bearer a", Pass(Some(Unprotected::Credential))),
            (true, "Bearer a", Cache),
            (true, "Hawk id=\"a\"", Pass(Some(Unprotected::Signed))),
        ] {
            let settings = ProxySettings {
                is_per_caller,
                ..settings()
            };
            assert_eq!(
                of(&settings, "GET /a", &format!("authorization: {value}"), ""),
                expected
            );
        }
    }
}
