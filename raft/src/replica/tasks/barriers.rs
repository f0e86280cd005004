//! The leader's work behind barriers: what they say of each entry they cover is written down, and
//! those that cover nothing any more are retired.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    Revision,
    peer::{self, SettledBarrier, command::Op},
    timeline::Millis,
};

use crate::{
    replica::Replica,
    runtime::task::{blocking, every},
    state::OldBarrier,
};

const SETTLE_EVERY: Duration = Duration::from_millis(1000);
/// Rows looked at between two commits.
const ROWS: usize = 4_096;
/// Keys of one commit. Each that is not in memory is read from disk while other writes wait.
const KEYS: usize = 128;
/// One commit may take this long.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Before a commit that failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Where barriers come all the time, a pass over all entries rests for so many times as long as it
/// read.
const RESTS: u32 = 9;
/// Barriers retired in one commit.
const RETIRE_BATCH: usize = 1_000;

impl Replica {
    pub(crate) async fn settle(self: Arc<Self>) {
        let mut every = every(SETTLE_EVERY);
        let mut rests_until = Duration::ZERO;
        // Those that were old by then are gone.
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
                    Ok(read_for) => rests_until = self.monotonic() + read_for * RESTS,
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

    /// Up to which revision barriers cover nothing.
    fn settled(&self) -> Revision {
        self.state.applied_record().settled_revision
    }

    /// One pass: afterwards no barrier up to `newest` covers anything. Those that were settled before
    /// go meanwhile. Tells how long it read.
    async fn settle_all(&self, newest: Revision, retired_to: &mut Millis) -> io::Result<Duration> {
        let mut read_for = Duration::ZERO;
        let mut from = Some(Bytes::new());
        while let Some(start) = from {
            let (state, began) = (self.state.clone(), self.monotonic());
            let covered = blocking(move || state.covered(&start, ROWS));
            let covered = covered.await.map_err(io::Error::other)??;
            read_for += self.monotonic().saturating_sub(began);
            from = covered.next;
            for keys in covered.keys.chunks(KEYS) {
                let settle = peer::Settle {
                    keys: keys.to_vec(),
                    settled_revision: 0,
                };
                self.insist(Op::Settle(settle)).await?;
            }
            self.retire(retired_to).await?;
        }
        let all = peer::Settle {
            keys: Vec::new(),
            settled_revision: newest,
        };
        self.insist(Op::Settle(all)).await?;
        Ok(read_for)
    }

    /// Those that are settled, and old enough that they keep no fetch out any more.
    async fn retire(&self, retired_to: &mut Millis) -> io::Result<()> {
        loop {
            let (from, now, settled) = (*retired_to, self.applied().log_time, self.settled());
            let state = self.state.clone();
            let old = blocking(move || state.old_barriers(from, now, RETIRE_BATCH));
            let mut old = old.await.map_err(io::Error::other)??;
            let is_last = old.len() < RETIRE_BATCH;
            old.retain(|barrier| barrier.revision <= settled);
            let Some(last) = old.last() else {
                return Ok(());
            };
            let since = last.since;
            let barriers = old.into_iter().map(SettledBarrier::from).collect();
            self.insist(Op::RetireBarriers(peer::RetireBarriers { barriers }))
                .await?;
            // There may be more of this instant.
            *retired_to = since;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Tries until it is done, as long as this node leads: where much is written, a part that failed
    /// must not cost the whole pass. Then leaves the shard to others for as long as it took.
    pub(crate) async fn insist(&self, op: Op) -> io::Result<()> {
        loop {
            let began = self.monotonic();
            match self.propose_own(op.clone(), SETTLE_TIMEOUT).await {
                Ok(()) => {
                    let took = self.monotonic().saturating_sub(began);
                    tokio::time::sleep(took).await;
                    return Ok(());
                }
                Err(error) if self.leads().is_none() => return Err(error),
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
