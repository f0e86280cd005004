//! Marks a state as unusable: diverged from the majority, or discarded. The mark is stored in the
//! state, so it survives a restart and disappears when a snapshot replaces the state.

use std::io;

use bytes::Bytes;

use super::record::{self, FORMAT};
use crate::storage::{Family, StateBatch, StateStore};

const DIVERGED: &[u8] = &[FORMAT];
const DISCARDED: &[u8] = &[FORMAT, 1];

/// The reason a state is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnusableMark {
    Diverged,
    Discarded,
}

/// Marks the state as diverged, durably.
pub(super) fn mark(store: &dyn StateStore) -> io::Result<()> {
    let mut batch = StateBatch::default();
    batch.put(
        Family::System,
        record::DIVERGED,
        Bytes::from_static(DIVERGED),
    );
    store.write(batch)?;
    store.flush()
}

pub(super) fn mark_discarded(batch: &mut StateBatch) {
    batch.put(
        Family::System,
        record::DIVERGED,
        Bytes::from_static(DISCARDED),
    );
}

pub(super) fn read_mark(store: &dyn StateStore) -> io::Result<Option<UnusableMark>> {
    let mark = store.get(Family::System, record::DIVERGED)?;
    Ok(mark.map(|mark| match &mark[..] {
        DISCARDED => UnusableMark::Discarded,
        _ => UnusableMark::Diverged,
    }))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::test_support::golden;

    use super::*;

    #[test]
    fn discarded_mark_keeps_its_format() {
        assert_eq!(golden("state/discarded.12", DISCARDED), DISCARDED);
    }
}
