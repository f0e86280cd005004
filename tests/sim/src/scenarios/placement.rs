//! A cluster with placement grows and shrinks, and loses a zone, a region or a holder.

use std::{cell::Cell, time::Duration};

use anyhow::{Context as _, bail, ensure};
use futures::{TryStreamExt as _, future::try_join_all};
use holdfast_error::Code;
use holdfast_proto::{
    SlotRule,
    v1::{Consistency, ScanRequest},
};
use holdfast_raft::ChangeError;
use tokio::time::sleep;

use super::{
    TIMEOUT, leader, ms,
    requests::{answer, get, get_request, set, set_request, succeeded},
    script,
    writers::Writers,
};
use crate::{
    machine::Freeze,
    world::{Failure, NodeId, Placement, Script, Setup, World, node_name},
};

const PREFIX: &str = "placed";
/// Balancing begins once the members have been the same for 30 seconds.
const BALANCE_TIMEOUT: Duration = Duration::from_mins(3);

/// Gives each of `shards` data shards three of `voters`.
pub(super) fn place(setup: &mut Setup, voters: usize, shards: u16) {
    let plan = &mut setup.plan;
    (plan.voters, plan.shards, plan.slot_rule) = (voters, shards + 1, SlotRule::Redis);
    plan.placement = Some(Placement::default());
}

/// Grows from three nodes to `most` and shrinks to five, with no failed read and no lost write.
pub(super) fn grow_and_shrink(setup: &mut Setup, world: World, most: usize, shards: u16) -> Script {
    place(setup, 3, shards);
    setup.plan.spares = most - 3;
    setup.plan.auto_promote = false;
    script(world, async move {
        let keys = write_each_shard(world).await?;
        let (writers, reads) = (Writers::through(world, vec![1, 2]), Cell::new(0));
        let resize = async {
            while let Some(node) = world.add_member().await {
                repeat(world, async || world.promote(1, node).await).await?;
            }
            until_balanced(world).await?;
            for node in [0].into_iter().chain(6..most) {
                remove(world, node).await?;
                world.kill(&[node]).await;
            }
            until_balanced(world).await
        };
        let read = async {
            for node in [1, 2].into_iter().cycle() {
                read_all(world, node, &keys).await?;
                reads.set(reads.get() + 1);
                sleep(ms(100)).await;
            }
            bail!("the reader has stopped")
        };
        let began = world.time();
        tokio::select! {
            result = writers.during(1, resize) => result?,
            result = read => return result,
        }
        let (gap, moves) = (
            writers.longest_gap_since(began),
            world.counted("placement.moves"),
        );
        ensure!(gap < ms(1_000), "no write was acknowledged for {gap:?}");
        ensure!(
            reads.get() >= 100 && moves >= u64::from(shards),
            "only {} rounds of reads and {moves} moves",
            reads.get()
        );
        writers.check(5).await
    })
}

pub(super) fn zone_loss(setup: &mut Setup, world: World) -> Script {
    place(setup, 6, 4);
    setup.plan.zones = vec![0, 0, 1, 1, 2, 2];
    script(world, async move {
        let keys = write_each_shard(world).await?;
        let writers = Writers::through(world, (0..6).collect());
        let lose_zone = async {
            writers.more(50).await;
            world.crash(&[0, 1]).await;
            try_join_all((2..6).map(|node| read_all(world, node, &keys))).await?;
            world.check_liveness().await;
            writers.more(50).await;
            Ok(())
        };
        writers.during(3, lose_zone).await?;
        writers.check(2).await
    })
}

/// The region's two nodes hold half of the shards each.
pub(super) fn isolated_region(setup: &mut Setup, world: World) -> Script {
    const REGION: [NodeId; 2] = [3, 4];
    place(setup, 3, 4);
    setup.plan.learners = 2;
    setup.plan.regions = vec![0, 0, 0, 1, 1];
    setup.plan.region_latency = ms(30);
    script(world, async move {
        until_balanced(world).await?;
        let keys = write_each_shard(world).await?;
        world.partition(&REGION);
        // Longer than a node waits for a leader.
        for _ in 0..15 {
            for node in REGION {
                read_all(world, node, &keys).await?;
                let found = scan(world, node)
                    .await
                    .map_err(|it| anyhow::anyhow!("{it}"))?;
                ensure!(found == keys.len(), "a scan on n{node} found {found} keys");
            }
            sleep(ms(1_000)).await;
        }

        // Without its neighbour, a node refuses the other half.
        world.crash(&REGION[1..]).await;
        let mut refused = 0;
        for key in &keys {
            let reply = get(world, REGION[0], get_request(key, Consistency::Local)).await;
            match reply.result {
                Ok(response) => ensure!(answer(&response).value.is_some(), "{key} is missing"),
                Err(Failure::Error(error)) if error.code() == Code::Unavailable => refused += 1,
                Err(failure) => bail!("expected UNAVAILABLE for {key}, not {failure}"),
            }
        }
        ensure!(refused == keys.len() / 2, "{refused} reads were refused");
        let scanned = scan(world, REGION[0]).await;
        ensure!(
            scanned.is_err(),
            "a scan without half the shards gave {scanned:?}"
        );
        Ok(())
    })
}

