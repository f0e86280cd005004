//! Barriers: what invalidates or deletes everything in a scope by one command, whatever its size.
//!
//! A barrier covers an entry iff it is newer than the entry's last change. Nothing else happens when
//! it is applied: whoever reads an entry, and whichever command meets one, first asks the barriers
//! what they make of it. The leader has the rest written down in the background ([`Settle`]), and
//! retires a barrier that covers nothing any more once it is older than any fetch, since until then
//! it also keeps fetches out that began before it.
//!
//! ```text
//! AddBarrier ─► covers old entries, fences old fetches ─► all is settled, 10 minutes pass ─► retired
//! ```
//! Of the same scope only the last Delete is remembered: an entry that was not settled between two of
//! them counts as deleted by the second, and keeps older fetches out until then. Of Invalidates those
//! are that may not be settled, since each entry is stale since the first that came after it: of more
//! than a few only every other one, so that some entries are taken for stale a little later.
//!
//! [`Settle`]: holdfast_proto::peer::Settle

use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use holdfast_proto::{
    Revision, Scope,
    limits::{PREFIX_BARRIERS_MAX, TAG_BARRIERS_MAX, TOMBSTONE_KEPT},
    peer::{BarrierRecord, EntryRecord, Invalidation},
    timeline::{FOREVER, Millis, Timeline, after},
};

use super::record;
use crate::storage::{Family, StateStore};

/// Invalidates of one scope that are told apart beside the last one.
pub(super) const EARLIER_MAX: usize = 8;

/// The barriers of one state, as its readers see them: lock-free, changed by apply alone.
#[derive(Default)]
pub(crate) struct Barriers {
    /// No barrier there ever was is newer: what changed later is covered by none.
    newest: AtomicU64,
    wide: ArcSwap<Wide>,
    tags: papaya::HashMap<String, BarrierRecord>,
    tag_count: AtomicUsize,
    /// How often barriers were retired.
    retirements: AtomicU64,
}

/// What a run did to barriers; `None` retired one.
pub(super) type ChangedBarriers = HashMap<Scope, Option<BarrierRecord>>;

/// Few, and replaced as a whole.
#[derive(Clone, Default)]
struct Wide {
    all: Option<BarrierRecord>,
    prefixes: HashMap<Bytes, BarrierRecord>,
    /// What lengths the prefixes have.
    lengths: BTreeSet<usize>,
}

/// A scope that an entry is in.
#[derive(Clone, Copy)]
pub(super) enum In<'a> {
    All,
    Prefix(&'a [u8]),
    Tag(&'a str),
}

impl In<'_> {
    pub(super) fn is(self, scope: &Scope) -> bool {
        match (self, scope) {
            (Self::All, Scope::All) => true,
            (Self::Prefix(prefix), Scope::Prefix(other)) => prefix == other,
            (Self::Tag(tag), Scope::Tag(other)) => tag == other,
            _ => false,
        }
    }
}

/// How many barriers there are.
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

/// How many barriers of a scope's kind there may be.
pub(super) fn count_max(scope: &Scope) -> usize {
    match scope {
        Scope::All => 1,
        Scope::Prefix(_) => PREFIX_BARRIERS_MAX,
        Scope::Tag(_) => TAG_BARRIERS_MAX,
    }
}

impl Barriers {
    pub(super) fn load(store: &dyn StateStore) -> io::Result<Self> {
        let barriers = Self::default();
        let mut wide = Wide::default();
        for row in store.scan(Family::Barrier, b"", None) {
            let (key, bytes) = row?;
            let scope = record::barrier_scope(&key)?;
            let barrier: BarrierRecord = record::decode("barrier", &bytes)?;
            barriers
                .newest
                .fetch_max(revision(&barrier), Ordering::Release);
            match scope {
                Scope::Tag(tag) => barriers.change_tag(tag, Some(barrier)),
                scope => wide.change(scope, Some(barrier)),
            }
        }
        barriers.wide.store(wide.measured().into());
        Ok(barriers)
    }

    /// Takes over the changes of one run, after memory has the run's entries: what a barrier that
    /// goes had covered is settled there.
    pub(super) fn apply(&self, changes: ChangedBarriers) {
        // Before any of them goes: whoever counts it looked up, or will, what was settled before.
        if changes.values().any(Option::is_none) {
            self.retirements.fetch_add(1, Ordering::SeqCst);
        }
        let newest = changes.values().flatten().map(revision).max().unwrap_or(0);
        let mut wide = None;
        for (scope, barrier) in changes {
            match scope {
                Scope::Tag(tag) => self.change_tag(tag, barrier),
                scope => wide
                    .get_or_insert_with(|| Wide::clone(&self.wide.load()))
                    .change(scope, barrier),
            }
        }
        if let Some(wide) = wide {
            self.wide.store(wide.measured().into());
        }
        // Behind them: whoever knows of it, and looks for what they cover, finds all of them.
        self.newest.fetch_max(newest, Ordering::SeqCst);
    }

    pub(super) fn count(&self) -> BarrierCount {
        let wide = self.wide.load();
        BarrierCount {
            all: usize::from(wide.all.is_some()),
            prefixes: wide.prefixes.len(),
            tags: self.tag_count.load(Ordering::Relaxed),
        }
    }

    /// Whether all of them are up to this revision.
    pub(super) fn newest(&self) -> Revision {
        self.newest.load(Ordering::SeqCst)
    }

    pub(super) fn get(&self, scope: &Scope) -> Option<BarrierRecord> {
        let wide = self.wide.load();
        match scope {
            Scope::All => wide.all.clone(),
            Scope::Prefix(prefix) => wide.prefixes.get(prefix).cloned(),
            Scope::Tag(tag) => self.tags.pin().get(tag).cloned(),
        }
    }

