//! Tells a proxy's reads from its writes.

use http::{HeaderMap, header};
use url::form_urlencoded;

use super::ProxySettings;
use crate::upstream::http::reverse::{
    fields,
    graphql::{self, WriteReason},
};

/// The largest request body that is cached, or parsed as GraphQL. Its entry holds it, for refreshes.
pub(crate) const READ_BODY_BYTES_MAX: usize = 256 << 10;

impl ProxySettings {
    /// Returns whether the body of a POST to this target can make it a read.
    pub(crate) fn may_read_by_post(&self, target: &str) -> bool {
        self.graphql.matches_path(target) || self.post_reads.matches_path(target)
    }

    /// Returns whether a GET, or a POST of `body`, changes nothing at the origin.
    pub(crate) fn is_read(&self, target: &str, headers: &HeaderMap, body: Option<&[u8]>) -> bool {
        self.check_read(target, headers, body).is_ok()
    }

    /// Like [`Self::is_read`], but says why the request may be a write.
    pub(crate) fn check_read(
        &self,
        target: &str,
        headers: &HeaderMap,
        body: Option<&[u8]>,
    ) -> Result<(), WriteReason> {
        let query = target.split_once('?').map(|(_, query)| query);
        match body {
            Some(body) if fields::overrides_method(headers) || names_method(query, body) => {
                Err("a header or the field `_method` overrides its method".into())
            }
            _ if self.graphql.matches_path(target) => check_graphql(query, headers, body),
            Some(_) if !self.post_reads.matches_path(target) => {
                Err("`post_reads` does not list its path".into())
            }
            _ => Ok(()),
        }
    }
}

fn check_graphql(
    query: Option<&str>,
    headers: &HeaderMap,
    body: Option<&[u8]>,
) -> Result<(), WriteReason> {
    let Some(body) = body else {
        return query.map_or(Ok(()), graphql::check_query_string);
    };
    // Some servers prefer the URL's document to the body's.
    if query.is_some() {
        return Err("its URL has a query string; list parameters that the origin does not need in `ignore_parameters`".into());
    }
    if body.len() > READ_BODY_BYTES_MAX {
        return Err(format!("its body is larger than {} KiB", READ_BODY_BYTES_MAX >> 10).into());
    }
    if headers.contains_key(header::CONTENT_ENCODING) {
        return Err("its body is compressed with a Content-Encoding".into());
    }
    match Vec::from_iter(headers.get_all(header::CONTENT_TYPE))[..] {
        [only] => graphql::check_query(only.to_str().unwrap_or_default(), body),
        _ => Err("it does not have exactly one Content-Type".into()),
    }
}

/// Returns whether a POST has the field `_method`, by which Rails, Laravel and others override its method.
fn names_method(query: Option<&str>, body: &[u8]) -> bool {
    let in_form = |form: &[u8]| form_urlencoded::parse(form).any(|(name, _)| name == "_method");
    in_form(query.unwrap_or_default().as_bytes())
        || in_form(body)
        || body.windows(9).any(|text| text == b"\"_method\"")
}
