//! Paged scans in key order. Entries that barriers delete are skipped without reading their values.
//! A scan of database 0 seeks past the other databases.
//! Scans block, and must run on a blocking thread.

use std::io;

use bytes::Bytes;
use holdfast_proto::{
    Key,
    database::{self, MARKER},
};

use super::{InMemory, after, joined, read_entry, view::View};
use crate::{
    state::{
        Generation, State,
        barriers::BarrierCover,
        memory::Entry,
        record::{self, EntryRow},
    },
    storage::Family,
};

/// The maximum number of rows examined per page, including deleted ones: enough to skip those
/// quickly, and few enough that the caller can check its deadline.
const SCAN_ROWS: usize = 4_096;

/// Whether a scan returns values or only records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanContent {
    Records,
    Values,
}

/// One page of entries, in key order.
#[derive(Default)]
pub struct Scanned {
    pub entries: Vec<(Key, View)>,
    /// The start of the next page; `None` at the end.
    pub next: Option<Bytes>,
}

/// A scanned record and the barriers' effect on it.
struct ScanRow {
    key: Key,
    stored: EntryRow,
    cover: BarrierCover,
}

impl ScanRow {
    fn without_value(self) -> Option<(Key, View)> {
        let entry = Entry::without_value(&self.key, &self.stored.record);
        let head = entry.head();
        View::settled(entry, head, &self.cover).map(|view| (self.key, view))
    }
}

impl State {
    /// Returns up to `limit` entries under `prefix`, starting at `from`, in key order. A short page
    /// does not imply the end.
    pub fn scan(
        &self,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
        content: ScanContent,
    ) -> io::Result<Scanned> {
        let generation = self.generation();
        let (rows, next) = generation.rows(prefix, from, limit)?;
        let entries = match content {
            ScanContent::Records => rows
                .into_iter()
                .filter_map(ScanRow::without_value)
                .collect(),
            ScanContent::Values => generation.values(rows)?,
        };
        Ok(Scanned { entries, next })
    }
}

impl Generation {
    /// Returns the rows that no barrier deletes, and the key to resume at if there may be more.
    fn rows(
        &self,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> io::Result<(Vec<ScanRow>, Option<Bytes>)> {
        let mut rows = Vec::new();
        let mut looked_at = 0;
        let mut from = Bytes::copy_from_slice(from.max(prefix));
        // Without a bound, the engine would walk the deleted keys that follow the prefix.
        let end = record::prefix_end(prefix);
        let spans_databases = !database::is_reserved(prefix) && MARKER.starts_with(prefix);
        'anew: loop {
            if spans_databases
                && database::is_reserved(&from)
                && let Some(past_marker) = record::prefix_end(MARKER)
            {
                from = past_marker.into();
            }
            let stops_at_marker = spans_databases && from[..] < MARKER[..];
            let end = if stops_at_marker {
                Some(&MARKER[..])
            } else {
                end.as_deref()
            };
            if end.is_some_and(|end| from[..] >= *end) {
                return Ok((rows, None));
            }
            let retirements = self.barriers.retirements();
            for row in self.store.scan(Family::Entry, &from, end) {
                let (key, bytes) = row?;
                let stored = record::decode_entry(&bytes)?;
                let cover = self.cover_of_record(&key, &stored.record);
                // A barrier was retired, so this row may predate its settlement. Keep the rows
                // already evaluated, or frequent retirements could starve the scan.
                if self.barriers.retirements() != retirements {
                    continue 'anew;
                }
                looked_at += 1;
                from = after(&key);
                if cover.deleted().is_none()
                    && let Ok(key) = Key::new(key)
                {
                    rows.push(ScanRow { key, stored, cover });
                }
                if rows.len() == limit || looked_at == SCAN_ROWS {
                    return Ok((rows, Some(from)));
                }
            }
            if !stops_at_marker {
                return Ok((rows, None));
            }
            from = Bytes::from_static(MARKER);
        }
    }

    /// Adds values to scanned rows: from memory or the row itself, and otherwise in one batched read.
    fn values(&self, rows: Vec<ScanRow>) -> io::Result<Vec<(Key, View)>> {
        let in_memory: Vec<InMemory> = rows
            .iter()
            .map(|row| self.in_memory(|| self.memory.peek(&row.key)))
            .collect();
        let stored: Vec<&[u8]> = rows
            .iter()
            .zip(&in_memory)
            .filter(|(_, found)| matches!(found, InMemory::Unknown))
            .filter(|(row, _)| row.stored.inline_value.is_none())
            .map(|(row, _)| &*row.key)
            .collect();
        let mut stored = self.store.get_many(Family::Value, &stored)?.into_iter();
        let mut entries = Vec::with_capacity(rows.len());
        for (row, found) in rows.into_iter().zip(in_memory) {
            let key = row.key.clone();
            let view = match found {
                InMemory::Found(view) => Some(view),
                InMemory::Absent => None,
                InMemory::Unknown if row.stored.inline_value.is_some() => {
                    self.with_value(row, None)?
                }
                InMemory::Unknown => self.with_value(row, stored.next().flatten())?,
            };
            entries.extend(view.map(|view| (key, view)));
        }
        Ok(entries)
    }

    fn with_value(&self, row: ScanRow, value: Option<Bytes>) -> io::Result<Option<View>> {
        if let Some(entry) = joined(&row.key, &row.stored, value)? {
            let head = entry.head();
            return Ok(View::settled(entry, head, &row.cover));
        }
        // The entry was changed or removed after the scan read its record.
        self.barriers.read(|| {
            let entry = read_entry(self.store.as_ref(), &row.key)?;
            Ok(entry.and_then(|entry| self.view(entry)))
        })
    }
}
