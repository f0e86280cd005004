//! Maps the numeric cursors of Redis's SCAN to key cursors. An unknown cursor is an error, so that it
//! is never mistaken for the end of the scan.
//!
//! When the table is full, the cursors that were already used go first. A slow iteration therefore
//! survives any number of pages of other iterations.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use parking_lot::Mutex;

const TABLE_BYTES_MAX: usize = 4 << 20;
/// The memory of one cursor, excluding its key.
const CURSOR_BYTES: usize = 128;
/// JavaScript clients keep the cursor in a double, which holds 53 bits.
const NUMBER_END: u64 = 1 << 53;

#[derive(Debug, Default)]
pub(super) struct Cursors(Mutex<CursorTable>);

#[derive(Debug, Default)]
struct CursorTable {
    by_number: HashMap<u64, (Rank, Bytes)>,
    /// The numbers in eviction order.
    order: BTreeMap<Rank, u64>,
    bytes: usize,
    last_sequence: u64,
}

/// A cursor with a lower rank is evicted earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_unused: bool,
    sequence: u64,
}

impl Cursors {
    /// Stores a cursor and returns its number. 0 is reserved for the start and end of a scan.
    pub(super) fn keep(&self, cursor: Bytes) -> u64 {
        if cursor.is_empty() {
            return 0;
        }
        // Random, so that a cursor of another node or client is not taken for a known one.
        let number = rand::random_range(1..NUMBER_END);
        let mut table = self.0.lock();
        table.insert(number, cursor, true);
        while table.bytes > TABLE_BYTES_MAX
            && let Some((_, oldest)) = table.order.pop_first()
        {
            table.remove(oldest);
        }
        number
    }

    /// Returns a cursor and marks it as used. It stays valid for a retry while there is room.
    pub(super) fn find(&self, number: u64) -> Option<Bytes> {
        if number == 0 {
            return Some(Bytes::new());
        }
        let mut table = self.0.lock();
        let cursor = table.remove(number)?;
        table.insert(number, cursor.clone(), false);
        Some(cursor)
    }
}

impl CursorTable {
    fn insert(&mut self, number: u64, cursor: Bytes, is_unused: bool) {
        self.remove(number);
        self.last_sequence += 1;
        let rank = Rank {
            is_unused,
            sequence: self.last_sequence,
        };
        self.bytes += CURSOR_BYTES + cursor.len();
        self.order.insert(rank, number);
        self.by_number.insert(number, (rank, cursor));
    }

    fn remove(&mut self, number: u64) -> Option<Bytes> {
        let (rank, cursor) = self.by_number.remove(&number)?;
        self.order.remove(&rank);
        self.bytes -= CURSOR_BYTES + cursor.len();
        Some(cursor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: usize = TABLE_BYTES_MAX / CURSOR_BYTES;

    #[test]
    fn zero_is_the_start_and_the_end() {
        let cursors = Cursors::default();
        assert_eq!(cursors.keep(Bytes::new()), 0);
        assert_eq!(cursors.find(0), Some(Bytes::new()));
    }

    #[test]
    fn slow_iteration_survives_a_long_one() {
        let cursors = Cursors::default();
        let slow = cursors.keep("slow".into());
        for page in 0..2 * CAPACITY {
            let number = cursors.keep(page.to_string().into());
            assert_eq!(number as f64 as u64, number);
            assert_eq!(cursors.find(number).unwrap(), page.to_string());
        }
        assert_eq!(cursors.find(slow).unwrap(), "slow");
    }

    #[test]
    fn abandoned_cursors_are_evicted_oldest_first() {
        let cursors = Cursors::default();
        let first = cursors.keep("first".into());
        for page in 0..CAPACITY {
            cursors.keep(page.to_string().into());
        }
        assert_eq!(cursors.find(first), None);
        let table = cursors.0.lock();
        assert!(table.bytes <= TABLE_BYTES_MAX);
        assert_eq!(table.order.len(), table.by_number.len());
    }
}
