//! Recovers shard 1 of two nodes from the first node's replica.

use holdfast_proto::{
    peer::{ChangePlacement, ShardFounder, command::Op},
    v1,
};

use super::{
    Checked,
    cluster::{Cluster, name},
};
use crate::{
    ReadRequirement,
    cluster::placement::unchanged,
    tests::{
        group::{PATIENCE, patience},
        moves::approach,
    },
};

/// Records the founder directly, because a recovery would refuse a shard that has a quorum.
pub(super) async fn found_shard(cluster: &Cluster) -> Checked {
    let replicas = cluster.running().next().ok_or("no node is running")?;
    let is_placed = async || approach(replicas, &[1, 2], &[]).await.then_some(());
    cluster.until("a map", is_placed).await?;
    let is_named = async || {
        let first = replicas.first()?;
        let roster = first.state().roster();
        let shard = roster.placement.as_ref()?.shard(1)?;
        if shard.founder.is_some() {
            return Some(());
        }
        let founder = ShardFounder {
            shard: 1,
            member: first.node_id(),
            generation: shard.generation + 1,
            ..Default::default()
        };
        let change = ChangePlacement {
            founder: Some(founder),
            ..unchanged(&roster, 2)
        };
        // The next call shows whether it took effect.
        let _ = first
            .write(Op::ChangePlacement(change), None, &patience())
            .await;
        None
    };
    cluster.until("a founder", is_named).await?;
    finish_founding(cluster).await?;
    cluster.settle().await
}

/// Repeats the recovery, if one is pending.
pub(super) async fn finish_founding(cluster: &Cluster) -> Checked {
    let replicas = cluster.running().next().ok_or("no node is running")?;
    let attempt = async || {
        let (first, deadline) = (replicas.first()?, patience());
        let seen = first.wait_until_seen(&ReadRequirement::Everything, PATIENCE, &deadline);
        seen.await.ok()?;
        let roster = first.state().roster();
        let map = roster.placement.as_ref();
        let Some(founder) = map.and_then(|map| map.shard(1)?.pending_founder()) else {
            return Some(());
        };
        let recovery = v1::ShardRecovery {
            shard: 1,
            founder: name(0),
            generation: founder.generation,
            source: v1::ShardSource::Replica.into(),
            ..Default::default()
        };
        let request = v1::RecoverShardRequest {
            recovery: Some(recovery),
            ..Default::default()
        };
        replicas.recover_shard(request, &deadline).await.ok()
    };
    cluster.until("a recovery", attempt).await
}
