//! The retry rules: which failures are safe to retry, the backoff between rounds, and the
//! client-wide retry budget.

use std::time::Duration;

use holdfast_proto::reason;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Applied, Error, transport::deadline::now};

/// The first delay between rounds over the endpoints. An election usually takes a few rounds.
const BACKOFF_FIRST: Duration = Duration::from_millis(25);
/// The longest delay, unless a node requests a longer one.
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The number of overload rejections after which a call gives up.
const OVERLOADED_MAX: u32 = 3;

/// The retry rounds that each successful call adds to the budget.
const EARNED: f64 = 0.2;
/// The retry rounds added per second, even if no call succeeds.
const EARNED_A_SECOND: f64 = 10.0;
/// The maximum rounds in the budget.
const SAVED_MAX: f64 = 100.0;

/// Classifies a call by whether it is safe to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// Changes nothing.
    Read,
    /// A mutation with a request ID, which is applied at most once however often it is sent.
    IdempotentWrite,
    /// A mutation that a retry would apply again.
    Write,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    GiveUp,
    /// Try the next node immediately, or back off if all have been tried.
    NextNode,
    /// Retry after the delay that the node requested.
    After(Duration),
}

impl CallKind {
    pub(crate) fn is_mutation(self) -> bool {
        self != Self::Read
    }

    /// Returns true if an attempt with an unknown outcome may be retried.
    pub(crate) fn repeats_safely(self) -> bool {
        self != Self::Write
    }

    /// Decides what follows a failed attempt. `overloaded` counts the overload rejections so far,
    /// including this one.
    pub(crate) fn verdict(self, error: &Error, overloaded: u32) -> RetryDecision {
        if self.is_mutation() && error.applied() == Applied::Unknown && !self.repeats_safely() {
            return RetryDecision::GiveUp;
        }
        match error {
            Error::Connect { .. } => RetryDecision::NextNode,
            // A node that has long had no leader may be cut off from nodes that have one.
            Error::Unavailable { .. } if error.leaderless_for().is_some() => {
                RetryDecision::NextNode
            }
            // These reasons affect the whole cluster. Any other is local to the node, so another
            // node may respond now.
            Error::Unavailable {
                retry_after: Some(after),
                ..
            } if matches!(error.reason(), reason::NO_LEADER | reason::NO_QUORUM) => {
                RetryDecision::After(*after)
            }
            Error::Unavailable { .. } => RetryDecision::NextNode,
            // Retry only after a suggested delay, and only a few times: immediate retries would
            // keep the node overloaded.
            Error::Overloaded {
                retry_after: Some(after),
                ..
            } if overloaded < OVERLOADED_MAX => RetryDecision::After(*after),
            // Another node may still retain the changes.
            Error::OutOfRange { .. } if error.reason() == reason::COMPACTED => {
                RetryDecision::NextNode
            }
            // The node's share of the deadline passed, but the rest may suffice elsewhere.
            Error::Deadline { .. } if self == Self::Read => RetryDecision::NextNode,
            _ => RetryDecision::GiveUp,
        }
    }
}

/// Exponential backoff with up to 50% jitter, so that callers that failed together do not retry
/// together.
pub(crate) struct Backoff {
    rounds_left: u32,
    next: Duration,
}

impl Backoff {
    pub(crate) fn new(rounds: u32) -> Self {
        Self {
            rounds_left: rounds,
            next: BACKOFF_FIRST,
        }
    }

    /// Returns the next delay, or `None` if no rounds are left.
    pub(crate) fn pause(&mut self) -> Option<Duration> {
        self.rounds_left = self.rounds_left.checked_sub(1)?;
        let pause = self.next;
        self.next = (self.next * 2).min(BACKOFF_MAX);
        Some(pause.mul_f64(rand::random_range(0.5..=1.0)))
    }

    /// Adds a round, so that the next delay does not count against the limit.
    pub(crate) fn extend(&mut self) {
        self.rounds_left = self.rounds_left.saturating_add(1);
    }

    /// Switches to the longest delay, for when the retry budget is spent.
    pub(crate) fn slow_down(&mut self) {
        self.next = BACKOFF_MAX;
    }

    /// Like `pause`, but returns the delay that a node requested plus up to 25% jitter.
    pub(crate) fn pause_asked(&mut self, asked: Duration) -> Option<Duration> {
        self.rounds_left = self.rounds_left.checked_sub(1)?;
        Some(
            asked.saturating_add(
                asked
                    .min(BACKOFF_MAX)
                    .mul_f64(rand::random_range(0.0..=0.25)),
            ),
        )
    }
}

/// Limits the retries of all calls of a client, so that they do not multiply the load on a
/// struggling cluster. Once it is spent, calls use the longest backoff and do not retry overload.
pub(crate) struct RetryBudget(Mutex<BudgetBalance>);

struct BudgetBalance {
    rounds: f64,
    at: Instant,
}

impl Default for RetryBudget {
    fn default() -> Self {
        Self(Mutex::new(BudgetBalance {
            rounds: SAVED_MAX,
            at: now(),
        }))
    }
}

impl RetryBudget {
    /// Records a successful call.
    pub(crate) fn earn(&self) {
        let mut saved = self.0.lock();
        saved.rounds = (saved.rounds + EARNED).min(SAVED_MAX);
    }

    /// Spends one retry round. Returns false if the budget is empty.
    pub(crate) fn spend(&self) -> bool {
        self.spend_at(now())
    }

