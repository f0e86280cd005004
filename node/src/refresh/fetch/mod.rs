//! Runs at most one fetch per key on the leader, and commits its result. In failover mode the
//! same flights run on any node.

pub(super) mod flight;
pub(super) mod leader_check;
pub(crate) mod outcome;
pub(crate) mod queue;
pub(super) mod queues;
pub(super) mod table;
mod tags;
pub(super) mod turn;
pub(crate) mod waiter;
