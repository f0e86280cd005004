//! The Rust and Python client libraries.

pub(crate) mod first_attempt;
#[cfg(feature = "rocksdb")]
pub(crate) mod library;
pub(crate) mod near_cache;
pub(crate) mod python;
pub(crate) mod routing;
pub(crate) mod txn;
