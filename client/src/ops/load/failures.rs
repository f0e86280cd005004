//! Keeps a loader's error for the callers that arrive during its backoff, and no longer, because an error
//! can hold a connection.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::Instant};

use super::loader::SharedError;
use crate::{LastError, transport::deadline::now};

const FAILURES_MAX: usize = 1024;
/// How long it may take to report a failure to the cluster.
const REPORT_TIME: Duration = Duration::from_secs(1);

/// The latest error of each key. Errors are dropped outside the lock, since that runs the application's code.
#[derive(Default)]
pub(super) struct Failures(Arc<Mutex<HashMap<Bytes, KeptError>>>);

struct KeptError {
    error: SharedError,
    kept_at: Instant,
    /// Removes this entry, and is aborted with it.
    _timer: JoinSet<()>,
}

impl Failures {
    /// Keeps the error until a backoff that starts now has ended.
    pub(super) fn keep(&self, key: &Bytes, error: SharedError, backoff: Duration) {
        let kept_at = now();
        let mut errors = self.0.lock();
        let mut timer = JoinSet::new();
        let weak = Arc::downgrade(&self.0);
        let timer_key = key.clone();
        timer.spawn(async move {
            tokio::time::sleep(backoff.saturating_add(REPORT_TIME)).await;
            if let Some(errors) = weak.upgrade() {
                let mut errors = errors.lock();
                let is_same = errors.get(&timer_key).map(|kept| kept.kept_at) == Some(kept_at);
                let _expired = is_same.then(|| errors.remove(&timer_key));
                drop(errors);
            }
        });
        let kept = KeptError {
            error,
            kept_at,
            _timer: timer,
        };
        let mut _displaced = errors.insert(key.clone(), kept);
        if errors.len() > FAILURES_MAX {
            let oldest = errors.iter().min_by_key(|(_, kept)| kept.kept_at);
            let oldest = oldest.map(|(key, _)| key.clone());
            _displaced = oldest.and_then(|key| errors.remove(&key));
        }
        drop(errors);
    }

    pub(super) fn forget(&self, key: &Bytes) {
        let _forgotten = self.0.lock().remove(key);
    }

    /// Returns the error of this client's load, if that is recent enough to have caused the backoff.
    pub(super) fn cause(&self, key: &Bytes, backoff: &LastError) -> Option<SharedError> {
        let length = backoff.next_attempt?.duration_since(backoff.at?).ok()?;
        let errors = self.0.lock();
        let kept = errors.get(key)?;
        (kept.kept_at.elapsed() <= length + REPORT_TIME).then(|| kept.error.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn errors_are_bounded_and_end_with_the_client() {
        let failures = Failures::default();
        let error = Arc::new(());
        let kept = || Arc::strong_count(&error) - 1;
        let keep =
            |key: usize| failures.keep(&key.to_string().into(), error.clone(), Duration::MAX);
        keep(0);
        keep(0);
        assert_eq!(kept(), 1);
        (0..2 * FAILURES_MAX).for_each(keep);
        assert_eq!(kept(), FAILURES_MAX);
        drop(failures);
        assert_eq!(kept(), 0);
    }
}
