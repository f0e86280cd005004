//! An operator recovers a shard that has lost two of its three voters.

use anyhow::{Context as _, anyhow, ensure};
use holdfast_proto::v1::{PlanRecoveryRequest, RecoverShardRequest};

use super::{
    TIMEOUT,
    placement::{place, repeat},
    requests::{read, set, set_request, succeeded},
    script,
    targets::{move_to, pause_planner},
};
use crate::world::{NodeId, Script, Setup, World, node_name};

const LOST: [NodeId; 2] = [3, 4];
/// Enough that the states are compared at several indexes, should the recovered log repeat them.
const WRITES: usize = 40;

/// The lost voters take writes that nobody else hears of. No index, term or version may repeat.
pub(super) fn from_the_last_replica(setup: &mut Setup, world: World) -> Script {
    place(setup, 5, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        move_to(world, &[3, 4, 2]).await?;
        succeeded(set(world, 2, set_request("kept", None)).await)?;
        world.settle().await;
        world.partition(&LOST);
        let lost_version = write(world, LOST[0]).await?;
        world.crash(&LOST).await;

        for node in LOST {
            repeat(world, async || remove_forcibly(world, node).await).await?;
            world.record_removal(node);
        }
        repeat(world, async || recover(world).await).await?;
        ensure!(
            read(world, 0, "kept").await?.value.is_some(),
            "a write is lost"
        );
        ensure!(
            read(world, 0, "key").await?.value.is_none(),
            "the source was not behind"
        );
        let version = succeeded(set(world, 0, set_request("first", None)).await)?.version;
        ensure!(version > lost_version, "version {version} repeats");
        write(world, 0).await?;
        // The shard gets its three voters again.
        pause_planner(world, false).await
    })
}

/// Writes one key repeatedly, and returns its last version.
async fn write(world: World, node: NodeId) -> anyhow::Result<u64> {
    let mut versions = Vec::new();
    for _ in 0..WRITES {
        let reply = set(world, node, set_request("key", None)).await;
        versions.extend(reply.result.map(|set| set.version));
    }
    ensure!(versions.len() > WRITES / 2, "n{node} took few writes");
    versions.pop().context("no write succeeded")
}

pub(super) async fn remove_forcibly(world: World, node: NodeId) -> Result<(), String> {
    let removed = world.on(0, move |via| async move {
        Ok(via.replicas.remove_forcibly(&node_name(node), None).await)
    });
    let result = removed.await.result.map_err(|it| it.to_string())?;
    result.map_err(|error| error.to_string())
}

async fn recover(world: World) -> Result<(), String> {
    let recovered = world.on(0, |node| async move {
        let (replicas, deadline) = (&node.replicas, node.clock.deadline(TIMEOUT));
        let recover = async {
            let plan = replicas.plan_recovery(PlanRecoveryRequest::default(), &deadline);
            let recovery = plan.await?.shards.pop().context("no shard is lost")?;
            if !recovery.obstacle.is_empty() {
                return Err(anyhow!(recovery.obstacle));
            }
            let request = RecoverShardRequest {
                recovery: Some(recovery),
                ..Default::default()
            };
            Ok(replicas.recover_shard(request, &deadline).await?)
        };
        Ok(recover.await)
    });
    let result = recovered.await.result.map_err(|it| it.to_string())?;
    result.map_err(|error| error.to_string())
}
