//! Decides when within its lifetime a value is due for a refresh.

use std::time::Duration;

use holdfast_proto::{
    peer::Lifetime,
    timeline::{FOREVER, Millis},
};
use holdfast_upstream::{CacheDirectives, directives::millis};

use crate::{Policy, Refresh, scaled};

/// A shorter lifetime leaves no room for a late refresh, and ends before a read rate can be learnt.
pub const RATED_LIFETIME_MIN: Duration = Duration::from_secs(2);
/// A refresh that only a read can start is due earlier by the lifetime divided by this.
const READ_WAIT_SHARE: Millis = 10;
/// An early refresh starts at least this many average fetch latencies before the value goes stale, to
/// allow for a slow fetch and a retry.
const FETCH_TIMES_AHEAD: u32 = 4;
/// The range of its lifetime in which a value loaded by a miss is first refreshed, so that keys
/// loaded together do not come due together.
const FIRST_REFRESH: std::ops::Range<f64> = 0.3..0.8;
/// A late refresh allows for the fetch and as long again, but at least this long: the scheduler's
/// tick, a commit and its way to the followers.
const LATE_MARGIN_MS: Millis = 150;
/// A late refresh starts at least the lifetime divided by this before the value goes stale.
const LATE_SHARE: Millis = 50;
const BATCH_WINDOW_MAX_MS: Millis = 60_000;
/// `Age` and `Date` count whole seconds, so one expiry can be reported with this difference.
const SAME_EXPIRY_MS: Millis = 2_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefreshPoint {
    /// At `eager_refresh_threshold`. `after_miss` means that nothing was stored before.
    Early { after_miss: bool },
    /// As late as is safe, for `refresh: by_rate`.
    Late { is_batched: bool },
    /// When it goes stale, because the source has no newer value before that. A `max-age` that counts down
    /// is rounded down, so it ends up to a second early.
    AtExpiry { counts_down: bool },
}

/// Returns how long the background refresh of a value may wait for others to share its call.
pub fn batch_window_ms(lifetime_ms: Millis) -> Millis {
    (lifetime_ms / LATE_SHARE).min(BATCH_WINDOW_MAX_MS)
}

/// Returns whether a refresh `elapsed` after the previous fetch has left the expiry where it was.
pub fn is_same_expiry(before: Millis, after: Millis, elapsed: Millis) -> bool {
    before.abs_diff(after) < SAME_EXPIRY_MS.min(elapsed / 2)
}

/// Brings a late refresh forward, so that a read is likely to start it in time. The value arrives with
/// this `age`.
pub fn allow_for_a_read(lifetime: &mut Lifetime, age: Duration) {
    if lifetime.refresh_after_ms < lifetime.fresh_ms {
        let remaining_ms = lifetime.fresh_ms.saturating_sub(millis(age));
        let half_ms = lifetime.fresh_ms - remaining_ms / 2;
        let room_ms = lifetime.refresh_after_ms.saturating_sub(half_ms);
        lifetime.refresh_after_ms -= room_ms.min(remaining_ms / READ_WAIT_SHARE);
    }
}

/// Shortens the least interval between fetches if it would make readers wait for each refresh. Fetches
/// stay half a lifetime apart, so a slower upstream keeps its interval.
pub fn fit_interval(lifetime: &mut Lifetime, age: Duration, took: Duration) {
    let remaining_ms = lifetime.fresh_ms.saturating_sub(millis(age));
    let fetch_ms = millis(took);
    let room_ms = (remaining_ms / 2).saturating_sub(fetch_ms);
    let interval_ms = lifetime.min_refresh_interval_ms;
    if lifetime.refresh_after_ms >= lifetime.fresh_ms || !(1..interval_ms).contains(&room_ms) {
        return;
    }
    let replaced_after_ms = (fetch_ms + interval_ms).saturating_add(late_lead_ms(took));
    if replaced_after_ms > remaining_ms.saturating_add(lifetime.stale_while_revalidate_ms) {
        lifetime.min_refresh_interval_ms = room_ms;
    }
}

fn late_lead_ms(usual_fetch: Duration) -> Millis {
    let fetch_ms = millis(usual_fetch);
    fetch_ms.saturating_add(fetch_ms.max(LATE_MARGIN_MS))
}

impl Policy {
    /// Returns whether `by_rate` acts like `on_access` for a value. `None` stands for a
    /// cached "not found". Jitter and age do not count, so that a key does not alternate between the two.
    pub fn is_short_lived(&self, caching: Option<&CacheDirectives>) -> bool {
        let lifetime = caching.map_or(self.negative_ttl, |caching| {
            let stated = caching.lifetime.unwrap_or(self.ttl);
            let bounded = stated.max(self.min_ttl).min(self.max_ttl);
            bounded.min(caching.ends_in.unwrap_or(Duration::MAX))
        });
        lifetime < RATED_LIFETIME_MIN
    }

    pub(crate) fn is_refreshed_ahead(&self) -> bool {
        self.eager_refresh_threshold != 0.0 && self.refresh != Refresh::Never
    }

