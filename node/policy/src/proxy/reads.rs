//! Tells a proxy's reads from its writes.

use std::hash::Hash;

use holdfast_upstream::http::reverse::{
    PostBody, fields,
    graphql::{self, WriteReason},
};
use http::{HeaderMap, Method, header};
use memchr::{memchr_iter, memmem};
use url::form_urlencoded;

use super::ProxySettings;

/// The largest request body that is cached, or parsed as GraphQL. Its entry holds it, for refreshes.
pub const READ_BODY_BYTES_MAX: usize = 256 << 10;

const METHOD_FIELD: &str = "_method";

impl ProxySettings {
    /// Returns whether the body of a POST to this target can make it a read.
    pub fn may_read_by_post(&self, target: &str) -> bool {
        self.graphql.matches_path(target) || self.post_reads.matches_path(target)
    }

    /// Returns whether a GET, or a POST of `body`, changes nothing at the origin.
    pub fn is_read(&self, target: &str, headers: &HeaderMap, body: Option<&PostBody>) -> bool {
        self.check_read(target, headers, body).is_ok()
    }

    /// Like [`Self::is_read`], but says why the request may be a write.
    pub fn check_read(
        &self,
        target: &str,
        headers: &HeaderMap,
        body: Option<&PostBody>,
    ) -> Result<(), WriteReason> {
        let query = target.split_once('?').map(|(_, query)| query);
        match body {
            Some(body) if fields::overrides_method(headers) || names_method(query, body) => {
                Err("a header or the field `_method` overrides its method".into())
            }
            _ if self.graphql.matches_path(target) => self.check_graphql(query, headers, body),
            Some(_) if !self.post_reads.matches_path(target) => {
                Err("`post_reads` does not list its path".into())
            }
            _ => Ok(()),
        }
    }

    fn check_graphql(
        &self,
        query: Option<&str>,
        headers: &HeaderMap,
        body: Option<&PostBody>,
    ) -> Result<(), WriteReason> {
        let Some(body) = body else {
            let check =
                |query| self.parse_once(Method::GET, query, || graphql::check_query_string(query));
            return query.map_or(Ok(()), check);
        };
        // Some servers prefer the URL's document to the body's.
        if query.is_some() {
            return Err("its URL has a query string; list parameters that the origin does not need in `ignore_parameters`".into());
        }
        if body.len() > READ_BODY_BYTES_MAX {
            return Err(
                format!("its body is larger than {} KiB", READ_BODY_BYTES_MAX >> 10).into(),
            );
        }
        if headers.contains_key(header::CONTENT_ENCODING) {
            return Err("its body is compressed with a Content-Encoding".into());
        }
        let [content_type] = Vec::from_iter(headers.get_all(header::CONTENT_TYPE))[..] else {
            return Err("it does not have exactly one Content-Type".into());
        };
        let content_type = content_type.to_str().unwrap_or_default();
        let parse = || graphql::check_query(content_type, body);
        self.parse_once(Method::POST, (content_type, body.digest()), parse)
    }

    /// Runs `parse` unless it has accepted `input`, which must determine its result. A stored entry
    /// cannot stand for this check: a client may have Set it, or `post_reads` may have stored it.
    fn parse_once(
        &self,
        method: Method,
        input: impl Hash,
        parse: impl FnOnce() -> Result<(), WriteReason>,
    ) -> Result<(), WriteReason> {
        let request = (method, input);
        if !self.queries.contains(&request) {
            parse()?;
            self.queries.insert(request);
        }
        Ok(())
    }
}

/// Returns whether a POST has the field `_method`, by which Rails, Laravel and others override its method.
fn names_method(query: Option<&str>, body: &[u8]) -> bool {
    form_names_method(query.unwrap_or_default().as_bytes())
        || form_names_method(body)
        || memmem::find(body, b"\"_method\"").is_some()
}

