//! Durability, snapshots, backups and stored formats.

#[cfg(feature = "rocksdb")]
pub(crate) mod backup;
#[cfg(feature = "rocksdb")]
pub(crate) mod divergence;
#[cfg(feature = "rocksdb")]
pub(crate) mod durability;
#[cfg(feature = "rocksdb")]
pub(crate) mod snapshots;
#[cfg(feature = "rocksdb")]
mod stored_placement;
pub(crate) mod stored_releases;
