//! The leader's background work on barriers: applies each one to the stored entries that it covers
//! ("settles" it), then retires it. It also backfills the tag index.

use std::{io, sync::Arc, time::Duration};

use holdfast_proto::{
    peer::{self, SettledBarrier, command::Op},
    timeline::{FOREVER, Millis},
};

use super::{
    StateWakeup,
    tick::{IDLE_TICK_MS, Ticker},
};
use crate::{
    consensus::leadership::LeaderClock,
    replica::{Wiring, admission::LocalProposer, leader::Leadership},
    runtime::task::{blocking_io, until_next},
    state::{BarrierCount, State},
};

const SETTLE_EVERY: Duration = Duration::from_millis(1000);
/// The timeout of one commit.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a failed commit is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// After a pass, pause for this multiple of its read time, in case barriers keep arriving.
const PAUSE_FACTOR: u32 = 9;
/// The most that one read or commit adds to a pause. A longer one spanned a freeze or a suspend.
const MAX_STEP: Duration = Duration::from_secs(1);
/// Barriers retired in one commit.
const RETIRE_BATCH: usize = 1_000;
/// The time that one round spends on the tag index's backfill, so that barriers do not wait for it.
const BACKFILL_FOR: Duration = Duration::from_millis(500);

/// The leader's positions in the due index of barriers.
#[derive(Default)]
struct BarrierCursor {
    /// All barriers before this time are settled.
    settled_to: Millis,
    /// All barriers before this time are retired.
    retired_to: Millis,
}

pub(crate) struct BarrierSettler {
    state: Arc<State>,
    clock: Arc<LeaderClock>,
    leadership: Arc<Leadership>,
    proposer: Arc<LocalProposer>,
    ticker: Arc<Ticker>,
    pub(super) wakeup: StateWakeup,
}

impl BarrierSettler {
    pub(crate) fn new(
        wiring: &Wiring,
        proposer: &Arc<LocalProposer>,
        ticker: &Arc<Ticker>,
    ) -> Self {
        Self {
            state: wiring.state.clone(),
            clock: wiring.network.leader_clock.clone(),
            leadership: wiring.leadership.clone(),
            proposer: proposer.clone(),
            ticker: ticker.clone(),
            wakeup: StateWakeup::default(),
        }
    }

    pub(super) async fn run(self: Arc<Self>) {
        let mut rests_until = Duration::ZERO;
        let mut cursor = BarrierCursor::default();
        let mut has_tag_index = false;
        loop {
            until_next(SETTLE_EVERY).await;
            if self.leadership.leads().is_none() {
                cursor = BarrierCursor::default();
                self.leadership.until_leading().await;
                continue;
            }
            let applied = self.state.applied();
            if !has_tag_index {
                match self.backfill_tag_index().await {
                    Ok(is_complete) => has_tag_index = is_complete,
                    Err(error) => {
                        tracing::warn!(%error, shard = self.state.shard(), "cannot index the tags of stored entries; retrying");
                    }
                }
            }
            // Only settled barriers can be retired to free memory.
            let is_due =
                self.clock.monotonic() >= rests_until || self.state.excess_barrier_bytes() > 0;
            if is_due && self.has_unsettled_barriers() {
                match self.settle_all(&mut cursor).await {
                    Ok(read_for) => rests_until = self.clock.monotonic() + read_for * PAUSE_FACTOR,
                    Err(error) => {
                        tracing::warn!(%error, shard = self.state.shard(), "cannot apply bulk deletes and invalidations to stored entries; retrying");
                    }
                }
            }
            let next = self.retire_and_plan(&mut cursor, applied.log_time).await;
            let has_work = !has_tag_index
                || self.has_unsettled_barriers()
                || self.state.excess_barrier_bytes() > 0;
            match next {
                Ok(_) if has_work => {}
                Ok(due_at) => {
                    self.wakeup.wait(applied.index, due_at).await;
                    // Barriers are retired by the newest applied stamp.
                    if self.clock.now() >= due_at {
                        self.ticker.refresh_log_time();
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, shard = self.state.shard(), "cannot retire completed bulk deletes and invalidations");
                }
            }
        }
    }

    pub(super) async fn run_once(&self) -> io::Result<()> {
        if self.has_unsettled_barriers() {
            self.settle_all(&mut BarrierCursor::default()).await?;
        }
        self.retire(&mut 0).await
    }

