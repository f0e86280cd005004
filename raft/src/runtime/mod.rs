//! The clock, task supervision and event hooks that all other modules use.

pub(crate) mod clock;
pub(crate) mod events;
pub mod task;
