//! The latest buffered change of each key.
//!
//! The maps are too large for the CPU's caches, and a Set changes both the `Entry` and the `Value` of
//! its key. Those two families therefore share one map, in which the second lookup is nearly free.

use std::collections::hash_map::Entry;

use crate::{
    runtime::HashMap,
    storage::{Family, Record, RowKey, StateBatch},
};

const PAIRED: [Family; 2] = [Family::Entry, Family::Value];

#[derive(Default)]
pub(super) struct BufferedRows {
    paired: RowMap<2>,
    /// By family. The maps of the paired families stay empty.
    single: [RowMap<1>; Family::ALL.len()],
}

#[derive(Debug)]
pub(super) enum BufferedChange {
    Put(Record),
    /// The engine has nothing under the key.
    PutNew(Record),
    Delete,
}

/// The changes of `N` families, one column each. Every key has at least one change.
#[derive(Default)]
struct RowMap<const N: usize>(HashMap<RowKey, [Option<BufferedChange>; N]>);

impl BufferedRows {
    pub(super) fn get(&self, family: Family, key: &[u8]) -> Option<&BufferedChange> {
        match paired_column(family) {
            Some(column) => self.paired.get(column, key),
            None => self.single[family as usize].get(0, key),
        }
    }

    /// Iterates over a family's changes, in any order.
    pub(super) fn family(
        &self,
        family: Family,
    ) -> impl Iterator<Item = (&RowKey, &BufferedChange)> {
        let paired = paired_column(family).into_iter();
        let paired = paired.flat_map(move |column| self.paired.column(column));
        paired.chain(self.single[family as usize].column(0))
    }

    /// Replaces a key's change with the result of `update`.
    pub(super) fn update(
        &mut self,
        family: Family,
        key: RowKey,
        update: impl FnOnce(Option<BufferedChange>) -> Option<BufferedChange>,
    ) {
        match paired_column(family) {
            Some(column) => self.paired.update(column, key, update),
            None => self.single[family as usize].update(0, key, update),
        }
    }

    /// Builds a batch with each family in key order, so that each insert lands next to the previous one.
    pub(super) fn batch(&self) -> StateBatch {
        let mut batch = StateBatch::default();
        let single: usize = self.single.iter().map(|rows| rows.0.len()).sum();
        batch.reserve(PAIRED.len() * self.paired.0.len() + single);
        self.paired.append_to(&mut batch, PAIRED);
        for (family, rows) in Family::ALL.into_iter().zip(&self.single) {
            rows.append_to(&mut batch, [family]);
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

impl<const N: usize> RowMap<N> {
    fn get(&self, column: usize, key: &[u8]) -> Option<&BufferedChange> {
        self.0.get(key)?[column].as_ref()
    }

    fn column(&self, column: usize) -> impl Iterator<Item = (&RowKey, &BufferedChange)> {
        let rows = self.0.iter();
        rows.filter_map(move |(key, changes)| Some((key, changes[column].as_ref()?)))
    }

    fn update(
        &mut self,
        column: usize,
        key: RowKey,
        update: impl FnOnce(Option<BufferedChange>) -> Option<BufferedChange>,
    ) {
        let mut row = match self.0.entry(key) {
            Entry::Occupied(row) => row,
            Entry::Vacant(row) => row.insert_entry(std::array::from_fn(|_| None)),
        };
        let changes = row.get_mut();
        changes[column] = update(changes[column].take());
        if changes.iter().all(Option::is_none) {
            row.remove();
        }
    }

    /// Keeps a key's changes together, because their records usually share one allocation.
    fn append_to(&self, batch: &mut StateBatch, families: [Family; N]) {
        let mut rows: Vec<_> = self.0.iter().collect();
        rows.sort_unstable_by_key(|(key, _)| *key);
        for (key, changes) in rows {
            for (family, change) in families.into_iter().zip(changes) {
                match change.as_ref().map(BufferedChange::record) {
                    Some(Some(record)) => batch.put_record(family, key, record.clone()),
                    Some(None) => batch.delete(family, &**key),
                    None => {}
                }
            }
        }
    }
}

fn paired_column(family: Family) -> Option<usize> {
    PAIRED.iter().position(|paired| *paired == family)
}
