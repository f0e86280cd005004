//! Buffered changes in key order, for scans.
//!
//! The buffer is a hash map, so that writes are cheap. An occasional scan filters that map. A family
//! that is scanned repeatedly gets a sorted copy instead: a few immutable runs, and a list of the
//! changes since the last scan. Scans sort and merge the runs after releasing the buffer's lock.

use std::{
    io,
    iter::Peekable,
    sync::{Arc, LazyLock},
};

use bytes::Bytes;

use crate::storage::{Record, RowKey, Scan};

/// Filtering a family this many times costs about as much as sorting it.
const FILTER_PASSES_MAX: usize = 32;
/// A scan that matches more rows than this is probably one page of many.
const FILTERED_ROWS_MAX: usize = 256;

/// A key with its record; `None` if it is deleted.
type Row = (RowKey, Option<Record>);
type SortRows = Box<dyn FnOnce() -> Vec<Row> + Send>;

/// The ordered view of one family of a buffer.
#[derive(Default)]
pub(super) struct SortedChanges {
    filter_passes: usize,
    /// The sorted copy, oldest run first; empty if there is none. Each run is more than twice as
    /// long as the next.
    runs: Vec<Arc<SortedRun>>,
    /// The changes that are newer than the runs, in the order of their writes.
    recent: Vec<Row>,
}

/// Changes with distinct keys, which are sorted when they are first read.
pub(super) struct SortedRun {
    /// An upper bound on the number of rows.
    len: usize,
    rows: LazyLock<Vec<Row>, SortRows>,
}

impl SortedChanges {
    /// Adds a change to the sorted copy, if there is one.
    pub(super) fn record(&mut self, key: &RowKey, record: Option<&Record>) {
        if !self.runs.is_empty() {
            self.recent.push((key.clone(), record.cloned()));
        }
    }

    /// Returns runs that hold every change in `from..end`, oldest first. `all` iterates over the
    /// family's changes.
    pub(super) fn runs<'a>(
        &mut self,
        all: impl Iterator<Item = (&'a RowKey, Option<&'a Record>)>,
        from: &[u8],
        end: Option<&[u8]>,
    ) -> Vec<Arc<SortedRun>> {
        let copied = |(key, record): (&RowKey, Option<&Record>)| (key.clone(), record.cloned());
        if self.runs.is_empty() {
            if self.filter_passes < FILTER_PASSES_MAX {
                let within = all.filter(|(key, _)| key[..] >= *from && is_before(key, end));
                return self.filtered(within.map(copied).collect());
            }
            self.recent = all.map(copied).collect();
        }
        self.seal_recent();
        self.runs.clone()
    }

    fn filtered(&mut self, rows: Vec<Row>) -> Vec<Arc<SortedRun>> {
        self.filter_passes += 1;
        if rows.len() > FILTERED_ROWS_MAX {
            self.filter_passes = FILTER_PASSES_MAX;
        }
        if rows.is_empty() {
            return Vec::new();
        }
        vec![SortedRun::merged(Vec::new(), rows)]
    }

    /// Turns the recent changes into a run, which absorbs the runs of a similar length.
    fn seal_recent(&mut self) {
        if self.recent.is_empty() {
            return;
        }
        let (mut kept, mut len) = (self.runs.len(), self.recent.len());
        while kept > 0 && self.runs[kept - 1].len <= 2 * len {
            kept -= 1;
            len += self.runs[kept].len;
        }
        let older = self.runs.split_off(kept);
        let recent = std::mem::take(&mut self.recent);
        self.runs.push(SortedRun::merged(older, recent));
    }
}

impl SortedRun {
    /// Combines `older` runs and `recent` changes. The last change of each key wins.
    fn merged(older: Vec<Arc<Self>>, recent: Vec<Row>) -> Arc<Self> {
        let len = recent.len() + older.iter().map(|run| run.len).sum::<usize>();
        let sort: SortRows = Box::new(move || {
            let mut rows: Vec<Row> = Vec::with_capacity(len);
            for run in &older {
                rows.extend_from_slice(&run.rows);
            }
            rows.extend(recent);
            // The sort is stable, and merges parts that are already sorted.
            rows.sort_by(|(key, _), (other, _)| key.cmp(other));
            rows.dedup_by(|later, earlier| {
                let is_same_key = later.0 == earlier.0;
                if is_same_key {
                    std::mem::swap(later, earlier);
                }
                is_same_key
            });
            rows
        });
        Arc::new(Self {
            len,
            rows: LazyLock::new(sort),
        })
    }

    /// Applies this run's changes in `from..end` to a scan of that range. May sort the run, so the
    /// caller must not hold the buffer's lock.
    pub(super) fn overlay<'a>(
        self: Arc<Self>,
        older: Scan<'a>,
        from: &[u8],
        end: Option<&[u8]>,
    ) -> Scan<'a> {
        let next = self.rows.partition_point(|(key, _)| key[..] < *from);
        let end = self.rows.partition_point(|(key, _)| is_before(key, end));
        if next >= end {
            return older;
        }
        Box::new(OverlaidScan {
            older: older.peekable(),
            run: self,
            next,
            end,
        })
    }
}

fn is_before(key: &[u8], end: Option<&[u8]>) -> bool {
    end.is_none_or(|end| key < end)
}

/// A scan with the rows `next..end` of a run applied to it.
struct OverlaidScan<'a> {
    older: Peekable<Scan<'a>>,
    run: Arc<SortedRun>,
    next: usize,
    end: usize,
}

impl Iterator for OverlaidScan<'_> {
    type Item = io::Result<(Bytes, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.next < self.end {
            let (key, record) = &self.run.rows[self.next];
            match self.older.peek() {
                Some(Err(_)) => {
                    self.next = self.end;
                    break;
                }
                Some(Ok((older, _))) if older[..] < key[..] => break,
                Some(Ok((older, _))) if older[..] == key[..] => _ = self.older.next(),
                _ => {}
            }
            self.next += 1;
            if let Some(record) = record {
                let key = Bytes::copy_from_slice(key);
                return Some(Ok((key, record.clone().into_bytes())));
            }
        }
        self.older.next()
    }
}
