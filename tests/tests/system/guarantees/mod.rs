//! The guarantees of `docs/consistency.md`, under faults.

pub(crate) mod consistency;
pub(crate) mod fencing;
#[cfg(feature = "rocksdb")]
pub(crate) mod isolation;
pub(crate) mod lag;
#[cfg(feature = "rocksdb")]
pub(crate) mod linearizability;
pub(crate) mod predecessors;
#[cfg(feature = "rocksdb")]
pub(crate) mod sessions;
#[cfg(feature = "rocksdb")]
pub(crate) mod transfers;
