//! The store writes of an apply batch, and the state hash that results from them.

use crate::{
    state::{hash::HashSum, memory::Entry, record},
    storage::{Family, Record, StateBatch},
};

pub(crate) struct BatchEffects {
    pub(crate) batch: StateBatch,
    pub(crate) sum: HashSum,
}

impl BatchEffects {
    pub(crate) fn new(sum: HashSum) -> Self {
        Self {
            batch: StateBatch::default(),
            sum,
        }
    }

    pub(crate) fn put(&mut self, family: Family, key: &[u8], record: impl Into<Record>) {
        self.batch.put_record(family, key, record.into());
    }

    /// Writes a key that the store is known not to have.
    pub(crate) fn put_new(&mut self, family: Family, key: &[u8], record: Record) {
        self.batch.put_new(family, key, record);
    }

    /// Writes an entry as one row, which shares its allocation until it reaches the engine.
    pub(crate) fn put_inline(&mut self, key: &[u8], entry: &Entry) {
        let row = Record::Deferred {
            source: entry.0.clone(),
            encode: |packed| {
                let entry = Entry(packed);
                record::encode_inline(&entry.record(), entry.value_slice())
            },
            size_bytes: entry.len(),
        };
        self.put(Family::Entry, key, row);
    }

    /// Writes an entry as two rows. Both share its allocation until they reach the engine.
    pub(crate) fn put_split(&mut self, key: &[u8], entry: &Entry) {
        let record = Record::Deferred {
            source: entry.0.clone(),
            encode: |packed| record::encode(&Entry(packed).record()),
            // Charged to the value's row, which is never replaced before this one.
            size_bytes: 0,
        };
        let value = Record::Deferred {
            source: entry.0.clone(),
            encode: |packed| record::encode_value(Entry(packed).value_slice()),
            size_bytes: entry.len(),
        };
        self.put(Family::Entry, key, record);
        self.put(Family::Value, key, value);
    }

    pub(crate) fn delete(&mut self, family: Family, key: &[u8]) {
        self.batch.delete(family, key);
    }
}
