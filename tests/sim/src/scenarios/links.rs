//! With one broken link, a voter that reaches both ends leads, and no write fails.

use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use tokio::time::sleep;

use super::{
    NODES, all_but, leader, ms,
    placement::place,
    requests::{set, set_request, succeeded},
    script,
    targets::{SHARD, move_to, pause_planner, request, until_placed},
    transfer,
};
use crate::world::{NodeId, Script, Setup, World};

/// Longer than balancing waits before it gives shards to a voter.
const OBSERVED_FOR: Duration = Duration::from_secs(10);

pub(super) async fn leader_loses_a_follower(world: World) -> anyhow::Result<()> {
    let old = leader(world).await;
    let (cut_off, hub) = (all_but(old)[0], all_but(old)[1]);
    world.break_link(old, cut_off);
    world.check_liveness().await;
    keeps_leading(world, hub).await
}

pub(super) fn voter_returns_without_a_link(setup: &mut Setup, world: World) -> Script {
    setup.plan.shards = 3;
    script(world, async move {
        world.stop(0).await;
        world.break_link(0, 2);
        world.start(0).await;
        world.check_liveness().await;
        keeps_leading(world, 1).await
    })
}

/// The only voter that reaches both ends is to be replaced, by a node that is cut off.
pub(super) fn hub_is_leaving(setup: &mut Setup, world: World) -> Script {
    let (hub, destination) = (0, 3);
    place(setup, 4, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        move_to(world, &[1, 2, hub]).await?;
        transfer(world, 1, 1).await?;
        world.partition(&[destination]);
        request(world, &[1, 2, destination]).await?;
        world.break_link(1, 2);
        world.check_liveness().await;
        let leading = world.leader(SHARD);
        ensure!(leading == Some(hub), "{leading:?} leads");
        world.heal();
        until_placed(world).await;
        Ok(())
    })
}

/// The only voter that reaches both ends is itself cut off from a node without the shard.
pub(super) fn hub_misses_another_node(setup: &mut Setup, world: World) -> Script {
    let (hub, outsider) = (0, 3);
    place(setup, 4, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        move_to(world, &[1, 2, hub]).await?;
        transfer(world, 1, 1).await?;
        world.break_link(hub, outsider);
        world.break_link(1, 2);
        world.check_liveness().await;
        let leading = world.leader(SHARD);
        ensure!(leading == Some(hub), "{leading:?} leads");
        Ok(())
    })
}

/// Checks that writes through all nodes succeed, and that `hub` leads all shards in the end.
async fn keeps_leading(world: World, hub: NodeId) -> anyhow::Result<()> {
    let (shards, until) = (
        0..u32::from(world.plan().shards),
        world.time() + OBSERVED_FOR,
    );
    while world.time() < until {
        for shard in shards.clone() {
            let key = &String::from_utf8(world.key_in("links", shard).into())?;
            let writes = NODES.map(|node| async move {
                succeeded(set(world, node, set_request(key, None)).await)
            });
            try_join_all(writes).await?;
        }
        sleep(ms(200)).await;
    }
    for shard in shards {
        let leader = world.leader(shard);
        ensure!(
            leader == Some(hub),
            "shard {shard} has the leader {leader:?}"
        );
    }
    Ok(())
}
