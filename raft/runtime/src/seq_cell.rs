//! A cell for small values that every request reads and every heartbeat writes.
//!
//! It is a sequence lock with two slots. A writer fills the slot that is not current and then
//! switches to it, so a reader never waits, even for a writer that is descheduled. A write does not
//! allocate, and its cost does not grow with the number of threads.

use std::{
    array,
    marker::PhantomData,
    sync::atomic::{AtomicU64, Ordering, fence},
    time::Duration,
};

use parking_lot::Mutex;

/// A value that converts to and from `N` words.
pub trait Words<const N: usize> {
    fn to_words(&self) -> [u64; N];
    fn from_words(words: [u64; N]) -> Self;
}

pub struct SeqCell<T, const N: usize> {
    /// The number of completed writes. Its lowest bit selects the current slot.
    version: AtomicU64,
    slots: [[AtomicU64; N]; 2],
    writer: Mutex<()>,
    value: PhantomData<T>,
}

impl<T: Words<N>, const N: usize> SeqCell<T, N> {
    pub fn new(value: T) -> Self {
        Self {
            version: AtomicU64::new(0),
            slots: [value.to_words(); 2].map(|words| words.map(AtomicU64::new)),
            writer: Mutex::new(()),
            value: PhantomData,
        }
    }

    #[inline]
    pub fn read(&self) -> T {
        loop {
            let version = self.version.load(Ordering::Acquire);
            let slot = self.slot(version);
            let words: [u64; N] = array::from_fn(|at| slot[at].load(Ordering::Relaxed));
            fence(Ordering::Acquire);
            if self.version.load(Ordering::Relaxed) == version {
                return T::from_words(words);
            }
        }
    }

    pub fn set(&self, value: T) {
        self.update(|current| *current = value);
    }

    /// Applies `change` and returns its result. Other writers wait meanwhile.
    pub fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let _writer = self.writer.lock();
        let mut value = self.read();
        let result = change(&mut value);
        let next = self.version.load(Ordering::Relaxed) + 1;
        // A slow reader that sees one of these stores must also see that its version is outdated.
        fence(Ordering::Release);
        for (cell, word) in self.slot(next).iter().zip(value.to_words()) {
            cell.store(word, Ordering::Relaxed);
        }
        self.version.store(next, Ordering::Release);
        result
    }

    fn slot(&self, version: u64) -> &[AtomicU64; N] {
        &self.slots[(version & 1) as usize]
    }
}

impl<T: Words<N> + Default, const N: usize> Default for SeqCell<T, N> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

/// Converts to nanoseconds, which saturate after 584 years.
#[inline]
pub fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Encodes an optional instant, with 0 for `None`.
#[inline]
pub fn instant_to_word(instant: Option<Duration>) -> u64 {
    instant.map_or(0, |instant| nanos(instant).saturating_add(1))
}

#[inline]
pub fn instant_from_word(word: u64) -> Option<Duration> {
    word.checked_sub(1).map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Counters([u64; 8]);

    impl Words<8> for Counters {
        fn to_words(&self) -> [u64; 8] {
            self.0
        }

        fn from_words(words: [u64; 8]) -> Self {
            Self(words)
        }
    }

    #[test]
    fn reader_does_not_wait_for_a_writer() {
        let cell = SeqCell::<Counters, 8>::new(Counters([1; 8]));
        let seen = cell.update(|counters| {
            counters.0 = [2; 8];
            cell.read().0
        });
        assert_eq!((seen, cell.read().0), ([1; 8], [2; 8]));
    }

    #[test]
    fn concurrent_updates_are_neither_torn_nor_lost() {
        const UPDATES: u64 = 50_000;
        let cell = SeqCell::<Counters, 8>::default();
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    for _ in 0..UPDATES {
                        cell.update(|counters| counters.0 = counters.0.map(|count| count + 1));
                        let seen = cell.read().0;
                        assert_eq!(seen, [seen[0]; 8]);
                    }
                });
            }
        });
        assert_eq!(cell.read().0, [3 * UPDATES; 8]);
    }

    #[test]
    fn instant_zero_differs_from_none() {
        for instant in [None, Some(Duration::ZERO), Some(Duration::new(7, 9))] {
            assert_eq!(instant_from_word(instant_to_word(instant)), instant);
        }
    }
}
