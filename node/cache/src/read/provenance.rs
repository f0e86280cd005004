//! Records whether a read went to the upstream, for the `Cache-Status` and `X-Cache` headers.

use holdfast_fetch::FetchOutcome;
use holdfast_proto::timeline::Millis;

/// How a read was answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provenance {
    /// From the stored state, without waiting for the upstream.
    Cache,
    /// After asking for a fetch.
    Upstream(ForwardReason, FetchStatus),
    /// By the leader, which does not report whether it fetched.
    Unknown,
}

/// Why a read asked for a fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardReason {
    Miss,
    Stale,
    /// The request ruled out a fresh value, with `no_cache` or `max_age`.
    Request,
    /// The policy is `network_first`.
    Policy,
}

/// The result of the fetch that a read asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FetchStatus {
    Succeeded,
    /// The upstream was called, and failed or took too long.
    Failed {
        status: Option<u32>,
    },
    /// The upstream was not called, for example during backoff or without a leader.
    Skipped,
}

impl Provenance {
    /// Returns whether the read waited for a fetch that succeeded.
    pub fn is_fetched(self) -> bool {
        matches!(self, Self::Upstream(_, FetchStatus::Succeeded))
    }
}

impl FetchStatus {
    /// Classifies the fetch of a read that began at `began` and is served the stored value.
    pub(crate) fn of_fallback(outcome: &FetchOutcome, began: Millis) -> Self {
        match outcome {
            // Backoff repeats an earlier failure, and an open breaker reports a count of 0.
            FetchOutcome::Failed(failure) if failure.count > 0 && failure.at_ms >= began => {
                Self::Failed {
                    status: (failure.status != 0).then_some(failure.status),
                }
            }
            FetchOutcome::TimedOut => Self::Failed { status: None },
            _ => Self::Skipped,
        }
    }
}
