//! Finds the leader's work on barriers: the entries that they still cover, the entries that the tag
//! index lacks, and the barriers that can be retired. These reads block.

use std::{io, sync::atomic::Ordering};

use bytes::Bytes;
use holdfast_proto::{
    Revision, Scope,
    limits::TOMBSTONE_KEPT,
    peer::{EntryRecord, IndexTags, TagIndexRecord},
    timeline::{self, FOREVER, Millis},
};

use super::{
    Generation, OldBarrier, State,
    barriers::{revision, size_bytes},
    read::{after, read_record},
    record::{self, DueKind},
    usage::RowKind,
};
use crate::storage::Family;

/// The rows read for one page.
const PAGE_ROWS: usize = 4_096;
/// The size of the keys in one page.
const PAGE_KEY_BYTES: usize = 256 << 10;
/// The keys in one page, if they are neighbors. Apply reads each one that is not in memory while
/// other writes wait, but neighbors share their disk blocks.
const PAGE_KEYS: usize = 1_024;
/// A key from the tag index counts as this many neighbors.
const SCATTERED_KEY_WEIGHT: usize = 4;
/// If the unsettled barriers are larger than this, a pass reads all entries instead of listing them.
const LISTED_BYTES_MAX: usize = 16 << 20;
/// Settled barriers may take this fraction of the memory tier's size, within the bounds below.
const MEMORY_DIVISOR: u64 = 8;
const KEPT_BYTES_MIN: u64 = 512 << 10;
/// Fewer barriers fit in this size than apply accepts of one kind.
const KEPT_BYTES_MAX: u64 = 128 << 20;

/// One pass over the entries that unsettled barriers may cover.
pub struct SettlePass {
    /// The revision up to which barriers are settled when the pass ends.
    pub revision: Revision,
    /// The position in the due index from which the next pass finds all newer barriers.
    pub next_from: Millis,
    /// The ranges that are left, last first.
    ranges: Vec<RowRange>,
}

/// The rows with a common prefix: entries, or one tag's part of the tag index.
struct RowRange {
    family: Family,
    prefix: Bytes,
    /// The first row that was not read yet.
    from: Bytes,
}

/// The keys for one command, and the work that they took.
#[derive(Default)]
struct KeyPage {
    keys: Vec<Bytes>,
    key_bytes: usize,
    weight: usize,
    rows: usize,
}

impl State {
    /// Plans a pass for the unsettled barriers. `from` is the `next_from` of a completed pass, or 0.
    pub fn settle_pass(&self, from: Millis) -> io::Result<SettlePass> {
        // In this order: a barrier that is newer than `newest` is not older than the log time, and
        // every other one has its row in the store.
        let applied = self.applied_record();
        let generation = self.generation();
        let newest = generation.barriers.newest();
        let ranges = generation.unsettled_ranges(from, applied.settled_revision)?;
        let kept_ms = TOMBSTONE_KEPT.as_millis() as Millis;
        Ok(SettlePass {
            revision: newest,
            next_from: timeline::after(applied.log_time_ms, kept_ms),
            ranges: ranges.unwrap_or_else(|| vec![RowRange::new(Family::Entry, Bytes::new())]),
        })
    }

    /// Returns the next step of the tag index's backfill, or `None` if the index is complete. Call
    /// this only once apply maintains the index.
    pub fn unindexed_tags(&self) -> io::Result<Option<IndexTags>> {
        let generation = self.generation();
        let progress = generation.tag_index()?;
        if progress.is_complete {
            return Ok(None);
        }
        let mut range = RowRange {
            from: progress.next,
            ..RowRange::new(Family::Entry, Bytes::new())
        };
        let mut page = KeyPage::default();
        // Apply writes a row for each tag.
        let is_complete = range.read(&generation, &mut page, |_, record| record.tags.len())?;
        let next = if is_complete {
            Bytes::new()
        } else {
            range.from
        };
        Ok(Some(IndexTags {
            keys: page.keys,
            progress: Some(TagIndexRecord { next, is_complete }),
        }))
    }

    /// Returns up to `limit` settled barriers from `from` on, oldest first: those that have
    /// outlasted any fetch, and as many more as exceed the memory for barriers.
    pub fn retirable_barriers(&self, from: Millis, limit: usize) -> io::Result<Vec<OldBarrier>> {
        let applied = self.applied_record();
        let now = applied.log_time_ms;
        let mut excess = self.excess_barrier_bytes();
        let until = if excess > 0 { FOREVER - 1 } else { now };
        if from > until {
            return Ok(Vec::new());
        }
        let mut old = self.old_barriers(from, until, limit)?;
        old.retain(|barrier| {
            let is_wanted = barrier.since <= now || excess > 0;
            let is_retired = is_wanted && barrier.revision <= applied.settled_revision;
            if is_retired {
                excess = excess.saturating_sub(size_bytes(&barrier.scope));
            }
            is_retired
        });
        Ok(old)
    }

