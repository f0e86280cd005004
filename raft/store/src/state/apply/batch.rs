//! Accumulates the effects of consecutive committed entries. A batch reads its own writes, and
//! yields one write to the store and one list of changes for the memory tier. The effects and
//! `last_applied` are written atomically.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_proto::{
    Key, Revision, Scope,
    limits::TOMBSTONE_KEPT,
    peer::{
        AppliedRecord, BarrierRecord, Done, EntryRecord, Fenced, LeaseRecord, LogId, Membership,
        Outcome, Rejected, RosterRecord, TombstoneRecord, Unchanged, ValuePatch, outcome,
    },
    timeline::{FOREVER, Millis, after},
    v1::ChangeCause,
};
use holdfast_runtime::HashMap;

use super::{
    clients::ClientTable,
    deferral::{ENTRY_BUDGET, EntryBudget},
    effects::BatchEffects,
    error::ApplyError,
};
use crate::{
    state::{
        Generation,
        barriers::{self, BarrierCount, BarrierCover, Barriers, ChangedBarriers},
        feed::{Change, ChangeKind, KeyChange},
        hash::{self, HashSum},
        leases::{ChangedLeases, Leases},
        memory::{Entry, Lookup, Memory},
        read::{joined, read_row, with_value_row},
        record::{self, BadRecord, DueKind, FORMAT},
        removals::Removals,
        rules::ApplyRule,
        txn::{
            TxnCost,
            records::{Stamp, is_live},
        },
        usage::{RowKind, UsageDelta},
    },
    storage::{Family, StateBatch, StateStore},
};

/// Commands after which a batch ends, so that memory is bounded and readers see progress.
const BATCH_COMMANDS: usize = 4_096;

type DueRows = [(DueKind, Millis); 2];

/// The pending effects of consecutive committed entries.
pub(crate) struct ApplyBatch<'a> {
    pub(crate) store: &'a dyn StateStore,
    pub(super) memory: &'a Memory,
    resident: ResidentEntries,
    barriers: &'a Barriers,
    leases: &'a Leases,
    removals: &'a Removals,
    pub(crate) clients: &'a mut ClientTable,
    pub(crate) applied: AppliedRecord,
    pub(crate) effects: BatchEffects,
    entries: HashMap<Key, Option<Entry>>,
    /// The keys and versions of the inline values that were read from the store.
    cold_values: Vec<(Key, Revision)>,
    tombstones: HashMap<Key, Option<TombstoneRecord>>,
    /// Barrier changes, from at most one log entry: the batch ends after such an entry.
    own_barriers: ChangedBarriers,
    /// Includes this batch's changes.
    pub(crate) barrier_count: BarrierCount,
    own_leases: ChangedLeases,
    /// Includes this batch's changes.
    pub(crate) lease_count: usize,
    pub(crate) usage: UsageDelta,
    /// The roster before this batch; `None` before the first membership entry.
    roster_before: Option<Arc<RosterRecord>>,
    pub(crate) roster: Option<RosterRecord>,
    pub(crate) commands: usize,
    /// Changes to publish to the feed.
    events: Vec<Change>,
    /// The earliest time at which an entry settled in this batch became stale; `FOREVER` if none.
    due_behind: Millis,
    /// Whether a caller on this node waits for the outcomes.
    pub(super) is_awaited: bool,
    pub(super) entry_budget: EntryBudget,
    /// The cost of all transactions and patches in this batch, whose commands are smaller than their values.
    pub(super) txn_cost: TxnCost,
    /// The revision of the last transaction that changed several keys.
    pub(super) multi_key_revision: Option<Revision>,
}

/// The entry that a command finds under a key, with its record decoded.
pub(crate) struct ExistingEntry {
    pub record: EntryRecord,
    /// Lacks the value only if that has a row of its own.
    entry: Entry,
}

impl ExistingEntry {
    fn has_value_row(&self) -> bool {
        self.entry.has_value_row(&self.record)
    }
}

impl From<Entry> for ExistingEntry {
    fn from(entry: Entry) -> Self {
        Self {
            record: entry.record(),
            entry,
        }
    }
}

