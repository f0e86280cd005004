//! Bounds the lag of the holders that answer a task's routed reads, for `redis.max_staleness`. A session's
//! reads already use their consistency level for its token, so the bound travels beside it.

use std::time::Duration;

use holdfast_error::Error;
use holdfast_raft::ReadError;

tokio::task_local! {
    static MAX_LAG: Option<Duration>;
}

/// Runs `work`, whose routed reads skip the holders that may be more than `max_lag` behind.
pub fn scope<F: Future>(max_lag: Option<Duration>, work: F) -> impl Future<Output = F::Output> {
    MAX_LAG.scope(max_lag, work)
}

pub(crate) fn current() -> Option<Duration> {
    MAX_LAG.try_with(|max_lag| *max_lag).ok().flatten()
}

/// Fails with BEHIND if a holder's lag is unknown or exceeds `most`.
pub(crate) fn check(lag: Option<Duration>, most: Duration) -> Result<(), Error> {
    if lag.is_some_and(|lag| lag <= most) {
        return Ok(());
    }
    Err(ReadError::TooOld { lag, most }.into())
}
