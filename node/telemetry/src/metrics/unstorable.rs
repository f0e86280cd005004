//! Counts the results of get-or-load calls that their clients could not store.

use std::time::Duration;

use holdfast_proto::reason;
use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};

use super::{Metrics, Registrar};

/// How long a result counts as recent.
const RECENT_FOR: Duration = Duration::from_secs(60);
const LOG_EVERY: Duration = Duration::from_secs(10);

/// Each error reason that clients report, its label, and its description. The last takes all others.
const REASONS: [(&str, &str, &str); 4] = [
    (reason::TOO_LARGE, "too_large", "they are too large"),
    (
        reason::INVALID_FIELD,
        "invalid_field",
        "they have too many tags, or an invalid tag or option",
    ),
    (
        reason::DISK_FULL,
        "disk_full",
        "the disk or a quota is full",
    ),
    ("", "other", "their requests are refused"),
];

#[derive(Debug)]
pub(super) struct UnstorableResults {
    counts: Family<ReasonLabel, Counter>,
    latest: Mutex<[Latest; REASONS.len()]>,
}

/// The monotonic times of one reason's last events.
#[derive(Debug, Clone, Copy, Default)]
struct Latest {
    reported_at: Option<Duration>,
    logged_at: Option<Duration>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

impl Metrics {
    /// Counts a result at the monotonic time `now`. Returns the reason's label if it is time to log one.
    pub fn unstorable_result(&self, reason: &str, now: Duration) -> Option<&'static str> {
        let known = REASONS.iter().position(|known| known.0 == reason);
        let index = known.unwrap_or(REASONS.len() - 1);
        let results = &self.unstorable;
        let reason = REASONS[index].1;
        results.counts.get_or_create(&ReasonLabel { reason }).inc();
        let latest = &mut results.latest.lock()[index];
        latest.reported_at = Some(now);
        if latest.logged_at.is_some_and(|at| now < at + LOG_EVERY) {
            return None;
        }
        latest.logged_at = Some(now);
        Some(reason)
    }

    /// Returns the label and description of each reason for which a result was recently not stored.
    pub fn recently_unstorable(&self, now: Duration) -> Vec<(&'static str, &'static str)> {
        let reasons = REASONS.into_iter().zip(*self.unstorable.latest.lock());
        reasons
            .filter(|(_, latest)| latest.reported_at.is_some_and(|at| now < at + RECENT_FOR))
            .map(|((_, label, description), _)| (label, description))
            .collect()
    }
}

impl UnstorableResults {
    pub(super) fn register(add: &mut Registrar) -> Self {
        let counts: Family<ReasonLabel, Counter> = add.plain(
            "unstorable_results",
            "Results of get-or-load calls that could not be stored, by reason",
        );
        for (_, reason, _) in REASONS {
            counts.get_or_create(&ReasonLabel { reason }).inc_by(0);
        }
        let latest = Mutex::default();
        Self { counts, latest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_is_recent_until_a_minute_after_its_last_result() {
        let metrics = Metrics::new();
        let at = Duration::from_secs;
        let recent = |seconds| {
            let reasons = metrics.recently_unstorable(at(seconds)).into_iter();
            Vec::from_iter(reasons.map(|(label, _)| label))
        };
        assert!(recent(0).is_empty());
        assert_eq!(metrics.unstorable_result("NEW", at(1)), Some("other"));
        let logged =
            [1, 10, 11].map(|seconds| metrics.unstorable_result(reason::TOO_LARGE, at(seconds)));
        assert_eq!(logged, [Some("too_large"), None, Some("too_large")]);
        assert_eq!(recent(60), ["too_large", "other"]);
        assert_eq!(recent(70), ["too_large"]);
        assert!(recent(71).is_empty());
    }
}
