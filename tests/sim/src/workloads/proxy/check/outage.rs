//! The guarantee for outages: a response that was read before is served, only the first readers
//! wait for a timeout, and an origin that is wholly down is spared.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use super::{CATCH_UP, Checker, Judged, RECOVERY, TRANSIT, VARIETY, Verdict};
use crate::workloads::proxy::{
    api::{Fate, HARD_TIMEOUT},
    clients::Exchange,
    faults::{Failure, Outage, Scope},
};

/// The reads through one node that may run into a timeout, one after the other.
const TIMEOUTS_MAX: usize = 3;
/// The longest that later reads may wait.
const WAIT_MAX: Duration = Duration::from_millis(1_300);
/// The time that the proxy has to notice that the origin is down.
const DETECTION: Duration = Duration::from_secs(6);
/// An outage with fewer reads after that time says nothing about sparing.
const READS_MIN: usize = 40;
/// The default `error_ttl`, for which a failed miss is not fetched again.
const ERROR_TTL: Duration = Duration::from_secs(1);
/// A leader opens the breaker once this many keys have failed within the window.
const BREAKER_KEYS: usize = 20;
const BREAKER_WINDOW: Duration = Duration::from_secs(10);

impl Checker<'_> {
    pub(super) fn check_served(&self, &Judged { exchange, verdict }: &Judged<'_>) {
        let is_refused_later = verdict == Verdict::Failure && self.is_hit(exchange, RECOVERY);
        if exchange.route.is_write || !(self.is_hit(exchange, Duration::ZERO) || is_refused_later) {
            return;
        }
        let earlier = self.earlier_reads(exchange);
        if earlier.is_empty() || self.origin.api.rejection(&exchange.request).is_some() {
            return;
        }
        // Each reason leaves fewer of the earlier reads that must have left a response behind.
        let mut kept = earlier;
        let mut leaves_none = |is_lost: &dyn Fn(&Exchange, usize) -> bool| {
            kept.retain(|(read, version)| !is_lost(read, *version));
            kept.is_empty()
        };
        let deleted_at = self.deleted_at(exchange);
        let own_fault = self.faults_near(exchange, Some(exchange.node)).next();
        let is_passed =
            exchange.route.latency > HARD_TIMEOUT || exchange.request.header("range").is_some();
        let exemptions = [
            (
                "passed_through",
                is_passed
                    || leaves_none(&|read, _| {
                        read.duration() > HARD_TIMEOUT || self.is_stored_too_late(read, exchange)
                    }),
            ),
            ("node_down", self.is_down(exchange)),
            (
                "deleted",
                leaves_none(&|read, _| Some(read.start.time) <= deleted_at),
            ),
            (
                "withdrawn",
                leaves_none(&|_, version| self.is_withdrawn(version, exchange)),
            ),
            (
                "leader_change",
                leaves_none(&|read, _| self.is_cluster_disturbed(read)),
            ),
            ("not_replicated", own_fault.is_some() && self.is_placed),
        ];
        if !self.applies("outage_reads", &exemptions) {
            return;
        }
        if verdict != Verdict::Failure {
            return self.check_wait(exchange);
        }
        let kind = match exchange.response.as_ref().map(|response| response.status()) {
            Ok(200) => "graphql_failure_served",
            Ok(403) => "throttled_by_403",
            _ if self.is_cluster_disturbed(exchange) => "not_served_in_a_leader_change",
            _ => "not_served",
        };
        let (read, _) = kept[kept.len() - 1];
        self.violation("outage", kind, format_args!("{exchange}, after {read}"));
    }

    /// Requires that an origin that is wholly down gets at most half of the reads that can be spared. While
    /// the breaker may be closed, it gets one call a second for each instead.
    pub(super) fn check_spared(&self, shards: usize) {
        for outage in &self.origin.outages {
            let is_seen = !matches!(outage.failure, Failure::Refuse | Failure::Unreachable);
            let time = outage.time.start + DETECTION..outage.time.end;
            let exchanges = self.history.iter().map(|judged| judged.exchange);
            let reads = Vec::from_iter(exchanges.filter(|one| {
                let is_cached = !one.route.is_write && one.request.header("range").is_none();
                is_cached && time.contains(&one.start.time)
            }));
            if outage.scope != Scope::Whole || !is_seen || reads.len() < READS_MIN {
                continue;
            }
            let is_disturbed = reads.iter().any(|read| self.is_cluster_disturbed(read));
            let calls = self.origin.reads.borrow();
            let calls = calls.iter().filter(|(at, _)| time.contains(at)).count();
            if !self.applies("whole_outages", &[("leader_change", is_disturbed)]) {
                continue;
            }
            reads
                .iter()
                .for_each(|_| self.count("whole_outages.checked.reads"));
            // A read without a stored response may be a long poll, so a hang must not refuse it. It is sent,
            // and once more after `HARD_TIMEOUT`.
            let is_held = |read: &Exchange| {
                outage.failure == Failure::Hang
                    && !read.route.is_write
                    && outage.time.contains(&read.start.time)
                    && (read.end.time >= time.end || read.duration() > HARD_TIMEOUT + WAIT_MAX)
                    && (read.route.latency > HARD_TIMEOUT || self.earlier_reads(read).is_empty())
            };
            let exchanges = self.history.iter().map(|judged| judged.exchange);
            let held_calls = exchanges
                .filter(|read| is_held(read))
                .flat_map(|read| [read.start.time, read.start.time + HARD_TIMEOUT])
                .filter(|at| time.contains(at));
            let other_reads = reads.iter().filter(|read| !is_held(read));
            let calls = calls.saturating_sub(held_calls.count());
            if calls <= other_reads.count() / 2 {
                continue;
            }
            let keys = self.failing_keys(outage, &time);
            let length = time.end - time.start;
            let windows = length.div_duration_f64(BREAKER_WINDOW).ceil() as usize;
            // Earlier successes keep a breaker closed for up to its window.
            let is_closed = keys < BREAKER_KEYS * shards * windows
                || length < BREAKER_WINDOW
                || reads.iter().any(|read| is_blamed(read, outage.failure));
            if is_closed && calls <= keys * (length.as_secs() as usize + 1) {
                self.count("whole_outages.checked.few_keys");
            } else {
                let reads = reads.len();
                let details =
                    format_args!("{calls} calls for {keys} keys and {reads} reads in {outage:?}");
                self.violation("outage", "not_spared", details);
            }
        }
    }

    /// Counts the keys that were called during `time`. In a hang, only those that were read before count.
    fn failing_keys(&self, outage: &Outage, time: &Range<Duration>) -> usize {
        let calls = self.origin.reads.borrow();
        let keys_in = |time: &Range<Duration>| {
            let calls = calls.iter().filter(|(at, _)| time.contains(at));
            BTreeSet::from_iter(calls.map(|(_, key)| key))
        };
        let known = keys_in(&(Duration::ZERO..outage.time.start));
        let counts = |key: &&String| outage.failure != Failure::Hang || known.contains(key);
        keys_in(time).into_iter().filter(counts).count()
    }

    fn check_wait(&self, exchange: &Exchange) {
        let hang = self.origin.outages.iter().find(|outage| {
            outage.failure.causes_timeouts()
                && outage.scope == Scope::Whole
                && outage.time.contains(&exchange.start.time)
        });
        let Some(hang) = hang else {
            return;
        };
        // A new leader or a restarted node has to learn of the hang again. So do the readers of entries
        // that a node invalidates once it is back.
        let faults = self.faults.iter().filter_map(|fault| fault.end);
        let faults = faults.filter(|end| *end < exchange.start);
        let since = faults.fold(hang.time.start, |since, end| since.max(end.time + CATCH_UP));
        let timeouts = self.history.iter().filter(|other| {
            let other = other.exchange;
            other.has_cache_status("STALE_ON_ERROR")
                && other.node == exchange.node
                // The holder of each shard learns of a hang by itself.
                && (!self.is_placed || other.request == exchange.request)
                && since < other.start.time
                && other.end.time + TRANSIT < exchange.start.time
                && other.duration() > WAIT_MAX
        });
        let timeouts = Vec::from_iter(timeouts.map(|other| other.exchange));
        // A request on an open connection to an unreachable origin merely hangs.
        let has_failed_to_connect = self.history.iter().any(
            |&Judged {
                 exchange: other, ..
             }| {
                let response = other.response.as_ref();
                other.node == exchange.node
                    && since < other.start.time
                    && other.end.time < exchange.start.time
                    && other.duration() > WAIT_MAX
                    && response.is_ok_and(|response| response.body.contains(r#""class":"CONNECT""#))
            },
        );
        let is_first = timeouts.len() < TIMEOUTS_MAX
            || !(has_failed_to_connect || resembles(exchange, &timeouts));
        let has_waited = exchange.duration() > WAIT_MAX;
        let exemptions = [
            ("leader_change", self.is_cluster_disturbed(exchange)),
            ("first_readers", has_waited && is_first),
        ];
        if self.applies("waits", &exemptions) && has_waited {
            self.violation("outage", "waits_again", exchange);
        }
    }

    /// Returns the same requests that got a good response before this one, with their versions.
    fn earlier_reads(&self, exchange: &Exchange) -> Vec<(&Exchange, usize)> {
        let reads = self.history.iter().filter_map(|other| {
            let (read, Verdict::Answer(version, Fate::Present)) = (other.exchange, other.verdict)
            else {
                return None;
            };
            let is_same = read.route.resource == exchange.route.resource
                && read.end.time + TRANSIT < exchange.start.time
                && read.request == exchange.request;
            is_same.then_some((read, version))
        });
        reads.collect()
    }

    /// Returns true if the read passed through, and an outage or the `later` read began before a fetch could
    /// follow it.
    fn is_stored_too_late(&self, read: &Exchange, later: &Exchange) -> bool {
        let fetched_by = read.end.time + ERROR_TTL + read.route.latency + TRANSIT;
        let begins_soon =
            |outage: &Outage| (read.start.time..fetched_by).contains(&outage.time.start);
        read.has_cache_status("fwd=bypass")
            && (later.start.time < fetched_by || self.origin.outages.iter().any(begins_soon))
    }

    /// Returns the last time at which a PUT to the exact URL may have deleted a response for `read`.
    fn deleted_at(&self, read: &Exchange) -> Option<Duration> {
        let url = |one: &Exchange| (one.route.resource.endpoint, one.route.resource.id);
        let writes = self.history.iter().map(|judged| judged.exchange);
        let writes = writes.filter(|write| {
            write.route.is_write
                && url(write) == url(read)
                && write.start < read.end
                && write.request.method() == "PUT"
                && write.request.target() == read.request.target()
                && !write.response.as_ref().is_ok_and(|one| one.status() >= 400)
        });
        // A node that is cut off deletes the response once it is back.
        let done_at = |write: &Exchange| {
            let ends = self.faults_near(write, None).filter_map(|fault| fault.end);
            ends.fold(write.end.time, |done, end| done.max(end.time + CATCH_UP))
        };
        writes.map(done_at).max()
    }

    /// Returns true if the origin has answered with something else since that version.
    fn is_withdrawn(&self, version: usize, later: &Exchange) -> bool {
        self.origin.versions(later.route.resource, |all| {
            let mut since = all[version..].iter();
            since.any(|one| one.fate != Fate::Present && one.since <= later.end.time)
        })
    }
}

/// Returns true if a failure blames the request or the caller's own quota, and so opens no breaker.
fn is_blamed(read: &Exchange, failure: Failure) -> bool {
    match failure {
        Failure::Status(408) => true,
        Failure::Status(429) | Failure::RetryAfter(403 | 429, _) | Failure::QuotaSpent => {
            !read.route.is_shared()
        }
        _ => false,
    }
}

/// Returns true if a read is like those that have timed out: one had its headers, and each other part
/// has timed out with the same value or with several.
fn resembles(read: &Exchange, timeouts: &[&Exchange]) -> bool {
    fn parts(read: &Exchange) -> [&str; 4] {
        let target = &read.request.target()[1..];
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (endpoint, id) = path.split_once('/').unwrap_or((path, ""));
        [endpoint, id, query, &read.request.body]
    }
    let has_headers = |other: &&Exchange| other.request.headers == read.request.headers;
    timeouts.iter().any(has_headers)
        && parts(read).into_iter().enumerate().all(|(index, own)| {
            let values = BTreeSet::from_iter(timeouts.iter().map(|other| parts(other)[index]));
            values.contains(own) || values.len() >= VARIETY
        })
}
