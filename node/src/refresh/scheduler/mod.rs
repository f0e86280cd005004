//! Decides which keys the leader refreshes, and when.

pub(crate) mod changes;
pub(crate) mod cursor;
pub(crate) mod due;
pub(crate) mod extend;
pub(crate) mod overdue;
pub(crate) mod warm;
