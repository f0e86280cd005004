//! The state machine of one replica: a store that holds everything, and a memory tier for reads.
//!
//! ```text
//! apply:   raise `visible` ─► batch into the store ─► memory ─► publish `applied`
//! read:    memory ─► (only if evicted or not yet loaded) store ─► then read `visible` for the response's token
//! ```
//! With this order, `visible` is never older than a response's data. A read of single keys narrows
//! its token to their last changes, which `removals` keeps for absent keys. Waits compare with
//! `applied`, up to which everything is readable.
//!
//! A snapshot replaces the store and the memory tier together, as one [`Generation`]. A read uses
//! one generation throughout.

mod apply;
mod barriers;
mod bench_support;
mod budgets;
mod closed;
mod discard;
mod diverged;
mod feed;
pub mod hash;
mod leases;
mod load;
mod memory;
pub mod owner;
mod read;
pub mod record;
mod removals;
pub mod reshard;
mod rules;
mod sequence;
mod settle;
#[cfg(test)]
mod tests;
pub mod txn;
pub mod usage;
mod write;

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use holdfast_proto::{
    Revision, ShardId,
    peer::{self, AppliedRecord, LogId, Member, Membership, RosterRecord, SetPace, StateHash},
    timeline::{FOREVER, Millis},
};
use holdfast_runtime::seq_cell::{SeqCell, Words};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::{
    apply::writer::Writer, barriers::Barriers, closed::ClosedStore, discard::DiscardedStore,
    diverged::UnusableMark, feed::Feed, leases::Leases, memory::Memory, removals::Removals,
    sequence::TxnSequence, write::applied_of,
};
pub use self::{
    apply::{deferral, placement as shard_map},
    barriers::BarrierCount,
    bench_support::HotPaths,
    budgets::SharedBudgets,
    feed::{Change, ChangeKind, Compacted, FeedPosition, KeyChange, Part},
    leases::KeyLease,
    memory::MemoryProbe,
    read::{
        InMemory, OldBarrier,
        batch::{MemoryReader, Preloaded},
        scan::{ScanContent, Scanned},
        view::View,
    },
    write::InstallMode,
};
use crate::storage::{StateStore, Stores};

/// A replica's applied position. A read that starts now sees everything up to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Applied {
    pub index: u64,
    pub revision: Revision,
    pub log_time: Millis,
    /// The cluster's Raft timing, kept in shard 0.
    pub pace: SetPace,
}

impl Words<4> for Applied {
    fn to_words(&self) -> [u64; 4] {
        let pace = (u64::from(self.pace.sync_ms) << 32) | u64::from(self.pace.round_trip_ms);
        [self.index, self.revision, self.log_time, pace]
    }

    #[inline]
    fn from_words([index, revision, log_time, pace]: [u64; 4]) -> Self {
        Self {
            index,
            revision,
            log_time,
            pace: SetPace {
                sync_ms: (pace >> 32) as u32,
                round_trip_ms: pace as u32,
            },
        }
    }
}

/// Statistics of the memory tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryUse {
    pub bytes: u64,
    pub entries: u64,
    /// Entries evicted so far.
    pub evicted: u64,
    /// Reads of a stored entry that were served from memory.
    pub hits: u64,
    /// Reads of a stored entry that went to disk.
    pub misses: u64,
}

/// One committed log entry, ready to be applied.
pub struct Committed {
    pub log_id: LogId,
    pub(crate) payload: CommittedPayload,
}

pub(crate) enum CommittedPayload {
    Blank,
    /// An encoded `LogEntry`.
    Commands(Bytes),
    /// A `LogEntry` that `apply_inline` has already decoded.
    Decoded(peer::LogEntry),
    Membership(Membership),
}

impl From<peer::Entry> for Committed {
    fn from(entry: peer::Entry) -> Self {
        let payload = match entry.payload {
            None => CommittedPayload::Blank,
            Some(peer::entry::Payload::Commands(commands)) => CommittedPayload::Commands(commands),
            Some(peer::entry::Payload::Membership(membership)) => {
                CommittedPayload::Membership(membership)
            }
        };
        Self {
            log_id: entry.log_id.unwrap_or_default(),
            payload,
        }
    }
}

