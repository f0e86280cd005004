//! Decides which keys the leader refreshes, and when.

mod changes;
mod cursor;
mod due;
mod extend;
mod outdated;
mod overdue;
mod wakeups;
mod warm;

pub(super) use self::wakeups::Wakeups;
