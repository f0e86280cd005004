//! The queues that all replicas of a node share, so that their bounds do not grow with the shard count.

use crate::{consensus::proposer::lanes::WriteLanes, runtime::disk_reads::DiskReadPool};

pub(crate) struct Throttles {
    pub(super) disk_reads: DiskReadPool,
    /// Large writes that start on this node, whichever node leads.
    pub(super) sent: WriteLanes,
    /// Large writes that this node proposes, whichever node sent them.
    pub(super) proposed: WriteLanes,
}

impl Default for Throttles {
    fn default() -> Self {
        Self {
            disk_reads: DiskReadPool::default(),
            sent: WriteLanes::of_sender(),
            proposed: WriteLanes::of_leader(),
        }
    }
}