/// The final entry of each key that a batch changed; `None` if it was removed.
pub(crate) type ChangedEntries = HashMap<Key, Option<Entry>>;

/// Entries that were looked up in memory before the batch began; `None` if the key is absent.
pub(crate) type ResidentEntries = HashMap<Bytes, Option<Entry>>;

/// The result of a batch, ready to be written and published.
pub(crate) struct FinishedBatch {
    pub batch: StateBatch,
    pub changes: ChangedEntries,
    /// One change per revision.
    pub events: Vec<Change>,
    pub barriers: ChangedBarriers,
    pub leases: ChangedLeases,
    pub usage: UsageDelta,
    pub due_behind: Millis,
    pub applied: AppliedRecord,
    /// The new roster, if it changed.
    pub roster: Option<RosterRecord>,
    pub multi_key_revision: Option<Revision>,
}

impl<'a> ApplyBatch<'a> {
    pub(crate) fn new(
        Generation {
            store,
            memory,
            barriers,
            leases,
            removals,
            usage,
        }: &'a Generation,
        clients: &'a mut ClientTable,
        applied: AppliedRecord,
        roster_before: Option<Arc<RosterRecord>>,
        resident: ResidentEntries,
        is_awaited: bool,
    ) -> Self {
        Self {
            store: store.as_ref(),
            memory,
            resident,
            barriers,
            leases,
            removals,
            clients,
            effects: BatchEffects::new(HashSum(applied.hash_sum)),
            applied,
            entries: HashMap::default(),
            cold_values: Vec::new(),
            tombstones: HashMap::default(),
            own_barriers: ChangedBarriers::default(),
            barrier_count: barriers.count(),
            own_leases: HashMap::default(),
            lease_count: leases.count(),
            usage: usage.delta(),
            roster_before,
            roster: None,
            commands: 0,
            events: Vec::new(),
            due_behind: FOREVER,
            is_awaited,
            entry_budget: EntryBudget::default(),
            txn_cost: TxnCost::default(),
            multi_key_revision: None,
        }
    }

    /// Reserves capacity. A typical command writes two rows for its entry and an outcome, and
    /// deletes an older outcome.
    pub(crate) fn reserve(&mut self, commands: usize) {
        const AT_THE_END: usize = 16;
        self.entries.reserve(commands);
        self.events.reserve(commands);
        self.effects.batch.reserve(4 * commands + AT_THE_END);
    }

    /// Applies a blank or membership entry. The caller records the membership.
    pub(crate) fn apply_empty(&mut self, log_id: LogId) {
        self.applied.last_applied = Some(log_id);
    }

    pub(crate) fn apply_membership(&mut self, log_id: LogId, membership: &Membership) {
        self.applied.membership_log_id = Some(log_id);
        self.applied.membership = Some(membership.clone());
        // The roster starts as the members that bootstrapped the cluster.
        if self.roster_before.is_none() && self.roster.is_none() {
            self.roster = Some(crate::state::founding_roster(&self.applied));
        }
        self.apply_empty(log_id);
    }

    /// Returns whether the batch must end: it is large, or it changed barriers, which are simpler
    /// to evaluate once published.
    pub(crate) fn is_full(&self) -> bool {
        self.commands >= BATCH_COMMANDS
            || self.txn_cost.exceeds(ENTRY_BUDGET)
            || !self.own_barriers.is_empty()
    }

    pub(crate) fn has_applied(&self, log_id: LogId) -> bool {
        self.applied
            .last_applied
            .is_some_and(|last| last.index >= log_id.index)
    }

    /// Returns the state hash, which is equal on all replicas at the same index.
    pub(crate) fn hash(&mut self) -> u64 {
        self.clients.hash(&mut self.effects);
        self.effects.sum.at(&self.applied, &self.roster())
    }

    /// Keeps a cold entry out of the memory tier if only its record changed. Settling a barrier
    /// would otherwise evict entries that are being read.
    fn drop_cold_values(&mut self) {
        for (key, version) in &self.cold_values {
            if let Some(Some(entry)) = self.entries.get_mut(key)
                && entry.version() == *version
            {
                *entry = Entry::without_value(key, &entry.record());
            }
        }
    }

