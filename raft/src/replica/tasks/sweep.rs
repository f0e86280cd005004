//! The leader's sweep: proposes the removal of expired entries, tombstones and leases. An entry
//! whose expiry row is early is proposed too, and apply refiles the row instead.

use std::{io, sync::Arc, time::Duration};

use holdfast_proto::{
    Key, Revision,
    peer::{self, SweepKey, command::Op},
    timeline::Millis,
};

use super::StateWakeup;
use crate::{
    consensus::leadership::LeaderClock,
    replica::{Wiring, admission::LocalProposer, leader::Leadership},
    runtime::task::{self, until_next},
    state::{State, record::DueKind},
};

const SWEEP_EVERY: Duration = Duration::from_millis(1000);
/// How often the due index is rescanned from its start: rows may appear behind the cursor.
const RESCAN_EVERY_MS: Millis = 60_000;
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

pub(super) struct Sweeper {
    state: Arc<State>,
    leader_clock: Arc<LeaderClock>,
    leadership: Arc<Leadership>,
    proposer: Arc<LocalProposer>,
    pub(super) wakeup: StateWakeup,
}

impl Sweeper {
    pub(super) fn new(wiring: &Wiring, proposer: &Arc<LocalProposer>) -> Self {
        Self {
            state: wiring.state.clone(),
            leader_clock: wiring.network.leader_clock.clone(),
            leadership: wiring.leadership.clone(),
            proposer: proposer.clone(),
            wakeup: StateWakeup::default(),
        }
    }

    pub(super) async fn run(self: Arc<Self>) {
        let mut cursor = SweepCursor::default();
        let (mut rescan_at, mut last_index): (Millis, u64) = (0, 0);
        loop {
            until_next(SWEEP_EVERY).await;
            if self.leadership.leads().is_none() {
                rescan_at = 0;
                self.leadership.until_leading().await;
                continue;
            }
            let applied = self.state.applied();
            // The sweep's own entry is stamped no earlier than this, so it needs no tick.
            let now = self.leader_clock.log_time().max(applied.log_time);
            if now >= rescan_at {
                cursor = SweepCursor::default();
                rescan_at = now.saturating_add(RESCAN_EVERY_MS);
            }
            // A busy shard does not look ahead, where overwrites leave many deleted rows.
            let is_idle = std::mem::replace(&mut last_index, applied.index) == applied.index;
            let next = match self.sweep_round(&mut cursor, now).await {
                Ok(more) if more || !is_idle => continue,
                Ok(_) => {
                    let state = self.state.clone();
                    task::blocking_io(move || next_expiry(&state, now, rescan_at)).await
                }
                Err(error) => Err(error),
            };
            match next {
                Ok(due_at) => self.wakeup.wait(applied.index, due_at).await,
                Err(error) => {
                    tracing::warn!(%error, shard = self.state.shard(), "cannot remove expired entries");
                }
            }
        }
    }

    pub(super) async fn run_once(&self) -> io::Result<()> {
        let (mut cursor, applied) = (SweepCursor::default(), self.state.applied());
        let now = self.leader_clock.log_time().max(applied.log_time);
        self.sweep_round(&mut cursor, now).await.map(|_| ())
    }

    /// Sweeps without a pause, so that expiry cannot outrun it. Returns whether there is more.
    async fn sweep_round(&self, cursor: &mut SweepCursor, now: Millis) -> io::Result<bool> {
        for _ in 0..SWEEP_BATCHES {
            let (next, more) = self.sweep_batch(cursor.clone(), now).await?;
            *cursor = next;
            if !more {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Sweeps one batch. Returns the next cursor and whether there is more.
    async fn sweep_batch(&self, from: SweepCursor, now: Millis) -> io::Result<(SweepCursor, bool)> {
        let state = self.state.clone();
        let batch = task::blocking_io(move || expired(&state, from, now)).await?;
        let next = (batch.next, batch.more);
        if batch.entries.is_empty() && batch.tombstones.is_empty() && batch.leases.is_empty() {
            return Ok(next);
        }
        let op = Op::Sweep(peer::Sweep {
            keys: batch.entries,
            tombstones: batch.tombstones,
            leases: batch.leases,
        });
        let proposed = self.proposer.propose_own(op, SWEEP_TIMEOUT).await;
        proposed.map_err(io::Error::other)?;
        Ok(next)
    }
}

/// Returns when to sweep again after a sweep at `now`, which is at most `latest`. Blocks.
fn next_expiry(state: &State, now: Millis, latest: Millis) -> io::Result<Millis> {
    // Leases have no rows in the due index. They are short, so rounds continue until they end.
    if !state.expired_leases(latest, 1).is_empty() {
        return Ok(now);
    }
    let mut next = latest;
    for kind in [DueKind::Expire, DueKind::Tombstone] {
        let rows = state.due(kind, now.saturating_add(1), None, next, 1)?;
        next = rows.first().map_or(next, |(at, _)| *at);
    }
    Ok(next)
}

fn expired(state: &State, from: SweepCursor, now: Millis) -> io::Result<SweepBatch> {
    // Entries in flight may still add rows between the newest applied stamp and `now`.
    let complete_to = state.applied().log_time.min(now);
    let due =
        |kind, IndexPosition { at, behind }| state.due(kind, at, behind.as_ref(), now, SWEEP_BATCH);
    let entries = due(DueKind::Expire, from.entries)?;
    let tombstones = due(DueKind::Tombstone, from.tombstones)?;
    let (next_entries, more_entries) = after(&entries, complete_to);
    let (next_tombstones, more_tombstones) = after(&tombstones, complete_to);
    let leases = state.expired_leases(now, SWEEP_BATCH);
    let changed = |key: &Key| Ok(state.record(key)?.map(|view| view.changed()));
    let deleted = |key: &Key| Ok(state.tombstone(key)?.map(|tombstone| tombstone.revision));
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

/// Returns the position to read from next, and whether more rows are due.
fn after(due: &[(Millis, Key)], complete_to: Millis) -> (IndexPosition, bool) {
    let place = |at, behind| IndexPosition { at, behind };
    match due.last() {
        Some((at, key)) if due.len() == SWEEP_BATCH => (place(*at, Some(key.clone())), true),
        _ => (place(complete_to, None), false),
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
    fn keys_expiring_together_are_swept_once() {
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