pub struct State {
    shard: ShardId,
    stores: Stores,
    memory_bytes_max: AtomicU64,
    /// Set under the writer's lock once the replica is to be deleted. No snapshot then recreates its files.
    is_dropped: AtomicBool,
    budgets: Arc<SharedBudgets>,
    generation: ArcSwap<Generation>,
    visible: AtomicU64,
    /// The fence of keys without an entry. It rises before their tombstones leave the store.
    absent_fence: AtomicU64,
    applied: watch::Sender<Applied>,
    /// A copy of `applied` that is read without a lock or an indirection.
    position: SeqCell<Applied, 4>,
    /// The index up to which the store is durable. A restart replays from here, and the log is
    /// never purged beyond it.
    flushed_index: AtomicU64,
    /// The last index passed to `apply`, including entries that a snapshot already contained.
    passed_index: AtomicU64,
    writer: Mutex<Writer>,
    published: ArcSwap<PublishedState>,
    hashes: Mutex<VecDeque<StateHash>>,
    /// Whether apply is suspended until a snapshot replaces this state. The next two flags change only
    /// under this channel's lock.
    held: watch::Sender<bool>,
    /// Whether the state is diverged or discarded.
    unusable: Arc<AtomicBool>,
    discarded: AtomicBool,
    feed: Feed,
    /// The earliest time of a row added to the due index retroactively; `FOREVER` if none.
    due_behind: AtomicU64,
    pub(crate) usage_totals: usage::UsageTotals,
    pub txn_sequence: TxnSequence,
}

/// The metadata that can be read without the writer's lock.
#[derive(Clone)]
struct PublishedState {
    applied: Arc<AppliedRecord>,
    /// `None` before the first membership.
    roster: Option<Arc<RosterRecord>>,
}

/// A store and its in-memory structures, which a snapshot replaces together.
pub struct Generation {
    pub store: Arc<dyn StateStore>,
    pub(crate) memory: Memory,
    pub(crate) barriers: Barriers,
    pub leases: Leases,
    pub(crate) removals: Removals,
    pub(crate) usage: usage::UsageCounter,
}

impl Generation {
    /// Loads the structures of a store that is at `revision`.
    pub(crate) fn new(
        store: Arc<dyn StateStore>,
        revision: Revision,
        memory_bytes_max: u64,
    ) -> io::Result<Self> {
        Ok(Self {
            barriers: Barriers::load(store.as_ref())?,
            leases: Leases::load(store.as_ref())?,
            memory: Memory::new(memory_bytes_max),
            removals: Removals::after(revision),
            usage: Default::default(),
            store,
        })
    }

    /// Creates a generation that passes every lookup to `store`, which fails it.
    fn unreadable(store: Arc<dyn StateStore>, revision: Revision) -> Self {
        Self {
            store,
            memory: Memory::new(0),
            barriers: Barriers::default(),
            leases: Leases::default(),
            removals: Removals::after(revision),
            usage: Default::default(),
        }
    }
}

impl State {
    /// Opens a state that shares its budgets with no other. For tests.
    pub fn open(stores: &Stores, shard: ShardId, memory_bytes_max: u64) -> io::Result<Arc<Self>> {
        let state = Self::unloaded(stores, shard, memory_bytes_max)?;
        state.load_memory();
        Ok(state)
    }

    /// Opens one of a node's states, and starts loading its memory tier.
    pub fn open_sharing(
        stores: &Stores,
        shard: ShardId,
        memory_bytes_max: u64,
        budgets: Arc<SharedBudgets>,
    ) -> io::Result<Arc<Self>> {
        let state = Self::new(stores, shard, memory_bytes_max, budgets)?;
        state.load_memory();
        Ok(state)
    }

    /// Opens a state on its own and does not load its memory tier, so misses read the disk.
    pub fn unloaded(
        stores: &Stores,
        shard: ShardId,
        memory_bytes_max: u64,
    ) -> io::Result<Arc<Self>> {
        let budgets = Arc::new(SharedBudgets::new(&stores.memory_budget()));
        Self::new(stores, shard, memory_bytes_max, budgets)
    }

