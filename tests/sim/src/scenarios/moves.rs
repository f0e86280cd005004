//! A move meets a stalled destination, a late message, or the restart of its former holder.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_proto::v1::Consistency;
use tokio::time::sleep;

use super::{
    TIMEOUT, ms,
    placement::{holds, place},
    requests::{answer, get, get_request, read, set, set_request, succeeded},
    script,
    targets::{
        SHARD, id_of, move_to, pause_planner, replica_of, request, until_deleted, until_placed,
    },
    transfer,
};
use crate::world::{Script, Setup, World};

/// The destination's disk stalls once it has opened its empty replica.
pub(super) fn stalled_destination(setup: &mut Setup, world: World) -> Script {
    let (leading, destination) = (0, 3);
    place(setup, 4, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        move_to(world, &[leading, 1, 2]).await?;
        until_deleted(world, destination).await;
        transfer(world, leading, leading).await?;
        succeeded(set(world, leading, set_request("key", None)).await)?;

        request(world, &[leading, 1, destination]).await?;
        let is_open = || holds(world, destination, SHARD);
        world.until("an empty replica", TIMEOUT, is_open).await;
        world.stall_disk(destination, true);
        for _ in 0..10 {
            let reply = get(world, destination, get_request("key", Consistency::Local)).await;
            ensure!(answer(&succeeded(reply)?).value.is_some(), "a false miss");
            sleep(ms(100)).await;
        }
        let is_arriving = replica_of(world, destination)?.is_arriving();
        ensure!(is_arriving, "the replica has caught up");
        let learners = replica_of(world, leading)?.learners();
        ensure!(
            learners == [id_of(world, destination)?],
            "the learners are {learners:?}"
        );
        world.stall_disk(destination, false);
        until_placed(world).await;
        Ok(())
    })
}

/// The shard gets a new target while its leader's `MarkPlaced` for the old one is in flight.
pub(super) fn late_mark_placed(setup: &mut Setup, world: World) -> Script {
    /// The latency from the shard's leader to that of shard 0.
    const DELAY: Duration = ms(100);
    let [leading, planning] = [0, 3];
    place(setup, 4, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        move_to(world, &[leading, 1, 2]).await?;
        until_deleted(world, planning).await;
        transfer(world, leading, leading).await?;
        transfer(world, leading, planning).await?;
        world.delay_one_way(leading, planning, DELAY);

        // The group already has these voters, so its leader only reads the map and reports.
        request(world, &[leading, 2, 1]).await?;
        let version = world.shard_map().context("no map")?.version;
        let has_map = || {
            let map = world.node(leading).and_then(|it| it.replicas.shard_map());
            map.is_some_and(|map| map.version >= version)
        };
        world.until("the leader's map", TIMEOUT, has_map).await;
        // The read arrives after one delay, and the report after two, or three if it has to connect.
        sleep(DELAY * 3 / 2).await;
        request(world, &[leading, 1, planning]).await?;

        let first = world.node(planning).and_then(|it| it.replicas.replica(0));
        let first = first.context("no replica of shard 0")?;
        let retargeted_at = first.applied().index;
        let is_applied = || first.applied().index > retargeted_at;
        world.until("the late report", DELAY * 3, is_applied).await;
        let is_moving = world.placement(SHARD).is_some_and(|it| it.is_moving());
        ensure!(is_moving, "the late report ended the new move");
        world.heal();
        until_placed(world).await;
        Ok(())
    })
}

/// A node restarts without a shard in which it has acknowledged more than the next shard's log holds.
pub(super) fn former_holder_restarts(setup: &mut Setup, world: World) -> Script {
    const WRITES: usize = 50;
    place(setup, 4, 2);
    script(world, async move {
        pause_planner(world, true).await?;
        let node = (0..4).find(|&node| holds(world, node, SHARD + 1));
        let node = node.context("no node holds the next shard")?;
        let others: Vec<_> = (0..4).filter(|&other| other != node).collect();
        move_to(world, &[others[0], others[1], node]).await?;
        let key = String::from_utf8(world.key_in("key", SHARD).into())?;
        for _ in 0..WRITES {
            succeeded(set(world, node, set_request(&key, None)).await)?;
        }
        let acknowledged = replica_of(world, node)?.applied().index;
        move_to(world, &others).await?;
        until_deleted(world, node).await;
        let next = world.node(node);
        let next = next.and_then(|it| it.replicas.highest_log_index(SHARD + 1));
        ensure!(
            next.is_some_and(|index| index < acknowledged),
            "the next shard's log ends at {next:?}, which is not before {acknowledged}"
        );

        world.crash(&[node]).await;
        world.start(node).await;
        world.settle().await;
        ensure!(
            read(world, node, &key).await?.value.is_some(),
            "a write is lost"
        );
        Ok(())
    })
}
