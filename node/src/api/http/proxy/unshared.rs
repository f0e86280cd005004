//! Remembers the keys whose responses go to one caller only, so that their reads skip the leader and its fetch.
//!
//! A key is known after two such responses, and until any other response or the end of its period. The next
//! fetch then renews what only a fetch records, such as the warning about `no-store`. A reload forgets all keys.

use std::time::Duration;

use holdfast_proto::Key;
use http::{
    Method,
    header::{IF_MODIFIED_SINCE, IF_NONE_MATCH, RANGE},
};
use xxhash_rust::xxh3::xxh3_64;

use super::{ProxiedRequest, direct};
use crate::{
    policy::{ConfigVersion, accept::AcceptRules},
    telemetry::metrics::proxy::Unprotected,
};

const PERIOD_SECONDS: u64 = 60;

/// The record of one key in the current period.
pub(super) struct UnsharedRecord<'a> {
    request: &'a ProxiedRequest,
    key: &'a Key,
    period: u64,
}

#[derive(Hash)]
enum Sighting {
    First,
    Second,
}

impl<'a> UnsharedRecord<'a> {
    /// `now` is monotonic.
    pub(super) fn of(request: &'a ProxiedRequest, key: &'a Key, now: Duration) -> Self {
        // The periods of different keys end at different times.
        let period = (now.as_secs() + xxh3_64(key) % PERIOD_SECONDS) / PERIOD_SECONDS;
        Self {
            request,
            key,
            period,
        }
    }

    /// Returns whether the read should pass through.
    pub(super) fn is_known(&self) -> bool {
        let settings = self.request.settings();
        let head = &self.request.head;
        // The proxy answers these from a whole response, even if the origin does not support them.
        let selects = || {
            let mut names = [RANGE, IF_NONE_MATCH, IF_MODIFIED_SINCE].into_iter();
            head.method == Method::HEAD || names.any(|name| head.headers.contains_key(name))
        };
        settings.unshared.contains(self.member(Sighting::Second))
            && !selects()
            // A read that waits too long for a fetch's slot goes on without one, whereas this one would fail.
            && (settings.version >= ConfigVersion::V2 || self.request.http().has_direct_slot())
    }

    /// Records why the key's latest response is unprotected. `None` also stands for a failure.
    pub(super) fn note(&self, cause: Option<Unprotected>) {
        let known = &self.request.settings().unshared;
        if !is_restriction(cause) {
            known.remove(self.member(Sighting::First));
            known.remove(self.member(Sighting::Second));
        } else if self.can_skip_fetch() && !known.insert(self.member(Sighting::First)) {
            known.insert(self.member(Sighting::Second));
        }
    }

    /// Only a fetch applies `accept` and `on_empty`, keeps a limit across the cluster, tries the next URL after an
    /// error, or outlasts a direct call.
    fn can_skip_fetch(&self) -> bool {
        let request = self.request;
        let policy = request.rules.policy(self.key);
        policy.is_some_and(|policy| policy.wanted == AcceptRules::default())
            && !request.settings().limits.restrict_calls()
            && !request.http().has_alternative_urls()
            && request.explicit_timeout() <= Some(direct::TIMEOUT)
    }

    fn member(&self, sighting: Sighting) -> (&[u8], u64, Sighting) {
        (self.key, self.period, sighting)
    }
}

/// Returns whether a header has reserved the response for its caller, and no copy of it is kept.
pub(super) fn is_restriction(cause: Option<Unprotected>) -> bool {
    use Unprotected::{Cookie, NoStore, Private};
    matches!(cause, Some(NoStore | Private | Cookie))
}
