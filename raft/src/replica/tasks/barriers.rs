//! The leader's background work on barriers: applies each one to the stored entries that it covers
//! ("settles" it), then retires it.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    Revision,
    peer::{self, SettledBarrier, command::Op},
    timeline::Millis,
};

use crate::{
    replica::Replica,
    runtime::task::{blocking_io, every},
    state::OldBarrier,
};

const SETTLE_EVERY: Duration = Duration::from_millis(1000);
/// The rows scanned between two commits.
const ROWS: usize = 4_096;
/// The keys per commit. Each one that is not in memory is read from disk while other writes wait.
const KEYS: usize = 128;
/// The timeout of one commit.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a failed commit is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// After a full pass, pause for this multiple of its read time, in case barriers keep arriving.
const PAUSE_FACTOR: u32 = 9;
/// Barriers retired in one commit.
const RETIRE_BATCH: usize = 1_000;

impl Replica {
    pub(crate) async fn settle(self: Arc<Self>) {
        let mut every = every(SETTLE_EVERY);
        let mut rests_until = Duration::ZERO;
        // All barriers created before this time are retired.
        let mut retired_to: Millis = 0;
        loop {
            every.tick().await;
            if self.leads().is_none() {
                retired_to = 0;
                continue;
            }
            let newest = self.state.newest_barrier();
            if newest > self.settled() && self.monotonic() >= rests_until && self.has_barriers() {
                match self.settle_all(newest, &mut retired_to).await {
                    Ok(read_for) => rests_until = self.monotonic() + read_for * PAUSE_FACTOR,
                    Err(error) => {
                        tracing::warn!(%error, shard = self.shard, "cannot apply bulk deletes and invalidations to stored entries; retrying");
                    }
                }
            }
            if let Err(error) = self.retire(&mut retired_to).await {
                tracing::warn!(%error, shard = self.shard, "cannot retire completed bulk deletes and invalidations");
            }
        }
    }

    /// Returns the revision up to which barriers no longer cover any entry.
    fn settled(&self) -> Revision {
        self.state.applied_record().settled_revision
    }

    /// Settles all barriers up to `newest` in one pass, retiring earlier ones along the way.
    /// Returns the time spent reading.
    async fn settle_all(&self, newest: Revision, retired_to: &mut Millis) -> io::Result<Duration> {
        let mut read_for = Duration::ZERO;
        let mut from = Some(Bytes::new());
        while let Some(start) = from {
            let (state, began) = (self.state.clone(), self.monotonic());
            let covered = blocking_io(move || state.covered(&start, ROWS)).await?;
            read_for += self.monotonic().saturating_sub(began);
            from = covered.next;
            for keys in covered.keys.chunks(KEYS) {
                let settle = peer::Settle {
                    keys: keys.to_vec(),
                    settled_revision: 0,
                };
                self.propose_with_retry(Op::Settle(settle)).await?;
            }
            self.retire(retired_to).await?;
        }
        let all = peer::Settle {
            keys: Vec::new(),
            settled_revision: newest,
        };
        self.propose_with_retry(Op::Settle(all)).await?;
        Ok(read_for)
    }

    /// Retires the barriers that are settled and too old to fence any fetch.
    async fn retire(&self, retired_to: &mut Millis) -> io::Result<()> {
        loop {
            let (from, now, settled) = (*retired_to, self.applied().log_time, self.settled());
            let state = self.state.clone();
            let mut old = blocking_io(move || state.old_barriers(from, now, RETIRE_BATCH)).await?;
            let is_last = old.len() < RETIRE_BATCH;
            old.retain(|barrier| barrier.revision <= settled);
            let Some(last) = old.last() else {
                return Ok(());
            };
            let since = last.since;
            let barriers = old.into_iter().map(SettledBarrier::from).collect();
            self.propose_with_retry(Op::RetireBarriers(peer::RetireBarriers { barriers }))
                .await?;
            // More barriers may have this timestamp.
            *retired_to = since;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Retries `op` for as long as this node leads, so that under load one failure does not lose the
    /// whole pass. Then sleeps for as long as the commit took, to leave capacity for other writes.
    pub(crate) async fn propose_with_retry(&self, op: Op) -> io::Result<()> {
        loop {
            let began = self.monotonic();
            match self.propose_own(op.clone(), SETTLE_TIMEOUT).await {
                Ok(_) => {
                    let took = self.monotonic().saturating_sub(began);
                    tokio::time::sleep(took).await;
                    return Ok(());
                }
                Err(error) if self.leads().is_none() => return Err(io::Error::other(error)),
                Err(error) => {
                    tracing::debug!(%error, shard = self.shard, "applying bulk deletes and invalidations is delayed");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}

impl From<OldBarrier> for SettledBarrier {
    fn from(old: OldBarrier) -> Self {
        Self {
            scope: Some(old.scope.into()),
            revision: old.revision,
        }
    }
}
