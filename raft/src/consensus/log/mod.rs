//! openraft's log storage for all shards of a node, on one [`LogStore`] with one queue and one sync
//! thread.
//!
//! ```text
//! append ─► tail (readable at once) ─► queue ─► sync thread: take all ─► one write ─► ONE sync ─► callbacks ─► again
//! vote   ────────────────────────────► queue ─┘ (the same queue: a vote is durable only after all that came before it)
//! ```
//!
//! A callback fires only after its entries are synced, and `append` never waits for the disk. A
//! failed sync is fatal. The commit index is written with the next sync or within 100 ms, so a node
//! that restarts alone shows what was committed. Group commit uses no timer: a batch is whatever
//! arrived during the previous sync.

pub(crate) mod committed;
mod founding;
mod incomplete;
pub(crate) mod pins;
mod shard;
mod sync_times;
mod tail;
#[cfg(test)]
mod tests;
mod thread;

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering, fence},
    },
    time::Duration,
};

use futures::{Stream, StreamExt as _};
use holdfast_proto::{ShardId, limits::APPEND_BATCH_BYTES, peer};
use openraft::{
    RaftLogReader,
    entry::RaftEntry,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot, watch};

use self::{
    sync_times::SyncTimes,
    tail::{LogSize, Tail, TailBudget, TailState},
    thread::{Syncer, Write},
};
use super::{
    spans::SpanHandle,
    types::{Entry, LogId, Types, Vote, entry_from, log_id_from, vote_from, watched},
};
use crate::{
    error::invalid_data,
    runtime::{clock::Clock, events::Events},
    state::record,
    storage::{LogMark, LogStore},
};

/// The capacity of the sync thread's queue. When it is full, openraft's core and the proposers
/// wait.
const QUEUE: usize = 8192;
/// A purge costs a flush, so it waits until it can remove an eighth of the retained amount.
const PURGE_SHARE: u64 = 8;
/// Subscribers to the turnover wake at most once for this many bytes.
const TURNOVER_STEP_BYTES: u64 = 256 << 10;

/// The search for other shards' logs ends after this many empty ones.
const SHARD_GAP_MAX: ShardId = 32;

/// How much log a replica retains for followers that need to catch up.
#[derive(Debug, Clone, Copy)]
pub struct LogKept {
    pub entries: u64,
    pub bytes: u64,
}

/// How much log a replica retains when the disk limits it. The default retains nothing.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SpacePurge {
    pub(crate) keep_bytes: u64,
    /// A responsive follower that lags by no more than this keeps the entries that it needs.
    pub(crate) lag_bytes: u64,
    /// Whether a follower that receives a snapshot keeps the entries after it.
    pub(crate) spares_snapshots: bool,
    /// A smaller purge is not worth its flush.
    pub(crate) min_bytes: u64,
}

/// The log's owner is recorded under the shard that every node has.
const OWNER_SHARD: ShardId = 0;

/// The Raft logs of all shards of a node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SharedLog {
    inner: Arc<Inner>,
}

struct Inner {
    /// `None` once the log is closed.
    store: RwLock<Option<Arc<dyn LogStore>>>,
    queue: mpsc::Sender<Write>,
    /// Whether the sync thread is parked without a timeout.
    is_idle: AtomicBool,
    clock: Clock,
    /// When the write in flight began, or 0 if there is none. A watchdog reads it.
    writing_since_ms: AtomicU64,
    sync_times: SyncTimes,
    tails: Arc<TailBudget>,
    /// The bytes written or purged so far.
    turnover: watch::Sender<u64>,
    /// The bytes purged since the last compaction.
    purged_bytes: AtomicU64,
    failed: watch::Sender<Option<String>>,
    thread: parking_lot::Mutex<Option<std::thread::JoinHandle<()>>>,
}

impl Inner {
    fn add_turnover(&self, bytes: u64) {
        self.turnover.send_if_modified(|total| {
            let step = *total / TURNOVER_STEP_BYTES;
            *total += bytes;
            *total / TURNOVER_STEP_BYTES != step
        });
    }

