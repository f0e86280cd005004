//! Tells a proxy's reads from its writes.

use http::{HeaderMap, header};
use url::form_urlencoded;

use super::ProxySettings;
use crate::upstream::http::reverse::{fields, graphql};

/// The largest request body that is cached, or parsed as GraphQL. Its entry holds it, for refreshes.
pub(crate) const READ_BODY_BYTES_MAX: usize = 256 << 10;

impl ProxySettings {
    /// Returns whether the body of a POST to this target can make it a read.
    pub(crate) fn may_read_by_post(&self, target: &str) -> bool {
        self.graphql.matches_path(target) || self.post_reads.matches_path(target)
    }

    /// Returns whether a GET, or a POST of `body`, changes nothing at the origin.
    pub(crate) fn is_read(&self, target: &str, headers: &HeaderMap, body: Option<&[u8]>) -> bool {
        let query = target.split_once('?').map(|(_, query)| query);
        match body {
            Some(body) if fields::overrides_method(headers) || names_method(query, body) => false,
            _ if !self.graphql.matches_path(target) => {
                body.is_none() || self.post_reads.matches_path(target)
            }
            None => query.is_none_or(graphql::is_query_string),
            Some(body) => {
                let types: Vec<_> = headers.get_all(header::CONTENT_TYPE).iter().collect();
                // Some servers prefer the URL's document to the body's.
                query.is_none()
                    && body.len() <= READ_BODY_BYTES_MAX
                    && !headers.contains_key(header::CONTENT_ENCODING)
                    && matches!(types[..], [only] if only.to_str().is_ok_and(|it| graphql::is_query(it, body)))
            }
        }
    }
}

/// Returns whether a POST has the field `_method`, by which Rails, Laravel and others override its method.
fn names_method(query: Option<&str>, body: &[u8]) -> bool {
    let in_form = |form: &[u8]| form_urlencoded::parse(form).any(|(name, _)| name == "_method");
    in_form(query.unwrap_or_default().as_bytes())
        || in_form(body)
        || body.windows(9).any(|text| text == b"\"_method\"")
}