    /// Returns the size of the barriers that should be retired early.
    pub fn excess_barrier_bytes(&self) -> usize {
        let memory_bytes = self.memory_bytes_max.load(Ordering::Relaxed);
        let kept = (memory_bytes / MEMORY_DIVISOR).clamp(KEPT_BYTES_MIN, KEPT_BYTES_MAX);
        let bytes = self.generation().barriers.bytes();
        let on_disk = self
            .bytes_of(RowKind::Barrier)
            .saturating_sub(self.allowance());
        bytes.saturating_sub(kept as usize).max(on_disk as usize)
    }
}

impl SettlePass {
    pub fn is_done(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Reads one page, and returns its covered keys. There may be none although more follow.
    pub fn next_keys(&mut self, state: &State) -> io::Result<Vec<Bytes>> {
        let generation = state.generation();
        let mut page = KeyPage::default();
        while !page.is_full()
            && let Some(range) = self.ranges.last_mut()
        {
            let weight = match range.family {
                Family::Entry => 1,
                _ => SCATTERED_KEY_WEIGHT,
            };
            let is_finished = range.read(&generation, &mut page, |key, record| {
                let cover = generation.cover_of_record(key, record);
                if cover.is_nothing() { 0 } else { weight }
            })?;
            if is_finished {
                self.ranges.pop();
            }
        }
        Ok(page.keys)
    }
}

impl Generation {
    /// Returns the ranges of the barriers that are newer than `settled`, last first; `None` if all
    /// entries must be read. Uses a single scan, because a repeated barrier moves its row.
    fn unsettled_ranges(
        &self,
        from: Millis,
        settled: Revision,
    ) -> io::Result<Option<Vec<RowRange>>> {
        let has_tag_index = self.tag_index()?.is_complete;
        let start = record::due_key(DueKind::Barrier, from, b"");
        let end = record::prefix_end(&[DueKind::Barrier as u8]);
        let (mut ranges, mut bytes) = (Vec::new(), 0);
        for row in self.store.scan(Family::Due, &start, end.as_deref()) {
            let Some((_, key)) = record::parse_due_key(&row?.0) else {
                continue;
            };
            let scope = record::barrier_scope(&key)?;
            let barrier = self.barriers.get(&scope);
            if barrier.is_none_or(|barrier| revision(&barrier) <= settled) {
                continue;
            }
            bytes += size_bytes(&scope);
            ranges.push(match scope {
                _ if bytes > LISTED_BYTES_MAX => return Ok(None),
                Scope::Prefix(prefix) => RowRange::new(Family::Entry, prefix),
                Scope::Tag(tag) if has_tag_index => {
                    RowRange::new(Family::Due, record::tag_key(&tag, b""))
                }
                Scope::Tag(_) | Scope::All => return Ok(None),
            });
        }
        ranges.sort_unstable_by(|a, b| (a.family, &a.prefix).cmp(&(b.family, &b.prefix)));
        ranges.dedup_by(|inner, outer| {
            inner.family == outer.family && inner.prefix.starts_with(&outer.prefix)
        });
        ranges.reverse();
        Ok(Some(ranges))
    }

    fn tag_index(&self) -> io::Result<TagIndexRecord> {
        let bytes = self.store.get(Family::System, record::TAG_INDEX)?;
        Ok(record::decode_optional("tag index", bytes)?.unwrap_or_default())
    }
}

impl RowRange {
    fn new(family: Family, prefix: Bytes) -> Self {
        Self {
            family,
            from: prefix.clone(),
            prefix,
        }
    }

    /// Adds the keys of the entries whose `weight` is not 0 to `page`, until that is full. Returns
    /// whether the range has ended.
    fn read(
        &mut self,
        generation: &Generation,
        page: &mut KeyPage,
        weight: impl Fn(&[u8], &EntryRecord) -> usize,
    ) -> io::Result<bool> {
        let store = generation.store.as_ref();
        let end = record::prefix_end(&self.prefix);
        // The seek counts as a row, so that a page of empty ranges ends too.
        page.rows += 1;
        for row in store.scan(self.family, &self.from, end.as_deref()) {
            let (row, bytes) = row?;
            let (key, entry) = if self.family == Family::Entry {
                (row.clone(), Some(record::decode_entry(&bytes)?.record))
            } else {
                let key = row.slice(self.prefix.len()..);
                let entry = read_record(store, &key)?;
                (key, entry)
            };
            let weight = entry.map_or(0, |entry: EntryRecord| weight(&key, &entry));
            page.add(key, weight);
            if page.is_full() {
                self.from = after(&row);
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl KeyPage {
    fn add(&mut self, key: Bytes, weight: usize) {
        self.rows += 1;
        if weight > 0 {
            self.weight += weight;
            self.key_bytes += key.len();
            self.keys.push(key);
        }
    }

    fn is_full(&self) -> bool {
        self.rows >= PAGE_ROWS || self.weight >= PAGE_KEYS || self.key_bytes >= PAGE_KEY_BYTES
    }
}
