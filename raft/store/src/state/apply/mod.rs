//! Applies committed entries in batches, and defines the effect of each command.
//!
//! A command's effect is a pure function of the state, the command and its log entry's timestamp.
//! It uses no clock, no randomness and no I/O outside its batch, so every replica reaches the same
//! state regardless of batch sizes.

pub(super) mod batch;
pub(crate) mod clients;
pub mod deferral;
mod effects;
pub(crate) mod error;
mod evict;
mod fence;
mod inline;
mod leases;
mod members;
pub mod placement;
mod tag_index;
mod txn;
mod upstreams;
pub(super) mod writer;

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use holdfast_proto::{
    Key, Revision, Scope, content_hash, feature_level,
    limits::TOMBSTONE_KEPT,
    peer::{
        self, AppliedRecord, Command, CommitFetch, Conflict, EntryRecord, ExtendStaleIfError,
        FailureRecord, FetchFailed, Fetched, Lifetime, LogEntry, LogId, NotFound, Outcome,
        RetireBarriers, Revalidated, Set, Settle, StateHash, Sweep, SweepKey, Touch, command::Op,
        commit_fetch, outcome,
    },
    reason,
    timeline::{Millis, Timeline, after},
    v1::{ChangeCause, Origin},
};
use prost::Message as _;

use self::{
    batch::{ApplyBatch, ExistingEntry, FinishedBatch, ResidentEntries, rejected},
    clients::DedupLookup,
    deferral::{EntryBudget, deferred},
    error::ApplyError,
    fence::Overtaken,
    inline::LIGHT_COMMANDS,
    writer::Writer,
};
use super::{
    Committed, CommittedPayload, State,
    barriers::{self, BarrierStamp},
    feed::{ChangeKind, KeyChange},
    hash,
    record::{FORMAT, needs_refiling},
    rules::ApplyRule,
    txn::records::{at, may_set, may_touch},
};

/// Hashes are compared at multiples of this index, so that replicas need to keep few.
const HASH_EVERY: u64 = 256;
/// They are also compared at the first entry in each such period of log time, for shards with few
/// entries.
const HASH_EVERY_MS: Millis = 120_000;
/// The commands whose entries are loaded into the CPU's cache together.
const PREFETCHED_COMMANDS: usize = 16;

// ---- batches ----

impl State {
    /// Applies committed entries and returns their commands' outcomes. Skips entries that an
    /// installed snapshot already contains.
    pub fn apply(self: &Arc<Self>, run: &[Committed]) -> Result<Vec<Vec<Outcome>>, ApplyError> {
        let mut outcomes = Vec::with_capacity(run.len());
        while outcomes.len() < run.len() {
            let rest = &run[outcomes.len()..];
            let resident = ResidentEntries::default();
            outcomes.append(&mut self.apply_locked(
                &mut self.writer.lock(),
                rest,
                resident,
                true,
            )?);
        }
        Ok(outcomes)
    }

    /// Applies as many leading entries of `run` as fit in one batch, and returns their outcomes.
    /// Unless they are awaited, the results of transactions lack the values that nothing retains.
    /// Applies none to a discarded state.
    pub fn apply_batch(
        self: &Arc<Self>,
        run: &[Committed],
        is_awaited: bool,
    ) -> Result<Vec<Vec<Outcome>>, ApplyError> {
        let mut writer = self.writer.lock();
        if self.is_discarded() {
            return Ok(Vec::new());
        }
        self.apply_locked(&mut writer, run, ResidentEntries::default(), is_awaited)
    }

