//! Builds a private copy of a shard from a state and its whole log. The original stays unchanged.

use std::{io, path::Path, sync::Arc};

use holdfast_proto::{
    ShardId,
    peer::{self, LogId},
};

use super::{MEMORY_BYTES, ProgressFn};
use crate::{
    error::invalid_data,
    state::{Committed, State, record},
    storage::{LogMark, LogStore, StateStore, Stores},
};

const COPY: &str = "copy";
/// The most log data held in memory at a time.
const BATCH_BYTES: usize = 4 << 20;

/// Opens a stopped node's state of a placed shard, unless it is absent, arriving, dropped or unusable.
pub(super) fn open_complete(
    stores: &Stores,
    log: &dyn LogStore,
    shard: ShardId,
) -> io::Result<Option<Arc<State>>> {
    if log.mark(shard, LogMark::Incomplete)?.is_some() || !stores.has_state(shard)? {
        return Ok(None);
    }
    let state = State::unloaded(stores, shard, MEMORY_BYTES)?;
    // The state of a new cluster may not have been flushed yet.
    let has_begun = state.applied_record().last_applied.is_some()
        || log.bounds(shard)?.is_some_and(|(first, _)| first == 0);
    Ok((has_begun && state.is_usable()).then_some(state))
}

/// Copies a shard's state into `new`, which is in the directory `dir`.
pub(super) fn copy_state(
    original: &dyn StateStore,
    shard: ShardId,
    new: &Stores,
    dir: &Path,
) -> io::Result<Arc<State>> {
    let copy = dir.join(COPY);
    original.checkpoint(&copy)?;
    adopt_state(&copy, shard, new)
}

/// Moves a checkpoint into `new`, and opens it.
pub(super) fn adopt_state(files: &Path, shard: ShardId, new: &Stores) -> io::Result<Arc<State>> {
    drop(new.install_state(shard, files)?);
    State::unloaded(new, shard, MEMORY_BYTES)
}

/// Applies the log entries that follow the state, whether or not they are known to be committed.
pub(super) fn apply_log(
    state: &Arc<State>,
    log: &dyn LogStore,
    progress: &impl ProgressFn,
) -> io::Result<()> {
    let shard = state.shard();
    let read = |from: u64, bytes: usize| -> io::Result<Vec<peer::Entry>> {
        let rows = log.read(shard, from..u64::MAX, bytes)?;
        let entries = rows
            .iter()
            .map(|(_, entry)| record::decode("log entry", entry));
        Ok(entries.collect::<Result<_, _>>()?)
    };
    let begins_at = |entries: &[peer::Entry], index: u64| {
        let first = entries.first().and_then(|first| first.log_id);
        first.is_some_and(|first| first.index == index)
    };
    let applied = state.applied_record().last_applied;
    if let Some(applied) = applied {
        // An entry that conflicts with an applied one was never committed, nor was any after it.
        let there = read(applied.index, 1)?;
        if begins_at(&there, applied.index) && there[0].log_id != Some(applied) {
            return Ok(());
        }
    }
    let end = log.bounds(shard)?.map_or(0, |(_, last)| last + 1);
    let mut next = applied.map_or(0, |applied: LogId| applied.index + 1);
    loop {
        progress(next.min(end), end);
        let entries = read(next, BATCH_BYTES)?;
        if !begins_at(&entries, next) {
            return if entries.is_empty() {
                Ok(())
            } else {
                Err(invalid_data(format!(
                    "entries are missing between the state and the log of shard {shard}"
                )))
            };
        }
        let run: Vec<Committed> = entries.into_iter().map(Committed::from).collect();
        state.apply(&run).map_err(io::Error::other)?;
        next = state.applied().index + 1;
    }
}
