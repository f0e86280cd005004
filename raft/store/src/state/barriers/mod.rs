//! Barriers: bulk invalidations and deletes that take one command, whatever their scope's size.
//!
//! A barrier covers an entry iff it is newer than the entry's last change. Adding one changes no
//! entry: reads and commands check the barriers first. The leader rewrites covered entries in the
//! background ([`Settle`]). It retires a barrier once that covers nothing and has outlasted any
//! fetch, because until then the barrier also fences or outdates fetches that started before it.
//!
//! ```text
//! AddBarrier ─► covers old entries, fences old fetches ─► entries settled, 10 minutes pass ─► retired
//! ```
//! If barriers take too much memory, the leader retires the oldest settled ones early, so that one
//! client's barriers do not cause another's to be refused. The shard-wide fence then rejects every
//! fetch that started before them.
//!
//! Only a scope's last Delete is kept: an entry not settled between two Deletes counts as deleted
//! by the second, and fences older fetches up to it. Invalidates that may be unsettled are all
//! kept, because an entry is stale from the first one after its last change. Beyond a few, every
//! other one is dropped, so some entries count as stale from a slightly later time.
//!
//! Only a reserved prefix covers keys outside database 0.
//!
//! [`Settle`]: holdfast_proto::peer::Settle

mod prefixes;
mod tags;

use std::{
    collections::HashMap,
    io,
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use arc_swap::ArcSwap;
use holdfast_proto::{
    Revision, Scope, database,
    limits::{PREFIX_BARRIERS_MAX, TAG_BARRIERS_MAX, TOMBSTONE_KEPT},
    peer::{AppliedRecord, BarrierRecord, EntryRecord, Invalidation},
    timeline::{FOREVER, Millis, Timeline, after},
};

use self::{prefixes::PrefixTree, tags::TagBarriers};
use super::{record, rules::ApplyRule};
use crate::storage::{Family, StateStore};

/// The maximum number of earlier Invalidates kept per scope.
pub(super) const EARLIER_MAX: usize = 8;
/// The memory of one barrier, excluding its prefix or tag.
const BARRIER_BYTES: usize = 160;

/// The barriers of one state. Reads are lock-free, and only apply writes.
#[derive(Default)]
pub(crate) struct Barriers {
    /// The highest revision of any barrier so far. Entries changed later are not covered.
    newest: AtomicU64,
    /// No barrier up to this revision covers an entry in memory any more.
    settled: AtomicU64,
    published: ArcSwap<PublishedBarriers>,
    tags: TagBarriers,
    /// The number of batches that have retired barriers.
    retirements: AtomicU64,
    /// The highest revision of any barrier retired since these were loaded.
    newest_retired: AtomicU64,
    bytes: AtomicUsize,
    has_databases: AtomicBool,
}

/// The barriers that a batch changed; `None` means retired.
pub(super) type ChangedBarriers = HashMap<Scope, Option<BarrierRecord>>;

/// The part of the barriers that apply replaces as a whole.
#[derive(Clone, Default)]
struct PublishedBarriers {
    all: Option<BarrierRecord>,
    prefixes: PrefixTree,
    count: BarrierCount,
}

/// A borrowed scope that contains an entry.
#[derive(Clone, Copy)]
pub(super) enum ScopeRef<'a> {
    All,
    Prefix(&'a [u8]),
    Tag(&'a str),
}

impl ScopeRef<'_> {
    pub(super) fn is(self, scope: &Scope) -> bool {
        match (self, scope) {
            (Self::All, Scope::All) => true,
            (Self::Prefix(prefix), Scope::Prefix(other)) => prefix == other,
            (Self::Tag(tag), Scope::Tag(other)) => tag == other,
            _ => false,
        }
    }
}

/// The number of barriers of each kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BarrierCount {
    pub all: usize,
    pub prefixes: usize,
    pub tags: usize,
}

impl BarrierCount {
    pub(super) fn of(&mut self, scope: &Scope) -> &mut usize {
        match scope {
            Scope::All => &mut self.all,
            Scope::Prefix(_) => &mut self.prefixes,
            Scope::Tag(_) => &mut self.tags,
        }
    }
}

