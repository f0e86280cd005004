//! Decides which keys the leader refreshes, and when.

pub(crate) mod changes;
mod cursor;
pub(crate) mod due;
mod overdue;
pub(crate) mod rescan;
mod wakeups;
pub(crate) mod warm;
