//! Remembers which deletions were the results of calls, and when those calls began.
//!
//! The log shows a withdrawal as any other deletion, which would fence even the fill of a later call. The leader
//! commits the withdrawals, so it can tell. One that it has forgotten, or that its predecessor has committed, fences.

use holdfast_proto::{Revision, ShardId, timeline::Millis};
use holdfast_raft::{Clock, EntryChange};

use super::recent::RecentKeys;

pub(crate) struct Withdrawals(RecentKeys);

impl Withdrawals {
    pub(super) fn new(clock: Clock) -> Self {
        Self(RecentKeys::new(clock))
    }

    /// Records that the deletion at `revision` stands for a call that began at this log time.
    pub(crate) fn add(&self, shard: ShardId, revision: Revision, started_at: Millis) {
        self.0
            .set(&id_of(shard, revision), Some(&started_at.to_le_bytes()));
    }

    /// Describes the change at `revision` as a call's result, if it is a known withdrawal.
    pub(super) fn get(&self, shard: ShardId, revision: Revision) -> Option<EntryChange> {
        let started_at = self.0.get(&id_of(shard, revision))?;
        Some(EntryChange::Fetched {
            fetched_at: Millis::from_le_bytes(started_at[..].try_into().ok()?),
            stored_at: Millis::MAX,
            is_stale: false,
        })
    }
}

fn id_of(shard: ShardId, revision: Revision) -> [u8; 16] {
    (u128::from(shard) << Revision::BITS | u128::from(revision)).to_le_bytes()
}
