//! A replica that hears a leader and cannot catch up withdraws its node, unless all nodes are stuck.

use anyhow::{Context as _, ensure};
use tokio::time::sleep;

use super::{
    NODES, TIMEOUT, all_but, leader,
    leaders::until_led,
    ms,
    requests::{ensure_problem, set, set_request, succeeded},
    script,
};
use crate::world::{NodeId, Script, Setup, World};

pub(super) async fn one_follower(world: World) -> anyhow::Result<()> {
    let leader = leader(world).await;
    let (held, other) = (all_but(leader)[0], all_but(leader)[1]);
    fall_behind(world, held, 0).await?;
    until_withdrawn(world, &[held]).await;
    let problem = "it cannot catch up with shard 0: it applies its log too slowly";
    ensure_problem(world, other, held, problem).await?;
    hold_apply(world, held, 0, false).await?;
    until_withdrawn(world, &[]).await;
    ensure!(!is_stuck(world, held, 0), "n{held} is still stuck");
    Ok(())
}

pub(super) fn all_nodes(setup: &mut Setup, world: World) -> Script {
    setup.plan.shards = 3;
    script(world, async move {
        until_led(world, [1, 1, 1]).await;
        let mut shards = Vec::new();
        for node in NODES {
            let of_next = (0..3).find(|&shard| world.leader(shard) == Some((node + 1) % 3));
            shards.push(of_next.context("a node leads no shard")?);
            fall_behind(world, node, shards[node]).await?;
        }
        let are_stuck = || NODES.iter().all(|&it| is_stuck(world, it, shards[it]));
        world.until("all nodes are stuck", TIMEOUT, are_stuck).await;
        until_withdrawn(world, &[]).await;
        hold_apply(world, 0, shards[0], false).await?;
        until_withdrawn(world, &[1, 2]).await;
        hold_apply(world, 1, shards[1], false).await?;
        hold_apply(world, 2, shards[2], false).await
    })
}

/// Suspends apply on a follower, and commits an entry that it then lacks.
async fn fall_behind(world: World, node: NodeId, shard: u32) -> anyhow::Result<()> {
    // The cluster has just formed, and its replicas have yet to learn their lag.
    sleep(ms(2_000)).await;
    hold_apply(world, node, shard, true).await?;
    let key = String::from_utf8(world.key_in("stuck", shard).into())?;
    let leader = world.leader(shard).context("no leader")?;
    succeeded(set(world, leader, set_request(&key, None)).await).map(drop)
}

async fn hold_apply(world: World, node: NodeId, shard: u32, is_held: bool) -> anyhow::Result<()> {
    let held = world.on(node, move |node| async move {
        node.replicas.hold_apply(shard, is_held);
        Ok(())
    });
    succeeded(held.await)
}

fn is_stuck(world: World, node: NodeId, shard: u32) -> bool {
    (world.node(node)).is_some_and(|up| up.replicas.why_stuck(shard).is_some())
}

/// Waits until exactly these nodes are withdrawn.
async fn until_withdrawn(world: World, wanted: &[NodeId]) {
    let why = |&node: &NodeId| world.node(node)?.replicas.why_withdrawn();
    let holds = || NODES.iter().filter(|node| why(node).is_some()).eq(wanted);
    let what = format!("the nodes {wanted:?} are withdrawn");
    world.until(&what, TIMEOUT, holds).await;
}
