//! Turns the outcome of a failed fetch into its reader's error.

use std::time::Duration;

use holdfast_error::{Error, UpstreamFailure};
use holdfast_fetch::FetchOutcome;
use holdfast_proto::{reason, timeline::Millis, v1::FailureClass};

/// The context for the error of a read whose fetch did not succeed.
pub(super) struct FailedRead<'a> {
    pub(super) upstream: &'a str,
    pub(super) now: Millis,
    /// The request's deadline was shorter than the policy's `hard_timeout`.
    pub(super) is_client_deadline: bool,
    /// A value is stored, but the request does not accept it.
    pub(super) has_value: bool,
}

impl FailedRead<'_> {
    pub(super) fn error(&self, outcome: FetchOutcome) -> Error {
        let upstream = self.upstream;
        let failed = |class, status, next_attempt| {
            Error::upstream_failed(UpstreamFailure {
                upstream,
                class,
                status,
                next_attempt,
                has_value: self.has_value,
            })
        };
        match outcome {
            FetchOutcome::Failed(failure) => {
                let wait_ms = failure.next_attempt_ms.saturating_sub(self.now);
                let next_attempt = Duration::from_millis(wait_ms);
                failed(failure.class, failure.status, Some(next_attempt))
            }
            FetchOutcome::TimedOut if self.is_client_deadline => {
                Error::deadline().with(reason::UPSTREAM, upstream)
            }
            FetchOutcome::TimedOut => failed(FailureClass::Timeout, 0, None),
            FetchOutcome::CommitPending => {
                let message = format!(
                    "upstream `{upstream}` has responded, but its value was not committed in time; \
                     retry, or read with SESSION consistency"
                );
                Error::new(reason::DEADLINE, message).with(reason::UPSTREAM, upstream)
            }
            FetchOutcome::Overloaded => {
                let message =
                    format!("too many fetches from upstream `{upstream}` are in flight or waiting");
                Error::new(reason::OVERLOADED, message).with(reason::UPSTREAM, upstream)
            }
            // The remaining outcomes are not the upstream's fault.
            _ => Error::no_leader().with(reason::UPSTREAM, upstream),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_error::Code;
    use holdfast_fetch::Failure;

    use super::*;

    const READER: FailedRead<'_> = FailedRead {
        upstream: "profiles",
        now: 10_000,
        is_client_deadline: false,
        has_value: false,
    };

    fn error_for(outcome: FetchOutcome) -> Error {
        READER.error(outcome)
    }

    #[test]
    fn fetch_outcomes_map_to_read_errors() {
        let failure = |class| Failure {
            class,
            status: 0,
            count: 1,
            at_ms: 9_000,
            next_attempt_ms: 12_500,
        };
        let failed = error_for(FetchOutcome::Failed(failure(FailureClass::Connect)));
        assert_eq!(
            (failed.code(), failed.reason()),
            (Code::Unavailable, reason::UPSTREAM_FAILED)
        );
        assert_eq!(
            (
                failed.metadata(reason::UPSTREAM),
                failed.metadata(reason::CLASS)
            ),
            (Some("profiles"), Some("CONNECT"))
        );

        assert_eq!(
            error_for(FetchOutcome::Overloaded).code(),
            Code::ResourceExhausted
        );
        assert_eq!(
            error_for(FetchOutcome::NotLeading).reason(),
            reason::NO_LEADER
        );
    }

    #[test]
    fn client_deadline_differs_from_hard_timeout() {
        let hard_timeout = error_for(FetchOutcome::TimedOut);
        assert_eq!(
            (hard_timeout.code(), hard_timeout.metadata(reason::CLASS)),
            (Code::Unavailable, Some("TIMEOUT"))
        );
        let is_client_deadline = FailedRead {
            is_client_deadline: true,
            ..READER
        };
        assert_eq!(
            is_client_deadline.error(FetchOutcome::TimedOut).code(),
            Code::DeadlineExceeded
        );
    }
}
