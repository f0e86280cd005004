//! Tracks when and how often keys are read, and evicts the least valuable entries when space runs out.
//!
//! Recording a read never blocks, and the records take bounded memory. Only a shard's leader evicts, and only
//! through the log, so all replicas lose the same entries. An entry that has changed since it was chosen stays.

pub mod access_times;
pub mod evictor;
mod usage;
