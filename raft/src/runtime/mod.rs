//! The clock, task supervision, disk read threads and event hooks that all other modules use.

pub(crate) mod clock;
pub(crate) mod disk_reads;
pub(crate) mod events;
pub mod task;
