//! Decides when a computed value is served although it is stale, and how long its readers wait instead.
//!
//! The default stale window hides a slow refresh, but ends at an invalidation. An explicit one does not.
//! An entry records only the window's length, so the default length is reserved for the default window.

use std::time::Duration;

use holdfast_proto::{peer::FailureRecord, timeline::Millis, v1::Origin};
use holdfast_raft::View;

const DEFAULT_WINDOW: Millis = 10_000;
/// A Set has no default window. A library that stores a computed value with one sends this length instead.
const DEFAULT_WINDOW_OF_SET: Millis = 9_999;

/// Where the `stale_while_revalidate` of a computed value comes from.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WindowSource {
    /// The request or the policy sets it.
    Explicit,
    Default,
    /// Nothing sets it, and the value has a lifetime of its own.
    OwnLifetime,
}

/// The state of the load that would replace a value that is past its window.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunningLoad {
    pub(crate) began_at: Millis,
    /// The last failure since the value was stored.
    pub(crate) failure: Option<FailureRecord>,
}

/// Returns whether an invalidation has ended the stale window of a computed value.
pub(crate) fn has_lost_window(view: &View) -> bool {
    let default = match view.origin() {
        Origin::Fetched if view.source() == 0 => DEFAULT_WINDOW,
        Origin::Plain => DEFAULT_WINDOW_OF_SET,
        _ => return false,
    };
    view.timeline().stale_while_revalidate == default && view.is_invalidated()
}

impl WindowSource {
    /// Returns the window to store, given the one that the request or its policy has.
    pub(crate) fn stored(self, window: Millis) -> Millis {
        match self {
            Self::Explicit if window == DEFAULT_WINDOW => window + 1,
            Self::OwnLifetime if window == DEFAULT_WINDOW => 0,
            _ => window,
        }
    }
}

impl RunningLoad {
    /// Returns how much longer a reader waits for this load. `patience` counts from its start, so a load
    /// that hangs stops delaying readers, and so does a source that keeps failing.
    pub(crate) fn wait(self, patience: Duration, now: Millis) -> Duration {
        let since = |instant: Millis| Duration::from_millis(now.saturating_sub(instant));
        match self.failure {
            Some(failure) if since(failure.next_attempt_ms) < patience => Duration::ZERO,
            _ => patience.saturating_sub(since(self.began_at)),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_policy::rules::Rules;

    use super::*;

    #[test]
    fn only_the_default_window_has_the_default_length() {
        let default = Rules::default().leased(b"k").stale_while_revalidate;
        assert_eq!(default.as_millis(), DEFAULT_WINDOW);
        assert_eq!(WindowSource::Default.stored(10_000), 10_000);
        assert_eq!(WindowSource::OwnLifetime.stored(10_000), 0);
        assert_eq!(WindowSource::Explicit.stored(10_000), 10_001);
        assert_eq!(WindowSource::Explicit.stored(5_000), 5_000);
    }

    #[test]
    fn readers_wait_only_for_a_young_load_of_a_healthy_source() {
        let wait = |now, next_attempt_ms: Option<Millis>| {
            let load = RunningLoad {
                began_at: 100_000,
                failure: next_attempt_ms.map(|next_attempt_ms| FailureRecord {
                    next_attempt_ms,
                    ..Default::default()
                }),
            };
            load.wait(Duration::from_secs(4), now).as_millis()
        };
        assert_eq!(wait(101_000, None), 3_000);
        assert_eq!(wait(105_000, None), 0);
        assert_eq!(wait(101_000, Some(99_900)), 0);
        assert_eq!(wait(101_000, Some(50_000)), 3_000);
    }
}
