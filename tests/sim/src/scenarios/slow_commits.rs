//! What a read gets when the commit of its fetch is slow or fails.

use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use holdfast_proto::{
    reason,
    v1::{Consistency, GetRequest},
};
use tokio::time::sleep;

use super::{
    NODES,
    fetches::declare,
    leader, ms,
    requests::{answer, get, get_request, read, set, set_request, succeeded},
    script,
};
use crate::world::{NodeId, Script, Setup, World};

const SYNC: Duration = ms(500);

/// Overlapping misses on every node get versions, both before and after the leader has measured the
/// round trip.
pub(super) fn distant_voters(setup: &mut Setup, world: World, round_trip: Duration) -> Script {
    const MISSES: usize = 12;
    setup.plan.latency = round_trip / 2;
    declare(setup, world, "users", 1, "ttl: 1h");
    script(world, async move {
        for phase in ["early", "late"] {
            leader(world).await;
            let misses = (0..MISSES).map(|number| async move {
                sleep(ms(15 * number as u64)).await;
                let node = NODES[number % 3];
                let key = format!("users/{phase}{number}");
                let reply = get(world, node, get_request(&key, Consistency::Session)).await;
                let found = answer(&succeeded(reply)?);
                ensure!(found.stored && found.version > 0, "{key} is {found:?}");
                Ok(())
            });
            try_join_all(misses).await?;
            sleep(ms(5_000)).await;
        }
        Ok(())
    })
}

/// A miss and a refetch each return the version that the next read finds. A session's read does not
/// wait for the disk.
pub(super) fn linearizable_reads(setup: &mut Setup, world: World) -> Script {
    let origin = declare(setup, world, "users", 1, "ttl: 1h");
    script(world, async move {
        slow_down_disks(world).await;
        for node in NODES {
            let key = format!("users/{node}");
            for (fetches, no_cache) in [(1, false), (2, true)] {
                let request = |key: &str, consistency| GetRequest {
                    no_cache,
                    ..get_request(key, consistency)
                };
                let (early, fetched) = tokio::join!(
                    get(world, node, request("users/session", Consistency::Session)),
                    get(world, node, request(&key, Consistency::Linearizable)),
                );
                let took = early.end.time - early.start.time;
                let (early, fetched) = (answer(&succeeded(early)?), answer(&succeeded(fetched)?));
                ensure!(
                    took < SYNC && early.value.is_some(),
                    "a session got {early:?} after {took:?}"
                );
                let next = read(world, NODES[(node + 1) % 3], &key).await?;
                ensure!(
                    (&fetched.value, fetched.version) == (&next.value, next.version),
                    "n{node} returned {fetched:?}, and the next read {next:?}"
                );
                let calls = origin.fetches(&key).len();
                ensure!(calls == fetches, "{calls} fetches of {key}");
            }
        }
        Ok(())
    })
}

/// The error does not blame the upstream, which has responded.
pub(super) fn commit_outlasts_the_wait(setup: &mut Setup, world: World) -> Script {
    declare(setup, world, "users", 1, "ttl: 1h, hard_timeout: 300ms");
    script(world, async move {
        slow_down_disks(world).await;
        for node in NODES {
            let key = format!("users/{node}");
            ensure_refetch_fails(world, node, &key, reason::DEADLINE).await?;
            sleep(4 * SYNC).await;
            ensure!(read(world, node, &key).await?.stored, "{key} is not stored");
        }
        Ok(())
    })
}

/// The origin's values are too large, so a linearizable read gets one only if the key has no other.
pub(super) fn value_too_large(setup: &mut Setup, world: World) -> Script {
    declare(setup, world, "users", 1, "ttl: 1h, max_value_bytes: 8B");
    script(world, async move {
        leader(world).await;
        for node in NODES {
            let key = format!("users/{node}");
            let missed = read(world, node, &key).await?;
            ensure!(missed.value.is_some() && !missed.stored, "{missed:?}");
            let written = succeeded(set(world, node, set_request(&key, None)).await)?;
            ensure_refetch_fails(world, node, &key, reason::UPSTREAM_FAILED).await?;
            let kept = read(world, node, &key).await?;
            ensure!(kept.version == written.version, "{kept:?}");
        }
        Ok(())
    })
}

/// Slows every disk, and waits until the cluster has adapted its timeouts.
pub(super) async fn slow_down_disks(world: World) {
    leader(world).await;
    for node in NODES {
        world.slow_disk(node, Some(SYNC));
    }
    sleep(ms(10_000)).await;
}

async fn ensure_refetch_fails(
    world: World,
    node: NodeId,
    key: &str,
    wanted: &str,
) -> anyhow::Result<()> {
    let request = GetRequest {
        no_cache: true,
        ..get_request(key, Consistency::Linearizable)
    };
    let result = get(world, node, request).await.result;
    ensure!(
        result
            .as_ref()
            .is_err_and(|failure| failure.reason() == wanted),
        "n{node} returned {result:?} instead of {wanted}"
    );
    Ok(())
}
