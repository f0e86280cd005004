//! Counts the reads of one upstream's keys by state, and samples them for its hottest keys.
//!
//! A read writes only to its thread's stripes, until those hold a batch of samples. It never waits for a
//! lock.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use holdfast_proto::v1;
use holdfast_raft::stripe::{Striped, StripedCounter};
use parking_lot::{Mutex, MutexGuard};

use super::{
    hot_keys::HotKeys,
    lifetimes::{LifetimeTrials, UnreusedCall},
};

/// 2^64 divided by the golden ratio. Its multiples spread evenly, so that sampling by them does not fall
/// into step with a client that cycles through its keys.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;
/// The samples that a thread collects before it adds them to the hot keys.
const BATCH_SAMPLES: usize = 16;

/// How a read of a key with an upstream was answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadState {
    Fresh,
    Stale,
    StaleOnError,
    Negative,
    /// With the result of a fetch that it waited for, or with a placeholder.
    Miss,
    /// By the origin, to which a proxy passed it.
    Passed,
    Failed,
}

pub(super) type ByState<T> = [T; ReadState::ALL.len()];

/// Sampled keys, each with the number of reads that it stands for.
type Samples = Vec<(Box<[u8]>, u64)>;

/// The reads of one upstream on this node.
#[derive(Default)]
pub struct UpstreamReads {
    counts: ByState<StripedCounter>,
    /// The share of the reads that are not sampled, in units of 2^-64.
    skipped: AtomicU64,
    /// The reads between two samples.
    gap: AtomicU64,
    batches: Striped<Mutex<Samples>>,
    hot_keys: Mutex<HotKeys>,
    pub(super) lifetimes: Mutex<LifetimeTrials>,
}

/// Counts a waiting read when it is dropped, because a deadline may cancel the wait.
pub struct WaitingRead<'a> {
    reads: Option<&'a UpstreamReads>,
    key: &'a [u8],
    state: ReadState,
}

impl ReadState {
    /// The label of each state, in the order of their declaration.
    pub(super) const ALL: [&str; 7] = [
        "fresh",
        "stale",
        "stale_on_error",
        "negative",
        "miss",
        "passed",
        "failed",
    ];

    /// Classifies an answer. `is_fetched` means that the read waited for a fetch, which succeeded.
    pub fn of(answer: &v1::Answer, is_fetched: bool) -> Self {
        match answer.state() {
            _ if is_fetched => Self::Miss,
            v1::State::Fresh => Self::Fresh,
            v1::State::Stale => Self::Stale,
            v1::State::StaleOnError => Self::StaleOnError,
            v1::State::Negative => Self::Negative,
            v1::State::Placeholder | v1::State::Miss | v1::State::Unspecified => Self::Miss,
        }
    }
}

impl UpstreamReads {
    #[inline]
    pub fn count(&self, state: ReadState, key: &[u8]) {
        if self.count_without_key(state).wrapping_mul(SPREAD) >= self.skipped.load(Relaxed) {
            self.sample(key);
        }
    }

    /// Counts a read whose key must not be listed. Returns the previous count in the thread's stripe.
    #[inline]
    pub fn count_without_key(&self, state: ReadState) -> u64 {
        self.counts[state as usize].add(1)
    }

    /// Records a call that a lifetime might have saved. `now` is monotonic.
    pub fn try_lifetimes(&self, call: &UnreusedCall<'_>, now: Duration) {
        self.lifetimes.lock().add(call, now);
    }

    pub(super) fn totals(&self) -> ByState<u64> {
        self.counts.each_ref().map(StripedCounter::total)
    }

    /// See [`HotKeys::end_interval`].
    pub(super) fn end_interval(&self, now: Duration) {
        self.lifetimes.lock().end_interval(now);
        let mut hot_keys = self.with_all_samples();
        hot_keys.end_interval(now);
        self.set_stride(hot_keys.stride());
    }

    /// See [`HotKeys::hottest`].
    pub(super) fn hottest(&self, count: usize, now: Duration) -> Vec<v1::HotKey> {
        self.with_all_samples().hottest(count, now)
    }

    #[cold]
    #[inline(never)]
    fn sample(&self, key: &[u8]) {
        let Some(mut batch) = self.batches.own().try_lock() else {
            return;
        };
        if batch.len() < BATCH_SAMPLES {
            batch.push((key.into(), self.gap.load(Relaxed) + 1));
        }
        if batch.len() == BATCH_SAMPLES
            && let Some(mut hot_keys) = self.hot_keys.try_lock()
        {
            self.add_batch(&mut hot_keys, &mut batch);
        }
    }

