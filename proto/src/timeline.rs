//! Computes an entry's freshness and expiry, identically on every node.
//!
//! ```text
//! fetched_at       refresh_at         fresh_until       stale_until          expires_at
//!     |---- FRESH ----|---- FRESH, due ----|------ STALE ------|-- STALE_ON_ERROR --|-- kept, not served --|
//! ```
//!
//! Instants are milliseconds since the Unix epoch, derived from the leader's stamp. An instant `t`
//! has passed when `now >= t`. Both stale windows start at `fresh_until` (RFC 5861), and the entry
//! expires at the end of the longer one.

use prost_types::Timestamp;

use crate::peer::{EntryRecord, Lifetime};

/// Milliseconds since the Unix epoch, or a duration in milliseconds.
pub type Millis = u64;

/// An instant that is never reached, or an infinite duration.
pub const FOREVER: Millis = Millis::MAX;

/// Returns `instant + duration`, saturating at [`FOREVER`].
pub fn after(instant: Millis, duration: Millis) -> Millis {
    instant.saturating_add(duration)
}

/// Converts an instant to a Protobuf timestamp. Returns `None` for [`FOREVER`].
pub fn timestamp(instant: Millis) -> Option<Timestamp> {
    let seconds = i64::try_from(instant / 1000).ok()?;
    let nanos = i32::try_from(instant % 1000).ok()? * 1_000_000;
    (instant != FOREVER).then_some(Timestamp { seconds, nanos })
}

/// A phase of an entry's lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    Fresh,
    Stale,
    /// The value is served only if no fresher one can be fetched.
    StaleOnError,
    Expired,
}

/// The instants and durations that define an entry's lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeline {
    pub fetched_at: Millis,
    /// `FOREVER` if the entry is never refreshed.
    pub refresh_at: Millis,
    pub fresh_until: Millis,
    pub stale_while_revalidate: Millis,
    pub stale_if_error: Millis,
    pub keep: Millis,
}

impl Timeline {
    /// Builds the timeline of a value stored at `stamp`, after a fetch that lasted `took`. The
    /// value ages from the start of the fetch, at which point it was already `age` old.
    ///
    /// To avoid calling a slow upstream back to back, no refresh is due within the policy's
    /// `min_refresh_interval` of `stamp`. The value also stays fresh for that interval, or for its
    /// TTL if that is shorter and the fetch did not outlast it. A value with a TTL of 0 is never
    /// fresh.
    pub fn from_lifetime(stamp: Millis, took: Millis, age: Millis, lifetime: &Lifetime) -> Self {
        let started_at = stamp.saturating_sub(took);
        let fetched_at = started_at.saturating_sub(age);
        let min_interval_ms = lifetime.min_refresh_interval_ms;
        let min_fresh_ms = match lifetime.fresh_ms {
            0 => 0,
            fresh_ms if took >= fresh_ms => min_interval_ms,
            fresh_ms => min_interval_ms.min(fresh_ms),
        };
        Self {
            fetched_at,
            refresh_at: after(fetched_at, lifetime.refresh_after_ms)
                .max(after(stamp, min_interval_ms)),
            fresh_until: after(fetched_at, lifetime.fresh_ms).max(after(stamp, min_fresh_ms)),
            stale_while_revalidate: lifetime.stale_while_revalidate_ms,
            stale_if_error: lifetime.stale_if_error_ms,
            keep: lifetime.keep_ms,
        }
    }

    pub fn stale_until(&self) -> Millis {
        after(self.fresh_until, self.stale_while_revalidate)
    }

    pub fn expires_at(&self) -> Millis {
        after(
            self.fresh_until,
            self.stale_while_revalidate.max(self.stale_if_error),
        )
    }

    /// Returns when the entry can be removed. Until then, an expired value can be revalidated.
    pub fn kept_until(&self) -> Millis {
        after(self.expires_at(), self.keep)
    }

    pub fn phase(&self, now: Millis) -> Phase {
        match now {
            _ if now < self.fresh_until => Phase::Fresh,
            _ if now < self.stale_until() => Phase::Stale,
            _ if now < self.expires_at() => Phase::StaleOnError,
            _ => Phase::Expired,
        }
    }

    /// Returns when a refresh is due: at the refresh point, or at the end of the TTL if the value
    /// is not refreshed ahead.
    pub fn due_at(&self) -> Millis {
        match self.refresh_at {
            FOREVER => self.fresh_until,
            refresh_at => refresh_at,
        }
    }

    /// Applies an invalidation: the value is stale and due from `now` on, unless it already was.
    pub fn invalidated(mut self, now: Millis) -> Self {
        self.fresh_until = self.fresh_until.min(now);
        self.refresh_at = self.refresh_at.min(now);
        self
    }

    /// Returns the value's age. A value that was stored already stale, as by an import, is at least
    /// as old as the end of its freshness.
    pub fn age(&self, now: Millis) -> Millis {
        now.saturating_sub(self.fetched_at.min(self.fresh_until))
    }

    /// Returns the remaining TTL, which is negative once the value is stale. Returns `None` if it
    /// is always fresh.
    pub fn ttl(&self, now: Millis) -> Option<i64> {
        (self.fresh_until != FOREVER).then(|| {
            let magnitude = |ms: Millis| i64::try_from(ms).unwrap_or(i64::MAX);
            if now <= self.fresh_until {
                magnitude(self.fresh_until - now)
            } else {
                -magnitude(now - self.fresh_until)
            }
        })
    }

