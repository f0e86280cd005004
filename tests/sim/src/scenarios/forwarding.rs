//! Requests that a node forwards while leadership moves, or whose response is lost.

use anyhow::{Context as _, ensure};
use holdfast_proto::reason;

use super::{
    all_but, leader, ms,
    placement::{holds, place},
    requests::{read, set, set_request, succeeded},
    script,
    targets::{SHARD, pause_planner},
    transfer,
};
use crate::world::{Script, Setup, World};

/// A write that reaches the old leader too late is sent to the new one.
pub(super) async fn writes_during_transfers(world: World) -> anyhow::Result<()> {
    let mut written = 0;
    for _ in 0..6 {
        let from = leader(world).await;
        let others = all_but(from);
        let (to, follower) = (others[0], others[1]);
        let writes = (0..40).map(|start| async move {
            tokio::time::sleep(ms(start)).await;
            set(world, follower, set_request("key", None)).await.result
        });
        let writes = futures::future::join_all(writes);
        let (results, transferred) = tokio::join!(writes, transfer(world, from, to));
        transferred?;
        for result in results {
            match result {
                Ok(_) => written += 1,
                Err(failure) => ensure!(failure.reason() != reason::NO_LEADER, "{failure}"),
            }
        }
        tokio::time::sleep(ms(500)).await;
    }
    ensure!(written > 200, "only {written} of 240 writes succeeded");
    Ok(())
}

/// A node without the shard loses the response to a write that has no request ID. A second attempt
/// would overwrite the write of a client that has seen the first.
pub(super) fn lost_response(setup: &mut Setup, world: World) -> Script {
    place(setup, 4, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        let node = (0..4).find(|&node| !holds(world, node, SHARD));
        let node = node.context("every node holds the shard")?;
        let leading = world.leader(SHARD).context("the shard has no leader")?;
        // The write needs an open connection, because a new one needs both directions.
        succeeded(set(world, node, set_request("other", None)).await)?;
        world.cut(leading, node);
        let overwrite = async {
            tokio::time::sleep(ms(50)).await;
            let first = read(world, leading, "key").await?;
            ensure!(first.value.is_some(), "the write did not reach the leader");
            let later = succeeded(set(world, leading, set_request("key", None)).await)?;
            world.reset_connections(node);
            world.heal();
            Ok(later.version)
        };
        let (routed, later) = tokio::join!(set(world, node, set_request("key", None)), overwrite);
        let (later, last) = (later?, read(world, leading, "key").await?.version);
        ensure!(
            last == later,
            "the write was applied again as version {last}, over the later version {later}"
        );
        let result = routed.result;
        ensure!(
            result.as_ref().is_err_and(|it| !it.is_not_applied()),
            "expected an unknown outcome, not {result:?}"
        );
        Ok(())
    })
}

/// A node without the shard still writes to a leader that has handed it over and is stopping.
pub(super) fn rolling_restart(setup: &mut Setup, world: World) -> Script {
    const RESTARTS: usize = 3;
    place(setup, 4, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        let node = (0..4).find(|&node| !holds(world, node, SHARD));
        let node = node.context("every node holds the shard")?;
        for _ in 0..RESTARTS {
            succeeded(set(world, node, set_request("key", None)).await)?;
            let leading = world.leader(SHARD).context("the shard has no leader")?;
            // A process has a moment between these steps and the end of its peer listener.
            let stopped = world.on(leading, |node| async move {
                node.replicas.hand_over().await;
                node.replicas.close().await;
                Ok(())
            });
            succeeded(stopped.await)?;
            succeeded(set(world, node, set_request("key", None)).await)?;
            world.kill(&[leading]).await;
            world.start(leading).await;
            world.settle().await;
        }
        Ok(())
    })
}

/// A node without the shard loses its link to each holder in turn, just before a read.
pub(super) fn read_past_a_lost_holder(setup: &mut Setup, world: World) -> Script {
    place(setup, 4, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        let node = (0..4).find(|&node| !holds(world, node, SHARD));
        let node = node.context("every node holds the shard")?;
        succeeded(set(world, node, set_request("key", None)).await)?;
        for holder in (0..4).filter(|&holder| holder != node).cycle().take(6) {
            world.settle().await;
            world.cut(holder, node);
            let answer = read(world, node, "key").await?;
            ensure!(answer.value.is_some(), "a read without n{holder} missed");
            world.heal();
        }
        Ok(())
    })
}