    fn new(
        stores: &Stores,
        shard: ShardId,
        memory_bytes_max: u64,
        budgets: Arc<SharedBudgets>,
    ) -> io::Result<Arc<Self>> {
        let store = stores.open_state(shard)?;
        let writer = Writer::load(store.as_ref())?;
        let applied = applied_of(&writer.published.applied);
        let mark = diverged::read_mark(store.as_ref())?;
        let is_discarded = mark == Some(UnusableMark::Discarded);
        let generation = if is_discarded {
            Generation::unreadable(Arc::new(DiscardedStore(store)), applied.revision)
        } else {
            Generation::new(store, applied.revision, memory_bytes_max)?
        };
        Ok(Arc::new(Self {
            shard,
            stores: stores.clone(),
            memory_bytes_max: AtomicU64::new(memory_bytes_max),
            is_dropped: AtomicBool::new(false),
            generation: ArcSwap::from_pointee(generation),
            visible: AtomicU64::new(applied.revision),
            absent_fence: AtomicU64::new(writer.published.applied.absent_fence_revision),
            applied: watch::Sender::new(applied),
            position: SeqCell::new(applied),
            flushed_index: AtomicU64::new(applied.index),
            passed_index: AtomicU64::new(applied.index),
            published: ArcSwap::from_pointee(writer.published.clone()),
            writer: Mutex::new(writer),
            hashes: Mutex::default(),
            held: watch::Sender::new(mark.is_some()),
            unusable: Arc::new(AtomicBool::new(mark.is_some())),
            discarded: AtomicBool::new(is_discarded),
            feed: Feed::new(applied.revision, budgets.history.clone()),
            budgets,
            due_behind: AtomicU64::new(FOREVER),
            usage_totals: Default::default(),
            txn_sequence: TxnSequence::default(),
        }))
    }

    #[inline]
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Suspends or resumes apply. A diverged state must stop advancing, or the snapshot that
    /// repairs it would always be behind it.
    pub fn hold(&self, held: bool) {
        self.held.send_replace(held);
    }

    pub fn is_held(&self) -> bool {
        *self.held.borrow()
    }

    /// Returns false if the state is diverged or discarded. It must then neither serve nor lead.
    #[inline]
    pub fn is_usable(&self) -> bool {
        !self.unusable.load(Ordering::Acquire)
    }

    /// Returns a flag that is set unless the state [is usable](Self::is_usable).
    pub fn unusable_flag(&self) -> Arc<AtomicBool> {
        self.unusable.clone()
    }

    /// Makes the state unusable and suspends apply. Returns false if it was already unusable.
    pub fn set_diverged(&self) -> bool {
        self.held.send_if_modified(|held| {
            let is_news = !self.unusable.swap(true, Ordering::AcqRel);
            *held |= is_news;
            is_news
        })
    }

    /// Resumes after a snapshot has replaced the state.
    fn set_usable(&self) {
        self.held.send_modify(|held| {
            *held = false;
            self.unusable.store(false, Ordering::Release);
            self.discarded.store(false, Ordering::Release);
        });
    }

    /// Durably marks generation `of` as diverged, unless it has been replaced, so that apply stays
    /// suspended after a restart.
    pub fn remember_divergence(&self, of: &Arc<Generation>) -> io::Result<()> {
        // The lock keeps a snapshot from replacing the generation meanwhile.
        let _writer = self.writer.lock();
        if Arc::ptr_eq(&self.generation.load(), of) && !self.is_discarded() {
            diverged::mark(of.store.as_ref())?;
        }
        Ok(())
    }

    /// Waits until apply is not suspended. Fails if the replica closes with a discarded state.
    pub async fn may_apply(&self) -> io::Result<()> {
        let mut held = self.held.subscribe();
        // Cannot fail, because `self` owns the sender. The result holds the channel's lock.
        let _resumed = held.wait_for(|held| !held).await;
        if self.is_discarded() {
            return closed::closed();
        }
        Ok(())
    }

    // ---- reads; see also `read/` ----

    pub fn generation(&self) -> Arc<Generation> {
        self.generation.load_full()
    }

    /// Returns the members and their IDs as of the last batch.
    pub fn roster(&self) -> Arc<RosterRecord> {
        self.published.load().roster.clone().unwrap_or_default()
    }

    /// Returns the part of the feed with the first change after `revision`, if there is one yet.
    pub fn changes_after(&self, revision: Revision) -> Result<Option<Arc<Part>>, Compacted> {
        self.feed.after(revision)
    }

    pub fn watch_changes(&self) -> watch::Receiver<FeedPosition> {
        self.feed.watch()
    }

