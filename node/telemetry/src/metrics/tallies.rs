//! Reads back the counters from which a node derives its own conditions. Each tally counts what the
//! alert rule of that condition does.

use holdfast_error::Code;
use holdfast_proto::ShardId;

use super::{DurationLabels, Metrics, RequestLabels, ShardLabel};
use crate::methods::{Kind, Method};

/// The values of the `state` label of a request that succeeded.
const STATES: [&str; 8] = [
    "",
    "UNSPECIFIED",
    "FRESH",
    "STALE",
    "STALE_ON_ERROR",
    "NEGATIVE",
    "PLACEHOLDER",
    "MISS",
];
/// The errors that are not the client's fault.
const FAILURES: [Code; 5] = [
    Code::Unavailable,
    Code::DeadlineExceeded,
    Code::Internal,
    Code::DataLoss,
    Code::Unknown,
];
/// Methods whose failures reach no application: the steps of a shard recovery, and the member list,
/// which a client then requests from another node.
const UNCOUNTED: [&str; 3] = ["PlanRecovery", "UploadShard", "WatchMembers"];
const SLOW_WRITE_SECONDS: f64 = 1.0;

/// The number of events since the node started, and of the bad ones among them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tally {
    pub all: u64,
    pub bad: u64,
}

impl Metrics {
    /// Returns each API method's requests, and those that failed. Leaves out operators' changes, which
    /// a command awaits by repeating a request that ends at its deadline.
    pub fn failed_requests(&self) -> Vec<(&'static str, Tally)> {
        let tally = |method: &'static str| {
            let failed = |code: Code| {
                let (state, code) = ("ERROR", code.name());
                let labels = RequestLabels {
                    method,
                    state,
                    code,
                };
                self.requests.get(&labels).map_or(0, |count| count.get())
            };
            Tally {
                all: self.successes(method) + self.slower_than(f64::MIN, method, "ERROR"),
                bad: FAILURES.into_iter().map(failed).sum(),
            }
        };
        Method::all()
            .filter(|method| method.is_ours() && method.kind != Kind::Operator)
            .filter(|method| !UNCOUNTED.contains(&method.name))
            .map(|method| (method.name, tally(method.name)))
            .collect()
    }

    /// Returns the successful Gets, and those that got a `STALE_ON_ERROR` value.
    pub fn old_values_served(&self) -> Tally {
        Tally {
            all: self.successes("Get"),
            bad: self.slower_than(f64::MIN, "Get", "STALE_ON_ERROR"),
        }
    }

    /// Returns the successful writes, and those that took over a second.
    pub fn slow_writes(&self) -> Tally {
        let slower_than = |seconds: f64| -> u64 {
            let methods = ["Set", "Delete", "Invalidate"].into_iter();
            let counts = methods.map(|method| self.slower_than(seconds, method, ""));
            counts.sum()
        };
        Tally {
            all: slower_than(f64::MIN),
            bad: slower_than(SLOW_WRITE_SECONDS),
        }
    }

    pub fn leader_change_count(&self, shard: ShardId) -> u64 {
        let count = self.leader_changes.get(&ShardLabel { shard });
        count.map_or(0, |count| count.get())
    }

    pub fn is_reload_rejected(&self) -> bool {
        self.config_reload_failed.get() != 0
    }

    fn successes(&self, method: &'static str) -> u64 {
        let count = |state: &'static str| self.slower_than(f64::MIN, method, state);
        STATES.into_iter().map(count).sum()
    }

    fn slower_than(&self, seconds: f64, method: &'static str, state: &'static str) -> u64 {
        let durations = self.request_duration.get(&DurationLabels { method, state });
        durations.map_or(0, |durations| durations.count_above(seconds))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::methods::Method;

    #[test]
    fn tallies_count_what_the_alerts_count() {
        let metrics = Metrics::new();
        for (method, state, code, seconds, count) in [
            ("Get", "FRESH", Code::Ok, 0, 10),
            ("Get", "STALE_ON_ERROR", Code::Ok, 0, 2),
            ("Get", "", Code::InvalidArgument, 0, 4),
            ("Get", "", Code::Unavailable, 0, 1),
            ("Set", "", Code::Ok, 1, 5),
            ("Set", "", Code::Ok, 2, 3),
        ] {
            let method = Method::of(&format!("/holdfast.v1.CacheService/{method}"));
            metrics.requests(method, state, code, Duration::from_secs(seconds), count);
        }
        let (method, gets) = metrics.failed_requests()[0];
        let tallies = [gets, metrics.old_values_served(), metrics.slow_writes()];
        assert_eq!(method, "Get");
        assert_eq!(
            tallies.map(|tally| (tally.bad, tally.all)),
            [(1, 17), (2, 12), (3, 8)]
        );
    }

    #[test]
    fn awaited_changes_are_not_failures() {
        let metrics = Metrics::new();
        for method in Method::all() {
            metrics.requests(method, "", Code::DeadlineExceeded, Duration::ZERO, 1);
        }
        let tallies = metrics.failed_requests();
        let counts = |name: &str| tallies.iter().any(|it| it.0 == name && it.1.bad == 1);
        assert!(["Get", "Txn", "SaveSnapshot"].into_iter().all(counts));
        let awaited = ["Remove", "Promote", "UploadShard", "RecoverShard"];
        assert!(!awaited.into_iter().any(counts));
    }
}
