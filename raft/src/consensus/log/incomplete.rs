//! The `Incomplete` mark of a replica that a move created or emptied.
//!
//! ```text
//! no replica ─► marked ─► complete ─► dropped ─► marked ─► …
//! ```
//! Emptying a log forgets entries that it acknowledged, as a failing disk does, and has the same
//! remedy: see [`ShardLog::lost_acknowledged`]. The vote is never forgotten.

use std::{io, sync::atomic::Ordering};

use holdfast_proto::{
    ShardId,
    peer::{IncompleteRecord, LogId},
};
use openraft::entry::RaftEntry as _;
use tokio::sync::oneshot;

use super::{ShardLog, SharedLog, mark, thread::Write};
use crate::{consensus::types::log_id_to, storage::LogMark};

impl SharedLog {
    /// Reads a shard's mark. Blocks.
    pub(crate) fn incomplete(&self, shard: ShardId) -> io::Result<Option<IncompleteRecord>> {
        mark(self.inner.store()?.as_ref(), shard, LogMark::Incomplete)
    }

    /// Returns true if this node has ever voted in the shard, or followed a leader of it. Blocks.
    pub(crate) fn has_vote(&self, shard: ShardId) -> io::Result<bool> {
        Ok(self.inner.store()?.mark(shard, LogMark::Vote)?.is_some())
    }

    #[cfg(holdfast_sim)]
    pub(crate) fn stored_vote(
        &self,
        shard: ShardId,
    ) -> io::Result<Option<holdfast_proto::peer::Vote>> {
        mark(self.inner.store()?.as_ref(), shard, LogMark::Vote)
    }

    /// Durably marks a shard that has no replica. With `is_dropped`, also empties its log.
    pub(crate) async fn mark_incomplete(
        &self,
        shard: ShardId,
        mark: IncompleteRecord,
    ) -> io::Result<()> {
        self.write_mark(shard, Some(mark)).await
    }

    async fn write_mark(&self, shard: ShardId, mark: Option<IncompleteRecord>) -> io::Result<()> {
        let (done, durable) = oneshot::channel();
        self.enqueue(Write::Incomplete { shard, mark, done })
            .await?;
        durable
            .await
            .map_err(|_| io::Error::other("the log is closed"))?
    }
}

impl ShardLog {
    /// Clears the mark, once all entries that were appended so far are durable.
    pub(crate) async fn mark_complete(&self) -> io::Result<()> {
        self.log.write_mark(self.shard, None).await
    }

    /// Returns the ID of the latest membership entry after the index `applied`, if there is one.
    pub(crate) async fn latest_membership_id(&self, applied: u64) -> io::Result<Option<LogId>> {
        let unapplied = self.entries(applied + 1, u64::MAX, usize::MAX).await?;
        let mut newest_first = unapplied.iter().rev();
        let latest = newest_first.find(|entry| entry.get_membership().is_some());
        Ok(latest.map(|entry| log_id_to(&entry.log_id())))
    }

    /// Frees the memory of a log that is closed and about to be emptied, and counts its entries as purged.
    pub(crate) fn release(&self) {
        let mut state = self.tail.state.write();
        let bytes = state.size.retained();
        state.truncate_from(0);
        let purged_bytes = &self.log.inner.purged_bytes;
        purged_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}