pub(super) fn frozen_holder(setup: &mut Setup, world: World) -> Script {
    place(setup, 4, 1);
    script(world, async move {
        let keys = write_each_shard(world).await?;
        let node = (0..4).find(|&node| !holds(world, node, 1));
        let node = node.context("every node holds the shard")?;
        let request = || get_request(&keys[0], Consistency::Local);
        let served = succeeded(get(world, node, request()).await)?.replica;
        let holder = served.and_then(|replica| world.node_of(replica.node_id));
        let holder = holder.filter(|&holder| holder != node);
        world.freeze(holder.context("no other node served")?, Freeze::Process);
        // Only the first read waits to find out.
        for limit in [ms(1_500), ms(20), ms(20)] {
            let reply = get(world, node, request()).await;
            let took = reply.end.time - reply.start.time;
            ensure!(answer(&succeeded(reply)?).value.is_some(), "a false miss");
            ensure!(took <= limit, "a read took {took:?}");
        }
        world.check_liveness().await;
        Ok(())
    })
}

pub(super) fn holds(world: World, node: NodeId, shard: u32) -> bool {
    let node = world.node(node);
    node.is_some_and(|node| node.replicas.replica(shard).is_some())
}

/// Writes a key to each shard, and returns the keys once every node has them.
pub(super) async fn write_each_shard(world: World) -> anyhow::Result<Vec<String>> {
    let mut keys = Vec::new();
    for shard in world.data_shards() {
        let key = String::from_utf8(world.key_in(PREFIX, shard).into())?;
        succeeded(set(world, leader(world).await, set_request(&key, None)).await)?;
        keys.push(key);
    }
    world.settle().await;
    Ok(keys)
}

async fn read_all(world: World, node: NodeId, keys: &[String]) -> anyhow::Result<()> {
    let reads = keys.iter().map(async |key| {
        let response = succeeded(get(world, node, get_request(key, Consistency::Local)).await)?;
        ensure!(answer(&response).value.is_some(), "n{node} misses {key}");
        Ok(())
    });
    try_join_all(reads).await.map(drop)
}

/// Counts the keys that `write_each_shard` wrote.
async fn scan(world: World, node: NodeId) -> Result<usize, Failure> {
    let request = ScanRequest {
        prefix: PREFIX.into(),
        limit: 1_000,
        consistency: Consistency::Local.into(),
        ..Default::default()
    };
    let reply = world.request(node, TIMEOUT, |cache, call| async move {
        let messages: Vec<_> = cache.scan(request, &call).await?.try_collect().await?;
        Ok(messages.iter().map(|message| message.entries.len()).sum())
    });
    reply.await.result
}

/// Waits until the planner has no move left, and checks that the nodes of a region hold equal shares.
async fn until_balanced(world: World) -> anyhow::Result<()> {
    repeat(world, async || {
        let status = world.on(1, |node| async move { Ok(node.replicas.status().await) });
        let placement = status.await.result.map_err(|it| it.to_string())?.placement;
        let is_balanced = placement.is_some_and(|placement| placement.is_balanced);
        is_balanced.then_some(()).ok_or("moves remain".into())
    })
    .await?;
    world.settle().await;
    let held = |node| {
        world
            .data_shards()
            .filter(|&it| holds(world, node, it))
            .count()
    };
    let plan = world.plan();
    for a in world.nodes() {
        for b in world
            .nodes()
            .into_iter()
            .filter(|&b| plan.region(a) == plan.region(b))
        {
            let (more, fewer) = (held(a), held(b));
            ensure!(
                more <= fewer + 1,
                "n{a} holds {more} shards, and n{b} {fewer}"
            );
        }
    }
    Ok(())
}

/// Removes a member as the CLI does. The removal may finish between two requests.
pub(super) async fn remove(world: World, node: NodeId) -> anyhow::Result<()> {
    let gone = ChangeError::NoMember(node_name(node)).to_string();
    repeat(world, async || match world.remove_member(1, node).await {
        Err(error) if error == gone => Ok(()),
        result => result,
    })
    .await?;
    world.record_removal(node);
    Ok(())
}

/// Repeats an operator's command until it succeeds.
pub(super) async fn repeat(
    world: World,
    command: impl AsyncFn() -> Result<(), String>,
) -> anyhow::Result<()> {
    let deadline = world.time() + BALANCE_TIMEOUT;
    while let Err(error) = command().await {
        ensure!(
            world.time() < deadline,
            "after {BALANCE_TIMEOUT:?}: {error}"
        );
        sleep(ms(250)).await;
    }
    Ok(())
}
