//! Bounds the memory of one log entry, whose transactions may be tiny and still read or produce
//! megabytes.
//!
//! Once an entry has used its budget, each further transaction that is not small is *deferred*: it
//! has no effect, and neither has the rest of its writer's batch. The writer proposes them again, in
//! order. Other writers' commands are not affected. The decision depends only on the log and the
//! state, and the first command of an entry is never deferred.

use holdfast_proto::{
    limits::{ENTRY_COMMANDS_MAX, PEER_MESSAGE_BYTES_MAX},
    peer::{Command, Outcome, Txn, command::Op, outcome},
};

use super::batch::rejected;
use crate::state::txn::TxnCost;

/// A transaction that starts within this budget has its full limits.
pub(super) const ENTRY_BUDGET: TxnCost = TxnCost {
    result_bytes: 2 << 20,
    value_bytes: 16 << 20,
};
/// The limits of a transaction that starts beyond the budget.
const SMALL: TxnCost = TxnCost {
    result_bytes: 1 << 10,
    value_bytes: 1 << 10,
};
/// The reason of a deferred command's outcome. Peers exchange it, but no client sees it.
const DEFERRED: &str = "DEFERRED";

// The outcomes of a forwarded message come from one entry, and must fit in one response.
const _: () = assert!(
    ENTRY_BUDGET.result_bytes
        + TxnCost::MAX.result_bytes
        + ENTRY_COMMANDS_MAX as u64 * (SMALL.result_bytes + 256)
        < PEER_MESSAGE_BYTES_MAX as u64
);

/// Marks `commands` as one writer's batch, whose order a deferral must keep.
pub fn link_batch(commands: &mut [Command]) {
    for (command, rest) in commands.iter_mut().rev().zip(0..) {
        if let Some(Op::Txn(txn)) = &mut command.op {
            txn.batch_rest = rest;
        }
    }
}

/// Returns whether a command had no effect and must be proposed again.
#[inline]
pub fn is_deferred(outcome: &Outcome) -> bool {
    matches!(&outcome.result, Some(outcome::Result::Rejected(rejected)) if rejected.reason == DEFERRED)
}

pub fn deferred() -> Outcome {
    rejected(DEFERRED, "")
}

/// The resources that the transactions of the current log entry have used.
#[derive(Default)]
pub(super) struct EntryBudget {
    spent: TxnCost,
    /// The number of following commands that are deferred.
    deferring: u32,
}

impl EntryBudget {
    /// Returns the limits of the next transaction.
    pub(super) fn cost_max(&self) -> TxnCost {
        if self.spent.exceeds(ENTRY_BUDGET) {
            SMALL
        } else {
            TxnCost::MAX
        }
    }

    pub(super) fn spend(&mut self, cost: TxnCost) {
        self.spent = self.spent.plus(cost);
    }

    /// Defers a transaction and the rest of its batch, and returns its outcome.
    pub(super) fn defer(&mut self, txn: &Txn) -> Outcome {
        self.deferring = txn.batch_rest;
        deferred()
    }

    /// Advances to the next command, and returns whether it follows a deferred one of its batch.
    pub(super) fn next_is_deferred(&mut self) -> bool {
        let is_deferred = self.deferring > 0;
        self.deferring = self.deferring.saturating_sub(1);
        is_deferred
    }
}
