//! Operations on a shard's log beyond openraft's traits: bounds, retention, loss detection and
//! crash repair.

use std::{io, sync::atomic::Ordering};

use holdfast_proto::peer;
use openraft::entry::RaftEntry;
use tokio::sync::oneshot;

use super::{LogKept, PURGE_SHARE, ShardLog, stored_entry, thread::Write};
use crate::{
    consensus::types::{Entry, LogId, Vote, entry_bytes, log_id_from},
    runtime::task,
    storage::LostWrites,
};

impl ShardLog {
    pub(crate) fn last_index(&self) -> u64 {
        self.tail.state.read().last.as_ref().map_or(0, LogId::index)
    }

    /// Returns the ID of the newest entry, even if it was purged.
    pub(crate) fn last_id(&self) -> Option<LogId> {
        let state = self.tail.state.read();
        state.last.or(state.purged)
    }

    /// Returns whether no entry up to `index` still waits for its sync.
    pub(crate) fn is_synced(&self, index: u64) -> bool {
        self.tail.state.read().is_synced(index)
    }

    /// Returns the first index to retain under the entry limit or the byte limit, whichever is
    /// less.
    pub(crate) fn keep_from(&self, kept: LogKept) -> u64 {
        let state = self.tail.state.read();
        let next = state.last.as_ref().map_or(0, |last| last.index() + 1);
        next.saturating_sub(kept.entries)
            .max(state.size.keep_from(kept.bytes))
    }

    /// Returns the first index to retain so that at most `bytes` remain. It may lie beyond the log.
    pub(crate) fn keep_at_most(&self, bytes: u64) -> u64 {
        self.tail.state.read().size.keep_at_most(bytes)
    }

    /// Returns the approximate size of the entries that are not purged.
    pub(crate) fn retained_bytes(&self) -> u64 {
        self.tail.state.read().size.retained()
    }

    /// Returns the approximate size of the retained entries in `from..to`.
    pub(crate) fn bytes_between(&self, from: u64, to: u64) -> u64 {
        self.tail.state.read().size.between(from, to)
    }

    /// Returns the first index that is not purged.
    pub(crate) fn first_index(&self) -> u64 {
        self.tail.state.read().first_index()
    }

    /// Returns true if purging up to `keep_from` removes enough to justify a flush.
    pub(crate) fn is_worth_purging(&self, keep_from: u64, kept: LogKept) -> bool {
        let state = self.tail.state.read();
        let first = state.first_index();
        let (entries, bytes) = (
            keep_from.saturating_sub(first),
            state.size.between(first, keep_from),
        );
        entries > 0 && (entries >= kept.entries / PURGE_SHARE || bytes >= kept.bytes / PURGE_SHARE)
    }

    /// Serializes purges, which would otherwise overwrite each other's retention bound.
    pub(crate) async fn lock_purge(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.purging.lock().await
    }

    /// Repairs a log that a crash left behind its state. The state holds only committed entries, so
    /// an entry of another term at the applied index is uncommitted, as are all after it. openraft
    /// would refuse to start on them.
    pub(crate) async fn heal(&self, applied: Option<peer::LogId>) -> io::Result<()> {
        let Some(applied) = applied.map(log_id_from) else {
            return Ok(());
        };
        let index = applied.index();
        let in_its_place = self.entries(index, index + 1, 1).await?;
        // A log that ends earlier but in a later term is left over from before a snapshot.
        let left_over = self
            .tail
            .state
            .read()
            .last
            .is_some_and(|last| last.index() < index && last > applied);
        if !left_over
            && in_its_place
                .first()
                .is_none_or(|entry| entry.log_id() == applied)
        {
            return Ok(());
        }
        tracing::warn!(
            shard = self.shard,
            index,
            "removing uncommitted log entries that conflict with applied ones"
        );
        let bytes = {
            let mut state = self.tail.state.write();
            state.truncate_from(index);
            let bytes = state.purge_to(applied);
            state.last = Some(applied);
            bytes
        };
        let (shard, from, to) = (self.shard, index, applied);
        self.log.enqueue(Write::Truncate { shard, from }).await?;
        self.log.enqueue(Write::Purge { shard, to, bytes }).await?;
        let (done, durable) = oneshot::channel();
        self.log.enqueue(Write::Barrier { done }).await?;
        durable
            .await
            .map_err(|_| io::Error::other("the log cannot be written"))
    }