    fn apply_locked(
        self: &Arc<Self>,
        writer: &mut Writer,
        run: &[Committed],
        resident: ResidentEntries,
        is_awaited: bool,
    ) -> Result<Vec<Vec<Outcome>>, ApplyError> {
        // Load under the lock, because a snapshot may just have replaced the generation.
        let generation = self.generation.load_full();
        let Writer { published, clients } = &mut *writer;
        let mut batch = ApplyBatch::new(
            &generation,
            clients,
            AppliedRecord::clone(&published.applied),
            published.roster.clone(),
            resident,
            is_awaited,
        );
        let mut outcomes = Vec::with_capacity(run.len());
        let mut hashes = Vec::new();
        let mut period = batch.applied.log_time_ms / HASH_EVERY_MS;
        for Committed { log_id, payload } in run {
            if batch.is_full() {
                break;
            }
            if batch.has_applied(*log_id) {
                outcomes.push(Vec::new());
                continue;
            }
            outcomes.push(match payload {
                CommittedPayload::Commands(encoded) => {
                    batch.apply(*log_id, &decode(*log_id, encoded)?)?
                }
                CommittedPayload::Decoded(entry) => batch.apply(*log_id, entry)?,
                CommittedPayload::Blank => {
                    batch.apply_empty(*log_id);
                    Vec::new()
                }
                CommittedPayload::Membership(membership) => {
                    batch.apply_membership(*log_id, membership);
                    Vec::new()
                }
            });
            let previous = period;
            period = batch.applied.log_time_ms / HASH_EVERY_MS;
            // Log time is 0 before a shard's first stamp.
            let starts_period = period != previous
                && previous != 0
                && ApplyRule::HashesByLogTime.holds_at(batch.applied.feature_level);
            if starts_period || log_id.index.is_multiple_of(HASH_EVERY) {
                hashes.push(StateHash {
                    index: log_id.index,
                    hash: batch.hash(),
                    version: hash::VERSION,
                });
            }
        }
        let FinishedBatch {
            batch,
            changes,
            events,
            barriers,
            leases,
            usage,
            due_behind,
            applied,
            roster,
            multi_key_revision,
        } = batch.finish();

        self.visible.store(applied.revision, Ordering::Release);
        self.absent_fence
            .store(applied.absent_fence_revision, Ordering::Release);
        let publication = multi_key_revision.map(|revision| self.txn_sequence.publish(revision));
        generation.store.write(batch)?;
        generation.memory.apply(changes);
        generation.barriers.apply(barriers);
        generation.barriers.set_settled(applied.settled_revision);
        drop(publication);
        generation.leases.apply(leases);
        self.commit_usage(&generation, usage, writer.clients.bytes());
        self.due_behind.fetch_min(due_behind, Ordering::AcqRel);
        if generation.memory.filter_is_saturated() {
            self.renew_filter();
        }
        writer.published.applied = Arc::new(applied);
        if let Some(roster) = roster {
            writer.published.roster = Some(Arc::new(roster));
        }
        writer.clients.written();
        self.remember_hashes(hashes);
        self.publish(writer);
        self.feed.append(events);
        if let Some(last) = run[..outcomes.len()].last() {
            self.passed_index
                .fetch_max(last.log_id.index, Ordering::AcqRel);
        }
        Ok(outcomes)
    }
}

fn decode(LogId { index, .. }: LogId, encoded: &Bytes) -> Result<LogEntry, ApplyError> {
    // Commands are expensive to move, so reserve capacity for the typical number.
    const USUAL_COMMAND_BYTES: usize = 128;
    let commands = (1 + encoded.len() / USUAL_COMMAND_BYTES).min(LIGHT_COMMANDS);
    let mut entry = LogEntry {
        commands: Vec::with_capacity(commands),
        ..Default::default()
    };
    let decoded = entry.merge(encoded.clone());
    decoded.map_err(|error| ApplyError::Damaged {
        index,
        reason: error.to_string(),
    })?;
    match entry.format {
        format if format == u32::from(FORMAT) => Ok(entry),
        format => Err(ApplyError::UnknownFormat { index, format }),
    }
}

fn key_of_set(command: &Command) -> Option<&[u8]> {
    match &command.op {
        Some(Op::Set(set)) => Some(&set.key),
        _ => None,
    }
}