    /// Each barrier whose scope has an entry with these tags in it.
    pub(super) fn each_on<'a>(
        &self,
        key: &'a [u8],
        tags: impl IntoIterator<Item = &'a str>,
        mut each: impl FnMut(In<'a>, &BarrierRecord),
    ) {
        let wide = self.wide.load();
        if let Some(barrier) = &wide.all {
            each(In::All, barrier);
        }
        for prefix in wide.lengths.iter().map_while(|&length| key.get(..length)) {
            if let Some(barrier) = wide.prefixes.get(prefix) {
                each(In::Prefix(prefix), barrier);
            }
        }
        if self.tag_count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let known = self.tags.pin();
        for tag in tags {
            if let Some(barrier) = known.get(tag) {
                each(In::Tag(tag), barrier);
            }
        }
    }

    /// A read that finds entries and then asks what covers them. It is done again if a barrier went
    /// meanwhile: what it found may be from before it was settled.
    pub(super) fn read<T>(&self, read: impl Fn() -> T) -> T {
        loop {
            let retirements = self.retirements();
            let found = read();
            if self.retirements() == retirements {
                return found;
            }
        }
    }

    /// Counts up whenever barriers go: what was read before, and not judged, may miss them.
    pub(super) fn retirements(&self) -> u64 {
        self.retirements.load(Ordering::SeqCst)
    }

    /// What they make of an entry of which this was the last change.
    pub(super) fn cover<'a>(
        &self,
        key: &'a [u8],
        changed: Revision,
        tags: impl IntoIterator<Item = &'a str>,
    ) -> Cover {
        let mut cover = Cover::of(changed);
        if changed < self.newest() {
            self.each_on(key, tags, |_, barrier| cover.add(barrier));
        }
        cover
    }

    fn change_tag(&self, tag: String, barrier: Option<BarrierRecord>) {
        let tags = self.tags.pin();
        if let Some(barrier) = barrier {
            let is_new = tags.insert(tag, barrier).is_none();
            self.tag_count
                .fetch_add(usize::from(is_new), Ordering::Relaxed);
        } else if tags.remove(&tag).is_some() {
            self.tag_count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Wide {
    fn change(&mut self, scope: Scope, barrier: Option<BarrierRecord>) {
        match (scope, barrier) {
            (Scope::All, barrier) => self.all = barrier,
            (Scope::Prefix(prefix), Some(barrier)) => {
                // Copied: it is a slice of a whole log entry, and stays for minutes.
                let prefix = Bytes::copy_from_slice(&prefix);
                self.prefixes.insert(prefix, barrier);
            }
            (Scope::Prefix(prefix), None) => _ = self.prefixes.remove(&prefix),
            (Scope::Tag(_), _) => {}
        }
    }

    /// After its prefixes changed.
    fn measured(mut self) -> Self {
        self.lengths = self.prefixes.keys().map(Bytes::len).collect();
        self
    }
}

/// The last thing it did: no entry that changed later is covered by it, no fetch that began later is
/// kept out.
pub(super) fn revision(barrier: &BarrierRecord) -> Revision {
    barrier.invalidated.max(barrier.deleted)
}

/// Adds an Invalidate to those of the same scope, of which nothing is left to settle up to `settled`.
pub(super) fn invalidate(barrier: &mut BarrierRecord, by: At, settled: Revision) {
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

/// When it keeps no fetch out any more, by log time.
pub(super) fn old_at_ms(barrier: &BarrierRecord) -> Millis {
    let last = barrier.invalidated_at_ms.max(barrier.deleted_at_ms);
    after(last, TOMBSTONE_KEPT.as_millis() as Millis)
}

/// What all barriers together make of one entry. The order in which they are added does not matter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cover {
    changed: Revision,
    deleted: Option<At>,
    /// The newest Invalidate.
    invalidated: Option<At>,
    /// When the first Invalidate after the last change was; `FOREVER` if there was none.
    stale_since_ms: Millis,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct At {
    pub(super) revision: Revision,
    pub(super) at_ms: Millis,
}

impl Cover {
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
            let by = At {
                revision: barrier.deleted,
                at_ms: barrier.deleted_at_ms,
            };
            // By the first of them it is gone: what its tags say later is not for this key any more.
            self.deleted = Some(self.deleted.map_or(by, |first| first.min(by)));
        }
        if barrier.invalidated > self.changed {
            self.invalidated = self.invalidated.max(Some(At {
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

    /// Set if the entry is gone.
    pub(super) fn deleted(&self) -> Option<At> {
        self.deleted
    }

    pub(super) fn stale_since(&self) -> Millis {
        self.stale_since_ms
    }

    /// The entry's last change: its own, or the barrier's.
    pub(super) fn changed(&self) -> Revision {
        self.invalidated.map_or(self.changed, |at| at.revision)
    }

    pub(super) fn timeline(&self, own: Timeline) -> Timeline {
        own.invalidated(self.stale_since_ms)
    }

    /// The record as it would be had each command been done to the entry itself.
    pub(super) fn settled(&self, record: &EntryRecord) -> EntryRecord {
        let timeline = self.timeline(Timeline::from(record));
        EntryRecord {
            changed: self.changed(),
            changed_at_ms: self.invalidated.map_or(record.changed_at_ms, |at| at.at_ms),
            refresh_at_ms: timeline.refresh_at,
            fresh_until_ms: timeline.fresh_until,
            ..record.clone()
        }
    }
}
