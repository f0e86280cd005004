//! The caching policies that the workload exercises.

use std::time::Duration;

const TTL: Duration = Duration::from_secs(1);
pub(super) const TTL_JITTER: f64 = 0.1;
pub(super) const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(200);
pub(super) const SOFT_TIMEOUT: Duration = Duration::from_millis(100);
const FOREVER: Duration = Duration::MAX;

/// A policy, and how clients and the upstream treat its keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct Profile {
    pub(super) name: &'static str,
    pub(super) ttl: Duration,
    pub(super) stale_while_revalidate: Duration,
    pub(super) stale_if_error: Duration,
    pub(super) refresh: Refresh,
    /// The `max_bytes` of the policy, which holds about half of its keys.
    pub(super) quota: Option<&'static str>,
    /// Further settings of the policy.
    settings: &'static str,
    /// The probability that the upstream has a new value at a call.
    pub(super) changes: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refresh {
    Always,
    OnAccess,
    ByRate,
}

pub(super) const PROFILES: [Profile; 5] = [
    Profile {
        name: "revalidated",
        ttl: TTL,
        stale_while_revalidate: FOREVER,
        stale_if_error: FOREVER,
        refresh: Refresh::Always,
        quota: None,
        settings: "eviction: never, on_not_found: keep_old",
        changes: 0.3,
    },
    Profile {
        name: "fallback",
        ttl: TTL,
        stale_while_revalidate: Duration::ZERO,
        stale_if_error: FOREVER,
        refresh: Refresh::OnAccess,
        quota: None,
        settings: "eviction: never, on_not_found: keep_old, eager_refresh_threshold: 0",
        changes: 1.0,
    },
    Profile {
        name: "expiring",
        ttl: TTL,
        stale_while_revalidate: Duration::from_millis(500),
        stale_if_error: Duration::from_secs(1),
        refresh: Refresh::OnAccess,
        quota: None,
        settings: "on_not_found: negative, keep: 1s",
        changes: 0.6,
    },
    Profile {
        name: "evicted",
        ttl: TTL,
        stale_while_revalidate: Duration::from_secs(1),
        stale_if_error: Duration::from_secs(3),
        refresh: Refresh::OnAccess,
        quota: Some("1KiB"),
        settings: "eviction: all",
        changes: 1.0,
    },
    Profile {
        name: "network-first",
        ttl: TTL,
        stale_while_revalidate: Duration::from_secs(1),
        stale_if_error: Duration::from_secs(5),
        refresh: Refresh::OnAccess,
        quota: None,
        settings: "read: network_first",
        changes: 0.8,
    },
];

/// The policy of `rates`. Its TTL is longer, because followers report reads only once a second.
pub(super) const RATED: Profile = Profile {
    name: "rated",
    ttl: Duration::from_secs(4),
    refresh: Refresh::ByRate,
    changes: 1.0,
    ..PROFILES[0]
};

impl Profile {
    /// Replaces `on_access` with `by_rate`, unless the policy turns refresh-ahead off.
    pub(super) fn by_rate(mut self) -> Self {
        if self.refresh == Refresh::OnAccess && !self.settings.contains("eager_refresh_threshold") {
            self.refresh = Refresh::ByRate;
        }
        self
    }

    /// Returns the prefix of the keys, which is also their tag.
    pub(super) fn prefix(&self) -> String {
        format!("upstream/{}/", self.name)
    }

    /// Returns whether a key keeps a value once it has one. Clients do not delete such keys.
    pub(super) fn retains_values(&self) -> bool {
        self.stale_if_error == FOREVER
    }

    /// Returns whether a "not found" first leaves the value as a fallback for outages, as it does by default.
    pub(super) fn demotes_denied_values(&self) -> bool {
        !self.settings.contains("on_not_found")
    }

    pub(super) fn policy(&self) -> String {
        let (prefix, name, settings) = (self.prefix(), self.name, self.settings);
        let [ttl, interval, soft_timeout, while_revalidate, if_error] = [
            self.ttl,
            MIN_REFRESH_INTERVAL,
            SOFT_TIMEOUT,
            self.stale_while_revalidate,
            self.stale_if_error,
        ]
        .map(yaml_duration);
        let refresh = match self.refresh {
            Refresh::Always => "always",
            Refresh::OnAccess => "on_access",
            Refresh::ByRate => "by_rate",
        };
        let quota = self.quota.map(|quota| format!(", max_bytes: {quota}"));
        format!(
            "{{match: '{prefix}*', upstream: {name}, tags: ['{prefix}'], refresh: {refresh}, \
             ttl: {ttl}, negative_ttl: {ttl}, ttl_jitter: {TTL_JITTER}, \
             min_refresh_interval: {interval}, stale_while_revalidate: {while_revalidate}, \
             stale_if_error: {if_error}, soft_timeout: {soft_timeout}, hard_timeout: 1s, \
             error_ttl: 200ms, retry_base: 100ms, retry_cap: 1s, {settings}{}}}",
            quota.unwrap_or_default()
        )
    }
}

fn yaml_duration(duration: Duration) -> String {
    if duration == FOREVER {
        "forever".to_owned()
    } else {
        format!("{}ms", duration.as_millis())
    }
}
