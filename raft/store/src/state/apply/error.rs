//! Errors in applying a committed entry. The replica stops on them; it never skips an entry.

use std::io;

use holdfast_proto::feature_level;

use crate::state::record::{BadRecord, FORMAT};

#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(
        "log entry {index} has format {format}, but this version reads up to {FORMAT}; upgrade this node"
    )]
    UnknownFormat { index: u64, format: u32 },
    #[error(
        "log entry {index} contains a command that this version does not support; upgrade this node"
    )]
    UnknownCommand { index: u64 },
    #[error("log entry {index} is damaged: {reason}")]
    Damaged { index: u64, reason: String },
    #[error(
        "the cluster's feature level is {level}, but this version supports up to {}; upgrade this node",
        feature_level::LATEST
    )]
    FeatureLevel { level: u32 },
    #[error("cannot read the state: {0}")]
    Io(#[from] io::Error),
}

impl From<BadRecord> for ApplyError {
    fn from(bad: BadRecord) -> Self {
        Self::Io(bad.into())
    }
}
