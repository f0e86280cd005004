//! The origin's side of a caching reverse proxy: its keys, its stored responses, and its two ways to
//! call an HTTP upstream.
//!
//! A *shared fetch* is a flight like any other, whose value is a whole response. A *direct call*
//! passes one caller's request through. Neither follows redirects, and neither leaves the base URL.

pub mod account;
mod caller;
mod credentials;
mod direct;
mod fetch;
pub mod fields;
pub mod graphql;
mod heads;
pub mod incidental;
pub mod key;
pub mod links;
mod message;
mod variants;
mod verdict;

use bytes::Bytes;
use http::{HeaderMap, Method, header::HOST};
use url::{Position, Url};

pub use self::{
    caller::CallerCredentials,
    credentials::{identifies_caller, split_query},
    direct::{DirectCall, DirectResponse},
    fetch::{
        SharedFetch, UNSHARED_COPIED, UNSHARED_LARGE, UNSHARED_NO_STORE, UNSHARED_SLOW,
        UNSHARED_TYPE, Unstored, unshared,
    },
    heads::EncodedResponse,
    message::{ProxyRequest, RESPONSE_TYPE, StoredRequest, StoredResponse, is_copy},
    variants::{KnownVaries, selection_for},
    verdict::{Fallback, Previous, Restriction, StoreRules, is_answer, judged_status, withdraws},
};
pub(super) use self::{credentials::ConfiguredCredentials, direct::DirectClients};
use super::{Http, auth::Auth, refused, request::OriginRequest};
use crate::{
    FetchFailed,
    template::{Refused, UrlTemplate},
};

/// Whose credentials a request carries to the origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Identity {
    Upstream,
    /// It gets none of the upstream's headers, query, signature or client certificate.
    Caller,
}

impl Http {
    /// Builds a GET of `target` below one of the base URLs, and returns that URL with it.
    fn request_below(
        &self,
        base: &UrlTemplate,
        target: &str,
        mut headers: HeaderMap,
        identity: Identity,
    ) -> Result<(OriginRequest, Url), FetchFailed> {
        key::check_target(target).map_err(|_| refused(Refused::Url))?;
        let base = base.fill_with(&[], &[], Some(&self.secrets));
        let base = base.map_err(refused)?;
        let prefix = base.path().trim_end_matches('/');
        let mut target = format!("{prefix}{target}");
        if let Some(query) = base.query().filter(|_| identity == Identity::Upstream) {
            target.push(if target.contains('?') { '&' } else { '?' });
            target.push_str(query);
        }
        for (name, value) in &self.credentials.headers {
            if identity == Identity::Upstream || name == HOST {
                headers.insert(name, value.clone());
            }
        }
        let url = Url::parse(&format!("{}{target}", &base[..Position::BeforePath])).ok();
        let url = url.filter(|url| url.origin() == base.origin() && url.path().starts_with(prefix));
        // A signature covers the parsed URL, in which a few characters are escaped.
        let is_signed = identity == Identity::Upstream
            && matches!(self.auth, Some(Auth::Signer(_) | Auth::Aws(_)));
        let request = OriginRequest {
            method: Method::GET,
            url: url.ok_or_else(|| refused(Refused::Url))?,
            raw_target: (!is_signed).then_some(target),
            headers,
            body: Bytes::new(),
        };
        Ok((request, base))
    }
}
