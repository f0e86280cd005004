//! Suites that need Linux: namespaces, `/proc`, `LD_PRELOAD` or the whole loopback range.

#[cfg(target_os = "linux")]
pub(crate) mod abusive_clients;
#[cfg(feature = "rocksdb")]
pub(crate) mod disks;
#[cfg(target_os = "linux")]
pub(crate) mod dns;
#[cfg(target_os = "linux")]
pub(crate) mod memory_engine;
#[cfg(all(target_os = "linux", feature = "rocksdb"))]
pub(crate) mod memory_limit;
#[cfg(all(target_os = "linux", feature = "rocksdb"))]
pub(crate) mod region_loss;
#[cfg(target_os = "linux")]
pub(crate) mod regions;
#[cfg(feature = "rocksdb")]
pub(crate) mod slow_disks;
#[cfg(all(target_os = "linux", feature = "rocksdb"))]
pub(crate) mod stale_address;
#[cfg(target_os = "linux")]
pub(crate) mod unread_responses;
