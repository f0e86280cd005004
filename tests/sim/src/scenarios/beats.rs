//! Beats replace the heartbeats of single shards.

use std::time::Duration;

use anyhow::ensure;
use holdfast_proto::v1::Consistency;
use tokio::time::sleep;

use super::{
    NODES, all_but, leader, ms,
    placement::write_each_shard,
    requests::{answer, get, get_request, succeeded},
    script,
    targets::id_of,
};
use crate::world::{Script, Setup, World};

/// Several leases, so only Beats or heartbeats can keep a leader for this long.
const OBSERVED_FOR: Duration = Duration::from_secs(3);
const LAG_MAX: Duration = ms(500);

pub(super) fn idle_shards(setup: &mut Setup, world: World) -> Script {
    setup.plan.shards = 8;
    script(world, async move {
        becomes_quiet(world).await?;
        ensure!(calls(world, "Beat") >= 2, "there are no Beats");
        let down = all_but(leader(world).await)[0];
        let id = id_of(world, down)?;
        world.stop(down).await;
        let keys = write_each_shard(world).await?;
        becomes_quiet(world).await?;
        let mut others = all_but(down).into_iter().filter_map(|it| world.node(it));
        let is_noticed = others.any(|node| node.replicas.finds_unreachable(id));
        ensure!(is_noticed, "no leader finds n{down} unreachable");

        world.start(down).await;
        becomes_quiet(world).await?;
        for key in keys {
            let read = succeeded(get(world, down, get_request(&key, Consistency::Local)).await)?;
            ensure!(answer(&read).value.is_some(), "n{down} lacks {key}");
        }
        Ok(())
    })
}

async fn becomes_quiet(world: World) -> anyhow::Result<()> {
    // Balancing has ended by then.
    sleep(Duration::from_secs(10)).await;
    let heartbeats = heartbeats_while_current(world).await?;
    ensure!(heartbeats == 0, "idle shards sent {heartbeats} heartbeats");
    Ok(())
}

/// Checks that every replica keeps a leader and a small lag, and counts the heartbeats meanwhile.
async fn heartbeats_while_current(world: World) -> anyhow::Result<usize> {
    let (before, until) = (calls(world, "Append"), world.time() + OBSERVED_FOR);
    while world.time() < until {
        sleep(ms(100)).await;
        for node in NODES.into_iter().filter_map(|node| world.node(node)) {
            for replica in node.replicas.held().iter() {
                let lag = replica.leader().and(replica.lag());
                ensure!(lag.is_some_and(|it| it < LAG_MAX), "a lag of {lag:?}");
            }
        }
    }
    Ok(calls(world, "Append") - before)
}

fn calls(world: World, method: &str) -> usize {
    let of_nodes = NODES.map(|node| world.machine(node).calls(method));
    of_nodes.iter().sum()
}
