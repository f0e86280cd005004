//! Decides which keys the leader refreshes, and when.

pub(super) mod changes;
mod cursor;
pub(super) mod due;
pub(super) mod extend;
mod forbidden;
pub(super) mod outdated;
mod overdue;
mod wakeups;
pub(super) mod warm;