    fn store(&self) -> io::Result<Arc<dyn LogStore>> {
        self.store
            .read()
            .clone()
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "the log is closed"))
    }
}

impl SharedLog {
    /// Starts the sync thread. The tails of all shards keep `tail_bytes` of synced entries.
    pub(crate) fn open(
        store: Arc<dyn LogStore>,
        clock: Clock,
        events: Arc<dyn Events>,
        tail_bytes: usize,
    ) -> Self {
        let (queue, writes) = mpsc::channel(QUEUE);
        let inner = Arc::new(Inner {
            store: RwLock::new(Some(store)),
            queue,
            is_idle: AtomicBool::new(false),
            clock,
            writing_since_ms: AtomicU64::new(0),
            sync_times: SyncTimes::default(),
            tails: Arc::new(TailBudget::new(tail_bytes)),
            turnover: watch::Sender::new(0),
            purged_bytes: AtomicU64::new(0),
            failed: watch::Sender::new(None),
            thread: parking_lot::Mutex::new(None),
        });
        let syncer = Syncer::new(inner.clone(), events);
        #[cfg(holdfast_sim)]
        if crate::runtime::sim::try_host().is_some() {
            drop(tokio::spawn(syncer.run_simulated(writes)));
            return Self { inner };
        }
        let thread = std::thread::Builder::new()
            .name("log-sync".into())
            .spawn(move || syncer.run(writes));
        *inner.thread.lock() = Some(thread.expect("the system can start one thread"));
        Self { inner }
    }

    pub(crate) fn shard(&self, shard: ShardId) -> io::Result<ShardLog> {
        let store = self.inner.store()?;
        let purged = mark::<peer::LogId>(store.as_ref(), shard, LogMark::Purged)?.map(log_id_from);
        let last = store
            .last(shard)?
            .map(|(_, bytes)| stored_entry(&bytes))
            .transpose()?
            .map(|entry| entry.log_id());
        let vote = mark::<peer::Vote>(store.as_ref(), shard, LogMark::Vote)?
            .map(|vote| vote_from(Some(vote)).map_err(io::Error::other))
            .transpose()?;
        let size = stored_size(store.as_ref(), shard)?;
        let state = TailState::new(last, purged, vote, size, self.inner.tails.clone());
        let tail = Arc::new(Tail {
            state: RwLock::new(state),
        });
        Ok(ShardLog {
            shard,
            log: self.clone(),
            tail,
            purging: Arc::default(),
            is_saving_vote: Arc::default(),
        })
    }

