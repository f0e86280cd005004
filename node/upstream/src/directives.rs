//! Interprets an origin's cache directives (RFC 9111 and RFC 5861).

use std::time::Duration;

use holdfast_proto::{
    peer::Directives,
    timeline::{FOREVER, Millis},
};

use super::CacheDirectives;

/// The settings that a policy or `policy_defaults` sets explicitly. An explicit value takes
/// precedence over the upstream in cases where the built-in default does not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExplicitSettings {
    pub stale_while_revalidate: bool,
    pub stale_if_error: bool,
    pub on_not_found: bool,
    pub max_value_bytes: bool,
    pub soft_timeout: bool,
    pub hard_timeout: bool,
    pub retry_cap: bool,
    pub error_ttl: bool,
    pub refresh: bool,
    pub min_refresh_interval: bool,
    /// How long a fetch satisfies `no_cache` and `network_first` reads. Zero unless it is set.
    pub min_recheck_interval: Duration,
    /// `refresh: by_rate`, which narrows `on_access`. It is also set where that is the default.
    pub refreshes_by_rate: bool,
    /// A proxy's `default_ttl` applies, and the policy itself sets no `stale_while_revalidate`. A response
    /// that states no lifetime then has no stale window.
    pub has_strict_ttl: bool,
}

/// Returns the times that the directives dictate. `None` leaves a time to the policy.
pub fn interpret(directives: &Directives, explicit: ExplicitSettings) -> CacheDirectives {
    let control = directives.cache_control.unwrap_or_default();
    // `Expires` counts from `Date`, which entries of earlier releases may lack.
    let expires_in = match (directives.expires_ms, directives.date_ms) {
        (Some(expires), Some(date)) => Some(expires.saturating_sub(date)),
        (expires, _) => expires.filter(|&expires| expires == 0),
    };
    // `s-maxage` implies `proxy-revalidate` (RFC 9111 §5.2.2.10).
    let forbids_stale = control.must_revalidate || control.has_s_maxage;
    let fallback = |is_explicit: bool| (forbids_stale && !is_explicit).then_some(0);
    let (while_revalidate, if_error) = if control.must_revalidate {
        (Some(0), None)
    } else {
        (control.stale_while_revalidate_ms, control.stale_if_error_ms)
    };
    CacheDirectives {
        lifetime: control.max_age_ms.or(expires_in).map(Duration::from_millis),
        stale_while_revalidate: while_revalidate
            .or(fallback(explicit.stale_while_revalidate))
            .map(Duration::from_millis),
        stale_if_error: if_error
            .or(fallback(explicit.stale_if_error))
            .map(Duration::from_millis),
        ends_in: directives.ends_in_ms.map(Duration::from_millis),
        ..CacheDirectives::default()
    }
}

#[inline]
pub fn millis(duration: Duration) -> Millis {
    Millis::try_from(duration.as_millis()).unwrap_or(FOREVER)
}

/// Returns how old a response's `Date` was when it was requested (RFC 9111 §4.2.3).
pub fn apparent_age(received: &Directives, requested_ms: u64) -> Duration {
    // `Date` is rounded down to a second.
    let latest_ms = received
        .date_ms
        .map_or(u64::MAX, |date_ms| date_ms.saturating_add(1_000));
    Duration::from_millis(requested_ms.saturating_sub(latest_ms))
}
