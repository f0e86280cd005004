//! The leader's sweep: proposes the removal of expired entries, tombstones and leases.

use std::{io, sync::Arc, time::Duration};

use holdfast_proto::{
    Key, Revision,
    peer::{self, SweepKey, command::Op},
    timeline::Millis,
};

use crate::{
    replica::Replica,
    runtime::task::{self, every},
    state::record::DueKind,
};

const SWEEP_EVERY: Duration = Duration::from_millis(1000);
/// Rescan the due index from its start every this many rounds: rows may appear behind the cursor.
const SWEEP_ALL_EVERY: u32 = 60;
/// The timeout of one batch.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(1);
const SWEEP_BATCH: usize = 1000;
/// The maximum number of batches per round.
const SWEEP_BATCHES: usize = 50;

/// The position in the due index where the next batch starts, so that removed rows are skipped.
#[derive(Clone, Default)]
struct SweepCursor {
    entries: IndexPosition,
    tombstones: IndexPosition,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct IndexPosition {
    at: Millis,
    /// The last key seen at this time. More keys may share one timestamp than fit in a batch.
    behind: Option<Key>,
}

/// One batch of expired records.
struct SweepBatch {
    entries: Vec<SweepKey>,
    tombstones: Vec<SweepKey>,
    leases: Vec<SweepKey>,
    next: SweepCursor,
    more: bool,
}

impl Replica {
    pub(crate) async fn sweep(self: Arc<Self>) {
        let mut every = every(SWEEP_EVERY);
        let mut rounds = 0u32;
        let mut cursor = SweepCursor::default();
        loop {
            every.tick().await;
            if self.leads().is_none() {
                cursor = SweepCursor::default();
                continue;
            }
            rounds = rounds.wrapping_add(1);
            if rounds.is_multiple_of(SWEEP_ALL_EVERY) {
                cursor = SweepCursor::default();
            }
            // Continue without a pause while there is more, so that expiry cannot outrun the sweep.
            for _ in 0..SWEEP_BATCHES {
                match self.sweep_once(cursor.clone()).await {
                    Ok((next, more)) => {
                        cursor = next;
                        if !more {
                            break;
                        }
                    }
                    Err(error) => {
                        tracing::warn!(%error, shard = self.shard, "cannot remove expired entries");
                        break;
                    }
                }
            }
        }
    }

    /// Sweeps one batch. Returns the next cursor and whether there is more.
    async fn sweep_once(self: &Arc<Self>, from: SweepCursor) -> io::Result<(SweepCursor, bool)> {
        let now = self.applied().log_time;
        let this = self.clone();
        let batch = task::blocking_io(move || this.expired(from, now)).await?;
        let next = (batch.next, batch.more);
        if batch.entries.is_empty() && batch.tombstones.is_empty() && batch.leases.is_empty() {
            return Ok(next);
        }
        let op = Op::Sweep(peer::Sweep {
            keys: batch.entries,
            tombstones: batch.tombstones,
            leases: batch.leases,
        });
        let proposed = self.propose_own(op, SWEEP_TIMEOUT).await;
        proposed.map_err(io::Error::other)?;
        Ok(next)
    }

    fn expired(&self, from: SweepCursor, now: Millis) -> io::Result<SweepBatch> {
        let due = |kind, IndexPosition { at, behind }| {
            self.state.due(kind, at, behind.as_ref(), now, SWEEP_BATCH)
        };
        let entries = due(DueKind::Expire, from.entries)?;
        let tombstones = due(DueKind::Tombstone, from.tombstones)?;
        let (next_entries, more_entries) = after(&entries, now);
        let (next_tombstones, more_tombstones) = after(&tombstones, now);
        let leases = self.state.expired_leases(now, SWEEP_BATCH);
        let changed = |key: &Key| Ok(self.state.record(key)?.map(|view| view.changed()));
        let deleted = |key: &Key| {
            Ok(self
                .state
                .tombstone(key)?
                .map(|tombstone| tombstone.revision))
        };
        Ok(SweepBatch {
            entries: with_revisions(entries, changed)?,
            tombstones: with_revisions(tombstones, deleted)?,
            next: SweepCursor {
                entries: next_entries,
                tombstones: next_tombstones,
            },
            more: more_entries || more_tombstones || leases.len() == SWEEP_BATCH,
            leases,
        })
    }
}

/// Returns the position to read from next, and whether more rows are due.
fn after(due: &[(Millis, Key)], now: Millis) -> (IndexPosition, bool) {
    let place = |at, behind| IndexPosition { at, behind };
    match due.last() {
        Some((at, key)) if due.len() == SWEEP_BATCH => (place(*at, Some(key.clone())), true),
        _ => (place(now, None), false),
    }
}

/// Adds each key's current revision, so that a key that changes before the sweep applies is kept.
fn with_revisions(
    due: Vec<(Millis, Key)>,
    revision: impl Fn(&Key) -> io::Result<Option<Revision>>,
) -> io::Result<Vec<SweepKey>> {
    let mut keys = Vec::with_capacity(due.len());
    for (_, key) in due {
        if let Some(changed) = revision(&key)? {
            keys.push(SweepKey {
                key: key.into(),
                changed,
            });
        }
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_many_keys_that_expire_in_one_instant_each_is_seen_once() {
        let key = |n: usize| Key::new(format!("k{n:04}")).unwrap();
        for count in [0, 1, SWEEP_BATCH, 3 * SWEEP_BATCH + 1] {
            let index: Vec<_> = (0..count).map(|n| (7, key(n))).collect();
            let (mut place, mut more, mut seen) = (IndexPosition::default(), true, Vec::new());
            while more && seen.len() <= count {
                let from = (place.at, place.behind.as_ref());
                let rest = index.iter().filter(|(at, key)| (*at, Some(key)) > from);
                let batch: Vec<_> = rest.take(SWEEP_BATCH).cloned().collect();
                (place, more) = after(&batch, 9);
                seen.extend(batch);
            }
            assert_eq!(seen, index);
            assert_eq!(place.at, 9, "what comes due next is read next");
        }
    }
}