    pub(crate) fn finish(mut self) -> FinishedBatch {
        self.drop_cold_values();
        self.clients.finish(&mut self.effects);
        if let Some(roster) = &self.roster {
            self.effects
                .put(Family::System, record::ROSTER, record::encode(roster));
        }
        self.applied.hash_sum = self.effects.sum.0;
        self.applied.hash_version = hash::VERSION;
        self.effects.put(
            Family::System,
            record::APPLIED,
            record::encode(&self.applied),
        );
        FinishedBatch {
            batch: self.effects.batch,
            changes: self.entries,
            events: self.events,
            barriers: self.own_barriers,
            leases: self.own_leases,
            usage: self.usage,
            due_behind: self.due_behind,
            applied: self.applied,
            roster: self.roster,
            multi_key_revision: self.multi_key_revision,
        }
    }
}

// ---- reads, which see this batch's own writes ----

impl ApplyBatch<'_> {
    /// Returns a key's entry, first settling any barriers that cover it, so that no command acts on
    /// a covered entry.
    pub(crate) fn entry(&mut self, key: &Key) -> Result<Option<ExistingEntry>, ApplyError> {
        let Some(stored) = self.stored_entry(key)?.map(ExistingEntry::from) else {
            return Ok(None);
        };
        let cover = self.cover(key, &stored.record);
        if cover.is_nothing() {
            return Ok(Some(stored));
        }
        if let Some(deleted) = cover.deleted() {
            self.remove_entry(key, &stored, deleted.revision);
            // A prefix or "all" barrier fences the key for as long as a tombstone would. A tag
            // barrier does not, because the tags are removed with the entry.
            if self.newest_barrier(key, &[]) < deleted.revision {
                self.keep_fence(key, deleted.revision, deleted.revision, deleted.at_ms)?;
            }
            return Ok(None);
        }
        let record = cover.settled(&stored.record);
        self.due_behind = self.due_behind.min(cover.stale_since());
        self.put_entry(key, Some(&stored), record, None);
        Ok(self
            .entries
            .get(key)
            .cloned()
            .flatten()
            .map(ExistingEntry::from))
    }

    fn stored_entry(&mut self, key: &Key) -> Result<Option<Entry>, ApplyError> {
        if let Some(own) = self.entries.get(key) {
            return Ok(own.clone());
        }
        if let Some(resident) = self.resident.get(key.as_bytes()) {
            return Ok(resident.clone());
        }
        match self.memory.peek(key) {
            Lookup::Found(entry) => Ok(Some(entry)),
            Lookup::Absent => Ok(None),
            Lookup::Unknown(_) => self.cold_entry(key),
        }
    }

    fn cold_entry(&mut self, key: &Key) -> Result<Option<Entry>, ApplyError> {
        let Some(row) = read_row(self.store, key)? else {
            return Ok(None);
        };
        if row.inline_value.is_none() {
            // Most commands need only the record, so the value stays on disk.
            return Ok(Some(Entry::split(key, &row.record, None)));
        }
        self.cold_values.push((key.clone(), row.record.version));
        let entry = joined(key, &row, None)?;
        Ok(Some(entry.ok_or_else(BadRecord::mismatched_value)?))
    }

    /// Returns the value of an entry that `entry` returned; empty if there is no entry.
    pub(crate) fn value(
        &self,
        key: &Key,
        stored: Option<&ExistingEntry>,
    ) -> Result<Bytes, ApplyError> {
        let Some(stored) = stored else {
            return Ok(Bytes::new());
        };
        if let Some(value) = stored.entry.value() {
            return Ok(value);
        }
        // An entry whose value this batch wrote has that value, so the store's is current.
        let entry = with_value_row(key, &stored.record, self.store.get(Family::Value, key)?)?;
        let value = entry.and_then(|entry| entry.value());
        Ok(value.ok_or_else(BadRecord::mismatched_value)?)
    }

    pub(crate) fn tombstone(&self, key: &Key) -> Result<Option<TombstoneRecord>, ApplyError> {
        if let Some(own) = self.tombstones.get(key) {
            return Ok(*own);
        }
        let bytes = self.store.get(Family::Tombstone, key)?;
        Ok(record::decode_optional("tombstone", bytes)?)
    }

    fn cover(&self, key: &Key, record: &EntryRecord) -> BarrierCover {
        let mut cover = BarrierCover::of(record.changed);
        if self.has_barriers_after(record.changed) {
            self.each_barrier(key, &record.tags, |barrier| cover.add(barrier));
        }
        cover
    }

    /// Returns whether a barrier newer than `revision` may exist.
    pub(crate) fn has_barriers_after(&self, revision: Revision) -> bool {
        self.barriers.newest() > revision || !self.own_barriers.is_empty()
    }

    /// Visits each barrier whose scope contains an entry with this key and these tags.
    pub(super) fn each_barrier<'t>(
        &self,
        key: &'t [u8],
        tags: impl IntoIterator<Item = &'t String> + Clone,
        mut each: impl FnMut(&BarrierRecord),
    ) {
        let own = &self.own_barriers;
        let all = tags.clone().into_iter().map(String::as_str);
        self.barriers.each_on(key, all, 0, |within, barrier| {
            if !own.keys().any(|scope| within.is(scope)) {
                each(barrier);
            }
        });
        for (scope, barrier) in own {
            if let Some(barrier) = barrier
                && self.barriers.applies(scope, key, tags.clone())
            {
                each(barrier);
            }
        }
    }

    /// Returns the revision of the newest matching barrier, which fences fetches started before it.
    pub(crate) fn newest_barrier<'t>(
        &self,
        key: &'t Key,
        tags: impl IntoIterator<Item = &'t String> + Clone,
    ) -> Revision {
        let mut newest = 0;
        self.each_barrier(key, tags, |barrier| {
            newest = newest.max(barriers::revision(barrier));
        });
        newest
    }

    pub(crate) fn barrier(&self, scope: &Scope) -> Option<BarrierRecord> {
        match self.own_barriers.get(scope) {
            Some(own) => own.clone(),
            None => self.barriers.get(scope),
        }
    }

    pub(crate) fn lease(&self, key: &Key) -> Option<LeaseRecord> {
        match self.own_leases.get(key) {
            Some(own) => own.clone(),
            None => self.leases.get(key).map(|lease| lease.record),
        }
    }

    /// Returns the members and their IDs.
    pub(crate) fn roster(&self) -> RosterRecord {
        let before = || self.roster_before.as_deref().cloned();
        self.roster.clone().or_else(before).unwrap_or_default()
    }

    /// Returns the record if it has a value that has not expired.
    pub(crate) fn live<'e>(&self, stored: Option<&'e ExistingEntry>) -> Option<&'e EntryRecord> {
        let record = stored.map(|stored| &stored.record);
        record.filter(|record| is_live(record, self.applied.log_time_ms))
    }
}

