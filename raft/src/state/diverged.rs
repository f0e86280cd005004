//! Marks a state as diverged from the majority. The mark is stored in the state, so it survives a
//! restart and disappears when a snapshot replaces the state.

use std::io;

use bytes::Bytes;

use super::record::{self, FORMAT};
use crate::storage::{Family, StateBatch, StateStore};

/// Marks the state as diverged, durably.
pub(super) fn mark(store: &dyn StateStore) -> io::Result<()> {
    let mut batch = StateBatch::default();
    let mark = Bytes::from_static(&[FORMAT]);
    batch.put(Family::System, record::DIVERGED, mark);
    store.write(batch)?;
    store.flush()
}

pub(super) fn is_marked(store: &dyn StateStore) -> io::Result<bool> {
    Ok(store.get(Family::System, record::DIVERGED)?.is_some())
}