// ---- commands ----

impl ApplyBatch<'_> {
    /// Applies one log entry and returns the outcome of each of its commands.
    fn apply(&mut self, log_id: LogId, entry: &LogEntry) -> Result<Vec<Outcome>, ApplyError> {
        self.applied.log_time_ms = self.applied.log_time_ms.max(entry.stamp_ms);
        self.clients
            .forget_idle(self.applied.log_time_ms, &mut self.effects);

        self.reserve(entry.commands.len());
        self.entry_budget = EntryBudget::default();
        let mut outcomes = Vec::with_capacity(entry.commands.len());
        for commands in entry.commands.chunks(PREFETCHED_COMMANDS) {
            if commands.len() > 1 {
                self.memory.prefetch(commands.iter().filter_map(key_of_set));
            }
            for command in commands {
                outcomes.push(self.command(log_id, command)?);
            }
        }
        self.commands += outcomes.len();
        self.applied.last_applied = Some(log_id);
        Ok(outcomes)
    }

    /// Applies one command. A retried request gets its original outcome.
    fn command(&mut self, log_id: LogId, command: &Command) -> Result<Outcome, ApplyError> {
        let op = command.op.as_ref().ok_or(ApplyError::UnknownCommand {
            index: log_id.index,
        })?;
        if self.entry_budget.next_is_deferred() {
            return Ok(deferred());
        }
        let Some(request) = &command.request_id else {
            return self.operation(log_id, op);
        };
        match self.clients.recall(
            self.store,
            request,
            self.applied.log_time_ms,
            &mut self.effects,
        )? {
            DedupLookup::Done(outcome) => Ok(match op {
                Op::Txn(txn) => self.repeat_txn(txn, outcome),
                _ => outcome,
            }),
            DedupLookup::Forgotten => Ok(rejected(
                reason::INVALID_FIELD,
                &format!(
                    "request_id: `seq` {} is below this client's `done_below`, or too old, so the outcome of any earlier attempt is no longer known; with concurrent requests, set `done_below` to the oldest `seq` in flight, or to 0",
                    request.seq
                ),
            )),
            DedupLookup::New => {
                let (outcome, summary) = match op {
                    Op::Txn(txn) => self.txn(log_id, txn, true)?,
                    _ => (self.operation(log_id, op)?, None),
                };
                // A rejected command had no effect, so a retry may succeed.
                if !matches!(outcome.result, Some(outcome::Result::Rejected(_))) {
                    let retained = summary.as_ref().unwrap_or(&outcome);
                    self.clients.remember(request, retained, &mut self.effects);
                }
                Ok(outcome)
            }
        }
    }

    fn operation(&mut self, log_id: LogId, op: &Op) -> Result<Outcome, ApplyError> {
        match op {
            Op::Set(set) => self.set(log_id, set),
            Op::Touch(touch) => self.touch(log_id, touch),
            Op::Txn(txn) => Ok(self.txn(log_id, txn, false)?.0),
            Op::ExtendStaleIfError(extend) => self.extend_stale_if_error(log_id, extend),
            Op::Delete(delete) => self.delete(&key(log_id, &delete.key)?),
            Op::Invalidate(invalidate) => self.invalidate(&key(log_id, &invalidate.key)?),
            Op::CommitFetch(commit) => self.commit_fetch(log_id, commit),
            Op::Sweep(sweep) => self.sweep(log_id, sweep),
            Op::Evict(evict) => self.evict(log_id, evict),
            Op::Tick(_) => Ok(self.unchanged()),
            Op::AdmitMember(admit) => self.admit_member(log_id, admit.member.as_ref()),
            Op::PromoteMember(promote) => Ok(self.promote_member(promote)),
            Op::ForgetMember(forget) => Ok(self.forget_member(forget.id)),
            Op::ChangePlacement(change) => Ok(self.change_placement(change)),
            Op::MarkPlaced(placed) => Ok(self.mark_placed(placed)),
            Op::RaiseFeatureLevel(raise) => self.raise_feature_level(raise.level),
            Op::AddBarrier(add) => {
                self.add_barrier(&scope(log_id, add.scope.as_ref())?, add.deletes)
            }
            Op::Settle(settle) => self.settle(log_id, settle),
            Op::RetireBarriers(retire) => self.retire_barriers(log_id, retire),
            Op::IndexTags(index) => self.index_tags(log_id, index),
            Op::SetBreaker(breaker) => Ok(self.set_breaker(breaker)),
            Op::HoldUpstream(hold) => Ok(self.hold_upstream(hold)),
            Op::ReserveCalls(reserve) => Ok(self.reserve_calls(reserve)),
            Op::PauseUpstream(pause) => Ok(self.pause_upstream(pause)),
            Op::AcquireLease(acquire) => self.acquire_lease(log_id, acquire),
            Op::CompleteLease(complete) => self.complete_lease(log_id, complete),
            Op::RenewLease(renew) => self.renew_lease(log_id, renew),
            Op::AbandonLease(abandon) => self.abandon_lease(log_id, abandon),
            Op::SetPace(pace) => {
                self.applied.pace = Some(*pace);
                Ok(self.unchanged())
            }
        }
    }

    fn set(&mut self, log_id: LogId, set: &Set) -> Result<Outcome, ApplyError> {
        let key = key(log_id, &set.key)?;
        let old = self.entry(&key)?;
        let live = self.live(old.as_ref());
        let live_version = live.map_or(0, |record| record.version);
        if !may_set(set, live_version) {
            return Ok(self.conflict(live_version));
        }
        let kept = live
            .filter(|_| set.keep_ttl && ApplyRule::KeepTtl.holds_at(self.applied.feature_level));
        let record = Some(self.next_stamp().set(set, kept));
        self.write_alone(
            &key,
            old.as_ref(),
            record,
            Some(&set.value),
            ChangeCause::Set,
        )
    }

    fn touch(&mut self, log_id: LogId, touch: &Touch) -> Result<Outcome, ApplyError> {
        let key = key(log_id, &touch.key)?;
        let old = self.entry(&key)?;
        let live = self.live(old.as_ref());
        let live_version = live.map_or(0, |record| record.version);
        if !may_touch(touch, live_version) {
            return Ok(self.conflict(live_version));
        }
        let Some(live) = live else {
            return Ok(self.done(false));
        };
        let record = Some(self.next_stamp().touch(touch, live));
        self.write_alone(&key, old.as_ref(), record, None, ChangeCause::Touch)
    }

    /// Lengthens stale-if-error windows. Takes no revision, so that it fences no fetch or lease.
    fn extend_stale_if_error(
        &mut self,
        log_id: LogId,
        extend: &ExtendStaleIfError,
    ) -> Result<Outcome, ApplyError> {
        for extension in &extend.entries {
            let key = key(log_id, &extension.key)?;
            if let Some(old) = self.entry(&key)?
                && old.record.changed == extension.changed
                && old.record.stale_if_error_ms < extension.stale_if_error_ms
            {
                let record = EntryRecord {
                    stale_if_error_ms: extension.stale_if_error_ms,
                    ..old.record.clone()
                };
                self.put_entry(&key, Some(&old), record, None);
            }
        }
        Ok(self.unchanged())
    }

    fn conflict(&self, live_version: Revision) -> Outcome {
        outcome::Result::Conflict(Conflict {
            version: live_version,
            revision: self.applied.revision,
        })
        .into()
    }

    fn delete(&mut self, key: &Key) -> Result<Outcome, ApplyError> {
        let old = self.entry(key)?;
        self.write_alone(key, old.as_ref(), None, None, ChangeCause::Delete)
    }

    fn invalidate(&mut self, key: &Key) -> Result<Outcome, ApplyError> {
        let old = self.entry(key)?;
        let stamp = self.next_stamp();
        let record = old.as_ref().map(|old| stamp.invalidate(&old.record));
        self.write_alone(key, old.as_ref(), record, None, ChangeCause::Invalidate)
    }

    /// Writes one key at a revision of its own.
    fn write_alone(
        &mut self,
        key: &Key,
        old: Option<&ExistingEntry>,
        record: Option<EntryRecord>,
        value: Option<&Bytes>,
        cause: ChangeCause,
    ) -> Result<Outcome, ApplyError> {
        let existed = self.live(old).is_some();
        self.applied.revision += 1;
        let change = self.write_key(key, old, record, value, cause)?;
        self.emit_change(cause, ChangeKind::Key(change));
        Ok(self.done(existed))
    }

    /// Writes a client's change of one key at the current revision. A key without a `record` gets a
    /// tombstone. `value` is `None` if it does not change.
    fn write_key(
        &mut self,
        key: &Key,
        old: Option<&ExistingEntry>,
        record: Option<EntryRecord>,
        value: Option<&Bytes>,
        cause: ChangeCause,
    ) -> Result<KeyChange, ApplyError> {
        let only_outdates = cause == ChangeCause::Invalidate && self.stores_overtaken();
        if let Some(record) = record {
            self.put_entry(key, old, record, value);
        } else {
            if let Some(old) = old {
                self.remove_entry(key, old, self.applied.revision);
            }
            let kept_ms = TOMBSTONE_KEPT.as_millis() as Millis;
            let until = after(self.applied.log_time_ms, kept_ms);
            let revision = self.applied.revision;
            let written = if only_outdates { 0 } else { revision };
            self.put_tombstone(key, revision, written, until)?;
        }
        if only_outdates {
            self.overtake_lease(key);
        } else {
            self.void_lease(key);
        }
        Ok(self.key_change(cause, key, old))
    }

    /// Stores the result of a fetch, unless the term changed or the key was written after the fetch started.
    fn commit_fetch(&mut self, log_id: LogId, commit: &CommitFetch) -> Result<Outcome, ApplyError> {
        let key = key(log_id, &commit.key)?;
        let old = self.entry(&key)?;
        let new_tags = match &commit.result {
            Some(commit_fetch::Result::Fetched(fetched)) => &fetched.tags[..],
            Some(commit_fetch::Result::NotFound(not_found)) => &not_found.tags,
            Some(commit_fetch::Result::Withdrawn(withdrawn)) => &withdrawn.tags,
            _ => &[],
        };
        let began_at = commit.fetch_started_revision;
        if commit.term != log_id.term {
            return Ok(self.fenced());
        }
        let is_overtaken = match self.overtaken(&key, old.as_ref(), began_at, new_tags)? {
            Overtaken::No => false,
            Overtaken::ByInvalidation => true,
            Overtaken::ByWrite => return Ok(self.fenced()),
        };
        let (old, by) = (old.as_ref(), commit.fetched_by);
        let outcome = match &commit.result {
            Some(commit_fetch::Result::Fetched(new)) => {
                let timeline = self.timeline(new.took_ms, new.age_ms, new.lifetime, is_overtaken);
                self.store_fetched(&key, old, new, timeline, by)
            }
            Some(commit_fetch::Result::Revalidated(new)) => {
                let timeline = self.timeline(new.took_ms, new.age_ms, new.lifetime, is_overtaken);
                self.revalidate(&key, old, new, timeline, by)?
            }
            Some(commit_fetch::Result::NotFound(new)) => {
                let timeline = self.timeline(new.took_ms, 0, new.lifetime, is_overtaken);
                self.store_negative(&key, old, new, timeline, by)
            }
            Some(commit_fetch::Result::Withdrawn(_)) => self.delete(&key)?,
            // The change may have repaired the key, so it gets no backoff.
            Some(commit_fetch::Result::Failed(_)) if is_overtaken => self.fenced(),
            Some(commit_fetch::Result::Failed(failed)) => self.record_failure(&key, old, failed),
            None => {
                let index = log_id.index;
                return Err(ApplyError::UnknownCommand { index });
            }
        };
        Ok(mark_overtaken(outcome, is_overtaken))
    }

    /// Returns the timeline of a fetched value that is stored now.
    fn timeline(
        &self,
        took_ms: Millis,
        age_ms: Millis,
        lifetime: Option<Lifetime>,
        is_overtaken: bool,
    ) -> Timeline {
        let now = self.applied.log_time_ms;
        let timeline = Timeline::from_lifetime(now, took_ms, age_ms, &lifetime.unwrap_or_default());
        if is_overtaken {
            timeline.invalidated(now)
        } else {
            timeline
        }
    }

    fn store_fetched(
        &mut self,
        key: &Key,
        old: Option<&ExistingEntry>,
        fetched: &Fetched,
        timeline: Timeline,
        fetched_by: u64,
    ) -> Outcome {
        let existed = self.live(old).is_some();
        let value = &fetched.value;
        let record = self.stamped(EntryRecord {
            origin: Origin::Fetched.into(),
            size_bytes: value.len() as u64,
            content_hash: content_hash(value),
            content_type: fetched.content_type.clone(),
            tags: fetched.tags.clone(),
            validators: fetched.validators.clone().map(Box::new),
            directives: fetched.directives.clone(),
            source: fetched.source,
            fetched_by,
            ..at(timeline)
        });
        self.put_entry(key, old, record, Some(value));
        self.emit_key_change(ChangeCause::Refresh, key, old);
        self.done(existed)
    }

    /// Restarts a value's lifetime, even if it had expired and was only kept. The result is fenced
    /// if the value is gone or is not the one that was validated, and must then be fetched in full.
    fn revalidate(
        &mut self,
        key: &Key,
        old: Option<&ExistingEntry>,
        new: &Revalidated,
        timeline: Timeline,
        fetched_by: u64,
    ) -> Result<Outcome, ApplyError> {
        let Some(old) = old.filter(|old| old.record.content_hash == new.content_hash) else {
            return Ok(self.fenced());
        };
        let patched = match new.patch.as_deref() {
            Some(patch) => match patch.apply(&self.value(key, Some(old))?) {
                Some(value) => Some((patch, value)),
                None => return Ok(self.fenced()),
            },
            None => None,
        };
        let existed = self.live(Some(old)).is_some();
        self.applied.revision += 1;
        let record = EntryRecord {
            version: old.record.version,
            changed: self.applied.revision,
            changed_at_ms: self.applied.log_time_ms,
            origin: Origin::Fetched.into(),
            size_bytes: old.record.size_bytes,
            content_hash: old.record.content_hash,
            content_type: old.record.content_type.clone(),
            tags: old.record.tags.clone(),
            validators: match &new.validators {
                Some(validators) => Some(Box::new(validators.clone())),
                None => old.record.validators.clone(),
            },
            directives: new.directives.clone(),
            source: new.source,
            fetched_by,
            ..at(timeline)
        };
        if let Some((patch, value)) = patched {
            let record = EntryRecord {
                version: record.changed,
                size_bytes: value.len() as u64,
                content_hash: content_hash(&value),
                validators: new.validators.clone().map(Box::new),
                ..record
            };
            self.put_patched(key, old, record, &value, patch);
        } else {
            self.put_entry(key, Some(old), record, None);
        }
        self.emit_key_change(ChangeCause::Refresh, key, Some(old));
        Ok(self.done(existed))
    }

    /// Replaces any existing entry with a negative one. The leader decides whether that is allowed.
    fn store_negative(
        &mut self,
        key: &Key,
        old: Option<&ExistingEntry>,
        new: &NotFound,
        timeline: Timeline,
        fetched_by: u64,
    ) -> Outcome {
        let existed = self.live(old).is_some();
        let value = Bytes::new();
        let record = self.stamped(EntryRecord {
            origin: Origin::Fetched.into(),
            content_hash: content_hash(&value),
            tags: new.tags.clone(),
            is_negative: true,
            source: new.source,
            fetched_by,
            ..at(timeline)
        });
        self.put_entry(key, old, record, Some(&value));
        self.emit_key_change(ChangeCause::Refresh, key, old);
        self.done(existed)
    }

    /// Records a failed fetch so that a new leader continues the backoff. Takes no revision.
    pub(super) fn record_failure(
        &mut self,
        key: &Key,
        old: Option<&ExistingEntry>,
        failed: &FetchFailed,
    ) -> Outcome {
        let Some(old) = old else {
            return self.unchanged();
        };
        let record = EntryRecord {
            failure: Some(failure(failed, self.applied.log_time_ms)),
            ..old.record.clone()
        };
        self.put_entry(key, Some(old), record, None);
        self.unchanged()
    }

    /// Removes expired entries and leases, and expired or retired tombstones. What is removed continues
    /// to fence slow fetches and leases that started before its last change.
    ///
    /// Also refiles early expiry rows, which takes no revision and is invisible to readers.
    fn sweep(&mut self, log_id: LogId, sweep: &Sweep) -> Result<Outcome, ApplyError> {
        let now = self.applied.log_time_ms;
        let mut removed = Vec::new();
        for swept in &sweep.keys {
            let key = key(log_id, &swept.key)?;
            let Some(old) = self.entry(&key)? else {
                continue;
            };
            if old.record.changed == swept.changed
                && now >= Timeline::from(&old.record).kept_until()
            {
                removed.push((key, old));
            } else if needs_refiling(&old.record, now) {
                // Even if the key has changed, because the leader's cursor moves past this row.
                self.put_entry(&key, Some(&old), old.record.clone(), None);
            }
        }
        for swept in &sweep.tombstones {
            let key = key(log_id, &swept.key)?;
            if let Some(tombstone) = self.tombstone(&key)?
                && tombstone.revision == swept.changed
            {
                if now >= tombstone.expires_at_ms {
                    self.remove_tombstone(&key, &tombstone);
                    self.raise_shard_fence(tombstone.revision);
                } else if ApplyRule::EarlyTombstoneRetirement.holds_at(self.applied.feature_level) {
                    // This fence can be recent, so it spares the keys that have an entry.
                    self.remove_tombstone(&key, &tombstone);
                    let fence = &mut self.applied.absent_fence_revision;
                    *fence = tombstone.revision.max(*fence);
                }
            }
        }
        for SweepKey {
            key: bytes,
            changed: id,
        } in &sweep.leases
        {
            let key = key(log_id, bytes)?;
            if let Some(lease) = self.lease(&key)
                && lease.id == *id
                && now >= lease.until_ms
            {
                self.put_lease(&key, None);
            }
        }
        if removed.is_empty() {
            return Ok(self.unchanged());
        }
        self.applied.revision += 1;
        let mut events = Vec::with_capacity(removed.len());
        for (key, old) in removed {
            // A replica that has the last change finds the entry expired, even before this sweep.
            self.remove_entry(&key, &old, old.record.changed);
            events.push(self.key_change(ChangeCause::Sweep, &key, Some(&old)));
            let (changed, written) = (old.record.changed, self.last_write(&old.record));
            self.keep_fence(&key, changed, written, old.record.changed_at_ms)?;
        }
        self.usage.count_expirations(events.len());
        self.emit_change(ChangeCause::Sweep, ChangeKind::Keys(events.into()));
        Ok(self.done(true))
    }

    /// Invalidates or deletes everything in a scope, at a cost independent of its size.
    fn add_barrier(&mut self, scope: &Scope, deletes: bool) -> Result<Outcome, ApplyError> {
        let old = self.barrier(scope);
        let count_max = barriers::count_max(scope, self.applied.feature_level);
        if old.is_none() && *self.barrier_count.of(scope) >= count_max {
            return Ok(rejected(
                reason::OVERLOADED,
                "too many prefixes or tags were invalidated or deleted in the last ten minutes",
            ));
        }
        self.applied.revision += 1;
        let mut barrier = old.unwrap_or_default();
        let by = BarrierStamp {
            revision: self.applied.revision,
            at_ms: self.applied.log_time_ms,
        };
        if deletes {
            (barrier.deleted, barrier.deleted_at_ms) = (by.revision, by.at_ms);
        } else {
            barriers::invalidate(&mut barrier, by, self.applied.settled_revision);
        }
        self.put_barrier(scope.clone(), Some(barrier));
        let what = ChangeKind::Scope {
            scope: own_scope(scope),
            deletes,
        };
        self.emit_change(ChangeCause::Barrier, what);
        Ok(self.done(false))
    }

    /// Writes the effects of barriers into the entries they cover. Readers see no change.
    fn settle(&mut self, log_id: LogId, settle: &Settle) -> Result<Outcome, ApplyError> {
        for bytes in &settle.keys {
            self.entry(&key(log_id, bytes)?)?;
        }
        let applied = &mut self.applied;
        applied.settled_revision = applied.settled_revision.max(settle.settled_revision);
        Ok(self.unchanged())
    }

    /// Removes barriers whose covered entries the leader has settled. The shard-wide fence takes
    /// over from them.
    fn retire_barriers(
        &mut self,
        log_id: LogId,
        retire: &RetireBarriers,
    ) -> Result<Outcome, ApplyError> {
        for settled in &retire.barriers {
            let scope = scope(log_id, settled.scope.as_ref())?;
            if let Some(barrier) = self.barrier(&scope)
                && barriers::revision(&barrier) == settled.revision
                && barriers::may_retire(&barrier, &self.applied)
            {
                self.put_barrier(scope, None);
                self.raise_shard_fence(settled.revision);
            }
        }
        Ok(self.unchanged())
    }

    fn raise_feature_level(&mut self, level: u32) -> Result<Outcome, ApplyError> {
        if level > feature_level::LATEST {
            return Err(ApplyError::FeatureLevel { level });
        }
        self.set_feature_level(level);
        self.complete_empty_tag_index();
        Ok(self.unchanged())
    }
}

