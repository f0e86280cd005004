//! A shard returns to a node that has deleted it, while an old configuration or map lingers.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use holdfast_proto::peer::ShardMap;
use tokio::time::sleep;

use super::{
    TIMEOUT, ms,
    placement::{holds, place},
    requests::{set, set_request, succeeded},
    script,
    targets::{SHARD, id_of, move_to, pause_planner, replica_of, request, until_deleted},
    transfer,
};
use crate::world::{NodeId, Script, Setup, World};

/// A voter that missed the move and the later writes reaches only the emptied replica.
pub(super) fn stale_candidate(setup: &mut Setup, world: World) -> Script {
    let [stale, leading, emptied, new, other] = [0, 1, 2, 3, 4];
    place(setup, 5, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        move_to(world, &[leading, stale, emptied]).await?;
        transfer(world, leading, leading).await?;
        transfer(world, leading, other).await?;
        world.separate(&[stale], &[leading, emptied, new]);
        move_to(world, &[leading, stale, new]).await?;
        until_deleted(world, emptied).await;

        world.break_link(leading, emptied);
        world.break_link(new, emptied);
        request(world, &[leading, stale, emptied]).await?;
        let is_open = || holds(world, emptied, SHARD);
        world.until("an empty replica", TIMEOUT, is_open).await;
        world.network().unblock(stale, emptied);
        world.network().unblock(emptied, stale);
        sleep(ms(5_000)).await;
        let (leader, replica) = (world.leader(SHARD), replica_of(world, emptied)?);
        ensure!(replica.is_arriving(), "the replica has caught up");
        ensure!(leader != Some(stale), "the stale voter leads");
        Ok(())
    })
}

/// The emptied replica is cut off while it replays the time when it was the only voter.
pub(super) fn former_sole_voter(setup: &mut Setup, world: World) -> Script {
    /// More than two messages carry.
    const ENTRIES: usize = 2_100;
    let emptied = 3;
    place(setup, 4, 1);
    // The leader then reads each message from its disk, which spreads them over time.
    setup.plan.small_buffers = true;
    setup.plan.founds_at_zero = true;
    script(world, async move {
        pause_planner(world, true).await?;
        move_to(world, &[emptied]).await?;
        for _ in 0..ENTRIES {
            succeeded(set(world, emptied, set_request("key", None)).await)?;
        }
        move_to(world, &[0, 1, 2]).await?;
        until_deleted(world, emptied).await;
        transfer(world, 0, 0).await?;

        let (id, deadline) = (id_of(world, emptied)?, world.time() + TIMEOUT);
        let is_alone = || replica_of(world, emptied).is_ok_and(|it| it.voters() == [id]);
        request(world, &[0, 1, emptied]).await?;
        while !is_alone() {
            ensure!(world.time() < deadline, "the replay skipped that time");
            sleep(ms(1)).await;
        }
        world.partition(&[emptied]);
        sleep(ms(5_000)).await;
        ensure!(is_alone(), "the replay went on");
        let role = replica_of(world, emptied)?.leads();
        ensure!(role.is_none(), "the emptied replica leads");
        Ok(())
    })
}

/// The node's map goes back to the time when it was to delete the replica that now votes again.
pub(super) fn earlier_map(setup: &mut Setup, world: World) -> Script {
    let node = 2;
    place(setup, 4, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        move_to(world, &[0, 1, 3]).await?;
        let earlier = world.shard_map().context("no map")?;
        until_deleted(world, node).await;
        move_to(world, &[0, 1, node]).await?;

        let replica = replica_of(world, node)?;
        let current = world.shard_map().context("no map")?;
        // The version keeps the node from learning the current map.
        let pinned = ShardMap {
            version: u64::MAX,
            ..ShardMap::clone(&earlier)
        };
        follow_map(world, node, Arc::new(pinned)).await?;
        sleep(ms(3_000)).await;
        ensure!(!replica.is_in_service(), "the node ignored the earlier map");
        follow_map(world, node, current).await?;
        let is_back = || replica.is_in_service();
        world.until("the replica to serve", TIMEOUT, is_back).await;
        Ok(())
    })
}

async fn follow_map(world: World, node: NodeId, map: Arc<ShardMap>) -> anyhow::Result<()> {
    let replaced = world.on(node, |node| async move {
        node.replicas.rewind_map(map);
        Ok(())
    });
    succeeded(replaced.await)
}
