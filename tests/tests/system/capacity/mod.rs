//! A full cache: eviction, disk space, memory budgets and fairness between clients.

mod bookkeeping;
#[cfg(feature = "rocksdb")]
mod disk;
#[cfg(feature = "rocksdb")]
pub(crate) mod eviction;
mod fairness;
pub(crate) mod fill;
mod invalidation;
mod memory;
mod reservations;