    /// Returns how long the write in flight has taken so far.
    pub(crate) fn stalled_for(&self) -> Duration {
        match self.inner.writing_since_ms.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => Duration::from_millis(self.inner.clock.monotonic_ms().saturating_sub(since)),
        }
    }

    /// Returns the recent tail latency of completed syncs. A single stall does not affect it.
    pub(crate) fn sync_time(&self) -> Duration {
        self.inner.sync_times.slow()
    }

    /// Syncs twice to measure the disk, so that a cluster without a leader can size its election
    /// timeouts.
    pub(crate) async fn measure(&self) -> io::Result<()> {
        for _ in 0..2 {
            let (done, synced) = oneshot::channel();
            self.enqueue(Write::Barrier { done }).await?;
            let _ = synced.await;
        }
        Ok(())
    }

    /// Subscribes to the log's fatal error, which is `None` while the log is writable.
    pub(crate) fn failed(&self) -> watch::Receiver<Option<String>> {
        self.inner.failed.subscribe()
    }

    /// Durably records the node and cluster that own this log, before anything else is written.
    /// Fails if it has another owner.
    pub(crate) async fn claim(&self, cluster_id: &str, node_id: u64) -> io::Result<()> {
        if let Some(owner) = self.owner()? {
            return if (owner.cluster_id.as_str(), owner.node_id) == (cluster_id, node_id) {
                Ok(())
            } else {
                Err(invalid_data(format!(
                    "the log in the data directory belongs to node {} of cluster {}, but this is node {node_id} of cluster {cluster_id}; check `node.data_dir`",
                    owner.node_id, owner.cluster_id
                )))
            };
        }
        let owner = peer::ClusterRecord {
            cluster_id: cluster_id.to_owned(),
            node_id,
            ..Default::default()
        };
        let (done, durable) = oneshot::channel();
        self.enqueue(Write::Owner { owner, done }).await?;
        durable
            .await
            .map_err(|_| io::Error::other("the log is closed"))?
    }

    /// Returns true if no node has used this log. Logs of the first release have a vote but no owner.
    pub(crate) fn is_unused(&self) -> io::Result<bool> {
        let vote = self.inner.store()?.mark(OWNER_SHARD, LogMark::Vote)?;
        Ok(vote.is_none() && self.owner()?.is_none())
    }

    /// Returns the cluster and node that own the log, if any.
    pub(crate) fn owner(&self) -> io::Result<Option<peer::ClusterRecord>> {
        mark(self.inner.store()?.as_ref(), OWNER_SHARD, LogMark::Cluster)
    }

    /// Makes the record of synced positions durable. Blocks, so keep it off the async threads.
    pub(crate) fn sync_positions(&self) -> io::Result<()> {
        self.inner.store()?.sync_positions()
    }

    pub(crate) fn disk_bytes(&self) -> io::Result<u64> {
        self.inner.store()?.disk_bytes()
    }

    /// Returns the bytes of the entries that all shards hold in memory.
    pub(crate) fn tail_bytes(&self) -> usize {
        self.inner.tails.used_bytes()
    }

    /// Subscribes to the total of bytes written or purged, which indicates when disk usage changes.
    pub(crate) fn turnover(&self) -> watch::Receiver<u64> {
        self.inner.turnover.subscribe()
    }

    /// Returns the size of the purged entries whose space [`compact`](Self::compact) would return.
    pub(crate) fn purged_bytes(&self) -> u64 {
        self.inner.purged_bytes.load(Ordering::Relaxed)
    }

    /// Reclaims the space of purged entries. Blocks, so keep it off the async threads.
    pub(crate) fn compact(&self) -> io::Result<()> {
        self.inner.purged_bytes.store(0, Ordering::Relaxed);
        self.inner.store()?.compact()
    }

    /// Waits until everything enqueued so far is durable, then ends the thread.
    pub(crate) async fn close(&self) {
        let (done, synced) = oneshot::channel();
        if self.enqueue(Write::Barrier { done }).await.is_ok() {
            let _ = synced.await;
        }
        let _ = self.enqueue(Write::Close).await;
        let thread = self.inner.thread.lock().take();
        if let Some(thread) = thread {
            let _ = crate::runtime::task::blocking(move || thread.join()).await;
        }
        #[cfg(holdfast_sim)]
        self.inner.queue.closed().await;
        self.inner.store.write().take();
    }

    async fn enqueue(&self, write: Write) -> io::Result<()> {
        let may_wait = matches!(write, Write::Committed { .. });
        let sent = self.inner.queue.send(write).await;
        sent.map_err(|_| io::Error::other("the log is closed"))?;
        fence(Ordering::SeqCst);
        if (!may_wait || self.inner.is_idle.load(Ordering::Relaxed))
            && let Some(syncer) = &*self.inner.thread.lock()
        {
            syncer.thread().unpark();
        }
        Ok(())
    }
}

/// One shard's log, as openraft sees it.
#[derive(Clone)]
pub(crate) struct ShardLog {
    shard: ShardId,
    log: SharedLog,
    tail: Arc<Tail>,
    purging: Arc<tokio::sync::Mutex<()>>,
    is_saving_vote: Arc<AtomicBool>,
}

