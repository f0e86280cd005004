//! The origin's side of a caching reverse proxy: its keys, its call to an HTTP upstream, the verdict on
//! the response, and the value that stores it.
//!
//! A call follows no redirect, and never leaves the base URL.

pub mod account;
mod body_links;
mod body_report;
mod call;
mod caller;
mod credentials;
pub mod fields;
mod fill;
pub mod graphql;
mod heads;
pub mod incidental;
pub mod key;
pub mod links;
mod message;
mod origin_body;
pub mod sessions;
mod variants;
mod verdict;

use bytes::Bytes;
use http::{HeaderMap, Method, header::HOST};
use url::Url;

pub(crate) use self::body_report::BodyReport;
pub(super) use self::credentials::ConfiguredCredentials;
pub use self::{
    body_links::may_be_text,
    body_report::decode_small,
    call::{CallKind, OriginCall, OriginResponse},
    caller::CallerCredentials,
    credentials::{identifies_caller, split_query},
    fill::Fill,
    heads::EncodedResponse,
    message::{
        PostBody, ProxyRequest, RESPONSE_TYPE, RequestSelectors, StoredRequest, StoredResponse,
        is_copy, is_response,
    },
    origin_body::{BodyStream, OriginBody, READ_AHEAD_BYTES},
    variants::{KnownVaries, selection_for},
    verdict::{
        Fallback, Previous, Restriction, StoreRules, Verdict, is_answer, is_challenge,
        judged_status, withdraws,
    },
};
use super::{Http, refused, request::OriginRequest};
pub use super::{
    socket::ByteStream,
    tunnel::{Tunnel, TunnelPeer},
    upload::{CallerState, Upload},
};
pub use crate::bodies::BodyPermit;
use crate::{FetchFailed, template::Refused};

/// Whose credentials a request carries to the origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Identity {
    Upstream,
    /// It gets none of the upstream's headers, query, signature or client certificate.
    Caller,
}

impl Http {
    /// Returns whether a request names no user to the origin. A cookie or other state does not count.
    pub fn is_anonymous(&self, caller: Option<&CallerCredentials>) -> bool {
        let credentials = &self.credentials;
        self.auth.is_none()
            && !credentials
                .headers
                .contains_key(http::header::AUTHORIZATION)
            && caller.is_none_or(|caller| !credentials.are_replaced_by(caller, |_| false))
    }

    /// Builds a GET of `target` below the base URL at `place`, and returns that URL with it.
    fn request_below(
        &self,
        place: usize,
        target: &str,
        mut headers: HeaderMap,
        identity: Identity,
    ) -> Result<(OriginRequest, &Url), FetchFailed> {
        key::check_target(target).map_err(|_| refused(Refused::Url))?;
        let base = self.credentials.urls[place].as_ref();
        let base = base.map_err(|why| refused(*why))?;
        let prefix = base.path().trim_end_matches('/');
        let mut target = [prefix, target].concat();
        if let Some(query) = base.query().filter(|_| identity == Identity::Upstream) {
            target.push(if target.contains('?') { '&' } else { '?' });
            target.push_str(query);
        }
        for (name, value) in &self.credentials.headers {
            if identity == Identity::Upstream || name == HOST {
                headers.insert(name, value.clone());
            }
        }
        let url = Some(with_target(base, &target)).filter(|url| url.path().starts_with(prefix));
        // A signature covers the parsed URL, in which a few characters are escaped.
        let is_signed = identity == Identity::Upstream && self.signs_bodies();
        let request = OriginRequest {
            method: Method::GET,
            url: url.ok_or_else(|| refused(Refused::Url))?,
            raw_target: (!is_signed).then_some(target),
            tunnel: None,
            headers,
            body: Bytes::new(),
        };
        Ok((request, base))
    }
}

/// Replaces the path and the query of `base`. No target can change its origin.
fn with_target(base: &Url, target: &str) -> Url {
    let (path, query) = target.split_once('?').unzip();
    let mut url = base.clone();
    url.set_path(path.unwrap_or(target));
    url.set_query(query);
    url
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
    use url::Position;

    use super::*;

    #[test]
    fn target_gives_the_url_that_its_text_would() {
        const SEED: u64 = 1;
        let parts = [
            "/", "/", "\\", "?", "@", ":", ".", "..", "%2e", "%", "a", "é", "'", "\"", "{", "|",
            "&",
        ];
        let mut random = StdRng::seed_from_u64(SEED);
        let base = Url::parse("https://origin.test:8443/v1?key=secret").unwrap();
        for length in (0..8).cycle().take(5_000) {
            let rest = (0..length).map(|_| *parts.choose(&mut random).unwrap());
            let target: String = ["/"].into_iter().chain(rest).collect();
            let text = [&base[..Position::BeforePath], &target].concat();
            let url = with_target(&base, &target);
            assert_eq!(url, Url::parse(&text).unwrap(), "seed {SEED}: {target}");
            assert_eq!(url.origin(), base.origin(), "seed {SEED}: {target}");
        }
    }
}
