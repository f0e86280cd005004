//! Distributes the entries of one cluster's states over new, empty states, offline.
//!
//! Barriers are applied to the entries on the way. Leases, tombstones and request IDs are left behind,
//! which is safe because only a restore uses the result, and it fences everything that began earlier.
//! The entries are written as apply writes them, which builds the indexes and the hash.

use std::{io, sync::Arc};

use bytes::Bytes;
use holdfast_proto::{
    Key, SlotTable,
    feature_level::FLOOR,
    peer::{AppliedRecord, EntryRecord, RosterRecord, TagIndexRecord, UpstreamRecord},
};

use super::{
    Generation,
    apply::{
        batch::{ApplyBatch, ResidentEntries},
        clients::ClientTable,
        writer::Writer,
    },
    barriers::Barriers,
    hash,
    read::read_joined,
    record::{self, BadRecord},
};
use crate::storage::{Family, StateBatch, StateStore, invalid_data};

/// The size of the entries that wait to be written, over all new states.
const PENDING_BYTES_MAX: usize = 8 << 20;
/// The memory of a waiting entry, besides its stored rows.
const ENTRY_BYTES: usize = 512;
const ENTRIES_PER_REPORT: u64 = 4_096;

/// The new states, while entries are added to them.
pub struct Resharder {
    table: SlotTable,
    targets: Vec<Target>,
    pending_bytes: usize,
    /// The first source's applied record, with the highest revision and log time of all so far.
    source: Option<AppliedRecord>,
    roster: Option<Arc<RosterRecord>>,
    entries: u64,
}

struct Target {
    generation: Generation,
    hash_sum: u64,
    pending: Vec<(Key, EntryRecord, Bytes)>,
}

impl Resharder {
    /// Takes an empty store for each shard of `table`.
    pub fn new(table: SlotTable, stores: &[Arc<dyn StateStore>]) -> io::Result<Self> {
        let targets = stores.iter().map(|store| {
            Ok(Target {
                generation: Generation::new(store.clone(), 0, 0)?,
                hash_sum: 0,
                pending: Vec::new(),
            })
        });
        Ok(Self {
            table,
            targets: targets.collect::<io::Result<_>>()?,
            pending_bytes: 0,
            source: None,
            roster: None,
            entries: 0,
        })
    }

    /// Adds the entries of one source. Shard 0 must come first. `progress` gets the number of its
    /// entries that were read, and their total.
    pub fn add(&mut self, source: &dyn StateStore, progress: impl Fn(u64, u64)) -> io::Result<()> {
        let published = Writer::load(source)?.published;
        if let Some(all) = &mut self.source {
            all.revision = all.revision.max(published.applied.revision);
            all.log_time_ms = all.log_time_ms.max(published.applied.log_time_ms);
        } else {
            self.source = Some(AppliedRecord::clone(&published.applied));
            self.roster = published.roster;
        }
        let barriers = Barriers::load(source)?;
        let rows = || source.scan(Family::Entry, b"", None);
        let total = rows().count() as u64;
        for (row, read) in rows().zip(0_u64..) {
            if read.is_multiple_of(ENTRIES_PER_REPORT) {
                progress(read, total);
            }
            let (key, bytes) = row?;
            let row = record::decode_entry(&bytes)?;
            let tags = row.record.tags.iter().map(String::as_str);
            let cover = barriers.cover(&key, row.record.changed, tags);
            if cover.deleted().is_some() {
                continue;
            }
            let value = read_joined(source, &key, &row)?.and_then(|entry| entry.value());
            let value = value.ok_or_else(BadRecord::mismatched_value)?;
            let record = if cover.is_nothing() {
                row.record
            } else {
                cover.settled(&row.record)
            };
            self.pending_bytes += ENTRY_BYTES + key.len() + bytes.len() + value.len();
            let key = Key::new(key).map_err(|error| invalid_data(error.to_string()))?;
            let target = &mut self.targets[self.table.shard_of(&key) as usize];
            target.pending.push((key, record, value));
            self.entries += 1;
            if self.pending_bytes >= PENDING_BYTES_MAX {
                self.write_pending()?;
            }
        }
        Ok(())
    }

    /// Completes the new states. Returns the number of entries, and each state's applied record.
    pub fn finish(mut self) -> io::Result<(u64, Vec<AppliedRecord>)> {
        self.write_pending()?;
        let source = self.source.filter(|source| source.last_applied.is_some());
        let source = source.ok_or_else(|| invalid_data("no cluster data found"))?;
        let tag_index = TagIndexRecord {
            next: Bytes::new(),
            is_complete: true,
        };
        let mut records = Vec::new();
        for (shard, target) in self.targets.iter().enumerate() {
            let applied = AppliedRecord {
                hash_sum: target.hash_sum,
                ..applied_record(&source, shard == 0)
            };
            let mut batch = StateBatch::default();
            batch.put(Family::System, record::APPLIED, record::encode(&applied));
            batch.put(
                Family::System,
                record::TAG_INDEX,
                record::encode(&tag_index),
            );
            if let Some(roster) = self.roster.as_deref().filter(|_| shard == 0) {
                batch.put(Family::System, record::ROSTER, record::encode(roster));
            }
            target.generation.store.write(batch)?;
            records.push(applied);
        }
        Ok((self.entries, records))
    }

    fn write_pending(&mut self) -> io::Result<()> {
        self.pending_bytes = 0;
        let level = feature_level(self.source.as_ref());
        self.targets
            .iter_mut()
            .try_for_each(|target| target.write_pending(level))
    }
}

