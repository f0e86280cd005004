//! Decides which keys the policies refresh, and when a value is due.

use bytes::Bytes;
use holdfast_policy::Policy;
use holdfast_proto::{
    timeline::{Millis, after},
    v1::Origin,
};
use holdfast_raft::View;

/// The error that rounding down can add to the difference of two instants.
pub const ROUNDING_MS: Millis = 2;

/// Returns whether a value is past its refresh point under `policy`.
pub fn is_due(view: &View, policy: &Policy, now: Millis) -> bool {
    now >= due_at(view, policy)
}

/// Returns a value's refresh point under `policy`. A value set through a node that had no policy for
/// the key is plain and has none of its own, so it is due when a fetched one would be.
#[inline]
pub fn due_at(view: &View, policy: &Policy) -> Millis {
    let timeline = view.timeline();
    if view.origin() == Origin::Plain {
        after(timeline.fetched_at, policy.refresh_after_plain())
    } else {
        timeline.due_at()
    }
}

/// Returns disjoint prefixes that cover all keys of the policies.
pub(crate) fn covering_prefixes<'p>(policies: impl Iterator<Item = &'p Policy>) -> Vec<Bytes> {
    let mut prefixes: Vec<Bytes> = policies
        .map(|policy| policy.pattern.literal_prefix().into())
        .collect();
    prefixes.sort();
    prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
    prefixes
}
