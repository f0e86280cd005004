//! Turns the reads of a key into decisions: whether it is refreshed unasked, and how soon.

use holdfast_proto::{Key, timeline::Millis};
use holdfast_raft::View;

use super::AccessTimes;
use crate::{
    access_times::{KeyHash, ReadScale},
    policy::{ConfigVersion, Policies},
    upstream::directives::interpret,
};

/// A value's age counts up to this many lifetimes, so that very old values do not displace the most read.
const AGE_MAX: f32 = 4.0;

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
pub(crate) fn is_wanted(
    times: &AccessTimes,
    key: &Key,
    view: &View,
    policies: &Policies,
    now: Millis,
) -> bool {
    if goes_by_rate(key, view, policies) {
        times.rate(key, view, now).expects_read()
    } else {
        times.was_read_since(key, view)
    }
}

/// Returns whether the key's read rate decides on the refresh of this value.
pub(crate) fn goes_by_rate(key: &Key, view: &View, policies: &Policies) -> bool {
    let explicit = policies.explicit(key);
    if !explicit.refreshes_by_rate || policies.node.version < ConfigVersion::V2 {
        return explicit.refreshes_by_rate;
    }
    policies.of(key).is_some_and(|policy| {
        let stored = view.directives().unwrap_or_default();
        let caching = policy.heeded(interpret(&stored, explicit));
        !policy.is_short_lived((!view.is_negative()).then_some(&caching))
    })
}