    /// Returns the time until the value stops being served, or `None` if it never expires.
    pub fn expires_in(&self, now: Millis) -> Option<Millis> {
        let expires_at = self.expires_at();
        (expires_at != FOREVER).then(|| expires_at.saturating_sub(now))
    }
}

impl From<&EntryRecord> for Timeline {
    fn from(record: &EntryRecord) -> Self {
        Self {
            fetched_at: record.fetched_at_ms,
            refresh_at: record.refresh_at_ms,
            fresh_until: record.fresh_until_ms,
            stale_while_revalidate: record.stale_while_revalidate_ms,
            stale_if_error: record.stale_if_error_ms,
            keep: record.keep_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn millis() -> impl Strategy<Value = Millis> {
        prop_oneof![0..10_000u64, any::<u64>(), Just(FOREVER)]
    }

    prop_compose! {
        fn timeline()(stamp in 0..10_000u64, took in 0..20_000u64, age in 0..20_000u64, fresh_ms in millis(), refresh_after_ms in millis(),
                      stale_while_revalidate_ms in millis(), stale_if_error_ms in millis(), min_refresh_interval_ms in millis(), keep_ms in millis()) -> Timeline {
            Timeline::from_lifetime(stamp, took, age, &Lifetime { fresh_ms, refresh_after_ms, stale_while_revalidate_ms, stale_if_error_ms, min_refresh_interval_ms, keep_ms })
        }
    }

    #[test]
    fn forever_has_no_timestamp() {
        assert_eq!(timestamp(FOREVER), None);
        let nanos = 500_000_000;
        assert_eq!(timestamp(1_500), Some(Timestamp { seconds: 1, nanos }));
    }

    proptest! {
        #[test]
        fn instants_are_ordered(t in timeline()) {
            prop_assert!(t.fetched_at <= t.fresh_until);
            prop_assert!(t.fresh_until <= t.stale_until());
            prop_assert!(t.stale_until() <= t.expires_at());
            prop_assert!(t.expires_at() <= t.kept_until());
        }

        #[test]
        fn slow_fetch_is_extended_only_by_min_interval(stamp in 1_000_000..2_000_000u64, took in 0..1_000_000u64, fresh_ms in 0..1_000_000u64,
                                                       refresh_after_ms in 0..1_000_000u64, min_refresh_interval_ms in 0..10_000u64) {
            let lifetime = Lifetime { fresh_ms, refresh_after_ms, min_refresh_interval_ms, ..Lifetime::default() };
            let t = Timeline::from_lifetime(stamp, took, 0, &lifetime);
            let interval_end = stamp + min_refresh_interval_ms;
            prop_assert_eq!(t.refresh_at, (stamp - took + refresh_after_ms).max(interval_end));
            prop_assert!(t.fresh_until == stamp - took + fresh_ms || t.fresh_until <= interval_end);
            prop_assert!(t.fresh_until >= interval_end.min(stamp + fresh_ms));
            if fresh_ms > 0 && took >= fresh_ms {
                prop_assert!(t.fresh_until >= interval_end);
            }
        }

        #[test]
        fn upstream_age_shortens_the_lifetime(stamp in 1_000_000..2_000_000u64, took in 0..1_000u64, age in 0..500_000u64) {
            let lifetime = Lifetime { fresh_ms: 600_000, refresh_after_ms: 550_000, ..Lifetime::default() };
            let (new, old) = (Timeline::from_lifetime(stamp, took, 0, &lifetime), Timeline::from_lifetime(stamp, took, age, &lifetime));
            prop_assert_eq!((old.fetched_at, old.fresh_until, old.refresh_at), (new.fetched_at - age, new.fresh_until - age, (new.refresh_at - age).max(stamp)));
        }

        #[test]
        fn phase_and_age_are_monotonic(t in timeline(), a in millis(), b in millis()) {
            let (early, late) = (a.min(b), a.max(b));
            prop_assert!(t.phase(early) <= t.phase(late));
            prop_assert!(t.age(early) <= t.age(late));
        }

        #[test]
        fn phase_changes_at_the_exact_instant(t in timeline()) {
            prop_assert_ne!(t.phase(t.fresh_until), Phase::Fresh);
            prop_assert_eq!(t.phase(t.expires_at()), Phase::Expired);
        }

        #[test]
        fn infinite_lifetime_never_expires(t in timeline(), now in 0..u64::MAX) {
            if t.fresh_until == FOREVER { prop_assert_eq!(t.phase(now), Phase::Fresh); prop_assert_eq!(t.ttl(now), None); }
            if t.expires_at() == FOREVER { prop_assert_ne!(t.phase(now), Phase::Expired); prop_assert_eq!(t.expires_in(now), None); }
        }

        #[test]
        fn ttl_and_phase_agree(t in timeline(), now in millis()) {
            if let Some(ttl) = t.ttl(now) { prop_assert_eq!(ttl > 0, t.phase(now) == Phase::Fresh); }
        }

        #[test]
        fn invalidation_ends_freshness_and_extends_nothing(t in timeline(), now in millis(), later in millis()) {
            let invalidated = t.invalidated(now);
            prop_assert_ne!(invalidated.phase(now), Phase::Fresh);
            prop_assert!(invalidated.due_at() <= now);
            prop_assert!(invalidated.phase(later) >= t.phase(later));
            prop_assert_eq!(invalidated.invalidated(now), invalidated);
        }
    }
}
