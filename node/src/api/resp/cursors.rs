//! Maps the numeric cursors of Redis's SCAN to key cursors. A node keeps only the most recent ones. An
//! unknown cursor is an error, so that it is never mistaken for the end of the scan.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use parking_lot::Mutex;

const KEPT: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct Cursors(Mutex<CursorTable>);

#[derive(Debug, Default)]
struct CursorTable {
    by_number: HashMap<u64, Bytes>,
    /// The oldest first.
    order: VecDeque<u64>,
}

impl Cursors {
    /// Stores a cursor and returns its number. 0 is reserved for the start and end of a scan.
    pub(super) fn keep(&self, cursor: Bytes) -> u64 {
        if cursor.is_empty() {
            return 0;
        }
        let mut known = self.0.lock();
        // Some clients parse the cursor as a signed integer.
        let number = rand::random_range(1..=i64::MAX.unsigned_abs());
        if known.by_number.insert(number, cursor).is_none() {
            known.order.push_back(number);
        }
        if known.order.len() > KEPT
            && let Some(oldest) = known.order.pop_front()
        {
            known.by_number.remove(&oldest);
        }
        number
    }

    pub(super) fn find(&self, number: u64) -> Option<Bytes> {
        match number {
            0 => Some(Bytes::new()),
            number => self.0.lock().by_number.get(&number).cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_ones_are_known_and_none_is_mistaken_for_the_end() {
        let cursors = Cursors::default();
        assert_eq!(
            (cursors.keep(Bytes::new()), cursors.find(0)),
            (0, Some(Bytes::new()))
        );
        let first = cursors.keep("first".into());
        assert_eq!(cursors.find(first).unwrap(), "first");
        for n in 0..KEPT {
            cursors.keep(n.to_string().into());
        }
        assert_eq!(cursors.find(first), None);
        assert_eq!(cursors.0.lock().by_number.len(), KEPT);
    }
}