    fn with_all_samples(&self) -> MutexGuard<'_, HotKeys> {
        let mut hot_keys = self.hot_keys.lock();
        for batch in self.batches.iter() {
            self.add_batch(&mut hot_keys, &mut batch.lock());
        }
        hot_keys
    }

    fn add_batch(&self, hot_keys: &mut HotKeys, batch: &mut Samples) {
        for (key, reads) in batch.drain(..) {
            hot_keys.add_sample(key, reads);
        }
        self.set_stride(hot_keys.stride());
    }

    fn set_stride(&self, stride: u64) {
        self.gap.store(stride - 1, Relaxed);
        self.skipped.store(u64::MAX - u64::MAX / stride, Relaxed);
    }
}

/// Omits the keys.
impl fmt::Debug for UpstreamReads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UpstreamReads").finish_non_exhaustive()
    }
}

impl<'a> WaitingRead<'a> {
    /// Begins a read that counts as failed unless it is settled.
    pub fn new(reads: Option<&'a UpstreamReads>, key: &'a [u8]) -> Self {
        let state = ReadState::Failed;
        Self { reads, key, state }
    }

    pub fn settle(mut self, state: ReadState) {
        self.state = state;
    }

    /// Leaves the count to the node that has answered the read.
    pub fn forwarded(mut self) {
        self.reads = None;
    }
}

impl Drop for WaitingRead<'_> {
    fn drop(&mut self) {
        if let Some(reads) = self.reads {
            reads.count(self.state, self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL_SECONDS: u64 = 10;

    /// Reads for the 10 s intervals in this range, and returns the hottest keys at their end. Of five reads,
    /// two are of `first`, one is of `second`, and two are of keys that are read once.
    fn run(
        reads: &UpstreamReads,
        intervals: std::ops::Range<u64>,
        per_second: u64,
        [first, second]: [&[u8]; 2],
    ) -> Vec<v1::HotKey> {
        let time = |intervals: u64| Duration::from_secs(intervals * INTERVAL_SECONDS);
        let per_interval = per_second * INTERVAL_SECONDS;
        for interval in intervals.clone() {
            for n in interval * per_interval..(interval + 1) * per_interval {
                let once = n.to_be_bytes();
                let keys: [&[u8]; 5] = [first, &once, second, first, &once];
                reads.count(ReadState::Fresh, keys[n as usize % 5]);
            }
            reads.end_interval(time(interval + 1));
        }
        reads.hottest(3, time(intervals.end))
    }

    fn assert_rate(found: &v1::HotKey, key: &[u8], expected: f64) {
        let error = (found.reads_per_second / expected - 1.0).abs();
        assert!(
            found.key == key && error < 0.15,
            "{found:?}, not {expected}"
        );
    }

    #[test]
    fn hottest_keys_and_their_rates_are_found_at_any_load() {
        for per_second in [5, 1_000, 500_000] {
            let reads = UpstreamReads::default();
            let hottest = run(&reads, 0..4, per_second, [b"a", b"b"]);
            assert_rate(&hottest[0], b"a", per_second as f64 * 0.4);
            assert_rate(&hottest[1], b"b", per_second as f64 * 0.2);
            // A key that was sampled by chance does not get the rate that its sample stands for.
            assert!(hottest[2..].iter().all(|it| it.reads_per_second < 0.1));
            assert_eq!(reads.totals()[0], 4 * INTERVAL_SECONDS * per_second);
        }
    }

    #[test]
    fn light_load_replaces_heavy_load_within_a_minute() {
        let reads = UpstreamReads::default();
        run(&reads, 0..3, 100_000, [b"a", b"b"]);
        let hottest = run(&reads, 3..9, 5, [b"c", b"d"]);
        assert_rate(&hottest[0], b"c", 2.0);
        assert_rate(&hottest[1], b"d", 1.0);
        assert!(run(&reads, 9..15, 0, [b"c", b"d"]).is_empty());
    }

    #[test]
    fn report_includes_the_incomplete_batches_of_other_threads() {
        let reads = UpstreamReads::default();
        for _ in 0..2 {
            let read = || (0..=BATCH_SAMPLES).for_each(|_| reads.count(ReadState::Fresh, b"k"));
            std::thread::scope(|scope| _ = scope.spawn(read));
        }
        let hottest = reads.hottest(1, Duration::from_secs(1));
        assert_eq!(
            hottest[0].reads_per_second,
            2.0 * (BATCH_SAMPLES + 1) as f64
        );
    }

    #[test]
    fn waiting_read_counts_once_and_as_failed_if_cancelled() {
        let reads = UpstreamReads::default();
        let waiting = || WaitingRead::new(Some(&reads), b"k");
        waiting().settle(ReadState::Miss);
        waiting().forwarded();
        drop(waiting());
        assert_eq!(reads.totals(), [0, 0, 0, 0, 1, 0, 1]);
    }
}
