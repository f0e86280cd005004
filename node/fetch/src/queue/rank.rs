//! The order in which waiting fetches get their turn.

use std::cmp::Ordering;

use holdfast_policy::{Policy, Priority};

/// Why a key is fetched, in ascending order of priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FetchCause {
    /// A change notification for it may have been lost.
    Recovery,
    /// Its policy lists it for warm-up.
    Warm,
    /// It is due, and is refreshed even without readers.
    Always,
    /// It is due, and has had enough reads.
    Due,
    /// A change overtook its last fetch.
    Repeat,
    /// A reader used it past its refresh point.
    Requested,
    /// A reader has no value.
    Miss,
}

/// A flight's queue priority. Misses come first and recovery last. Within these and among the refreshes
/// between them, the policy's priority decides before the cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FetchRank {
    pub(crate) cause: FetchCause,
    pub(crate) priority: Priority,
}

impl FetchRank {
    pub fn new(policy: &Policy, cause: FetchCause) -> Self {
        Self {
            cause,
            priority: policy.priority,
        }
    }
}

impl Ord for FetchRank {
    fn cmp(&self, other: &Self) -> Ordering {
        let order = |&Self { cause, priority }: &Self| {
            let (is_miss, is_recovery) = (cause == FetchCause::Miss, cause == FetchCause::Recovery);
            (is_miss, !is_recovery, priority, cause)
        };
        order(self).cmp(&order(other))
    }
}

impl PartialOrd for FetchRank {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
