//! Batches commands into log entries. One task per shard drains a queue, stamps each entry with log
//! time, and returns each caller's outcomes. It lingers only for commands that are about to be queued
//! (`gather`), and under congestion (`pacer`, `waves`).
//!
//! Once a command has left the queue, only openraft's `ForwardToLeader` proves that it was not
//! applied.

pub(crate) mod batch;
pub(crate) mod fetch_delay;
pub(crate) mod lanes;
mod pacer;
pub(crate) mod queue;
pub(crate) mod waves;

use std::{sync::Arc, time::Duration};

use holdfast_proto::peer::{Command, command::Op};
use openraft::{
    errors::ClientWriteError, impls::OneshotResponder,
    type_config::async_runtime::watch::WatchReceiver,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use self::{
    batch::{CommandBatch, encode_entry},
    fetch_delay::FetchDelay,
    pacer::{Pacer, SentEntry},
    queue::{
        CommandQueue, CutOffSignal, MANY_COMMANDS, Outcomes, PendingProposal, ProposalBatch,
        fail_all, respond_each,
    },
    waves::{ShardWaves, WavePermit},
};
use super::{
    RaftHandle,
    gather::Gather,
    leadership::LeaderClock,
    spans::{EntrySpans, SpanHandle},
    types::{self, Types},
};
use crate::{error::WriteError, runtime::task::Tasks};

/// Entries in flight share a window. Each takes a share by count or by size, whichever is larger.
/// With nearby voters few are in flight, so commands accumulate: an entry costs more than its
/// commands. Under load only one is, which serves a quarter more requests. With distant voters
/// there is one per `FILLS_FOR` of round trip, so no command waits a round trip to be sent.
const ENTRIES_NEAR: u32 = 4;
const ENTRIES_FAR: u32 = 256;
const FILLS_FOR: Duration = Duration::from_millis(2);
/// The window in bytes: the bandwidth-delay product of a fast link to a distant region.
const WINDOW_BYTES: usize = 16 << 20;
/// The window in permits.
const WINDOW: u32 = 1 << 12;

#[derive(Clone)]
pub(crate) struct Proposer {
    queue: CommandQueue,
    pacing: Arc<Pacing>,
}

/// Decides when the shard's entries are proposed: alone, or together with those of other shards.
struct Pacing {
    gather: Arc<Gather>,
    pacer: Pacer,
    waves: Arc<ShardWaves>,
}

impl Pacing {
    /// Waits until the next entry may be proposed. Returns a permit if it is part of a wave.
    async fn ready(&self, leader_clock: &LeaderClock) -> Option<WavePermit> {
        let now = || leader_clock.monotonic();
        if !self.waves.is_active(now()) {
            self.gather.wait().await;
            self.pacer.ready(now).await;
            return None;
        }
        tokio::select! {
            biased;
            () = self.pacer.filled() => None,
            permit = self.waves.join(now) => Some(permit),
        }
    }
}

impl Proposer {
    pub(crate) fn start(
        tasks: &Tasks,
        raft: RaftHandle,
        leader_clock: Arc<LeaderClock>,
        waves: Arc<ShardWaves>,
        cut_off: CutOffSignal,
    ) -> Self {
        let (queue, waiting) = CommandQueue::new(cut_off);
        let pacing = Arc::new(Pacing {
            gather: queue.gather(),
            pacer: Pacer::default(),
            waves,
        });
        let run = propose_all(raft, leader_clock, pacing.clone(), waiting, tasks.clone());
        tasks.essential("proposer", run);
        Self { queue, pacing }
    }

    /// Returns the number of queued commands.
    pub(crate) fn waiting(&self) -> usize {
        self.queue.waiting()
    }

    /// Proposes the commands locally in one log entry and waits for the outcomes. Needs leadership.
    pub(crate) async fn propose(
        &self,
        commands: CommandBatch,
        timeout: Duration,
        delay: FetchDelay,
    ) -> Outcomes {
        let (count, bytes) = (commands.len(), commands.bytes());
        let enqueue = || self.queue.timed_outcomes_of(commands, timeout, delay);
        let outcomes = self.pacing.pacer.arrive(count, bytes, enqueue);
        self.pacing.waves.arrived(count);
        outcomes.await
    }
}

/// Runs until every handle to the queue is dropped.
async fn propose_all(
    raft: RaftHandle,
    leader_clock: Arc<LeaderClock>,
    pacing: Arc<Pacing>,
    mut waiting: mpsc::Receiver<PendingProposal>,
    tasks: Tasks,
) {
    let window = Arc::new(Semaphore::new(WINDOW as usize));
    let (mut held_back, mut last) = (None, 0);
    loop {
        let first = match held_back.take() {
            Some(pending) => pending,
            None => match waiting.recv().await {
                Some(pending) => pending,
                None => return,
            },
        };
        // Acquire a share first, so that commands arriving meanwhile join this entry.
        let share = share_of_one(leader_clock.pace().round_trip, last);
        let Ok(mut permit) = window.clone().acquire_many_owned(share).await else {
            return;
        };
        let wave = pacing.ready(&leader_clock).await;
        let mut entry = ProposalBatch::all(first, &mut waiting);
        let expects_many = wave.is_none() && entry.is_shared_with_room();
        pacing.gather.taken(expects_many);
        held_back = entry.next.take();
        if held_back.is_none() {
            pacing.pacer.drained();
        }
        if let Some(more) = share_of_bytes(entry.bytes).checked_sub(share) {
            let Ok(more) = window.clone().acquire_many_owned(more).await else {
                return;
            };
            permit.merge(more);
        }
        last = entry.commands;
        if last > 0 {
            let permits = (permit, wave);
            propose(&raft, &leader_clock, &pacing, entry, permits, &tasks).await;
        }
    }
}

/// Returns an entry's share by count. `last` is the number of commands in the previous entry.
fn share_of_one(round_trip: Duration, last: usize) -> u32 {
    let near = match last {
        MANY_COMMANDS.. => 1,
        _ => ENTRIES_NEAR,
    };
    let entries = round_trip.as_micros() / FILLS_FOR.as_micros();
    let entries = u32::try_from(entries).unwrap_or(ENTRIES_FAR);
    WINDOW / entries.clamp(near, ENTRIES_FAR)
}

fn share_of_bytes(bytes: usize) -> u32 {
    let share = bytes.saturating_mul(WINDOW as usize) / WINDOW_BYTES;
    u32::try_from(share).unwrap_or(WINDOW).min(WINDOW)
}

async fn propose(
    raft: &RaftHandle,
    leader_clock: &Arc<LeaderClock>,
    pacing: &Arc<Pacing>,
    mut entry: ProposalBatch,
    (in_flight, wave): (OwnedSemaphorePermit, Option<WavePermit>),
    tasks: &Tasks,
) {
    // A stamp that lacks a pause would shorten every TTL.
    let has_fresh_clocks = leader_clock.wait_for_fresh_clocks().await;
    if !may_propose(raft, leader_clock, &entry.batches, has_fresh_clocks) {
        return fail_all(entry.callers, &WriteError::NoQuorum);
    }
    let at = leader_clock.monotonic();
    entry.fail_overdue_fetches(at);
    let (batches, callers) = (entry.batches, entry.callers);
    if callers.is_empty() {
        return;
    }
    let sent = SentEntry {
        at,
        callers: callers.len(),
        commands: entry.commands,
        round_trip: leader_clock.pace().round_trip,
    };
    let batches: Vec<_> = std::iter::zip(batches, &callers)
        .map(|(batch, caller)| caller.delay.add_to(batch, || at))
        .collect();
    let encoded = encode_entry(leader_clock.stamp(), &batches);
    drop(batches);
    let entry_spans = EntrySpans::begin(callers.iter().map(|caller| &caller.span));
    let commands = types::EncodedCommands {
        encoded,
        watched: SpanHandle::by(entry_spans.as_ref()),
    };
    let (responder, applied) = OneshotResponder::<Types, _>::new_pair();
    let proposed = raft.client_write_ff(commands, Some(responder)).await;
    // openraft's core never received it.
    if proposed.is_err() {
        return fail_all(callers, &WriteError::Stopped);
    }
    pacing.pacer.sent();
    let (pacing, leader_clock) = (pacing.clone(), leader_clock.clone());
    let answer = async move {
        let result = applied.await;
        if matches!(result, Ok(Ok(_))) {
            let now = leader_clock.monotonic();
            let queueing = pacing.pacer.committed(sent, now);
            pacing.waves.committed(sent, queueing, wave.as_ref(), now);
        } else {
            pacing.pacer.failed();
        }
        drop((in_flight, wave, entry_spans));
        let error = match result {
            Ok(Ok(response)) => {
                // Entries that arrived as part of a replacement state have no outcomes.
                let unknown = || WriteError::Unknown("this replica's state was replaced".into());
                return respond_each(callers, response.data.0.into_iter().map(Ok), unknown);
            }
            Ok(Err(ClientWriteError::ForwardToLeader(forward))) => WriteError::NotLeader {
                leader: forward.leader_id,
            },
            Ok(Err(other)) => WriteError::Unknown(other.to_string()),
            Err(_) => WriteError::Unknown("this replica has stopped".into()),
        };
        fail_all(callers, &error);
    };
    // Detached: it ends with openraft, which stops after the tasks.
    tasks.detach("answers", answer);
}

/// A leader without a lease rejects commands, because their outcome would be unknown, and so does one
/// whose time may lack a pause. Ticks and timeout updates are exempt. On a non-leader, openraft rejects
/// the proposal itself.
fn may_propose(
    raft: &RaftHandle,
    leader_clock: &LeaderClock,
    batches: &[CommandBatch],
    has_fresh_clocks: bool,
) -> bool {
    let is_exempt = |command: &Command| matches!(command.op, Some(Op::Tick(_) | Op::SetPace(_)));
    let (leads, term) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.state.is_leader(), metrics.current_term)
    };
    !leads
        || batches.iter().all(|batch| batch.iter().all(is_exempt))
        || (has_fresh_clocks && leader_clock.has_lease(term, leader_clock.monotonic()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_in_flight_grow_with_round_trip() {
        let entries = |round_trip| WINDOW / share_of_one(Duration::from_millis(round_trip), 1);
        assert_eq!([0, 1, 8, 100, 5_000].map(entries), [4, 4, 4, 50, 256]);
    }

    #[test]
    fn window_bytes_limit_large_entries_in_flight() {
        let entries = |bytes| WINDOW / share_of_bytes(bytes);
        assert_eq!(
            [1 << 20, 4 << 20, 16 << 20, 1 << 30].map(entries),
            [16, 4, 1, 1]
        );
    }
}