// ---- writes ----

impl ApplyBatch<'_> {
    /// Returns the revision and time of the next write.
    pub(crate) fn next_stamp(&self) -> Stamp {
        Stamp {
            revision: self.applied.revision + 1,
            now: self.applied.log_time_ms,
        }
    }

    /// Assigns the next revision to a new value.
    pub(crate) fn stamped(&mut self, record: EntryRecord) -> EntryRecord {
        self.applied.revision += 1;
        let revision: Revision = self.applied.revision;
        EntryRecord {
            version: revision,
            changed: revision,
            changed_at_ms: self.applied.log_time_ms,
            ..record
        }
    }

    /// Writes an entry. `value` is `None` if only the record changes, and otherwise matches its
    /// hash.
    pub(crate) fn put_entry(
        &mut self,
        key: &Key,
        old: Option<&ExistingEntry>,
        mut record: EntryRecord,
        value: Option<&Bytes>,
    ) {
        // A patch lasts as long as the `Value` row that it applies to.
        let kept = old.filter(|_| value.is_none());
        record.patch = kept.and_then(|old| old.record.patch.clone());
        self.put_rows(key, old, record, value);
    }

    /// Writes an entry whose `value` is the old one after `patch`. If possible, the `Value` row
    /// stays, and the record holds the difference from it.
    pub(super) fn put_patched(
        &mut self,
        key: &Key,
        old: &ExistingEntry,
        mut record: EntryRecord,
        value: &Bytes,
        patch: &ValuePatch,
    ) {
        self.txn_cost.value_bytes += record.size_bytes;
        let keeps_row = old.has_value_row() && !record::fits_inline(&record);
        record.patch = patch
            .after(old.record.patch.as_deref().unwrap_or(patch), value)
            .filter(|patch| keeps_row && patch.fits_record())
            .map(Box::new);
        self.put_rows(key, Some(old), record, Some(value));
    }

    #[inline]
    fn put_rows(
        &mut self,
        key: &Key,
        old: Option<&ExistingEntry>,
        record: EntryRecord,
        value: Option<&Bytes>,
    ) {
        let old_rows = old.map(|old| record::due_rows(&old.record));
        let record = EntryRecord {
            swept_at_ms: self.swept_at(old_rows.map(|[_, (_, at)]| at), &record),
            ..record
        };
        if let Some(old) = old {
            self.effects.sum.toggle(hash::entry(key, &old.record));
        }
        self.effects.sum.toggle(hash::entry(key, &record));
        self.move_due_rows(key, old_rows, Some(record::due_rows(&record)));
        let entry = match (value, old) {
            (Some(value), _) => self.write_value(key, old, &record, value),
            (None, Some(old)) => self.write_record(key, old, &record),
            (None, None) => return,
        };
        let old_tags = old.map_or(&[][..], |old| &old.record.tags);
        self.move_tag_rows(key, old_tags, &record.tags);
        let writes_value =
            (value.is_some() && record.patch.is_none()) || !entry.has_value_row(&record);
        let old = old.map(|old| &old.record);
        self.usage.replace(key, old, &record, writes_value);
        self.entries.insert(key.clone(), Some(entry));
    }

    /// Writes the rows of a new value.
    fn write_value(
        &mut self,
        key: &Key,
        old: Option<&ExistingEntry>,
        record: &EntryRecord,
        value: &[u8],
    ) -> Entry {
        if !ApplyRule::InlineValues.holds_at(self.applied.feature_level)
            || !record::fits_inline(record)
        {
            let entry = Entry::split(key, record, Some(value));
            if record.patch.is_some() {
                self.effects.put(Family::Entry, key, record::encode(record));
            } else {
                self.effects.put_split(key, &entry);
            }
            return entry;
        }
        let entry = Entry::hashed(key, record, value);
        self.effects.put_inline(key, &entry);
        if old.is_some_and(ExistingEntry::has_value_row) {
            self.effects.delete(Family::Value, key);
        }
        entry
    }

    /// Writes a new record for the same value. The entry keeps its layout, so that the rows do not
    /// depend on what this replica has in memory.
    fn write_record(&mut self, key: &Key, old: &ExistingEntry, record: &EntryRecord) -> Entry {
        let entry = old.entry.with_record(record);
        if old.has_value_row() {
            self.effects.put(Family::Entry, key, record::encode(record));
        } else {
            self.effects.put_inline(key, &entry);
        }
        entry
    }

    /// Returns the `swept_at_ms` of a record whose key has its expiry row at `old`.
    fn swept_at(&self, old: Option<Millis>, new: &EntryRecord) -> Millis {
        let level = self.applied.feature_level;
        if !ApplyRule::SweepTimes.holds_at(level) {
            return 0;
        }
        old.filter(|_| ApplyRule::EarlyExpiryRows.holds_at(level))
            .filter(|&at| record::keeps_early_row(at, new, self.applied.log_time_ms))
            .unwrap_or_else(|| record::swept_at(old, new))
    }

    /// Removes an entry. A replica that has applied `absent_from` no longer serves it.
    pub(crate) fn remove_entry(&mut self, key: &Key, old: &ExistingEntry, absent_from: Revision) {
        let (has_value_row, old) = (old.has_value_row(), &old.record);
        self.removals.record(key, absent_from);
        self.move_due_rows(key, Some(record::due_rows(old)), None);
        self.move_tag_rows(key, &old.tags, &[]);
        self.effects.sum.toggle(hash::entry(key, old));
        self.effects.delete(Family::Entry, key);
        if has_value_row {
            self.effects.delete(Family::Value, key);
        }
        self.usage.remove(key, old);
        self.entries.insert(key.clone(), None);
    }

    /// Updates the due index, skipping rows that do not change.
    fn move_due_rows(&mut self, key: &Key, old: Option<DueRows>, new: Option<DueRows>) {
        let kept = |row: &(DueKind, Millis), other: &Option<DueRows>| {
            row.1 == FOREVER || other.is_some_and(|other| other.contains(row))
        };
        for row in old.iter().flatten().filter(|row| !kept(row, &new)) {
            let row = record::due_key(row.0, row.1, key);
            self.effects.delete(Family::Due, &row);
        }
        for row in new.iter().flatten().filter(|row| !kept(row, &old)) {
            let row = record::due_key(row.0, row.1, key);
            // The old record does not have this row, so neither does the store. If it moves again
            // while it is buffered, it costs the engine neither a write nor a deletion.
            self.effects
                .put_new(Family::Due, &row, Bytes::from_static(&[FORMAT]).into());
        }
    }

    /// Writes a tombstone, never lowering an earlier one's revisions or expiry. Only invalidations
    /// followed the revision `written`.
    pub(crate) fn put_tombstone(
        &mut self,
        key: &Key,
        revision: Revision,
        written: Revision,
        expires_at_ms: Millis,
    ) -> Result<(), ApplyError> {
        let old = self.tombstone(key)?;
        let revision = revision.max(old.map_or(0, |old| old.revision));
        let written =
            written.max(old.map_or(0, |old| old.written_revision.unwrap_or(old.revision)));
        let expires_at_ms = expires_at_ms.max(old.map_or(0, |old| old.expires_at_ms));
        if let Some(old) = old {
            self.remove_tombstone(key, &old);
        }
        let tombstone = TombstoneRecord {
            revision,
            expires_at_ms,
            written_revision: (written < revision).then_some(written),
        };
        self.effects.sum.toggle(hash::tombstone(key, &tombstone));
        // Any earlier rows are gone. If these are retired while buffered, they never reach the engine.
        self.effects
            .put_new(Family::Tombstone, key, record::encode_short(&tombstone));
        self.effects.put_new(
            Family::Due,
            &record::due_key(DueKind::Tombstone, expires_at_ms, key),
            Bytes::from_static(&[FORMAT]).into(),
        );
        self.usage.add_row(RowKind::Tombstone, key);
        self.tombstones.insert(key.clone(), Some(tombstone));
        Ok(())
    }

    pub(crate) fn remove_tombstone(&mut self, key: &Key, tombstone: &TombstoneRecord) {
        self.effects.sum.toggle(hash::tombstone(key, tombstone));
        self.effects.delete(Family::Tombstone, key);
        self.effects.delete(
            Family::Due,
            &record::due_key(DueKind::Tombstone, tombstone.expires_at_ms, key),
        );
        self.usage.remove_row(RowKind::Tombstone, key);
        self.tombstones.insert(key.clone(), None);
    }

    /// Keeps fencing older fetches of a removed key until `TOMBSTONE_KEPT` after `since_ms`.
    pub(crate) fn keep_fence(
        &mut self,
        key: &Key,
        revision: Revision,
        written: Revision,
        since_ms: Millis,
    ) -> Result<(), ApplyError> {
        let until = after(since_ms, TOMBSTONE_KEPT.as_millis() as Millis);
        if until > self.applied.log_time_ms {
            self.put_tombstone(key, revision, written, until)
        } else {
            self.raise_shard_fence(revision);
            Ok(())
        }
    }

    /// Replaces a fence with a shard-wide one at `revision`. Older fetches may still be in flight:
    /// the fence may have been removed early, or log time may have jumped forward.
    pub(crate) fn raise_shard_fence(&mut self, revision: Revision) {
        if ApplyRule::ShardFence.holds_at(self.applied.feature_level) {
            let applied = &mut self.applied;
            applied.unfenced_revision = applied.unfenced_revision.max(revision);
        }
    }

    /// Raises the feature level, which also decides what barriers cover.
    pub(crate) fn set_feature_level(&mut self, level: u32) {
        self.applied.feature_level = self.applied.feature_level.max(level);
        self.barriers.set_feature_level(self.applied.feature_level);
    }

    /// Writes a barrier, or retires it if `None`.
    pub(crate) fn put_barrier(&mut self, scope: Scope, barrier: Option<BarrierRecord>) {
        let key = record::barrier_key(&scope);
        if let Some(old) = self.barrier(&scope) {
            *self.barrier_count.of(&scope) -= 1;
            self.usage.remove_row(RowKind::Barrier, &key);
            self.effects.sum.toggle(hash::barrier(&key, &old));
            self.effects.delete(Family::Due, &due_row(&key, &old));
        }
        match &barrier {
            Some(new) => {
                *self.barrier_count.of(&scope) += 1;
                self.usage.add_row(RowKind::Barrier, &key);
                self.usage.delete_scope(&scope, new.deleted);
                self.effects.sum.toggle(hash::barrier(&key, new));
                self.effects.put(
                    Family::Due,
                    &due_row(&key, new),
                    Bytes::from_static(&[FORMAT]),
                );
                self.effects.put(Family::Barrier, &key, record::encode(new));
            }
            None => self.effects.delete(Family::Barrier, &key),
        }
        self.own_barriers.insert(scope, barrier);
    }

    /// Writes a lease, or ends it if `None`.
    pub(crate) fn put_lease(&mut self, key: &Key, lease: Option<LeaseRecord>) {
        if let Some(old) = self.lease(key) {
            self.lease_count -= 1;
            self.usage.remove_row(RowKind::Lease, key);
            self.effects.sum.toggle(hash::lease(key, &old));
        }
        match &lease {
            Some(new) => {
                self.lease_count += 1;
                self.usage.add_row(RowKind::Lease, key);
                self.effects.sum.toggle(hash::lease(key, new));
                let record = record::encode(new);
                self.effects.put(Family::Lease, key, record);
            }
            None => self.effects.delete(Family::Lease, key),
        }
        self.own_leases.insert(key.clone(), lease);
    }

    /// Queues a change for the feed. Every command that takes a revision then calls this once.
    pub(crate) fn emit_change(&mut self, cause: ChangeCause, what: ChangeKind) {
        self.events.push(Change {
            revision: self.applied.revision,
            at: self.applied.log_time_ms,
            cause,
            what,
        });
    }

    /// Queues a change to one key for the feed; `old` is the previous entry.
    pub(crate) fn emit_key_change(
        &mut self,
        cause: ChangeCause,
        key: &Key,
        old: Option<&ExistingEntry>,
    ) {
        let changed = self.key_change(cause, key, old);
        self.emit_change(cause, ChangeKind::Key(changed));
    }

    pub(crate) fn key_change(
        &self,
        cause: ChangeCause,
        key: &Key,
        old: Option<&ExistingEntry>,
    ) -> KeyChange {
        let now = self.entries.get(key).and_then(Option::as_ref);
        let old_tags = old.map_or(&[][..], |old| &old.record.tags);
        KeyChange::new(cause, key, now, old_tags, self.applied.revision)
    }

    pub(crate) fn done(&self, existed: bool) -> Outcome {
        outcome::Result::Done(Done {
            revision: self.applied.revision,
            existed,
            is_overtaken: false,
        })
        .into()
    }

    pub(crate) fn unchanged(&self) -> Outcome {
        outcome::Result::Unchanged(Unchanged {
            revision: self.applied.revision,
        })
        .into()
    }

    pub(crate) fn fenced(&self) -> Outcome {
        let revision = self.applied.revision;
        outcome::Result::Fenced(Fenced { revision }).into()
    }
}

/// Returns the due index row for the time at which a barrier has outlasted any fetch.
fn due_row(key: &[u8], barrier: &BarrierRecord) -> Bytes {
    record::due_key(DueKind::Barrier, barriers::old_at_ms(barrier), key)
}

pub(crate) fn rejected(reason: &str, message: &str) -> Outcome {
    outcome::Result::Rejected(Rejected {
        reason: reason.into(),
        message: message.into(),
    })
    .into()
}
