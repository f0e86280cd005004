//! Compares each upstream's recent reads with its calls, and sums the nodes' reports.
//!
//! A read counts on the node that answers it, and a call on the node that makes it, so only the sum over
//! the cluster is meaningful. Keys leave this module only in reports, never in metrics.

mod hot_keys;
mod lifetimes;
mod reads;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::{peer::UpstreamReport, v1};
use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};

use self::reads::ByState;
pub use self::{
    lifetimes::UnreusedCall,
    reads::{ReadState, UpstreamReads, WaitingRead},
};
use super::{
    Metrics, Registrar, UpstreamMetrics,
    upstream::{FetchReason, FetchTotals},
};
use crate::masking::mask_parameters;

/// The intervals in five minutes.
const INTERVALS: usize = 30;
const LISTED_KEYS: usize = 10;
/// A node reports more keys than are listed, because nodes rank them differently and some may be hidden.
const REPORTED_KEYS: usize = 40;
/// Keeps the report of very many busy upstreams within a message.
const REPORTED_KEY_BYTES_MAX: usize = 256 << 10;

/// The usage of all upstreams on this node, by name.
pub(super) type UsageHistories = Mutex<BTreeMap<String, UsageHistory>>;

#[derive(Debug)]
pub(super) struct UsageHistory {
    reads: Arc<UpstreamReads>,
    metrics: UpstreamMetrics,
    /// The totals at the start of each recent interval, the oldest first. Never empty.
    starts: VecDeque<(ByState<u64>, FetchTotals)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReadLabels {
    upstream: String,
    state: &'static str,
}

impl Metrics {
    /// Returns the read counters of an upstream, which outlive reloads.
    pub fn upstream_reads(&self, upstream: &str) -> Arc<UpstreamReads> {
        let create = || UsageHistory {
            reads: Arc::default(),
            metrics: self.upstream(upstream),
            starts: [Default::default()].into(),
        };
        let mut usage = self.usage.lock();
        let history = usage.entry(upstream.to_owned()).or_insert_with(create);
        history.reads.clone()
    }

    /// Ends a 10 s interval in the history of each upstream. `now` is monotonic.
    pub fn sample_upstreams(&self, now: Duration) {
        for history in self.usage.lock().values_mut() {
            history.reads.end_interval(now);
            if history.starts.len() == INTERVALS {
                history.starts.pop_front();
            }
            let totals = (history.reads.totals(), history.metrics.fetch_totals());
            history.starts.push_back(totals);
        }
    }

    /// Returns this node's recent usage of each upstream, by name. `now` is monotonic.
    pub fn upstream_reports(&self, now: Duration) -> HashMap<String, UpstreamReport> {
        let mut key_bytes = 0;
        let report = |(name, history): (&String, &UsageHistory)| {
            let mut hot_keys = history.reads.hottest(REPORTED_KEYS, now);
            hot_keys.retain(|hot| {
                key_bytes += hot.key.len();
                key_bytes <= REPORTED_KEY_BYTES_MAX
            });
            let mut endpoints = history.reads.lifetimes.lock().busiest(REPORTED_KEYS);
            endpoints.retain(|trial| {
                key_bytes += trial.key.len();
                key_bytes <= REPORTED_KEY_BYTES_MAX
            });
            let usage = Some(history.recent());
            (
                name.clone(),
                UpstreamReport {
                    usage,
                    hot_keys,
                    endpoints,
                },
            )
        };
        self.usage.lock().iter().map(report).collect()
    }

