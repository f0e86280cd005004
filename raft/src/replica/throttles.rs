//! The queues that all replicas of a node share, so that their bounds do not grow with the shard count.

use std::{io, sync::Arc};

use holdfast_proto::Key;

use crate::{
    consensus::proposer::{lanes::WriteLanes, waves::Waves},
    runtime::disk_reads::DiskReadPool,
    state::{InMemory, State, View},
};

pub(crate) struct Throttles {
    pub(super) disk_reads: DiskReadPool,
    /// Large writes that start on this node, whichever node leads.
    pub(super) sent: WriteLanes,
    /// Large writes that this node proposes, whichever node sent them.
    pub(super) proposed: WriteLanes,
    pub(super) waves: Arc<Waves>,
}

impl Throttles {
    /// Returns a key's entry from memory, or else its record through the pool for disk reads.
    pub(super) async fn peek(&self, state: &Arc<State>, key: &Key) -> io::Result<Option<View>> {
        match state.peek_in_memory(key) {
            InMemory::Found(view) => Ok(Some(view)),
            InMemory::Absent => Ok(None),
            InMemory::Unknown => {
                let (state, key) = (state.clone(), key.clone());
                self.disk_reads.run(move || state.record(&key)).await
            }
        }
    }
}

impl Default for Throttles {
    fn default() -> Self {
        Self {
            disk_reads: DiskReadPool::default(),
            sent: WriteLanes::of_sender(),
            proposed: WriteLanes::of_leader(),
            waves: Arc::default(),
        }
    }
}
