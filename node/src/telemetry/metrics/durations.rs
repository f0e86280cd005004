//! A lock-free histogram of request durations that can record a whole batch in one step. The
//! histogram of `prometheus_client` takes a lock for each observation.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric, counter::Counter},
};

/// Clones share their counts.
#[derive(Debug, Clone)]
pub(super) struct DurationHistogram {
    /// Upper bounds in seconds, ascending to infinity, each with its non-cumulative count.
    buckets: Arc<[(f64, AtomicU64)]>,
    sum_seconds: Counter<f64, AtomicU64>,
}

impl DurationHistogram {
    pub(super) fn new(bounds_seconds: &[f64]) -> Self {
        let bounds = bounds_seconds.iter().chain(&[f64::INFINITY]);
        Self {
            buckets: bounds.map(|&bound| (bound, AtomicU64::new(0))).collect(),
            sum_seconds: Counter::default(),
        }
    }

    /// Records `count` requests of the same duration.
    pub(super) fn observe(&self, took: Duration, count: u64) {
        let seconds = took.as_secs_f64();
        let bucket = self.buckets.partition_point(|(bound, _)| *bound < seconds);
        self.buckets[bucket].1.fetch_add(count, Relaxed);
        self.sum_seconds.inc_by(seconds * count as f64);
    }

    /// Counts the requests in the buckets whose upper bound exceeds `seconds`.
    pub(super) fn count_above(&self, seconds: f64) -> u64 {
        let above = self.buckets.iter().filter(|(bound, _)| *bound > seconds);
        above.map(|(_, count)| count.load(Relaxed)).sum()
    }
}

impl TypedMetric for DurationHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for DurationHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let read = |(bound, count): &(f64, AtomicU64)| (*bound, count.load(Relaxed));
        let buckets: Vec<_> = self.buckets.iter().map(read).collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.sum_seconds.get(), count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::{
        encoding::text::encode,
        metrics::histogram::Histogram,
        registry::{Metric, Registry},
    };

    use super::*;

    fn scraped(metric: impl Metric) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register("took", "", metric);
        encode(&mut text, &registry).unwrap();
        text
    }

    #[test]
    fn bulk_observations_match_the_library_histogram() {
        let bounds = [0.25, 1.0];
        let (ours, theirs) = (DurationHistogram::new(&bounds), Histogram::new(bounds));
        for (ms, count) in [(0, 1), (250, 3), (500, 0), (750, 5), (2_000, 2)] {
            let took = Duration::from_millis(ms);
            ours.observe(took, count);
            (0..count).for_each(|_| theirs.observe(took.as_secs_f64()));
        }
        assert_eq!(scraped(ours), scraped(theirs));
    }
}