    /// Clears the stored commit index, which the next leader sends again.
    pub(crate) async fn forget_committed(&self) -> io::Result<()> {
        let (shard, committed) = (self.shard, None);
        let forget = Write::Committed { shard, committed };
        self.log.enqueue(forget).await?;
        let (done, durable) = oneshot::channel();
        self.log.enqueue(Write::Barrier { done }).await?;
        durable
            .await
            .map_err(|_| io::Error::other("the log cannot be written"))
    }

    /// Returns the acknowledged entries that this log has lost. The loss is reported across
    /// restarts until [`ShardLog::clear_lost`]. It does not include the vote, which was restored.
    ///
    /// Until then the replica must neither vote nor campaign: a leader elected with its vote may
    /// lack entries that its acknowledgement committed. The loss is repaired once the replica has
    /// applied a read index obtained after this start. That leader was elected without this
    /// replica, or before the loss, and so has every committed entry.
    pub(crate) fn lost_acknowledged(&self) -> io::Result<Option<LostWrites>> {
        Ok(self.log.inner.store()?.lost(self.shard))
    }

    /// Clears the loss that [`ShardLog::lost_acknowledged`] reports.
    pub(crate) async fn clear_lost(&self) -> io::Result<()> {
        let (store, shard) = (self.log.inner.store()?, self.shard);
        task::blocking_io(move || store.clear_lost(shard)).await
    }

    /// Returns the durable vote, or `None` while a newer one is being written.
    pub(crate) fn settled_vote(&self) -> Option<Vote> {
        if self.is_saving_vote.load(Ordering::Acquire) {
            return None;
        }
        self.tail.state.read().vote
    }

    pub(crate) fn has_vote(&self) -> bool {
        self.tail.state.read().vote.is_some()
    }

    /// Reads a range, stopping after the entry that reaches `max_bytes`. Returns at least one entry
    /// if the range has any.
    pub(crate) async fn entries(
        &self,
        start: u64,
        end: u64,
        max_bytes: usize,
    ) -> io::Result<Vec<Entry>> {
        let (from_store_to, newer) = {
            let state = self.tail.state.read();
            let from_store_to = end.min(state.first);
            let skip = usize::try_from(start.saturating_sub(state.first)).unwrap_or(usize::MAX);
            let take =
                usize::try_from(end.saturating_sub(start.max(state.first))).unwrap_or(usize::MAX);
            let newer = up_to(max_bytes, state.entries.iter().skip(skip).take(take))
                .cloned()
                .collect::<Vec<_>>();
            (from_store_to, newer)
        };
        if start >= from_store_to {
            return Ok(newer);
        }
        // A hung disk must not block the async threads.
        let (store, shard) = (self.log.inner.store()?, self.shard);
        let read = task::blocking_io(move || -> io::Result<Vec<Entry>> {
            let rows = store.read(shard, start..from_store_to, max_bytes)?;
            rows.iter().map(|(_, bytes)| stored_entry(bytes)).collect()
        });
        let mut entries = read.await?;
        let complete = entries
            .last()
            .is_none_or(|last| last.log_id().index() + 1 == from_store_to);
        if complete {
            let room = max_bytes.saturating_sub(entries.iter().map(entry_bytes).sum());
            let more = up_to(room, newer.iter()).count();
            entries.extend(newer.into_iter().take(more));
        }
        Ok(entries)
    }
}

/// Takes entries up to and including the one that reaches `bytes`.
fn up_to<'e>(
    bytes: usize,
    entries: impl Iterator<Item = &'e Entry>,
) -> impl Iterator<Item = &'e Entry> {
    let mut room = bytes;
    entries.take_while(move |entry| {
        let fits = room > 0;
        room = room.saturating_sub(entry_bytes(entry));
        fits
    })
}