    /// Returns true if a barrier may still cover an entry.
    fn has_unsettled_barriers(&self) -> bool {
        let applied = self.state.applied_record();
        self.state.newest_barrier() > applied.settled_revision
    }

    /// Retires what is due, and returns the first time after `stamp` at which a barrier comes due.
    /// Returns `FOREVER` if none does before the next tick.
    async fn retire_and_plan(
        &self,
        cursor: &mut BarrierCursor,
        stamp: Millis,
    ) -> io::Result<Millis> {
        if self.state.barrier_count() == BarrierCount::default() {
            return Ok(FOREVER);
        }
        self.retire(&mut cursor.retired_to).await?;
        let state = self.state.clone();
        let (from, until) = (stamp.saturating_add(1), stamp.saturating_add(IDLE_TICK_MS));
        let next = blocking_io(move || state.old_barriers(from, until, 1)).await?;
        Ok(next.first().map_or(FOREVER, |barrier| barrier.since))
    }

    /// Settles the current barriers in one pass, retiring earlier ones along the way. Returns the
    /// time spent reading.
    async fn settle_all(&self, cursor: &mut BarrierCursor) -> io::Result<Duration> {
        let (state, from) = (self.state.clone(), cursor.settled_to);
        let mut pass = blocking_io(move || state.settle_pass(from)).await?;
        let mut read_for = Duration::ZERO;
        while !pass.is_done() {
            let (state, began) = (self.state.clone(), self.clock.monotonic());
            let read = blocking_io(move || pass.next_keys(&state).map(|keys| (pass, keys)));
            let (rest, keys) = read.await?;
            pass = rest;
            read_for += self.clock.monotonic().saturating_sub(began).min(MAX_STEP);
            if !keys.is_empty() {
                let settle = peer::Settle {
                    keys,
                    settled_revision: 0,
                };
                self.propose_with_retry(Op::Settle(settle)).await?;
            }
            self.retire(&mut cursor.retired_to).await?;
        }
        let all = peer::Settle {
            keys: Vec::new(),
            settled_revision: pass.revision,
        };
        self.propose_with_retry(Op::Settle(all)).await?;
        cursor.settled_to = pass.next_from;
        Ok(read_for)
    }

    /// Retires the settled barriers that are too old to fence any fetch, or take too much memory.
    async fn retire(&self, retired_to: &mut Millis) -> io::Result<()> {
        loop {
            let (state, from) = (self.state.clone(), *retired_to);
            let old = blocking_io(move || state.retirable_barriers(from, RETIRE_BATCH)).await?;
            let Some(since) = old.last().map(|last| last.since) else {
                return Ok(());
            };
            let barriers = old.into_iter().map(SettledBarrier::from).collect();
            self.propose_with_retry(Op::RetireBarriers(peer::RetireBarriers { barriers }))
                .await?;
            // More barriers may have this timestamp.
            *retired_to = since;
        }
    }

    /// Continues the tag index's backfill for one round. Returns whether the index is complete.
    async fn backfill_tag_index(&self) -> io::Result<bool> {
        let until = self.clock.monotonic() + BACKFILL_FOR;
        while self.clock.monotonic() < until {
            let state = self.state.clone();
            let Some(step) = blocking_io(move || state.unindexed_tags()).await? else {
                return Ok(true);
            };
            self.propose_with_retry(Op::IndexTags(step)).await?;
        }
        Ok(false)
    }

    /// Retries `op` for as long as this node leads, so that under load one failure does not lose the
    /// whole pass. Then sleeps for as long as the commit took, to leave capacity for other writes.
    pub(crate) async fn propose_with_retry(&self, op: Op) -> io::Result<()> {
        loop {
            let began = self.clock.monotonic();
            match self.proposer.propose_own(op.clone(), SETTLE_TIMEOUT).await {
                Ok(_) => {
                    let took = self.clock.monotonic().saturating_sub(began);
                    tokio::time::sleep(took.min(MAX_STEP)).await;
                    return Ok(());
                }
                Err(error) if self.leadership.leads().is_none() => {
                    return Err(io::Error::other(error));
                }
                Err(error) => {
                    tracing::debug!(%error, shard = self.state.shard(), "applying bulk deletes and invalidations is delayed");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}
