//! Carries the upstreams' requests for shared OAuth 2 tokens to the other members.

use std::{sync::Weak, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_proto::peer::ShareTokenRequest;
use holdfast_raft::Replicas;
use holdfast_upstream::http::auth::TokenTransport;

/// The reference is weak, so that an upstream does not keep a stopped node alive.
pub struct PeerTokens(pub Weak<Replicas>);

impl TokenTransport for PeerTokens {
    fn own_id(&self) -> Option<u64> {
        Some(self.0.upgrade()?.peers()?.identity().node_id)
    }

    fn member_ids(&self) -> Vec<u64> {
        let peers = self.0.upgrade().and_then(|replicas| replicas.peers());
        let members = peers.map(|peers| peers.members()).unwrap_or_default();
        members.iter().map(|member| member.id).collect()
    }

    fn call(
        &self,
        member: u64,
        request: ShareTokenRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let replicas = self.0.upgrade()?;
            let (peers, deadline) = (replicas.peers()?, replicas.clock().deadline(timeout));
            let response = peers.call(peers.header(member, 0), &deadline, request);
            Some(response.await.ok()?.sealed)
        })
    }
}
