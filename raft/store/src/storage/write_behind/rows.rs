//! The latest buffered change of each key.

use std::collections::hash_map::Entry;

use holdfast_runtime::HashMap;

use crate::storage::{Family, Record, RowKey, StateBatch};

/// One map per family.
#[derive(Default)]
pub(super) struct BufferedRows([HashMap<RowKey, BufferedChange>; Family::ALL.len()]);

#[derive(Debug)]
pub(super) enum BufferedChange {
    Put(Record),
    /// The engine has nothing under the key.
    PutNew(Record),
    Delete,
}

impl BufferedRows {
    pub(super) fn get(&self, family: Family, key: &[u8]) -> Option<&BufferedChange> {
        self.0[family as usize].get(key)
    }

    /// Iterates over a family's changes, in any order.
    pub(super) fn family(
        &self,
        family: Family,
    ) -> impl Iterator<Item = (&RowKey, &BufferedChange)> {
        self.0[family as usize].iter()
    }

    /// Replaces a key's change with the result of `update`.
    pub(super) fn update(
        &mut self,
        family: Family,
        key: RowKey,
        update: impl FnOnce(Option<BufferedChange>) -> Option<BufferedChange>,
    ) {
        match self.0[family as usize].entry(key) {
            Entry::Occupied(mut row) => {
                let earlier = row.insert(BufferedChange::Delete);
                if let Some(change) = update(Some(earlier)) {
                    row.insert(change);
                } else {
                    row.remove();
                }
            }
            Entry::Vacant(row) => {
                if let Some(change) = update(None) {
                    row.insert(change);
                }
            }
        }
    }

    /// Builds a batch with each family in key order, so that each insert lands next to the previous one.
    pub(super) fn batch(&self) -> StateBatch {
        let mut batch = StateBatch::default();
        batch.reserve(self.0.iter().map(|rows| rows.len()).sum());
        for family in Family::ALL {
            let mut rows: Vec<_> = self.family(family).collect();
            rows.sort_unstable_by_key(|(key, _)| *key);
            for (key, change) in rows {
                match change.record() {
                    Some(record) => batch.put_record(family, key, record.clone()),
                    None => batch.delete(family, &**key),
                }
            }
        }
        batch
    }
}

impl BufferedChange {
    pub(super) fn record(&self) -> Option<&Record> {
        match self {
            Self::Put(record) | Self::PutNew(record) => Some(record),
            Self::Delete => None,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.record().map_or(0, Record::size_bytes)
    }

    /// Combines two changes of a key; `None` if they cancel out. Whether the engine has the key depends
    /// on the first.
    pub(super) fn followed_by(self, later: Self) -> Option<Self> {
        match (self, later) {
            (Self::PutNew(_), Self::Delete) => None,
            (Self::PutNew(_), Self::Put(record) | Self::PutNew(record)) => {
                Some(Self::PutNew(record))
            }
            (_, Self::PutNew(record)) => Some(Self::Put(record)),
            (_, later) => Some(later),
        }
    }
}