    /// Returns the age at which a value goes stale or ends at its source. Returns `None` if `min_ttl` or
    /// `max_ttl` sets another.
    pub fn source_lifetime(&self, caching: &CacheDirectives) -> Option<Millis> {
        let life = caching.lifetime.unwrap_or(self.ttl);
        let remaining = life.saturating_sub(caching.age);
        let bounded = remaining.max(self.min_ttl).min(self.max_ttl);
        match caching.ends_in {
            Some(ends_in) if ends_in <= bounded => Some(millis(ends_in)),
            _ => (bounded == remaining).then(|| millis(life)),
        }
    }

    /// Returns how long after its fetch a value that is fresh for `fresh_ms` is due. The lead is capped
    /// at half the lifetime, or a slower upstream would be called more often.
    pub(crate) fn refresh_after(
        &self,
        point: RefreshPoint,
        fresh_ms: Millis,
        random: f64,
        usual_fetch: Duration,
    ) -> Millis {
        let ahead_by = |lead_ms: Millis| fresh_ms - lead_ms.min(fresh_ms / 2);
        match point {
            _ if !self.is_refreshed_ahead() => FOREVER,
            RefreshPoint::AtExpiry { counts_down: false } => fresh_ms,
            RefreshPoint::AtExpiry { counts_down: true } => fresh_ms.saturating_add(1_000),
            RefreshPoint::Late { is_batched } => {
                let lead_ms = late_lead_ms(usual_fetch);
                let window_ms = if is_batched {
                    batch_window_ms(fresh_ms)
                } else {
                    0
                };
                ahead_by(lead_ms.max(fresh_ms / LATE_SHARE).saturating_add(window_ms))
            }
            RefreshPoint::Early { after_miss } => {
                let share = if after_miss {
                    FIRST_REFRESH.start + (FIRST_REFRESH.end - FIRST_REFRESH.start) * random
                } else {
                    self.eager_refresh_threshold
                };
                let lead_ms = millis(usual_fetch.saturating_mul(FETCH_TIMES_AHEAD));
                scaled(Duration::from_millis(fresh_ms), share).min(ahead_by(lead_ms))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::glob::Glob;

    fn policy() -> Policy {
        Policy::new(Glob::default(), "u")
    }

    #[test]
    fn late_refresh_leaves_time_for_the_fetch_and_the_batch() {
        let due = |fresh_ms, fetch_ms, is_batched| {
            let (point, fetch) = (
                RefreshPoint::Late { is_batched },
                Duration::from_millis(fetch_ms),
            );
            policy().refresh_after(point, fresh_ms, 0.5, fetch)
        };
        assert_eq!(due(5_000, 10, false), 4_840);
        assert_eq!(due(5_000, 200, false), 4_600);
        assert_eq!(due(5_000, 4_000, false), 2_500);
        assert_eq!(due(60_000, 200, false), 58_800);
        assert_eq!(due(60_000, 200, true), 57_600);
    }

    #[test]
    fn interval_shrinks_only_to_spare_readers_a_wait() {
        let interval = |fresh_ms, stale_while_revalidate_ms, fetch_ms| {
            let mut lifetime = Lifetime {
                fresh_ms,
                refresh_after_ms: fresh_ms / 2,
                stale_while_revalidate_ms,
                min_refresh_interval_ms: 1_000,
                ..Lifetime::default()
            };
            fit_interval(
                &mut lifetime,
                Duration::ZERO,
                Duration::from_millis(fetch_ms),
            );
            lifetime.min_refresh_interval_ms
        };
        assert_eq!(interval(1_000, 0, 300), 200);
        assert_eq!(interval(2_000, 0, 600), 400);
        assert_eq!(interval(2_000, 0, 300), 1_000);
        assert_eq!(interval(1_000, FOREVER, 300), 1_000);
        assert_eq!(interval(1_000, 0, 500), 1_000);
        assert_eq!(interval(0, 0, 0), 1_000);
    }

    #[test]
    fn allowance_for_a_read_ends_at_half_the_lifetime() {
        let due = |refresh_after_ms| {
            let mut lifetime = Lifetime {
                fresh_ms: 10_000,
                refresh_after_ms,
                ..Lifetime::default()
            };
            allow_for_a_read(&mut lifetime, Duration::ZERO);
            lifetime.refresh_after_ms
        };
        assert_eq!([9_400, 5_500, FOREVER].map(due), [8_400, 5_000, FOREVER]);
    }

    #[test]
    fn short_lifetimes_are_not_taken_for_a_fixed_expiry() {
        assert!(is_same_expiry(30_000, 30_900, 12_000));
        assert!(!is_same_expiry(1_000, 1_800, 800));
        assert!(!is_same_expiry(60_000, 56_000, 48_000));
    }

    #[test]
    fn bounded_lifetime_is_not_the_sources() {
        let lifetime = |max_ttl, ends_in: Option<u64>| {
            let max_ttl = Duration::from_secs(max_ttl);
            Policy {
                max_ttl,
                ..policy()
            }
            .source_lifetime(&CacheDirectives {
                lifetime: Some(Duration::from_secs(100)),
                ends_in: ends_in.map(Duration::from_secs),
                ..CacheDirectives::default()
            })
        };
        assert_eq!(lifetime(100, None), Some(100_000));
        assert_eq!(lifetime(50, None), None);
        assert_eq!(lifetime(50, Some(20)), Some(20_000));
    }
}
