//! Maps the numeric cursors of Redis's SCAN to key cursors. A key does not fit into a number, so the
//! issuing node keeps the key, and any other node asks the issuer for it.
//!
//! ```text
//! number = pass (3 bits) · issuer's node ID (10 bits) · random (40 bits)
//! ```
//! If the key is lost, the iteration begins another pass at the first key. Redis allows SCAN to repeat
//! keys, but not to skip any. The passes are limited, so that an iteration always ends.
//!
//! When the table is full, the cursors that were already used go first. A slow iteration therefore
//! survives any number of pages of other iterations.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{Resp, peers::PEER_TIMEOUT};

const TABLE_BYTES_MAX: usize = 4 << 20;
/// The memory of one cursor, excluding its key.
const CURSOR_BYTES: usize = 128;
const RANDOM_BITS: u32 = 40;
const ISSUER_BITS: u32 = 10;
/// With this, a number has at most 53 bits. JavaScript and Lua keep it in a double.
const PASSES_MAX: u64 = 7;

/// Where an iteration continues.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ScanPosition {
    /// Empty at the first key.
    pub(crate) cursor: Bytes,
    /// How often the iteration has begun at the first key.
    pub(crate) pass: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Cursors(Mutex<CursorTable>);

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

/// Returns the position that a number stands for. Returns `None` if no node can have issued the
/// number, or if its iteration has no pass left.
pub(crate) async fn resume(resp: &Resp, number: u64) -> Option<ScanPosition> {
    if number == 0 {
        return ScanPosition::start(1);
    }
    let pass = number >> (ISSUER_BITS + RANDOM_BITS);
    if !(1..=PASSES_MAX).contains(&pass) {
        return None;
    }
    let mut cursor = resp.cursors.find(number);
    if cursor.is_none() {
        cursor = Box::pin(ask_issuer(resp, number)).await;
    }
    match cursor {
        Some(cursor) => Some(ScanPosition { cursor, pass }),
        None => ScanPosition::start(pass + 1),
    }
}

async fn ask_issuer(resp: &Resp, number: u64) -> Option<Bytes> {
    let deadline = resp.clock.deadline(PEER_TIMEOUT);
    for member in resp.peers.others() {
        if issuer_bits(member) == issuer_bits(number >> RANDOM_BITS)
            && let Ok(response) = resp.peers.find_cursor(member, number, &deadline).await
            && !response.cursor.is_empty()
        {
            return Some(response.cursor);
        }
    }
    None
}

fn issuer_bits(node_id: u64) -> u64 {
    node_id % (1 << ISSUER_BITS)
}

impl ScanPosition {
    fn start(pass: u64) -> Option<Self> {
        let cursor = Bytes::new();
        (pass <= PASSES_MAX).then_some(Self { cursor, pass })
    }
}

impl Cursors {
    /// Stores a cursor and returns its number. 0 is reserved for the start and end of a scan.
    pub(crate) fn keep(&self, cursor: Bytes, pass: u64, node_id: u64) -> u64 {
        if cursor.is_empty() {
            return 0;
        }
        let high_bits = ((pass << ISSUER_BITS) | issuer_bits(node_id)) << RANDOM_BITS;
        // Random, so that a cursor of an earlier process or another client is not taken for a known one.
        let random = || high_bits | (rand::random::<u64>() >> (u64::BITS - RANDOM_BITS));
        let mut table = self.0.lock();
        let mut number = random();
        while table.by_number.contains_key(&number) {
            number = random();
        }
        table.insert(number, cursor, true);
        while table.bytes > TABLE_BYTES_MAX
            && let Some((_, oldest)) = table.order.pop_first()
        {
            table.remove(oldest);
        }
        number
    }

    /// Returns a cursor and marks it as used. It stays valid for a retry while there is room.
    pub(crate) fn find(&self, number: u64) -> Option<Bytes> {
        let mut table = self.0.lock();
        let cursor = table.remove(number)?;
        table.insert(number, cursor.clone(), false);
        Some(cursor)
    }
}

impl CursorTable {
    fn insert(&mut self, number: u64, cursor: Bytes, is_unused: bool) {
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
    fn zero_is_the_end() {
        assert_eq!(Cursors::default().keep(Bytes::new(), 1, 1), 0);
    }

    #[test]
    fn largest_number_fits_into_a_double() {
        let number = Cursors::default().keep("key".into(), PASSES_MAX, u64::MAX);
        assert_eq!(number >> RANDOM_BITS, (1 << (53 - RANDOM_BITS)) - 1);
        assert_eq!(ScanPosition::start(PASSES_MAX + 1), None);
    }

    #[test]
    fn slow_iteration_survives_a_long_one() {
        let cursors = Cursors::default();
        let slow = cursors.keep("slow".into(), 1, 1);
        for page in 0..2 * CAPACITY {
            let number = cursors.keep(page.to_string().into(), 1, 1);
            assert_eq!(number as f64 as u64, number);
            assert_eq!(cursors.find(number).unwrap(), page.to_string());
        }
        assert_eq!(cursors.find(slow).unwrap(), "slow");
    }

    #[test]
    fn abandoned_cursors_are_evicted_oldest_first() {
        let cursors = Cursors::default();
        let first = cursors.keep("first".into(), 1, 1);
        for page in 0..CAPACITY {
            cursors.keep(page.to_string().into(), 1, 1);
        }
        assert_eq!(cursors.find(first), None);
        let table = cursors.0.lock();
        assert!(table.bytes <= TABLE_BYTES_MAX);
        assert_eq!(table.order.len(), table.by_number.len());
    }
}