impl RaftLogReader<Types> for ShardLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (start, end) = bounds(&range);
        self.entries(start, end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.tail.state.read().vote)
    }

    /// Returns the entries without their commands; see [`committed`].
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + Send {
        let (start, end) = bounds(&range);
        committed::without_commands(self.clone(), start, end).boxed()
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.entries(start, end, APPEND_BATCH_BYTES).await
    }
}

impl RaftLogStorage<Types> for ShardLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.tail.state.read();
        Ok(LogState {
            last_purged_log_id: state.purged,
            last_log_id: state.last.or(state.purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (done, durable) = oneshot::channel();
        let (shard, vote) = (self.shard, *vote);
        self.is_saving_vote.store(true, Ordering::Release);
        self.log.enqueue(Write::Vote { shard, vote, done }).await?;
        durable
            .await
            .map_err(|_| io::Error::other("the log is closed"))??;
        self.tail.state.write().vote = Some(vote);
        self.is_saving_vote.store(false, Ordering::Release);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let shard = self.shard;
        self.log
            .enqueue(Write::Committed { shard, committed })
            .await
    }

    /// Clamped to the end of the log: the commit index may have reached the disk before its entries
    /// were synced.
    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let committed = mark::<peer::LogId>(
            self.log.inner.store()?.as_ref(),
            self.shard,
            LogMark::Committed,
        )?;
        let Some(committed) = committed
            .filter(|id| *id != peer::LogId::default())
            .map(log_id_from)
        else {
            return Ok(None);
        };
        let last = self.tail.state.read().last;
        Ok(if last.is_some_and(|last| last < committed) {
            last
        } else {
            Some(committed)
        })
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        entries
            .iter()
            .filter_map(watched)
            .for_each(SpanHandle::appended);
        {
            let mut state = self.tail.state.write();
            for entry in &entries {
                state.push(entry.clone());
            }
        }
        self.log
            .enqueue(Write::Append {
                shard: self.shard,
                entries,
                tail: self.tail.clone(),
                flushed,
            })
            .await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.as_ref().map_or(0, |last| last.index() + 1);
        {
            let mut state = self.tail.state.write();
            if state.last.as_ref().is_none_or(|known| known.index() < from) {
                return Ok(());
            }
            state.truncate_from(from);
            state.last = last.or(state.purged);
        }
        let shard = self.shard;
        self.log.enqueue(Write::Truncate { shard, from }).await
    }

    async fn purge(&mut self, to: LogId) -> io::Result<()> {
        let bytes = self.tail.state.write().purge_to(to);
        let shard = self.shard;
        self.log.enqueue(Write::Purge { shard, to, bytes }).await
    }
}

/// Estimates the size of a shard's stored log as its share of all entries on disk.
fn stored_size(store: &dyn LogStore, shard: ShardId) -> io::Result<LogSize> {
    let Some((first, last)) = store.bounds(shard)? else {
        return Ok(LogSize::default());
    };
    let mut all = 0u64;
    // Shards are numbered from 0, and this node may hold only some of them.
    let (mut other, mut end) = (0, shard + SHARD_GAP_MAX);
    while other < end {
        if let Some((first, last)) = store.bounds(other)? {
            all += last - first + 1;
            end = end.max(other + SHARD_GAP_MAX);
        }
        other += 1;
    }
    let entries = last - first + 1;
    let share =
        u128::from(store.disk_bytes()?) * u128::from(entries) / u128::from(all.max(entries));
    Ok(LogSize::of_store(
        first,
        last + 1,
        u64::try_from(share).unwrap_or(u64::MAX),
    ))
}

fn mark<M: prost::Message + Default>(
    store: &dyn LogStore,
    shard: ShardId,
    which: LogMark,
) -> io::Result<Option<M>> {
    record::decode_optional("log mark", store.mark(shard, which)?)
}

fn stored_entry(bytes: &bytes::Bytes) -> io::Result<Entry> {
    entry_from(record::decode("log entry", bytes)?).map_err(io::Error::other)
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&end) => end.saturating_add(1),
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}
