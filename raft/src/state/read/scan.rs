//! Ranges of keys in order, part by part: what barriers hide is passed over before its value is read.
//! Blocking: on a blocking thread only.

use std::io;

use bytes::Bytes;
use holdfast_proto::{Key, peer::EntryRecord};

use super::{InMemory, after, joined, read_entry, view::View};
use crate::{
    state::{Generation, State, barriers::Cover, memory::Entry, record},
    storage::Family,
};

/// Rows that one scan looks at, be they hidden by barriers: enough that those are soon passed, few
/// enough that whoever waits sees to its deadline.
const SCAN_ROWS: usize = 4_096;

/// What a scan shows of each entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shown {
    Records,
    Values,
}

/// A part of the entries, in key order.
#[derive(Default)]
pub struct Scanned {
    pub entries: Vec<(Key, View)>,
    /// Where the next part begins; `None` at the end.
    pub next: Option<Bytes>,
}

/// An entry that a scan came by, and what barriers make of it.
struct Row {
    key: Key,
    record: EntryRecord,
    cover: Cover,
}

impl Row {
    fn without_value(self) -> Option<(Key, View)> {
        let entry = Entry::without_value(&self.key, &self.record);
        let head = entry.head();
        View::settled(entry, head, &self.cover).map(|view| (self.key, view))
    }
}

impl State {
    /// Stored entries under `prefix`, from `from` on, in key order: `limit` at most, and fewer also
    /// where more follow.
    pub(crate) fn scan(
        &self,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
        shown: Shown,
    ) -> io::Result<Scanned> {
        let generation = self.generation();
        let (rows, next) = generation.rows(prefix, from, limit)?;
        let entries = match shown {
            Shown::Records => rows.into_iter().filter_map(Row::without_value).collect(),
            Shown::Values => generation.values(rows)?,
        };
        Ok(Scanned { entries, next })
    }
}

impl Generation {
    /// Rows of entries that no barrier hides, and where to go on if there may be more.
    fn rows(
        &self,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> io::Result<(Vec<Row>, Option<Bytes>)> {
        let mut rows = Vec::new();
        let mut looked_at = 0;
        let mut from = Bytes::copy_from_slice(from.max(prefix));
        'anew: loop {
            let retirements = self.barriers.retirements();
            for row in self.store.scan(Family::Entry, &from, None) {
                let (key, record) = row?;
                if !key.starts_with(prefix) {
                    break;
                }
                let record: EntryRecord = record::decode("entry", &record)?;
                let cover = self.cover_of_record(&key, &record);
                // A barrier went: the row may be from before it was settled. What was judged stays, or
                // this would never end while many go.
                if self.barriers.retirements() != retirements {
                    continue 'anew;
                }
                looked_at += 1;
                from = after(&key);
                if cover.deleted().is_none()
                    && let Ok(key) = Key::new(key)
                {
                    rows.push(Row { key, record, cover });
                }
                if rows.len() == limit || looked_at == SCAN_ROWS {
                    return Ok((rows, Some(from)));
                }
            }
            return Ok((rows, None));
        }
    }

    /// The entries of scanned rows with their values: from memory, else all others by one read.
    fn values(&self, rows: Vec<Row>) -> io::Result<Vec<(Key, View)>> {
        let in_memory: Vec<InMemory> = rows
            .iter()
            .map(|row| self.in_memory(|| self.memory.peek(&row.key)))
            .collect();
        let stored: Vec<&[u8]> = rows
            .iter()
            .zip(&in_memory)
            .filter(|(_, found)| matches!(found, InMemory::Unknown))
            .map(|(row, _)| &*row.key)
            .collect();
        let mut stored = self.store.get_many(Family::Value, &stored)?.into_iter();
        let mut entries = Vec::with_capacity(rows.len());
        for (row, found) in rows.into_iter().zip(in_memory) {
            let key = row.key.clone();
            let view = match found {
                InMemory::Found(view) => Some(view),
                InMemory::Absent => None,
                InMemory::Unknown => self.with_value(row, stored.next().flatten())?,
            };
            entries.extend(view.map(|view| (key, view)));
        }
        Ok(entries)
    }

    fn with_value(&self, row: Row, value: Option<Bytes>) -> io::Result<Option<View>> {
        if let Some(entry) = joined(&row.key, &row.record, value)? {
            let head = entry.head();
            return Ok(View::settled(entry, head, &row.cover));
        }
        // The row shows the moment the scan began: the entry changed or went since.
        self.barriers.read(|| {
            let entry = read_entry(self.store.as_ref(), &row.key)?;
            Ok(entry.and_then(|entry| self.view(entry)))
        })
    }
}
