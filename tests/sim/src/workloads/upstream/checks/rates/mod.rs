//! `refresh: by_rate` refreshes a steadily read key before it goes stale, and never a rarely read one.
//!
//! A key's read rate is bounded from the recorded reads and faults, so a node's wrong estimate cannot
//! excuse itself.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::{DISK_READ, HAND_OVER, RECONNECT};
use crate::{
    workloads::upstream::{
        history::{KeyHistory, Read, Response, Role},
        profiles::{RATED, TTL_JITTER},
    },
    world::{Election, Fault, FaultKind},
};

const TTL: Duration = RATED.ttl;
/// After a fault or an election, the leader has this long to learn the rates and resume refreshes.
const RECOVERY: Duration = Duration::from_secs(2);
/// A follower reports once a second, plus the round trips of its reports of due keys.
const REPORT_INTERVAL: Duration = Duration::from_millis(1_500);
/// The share of a steady reader's reads that are the last before a report.
const REPORTED_SHARE: f64 = 0.4;
/// The rule's threshold of 1, and one read that a hand-over may have missed.
const EXPECTED_READS_MIN: f64 = 1.15;
/// With more, a refresh that the next read triggered would pass as being in time.
const CLOCK_SPREAD_MAX: Duration = Duration::from_millis(300);
/// Too short for its reads to count as one per lifetime.
const BURST_MAX: Duration = Duration::from_secs(1);

/// The counter of a passed check or of an exemption, or else the violation.
type Verdict = Result<&'static str, String>;

pub(in crate::workloads::upstream) struct RateChecker<'a> {
    pub(crate) history: &'a KeyHistory,
    pub(crate) faults: &'a [Fault],
    /// Those of the key's shard.
    pub(crate) elections: &'a [Election],
    pub(crate) clock_spread: Duration,
    /// The end of the history.
    pub(crate) now: Duration,
}

impl RateChecker<'_> {
    /// Returns a verdict for each value that was read late in its lifetime.
    pub(crate) fn check_steady_key(&self) -> Vec<Verdict> {
        let value = |read: &Read| read.answer().and_then(|answer| answer.value.clone());
        let reads = Vec::from_iter(self.stored_reads());
        let by_value = reads.chunk_by(|a, b| value(a) == value(b));
        let last_reads = by_value.filter_map(|reads| reads.last());
        last_reads.filter_map(|it| self.check_refresh(it)).collect()
    }

    /// Returns `None` if the key was not read, or its value has not come due yet.
    pub(crate) fn check_rare_key(&self) -> Option<Verdict> {
        let KeyHistory { reads, fetches, .. } = self.history;
        let (start, end) = (reads.first()?.start, reads.last()?.end);
        if end + TTL > self.now {
            return None;
        }
        // No value is due in the first half of its lifetime.
        let is_early = |read: &&Read| stale_at(read) > Some(read.end + TTL / 2);
        // A request that a link holds can still arrive when the value is due.
        let is_delayed = end - start > BURST_MAX || self.had(start, end, FaultKind::DELAYS);
        Some(if is_delayed {
            Ok("rare_keys.exempt.delayed_read")
        } else if self.stored_reads().filter(is_early).count() < reads.len() {
            Ok("rare_keys.exempt.no_fresh_value")
        } else if let Some(fetch) = fetches.iter().find(|fetch| fetch.start > end) {
            Err(format!(
                "n{} fetched unasked at {:?}, but the key was read only during {start:?}..{end:?}",
                fetch.node, fetch.start
            ))
        } else {
            Ok("rare_keys.checked")
        })
    }

    /// Checks that the refresh of a value started before that went stale. `read` is its last read.
    fn check_refresh(&self, read: &Read) -> Option<Verdict> {
        let value = Response::Value(read.answer()?.value.clone()?);
        let mut fetches = self.history.fetches.iter();
        let producer = fetches.find(|fetch| fetch.response == value)?;
        // Failover mode may have invalidated the value before it was due.
        let stale_at = stale_at(read)?.max(producer.start + TTL.mul_f64(1.0 - TTL_JITTER));
        let has_wrong_clock = self.had(Duration::ZERO, stale_at, FaultKind::CLOCKS);
        let spread = self.clock_spread * u32::from(has_wrong_clock);
        // The leader may first read the index of due keys and the entry from its disk.
        let deadline = stale_at + 2 * DISK_READ + spread.min(CLOCK_SPREAD_MAX);
        let since = stale_at.saturating_sub(RECOVERY);
        if producer.role == Role::Failover || read.end < since || deadline > self.now {
            return None;
        }
        let full_since = stale_at.saturating_sub(HAND_OVER + RECONNECT);
        let is_disturbed = self.had(since, deadline, &FaultKind::disruptive())
            || self.had(full_since, deadline, FaultKind::FULL_DISKS);
        // A leader stops refreshing before its successor takes over.
        let is_near = |election: &Election| (since..deadline + RECONNECT).contains(&election.time);
        let expected = self.expected_reads_min(read, stale_at);
        Some(if is_disturbed {
            Ok("steady_values.exempt.fault")
        } else if self.elections.iter().any(is_near) {
            Ok("steady_values.exempt.new_leader")
        } else if spread > CLOCK_SPREAD_MAX {
            Ok("steady_values.exempt.wrong_clock")
        } else if expected < EXPECTED_READS_MIN {
            Ok("steady_values.exempt.low_rate")
        } else if fetches.any(|fetch| fetch.start <= deadline) {
            Ok("steady_values.checked")
        } else {
            Err(format!(
                "no refresh started by {deadline:?}, although {expected:.1} reads were expected; {read}"
            ))
        })
    }

    /// Returns the fewest reads per lifetime that the leader may expect at `time`. Counts only the reads
    /// on the node that answered `last`, which passes them on to each new leader until it exits.
    fn expected_reads_min(&self, last: &Read, time: Duration) -> f64 {
        let election = self.elections.iter().rfind(|it| it.time < time);
        let is_known = |read: &&Read| {
            let reported_at = read.end + REPORT_INTERVAL;
            let mut own = self
                .faults
                .iter()
                .filter(|it| it.nodes.contains(&read.node));
            read.node == last.node
                && reported_at <= time
                && !self.had(read.start, reported_at, FaultKind::DELAYS)
                && !own.any(|fault| fault.overlaps(read.start, time, FaultKind::EXITS))
        };
        let score = |read: &Read| {
            let is_reported = election.is_none_or(|it| it.node != read.node && it.time <= read.end);
            let share = if is_reported { REPORTED_SHARE } else { 1.0 };
            share * (-(time - read.start).div_duration_f64(4 * TTL)).exp()
        };
        self.stored_reads().filter(is_known).map(score).sum::<f64>() / 4.0
    }

    fn stored_reads(&self) -> impl Iterator<Item = &Read> {
        let reads = self.history.reads.iter();
        reads.filter(|read| read.answer().is_some_and(|answer| answer.stored))
    }

    fn had(&self, from: Duration, to: Duration, kinds: &[FaultKind]) -> bool {
        self.faults.iter().any(|it| it.overlaps(from, to, kinds))
    }
}

/// Returns the true time at which the value goes stale, according to the answer.
fn stale_at(read: &Read) -> Option<Duration> {
    let end_ms = u64::try_from(read.end.as_millis()).ok()?;
    let stale_ms = end_ms.saturating_add_signed(read.answer()?.ttl_ms?);
    Some(Duration::from_millis(stale_ms))
}
