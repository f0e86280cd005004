//! The sync thread: drains the queue, writes one batch, syncs once and notifies the waiters.
//!
//! A commit index on its own waits for the next batch, for [`COMMITTED_WITHIN`] or for shutdown.
//! While the log is busy, it therefore costs neither a write nor a wake-up.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{Ordering, fence},
    },
    time::Duration,
};

use holdfast_proto::{ShardId, peer};
use openraft::{entry::RaftEntry, storage::IOFlushed};
use tokio::sync::{mpsc, oneshot};

use super::{Inner, OWNER_SHARD, QUEUE, tail::Tail};
use crate::{
    consensus::{
        spans::SpanHandle,
        types::{Entry, LogId, Types, Vote, entry_to, log_id_to, vote_to, watched},
    },
    runtime::events::Events,
    state::record,
    storage::{LogBatch, LogMark},
};

/// How long a commit index may stay in memory only.
const COMMITTED_WITHIN: Duration = Duration::from_millis(100);

pub(super) enum Write {
    Append {
        shard: ShardId,
        entries: Vec<Entry>,
        tail: Arc<Tail>,
        flushed: IOFlushed<Types>,
    },
    Vote {
        shard: ShardId,
        vote: Vote,
        done: oneshot::Sender<io::Result<()>>,
    },
    Owner {
        owner: peer::ClusterRecord,
        done: oneshot::Sender<io::Result<()>>,
    },
    Committed {
        shard: ShardId,
        committed: Option<LogId>,
    },
    Truncate {
        shard: ShardId,
        from: u64,
    },
    Purge {
        shard: ShardId,
        to: LogId,
        /// The approximate size of the purged entries.
        bytes: u64,
    },
    /// Sets or clears the `Incomplete` mark. A mark that is dropped also empties the log, but for its vote.
    Incomplete {
        shard: ShardId,
        mark: Option<peer::IncompleteRecord>,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// Changes the log of a shard whose replica is closed.
    Rewrite {
        shard: ShardId,
        changes: LogBatch,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// Completes once everything before it is durable.
    Barrier {
        done: oneshot::Sender<()>,
    },
    Close,
}

/// The state of the sync thread.
pub(super) struct Syncer {
    log: Arc<Inner>,
    events: Arc<dyn Events>,
    committed: PendingCommits,
    /// Everything in the queue arrived after this monotonic time.
    looked_at: Duration,
}

/// The newest unwritten commit index of each shard.
#[derive(Default)]
struct PendingCommits {
    of: BTreeMap<ShardId, Option<LogId>>,
    /// When the oldest began to wait, in monotonic time.
    since: Duration,
}

impl PendingCommits {
    fn insert(&mut self, shard: ShardId, committed: Option<LogId>, now: Duration) {
        if self.of.is_empty() {
            self.since = now;
        }
        self.of.insert(shard, committed);
    }

    /// Returns how much longer they may wait, or `None` if there is nothing to write.
    fn may_wait(&self, now: Duration) -> Option<Duration> {
        (!self.of.is_empty())
            .then(|| COMMITTED_WITHIN.saturating_sub(now.saturating_sub(self.since)))
    }

    fn move_into(&mut self, batch: &mut LogBatch) {
        for (shard, committed) in std::mem::take(&mut self.of) {
            batch.set_mark(
                shard,
                LogMark::Committed,
                record::encode(&committed.as_ref().map(log_id_to).unwrap_or_default()),
            );
        }
    }
}

impl Syncer {
    pub(super) fn new(log: Arc<Inner>, events: Arc<dyn Events>) -> Self {
        Self {
            looked_at: log.clock.monotonic(),
            log,
            events,
            committed: PendingCommits::default(),
        }
    }

    pub(super) fn run(mut self, mut writes: mpsc::Receiver<Write>) {
        let mut busy_until = Duration::ZERO;
        loop {
            let now = self.log.clock.monotonic();
            let group: Vec<Write> = std::iter::from_fn(|| writes.try_recv().ok())
                .take(QUEUE)
                .collect();
            if !group.is_empty() {
                busy_until = now + COMMITTED_WITHIN;
            }
            let close = group.iter().any(|write| matches!(write, Write::Close));
            self.write(group);
            if close {
                return;
            }
            self.looked_at = now;
            self.wait(&writes, busy_until);
        }
    }

    /// Like [`run`](Self::run), as a task. Other tasks run, and the machine may lose power, between
    /// a write and its sync.
    #[cfg(holdfast_sim)]
    pub(super) async fn run_simulated(mut self, mut writes: mpsc::Receiver<Write>) {
        use crate::runtime::sim::host;

        loop {
            let mut group = Vec::new();
            let timeout = self.committed.may_wait(self.log.clock.monotonic());
            let received = writes.recv_many(&mut group, QUEUE);
            let _ = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), received).await;
            self.looked_at = self.log.clock.monotonic();
            let close = group.iter().any(|write| matches!(write, Write::Close));
            let (batch, write) = self.begin(group);
            let (log, sync) = (self.log.clone(), write.sync);
            let written = async move {
                if batch.is_empty() && !sync {
                    return Ok(());
                }
                let writable = host().log_writable();
                writable.await;
                log.store()?.write(batch, false)?;
                if sync {
                    let synced = host().log_sync();
                    synced.await?;
                }
                log.store()?.write(LogBatch::default(), sync)
            };
            let result = written.await;
            // A real store fails every write after the first error.
            let has_failed = result.is_err();
            self.complete(write, result);
            if close || has_failed {
                return;
            }
        }
    }

