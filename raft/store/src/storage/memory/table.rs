//! An ordered map of rows whose clones share their memory. A write after a clone copies one chunk of
//! pointers instead of the table, so that scans and checkpoints cost little memory.

use std::sync::Arc;

use bytes::Bytes;

/// A chunk is split when it has this many rows.
const CHUNK_ROWS: usize = 128;
const LENGTH_BYTES: usize = size_of::<usize>();

/// Rows in key order. No chunk is empty.
#[derive(Clone, Default)]
pub(super) struct Table {
    chunks: Vec<Arc<Vec<Row>>>,
}

/// The key's length, the key and the value, in one allocation.
#[derive(Clone)]
pub(super) struct Row(Arc<[u8]>);

impl Table {
    pub(super) fn get(&self, key: &[u8]) -> Option<&Row> {
        let rows = self.chunks.get(self.chunk_of(key))?;
        rows.get(position(rows, key).ok()?)
    }

    /// Returns the row that this one replaces.
    pub(super) fn insert(&mut self, row: Row) -> Option<Row> {
        let index = self.chunk_of(row.key());
        let Some(chunk) = self.chunks.get_mut(index) else {
            self.chunks.push(Arc::new(vec![row]));
            return None;
        };
        let rows = Arc::make_mut(chunk);
        match position(rows, row.key()) {
            Ok(at) => return Some(std::mem::replace(&mut rows[at], row)),
            Err(at) => rows.insert(at, row),
        }
        if rows.len() >= CHUNK_ROWS {
            let upper = rows.split_off(CHUNK_ROWS / 2);
            rows.shrink_to_fit();
            self.chunks.insert(index + 1, Arc::new(upper));
        }
        None
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Row> {
        let index = self.chunk_of(key);
        let chunk = self.chunks.get_mut(index)?;
        let at = position(chunk, key).ok()?;
        let rows = Arc::make_mut(chunk);
        let removed = rows.remove(at);
        if rows.is_empty() {
            self.chunks.remove(index);
        } else if rows.len() * 3 < rows.capacity() {
            rows.shrink_to_fit();
        }
        Some(removed)
    }

    /// Iterates over the rows from key `from` on, as of this call.
    pub(super) fn rows_from(&self, from: &[u8]) -> impl Iterator<Item = Row> + Send + use<> {
        let chunks = self.chunks[self.chunk_of(from)..].to_vec();
        let before = |rows: &Arc<Vec<Row>>| rows.partition_point(|row| row.key() < from);
        let skipped = chunks.first().map_or(0, before);
        let rows = |chunk: Arc<Vec<Row>>| (0..chunk.len()).map(move |at| chunk[at].clone());
        chunks.into_iter().flat_map(rows).skip(skipped)
    }

    /// Returns the index of the last chunk that starts at or before `key`, or else 0.
    fn chunk_of(&self, key: &[u8]) -> usize {
        let after = self.chunks.partition_point(|rows| rows[0].key() <= key);
        after.saturating_sub(1)
    }
}

impl Row {
    pub(super) fn new(key: &[u8], value: &[u8]) -> Self {
        let length = key.len().to_ne_bytes();
        Self([&length[..], key, value].concat().into())
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.0[LENGTH_BYTES..self.value_start()]
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.0[self.value_start()..]
    }

    /// Returns the size of the key and the value.
    pub(super) fn size_bytes(&self) -> u64 {
        (self.0.len() - LENGTH_BYTES) as u64
    }

    /// Returns the key and the value without copying them.
    pub(super) fn to_pair(&self) -> (Bytes, Bytes) {
        let (whole, start) = (Bytes::from_owner(self.0.clone()), self.value_start());
        (whole.slice(LENGTH_BYTES..start), whole.slice(start..))
    }

    fn value_start(&self) -> usize {
        let length = self.0.first_chunk::<LENGTH_BYTES>();
        LENGTH_BYTES + length.map_or(0, |length| usize::from_ne_bytes(*length))
    }
}

fn position(rows: &[Row], key: &[u8]) -> Result<usize, usize> {
    rows.binary_search_by(|row| row.key().cmp(key))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn table_and_its_earlier_clones_match_a_map() {
        let (mut table, mut map) = (Table::default(), BTreeMap::new());
        let mut clones = Vec::new();
        for step in 0..12_000_u32 {
            let (key, value) = ((step * 7_919 % 2_003).to_be_bytes(), step.to_be_bytes());
            // The table grows, and then shrinks to nothing.
            let (old, expected) = if step < 9_000 && !step.is_multiple_of(5) {
                (table.insert(Row::new(&key, &value)), map.insert(key, value))
            } else {
                (table.remove(&key), map.remove(&key))
            };
            assert_eq!(old.map(|row| row.value().to_vec()), expected.map(Vec::from));
            assert_eq!(table.get(&key).is_some(), map.contains_key(&key));
            if step.is_multiple_of(500) {
                clones.push((table.clone(), map.clone(), key));
            }
        }
        assert!(table.chunks.is_empty());
        for (table, map, from) in clones {
            let found: Vec<_> = table.rows_from(&from).map(|row| row.to_pair()).collect();
            let copy = Bytes::copy_from_slice;
            let expected = map
                .range(from..)
                .map(|(key, value)| (copy(key), copy(value)));
            assert_eq!(found, expected.collect::<Vec<_>>());
        }
    }
}