/// Decodes only the start of each field, because a body that is no form is one long name.
fn form_names_method(form: &[u8]) -> bool {
    // Each letter may be escaped, and one more byte shows whether the name ends.
    let examined = 3 * METHOD_FIELD.len() + 1;
    let mut starts = [0]
        .into_iter()
        .chain(memchr_iter(b'&', form).map(|at| at + 1));
    starts.any(|start| {
        let field = &form[start..form.len().min(start + examined)];
        matches!(field, [b'_' | b'%', ..])
            && form_urlencoded::parse(field)
                .next()
                .is_some_and(|(name, _)| name == METHOD_FIELD)
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

    use super::*;
    use crate::{glob::Glob, proxy::Patterns};

    #[test]
    fn method_is_found_wherever_a_form_parser_finds_it() {
        const SEED: u64 = 1;
        let parts = [
            "_method",
            "%5f%6D%65%74%68%6f%64",
            "_m%65thod",
            "&",
            "&",
            "=",
            "_",
            "%",
            "a",
        ];
        let mut random = StdRng::seed_from_u64(SEED);
        let mut found = 0;
        for length in (0..7).cycle().take(5_000) {
            let form: String = (0..length)
                .map(|_| *parts.choose(&mut random).unwrap())
                .collect();
            let expected =
                form_urlencoded::parse(form.as_bytes()).any(|(name, _)| name == METHOD_FIELD);
            assert_eq!(
                form_names_method(form.as_bytes()),
                expected,
                "seed {SEED}: {form}"
            );
            found += usize::from(expected);
        }
        assert!(found > 500, "{found}");
    }

    #[test]
    fn only_an_accepted_query_is_not_parsed_again() {
        let settings = ProxySettings::example();
        let mut parses = 0;
        for (input, is_query) in [("query", true), ("mutation", false)].repeat(3) {
            let result = settings.parse_once(Method::GET, input, || {
                parses += 1;
                is_query.then_some(()).ok_or("a write".into())
            });
            assert_eq!(result.is_ok(), is_query);
        }
        assert_eq!(parses, 1 + 3);
    }

    #[test]
    fn known_body_is_parsed_again_under_another_content_type() {
        let settings = ProxySettings {
            graphql: Patterns(vec![Glob::parse("/graphql").unwrap()]),
            ..ProxySettings::example()
        };
        let body = PostBody::from(Bytes::from(r#"{"query": "{ a }"}"#));
        for (content_type, is_read) in
            [("application/json", true), ("application/graphql", false)].repeat(2)
        {
            let headers =
                HeaderMap::from_iter([(header::CONTENT_TYPE, content_type.parse().unwrap())]);
            assert_eq!(settings.is_read("/graphql", &headers, Some(&body)), is_read);
        }
    }

    #[test]
    fn known_queries_change_no_verdict() {
        let fresh = || ProxySettings {
            graphql: Patterns(vec![Glob::parse("/graphql").unwrap()]),
            ..ProxySettings::example()
        };
        let mut requests = Vec::new();
        for document in ["{ a }", "mutation { a }", "{ a } mutation { a }", "{ a"] {
            let form = form_urlencoded::Serializer::new(String::new())
                .append_pair("query", document)
                .finish();
            let json = format!(r#"{{"query": "{document}"}}"#);
            for content_type in ["application/json", "application/graphql", "text/plain"] {
                let headers =
                    HeaderMap::from_iter([(header::CONTENT_TYPE, content_type.parse().unwrap())]);
                for target in ["/graphql", &format!("/graphql?{form}"), "/other"] {
                    for body in [None, Some(document), Some(&json), Some(&form)] {
                        let body = body.map(|body| PostBody::from(Bytes::from(body.to_owned())));
                        requests.push((target.to_owned(), headers.clone(), body));
                    }
                }
            }
        }
        let warmed = fresh();
        for (target, headers, body) in requests.iter().chain(&requests) {
            assert_eq!(
                warmed.is_read(target, headers, body.as_ref()),
                fresh().is_read(target, headers, body.as_ref()),
                "{target} {headers:?} {:?}",
                body.as_deref()
            );
        }
        let body = PostBody::from(Bytes::from(r#"{"query": "{ a }"}"#));
        let known = (Method::POST, ("application/json", body.digest()));
        assert!(warmed.queries.contains(&known) && !fresh().queries.contains(&known));
    }
}
