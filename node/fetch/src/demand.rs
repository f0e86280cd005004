//! Turns the reads of a key into decisions: whether it is refreshed unasked, and how soon.

use holdfast_eviction::access_times::{AccessTimes, KeyHash, ReadScale};
use holdfast_policy::Policies;
use holdfast_proto::{
    Key,
    timeline::{Millis, after},
};
use holdfast_raft::View;
use holdfast_upstream::directives::interpret;

/// A value's age counts up to this many lifetimes, so that very old values do not displace the most read.
const AGE_MAX: f32 = 4.0;
/// A read within the lifetime divided by this, from the commit, counts as one that waited for the fetch.
const ARRIVAL_SHARE: Millis = 4;

/// How much the readers of a key gain from its refresh.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Demand {
    /// The reads per lifetime, times the value's age in lifetimes. Never negative.
    pub(crate) weight: f32,
    /// The refresh serves at least one read, as a miss does.
    pub(crate) is_popular: bool,
}

/// The times of a stored value that the demand for its refresh depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ValueAge {
    fetched_at: Millis,
    scale: ReadScale,
}

impl Demand {
    /// The demand of a caller that waits for a response from the upstream.
    pub(crate) const AWAITED: Self = Self {
        weight: f32::INFINITY,
        is_popular: true,
    };

    /// Raises the demand above that of every key that is not popular.
    pub(crate) fn at_least_popular(self) -> Self {
        Self {
            weight: self.weight.max(AGE_MAX),
            is_popular: true,
        }
    }
}

impl ValueAge {
    pub(crate) const UNKNOWN: Self = Self {
        fetched_at: 0,
        scale: ReadScale::UNKNOWN,
    };

    pub(crate) fn of(view: &View) -> Self {
        Self {
            fetched_at: view.timeline().fetched_at,
            scale: ReadScale::of(view),
        }
    }

    pub(crate) fn demand(self, key: &Key, times: &AccessTimes, now: Millis) -> Demand {
        let Some(access) = times.access(KeyHash::of(key)) else {
            return Demand::default();
        };
        let rate = access.rate(self.scale, now);
        let age = match self.scale {
            ReadScale::Lifetime(_) => {
                now.saturating_sub(self.fetched_at) as f32 / rate.lifetime as f32
            }
            // The value was invalidated, or is not in memory.
            ReadScale::Assumed(_) | ReadScale::Unscored => 1.0,
        };
        Demand {
            weight: rate.per_lifetime * age.min(AGE_MAX),
            is_popular: rate.per_lifetime >= 1.0,
        }
    }
}

/// Returns whether a due key has had enough reads to be refreshed without a new one.
pub fn is_wanted(
    times: &AccessTimes,
    key: &Key,
    view: &View,
    policies: &Policies,
    now: Millis,
) -> bool {
    if goes_by_rate(key, view, policies) {
        return times.rate(key, view, now).expects_read();
    }
    // A `by_rate` key gets here only with a short lifetime.
    let is_short_lived = policies.explicit(key).refreshes_by_rate;
    times.was_read_since(key, view) && !(is_short_lived && is_futile(times, key, view, now))
}

/// Returns whether the key's read rate decides on the refresh of this value.
pub fn goes_by_rate(key: &Key, view: &View, policies: &Policies) -> bool {
    let explicit = policies.explicit(key);
    if !explicit.refreshes_by_rate {
        return false;
    }
    policies.of(key).is_some_and(|policy| {
        let stored = view.directives().unwrap_or_default();
        let caching = policy.heeded(interpret(&stored, explicit));
        !policy.is_short_lived((!view.is_negative()).then_some(&caching))
    })
}

/// Returns whether a value was read only as it arrived, and its successor would go stale before the next
/// read. Without a stale window, that read would wait all the same, and each read would cost two calls.
fn is_futile(times: &AccessTimes, key: &Key, view: &View, now: Millis) -> bool {
    let Some(access) = times.access(KeyHash::of(key)) else {
        return true;
    };
    let timeline = view.timeline();
    let rate = access.rate(ReadScale::of(view), now);
    let due_after_ms = timeline.refresh_at.saturating_sub(timeline.fetched_at);
    let covered_ms = due_after_ms.saturating_add(rate.lifetime);
    // The interval is known from the second read on. After a long pause, the rate recovers sooner.
    let expects_read = access.interval.is_some_and(|ms| ms < covered_ms)
        || rate.expected * covered_ms as f32 >= rate.lifetime as f32;
    timeline.stale_while_revalidate == 0
        && access.at <= after(view.changed_at(), rate.lifetime / ARRIVAL_SHARE)
        && !expects_read
}

#[cfg(test)]
mod tests {
    use holdfast_config::{Config, Overrides};
    use holdfast_proto::{peer::EntryRecord, v1::Origin};

    use super::*;

    const FETCHED_AT: Millis = 1_800_000_000_000;
    /// When the read that waited for the fetch gets its value.
    const WAITER: i64 = 10;

    /// Returns whether a value that lives for a second is refreshed after reads at these times from its fetch.
    fn is_refreshed(settings: &str, window_ms: Millis, reads: &[i64]) -> bool {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("holdfastd.yaml");
        let upstreams = "upstreams: {u: {http: {url: 'http://h/{key}'}}}";
        let policy = format!("{{match: k, upstream: u, ttl: 1s, {settings}}}");
        let yaml = format!("{upstreams}\npolicies: [{policy}]");
        std::fs::write(&file, yaml).unwrap();
        let config = Config::load(Some(&file), [], &Overrides::default()).unwrap();
        let view = View::from(EntryRecord {
            fetched_at_ms: FETCHED_AT,
            changed_at_ms: FETCHED_AT,
            refresh_at_ms: FETCHED_AT + 800,
            fresh_until_ms: FETCHED_AT + 1_000,
            stale_while_revalidate_ms: window_ms,
            origin: Origin::Fetched.into(),
            ..Default::default()
        });
        let times = AccessTimes::new(1 << 20);
        let key = Key::new("k").unwrap();
        for &offset in reads {
            let at = FETCHED_AT.saturating_add_signed(offset);
            times.record(KeyHash::of(&key), at, ReadScale::of(&view));
        }
        is_wanted(&times, &key, &view, &config.policies, FETCHED_AT + 800)
    }

    fn every(gap_ms: i64) -> Vec<i64> {
        (0..20).rev().map(|ago| WAITER - ago * gap_ms).collect()
    }

    #[test]
    fn short_lifetime_is_not_refreshed_for_a_reader_that_would_miss_it() {
        assert!(!is_refreshed("", 0, &[WAITER]));
        assert!(!is_refreshed("", 0, &[-9_000, WAITER, WAITER + 100]));
        assert!(!is_refreshed("", 0, &every(2_000)));
    }

    #[test]
    fn short_lifetime_is_refreshed_if_that_can_spare_a_wait() {
        assert!(is_refreshed("", 0, &[WAITER, 500]));
        assert!(is_refreshed("", 0, &[-1_200, WAITER]));
        let after_a_pause = [-3_600_000, -4_800, -3_600, -2_400, -1_200, WAITER];
        assert!(is_refreshed("", 0, &after_a_pause));
        assert!(is_refreshed("", 600_000, &[WAITER]));
        assert!(is_refreshed("refresh: on_access", 0, &[WAITER]));
    }
}
