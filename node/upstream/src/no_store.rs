//! Remembers that an origin answered `no-store` for a key whose policy asks for `stale_if_error`.
//! Nothing is stored then, so nothing can be served during an outage.

use std::time::Duration;

use holdfast_proto::Key;
use parking_lot::Mutex;

/// A response counts for this long, unless a later one for its key may be stored.
const COUNTS_FOR: Duration = Duration::from_secs(10 * 60);

/// The latest such response of one upstream. Times are monotonic.
#[derive(Debug, Default)]
pub struct NoStoreTracker(Mutex<Option<(Key, Duration)>>);

impl NoStoreTracker {
    /// Records a response for `key`. Returns true if it begins a period of lost protection.
    pub fn record(&self, key: &Key, cancels_protection: bool, now: Duration) -> bool {
        if !cancels_protection {
            self.0.lock().take_if(|(known, _)| *known == *key);
            return false;
        }
        let before = self.0.lock().replace((key.clone(), now));
        before.is_none_or(|(_, at)| now >= at + COUNTS_FOR)
    }

    /// Returns the key that most recently lost its protection, if that still counts.
    pub fn unprotected_key(&self, now: Duration) -> Option<Key> {
        let (key, at) = self.0.lock().clone()?;
        (now < at + COUNTS_FOR).then_some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_store_counts_until_its_key_is_storable_or_it_is_old() {
        let [secret, public] = ["secret", "public"].map(|key| Key::new(key.to_owned()).unwrap());
        let (tracker, start) = (NoStoreTracker::default(), Duration::ZERO);
        assert!(tracker.record(&secret, true, start));
        assert!(!tracker.record(&secret, true, start));
        tracker.record(&public, false, start);
        assert_eq!(tracker.unprotected_key(start), Some(secret.clone()));
        assert_eq!(tracker.unprotected_key(COUNTS_FOR), None);
        tracker.record(&secret, false, start);
        assert_eq!(tracker.unprotected_key(start), None);
    }
}
