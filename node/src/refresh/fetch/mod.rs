//! Runs at most one fetch per key on the leader, and commits its result. In failover mode the
//! same flights run on any node.

mod flight;
pub(crate) mod join;
pub(crate) mod outcome;
pub(crate) mod queue;
mod shares;
mod tags;
pub(crate) mod waiter;

pub(super) use self::flight::{CommitGroups, DIRECTIVES_SINCE_LEVEL};
