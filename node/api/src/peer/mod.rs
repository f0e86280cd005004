//! The services through which nodes without a shard read it from this one.

pub mod keys;
pub mod shards;