    /// Parks until there may be work. While the log is busy the thread wakes on a timer, so that a
    /// commit index need not wake it.
    fn wait(&mut self, writes: &mpsc::Receiver<Write>, busy_until: Duration) {
        let now = self.log.clock.monotonic();
        let timeout = self.committed.may_wait(now).or(busy_until.checked_sub(now));
        self.log.is_idle.store(timeout.is_none(), Ordering::Relaxed);
        // Pairs with the fence in `enqueue`: it sees the flag, or this thread sees its write.
        fence(Ordering::SeqCst);
        match timeout {
            _ if !writes.is_empty() => {}
            Some(timeout) => std::thread::park_timeout(timeout),
            None => {
                std::thread::park();
                self.looked_at = self.log.clock.monotonic();
            }
        }
    }

    /// Writes a group as one batch, syncs if any write needs it, and runs the callbacks.
    fn write(&mut self, group: Vec<Write>) {
        let (batch, write) = self.begin(group);
        let sync = write.sync;
        let result = if batch.is_empty() && !sync {
            Ok(())
        } else {
            self.log.store().and_then(|store| store.write(batch, sync))
        };
        self.complete(write, result);
    }

    /// Builds a group's batch and starts timing its write.
    fn begin(&mut self, group: Vec<Write>) -> (LogBatch, WriteInFlight) {
        let mut batch = LogBatch::default();
        let mut waiting = BatchWaiters::default();
        for write in group {
            self.stage(write, &mut batch, &mut waiting);
        }
        let sync = waiting.needs_sync();
        let overdue = self.committed.may_wait(self.log.clock.monotonic()) == Some(Duration::ZERO);
        if sync || overdue || !batch.is_empty() {
            self.committed.move_into(&mut batch);
        }

        self.log
            .writing_since_ms
            .store(self.log.clock.monotonic_ms().max(1), Ordering::Relaxed);
        let write = WriteInFlight {
            waiting,
            sync,
            began: self.log.clock.monotonic(),
            bytes: batch.size_bytes() as u64,
        };
        (batch, write)
    }

    /// Records the result of a write and runs its callbacks.
    fn complete(&self, write: WriteInFlight, result: io::Result<()>) {
        let WriteInFlight {
            waiting,
            sync,
            began,
            bytes,
        } = write;
        let took = self.log.clock.monotonic().saturating_sub(began);
        self.log.writing_since_ms.store(0, Ordering::Relaxed);

        match result {
            Ok(()) => {
                self.events.log_written(bytes);
                if sync {
                    self.log.sync_times.add(took);
                    self.events.log_synced(took);
                }
                let purged = waiting.purged_bytes;
                waiting.succeed();
                self.log.purged_bytes.fetch_add(purged, Ordering::Relaxed);
                self.log.add_turnover(bytes + purged);
            }
            Err(error) => {
                tracing::error!(%error, "cannot write the log; stopping this node");
                self.log.failed.send_replace(Some(error.to_string()));
                waiting.fail(&error);
            }
        }
    }

