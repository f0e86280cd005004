//! The queues and the task scheduler that all replicas of a node share, so that bounds and timers do
//! not grow with the shard count.

use std::sync::Arc;

use super::tasks::TaskScheduler;
use crate::{
    consensus::proposer::{lanes::WriteLanes, waves::Waves},
    runtime::disk_reads::DiskReadPool,
};

pub(crate) struct Throttles {
    pub(super) disk_reads: DiskReadPool,
    /// Large writes that start on this node, whichever node leads.
    pub(super) sent: WriteLanes,
    /// Large writes that this node proposes, whichever node sent them.
    pub(super) proposed: WriteLanes,
    pub(super) waves: Arc<Waves>,
    pub(super) scheduler: TaskScheduler,
}

impl Default for Throttles {
    fn default() -> Self {
        Self {
            disk_reads: DiskReadPool::default(),
            sent: WriteLanes::of_sender(),
            proposed: WriteLanes::of_leader(),
            waves: Arc::default(),
            scheduler: TaskScheduler::default(),
        }
    }
}
