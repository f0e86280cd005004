//! Collects the background refreshes of an upstream that batches, so that they share calls.
//!
//! A collected key has no flight yet. A reader that needs it sooner starts one as usual.

use std::{collections::BTreeMap, time::Duration};

use holdfast_eviction::access_times::own_key;
use holdfast_proto::Key;
use parking_lot::Mutex;

use super::rank::FetchCause;

/// The collected keys, each with the highest cause for which it was requested.
pub(crate) type CollectedKeys = BTreeMap<Key, FetchCause>;

#[derive(Default)]
pub(crate) struct RefreshCollector(Mutex<Option<Collection>>);

struct Collection {
    keys: CollectedKeys,
    /// On the monotonic clock.
    until: Duration,
}

impl RefreshCollector {
    /// Holds a key back until `until` at the latest. Returns the keys if they now fill a batch.
    pub(crate) fn add(
        &self,
        key: &Key,
        cause: FetchCause,
        until: Duration,
        batch_keys: usize,
    ) -> Option<CollectedKeys> {
        let mut open = self.0.lock();
        let keys = CollectedKeys::new();
        let collection = open.get_or_insert(Collection { keys, until });
        collection.until = collection.until.min(until);
        let known = collection.keys.entry(own_key(key)?).or_insert(cause);
        *known = cause.max(*known);
        let full = open.take_if(|it| it.keys.len() >= batch_keys)?;
        Some(full.keys)
    }

    /// Returns the keys if their time is up.
    pub(crate) fn take_due(&self, now: Duration) -> Option<CollectedKeys> {
        Some(self.0.lock().take_if(|it| now >= it.until)?.keys)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_leave_with_a_full_batch_or_at_the_earliest_deadline() {
        let (collector, seconds) = (RefreshCollector::default(), Duration::from_secs);
        let add = |key: &'static str, until| {
            let full = collector.add(&Key::new(key).unwrap(), FetchCause::Due, seconds(until), 3);
            full.map(|keys| keys.len())
        };
        assert_eq!([add("a", 9), add("b", 5), add("a", 9)], [None; 3]);
        assert!(collector.take_due(seconds(4)).is_none());
        assert_eq!(collector.take_due(seconds(5)).unwrap().len(), 2);
        let results = [add("a", 9), add("b", 9), add("c", 9)];
        assert_eq!(results, [None, None, Some(3)]);
        assert!(collector.is_empty());
    }
}