    /// Adds the read counters to a scrape.
    pub fn register_upstream_reads(&self, add: &mut Registrar) {
        let family: Family<ReadLabels, Counter> = add.plain(
            "upstream_reads",
            "Reads of an upstream's keys over any protocol, by how they were answered",
        );
        for (upstream, history) in self.usage.lock().iter() {
            for (state, count) in ReadState::ALL.into_iter().zip(history.reads.totals()) {
                let upstream = upstream.clone();
                let labels = ReadLabels { upstream, state };
                family.get_or_create(&labels).inc_by(count);
            }
        }
    }
}

impl UsageHistory {
    fn recent(&self) -> v1::UpstreamUsage {
        let (reads_before, before) = &self.starts[0];
        let now = self.metrics.fetch_totals();
        let reads = increases(ReadState::ALL, self.reads.totals(), *reads_before);
        let fetches = increases(FetchReason::ALL, now.by_reason, before.by_reason);
        let batched = now.batched - before.batched;
        let calls = fetches.values().sum::<u64>().saturating_sub(batched);
        let write = FetchReason::Write as usize;
        let writes = now.by_reason[write] - before.by_reason[write];
        v1::UpstreamUsage {
            calls_saved: (reads.values().sum::<u64>() + writes).cast_signed() - calls.cast_signed(),
            reads,
            fetches,
            calls,
            refreshes_unused: now.unused - before.unused,
            nodes_missing: 0,
        }
    }
}

/// Returns the increase of each counter that has grown, by its label.
fn increases<const N: usize>(
    labels: [&str; N],
    now: [u64; N],
    before: [u64; N],
) -> HashMap<String, u64> {
    let grown = (0..N).filter(|&index| now[index] > before[index]);
    let increase = |index: usize| (labels[index].to_owned(), now[index] - before[index]);
    grown.map(increase).collect()
}

/// Sums the reports of one upstream, which come from some of the cluster's `nodes`.
pub fn sum(reports: &[&UpstreamReport], nodes: usize) -> v1::UpstreamUsage {
    let mut sum = v1::UpstreamUsage {
        nodes_missing: nodes.saturating_sub(reports.len()) as u32,
        ..Default::default()
    };
    for usage in reports.iter().filter_map(|report| report.usage.as_ref()) {
        for (sums, counts) in [
            (&mut sum.reads, &usage.reads),
            (&mut sum.fetches, &usage.fetches),
        ] {
            for (label, count) in counts {
                *sums.entry(label.clone()).or_default() += count;
            }
        }
        sum.calls += usage.calls;
        sum.calls_saved += usage.calls_saved;
        sum.refreshes_unused += usage.refreshes_unused;
    }
    // A failed read saves nothing. Its call would also have been made without a cache, so it cannot
    // turn the saving into a cost.
    let failed = sum.reads.get(ReadState::ALL[ReadState::Failed as usize]);
    let failed = failed.map_or(0, |reads| reads.cast_signed());
    sum.calls_saved -= failed.min(sum.calls_saved).max(0);
    sum
}

/// Returns the keys that are read most over all reports, among those that `is_visible` accepts. Keys that
/// differ only in a masked value count as one.
pub fn hottest(reports: &[&UpstreamReport], is_visible: impl Fn(&[u8]) -> bool) -> Vec<v1::HotKey> {
    let mut rates: BTreeMap<Bytes, f64> = BTreeMap::new();
    let reported = reports.iter().flat_map(|report| &report.hot_keys);
    for hot in reported.filter(|hot| is_visible(&hot.key)) {
        let key = mask_parameters(&hot.key).into_owned();
        *rates.entry(key.into()).or_default() += hot.reads_per_second;
    }
    let mut rates = Vec::from_iter(rates);
    rates.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    let hottest = rates.into_iter().take(LISTED_KEYS);
    let hot_key = |(key, reads_per_second): (Bytes, f64)| v1::HotKey {
        key,
        reads_per_second,
    };
    hottest.map(hot_key).collect()
}

/// Returns the lifetimes that would save an upstream the most calls, for the URLs that `is_listed` accepts.
pub fn suggest_lifetimes(
    upstream: &str,
    reports: &[&UpstreamReport],
    is_listed: impl Fn(&[u8]) -> bool,
) -> Vec<v1::LifetimeSuggestion> {
    let trials = reports.iter().flat_map(|report| &report.endpoints);
    let mut suggestions =
        lifetimes::suggestions(upstream, trials.filter(|trial| is_listed(&trial.key)));
    suggestions.truncate(LISTED_KEYS);
    suggestions
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(10);

    fn read(node: &Metrics, state: ReadState, key: &str, times: usize) {
        let reads = node.upstream_reads("db");
        (0..times).for_each(|_| reads.count(state, key.as_bytes()));
    }

    fn report(node: &Metrics) -> UpstreamReport {
        node.upstream_reports(NOW).remove("db").unwrap()
    }

    #[test]
    fn savings_count_batches_once_and_leave_out_writes() {
        let (leader, follower) = (Metrics::new(), Metrics::new());
        read(&leader, ReadState::Miss, "a", 1);
        read(&follower, ReadState::Fresh, "a", 20);
        read(&follower, ReadState::Passed, "b", 1);
        let calls = leader.upstream("db");
        (0..5).for_each(|_| calls.fetch_began(FetchReason::Scheduled));
        calls.fetches_batched(3);
        calls.refresh_unused();
        for reason in [FetchReason::Passed, FetchReason::Write] {
            follower.upstream("db").fetch_began(reason);
        }
        let usage = sum(&[&report(&leader), &report(&follower)], 3);
        assert_eq!((usage.reads["fresh"], usage.fetches["scheduled"]), (20, 5));
        assert_eq!((usage.calls, usage.calls_saved), (4, 19));
        assert_eq!((usage.refreshes_unused, usage.nodes_missing), (1, 1));
    }

    #[test]
    fn failed_reads_are_neither_savings_nor_costs() {
        let saved = |fresh, failed, calls| {
            let (leader, follower) = (Metrics::new(), Metrics::new());
            read(&leader, ReadState::Fresh, "a", fresh);
            read(&follower, ReadState::Failed, "b", failed);
            (0..calls).for_each(|_| leader.upstream("db").fetch_began(FetchReason::Scheduled));
            sum(&[&report(&leader), &report(&follower)], 2).calls_saved
        };
        assert_eq!(saved(10, 0, 4), 6);
        assert_eq!(saved(10, 100, 4), 6);
        assert_eq!(saved(0, 100, 100), 0);
        assert_eq!(saved(0, 100, 103), -3);
    }

    #[test]
    fn usage_covers_five_minutes() {
        let node = Metrics::new();
        read(&node, ReadState::Stale, "a", 2);
        (1..INTERVALS).for_each(|_| node.sample_upstreams(NOW));
        read(&node, ReadState::Stale, "a", 1);
        assert_eq!(report(&node).usage.unwrap().reads["stale"], 3);
        node.sample_upstreams(NOW);
        assert_eq!(report(&node).usage.unwrap().reads["stale"], 1);
    }

    #[test]
    fn hidden_keys_take_no_place_in_the_merged_list() {
        let nodes = [Metrics::new(), Metrics::new()];
        for node in &nodes {
            (0..LISTED_KEYS).for_each(|n| read(node, ReadState::Fresh, &format!("hidden/{n}"), 6));
            read(node, ReadState::Fresh, "spread", 3);
        }
        read(&nodes[0], ReadState::Fresh, "local", 5);
        let reports = nodes.each_ref().map(report);
        let listed = hottest(&reports.each_ref(), |key| !key.starts_with(b"hidden/"));
        let keys = Vec::from_iter(listed.iter().map(|hot| &hot.key));
        assert_eq!(keys, ["spread", "local"]);
    }
}
