//! Reads a range of one replica's entries in key order, for this node or for a peer.

use std::collections::VecDeque;

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{
    Key,
    limits::SCAN_MESSAGE_BYTES,
    peer::{RowRange, StoredRow},
};
use holdfast_raft::{InMemory, Replica, ScanContent, View};
use prost::Message as _;

/// Read-ahead per shard with values. Small, because each value may have the maximum size.
pub(crate) const READ_AHEAD: usize = 16;

/// Read-ahead per shard without values, and the most rows that a holder sends at once.
const KEYS_AHEAD: usize = 256;

/// A holder's chunk ends after the row that reaches this size.
const RANGE_BYTES: usize = 64 << 10;

/// The storage reads after which a holder's chunk ends, as it may among deleted entries.
const RANGE_READS_MAX: usize = 32;

/// The rows of one shard that were read but not yet sent.
pub(crate) struct RowBuffer {
    pub(crate) ahead: VecDeque<(Key, View)>,
    /// Where the next read starts; `None` after the last row.
    pub(crate) from: Option<Bytes>,
    /// The row limit of the next read with values.
    rows: usize,
}

impl RowBuffer {
    pub(crate) fn new(from: Bytes) -> Self {
        Self::at(Some(from))
    }

    /// Returns an empty buffer that reads on at `from`, or is exhausted if that is `None`.
    pub(crate) fn at(from: Option<Bytes>) -> Self {
        Self {
            ahead: VecDeque::new(),
            from,
            rows: 1,
        }
    }

    /// Reads one chunk if the buffer is empty. The chunk may be empty, because its rows were removed;
    /// the shard is exhausted only when `from` is `None`. A failure changes nothing.
    pub(crate) async fn read_ahead(
        &mut self,
        replica: &Replica,
        prefix: &Bytes,
        content: ScanContent,
    ) -> Result<(), Error> {
        let Some(from) = self.from.clone().filter(|_| self.ahead.is_empty()) else {
            return Ok(());
        };
        let limit = match content {
            ScanContent::Records => KEYS_AHEAD,
            ScanContent::Values => self.rows,
        };
        let read = replica.scan(prefix.clone(), from, limit, content).await;
        let read = read.map_err(|error| Error::disk(&error))?;
        check_in_service(replica)?;
        let bytes = read.entries.iter().map(|(_, view)| view.value_len());
        self.rows = if bytes.sum::<usize>() > SCAN_MESSAGE_BYTES {
            1
        } else {
            (2 * self.rows).min(READ_AHEAD)
        };
        self.from = read.next;
        self.ahead = read.entries.into();
        Ok(())
    }

    /// Skips all rows before `place`, or all remaining rows if it is `None`.
    pub(crate) fn skip_to(&mut self, place: Option<Bytes>) {
        let Some(place) = place else {
            self.ahead.clear();
            self.from = None;
            return;
        };
        let is_before = |row: &(Key, View)| row.0[..] < place[..];
        while self.ahead.front().is_some_and(is_before) {
            self.ahead.pop_front();
        }
        if self.ahead.is_empty() {
            self.from = self.from.take().map(|from| from.max(place));
        }
    }

    /// Returns whether the buffer is empty although the shard may have more rows.
    pub(crate) fn needs_read(&self) -> bool {
        self.ahead.is_empty() && self.from.is_some()
    }

    /// Returns the position of the first row that was neither sent nor skipped.
    pub(crate) fn next(&self) -> Option<&Bytes> {
        let ahead = self.ahead.front().map(|(key, _)| key.as_bytes());
        ahead.or(self.from.as_ref())
    }
}

/// Reads a chunk for another node, and returns its rows and the start of the next one.
pub(super) async fn read_range(
    replica: &Replica,
    range: &RowRange,
) -> Result<(Vec<StoredRow>, Option<Bytes>), Error> {
    let content = if range.with_values {
        ScanContent::Values
    } else {
        ScanContent::Records
    };
    let limit = (range.limit as usize).clamp(1, KEYS_AHEAD);
    let mut buffer = RowBuffer::new(range.from.clone());
    let (mut rows, mut bytes, mut reads) = (Vec::new(), 0, 0);
    while rows.len() < limit && bytes < RANGE_BYTES {
        if let Some((key, view)) = buffer.ahead.pop_front() {
            let row = StoredRow {
                record: Some(view.record()),
                value: view.value().filter(|_| range.with_values),
                in_memory: is_in_memory(replica, &key),
                key: key.into(),
            };
            bytes += row.encoded_len();
            rows.push(row);
        } else if buffer.needs_read() && reads < RANGE_READS_MAX {
            reads += 1;
            buffer.read_ahead(replica, &range.prefix, content).await?;
        } else {
            break;
        }
    }
    Ok((rows, buffer.next().cloned()))
}

/// Fails if the replica is withdrawn. Call this after a read, because the state may be being deleted.
pub(crate) fn check_in_service(replica: &Replica) -> Result<(), Error> {
    if replica.is_in_service() {
        Ok(())
    } else {
        Err(Error::not_here(replica.shard()))
    }
}

pub(crate) fn is_in_memory(replica: &Replica, key: &Key) -> bool {
    matches!(replica.in_memory(key), InMemory::Found(_))
}