/// Returns the maximum number of barriers of this scope's kind.
pub(super) fn count_max(scope: &Scope, feature_level: u32) -> usize {
    match scope {
        Scope::All => 1,
        Scope::Prefix(_) if !ApplyRule::MorePrefixBarriers.holds_at(feature_level) => {
            PREFIX_BARRIERS_MAX
        }
        Scope::Prefix(_) | Scope::Tag(_) => TAG_BARRIERS_MAX,
    }
}

/// Estimates the memory of a scope's barrier.
pub(super) fn size_bytes(scope: &Scope) -> usize {
    match scope {
        Scope::All => BARRIER_BYTES,
        Scope::Prefix(prefix) => BARRIER_BYTES + prefix.len(),
        Scope::Tag(tag) => BARRIER_BYTES + tag.len(),
    }
}

impl Barriers {
    pub(super) fn load(store: &dyn StateStore) -> io::Result<Self> {
        let barriers = Self::default();
        let applied = store.get(Family::System, record::APPLIED)?;
        let applied: Option<AppliedRecord> = record::decode_optional("applied", applied)?;
        let applied = applied.unwrap_or_default();
        barriers.set_feature_level(applied.feature_level);
        barriers.set_settled(applied.settled_revision);
        let mut published = PublishedBarriers::default();
        for row in store.scan(Family::Barrier, b"", None) {
            let (key, bytes) = row?;
            let scope = record::barrier_scope(&key)?;
            let barrier: BarrierRecord = record::decode("barrier", &bytes)?;
            barriers
                .newest
                .fetch_max(revision(&barrier), Ordering::Release);
            barriers.change(&mut published, scope, Some(barrier));
        }
        barriers.published.store(published.into());
        Ok(barriers)
    }

    /// Takes effect at once, so that every replica switches at the same command.
    pub(super) fn set_feature_level(&self, level: u32) {
        self.has_databases
            .store(ApplyRule::Databases.holds_at(level), Ordering::SeqCst);
    }

    /// Returns whether only reserved prefixes cover `key`.
    fn is_isolated(&self, key: &[u8]) -> bool {
        database::is_reserved(key) && self.has_databases.load(Ordering::SeqCst)
    }

    /// Returns whether a barrier on `scope` applies to an entry with this key and these tags.
    pub(super) fn applies<T: AsRef<str>>(
        &self,
        scope: &Scope,
        key: &[u8],
        tags: impl IntoIterator<Item = T>,
    ) -> bool {
        (scope.is_reserved() || !self.is_isolated(key)) && scope.has_in_any_database(key, tags)
    }

    /// Publishes a batch's changes. Call this after the memory tier has the batch's entries, so
    /// that everything a retired barrier covered is already settled there.
    pub(super) fn apply(&self, changes: ChangedBarriers) {
        if changes.is_empty() {
            return;
        }
        // Increment before removing: a reader that sees the new count also sees the settled
        // entries.
        if changes.values().any(Option::is_none) {
            self.retirements.fetch_add(1, Ordering::SeqCst);
        }
        let newest = changes.values().flatten().map(revision).max().unwrap_or(0);
        let mut published = PublishedBarriers::clone(&self.published.load());
        for (scope, barrier) in changes {
            if barrier.is_none()
                && let Some(retired) = self.get(&scope)
            {
                self.newest_retired
                    .fetch_max(revision(&retired), Ordering::SeqCst);
            }
            self.change(&mut published, scope, barrier);
        }
        self.published.store(published.into());
        // Publish last, so that a reader that sees this revision finds all barriers up to it.
        self.newest.fetch_max(newest, Ordering::SeqCst);
    }

    /// Publishes the revision up to which barriers are settled, once the memory tier has the entries.
    pub(super) fn set_settled(&self, revision: Revision) {
        if self.settled() != revision {
            self.settled.store(revision, Ordering::SeqCst);
        }
    }

    /// Returns a revision up to which no barrier covers an entry that a later lookup finds in memory.
    #[inline]
    pub(super) fn settled(&self) -> Revision {
        self.settled.load(Ordering::SeqCst)
    }

    pub(super) fn count(&self) -> BarrierCount {
        self.published.load().count
    }

    /// Returns an upper bound on the revisions of all barriers.
    pub(super) fn newest(&self) -> Revision {
        self.newest.load(Ordering::SeqCst)
    }

