//! A call's deadline, which all of its attempts share.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    began: Instant,
    total: Duration,
}

/// Reads the client's only clock. It is monotonic and is never compared with a node's clock.
#[allow(
    clippy::disallowed_methods,
    reason = "a deadline of real waiting on the network; the client has no Clock handed down, and depends on no raft"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}

impl Deadline {
    /// Starts a deadline. `total` is capped at a century, so that adding it cannot overflow.
    pub(crate) fn after(total: Duration) -> Self {
        const CENTURY: Duration = Duration::from_secs(100 * 366 * 86_400);
        Self {
            began: now(),
            total: total.min(CENTURY),
        }
    }

    pub(crate) fn left(&self) -> Duration {
        self.total.saturating_sub(self.began.elapsed())
    }

    pub(crate) fn began(&self) -> Instant {
        self.began
    }

    pub(crate) fn total(&self) -> Duration {
        self.total
    }
}
