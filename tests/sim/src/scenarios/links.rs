//! With one broken link, a voter that reaches both ends leads, and no write fails.

use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use tokio::time::sleep;

use super::{
    NODES, TIMEOUT, all_but,
    failover::without_an_election,
    first_replica, leader,
    leaders::until_led,
    ms,
    placement::place,
    requests::{read, set, set_request, succeeded},
    script,
    targets::{SHARD, id_of, move_to, pause_planner, request, until_placed},
    transfer,
};
use crate::world::{NodeId, Script, Setup, World};

/// Longer than balancing waits before it gives shards to a voter.
const OBSERVED_FOR: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub(super) enum LinkFault {
    Hangs,
    Closes,
}

/// Writes are not retried. They begin once the follower has noticed the fault.
pub(super) async fn leader_loses_a_follower(world: World, fault: LinkFault) -> anyhow::Result<()> {
    let old = leader(world).await;
    let (cut_off, hub) = (all_but(old)[0], all_but(old)[1]);
    succeeded(set(world, cut_off, set_request("before", None)).await)?;
    let (id, replica) = (id_of(world, old)?, first_replica(world, cut_off)?);
    match fault {
        LinkFault::Hangs => world.break_link(old, cut_off),
        LinkFault::Closes => world.refuse_dials(cut_off, old),
    }
    let has_noticed = || {
        replica.leader().is_none_or(|leader| leader.id != id)
            || (world.node(cut_off)).is_some_and(|it| it.replicas.finds_unreachable(id))
    };
    world
        .until("the follower notices", ms(1_000), has_noticed)
        .await;
    write_through(world, cut_off).await?;
    world.check_liveness().await;
    keeps_leading(world, hub).await
}

pub(super) fn voter_returns_without_a_link(
    setup: &mut Setup,
    world: World,
    fault: LinkFault,
) -> Script {
    setup.plan.shards = 3;
    script(world, async move {
        until_led(world, [1, 1, 1]).await;
        world.stop(0).await;
        match fault {
            LinkFault::Hangs => world.break_link(0, 2),
            LinkFault::Closes => {
                world.refuse_dials(0, 2);
                world.refuse_dials(2, 0);
            }
        }
        world.start(0).await;
        until_led(world, [0, 3, 0]).await;
        world.check_liveness().await;
        without_an_election(world, keeps_leading(world, 1)).await?;
        world.heal();
        until_led(world, [1, 1, 1]).await;
        Ok(())
    })
}

pub(super) fn preferred_voter_misses_a_learner(setup: &mut Setup, world: World) -> Script {
    const LEARNER: NodeId = 3;
    setup.plan.learners = 1;
    (setup.plan.regions, setup.plan.leader_region) = (vec![0, 1, 1, 1], Some(0));
    script(world, async move {
        until_led(world, [1, 0, 0]).await;
        world.refuse_dials(0, LEARNER);
        let has_moved = || world.leader(0).is_some_and(|leader| leader != 0);
        world.until("another leader", TIMEOUT, has_moved).await;
        write_through(world, LEARNER).await
    })
}

/// Two of a shard's voters are cut off from the two other voters of shard 0, and their link turns slow.
pub(super) fn link_slows_without_shard_0(setup: &mut Setup, world: World) -> Script {
    place(setup, 4, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        move_to(world, &[1, 2, 3]).await?;
        transfer(world, 1, 3).await?;
        world.partition(&[2, 3]);
        world.delay(2, 3, ms(350));
        world
            .until("the lease lapses", TIMEOUT, || {
                world.leader(SHARD).is_none()
            })
            .await;
        world.check_liveness().await;
        ensure!(world.leader(SHARD).is_some() && world.leader(0).is_none());
        Ok(())
    })
}

/// Shard 0 loses its quorum, and a shard's leader has a slow link to one of its two followers.
pub(super) fn one_link_slows_without_shard_0(setup: &mut Setup, world: World) -> Script {
    place(setup, 7, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        move_to(world, &[1, 2, 3]).await?;
        transfer(world, 1, 3).await?;
        world.crash(&[0, 4, 5, 6]).await;
        world.delay(2, 3, ms(350));
        let leader = Some(id_of(world, 3)?);
        let seen = || Some(world.node(1)?.replicas.replica(SHARD)?.leader()?.id);
        for _ in 0..400 {
            sleep(ms(50)).await;
            ensure!(seen() == leader, "the near follower lost its leader");
        }
        ensure!(world.leader(0).is_none(), "shard 0 kept its leader");
        Ok(())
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

async fn write_through(world: World, node: NodeId) -> anyhow::Result<()> {
    succeeded(set(world, node, set_request("after", None)).await)?;
    let written = read(world, node, "after").await?;
    ensure!(written.value.is_some(), "n{node} lacks its write");
    Ok(())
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
