//! What a run does to the store, and to the hash of the state with it.

use crate::{
    state::{hash::Sum, memory::Entry, record},
    storage::{Family, Record, StateBatch},
};

pub(crate) struct Effects {
    pub(crate) batch: StateBatch,
    pub(crate) sum: Sum,
}

impl Effects {
    pub(crate) fn new(sum: Sum) -> Self {
        Self {
            batch: StateBatch::default(),
            sum,
        }
    }

    pub(crate) fn put(&mut self, family: Family, key: &[u8], record: impl Into<Record>) {
        self.batch.put_record(family, key, record.into());
    }

    /// Where nothing is stored under the key.
    pub(crate) fn put_new(&mut self, family: Family, key: &[u8], record: Record) {
        self.batch.put_new(family, key, record);
    }

    /// Both rows of an entry with a new value. They share its allocation until the engine gets them.
    pub(crate) fn put_whole(&mut self, key: &[u8], entry: &Entry) {
        let record = Record::Deferred {
            source: entry.0.clone(),
            encode: |packed| record::encode(&Entry(packed).record()),
            // It is counted with the value's row, which is never replaced before this one.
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
