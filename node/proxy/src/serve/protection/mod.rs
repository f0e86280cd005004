//! Tells whether a response would survive an outage of its origin, and why not.

mod links;
mod misses;
mod posts;

use holdfast_policy::{OriginHeaders, proxy::Disposition};
use holdfast_proto::{Key, limits::TAGS_MAX, peer::ProxyExample, timeline::Millis, v1};
use holdfast_telemetry::metrics::proxy::Unprotected;
use holdfast_upstream::http::{
    freshness::forbids_stale,
    reverse::{CallerCredentials, Fallback, Restriction, StoredResponse, fields, is_challenge},
};
use http::header::COOKIE;

use self::misses::MissedRead;
pub(super) use self::{
    links::LinkSampler,
    misses::MissHistory,
    posts::{BodyHash, PostHistory},
};
use super::{ProxiedRequest, Proxy};

/// A response that is served stale for less than this counts as unprotected.
const WINDOW_MIN_MS: Millis = 600_000;

impl Proxy {
    /// Records whether a read is protected from an outage.
    pub(super) fn count_protection(&self, request: &ProxiedRequest, cause: Option<Unprotected>) {
        self.counters
            .count_protection(cause, || request.example(Vec::new()));
    }

    /// Records a read that found nothing stored.
    pub(super) fn count_miss(&self, request: &ProxiedRequest, response: &StoredResponse) {
        let (cause, names) = self.misses.diagnose(&MissedRead {
            target: request.plain_target(),
            body: &request.body,
            response: Some(response),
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
    pub(super) fn count_refused(&self, key: &Key) {
        self.counters
            .count_protection(Some(Unprotected::Refused), || ProxyExample {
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
        let tags_max = TAGS_MAX.saturating_sub(policy.tags.len());
        Some(match restriction {
            _ if disposition == Disposition::TooLarge => Unprotected::TooLarge,
            _ if disposition == Disposition::Streamed => Unprotected::Streamed,
            None if self.settings().fallback == Fallback::None
                && !fields::tags_fit(&response.headers, tags_max) =>
            {
                Unprotected::Tags
            }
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

    /// Returns whether a response is a challenge that only `fallback` would keep.
    pub(super) fn loses_challenge(&self, response: &StoredResponse) -> bool {
        is_challenge(response.status, &response.headers)
            && self.settings().fallback == Fallback::None
            && self.http().is_anonymous(self.caller.as_ref())
    }

    /// Returns why a request that is no GET, HEAD or listed POST is unprotected, if its method makes it a read.
    pub(super) fn exposure_of_method(&self) -> Option<Unprotected> {
        let is_bypassed = self.settings().bypass.matches_path(&self.target);
        (!self.changes_origin() && !is_bypassed).then_some(Unprotected::Method)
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
