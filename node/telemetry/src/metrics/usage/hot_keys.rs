//! Estimates an upstream's most read keys on this node, over the last 30 to 60 seconds.
//!
//! The stride between samples follows the load, and each sample stands for that many reads. The time and
//! the memory that this takes are therefore bounded, and a light load is counted exactly.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use holdfast_proto::v1;

/// The time between two calls of [`HotKeys::end_interval`].
const INTERVAL: Duration = Duration::from_secs(10);
const INTERVALS_PER_GENERATION: u32 = 3;
const SAMPLES_PER_INTERVAL: u64 = 512;
/// The stride grows by one for this many reads beyond those of the previous interval.
const EXCESS_READS_PER_STEP: u64 = 128;
/// A full generation drops the colder half of its keys.
const KEYS_MAX: usize = 512;
/// Among very many keys, some get fewer samples than this by chance.
const SAMPLES_MIN: u64 = 5;

/// Times are monotonic.
#[derive(Default)]
pub(super) struct HotKeys {
    current: Generation,
    previous: Generation,
    interval_began: Duration,
    /// The estimated reads in this interval, and in the one before.
    reads: u64,
    reads_before: u64,
}

#[derive(Default)]
struct Generation {
    keys: HashMap<Box<[u8]>, KeySamples>,
    /// The intervals that have ended, from the first with a read.
    intervals: u32,
}

#[derive(Clone, Copy, Default)]
struct KeySamples {
    samples: u64,
    reads: u64,
}

impl HotKeys {
    /// Returns the number of reads that the next sample stands for.
    pub(super) fn stride(&self) -> u64 {
        let excess = self.reads.saturating_sub(self.reads_before);
        1 + self.reads_before / SAMPLES_PER_INTERVAL + excess / EXCESS_READS_PER_STEP
    }

    /// Adds a sample that stands for a number of `reads`.
    pub(super) fn add_sample(&mut self, key: Box<[u8]>, reads: u64) {
        self.reads += reads;
        let sample = KeySamples { samples: 1, reads };
        let keys = &mut self.current.keys;
        if let Some(known) = keys.get_mut(&key) {
            return known.add(sample);
        }
        if keys.len() >= KEYS_MAX {
            let mut counts: Vec<u64> = keys.values().map(|it| it.reads).collect();
            let (_, &mut median, _) = counts.select_nth_unstable(KEYS_MAX / 2);
            keys.retain(|_, it| it.reads > median);
        }
        keys.insert(key, sample);
    }

    /// Adapts the stride to the interval's load, and forgets old samples.
    pub(super) fn end_interval(&mut self, now: Duration) {
        self.interval_began = now;
        self.reads_before = std::mem::take(&mut self.reads);
        if self.current.keys.is_empty() && self.previous.keys.is_empty() {
            (self.current.intervals, self.previous.intervals) = (0, 0);
            return;
        }
        self.current.intervals += 1;
        if self.current.intervals == INTERVALS_PER_GENERATION {
            self.previous = std::mem::take(&mut self.current);
        }
    }

    /// Returns up to `count` keys, the most read first.
    pub(super) fn hottest(&self, count: usize, now: Duration) -> Vec<v1::HotKey> {
        let mut keys: HashMap<&[u8], KeySamples> = HashMap::new();
        for (key, samples) in self.previous.keys.iter().chain(&self.current.keys) {
            keys.entry(key).or_default().add(*samples);
        }
        let mut keys = Vec::from_iter(keys);
        keys.retain(|(_, it)| it.samples >= SAMPLES_MIN || it.samples == it.reads);
        keys.sort_unstable_by_key(|&(key, it)| (std::cmp::Reverse(it.reads), key));
        let ended = INTERVAL * (self.previous.intervals + self.current.intervals);
        let elapsed = ended + now.saturating_sub(self.interval_began).min(INTERVAL);
        let hottest = keys.into_iter().take(count).map(|(key, it)| v1::HotKey {
            key: Bytes::copy_from_slice(key),
            reads_per_second: it.reads as f64 / elapsed.as_secs_f64().max(1.0),
        });
        hottest.collect()
    }
}

impl KeySamples {
    fn add(&mut self, other: Self) {
        self.samples += other.samples;
        self.reads += other.reads;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_neither_grows_the_summary_nor_displaces_a_hot_key() {
        let mut hot_keys = HotKeys::default();
        for n in 0..1_500_u32 {
            hot_keys.add_sample(n.to_be_bytes().into(), hot_keys.stride());
            if n % 20 == 0 {
                hot_keys.add_sample((*b"hot").into(), hot_keys.stride());
            }
            assert!(hot_keys.current.keys.len() <= KEYS_MAX);
        }
        assert_eq!(hot_keys.hottest(1, INTERVAL)[0].key, "hot");
    }
}