    /// Returns the revision of the newest retired barrier. Read after a lookup, it covers each
    /// barrier that the lookup missed, even before the shard-wide fence is published.
    pub(super) fn newest_retired(&self) -> Revision {
        self.newest_retired.load(Ordering::SeqCst)
    }

    /// Returns the estimated memory of all barriers.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn get(&self, scope: &Scope) -> Option<BarrierRecord> {
        match scope {
            Scope::All => self.published.load().all.clone(),
            Scope::Prefix(prefix) => self.published.load().prefixes.get(prefix).cloned(),
            Scope::Tag(tag) => self.tags.get(tag),
        }
    }

    /// Visits each barrier whose scope contains an entry with this key and these tags. It may omit
    /// those that are older than `since`.
    pub(super) fn each_on<'a>(
        &self,
        key: &'a [u8],
        tags: impl IntoIterator<Item = &'a str>,
        since: Revision,
        mut each: impl FnMut(ScopeRef<'a>, &BarrierRecord),
    ) {
        let published = self.published.load();
        let is_isolated = self.is_isolated(key);
        if !is_isolated && let Some(barrier) = &published.all {
            each(ScopeRef::All, barrier);
        }
        for (length, barrier) in published.prefixes.on(key, since) {
            if !is_isolated || database::is_reserved(&key[..length]) {
                each(ScopeRef::Prefix(&key[..length]), barrier);
            }
        }
        if !is_isolated && published.count.tags > 0 {
            let each = |tag, barrier: &BarrierRecord| each(ScopeRef::Tag(tag), barrier);
            self.tags.each_on(tags, since, each);
        }
    }

    /// Runs a read that looks up entries and then checks barriers. Repeats it if a barrier was
    /// retired meanwhile, because it may have seen an entry from before it was settled.
    pub(super) fn read<T>(&self, read: impl Fn() -> T) -> T {
        loop {
            let retirements = self.retirements();
            let found = read();
            if self.retirements() == retirements {
                return found;
            }
        }
    }

    /// Returns the retirement count. An entry read before it changes may miss a retired barrier.
    pub(super) fn retirements(&self) -> u64 {
        self.retirements.load(Ordering::SeqCst)
    }

    /// Returns the barriers' combined effect on an entry last changed at `changed`.
    pub(super) fn cover<'a>(
        &self,
        key: &'a [u8],
        changed: Revision,
        tags: impl IntoIterator<Item = &'a str>,
    ) -> BarrierCover {
        self.cover_after(0, key, changed, tags)
    }

    /// Like `cover`, for an entry that no barrier up to the `settled` revision covers.
    #[inline]
    pub(super) fn cover_after<'a>(
        &self,
        settled: Revision,
        key: &'a [u8],
        changed: Revision,
        tags: impl IntoIterator<Item = &'a str>,
    ) -> BarrierCover {
        let (mut cover, current_until) = (BarrierCover::of(changed), changed.max(settled));
        if current_until < self.newest() {
            self.each_on(key, tags, current_until + 1, |_, it| cover.add(it));
        }
        cover
    }

    /// Sets or removes a barrier. The caller stores `published`.
    fn change(
        &self,
        published: &mut PublishedBarriers,
        scope: Scope,
        barrier: Option<BarrierRecord>,
    ) {
        let (existed, exists) = (self.get(&scope).is_some(), barrier.is_some());
        if existed != exists {
            let moved = |count: usize, by: usize| if exists { count + by } else { count - by };
            let bytes = moved(self.bytes(), size_bytes(&scope));
            self.bytes.store(bytes, Ordering::Relaxed);
            let count = published.count.of(&scope);
            *count = moved(*count, 1);
        }
        match (scope, barrier) {
            (Scope::All, barrier) => published.all = barrier,
            (Scope::Prefix(prefix), Some(barrier)) => published.prefixes.insert(&prefix, barrier),
            (Scope::Prefix(prefix), None) => published.prefixes.remove(&prefix),
            (Scope::Tag(tag), Some(barrier)) => self.tags.insert(tag, barrier),
            (Scope::Tag(tag), None) => self.tags.remove(&tag),
        }
    }
}

/// Returns the revision of a barrier's last command. It covers no entry changed later, and fences
/// no fetch started later.
pub(super) fn revision(barrier: &BarrierRecord) -> Revision {
    barrier.invalidated.max(barrier.deleted)
}

