//! The outcomes of a fetch and of its commit, and their wire form.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::{
    Key, Revision,
    peer::{FetchRefused, UnstoredValue, fetch_response},
    timeline::Millis,
    v1::FailureClass,
};
use holdfast_raft::Replica;

use crate::failure::Failure;

/// The content type of an unstored value that stands for the upstream's "not found".
pub const NOT_FOUND_TYPE: &str = "application/vnd.holdfast.not-found";

/// The outcome that a fetch reports to its waiters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchOutcome {
    /// The key is up to date at this revision of its shard. Wait for the revision, then read.
    Committed { revision: Revision },
    /// The value was fetched but not stored, or not in time.
    Unstored {
        value: Bytes,
        content_type: String,
        /// The tags that it would be stored with.
        tags: Vec<String>,
        /// The value reflects the changes up to this revision. It is obsolete for a reader that arrives
        /// after a later change to the key or to one of these tags.
        started: Revision,
        /// Why it is not stored. Unspecified if the commit is slow, has failed or was overtaken.
        class: FailureClass,
    },
    /// The upstream failed, now or recently.
    Failed(Failure),
    /// The upstream was not called: too many fetches run or wait.
    Overloaded,
    /// The deadline passed during the upstream call. The fetch continues.
    TimedOut,
    /// The deadline of a linearizable read passed during the commit of the upstream's response.
    CommitPending,
    /// The leader's policies name no upstream for this key.
    NoPolicy,
    /// The key's shard has no leader, or the node that got the request no longer leads.
    NotLeading,
}

/// An outcome with the times of the upstream response behind it. A waiter may join long after that
/// response, while its commit is slow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchReport {
    pub outcome: FetchOutcome,
    /// `None` if no response produced the outcome.
    pub times: Option<FetchTimes>,
    /// For a timeout, when this node learned of the call, on the monotonic clock.
    pub(crate) unanswered_since: Option<Duration>,
    /// The response may yet be stored. Until then, other reads still see the value that it replaces.
    pub is_committing: bool,
}

/// The log times of an upstream response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchTimes {
    /// The value ages from here, as it does once it is stored.
    pub fetched_at: Millis,
    pub answered_at: Millis,
}

impl FetchTimes {
    /// Returns the value's age. A follower's time may still be before the response's.
    pub fn age_at(self, now: Millis) -> Millis {
        now.max(self.answered_at).saturating_sub(self.fetched_at)
    }
}

impl From<FetchOutcome> for FetchReport {
    fn from(outcome: FetchOutcome) -> Self {
        Self {
            outcome,
            times: None,
            unanswered_since: None,
            is_committing: false,
        }
    }
}

/// How fresh a result the caller of a fetch requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Need {
    /// Accepts a stored value that is not due, without calling the upstream.
    IfDue,
    /// Requires a response from the upstream. A call that is already in flight counts.
    Anew,
    /// Requires a full fetch that starts after this request, for an explicit refresh or a change
    /// notification. Ignores the key's backoff, but not a pause or an open breaker.
    Newest,
}

impl Need {
    /// Returns false if the flight skipped the upstream for a reason that this need overrides. The
    /// flight decided that before the caller joined it, so another flight has to run.
    pub(crate) fn is_met_by(self, outcome: &FetchOutcome, is_called: bool) -> bool {
        match outcome {
            _ if is_called => true,
            FetchOutcome::Committed { .. } => self == Self::IfDue,
            FetchOutcome::Failed(failure) if self == Self::Newest => matches!(
                failure.class,
                FailureClass::Paused | FailureClass::Breaker | FailureClass::Refused
            ),
            _ => true,
        }
    }
}

/// Which fetched values the consistency level of a read accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FetchConsistency {
    /// Also those that this node fetches in failover mode.
    Local,
    /// Those that the leader fetches, whether or not it stores them.
    Leader,
    /// Like `Leader`, but no unstored value that a later read could go back from.
    Linearizable,
}

/// A reader's requirements for the fetch that it requests.
#[derive(Debug, Clone, Copy)]
pub struct FetchTerms {
    pub need: Need,
    pub consistency: FetchConsistency,
    /// The reader takes the stored value rather than wait in a congested queue.
    pub has_fallback: bool,
}

impl FetchTerms {
    pub(crate) fn new(need: Need, consistency: FetchConsistency) -> Self {
        Self {
            need,
            consistency,
            has_fallback: false,
        }
    }
}

/// The outcome of committing a fetched value.
pub(crate) enum CommitOutcome {
    Stored(Revision),
    /// The key was invalidated during the fetch, so the value is stored as stale.
    Overtaken,
    /// The value is discarded, usually because the key was written during the fetch.
    Fenced,
    /// The value cannot be stored. Waiters still get it, and the next refresh backs off with this class.
    Unstored(FailureClass),
    /// The commit has failed, but its log entry may still be applied.
    Unknown,
    /// A newer fill of the key has taken its place before it was proposed.
    Replaced,
}

