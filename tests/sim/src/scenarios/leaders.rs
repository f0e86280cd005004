//! The leaders of several shards spread over the voters, and a stopping node hands over its shards.

use std::time::Duration;

use anyhow::ensure;

use super::{NODES, TIMEOUT, requests::succeeded, script, transfer};
use crate::world::{Script, Setup, World};

pub(super) fn spread_after_a_restart(setup: &mut Setup, world: World) -> Script {
    setup.plan.shards = 6;
    Box::pin(async move {
        until_led(world, [2, 2, 2]).await;
        world.stop(1).await;
        until_led(world, [3, 0, 3]).await;
        world.start(1).await;
        until_led(world, [2, 2, 2]).await;
    })
}

pub(super) fn spread_within_the_preferred_region(setup: &mut Setup, world: World) -> Script {
    setup.plan.shards = 4;
    setup.plan.regions = vec![0, 1, 0];
    setup.plan.leader_region = Some(0);
    script(world, async move {
        until_led(world, [2, 0, 2]).await;
        // A manual transfer suspends balancing, but not the preference.
        transfer(world, 2, 1).await?;
        let has_moved = || led(world)[1] > 0;
        world.until("r1 leads a shard", TIMEOUT, has_moved).await;
        let is_back = || led(world)[0] + led(world)[2] == 4;
        world.until("r0 leads all shards", TIMEOUT, is_back).await;
        Ok(())
    })
}

pub(super) fn manual_transfer_suspends_balancing(setup: &mut Setup, world: World) -> Script {
    setup.plan.shards = 6;
    script(world, async move {
        until_led(world, [2, 2, 2]).await;
        transfer(world, 1, 0).await?;
        // Longer than a voter must keep up before it gets leadership.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let counts = led(world);
        ensure!(counts == [6, 0, 0], "the nodes lead {counts:?} shards");
        // Simulating the ten minutes of the suspension would take longer than all other scenarios.
        for node in NODES {
            let skipped = world.on(node, |node| async move {
                node.clock.advance(Duration::from_secs(600));
                Ok(())
            });
            succeeded(skipped.await)?;
        }
        until_led(world, [2, 2, 2]).await;
        Ok(())
    })
}

pub(super) fn stopping_node_hands_over(setup: &mut Setup, world: World) -> Script {
    setup.plan.shards = 18;
    script(world, async move {
        until_led(world, [6, 6, 6]).await;
        transfer(world, 1, 0).await?;
        let handed_over = world.on(0, |node| async move {
            node.replicas.hand_over().await;
            Ok(())
        });
        succeeded(handed_over.await)?;
        let has_moved = || led(world)[1] + led(world)[2] == 18;
        let what = "the other nodes lead all shards";
        world.until(what, TIMEOUT, has_moved).await;
        let returned = transfer(world, 1, 0).await;
        ensure!(returned.is_err(), "a stopping node accepted leadership");
        Ok(())
    })
}

/// Returns the number of shards that each node leads.
fn led(world: World) -> [usize; 3] {
    NODES.map(|node| {
        world.node(node).map_or(0, |node| {
            let held = node.replicas.held();
            held.iter().filter(|one| one.leads().is_some()).count()
        })
    })
}

pub(super) async fn until_led(world: World, wanted: [usize; 3]) {
    let what = format!("the nodes lead {wanted:?} shards");
    world.until(&what, TIMEOUT, || led(world) == wanted).await;
}