    pub fn memory_use(&self) -> MemoryUse {
        let generation = self.generation.load();
        MemoryUse {
            bytes: generation.memory.bytes(),
            entries: generation.memory.entries(),
            evicted: generation.memory.evicted_total(),
            hits: generation.memory.hits_total(),
            misses: generation.memory.misses_total(),
        }
    }

    /// Changes the memory tier's budget, and evicts what no longer fits. Blocks.
    pub fn resize_memory(&self, bytes_max: u64) {
        self.memory_bytes_max.store(bytes_max, Ordering::Relaxed);
        self.generation().memory.resize(bytes_max);
    }

    // ---- positions ----

    /// Returns the revision for a session token. Read after a lookup, it covers all that was seen.
    #[inline]
    pub fn visible(&self) -> Revision {
        self.visible.load(Ordering::Acquire)
    }

    /// Takes no lock, and is never behind what `watch_applied` shows.
    #[inline]
    pub fn applied(&self) -> Applied {
        self.position.read()
    }

    pub fn watch_applied(&self) -> watch::Receiver<Applied> {
        self.applied.subscribe()
    }

    /// Takes the earliest time of the rows added to the due index retroactively, if any. A scan of
    /// the index in time order may already have passed them.
    pub fn take_due_behind(&self) -> Option<Millis> {
        let since = self.due_behind.swap(FOREVER, Ordering::AcqRel);
        (since != FOREVER).then_some(since)
    }

    /// Returns the applied record as of the last batch.
    pub fn applied_record(&self) -> Arc<AppliedRecord> {
        self.published.load().applied.clone()
    }

    pub fn feature_level(&self) -> u32 {
        self.published.load().applied.feature_level
    }

    /// Returns whether the log has reached the state; false while a snapshot is ahead of it.
    pub fn log_has_caught_up(&self) -> bool {
        self.applied().index <= self.passed_index.load(Ordering::Acquire)
    }

    pub fn flushed_index(&self) -> u64 {
        self.flushed_index.load(Ordering::Acquire)
    }

    /// Returns the state hash at the latest comparison index.
    pub fn hash(&self) -> Option<StateHash> {
        self.hashes.lock().back().copied()
    }

    /// Returns the state hash at `index`, if it is retained.
    pub fn hash_at(&self, index: u64) -> Option<StateHash> {
        let hashes = self.hashes.lock();
        hashes.iter().find(|known| known.index == index).copied()
    }

    // ---- maintenance; see also `write.rs` ----

    pub fn compact(&self) -> io::Result<()> {
        self.generation().store.compact()
    }

    /// Returns the current store, for reclaiming its disk space.
    pub fn store(&self) -> Arc<dyn StateStore> {
        self.generation().store.clone()
    }

    pub fn disk_bytes(&self) -> io::Result<u64> {
        self.generation().store.disk_bytes()
    }

    /// Releases the store so that it can be reopened. Later reads fail rather than see another
    /// state.
    pub fn close(&self) {
        let closed = Generation::unreadable(Arc::new(ClosedStore), self.visible());
        self.generation.store(Arc::new(closed));
    }

    /// Like [`close`](Self::close), for a state whose files are to be deleted. Also frees its share of
    /// the node's budgets.
    pub fn close_for_deletion(&self) {
        let mut writer = self.writer.lock();
        self.is_dropped.store(true, Ordering::Relaxed);
        writer.clients = Default::default();
        self.close();
        self.feed.restart(self.applied().revision);
    }

    /// Fails once the state is closed for deletion. Call it under the writer's lock.
    fn check_not_dropped(&self) -> io::Result<()> {
        if self.is_dropped.load(Ordering::Relaxed) {
            return closed::closed();
        }
        Ok(())
    }
}

/// Builds the initial roster from the members that bootstrapped the cluster.
fn founding_roster(applied: &AppliedRecord) -> RosterRecord {
    let membership = applied.membership.clone().unwrap_or_default();
    let members: Vec<Member> = membership
        .members
        .into_iter()
        .filter_map(|node| node.member)
        .collect();
    let next_id = members.iter().map(|member| member.id).max().unwrap_or(0) + 1;
    let voters = membership
        .configs
        .last()
        .map_or(Vec::new(), |voters| voters.ids.clone());
    RosterRecord {
        next_id,
        members,
        voters,
        ..Default::default()
    }
}
