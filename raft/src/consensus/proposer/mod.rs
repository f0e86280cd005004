//! Commands on their way into the log: one task per shard drains a queue, without lingering, into
//! log entries of many commands, stamps them with the leader's clock, and hands each caller its own
//! outcome.
//!
//! Once a command left the queue, only openraft's answer `ForwardToLeader` makes certain that it was not
//! applied.

pub(crate) mod queue;
pub(crate) mod spans;

use std::{sync::Arc, time::Duration};

use holdfast_proto::{
    codec,
    peer::{Command, LogEntry, command::Op},
};
use openraft::{
    errors::{ClientWriteError, ForwardToLeader},
    impls::OneshotResponder,
    type_config::async_runtime::watch::WatchReceiver,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use self::{
    queue::{Caller, Commands, MANY_COMMANDS, Outcomes, Pending, Taken, tell_all, tell_each},
    spans::{Steps, Watched},
};
use super::{RaftHandle, leadership::LeaderClock, types, types::Types};
use crate::{error::WriteError, runtime::task::Tasks, state::record::FORMAT};

/// Entries that are proposed and not yet applied share a window: each takes the larger share of two.
/// By number, few at a time while the voters are near: what comes meanwhile fills the next one, and an
/// entry costs more than its commands do. One at a time where many ask: a quarter more of them are
/// served. Where voters are far, as many as fill in a round trip: nobody waits for an answer from there
/// to set out.
const ENTRIES_NEAR: u32 = 4;
const ENTRIES_FAR: u32 = 256;
const FILLS_FOR: Duration = Duration::from_millis(2);
/// By size: what a fast link has on its way to a far region.
const WINDOW_BYTES: usize = 16 << 20;
/// What the window is counted in.
const WINDOW: u32 = 1 << 12;

#[derive(Clone)]
pub(crate) struct Proposer(Commands);

impl Proposer {
    pub(crate) fn start(tasks: &Tasks, raft: RaftHandle, leader_clock: Arc<LeaderClock>) -> Self {
        let (commands, waiting) = Commands::new();
        let answering = tasks.clone();
        let run = propose_all(raft, leader_clock, waiting, answering);
        tasks.essential("proposer", run);
        Self(commands)
    }

    /// Commands in the queue.
    pub(crate) fn waiting(&self) -> usize {
        self.0.waiting()
    }

    /// Proposes here, in one log entry, and waits for the outcomes. Only a leader gets any.
    pub(crate) async fn propose(&self, commands: Vec<Command>, timeout: Duration) -> Outcomes {
        self.0.outcomes_of(commands, timeout).await
    }
}

/// Ends when every handle to the queue is gone.
async fn propose_all(
    raft: RaftHandle,
    leader_clock: Arc<LeaderClock>,
    mut waiting: mpsc::Receiver<Pending>,
    answering: Tasks,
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
        // A share first: while we wait for it, more commands come and are in the same entry.
        let share = share_of_one(leader_clock.pace().round_trip, last);
        let Ok(mut taken) = window.clone().acquire_many_owned(share).await else {
            return;
        };
        let entry = Taken::all(first, &mut waiting);
        held_back = entry.next;
        if let Some(more) = share_of_bytes(entry.bytes).checked_sub(share) {
            let Ok(more) = window.clone().acquire_many_owned(more).await else {
                return;
            };
            taken.merge(more);
        }
        last = entry.commands.len();
        if last > 0 {
            let entry = (entry.commands, entry.callers);
            propose(&raft, &leader_clock, entry, taken, &answering).await;
        }
    }
}

/// `last`: how many commands the entry before this one had.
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
    leader_clock: &LeaderClock,
    (commands, callers): (Vec<Command>, Vec<Caller>),
    in_flight: OwnedSemaphorePermit,
    answering: &Tasks,
) {
    if !may_propose(raft, leader_clock, &commands) {
        tell_all(callers, &WriteError::NoQuorum);
        return;
    }
    let entry = LogEntry {
        format: u32::from(FORMAT),
        stamp_ms: leader_clock.stamp(),
        commands,
    };
    let steps = Steps::begin(callers.iter().map(|caller| &caller.span));
    let commands = types::Commands {
        encoded: codec::encoded(b"", &entry).into(),
        watched: Watched::by(steps.as_ref()),
    };
    let (responder, applied) = OneshotResponder::<Types, _>::new_pair();
    let proposed = raft.client_write_ff(commands, Some(responder)).await;
    // The core never took it.
    if proposed.is_err() {
        tell_all(callers, &WriteError::Stopped);
        return;
    }
    let answer = async move {
        let result = applied.await;
        drop((in_flight, steps));
        match result {
            Ok(Ok(response)) => {
                // None for what came with a state that took the place of the one here.
                let unknown = || WriteError::Unknown("this replica's state was replaced".into());
                tell_each(callers, response.data.0.into_iter().map(Ok), unknown);
            }
            Ok(Err(ClientWriteError::ForwardToLeader(forward))) => tell_all(
                callers,
                &WriteError::NotLeader {
                    leader: leader_of(&forward),
                },
            ),
            Ok(Err(other)) => tell_all(callers, &WriteError::Unknown(other.to_string())),
            Err(_) => tell_all(
                callers,
                &WriteError::Unknown("this replica has stopped".into()),
            ),
        }
    };
    // It ends with openraft, which stops after the tasks.
    answering.detach("answers", answer);
}

/// A leader that no quorum acknowledges proposes nothing for anybody: it would be of unknown outcome.
/// It may go on with what only the cluster itself waits for. Who does not lead is told so by
/// openraft.
fn may_propose(raft: &RaftHandle, leader_clock: &LeaderClock, commands: &[Command]) -> bool {
    let of_the_cluster =
        |command: &Command| matches!(command.op, Some(Op::Tick(_) | Op::SetPace(_)));
    let (leads, term) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.state.is_leader(), metrics.current_term)
    };
    !leads
        || commands.iter().all(of_the_cluster)
        || leader_clock.has_lease(term, leader_clock.monotonic())
}

fn leader_of(forward: &ForwardToLeader<Types>) -> Option<u64> {
    forward.leader_id
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_entries_are_on_their_way_to_near_voters_and_many_to_far_ones() {
        let entries = |round_trip| WINDOW / share_of_one(Duration::from_millis(round_trip), 1);
        assert_eq!([0, 1, 8, 100, 5_000].map(entries), [4, 4, 4, 50, 256]);
    }

    #[test]
    fn large_entries_are_on_their_way_up_to_the_windows_bytes() {
        let entries = |bytes| WINDOW / share_of_bytes(bytes);
        assert_eq!(
            [1 << 20, 4 << 20, 16 << 20, 1 << 30].map(entries),
            [16, 4, 1, 1]
        );
    }
}
