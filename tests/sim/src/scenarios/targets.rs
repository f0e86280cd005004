//! Moves one shard in place of the planner.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use holdfast_proto::{peer::ShardTarget, v1::SetPlacementRequest};
use holdfast_raft::Replica;
use tokio::time::sleep;

use super::{TIMEOUT, leader, ms, placement::write_each_shard};
use crate::world::{NodeId, World};

/// The shard that moves.
pub(super) const SHARD: u32 = 1;

pub(super) async fn pause_planner(world: World, is_paused: bool) -> anyhow::Result<()> {
    let request = SetPlacementRequest {
        paused: Some(is_paused),
        ..Default::default()
    };
    let paused = world.set_placement(leader(world).await, request).await;
    paused.map_err(anyhow::Error::msg)?;
    write_each_shard(world).await.map(drop)
}

/// Records new voters for the shard, without waiting for the move.
pub(super) async fn request(world: World, voters: &[NodeId]) -> anyhow::Result<()> {
    let voters = voters.iter().map(|&node| id_of(world, node));
    let target = ShardTarget {
        shard: SHARD,
        voters: voters.collect::<Result<_, _>>()?,
        learners: Vec::new(),
    };
    let deadline = world.time() + TIMEOUT;
    while !world.retarget(target.clone()).await {
        ensure!(world.time() < deadline, "{target:?} is not recorded");
        sleep(ms(100)).await;
    }
    // The world learns the map between two steps.
    sleep(ms(2)).await;
    Ok(())
}

pub(super) async fn move_to(world: World, voters: &[NodeId]) -> anyhow::Result<()> {
    request(world, voters).await?;
    until_placed(world).await;
    Ok(())
}

pub(super) async fn until_placed(world: World) {
    let is_placed = || world.placement(SHARD).is_some_and(|it| !it.is_moving());
    world.until("the move", TIMEOUT, is_placed).await;
}

pub(super) async fn until_deleted(world: World, node: NodeId) {
    let is_deleted = || {
        world
            .node(node)
            .is_some_and(|it| !it.replicas.has_state(SHARD))
    };
    world.until("the deletion", TIMEOUT, is_deleted).await;
}

pub(super) fn id_of(world: World, node: NodeId) -> anyhow::Result<u64> {
    world.member_id(node).context("a node is not a member")
}

pub(super) fn replica_of(world: World, node: NodeId) -> anyhow::Result<Arc<Replica>> {
    let replica = world.node(node).and_then(|it| it.replicas.replica(SHARD));
    replica.with_context(|| format!("n{node} has no replica"))
}
