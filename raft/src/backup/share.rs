//! Estimates from an image's header how much of it one node of the new cluster has to hold.

use holdfast_proto::{SlotRule, SlotTable, image, peer::ImageHeader};

/// The settings of a new cluster, from its first node's configuration.
#[derive(Debug, Clone, Copy)]
pub struct ClusterShape {
    pub shards: u32,
    pub slot_rule: SlotRule,
    pub voters: u64,
    /// The voters of each shard, or 0 for no placement.
    pub replicas: u32,
    pub region_copies: u32,
}

/// The shards of the fullest node.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) shards: u64,
    /// The room for entries that the node needs in order to evict nothing.
    pub(super) bytes: u64,
}

impl Share {
    pub(super) fn whole(header: &ImageHeader) -> Self {
        Self {
            shards: header.shards.len() as u64,
            bytes: image::size_bytes(header),
        }
    }

    /// A node divides its room equally among its shards, so the largest one decides.
    pub(super) fn placed(header: &ImageHeader, shape: ClusterShape) -> Self {
        let count = header.shards.len() as u64;
        let replicas = count.saturating_sub(1) * u64::from(shape.replicas);
        let placed = replicas.div_ceil(shape.voters.max(1));
        let table = SlotTable::new(count as u32, header.slot_rule());
        let with_keys = placed + u64::from(table.data_shards().contains(&0));
        let largest = header.shards.iter().map(image::shard_bytes).max();
        Self {
            shards: placed + 1,
            bytes: largest.unwrap_or(0).saturating_mul(with_keys),
        }
    }
}
