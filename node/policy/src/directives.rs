//! Combines a source's cache directives with a policy (RFC 9111 and RFC 5861).
//!
//! | the origin sends              | stale-while-revalidate        | stale-if-error                |
//! |-------------------------------|-------------------------------|-------------------------------|
//! | `no-cache`, `must-revalidate` | none                          | explicit policy               |
//! | `s-maxage`                    | origin, then explicit policy  | origin, then explicit policy  |
//! | anything else                 | origin, then policy           | origin, then policy           |

use std::time::Duration;

use holdfast_proto::{
    peer::{CacheControl, Directives, Lifetime},
    timeline::FOREVER,
};
use holdfast_upstream::{
    CacheDirectives,
    directives::{ExplicitSettings, apparent_age, interpret, millis},
};

use crate::{OriginHeaders, Policy};

/// The longest that an old `Date` postpones a refresh.
const DATE_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Converts the times given by a source that does not speak HTTP.
pub fn from_cache_directives(caching: &CacheDirectives) -> Directives {
    let control = CacheControl {
        max_age_ms: caching.lifetime.map(millis),
        stale_while_revalidate_ms: caching.stale_while_revalidate.map(millis),
        stale_if_error_ms: caching.stale_if_error.map(millis),
        ..CacheControl::default()
    };
    Directives {
        cache_control: (control != CacheControl::default()).then_some(control),
        ends_in_ms: caching.ends_in.map(millis),
        ..Directives::default()
    }
}

/// Returns the directives to store. Each received header replaces the stored one as a whole, and
/// the others stay (RFC 9111 §3.2).
pub fn merge(stored: Directives, received: Directives) -> Directives {
    let expires_ms = received.expires_ms.or(stored.expires_ms);
    Directives {
        cache_control: received.cache_control.or(stored.cache_control),
        expires_ms,
        date_ms: expires_ms.and(received.date_ms.or(stored.date_ms)),
        ends_in_ms: received.ends_in_ms,
        redirect_limit: None,
    }
}

/// Interprets the directives, and keeps the policy's default revalidation window from outlasting
/// the origin's `stale-if-error`.
pub fn resolve(
    directives: &Directives,
    policy: &Policy,
    explicit: ExplicitSettings,
) -> CacheDirectives {
    let mut caching = interpret(directives, explicit);
    if caching.stale_while_revalidate.is_none() && !explicit.stale_while_revalidate {
        let default_ms = policy.stale_while_revalidate.as_millis();
        caching.stale_while_revalidate = caching
            .stale_if_error
            .filter(|&limit| millis(limit) < default_ms);
    }
    caching
}

/// Counts an old `Date` as age if the origin set the lifetime, also in an earlier response.
///
/// If that leaves little of the lifetime, returns a pause for [`pace`]: the origin's clock may be
/// behind, and then no refresh yields a fresher value.
pub fn count_date(
    caching: &mut CacheDirectives,
    received: &Directives,
    requested_ms: u64,
) -> Option<Duration> {
    let lifetime = caching.lifetime?;
    let pause = (lifetime.saturating_sub(caching.age) / 2).min(DATE_PAUSE_MAX);
    caching.age = caching.age.max(apparent_age(received, requested_ms));
    (lifetime.saturating_sub(caching.age) < pause).then_some(pause)
}

/// Spaces out the fetches of a value that arrives with this `age`. It is served stale during the
/// `pause`. Where every stale read would fetch, it is fresh for `min_refresh_interval` instead.
pub fn pace(lifetime: &mut Lifetime, age: Duration, pause: Duration, policy: &Policy) {
    if lifetime.refresh_after_ms == FOREVER || lifetime.stale_while_revalidate_ms == 0 {
        lifetime.min_refresh_interval_ms = millis(policy.min_refresh_interval);
    }
    let earliest_ms = millis(age.saturating_add(pause.min(policy.max_ttl)));
    lifetime.refresh_after_ms = lifetime.refresh_after_ms.max(earliest_ms);
}

/// Shortens the lifetime, so that a value is fresh no longer than the redirects that led to it.
pub fn limit_to_redirects(caching: &mut CacheDirectives, received: &Directives, policy: &Policy) {
    let limit = received
        .redirect_limit
        .filter(|_| policy.origin == OriginHeaders::Honour);
    let Some(limit) = limit else { return };
    let stated = limit.fresh_ms.map(Duration::from_millis);
    let assumed = limit.is_limited_by_ttl.then_some(policy.ttl);
    if let Some(remaining) = stated.into_iter().chain(assumed).min() {
        let own = caching.lifetime.unwrap_or(policy.ttl);
        caching.lifetime = Some(own.min(remaining.saturating_add(caching.age)));
    }
}

/// Returns whether a value has no stale window, because a proxy's `default_ttl` applies and the origin
/// states neither a lifetime nor a window.
pub fn has_strict_ttl(
    directives: Option<&Directives>,
    policy: &Policy,
    explicit: ExplicitSettings,
) -> bool {
    let states_times = |directives: &Directives| {
        let stated = policy.heeded(interpret(directives, explicit));
        stated.lifetime.is_some() || stated.stale_while_revalidate > Some(Duration::ZERO)
    };
    explicit.has_strict_ttl && !directives.is_some_and(states_times)
}

/// Returns whether a stale value may be served only after revalidation has failed.
pub(crate) fn must_revalidate(directives: &Directives, policy: &Policy) -> bool {
    policy.origin == OriginHeaders::Honour
        && directives
            .cache_control
            .is_some_and(|control| control.must_revalidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_is_the_larger_of_the_header_and_the_apparent_age() {
        let counted = |lifetime: Option<u64>, age: u64, date_ms: u64| {
            let mut caching = CacheDirectives {
                lifetime: lifetime.map(Duration::from_secs),
                age: Duration::from_secs(age),
                ..CacheDirectives::default()
            };
            let received = Directives {
                date_ms: Some(date_ms),
                ..Directives::default()
            };
            let pause = count_date(&mut caching, &received, 60_000);
            (caching.age.as_secs(), pause.map(|pause| pause.as_secs()))
        };
        assert_eq!(counted(Some(600), 7, 0), (59, None));
        assert_eq!(counted(Some(600), 70, 0), (70, None));
        assert_eq!(counted(Some(600), 0, 119_000), (0, None));
        assert_eq!(counted(None, 0, 0), (0, None));
        assert_eq!(counted(Some(30), 0, 0), (59, Some(15)));
        assert_eq!(counted(Some(30), 40, 0), (59, None));
    }
}
