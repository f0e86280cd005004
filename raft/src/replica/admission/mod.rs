//! Proposes commands on the leader, after the limits that may delay or refuse them: the lanes for large
//! writes, the backlog of tombstones, and the quotas.

pub(crate) mod disk;
pub(crate) mod quota;

use std::{sync::Arc, time::Duration};

use holdfast_proto::{
    feature_level::FLOOR,
    peer::{Command, Outcome, TxnOp, command::Op, txn_op},
};

use self::quota::{POLL_EVERY, QuotaGate};
use super::{Throttles, Wiring, leader::Leadership};
use crate::{
    consensus::{
        leadership::LeaderClock,
        proposer::{
            Proposer,
            batch::CommandBatch,
            fetch_delay::FetchDelay,
            queue::{Outcomes, only},
        },
    },
    error::WriteError,
    state::{State, deferral, usage::RowKind},
};

/// Deletes wait while the tombstones take this multiple of their allowance.
const DELAY_FACTOR: u64 = 2;

/// Every proposal fails unless this node leads.
pub(crate) struct LocalProposer {
    state: Arc<State>,
    leader_clock: Arc<LeaderClock>,
    leadership: Arc<Leadership>,
    throttles: Arc<Throttles>,
    quotas: Arc<QuotaGate>,
    proposer: Proposer,
}

impl LocalProposer {
    pub(crate) fn new(wiring: &Wiring, quotas: &Arc<QuotaGate>) -> Self {
        let proposer = Proposer::start(
            &wiring.tasks,
            wiring.group.raft.clone(),
            wiring.network.leader_clock.clone(),
            wiring.network.waves.clone(),
            wiring.leadership.outage.cut_off_signal(),
        );
        Self {
            state: wiring.state.clone(),
            leader_clock: wiring.network.leader_clock.clone(),
            leadership: wiring.leadership.clone(),
            throttles: wiring.parts.throttles.clone(),
            quotas: quotas.clone(),
            proposer,
        }
    }

    /// Returns the number of queued commands.
    pub(super) fn waiting(&self) -> usize {
        self.proposer.waiting()
    }

    /// Proposes an internal command, which has no caller or request ID.
    pub(crate) async fn propose_own(
        &self,
        op: Op,
        timeout: Duration,
    ) -> Result<Outcome, WriteError> {
        let command = Command {
            op: Some(op),
            ..Command::default()
        };
        only(self.propose(vec![command].into(), timeout).await)
    }

    /// Proposes commands on this node, in one log entry, except those that a quota refuses.
    pub(crate) async fn propose(&self, commands: CommandBatch, timeout: Duration) -> Outcomes {
        if self.state.feature_level() < FLOOR && !commands.iter().all(may_precede_floor) {
            // The writer retries, and a leader raises the level as soon as it has a quorum.
            return vec![Err(WriteError::NoQuorum); commands.len()];
        }
        let deadline = self.leader_clock.deadline(timeout);
        let delay =
            FetchDelay::begin(&commands, || self.leader_clock.monotonic()).with_timeout(timeout);
        let wait = || (self.leader_clock.pace().round_trip, timeout);
        let _lane = match self.throttles.proposed.enter(&commands, wait).await {
            Ok(permit) => permit,
            Err(error) => return vec![Err(error); commands.len()],
        };
        if commands.iter().any(may_leave_tombstone) && self.has_tombstone_backlog() {
            Box::pin(self.wait_for_retirement(deadline.left() / 2)).await;
        }
        let timeout = deadline.left();
        if !self.quotas.is_reached(&commands) {
            return self.proposer.propose(commands, timeout, delay).await;
        }
        // Half of the time is left for the commit, or for the refusal to reach the client.
        let refusals = Box::pin(self.quotas.check(&commands, timeout / 2)).await;
        if !self.quotas.is_leader() {
            let leader = self.leadership.leader().map(|leader| leader.id);
            return vec![Err(WriteError::NotLeader { leader }); commands.len()];
        }
        let mut is_admitted = refusals.iter().map(Option::is_none);
        let mut commands = commands.into_commands();
        commands.retain(|_| is_admitted.next().unwrap_or(true));
        if commands.len() < refusals.len() {
            // The writers' batches have shrunk, and their old lengths would reach beyond `commands`.
            deferral::link_batch(&mut commands);
        }
        let mut outcomes = Vec::new();
        if !commands.is_empty() {
            let timeout = deadline.left();
            outcomes = self.proposer.propose(commands.into(), timeout, delay).await;
        }
        for (position, refusal) in refusals.into_iter().enumerate() {
            if let Some(error) = refusal {
                outcomes.insert(position, Err(error));
            }
        }
        outcomes
    }

    /// Waits until the tombstones are near their allowance, for at most `timeout`.
    async fn wait_for_retirement(&self, timeout: Duration) {
        let deadline = self.leader_clock.deadline(timeout);
        while self.has_tombstone_backlog() && !deadline.has_passed() {
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    fn has_tombstone_backlog(&self) -> bool {
        let limit = self.state.allowance().saturating_mul(DELAY_FACTOR);
        self.state.bytes_of(RowKind::Tombstone) > limit && self.retires_tombstones()
    }

    pub(super) fn retires_tombstones(&self) -> bool {
        self.leadership.leads().is_some()
    }
}

/// A leader with distant voters needs its timeouts and ticks to get the lease for anything else.
fn may_precede_floor(command: &Command) -> bool {
    matches!(
        command.op,
        Some(Op::RaiseFeatureLevel(_) | Op::SetPace(_) | Op::Tick(_))
    )
}

fn may_leave_tombstone(command: &Command) -> bool {
    let removes = |op: &TxnOp| {
        matches!(
            op.op,
            Some(txn_op::Op::Delete(_) | txn_op::Op::Invalidate(_))
        )
    };
    match &command.op {
        Some(Op::Delete(_) | Op::Invalidate(_)) => true,
        Some(Op::Txn(txn)) => txn.then.iter().chain(&txn.otherwise).any(removes),
        _ => false,
    }
}
