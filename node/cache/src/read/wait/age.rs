//! Decides whether the result of a fetch is recent enough for the read that waited for it.

use std::time::Duration;

use holdfast_fetch::{FetchTimes, Need};
use holdfast_proto::{Revision, timeline::Millis, v1};
use holdfast_raft::View;
use holdfast_upstream::directives::millis;

use crate::read::options::FetchOptions;

/// A read still shares a call that ended this long before it: the time of an ordinary commit, and the
/// difference between two replicas' times.
const SHARED_CALL_MS: Millis = 20;

/// When a read began to wait, in the replica's time and on the monotonic clock.
#[derive(Clone, Copy)]
pub(super) struct WaitStart {
    pub(super) time: Millis,
    pub(super) monotonic: Duration,
}

impl WaitStart {
    /// Dates the start back from `now`. A follower's time lags on a delayed link, and if it has caught up
    /// during the wait, the read began later than it seemed.
    pub(super) fn revised(self, now: Millis, monotonic: Duration) -> Millis {
        // Rounded up, so that the read's own fetch never seems to precede it.
        let waited = millis(monotonic.saturating_sub(self.monotonic)).saturating_add(1);
        self.time.max(now.saturating_sub(waited))
    }
}

/// Returns whether the entry satisfies a waiting reader: it is servable, or was written by the
/// reader's fetch and not changed since, however short its lifetime.
pub(super) fn is_fetched(view: &View, revision: Revision, now: Millis) -> bool {
    view.is_live(now)
        || view.changed() == revision
        || (view.version() >= revision && view.changed() == view.version())
}

/// Returns whether a response arrived before the read began, and the read would not accept it as a
/// stored value.
pub(super) fn is_outdated(times: FetchTimes, fetch: &FetchOptions, began: Millis) -> bool {
    let age = began.saturating_sub(times.fetched_at);
    began.saturating_sub(times.answered_at) > SHARED_CALL_MS
        && (fetch.no_cache || fetch.max_age.is_some_and(|max_age| age > max_age))
}

/// Returns whether the entry predates the reader's wait and does not satisfy its request. This happens
/// when a flight ends at `revision` without storing a value. `is_checked` means that it stored a
/// response that the read accepts.
pub(super) fn is_too_old(
    view: &View,
    fetch: &FetchOptions,
    need: Need,
    revision: Revision,
    is_checked: bool,
    began: Millis,
) -> bool {
    if need == Need::IfDue {
        // This replica missed a value that the leader had, and saw no need to fetch.
        // A recent change proves nothing without a response: the entry may only have been touched.
        (!is_checked || view.changed_at() < began) && !fetch.accepts_age(view, began)
    } else {
        // The fetch lost to a Set from before the reader joined.
        view.origin() != v1::Origin::Fetched
            && view.version() <= revision
            && view.timeline().fetched_at < began
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::EntryRecord;

    use super::*;

    fn view(version: u64, changed: u64, fresh_until_ms: Millis) -> View {
        View::from(EntryRecord {
            version,
            changed,
            fresh_until_ms,
            ..Default::default()
        })
    }

    #[test]
    fn waiter_accepts_its_own_expired_fetch() {
        assert!(is_fetched(&view(5, 5, 2_000), 5, 1_000));
        assert!(
            is_fetched(&view(5, 5, 2_000), 5, 2_000),
            "expired, but its own"
        );
        assert!(is_fetched(&view(6, 6, 2_000), 5, 2_000), "a newer one");
        assert!(!is_fetched(&view(4, 4, 2_000), 5, 2_000), "from before");
        assert!(
            !is_fetched(&view(5, 6, 2_000), 5, 2_000),
            "invalidated since"
        );
        assert!(
            is_fetched(&view(3, 5, 2_000), 5, 2_000),
            "expired, and found to be the same by its own"
        );
    }

    #[test]
    fn max_age_rejects_a_response_once_a_lagging_time_catches_up() {
        let fetch = FetchOptions {
            max_age: Some(100),
            ..FetchOptions::default()
        };
        let times = FetchTimes {
            fetched_at: 990,
            answered_at: 1_000,
        };
        let start = WaitStart {
            time: 1_000,
            monotonic: Duration::from_millis(7_000),
        };
        // The wait takes 50 ms, in which the replica's time stands still, runs, or gains 400 ms.
        for (now, expected) in [(1_000, 1_000), (1_051, 1_000), (1_450, 1_399)] {
            let began = start.revised(now, Duration::from_millis(7_050));
            assert_eq!(began, expected);
            assert_eq!(is_outdated(times, &fetch, began), now == 1_450);
        }
    }

    #[test]
    fn max_age_rejects_an_old_value_that_was_touched_during_the_wait() {
        let fetch = FetchOptions {
            max_age: Some(100),
            ..FetchOptions::default()
        };
        let rejects = |fetched_at_ms, is_checked| {
            let view = View::from(EntryRecord {
                version: 5,
                changed: 6,
                changed_at_ms: 2_010,
                fetched_at_ms,
                fresh_until_ms: 9_000,
                ..Default::default()
            });
            is_too_old(&view, &fetch, Need::IfDue, 6, is_checked, 2_000)
        };
        assert!(rejects(1_000, false));
        assert!(!rejects(1_900, false), "young enough");
        assert!(!rejects(1_000, true), "the read's own slow fetch");
    }
}