    fn stage(&mut self, write: Write, batch: &mut LogBatch, waiting: &mut BatchWaiters) {
        match write {
            Write::Append {
                shard,
                entries,
                tail,
                flushed,
            } => {
                for entry in &entries {
                    let encoded = record::encode(&entry_to(entry));
                    batch.put(shard, entry.log_id().index(), encoded);
                }
                crate::runtime::failpoint!("log.append.staged");
                waiting.appends.push(PendingAppend {
                    shard,
                    watched: entries.iter().filter_map(watched).cloned().collect(),
                    last: entries.last().map(|entry| entry.log_id()),
                    tail,
                    flushed,
                });
            }
            Write::Vote { shard, vote, done } => {
                batch.set_mark(shard, LogMark::Vote, record::encode(&vote_to(&vote)));
                crate::runtime::failpoint!("log.vote.staged");
                waiting.marks.push(done);
            }
            Write::Owner { owner, done } => {
                batch.set_mark(OWNER_SHARD, LogMark::Cluster, record::encode(&owner));
                crate::runtime::failpoint!("log.owner.staged");
                waiting.marks.push(done);
            }
            Write::Committed { shard, committed } => {
                self.committed.insert(shard, committed, self.looked_at);
            }
            Write::Truncate { shard, from } => {
                batch.truncate_from(shard, from);
                crate::runtime::failpoint!("log.truncate.staged");
                waiting.durable = true;
            }
            // The purge mark goes first, in the same batch as the deletion.
            Write::Purge { shard, to, bytes } => {
                waiting.purged_bytes += bytes;
                batch.set_mark(shard, LogMark::Purged, record::encode(&log_id_to(&to)));
                batch.purge_to(shard, to.index());
                crate::runtime::failpoint!("log.purge.staged");
            }
            Write::Incomplete { shard, mark, done } => {
                match mark {
                    Some(mark) => batch.set_mark(shard, LogMark::Incomplete, record::encode(&mark)),
                    None => batch.clear_mark(shard, LogMark::Incomplete),
                }
                if mark.is_some_and(|mark| mark.is_dropped) {
                    self.committed.of.remove(&shard);
                    batch.truncate_from(shard, 0);
                    batch.clear_mark(shard, LogMark::Purged);
                    batch.clear_mark(shard, LogMark::Committed);
                }
                crate::runtime::failpoint!("log.incomplete.staged");
                waiting.marks.push(done);
            }
            Write::Rewrite {
                shard,
                changes,
                done,
            } => {
                self.committed.of.remove(&shard);
                batch.append(changes);
                waiting.marks.push(done);
            }
            Write::Barrier { done } => waiting.barriers.push(done),
            Write::Close => waiting.durable = true,
        }
    }
}

/// A batch that the store is writing.
struct WriteInFlight {
    waiting: BatchWaiters,
    sync: bool,
    began: Duration,
    bytes: u64,
}

struct PendingAppend {
    shard: ShardId,
    /// The spans of the traced entries.
    watched: Vec<SpanHandle>,
    last: Option<LogId>,
    tail: Arc<Tail>,
    flushed: IOFlushed<Types>,
}

/// The callbacks of one group.
#[derive(Default)]
struct BatchWaiters {
    appends: Vec<PendingAppend>,
    /// For the writes of marks.
    marks: Vec<oneshot::Sender<io::Result<()>>>,
    barriers: Vec<oneshot::Sender<()>>,
    durable: bool,
    purged_bytes: u64,
}

impl BatchWaiters {
    fn needs_sync(&self) -> bool {
        self.durable
            || !self.appends.is_empty()
            || !self.marks.is_empty()
            || !self.barriers.is_empty()
    }

    /// openraft treats a completion as a watermark, so notifying only each shard's newest append
    /// saves wake-ups.
    fn succeed(self) {
        let mut notified: Vec<ShardId> = Vec::new();
        for appended in self.appends.into_iter().rev() {
            appended.watched.iter().for_each(SpanHandle::synced);
            appended.tail.synced(appended.last);
            let newest = !notified.contains(&appended.shard);
            if newest || !matches!(appended.flushed, IOFlushed::Notify(_)) {
                appended.flushed.io_completed(Ok(()));
                notified.push(appended.shard);
            }
        }
        for done in self.marks {
            let _ = done.send(Ok(()));
        }
        for done in self.barriers {
            let _ = done.send(());
        }
    }

    fn fail(self, error: &io::Error) {
        let copy = || io::Error::new(error.kind(), error.to_string());
        for appended in self.appends {
            appended.flushed.io_completed(Err(copy()));
        }
        for done in self.marks {
            let _ = done.send(Err(copy()));
        }
    }
}
