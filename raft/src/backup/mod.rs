//! Saves a running cluster's data, and creates a new cluster from a backup or a surviving node.
//!
//! ```text
//! save      checkpoints of all shards ─► one file
//! reshard   that file ─► one with another shard count or slot rule
//! restore   that file ──────────────────────────────┐
//! recover   a surviving node's states and whole log ┴─► new_cluster ─► staging: moved into place
//! rejoin    a superseded node's data ─► staging: set aside
//! shards    with placement: a lost shard's best copy ─► its new only voter, in the running cluster
//! spread    after a restore of shard 0 alone: the image's other shards ─► their holders
//! ```
//! The new cluster has a new ID and a later epoch, so it refuses the old cluster's nodes and tokens.
//! Only a recovered cluster supersedes the old one.
//! Restore and recover run offline and change nothing until the new data is completely built.

mod new_cluster;
mod recover;
pub(crate) mod rejoin;
mod reshard;
mod restore;
mod salvage;
mod save;
mod server;
mod shards;
mod share;
mod spread;
mod staging;
mod transfers;
mod unpack;

use std::{
    io,
    path::{Path, PathBuf},
};

use holdfast_proto::{Revision, image::ImageError, peer::LogId, timeline::Millis};

pub use self::{
    recover::{Lineage, Recovered, Recovery, RecoveryReport, recover, recover_as},
    rejoin::request_rejoin,
    reshard::{ReshardError, ReshardStep, Resharded, reshard},
    restore::{Restore, restore, restore_file, restore_stream},
    save::{ImagePart, SaveError},
    server::BackupServer,
    share::ClusterShape,
};
pub(crate) use self::{
    save::SnapshotExport, shards::RecoveryCoordinator, spread::finish_restore, staging::finish,
};
use crate::cluster::identity::IdentityError;

/// The size of the memory tier while a log is applied.
const MEMORY_BYTES: u64 = 64 << 20;

/// A newly created single-node cluster, on disk.
#[derive(Debug, Clone)]
pub struct Founded {
    pub name: String,
    pub cluster_id: String,
    pub epoch: u64,
    /// Indexed by shard. A shard that the node does not hold has only zeros.
    pub shards: Vec<FoundedShard>,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct FoundedShard {
    /// The revision that the data had reached. The new cluster continues far beyond it.
    pub revision: Revision,
    /// The last entry of the old cluster's log that the shard has applied.
    pub last_applied: LogId,
    /// The log time of the old cluster's last write.
    pub log_time: Millis,
}

/// The reason a restore or recovery failed. The existing data is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum FoundError {
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("{0}")]
    Refused(String),
    #[error("data directory {}: {error}", dir.display())]
    Io { dir: PathBuf, error: io::Error },
}

impl FoundError {
    fn io(dir: &Path, error: io::Error) -> Self {
        let dir = dir.to_owned();
        Self::Io { dir, error }
    }
}

/// A progress callback, called with the amount done and the total.
pub trait ProgressFn: Fn(u64, u64) {}

impl<F: Fn(u64, u64)> ProgressFn for F {}