/// Adds an Invalidate to a barrier, dropping earlier ones up to the `settled` revision.
pub(super) fn invalidate(barrier: &mut BarrierRecord, by: BarrierStamp, settled: Revision) {
    let earlier = &mut barrier.earlier;
    earlier.push(Invalidation {
        revision: barrier.invalidated,
        at_ms: barrier.invalidated_at_ms,
    });
    earlier.retain(|earlier| earlier.revision > settled);
    if earlier.len() > EARLIER_MAX {
        *earlier = earlier.iter().copied().step_by(2).collect();
    }
    barrier.invalidated = by.revision;
    barrier.invalidated_at_ms = by.at_ms;
}

/// Returns the log time at which a barrier has outlasted any fetch.
pub(super) fn old_at_ms(barrier: &BarrierRecord) -> Millis {
    let last = barrier.invalidated_at_ms.max(barrier.deleted_at_ms);
    after(last, TOMBSTONE_KEPT.as_millis() as Millis)
}

/// Returns whether apply retires a barrier when the leader proposes that.
pub(super) fn may_retire(barrier: &BarrierRecord, applied: &AppliedRecord) -> bool {
    let is_settled = revision(barrier) <= applied.settled_revision;
    applied.log_time_ms >= old_at_ms(barrier)
        || (is_settled && ApplyRule::EarlyBarrierRetirement.holds_at(applied.feature_level))
}

/// The combined effect of barriers on one entry, independent of the order they are added in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BarrierCover {
    changed: Revision,
    deleted: Option<BarrierStamp>,
    /// The newest Invalidate.
    invalidated: Option<BarrierStamp>,
    /// The time of the first Invalidate after the last change; `FOREVER` if there was none.
    stale_since_ms: Millis,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BarrierStamp {
    pub(super) revision: Revision,
    pub(super) at_ms: Millis,
}

impl BarrierCover {
    pub(super) fn of(changed: Revision) -> Self {
        Self {
            changed,
            deleted: None,
            invalidated: None,
            stale_since_ms: FOREVER,
        }
    }

    pub(super) fn add(&mut self, barrier: &BarrierRecord) {
        if barrier.deleted > self.changed {
            let by = BarrierStamp {
                revision: barrier.deleted,
                at_ms: barrier.deleted_at_ms,
            };
            // The earliest Delete counts: later barriers on the entry's tags do not affect this
            // key.
            self.deleted = Some(self.deleted.map_or(by, |first| first.min(by)));
        }
        if barrier.invalidated > self.changed {
            self.invalidated = self.invalidated.max(Some(BarrierStamp {
                revision: barrier.invalidated,
                at_ms: barrier.invalidated_at_ms,
            }));
            let mut earlier = barrier.earlier.iter();
            let first = earlier.find(|earlier| earlier.revision > self.changed);
            let since = first.map_or(barrier.invalidated_at_ms, |first| first.at_ms);
            self.stale_since_ms = self.stale_since_ms.min(since);
        }
    }

    pub(super) fn is_nothing(&self) -> bool {
        self.deleted.is_none() && self.invalidated.is_none()
    }

    /// Returns the Delete that removed the entry, if any.
    pub(super) fn deleted(&self) -> Option<BarrierStamp> {
        self.deleted
    }

    pub(super) fn stale_since(&self) -> Millis {
        self.stale_since_ms
    }

    /// Returns the revision of the entry's last change, including invalidation by a barrier.
    pub(super) fn changed(&self) -> Revision {
        self.invalidated.map_or(self.changed, |at| at.revision)
    }

    /// Returns the time of that change, given the time of the entry's own.
    pub(super) fn changed_at(&self, own: Millis) -> Millis {
        self.invalidated.map_or(own, |at| at.at_ms)
    }

    pub(super) fn timeline(&self, own: Timeline) -> Timeline {
        own.invalidated(self.stale_since_ms)
    }

    /// Returns the record as if each barrier's command had been applied to the entry directly.
    pub(super) fn settled(&self, record: &EntryRecord) -> EntryRecord {
        let timeline = self.timeline(Timeline::from(record));
        EntryRecord {
            changed: self.changed(),
            changed_at_ms: self.changed_at(record.changed_at_ms),
            refresh_at_ms: timeline.refresh_at,
            fresh_until_ms: timeline.fresh_until,
            ..record.clone()
        }
    }
}
