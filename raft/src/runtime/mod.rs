//! The clock, task supervision, disk read threads, event hooks and sequence lock that all other
//! modules use.

pub(crate) mod clock;
mod clock_jumps;
pub(crate) mod disk_reads;
pub(crate) mod events;
pub(crate) mod failpoint;
pub(crate) mod seq_cell;
#[cfg(holdfast_sim)]
pub mod sim;
pub mod task;

// foldhash seeds itself from addresses, which the simulation cannot replay.
#[cfg(holdfast_sim)]
pub(crate) use std::collections::HashMap;

#[cfg(not(holdfast_sim))]
pub(crate) use foldhash::HashMap;
#[cfg(not(holdfast_sim))]
pub(crate) use tokio::fs::File;

#[cfg(holdfast_sim)]
pub(crate) use self::sim::File;

pub(crate) use self::failpoint::failpoint;