impl Target {
    fn write_pending(&mut self, feature_level: u32) -> io::Result<()> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let applied = AppliedRecord {
            hash_sum: self.hash_sum,
            feature_level,
            ..Default::default()
        };
        let (mut clients, resident) = (ClientTable::default(), ResidentEntries::default());
        let mut batch = ApplyBatch::new(
            &self.generation,
            &mut clients,
            applied,
            None,
            resident,
            false,
        );
        batch.reserve(self.pending.len());
        for (key, record, value) in std::mem::take(&mut self.pending) {
            batch.put_entry(&key, None, record, Some(&value));
        }
        let finished = batch.finish();
        self.hash_sum = finished.applied.hash_sum;
        self.generation.store.write(finished.batch)
    }
}

/// Returns the new states' level. It is no higher than it must be, so that a held cluster stays held.
fn feature_level(source: Option<&AppliedRecord>) -> u32 {
    let level = source.map_or(0, |source| source.feature_level);
    level.max(FLOOR)
}

/// Returns a new state's applied record, without its hash. Only shard 0 has the cluster-wide state,
/// but each shard records for itself that an upstream is paused.
fn applied_record(source: &AppliedRecord, is_first: bool) -> AppliedRecord {
    let own = if is_first {
        source.clone()
    } else {
        let paused = source.upstreams.iter().filter(|upstream| upstream.paused);
        let upstreams = paused.map(|upstream| UpstreamRecord {
            name: upstream.name.clone(),
            paused: true,
            ..Default::default()
        });
        AppliedRecord {
            last_applied: source.last_applied,
            revision: source.revision,
            log_time_ms: source.log_time_ms,
            membership_log_id: source.membership_log_id,
            membership: source.membership.clone(),
            upstreams: upstreams.collect(),
            ..Default::default()
        }
    };
    AppliedRecord {
        feature_level: feature_level(Some(source)),
        hash_version: hash::VERSION,
        // Takes over from the tombstones and barriers.
        unfenced_revision: source.revision,
        absent_fence_revision: 0,
        settled_revision: 0,
        ..own
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::{
        SlotRule, content_hash,
        peer::{BarrierRecord, LogId},
        timeline::FOREVER,
    };

    use super::*;
    use crate::{
        state::{hash::HashSum, read::read_record},
        storage::Stores,
    };

    /// Returns a state of feature level 3 with unsettled barriers on `deleted/` and the tag `old`.
    fn source(stores: &Stores, shard: u32, revision: u64) -> Arc<dyn StateStore> {
        let mut batch = StateBatch::default();
        for (name, tag) in [("kept", "new"), ("stale", "old"), ("deleted", "new")] {
            let key = format!("{name}/{shard}");
            let entry = EntryRecord {
                version: 1,
                changed: 1,
                refresh_at_ms: FOREVER,
                fresh_until_ms: 9_000,
                stale_if_error_ms: 1_000,
                size_bytes: 1,
                content_hash: content_hash(b"v"),
                tags: vec![tag.into()],
                ..Default::default()
            };
            batch.put(Family::Entry, &key, record::encode(&entry));
            batch.put(Family::Value, &key, record::encode_value(b"v"));
        }
        let deleted = BarrierRecord {
            deleted: 2,
            ..Default::default()
        };
        let invalidated = BarrierRecord {
            invalidated: 3,
            invalidated_at_ms: 500,
            ..Default::default()
        };
        batch.put(Family::Barrier, "pdeleted/", record::encode(&deleted));
        batch.put(Family::Barrier, "told", record::encode(&invalidated));
        let applied = AppliedRecord {
            last_applied: Some(LogId { term: 1, index: 9 }),
            revision,
            log_time_ms: 100 * revision,
            feature_level: 3,
            ..Default::default()
        };
        batch.put(Family::System, record::APPLIED, record::encode(&applied));
        let store = stores.open_state(shard).unwrap();
        store.write(batch).unwrap();
        store
    }

    #[test]
    fn barriers_are_applied_and_indexes_rebuilt() {
        let (old, new) = (Stores::memory(), Stores::memory());
        let targets = [0, 1].map(|shard| new.open_state(shard).unwrap());
        let mut resharder = Resharder::new(SlotTable::new(2, SlotRule::Redis), &targets).unwrap();
        for (shard, revision) in [(0, 5), (1, 8)] {
            let source = source(&old, shard, revision);
            resharder.add(source.as_ref(), |_, _| {}).unwrap();
        }
        let (entries, applied) = resharder.finish().unwrap();
        assert_eq!(entries, 4);
        for (store, applied) in targets.iter().zip(&applied) {
            assert_eq!((applied.revision, applied.log_time_ms), (8, 800));
            assert_eq!(applied.feature_level, FLOOR);
            assert_eq!(applied.hash_sum, HashSum::of(store.as_ref()).unwrap().0);
        }
        let rows = |shard: usize, family| targets[shard].scan(family, b"", None).count();
        assert_eq!((rows(0, Family::Entry), rows(1, Family::Barrier)), (0, 0));
        // An expiry row and a tag row for each entry, whose value is now inline, and a refresh row for
        // each invalidated one.
        assert_eq!((rows(1, Family::Due), rows(1, Family::Value)), (10, 0));
        let entry = |key: &str| {
            let record = read_record(targets[1].as_ref(), key.as_bytes()).unwrap();
            record.map(|record| (record.version, record.fresh_until_ms))
        };
        assert_eq!(entry("kept/1"), Some((1, 9_000)));
        assert_eq!(entry("stale/1"), Some((1, 500)));
        assert_eq!(entry("deleted/1"), None);
    }
}
