//! Tells whether a response would survive an outage of its origin, and why not.

mod links;
mod misses;

use holdfast_proto::{Key, peer::ProxyExample, timeline::Millis, v1};
use http::{Method, header::COOKIE};

use self::misses::MissedRead;
pub(super) use self::{links::LinkSampler, misses::MissHistory};
use super::{ProxiedRequest, Proxy};
use crate::{
    policy::{OriginHeaders, proxy::ProxySettings},
    refresh::Disposition,
    telemetry::metrics::proxy::Unprotected,
    upstream::http::{
        freshness::forbids_stale,
        reverse::{CallerCredentials, Fallback, Restriction, StoredResponse},
    },
};

/// A response that is served stale for less than this counts as unprotected.
const WINDOW_MIN_MS: Millis = 600_000;
/// The last words of paths at which a POST is usually a read.
const READ_ENDPOINTS: [&str; 14] = [
    "_count",
    "_mget",
    "_msearch",
    "_search",
    "batchGet",
    "embeddings",
    "facet-search",
    "fetch",
    "git-upload-pack",
    "multi-search",
    "query",
    "query_range",
    "runQuery",
    "search",
];

impl Proxy {
    /// Records whether a read is protected from an outage.
    pub(super) fn count_protection(&self, request: &ProxiedRequest, cause: Option<Unprotected>) {
        self.counters
            .count_protection(cause, || request.example(Vec::new()));
    }

    /// Records a read that found nothing stored.
    pub(super) fn count_miss(&self, request: &ProxiedRequest) {
        let (cause, names) = self.misses.diagnose(&MissedRead {
            target: request.plain_target(),
            body: &request.body,
            account: request.account(),
            varies_by_all: request.settings().varies_by_all,
            fingerprints: request.caller.as_ref().map(CallerCredentials::fingerprints),
            has_cookie: (request.caller.as_ref())
                .is_some_and(|caller| caller.headers().contains_key(COOKIE)),
        });
        self.counters
            .count_protection(Some(cause), || request.example(names));
    }

    /// Records a POST that was refused at a path which the proxy does not list.
    pub(super) fn count_refused(&self, settings: &ProxySettings, target: &str, key: &Key) {
        let cause = unlisted_read(settings, target).unwrap_or(Unprotected::Refused);
        self.counters
            .count_protection(Some(cause), || ProxyExample {
                key: key.as_bytes().clone(),
                ..Default::default()
            });
    }
}

impl ProxiedRequest {
    /// Returns why a response from an entry is unprotected.
    pub(super) fn exposure_of_stored(
        &self,
        answer: &v1::Answer,
        response: &StoredResponse,
    ) -> Option<Unprotected> {
        let window_ms = answer.expires_in_ms?.saturating_add_signed(-answer.ttl_ms?);
        if window_ms >= WINDOW_MIN_MS {
            return None;
        }
        Some(match response.status.as_u16() {
            _ if self.has_short_window() => Unprotected::Policy,
            // An earlier response is stored, and too recent to rewrite.
            _ if !answer.stored && self.settings().fallback != Fallback::None => return None,
            404 | 410 => Unprotected::Status,
            // Its commit has outlasted the read's wait.
            _ if !answer.stored && !forbids_stale(&response.headers) => return None,
            _ => Unprotected::Revalidate,
        })
    }

    /// Returns why a response that goes to one caller is unprotected.
    pub(super) fn exposure_of_unshared(
        &self,
        disposition: Disposition,
        response: &StoredResponse,
    ) -> Option<Unprotected> {
        let policy = self.rules.policy_set().of(&self.access.key)?;
        let honours_origin = policy.origin == OriginHeaders::Honour;
        let restriction = Restriction::of(&response.headers, honours_origin, self.is_private());
        Some(match restriction {
            _ if disposition == Disposition::TooLarge => Unprotected::TooLarge,
            _ if disposition == Disposition::Streamed => Unprotected::Streamed,
            None if response.status.is_success() && disposition != Disposition::Copied => {
                Unprotected::Other
            }
            _ if self.settings().fallback.keeps(restriction) => {
                return self.has_short_window().then_some(Unprotected::Policy);
            }
            None => Unprotected::Status,
            Some(Restriction::NoStore) => Unprotected::NoStore,
            Some(Restriction::Private) => Unprotected::Private,
            Some(Restriction::Cookie) => Unprotected::Cookie,
        })
    }

    /// Returns why a write is unprotected, if it looks like a read.
    pub(super) fn exposure_of_write(&self) -> Option<Unprotected> {
        unlisted_read(self.settings(), &self.target).filter(|_| self.head.method == Method::POST)
    }

    fn example(&self, names: Vec<String>) -> ProxyExample {
        ProxyExample {
            key: self.access.key.as_bytes().clone(),
            names,
            has_credential: self.is_private(),
            ..Default::default()
        }
    }

    fn has_short_window(&self) -> bool {
        let policy = self.rules.policy(&self.access.key);
        policy.is_some_and(|policy| policy.stale_if_error.as_millis() < WINDOW_MIN_MS)
    }
}

/// Returns the cause for a POST whose path suggests a read, unless a setting lists that path.
fn unlisted_read(settings: &ProxySettings, target: &str) -> Option<Unprotected> {
    let path = target.split('?').next()?.trim_end_matches('/');
    match path.rsplit(['/', ':']).next()? {
        _ if settings.may_read_by_post(target) || settings.bypass.matches_path(target) => None,
        "graphql" | "graphql.json" => Some(Unprotected::Post),
        word => READ_ENDPOINTS
            .contains(&word)
            .then_some(Unprotected::PostRead),
    }
}
