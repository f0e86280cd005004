//! The leader's broom: proposes the removal of what is past its last instant.

use std::{io, sync::Arc, time::Duration};

use holdfast_proto::{
    Key, Revision,
    peer::{self, Command, SweepKey, command::Op},
    timeline::Millis,
};

use crate::{replica::Replica, runtime::task::every, state::record::DueKind};

const SWEEP_EVERY: Duration = Duration::from_millis(1000);
/// The due index is read from its beginning again this often: rows may be written behind the broom.
const SWEEP_ALL_EVERY: u32 = 60;
/// One batch may take this long.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(1);
const SWEEP_BATCH: usize = 1000;
/// Batches of one tick.
const SWEEP_BATCHES: usize = 50;

/// Where in the due index the next batch begins: what was removed before is not passed over again.
#[derive(Clone, Default)]
struct Broom {
    entries: Place,
    tombstones: Place,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Place {
    at: Millis,
    /// The last key of this instant that was seen: there may be more of one instant than of a batch.
    behind: Option<Key>,
}

/// One batch of what is past its last instant.
struct Batch {
    entries: Vec<SweepKey>,
    tombstones: Vec<SweepKey>,
    leases: Vec<SweepKey>,
    next: Broom,
    more: bool,
}

impl Replica {
    pub(crate) async fn sweep(self: Arc<Self>) {
        let mut every = every(SWEEP_EVERY);
        let mut rounds = 0u32;
        let mut broom = Broom::default();
        loop {
            every.tick().await;
            if self.leads().is_none() {
                broom = Broom::default();
                continue;
            }
            rounds = rounds.wrapping_add(1);
            if rounds.is_multiple_of(SWEEP_ALL_EVERY) {
                broom = Broom::default();
            }
            // On without a pause while there is more, so that what expires cannot outrun the broom.
            for _ in 0..SWEEP_BATCHES {
                match self.sweep_once(broom.clone()).await {
                    Ok((next, more)) => {
                        broom = next;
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

    /// One batch, and whether there is more.
    async fn sweep_once(self: &Arc<Self>, from: Broom) -> io::Result<(Broom, bool)> {
        let now = self.applied().log_time;
        let this = self.clone();
        let batch = crate::runtime::task::blocking(move || this.expired(from, now))
            .await
            .map_err(io::Error::other)??;
        let next = (batch.next, batch.more);
        if batch.entries.is_empty() && batch.tombstones.is_empty() && batch.leases.is_empty() {
            return Ok(next);
        }
        let op = Op::Sweep(peer::Sweep {
            keys: batch.entries,
            tombstones: batch.tombstones,
            leases: batch.leases,
        });
        self.propose_own(op, SWEEP_TIMEOUT).await?;
        Ok(next)
    }

    /// A command of the leader's own.
    pub(crate) async fn propose_own(&self, op: Op, timeout: Duration) -> io::Result<()> {
        let command = Command {
            request_id: None,
            caller: String::new(),
            op: Some(op),
        };
        self.propose_here(command, timeout)
            .await
            .map_err(io::Error::other)?;
        Ok(())
    }

    fn expired(&self, from: Broom, now: Millis) -> io::Result<Batch> {
        let due = |kind, Place { at, behind }| {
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
        Ok(Batch {
            entries: as_they_are(entries, changed)?,
            tombstones: as_they_are(tombstones, deleted)?,
            next: Broom {
                entries: next_entries,
                tombstones: next_tombstones,
            },
            more: more_entries || more_tombstones || leases.len() == SWEEP_BATCH,
            leases,
        })
    }
}

/// Where the index is read next, and whether there is more of it.
fn after(due: &[(Millis, Key)], now: Millis) -> (Place, bool) {
    let place = |at, behind| Place { at, behind };
    match due.last() {
        Some((at, key)) if due.len() == SWEEP_BATCH => (place(*at, Some(key.clone())), true),
        _ => (place(now, None), false),
    }
}

/// With the revision that each key has now: what changes until the sweep is applied stays.
fn as_they_are(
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
            let (mut place, mut more, mut seen) = (Place::default(), true, Vec::new());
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
