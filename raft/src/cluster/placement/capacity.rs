//! The size at which a placed shard evicts. Each node divides its capacity among the shards that it
//! holds or is about to hold, so a destination has room before it receives.

use holdfast_proto::{
    ShardId,
    peer::{ShardMap, ShardPlacement},
};

use crate::{
    cluster::local::OpenReplicas,
    storage::space::{DiskCapacity, quorum_capacity},
};

/// The logical size of a shard above which it must evict, and the member that has no more room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShardLimit {
    pub(super) bytes: u64,
    pub(super) member: u64,
}

/// Returns the logical size of a shard above which it must evict.
pub(crate) fn shard_capacity(opened: &OpenReplicas, shard: ShardId) -> Option<u64> {
    let map = opened.routes.map()?;
    shard_limit(opened, &map, shard).map(|limit| limit.bytes)
}

pub(super) fn shard_limit(
    opened: &OpenReplicas,
    map: &ShardMap,
    shard: ShardId,
) -> Option<ShardLimit> {
    let share = |id| share_of(opened, map, id);
    if let Some(placement) = map.shard(shard) {
        return limit(placement, share);
    }
    let everywhere = ShardPlacement {
        holders: opened.peers.members().iter().map(|it| it.id).collect(),
        voters: opened.routes.first().voters(),
        ..ShardPlacement::default()
    };
    limit(&everywhere, share)
}

/// Returns a member's capacity for each of its shards. It is unknown for one that holds no keys.
fn share_of(opened: &OpenReplicas, map: &ShardMap, id: u64) -> DiskCapacity {
    let held = (map.held_by(id) + usize::from(opened.has_keys(0))) as u64;
    let capacity = opened.routes.reports().capacity(id);
    DiskCapacity {
        quota_bytes: capacity.quota_bytes.checked_div(held).unwrap_or(0),
        file_system_bytes: capacity.file_system_bytes.checked_div(held).unwrap_or(0),
    }
}

/// Every holder's quota counts. Other programs can fill a file system, so one alone evicts nothing: the
/// limit is what a quorum of the current voters has, and a quorum of the future ones.
fn limit(placement: &ShardPlacement, share: impl Fn(u64) -> DiskCapacity) -> Option<ShardLimit> {
    let quotas = placement.holders.iter().map(|&member| ShardLimit {
        bytes: share(member).quota_bytes,
        member,
    });
    let file_systems = [&placement.placed_voters, &placement.voters].map(|voters| {
        let room = |id: &u64| share(*id).file_system_bytes;
        let bytes = quorum_capacity(voters.iter().map(room).collect())?;
        let member = *voters.iter().find(|id| room(id) == bytes)?;
        Some(ShardLimit { bytes, member })
    });
    let quotas = quotas.filter(|limit| limit.bytes > 0);
    quotas.chain(file_systems.into_iter().flatten()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limit and its member while a replica moves from node 0 to node 3. Node 4 is a learner.
    fn limit_with(quotas: [u64; 5], file_systems: [u64; 5]) -> (u64, u64) {
        let placement = ShardPlacement {
            placed_voters: vec![0, 1, 2],
            voters: vec![1, 2, 3],
            learners: vec![4],
            holders: (0..5).collect(),
            ..ShardPlacement::default()
        };
        let limit = limit(&placement, |id| DiskCapacity {
            quota_bytes: quotas[id as usize],
            file_system_bytes: file_systems[id as usize],
        });
        limit.map(|it| (it.bytes, it.member)).unwrap()
    }

    #[test]
    fn one_full_file_system_evicts_nothing() {
        for full in 0..5 {
            let mut file_systems = [100; 5];
            file_systems[full as usize] = 1;
            let (bytes, member) = limit_with([0; 5], file_systems);
            assert!(bytes == 100 && member != full, "{full}: {bytes}, {member}");
        }
        assert_eq!(limit_with([0; 5], [100, 100, 60, 70, 100]), (70, 3));
        assert_eq!(limit_with([0; 5], [50, 60, 100, 100, 100]), (60, 1));
    }

    #[test]
    fn every_holders_quota_counts() {
        for small in 0..5 {
            let mut quotas = [0; 5];
            quotas[small as usize] = 10;
            assert_eq!(limit_with(quotas, [100; 5]), (10, small));
        }
    }
}
