//! A cluster's data outside of its nodes: saved while they serve, and made a cluster again.
//!
//! ```text
//! save      checkpoints of all shards ─► one file
//! restore   that file ─────────────────────────────────┐
//! recover   a surviving node's states, and all its log ─┴─► found: a cluster of one ─► it takes its place in the directory
//! ```
//! What is founded is another cluster, in a later epoch: whoever belongs to the old one, and every
//! token from it, is refused. Restore and recover run while no node does, and change nothing before
//! everything is built. Must never know: openraft, a network.

mod found;
mod place;
mod recover;
mod restore;
mod save;

use std::{io, path::PathBuf};

use holdfast_proto::{Revision, image::ImageError, peer::LogId, timeline::Millis};

pub(crate) use self::{place::finish, save::Saving};
pub use self::{
    recover::{Recovered, Recovery, recover},
    restore::{restore, restore_stream},
    save::{ImagePart, SaveError},
};
use crate::cluster::identity::IdentityError;

/// Of entries, while a log is applied.
const MEMORY_BYTES: u64 = 64 << 20;

/// The first node of a new cluster, on disk.
#[derive(Debug, Clone)]
pub struct Founded {
    pub name: String,
    pub cluster_id: String,
    pub epoch: u64,
    /// By number.
    pub shards: Vec<FoundedShard>,
}

#[derive(Debug, Clone, Copy)]
pub struct FoundedShard {
    pub revision: Revision,
    /// The last entry of the old cluster's log that is in it.
    pub last_applied: LogId,
    /// When that cluster last wrote something, by its own time.
    pub log_time: Millis,
}

/// Why no new cluster was made. Everything is as it was.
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

/// How far it is: so much is done, of so much.
pub trait Progress: Fn(u64, u64) {}

impl<F: Fn(u64, u64)> Progress for F {}
