//! The clock, task supervision, disk read threads, event hooks and sequence lock that all other
//! modules use.

pub(crate) mod clock;
pub(crate) mod disk_reads;
pub(crate) mod events;
pub(crate) mod seq_cell;
pub mod task;
