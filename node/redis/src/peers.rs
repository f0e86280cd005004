//! Calls the Redis listeners of the other members, for the state that is not in the log: SCAN cursors
//! and cached scripts. These calls need no leader and no quorum.

use std::{sync::Arc, time::Duration};

use holdfast_proto::{
    peer::{FindCursorRequest, FindCursorResponse, SyncScriptsRequest, SyncScriptsResponse},
    timeline::Millis,
};
use holdfast_raft::{CallError, Deadline, Peers, Replicas};

/// How long a command waits for another member. Redis clients commonly give up after two seconds.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct RedisPeers {
    pub(crate) replicas: Arc<Replicas>,
}

impl RedisPeers {
    pub(crate) fn new(replicas: Arc<Replicas>) -> Self {
        Self { replicas }
    }

    /// Returns this node's ID, or 0 if it belongs to no cluster yet.
    pub(crate) fn own_id(&self) -> u64 {
        let peers = self.replicas.peers();
        peers.map_or(0, |peers| peers.identity().node_id)
    }

    /// Returns the IDs of the other members.
    pub(crate) fn others(&self) -> Vec<u64> {
        let Ok(peers) = self.transport() else {
            return Vec::new();
        };
        let ids = peers.members().into_iter().map(|member| member.id);
        ids.filter(|&id| id != peers.identity().node_id).collect()
    }

    /// Returns the cluster time, or 0 if this node belongs to no cluster yet.
    pub(crate) fn now(&self) -> Millis {
        let first = self.replicas.first();
        first.map_or(0, |replica| replica.now())
    }

    pub(crate) async fn find_cursor(
        &self,
        member: u64,
        number: u64,
        deadline: &Deadline,
    ) -> Result<FindCursorResponse, CallError> {
        let peers = self.transport()?;
        let request = FindCursorRequest {
            header: None,
            number,
        };
        peers.call(peers.header(member, 0), deadline, request).await
    }

    pub(crate) async fn sync_scripts(
        &self,
        member: u64,
        request: SyncScriptsRequest,
        deadline: &Deadline,
    ) -> Result<SyncScriptsResponse, CallError> {
        let peers = self.transport()?;
        peers.call(peers.header(member, 0), deadline, request).await
    }

    fn transport(&self) -> Result<Arc<Peers>, CallError> {
        let peers = self.replicas.peers();
        let peers = peers.filter(|_| self.replicas.why_retired().is_none());
        peers.ok_or_else(|| CallError::NeverSent("this node belongs to no cluster".to_owned()))
    }
}
