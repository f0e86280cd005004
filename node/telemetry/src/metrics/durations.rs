//! A striped histogram of durations that can record a whole batch in one step. The histogram of
//! `prometheus_client` takes a lock for each observation.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use holdfast_raft::stripe::Striped;
use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric, counter::Atomic},
};

/// The most buckets of a histogram, including the infinite one.
const BUCKETS_MAX: usize = 17;

/// Clones share their counts.
#[derive(Debug, Clone)]
pub(super) struct DurationHistogram {
    /// The finite upper bounds, ascending.
    bounds_seconds: &'static [f64],
    stripes: Arc<Striped<Observations>>,
}

#[derive(Debug, Default)]
struct Observations {
    /// The bits of an `f64`. The durations of endless streams would overflow a sum of nanoseconds.
    sum_seconds: AtomicU64,
    /// The non-cumulative count of each bucket.
    counts: [AtomicU64; BUCKETS_MAX],
}

impl DurationHistogram {
    pub(super) fn new<const N: usize>(bounds_seconds: &'static [f64; N]) -> Self {
        const { assert!(N < BUCKETS_MAX) };
        Self {
            bounds_seconds,
            stripes: Arc::default(),
        }
    }

    /// Records `count` events of the same duration.
    #[inline]
    pub(super) fn observe(&self, took: Duration, count: u64) {
        let (seconds, own) = (took.as_secs_f64(), self.stripes.own());
        let bounds = self.bounds_seconds.iter();
        let bucket = bounds.take_while(|bound| **bound < seconds).count();
        own.counts[bucket].fetch_add(count, Relaxed);
        Atomic::<f64>::inc_by(&own.sum_seconds, seconds * count as f64);
    }

    /// Counts the events in the buckets whose upper bound exceeds `seconds`.
    pub(super) fn count_above(&self, seconds: f64) -> u64 {
        let above = self.buckets().into_iter().filter(|it| it.0 > seconds);
        above.map(|(_, count)| count).sum()
    }

    /// Returns each bucket's upper bound and non-cumulative count.
    fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = self.bounds_seconds.iter().chain(&[f64::INFINITY]);
        let mut buckets: Vec<_> = bounds.map(|&bound| (bound, 0)).collect();
        for stripe in self.stripes.iter() {
            for ((_, total), count) in buckets.iter_mut().zip(&stripe.counts) {
                *total += count.load(Relaxed);
            }
        }
        buckets
    }
}

impl TypedMetric for DurationHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for DurationHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let buckets = self.buckets();
        let count = buckets.iter().map(|(_, count)| count).sum();
        // `Sum` starts at -0.0, which a scrape would show.
        let add = |sum, stripe: &Observations| sum + Atomic::<f64>::get(&stripe.sum_seconds);
        let sum: f64 = self.stripes.iter().fold(0.0, add);
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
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
    fn bulk_observations_of_many_threads_match_the_library_histogram() {
        const BOUNDS: [f64; 2] = [0.25, 1.0];
        let (ours, theirs) = (DurationHistogram::new(&BOUNDS), Histogram::new(BOUNDS));
        assert_eq!(scraped(ours.clone()), scraped(theirs.clone()));
        for (ms, count) in [(0, 1), (250, 3), (500, 0), (750, 5), (2_000, 2)] {
            let took = Duration::from_millis(ms);
            std::thread::scope(|scope| _ = scope.spawn(|| ours.observe(took, count)));
            (0..count).for_each(|_| theirs.observe(took.as_secs_f64()));
        }
        assert_eq!(scraped(ours), scraped(theirs));
    }
}
