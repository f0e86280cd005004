//! Derives the node's disk quota from its configuration, and changes it at run time.

use std::io;

use holdfast_raft::{Engine, Replicas};

use crate::{config::Config, net::resources};

/// The default for `storage.max_bytes`, as a share of the file system.
const DISK_SHARE_PERCENT: u64 = 80;
/// The engine's buffer and file sizes suit a quota within this factor of the one at startup.
const RETUNE_FACTOR: u64 = 4;

/// Returns `storage.max_bytes`, or its default for the present size of the file system.
pub(super) fn quota(config: &Config, engine: Engine) -> io::Result<u64> {
    Ok(match (config.storage.max_bytes, engine) {
        (Some(bytes), _) => bytes,
        (None, Engine::Rocksdb) => {
            resources::disk_bytes(&config.node.data_dir)? / 100 * DISK_SHARE_PERCENT
        }
        (None, Engine::Memory) => u64::MAX,
    })
}

/// Applies a reloaded quota.
pub(super) fn set_quota(replicas: &Replicas, bytes: u64) {
    let (previous, at_start) = (replicas.disk_quota(), replicas.options().disk_bytes_max);
    if bytes == previous {
        return;
    }
    replicas.set_disk_quota(bytes);
    tracing::info!(previous, bytes, "the disk quota changed");
    if replicas.is_durable() && bytes.max(at_start) / RETUNE_FACTOR > bytes.min(at_start) {
        tracing::warn!(
            at_start,
            bytes,
            "the storage engine's buffers and files are still sized for the disk quota at startup; restart this node when convenient"
        );
    }
}