/// Encodes an outcome for a follower.
impl From<FetchOutcome> for fetch_response::Result {
    fn from(outcome: FetchOutcome) -> Self {
        let mut refused = FetchRefused::default();
        match outcome {
            FetchOutcome::Committed { revision } => return Self::CommittedRevision(revision),
            FetchOutcome::Unstored {
                value,
                content_type,
                tags,
                started,
                class,
            } => {
                return Self::Unstored(UnstoredValue {
                    value,
                    content_type,
                    class: class.into(),
                    tags,
                    current_revision: Some(started),
                });
            }
            FetchOutcome::Failed(failure) => {
                refused.class = failure.class.into();
                refused.status = failure.status;
                refused.count = failure.count;
                refused.at_ms = failure.at_ms;
                refused.next_attempt_ms = failure.next_attempt_ms;
            }
            FetchOutcome::Overloaded => refused.class = FailureClass::Overloaded.into(),
            FetchOutcome::TimedOut | FetchOutcome::CommitPending => refused.timed_out = true,
            FetchOutcome::NoPolicy => refused.no_policy = true,
            FetchOutcome::NotLeading => refused.not_leader = true,
        }
        Self::Refused(refused)
    }
}

/// Decodes an outcome that the leader has already checked against its own state.
impl From<fetch_response::Result> for FetchOutcome {
    fn from(result: fetch_response::Result) -> Self {
        match result {
            fetch_response::Result::CommittedRevision(revision) => Self::Committed { revision },
            fetch_response::Result::Unstored(unstored) => Self::Unstored {
                class: unstored.class(),
                value: unstored.value,
                content_type: unstored.content_type,
                tags: unstored.tags,
                started: unstored.current_revision.unwrap_or_default(),
            },
            fetch_response::Result::Refused(refused) => Self::refused(&refused),
        }
    }
}

impl FetchOutcome {
    /// Returns whether this is an unstored value that lacks a change up to `arrived_at`, which is the
    /// revision that `replica` had applied when a reader arrived.
    pub(crate) async fn is_obsolete(
        &self,
        replica: &Replica,
        key: &Key,
        arrived_at: Revision,
    ) -> bool {
        match self {
            Self::Unstored { started, tags, .. } if arrived_at > *started => {
                replica.changed_since(key, tags, *started).await
            }
            _ => false,
        }
    }

    fn refused(refused: &FetchRefused) -> Self {
        match refused.class() {
            _ if refused.not_leader => Self::NotLeading,
            _ if refused.no_policy => Self::NoPolicy,
            _ if refused.timed_out => Self::TimedOut,
            FailureClass::Overloaded => Self::Overloaded,
            class => Self::Failed(Failure {
                class,
                status: refused.status,
                count: refused.count,
                at_ms: refused.at_ms,
                next_attempt_ms: refused.next_attempt_ms,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_refresh_rejects_an_unfetched_commit() {
        let committed = FetchOutcome::Committed { revision: 7 };
        assert!(Need::IfDue.is_met_by(&committed, false));
        assert!(Need::Anew.is_met_by(&committed, true));
        assert!(!Need::Anew.is_met_by(&committed, false));
        // Else it would ask for ever what is refused at once.
        for refused in [
            FetchOutcome::NoPolicy,
            FetchOutcome::Overloaded,
            FetchOutcome::NotLeading,
            FetchOutcome::TimedOut,
        ] {
            assert!(Need::Anew.is_met_by(&refused, false), "{refused:?}");
        }
    }

    #[test]
    fn explicit_refresh_does_not_accept_a_remembered_failure() {
        let failed = |class| FetchOutcome::Failed(Failure::unstored(class, 1, 0));
        assert!(!Need::Newest.is_met_by(&failed(FailureClass::Connect), false));
        assert!(Need::Newest.is_met_by(&failed(FailureClass::Connect), true));
        assert!(Need::Newest.is_met_by(&failed(FailureClass::Refused), false));
        assert!(Need::Anew.is_met_by(&failed(FailureClass::Connect), false));
    }

    #[test]
    fn fetch_outcomes_round_trip_through_protobuf() {
        let failure = Failure {
            class: FailureClass::Status,
            status: 503,
            count: 4,
            at_ms: 1_000,
            next_attempt_ms: 9_000,
        };
        for outcome in [
            FetchOutcome::Committed { revision: 7 },
            FetchOutcome::Unstored {
                value: Bytes::from_static(b"v"),
                content_type: "text/plain".into(),
                tags: vec!["t".into()],
                started: 7,
                class: FailureClass::TooLarge,
            },
            FetchOutcome::Failed(failure),
            FetchOutcome::Overloaded,
            FetchOutcome::TimedOut,
            FetchOutcome::NoPolicy,
            FetchOutcome::NotLeading,
        ] {
            let encoded = fetch_response::Result::from(outcome.clone());
            assert_eq!(FetchOutcome::from(encoded), outcome);
        }
    }
}
