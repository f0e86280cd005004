//! Replicated storage for Holdfast: one Raft group per shard. Each module depends only on those
//! below it.
//!
//! | Module | Job |
//! |--|--|
//! | `replicas` | Opens and closes all replicas of a node |
//! | `backup` | Saves, reshards, restores and recovers a cluster's data |
//! | `cluster` | Bootstrap, membership, placement, and the RPC services for peers |
//! | `route` | The way to each shard: a local replica, or the holders that peers report |
//! | `replica` | One replica of one shard: reads, writes and background tasks |
//! | `consensus` | The openraft integration: log, proposer, elections, ReadIndex and snapshots |
//! | `transport` | Connections and calls to peers |
//! | `error` | The errors of reads, writes and membership changes |
//!
//! All of them may use `state` and `storage`, which are the crate `holdfast-store`, and `runtime`, which
//! is `holdfast-runtime`.
//!
//! Positions in a shard's log, on any replica:
//! ```text
//! purged ≤ flushed ≤ applied ≤ committed ≤ last       synced ≤ last
//! ```
//!
//! No openraft type appears on disk or in the public API.

#![forbid(unsafe_code)]

mod backup;
mod cluster;
mod consensus;
mod error;
mod replica;
mod replicas;
mod route;
#[cfg(test)]
mod tests;
mod transport;

pub use backup::ClusterShape;
pub use backup::{
    BackupServer, FoundError, Founded, FoundedShard, ImagePart, Lineage, Recovered, Recovery,
    RecoveryReport, ReshardError, ReshardStep, Resharded, Restore, SaveError, recover, recover_as,
    request_rejoin, reshard, restore, restore_file, restore_stream,
};
pub use cluster::{
    identity::{IdentityError, stored_node_name},
    local::{Autopilot, Membership, Options},
    membership_server::MembershipServer,
    replica_server::ReplicaServer,
};
pub use consensus::{leadership::Leader, log::LogKept, proposer::queue::Outcomes};
pub use error::{ChangeError, ReadError, ReadManyError, WriteError};
use holdfast_runtime as runtime;
use holdfast_store::{state, storage};
pub use replica::{
    EntryChange, Inspected, ReadPosition, ReadRequirement, Replica,
    evict::{EntryInfo, EntryPage},
};
pub use replicas::harness;
pub use replicas::{OpenError, Replicas};
pub use route::{HeldReplicas, Route, Routed};
#[cfg(holdfast_sim)]
pub use runtime::sim;
pub use runtime::stripe;
pub use runtime::{
    clock::{Clock, Deadline},
    events::Events,
    task,
};
pub use state::HotPaths;
pub use state::{
    Applied, BarrierCount, Change, ChangeKind, Compacted, FeedPosition, InMemory, KeyChange,
    KeyLease, MemoryProbe, MemoryReader, MemoryUse, Part, Preloaded, ScanContent, Scanned, View,
    txn,
    usage::{KeyCount, Quotas, Usage},
};
#[cfg(all(fuzzing, not(feature = "rocksdb")))]
pub use storage::rocks::wal::fuzz;
pub use storage::space::DISK_SHARE_PERCENT;
pub use storage::{
    Budget, DiskCapacity, Engine, Family, MemoryBudget, StateBatch, StateStore, Stores,
};
pub use transport::feature_limit::MaxFeatureLevel;
pub use transport::multiplex::{CallBatch, PeerStream, StreamCall};
pub use transport::{CallError, Encrypted, Identity, PeerLinks, PeerView, Peers};
