//! The state machine of one replica, and the storage engines under it and under the Raft log. It knows
//! nothing of consensus or the network. Each module depends only on those below it.
//!
//! | Module | Job |
//! |--|--|
//! | `state` | The state machine and its memory tier |
//! | `storage` | The RocksDB and memory engines |
//!
//! This crate is internal to the server and has no stable API. Use what `holdfast-raft` re-exports.

#![forbid(unsafe_code)]

pub mod state;
pub mod storage;