fn mark_overtaken(mut outcome: Outcome, is_overtaken: bool) -> Outcome {
    if let Some(outcome::Result::Done(done)) = &mut outcome.result {
        done.is_overtaken = is_overtaken;
    }
    outcome
}

pub(super) fn failure(failed: &FetchFailed, now: Millis) -> FailureRecord {
    FailureRecord {
        class: failed.class,
        status: failed.status,
        count: failed.count,
        at_ms: now,
        next_attempt_ms: after(now, failed.retry_after_ms),
    }
}

pub(super) fn key(log_id: LogId, bytes: &Bytes) -> Result<Key, ApplyError> {
    Key::new(bytes.clone()).map_err(|error| ApplyError::Damaged {
        index: log_id.index,
        reason: error.to_string(),
    })
}

/// Copies a scope so that it does not keep the whole log entry alive.
fn own_scope(scope: &Scope) -> Scope {
    match scope {
        Scope::Prefix(prefix) => Scope::Prefix(Bytes::copy_from_slice(prefix)),
        scope => scope.clone(),
    }
}

fn scope(log_id: LogId, scope: Option<&peer::Scope>) -> Result<Scope, ApplyError> {
    let index = log_id.index;
    let scope = scope.ok_or(ApplyError::UnknownCommand { index })?;
    Scope::try_from(scope).map_err(|error| ApplyError::Damaged {
        index,
        reason: error.to_string(),
    })
}
