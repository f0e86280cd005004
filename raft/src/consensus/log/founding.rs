//! Rewrites the log of a shard that this node founds or recovers. The shard's replica must be closed.

use std::{io, sync::Arc};

use holdfast_proto::{
    ShardId,
    peer::{LogId, Vote},
};
use tokio::sync::oneshot;

use super::{SharedLog, thread::Write};
use crate::{
    runtime::task,
    state::record,
    storage::{LogBatch, LogMark, LogStore},
};

impl SharedLog {
    /// Returns the store, for reading a shard's entries and marks.
    pub(crate) fn store(&self) -> io::Result<Arc<dyn LogStore>> {
        self.inner.store()
    }

    /// Returns true if the shard's log has ever had a vote or an entry.
    pub(crate) fn has_begun(&self, shard: ShardId) -> io::Result<bool> {
        let store = self.store()?;
        Ok(self.has_vote(shard)?
            || store.mark(shard, LogMark::Purged)?.is_some()
            || store.last(shard)?.is_some())
    }

    /// Durably votes for `node_id` in a later term, and gives up any entries that the log has lost. The
    /// vote is not committed, so the old replica does not lead with it after a crash.
    pub(crate) async fn vote_as_founder(
        &self,
        shard: ShardId,
        term: u64,
        node_id: u64,
    ) -> io::Result<()> {
        let vote = Vote {
            term,
            voted_for: Some(node_id),
            committed: false,
        };
        let mut changes = LogBatch::default();
        changes.set_mark(shard, LogMark::Vote, record::encode(&vote));
        self.rewrite(shard, changes).await?;
        let store = self.store()?;
        task::blocking_io(move || store.clear_lost(shard)).await
    }

    /// Durably empties the log, as if it had been purged up to `last`, and clears its `Incomplete` mark.
    pub(crate) async fn restart_after(&self, shard: ShardId, last: LogId) -> io::Result<()> {
        let mut changes = LogBatch::default();
        changes.truncate_from(shard, 0);
        changes.set_mark(shard, LogMark::Purged, record::encode(&last));
        changes.set_mark(shard, LogMark::Committed, record::encode(&last));
        changes.clear_mark(shard, LogMark::Incomplete);
        self.rewrite(shard, changes).await
    }

    async fn rewrite(&self, shard: ShardId, changes: LogBatch) -> io::Result<()> {
        let (done, durable) = oneshot::channel();
        self.enqueue(Write::Rewrite {
            shard,
            changes,
            done,
        })
        .await?;
        durable
            .await
            .map_err(|_| io::Error::other("the log is closed"))?
    }
}
