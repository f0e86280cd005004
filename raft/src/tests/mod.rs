//! Crate-level tests: openraft's storage suite on both engines, and whole clusters in one process.

mod backup;
mod beats;
mod broken_links;
#[cfg(all(feature = "rocksdb", target_os = "linux"))]
mod crash;
mod divergence;
mod forwarding;
#[cfg(feature = "rocksdb")]
mod full_disk;
mod golden;
mod group;
mod leader_removal;
mod leadership;
mod lifecycle;
mod link;
mod membership;
#[cfg(all(feature = "rocksdb", target_os = "linux"))]
mod moves;
mod quiet;
#[cfg(feature = "rocksdb")]
mod recovery;
mod settle;
mod slow_links;
mod stuck;
mod suite;
mod ticks;
mod unreachable;
mod wall_clocks;