    fn spend_at(&self, now: Instant) -> bool {
        let mut saved = self.0.lock();
        let earned = now.saturating_duration_since(saved.at).as_secs_f64() * EARNED_A_SECOND;
        saved.rounds = (saved.rounds + earned).min(SAVED_MAX);
        saved.at = now;
        let is_left = saved.rounds >= 1.0;
        if is_left {
            saved.rounds -= 1.0;
        }
        is_left
    }
}

/// Returns true if the node has responded, but another node may do better.
pub(crate) fn is_local_to_node(error: &Error) -> bool {
    matches!(
        error.reason(),
        reason::NO_LEADER | reason::NO_QUORUM | reason::BEHIND | reason::NOT_READY
    )
}

/// Returns true if the error shows that the node should not be treated as the leader.
pub(crate) fn rules_out_leader(error: &Error) -> bool {
    match error {
        Error::Unavailable { .. } => {
            !matches!(error.reason(), reason::BEHIND | reason::UPSTREAM_FAILED)
        }
        // An unreachable node may still be the leader. It is in backoff but stays recorded.
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic::{Code, Status};
    use tonic_types::{ErrorDetails, StatusExt as _};

    use super::*;

    fn error(
        code: Code,
        why: &str,
        applied: Option<&str>,
        retry_after: Option<Duration>,
        kind: CallKind,
    ) -> Error {
        let metadata: HashMap<String, String> = applied
            .iter()
            .map(|&word| (reason::APPLIED.to_owned(), word.to_owned()))
            .collect();
        let mut details = ErrorDetails::with_error_info(why, reason::DOMAIN, metadata);
        if retry_after.is_some() {
            details.set_retry_info(retry_after);
        }
        Error::from_status(
            &Status::with_error_details(code, "", details),
            kind.is_mutation(),
        )
    }

    #[test]
    fn write_without_id_retries_only_if_unapplied() {
        let verdict = |kind: CallKind, applied| {
            kind.verdict(
                &error(Code::Unavailable, reason::NO_LEADER, applied, None, kind),
                0,
            )
        };
        assert_eq!(
            verdict(CallKind::Write, Some("no")),
            RetryDecision::NextNode
        );
        assert_eq!(
            verdict(CallKind::Write, Some("unknown")),
            RetryDecision::GiveUp
        );
        assert_eq!(verdict(CallKind::Write, None), RetryDecision::GiveUp);
        assert_eq!(
            verdict(CallKind::IdempotentWrite, Some("unknown")),
            RetryDecision::NextNode
        );
        assert_eq!(verdict(CallKind::Read, None), RetryDecision::NextNode);
        assert_eq!(
            CallKind::Write.verdict(&Error::connect("a", "refused", true), 0),
            RetryDecision::NextNode
        );
    }

    #[test]
    fn permanent_errors_are_not_retried() {
        for (code, why) in [
            (Code::InvalidArgument, reason::INVALID_FIELD),
            (Code::Unimplemented, reason::NOT_BUILT),
            (Code::ResourceExhausted, reason::TOO_LARGE),
            (Code::ResourceExhausted, reason::DISK_FULL),
            (Code::FailedPrecondition, reason::VERSION_CONFLICT),
            (Code::Internal, reason::INTERNAL),
            (Code::Unavailable, reason::UPSTREAM_FAILED),
        ] {
            for kind in [CallKind::Read, CallKind::IdempotentWrite, CallKind::Write] {
                assert_eq!(
                    kind.verdict(&error(code, why, Some("no"), None, kind), 0),
                    RetryDecision::GiveUp,
                    "{why}"
                );
            }
        }
    }

    #[test]
    fn overload_retries_follow_pushback_and_are_bounded() {
        let retry_after = Some(Duration::from_millis(40));
        let full = error(
            Code::ResourceExhausted,
            reason::OVERLOADED,
            None,
            retry_after,
            CallKind::Read,
        );
        assert_eq!(
            CallKind::Read.verdict(&full, 1),
            RetryDecision::After(Duration::from_millis(40))
        );
        assert_eq!(
            CallKind::Read.verdict(&full, OVERLOADED_MAX),
            RetryDecision::GiveUp
        );
        let silent = error(
            Code::ResourceExhausted,
            reason::OVERLOADED,
            None,
            None,
            CallKind::Read,
        );
        assert_eq!(CallKind::Read.verdict(&silent, 1), RetryDecision::GiveUp);
    }

    #[test]
    fn retry_budget_refills_with_responses_and_time() {
        let (budget, began) = (RetryBudget::default(), now());
        let spent = |at: Instant| (0..200).filter(|_| budget.spend_at(at)).count();
        assert_eq!(spent(began), 100);
        (0..50).for_each(|_| budget.earn());
        assert!((9..=10).contains(&spent(began)));
        assert!((19..=21).contains(&spent(began + Duration::from_secs(2))));
        let mut backoff = Backoff::new(1);
        backoff.slow_down();
        assert!(backoff.pause().unwrap() >= BACKOFF_MAX / 2);
    }

    #[test]
    fn pauses_grow_with_jitter_and_end() {
        let mut backoff = Backoff::new(8);
        let pauses: Vec<_> = std::iter::from_fn(|| backoff.pause()).collect();
        assert_eq!(pauses.len(), 8);
        assert!(pauses[0] >= BACKOFF_FIRST / 2 && pauses[0] <= BACKOFF_FIRST);
        assert!(pauses.iter().all(|pause| *pause <= BACKOFF_MAX));
        assert!(pauses[7] >= BACKOFF_MAX / 2);
        assert!(Backoff::new(0).pause().is_none());
        let asked = Backoff::new(1)
            .pause_asked(Duration::from_millis(100))
            .unwrap();
        assert!(asked >= Duration::from_millis(100) && asked <= Duration::from_millis(125));
    }
}
