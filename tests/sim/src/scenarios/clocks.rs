//! Log time advances regardless of wall clocks and outages. A single wrong clock is ignored, and an
//! error that all clocks share is corrected gradually.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::{join, join_all, try_join_all};
use holdfast_proto::v1::{Consistency, GetRequest, State};
use tokio::time::sleep;

use super::{
    NODES, TIMEOUT, all_but, first_replica, leader, ms,
    requests::{answer, get, get_request, read, set, set_request, succeeded},
    script, transfer,
    wall_clocks::ensure_true_time,
};
use crate::{
    machine::Freeze,
    world::{NodeId, Script, Setup, World},
};

pub(super) const HOUR_MS: i64 = 3_600_000;
pub(super) const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

const SHORT_TTL: Duration = Duration::from_secs(2);
/// How far log time may be from the clocks that it follows.
const TOLERANCE_MS: i64 = 1_000;

/// Covers the wrong node starting first, a restart of all nodes, and the wrong node as leader.
pub(super) fn one_wrong_clock(setup: &mut Setup, world: World, offset_ms: i64) -> Script {
    const WRONG: NodeId = 0;
    setup.plan.clock_offsets = vec![offset_ms, 0, 0];
    script(world, async move {
        set_for_an_hour(world).await?;
        time_advances(world).await.context("after bootstrap")?;
        restart_all(world).await;
        time_advances(world).await.context("after a restart")?;
        if leader(world).await != WRONG {
            transfer(world, WRONG, WRONG).await?;
        }
        time_advances(world).await.context("with it as leader")?;
        for node in NODES {
            let clock_error = if node == WRONG { offset_ms } else { 0 };
            let ahead = ahead_of_clock_ms(world, node).await? + clock_error;
            ensure!(ahead.abs() <= TOLERANCE_MS, "n{node} is {ahead} ms ahead");
        }
        Ok(())
    })
}

/// After a power loss, the new leader's heartbeats wait for a connection to the last node.
pub(super) async fn late_node_gets_queued_heartbeats(world: World) -> anyhow::Result<()> {
    let now = |node| first_replica(world, node).map(|replica| replica.now());
    for delay_ms in (1_500..4_000).step_by(400) {
        world.crash(&NODES).await;
        join(world.start(0), world.start(1)).await;
        sleep(ms(delay_ms)).await;
        world.start(2).await;
        for _ in 0..750 {
            let behind = now(0)?.saturating_sub(now(2)?);
            ensure!(behind <= 100, "the late node is {behind} ms behind");
            sleep(ms(2)).await;
        }
        leader(world).await;
    }
    Ok(())
}

/// Two clocks that disagree are no evidence that time is ahead. A leader that slowed down for them
/// would end TTLs early by catching up when the third voter returns.
pub(super) async fn slow_clock_and_absent_voter(world: World) -> anyhow::Result<()> {
    const ABSENCE: Duration = Duration::from_secs(20);
    const ERROR_MAX: Duration = ms(50);
    let leader = leader(world).await;
    let (slow, absent) = (all_but(leader)[0], all_but(leader)[1]);
    world.set_clock(slow, -60_000);
    world.kill(&[absent]).await;
    for (from, to) in [(leader, slow), (slow, leader)] {
        sleep(ABSENCE).await;
        ensure_true_time(world, from).await?;
        transfer(world, from, to).await?;
        ensure_true_time(world, from).await?;
    }
    sleep(ABSENCE).await;
    succeeded(set(world, leader, set_request("lock", Some(SHORT_TTL))).await)?;
    let began = world.time();
    world.start(absent).await;
    while read(world, leader, "lock").await?.state() == State::Fresh {
        sleep(ms(10)).await;
    }
    let lived = world.time() - began;
    ensure!(
        lived.abs_diff(SHORT_TTL) <= ERROR_MAX,
        "a TTL of {SHORT_TTL:?} lasted {lived:?}"
    );
    ensure_true_time(world, absent).await
}

/// Freezes a follower and then the leader, each while a value expires. They resume before their
/// network does.
pub(super) async fn frozen_node(world: World, freeze: Freeze) -> anyhow::Result<()> {
    const FROZEN_FOR: Duration = Duration::from_secs(4);
    for is_leader in [false, true] {
        let leader = leader(world).await;
        let node = if is_leader {
            leader
        } else {
            all_but(leader)[0]
        };
        succeeded(set(world, node, set_request("short", Some(SHORT_TTL))).await)?;
        sleep(ms(300)).await;
        let state = read(world, node, "short").await?.state();
        ensure!(state == State::Fresh, "the value is {state:?} on n{node}");
        world.partition(&[node]);
        world.freeze(node, freeze);
        sleep(FROZEN_FOR).await;
        world.resume(node);

        let local = get(world, node, get_request("short", Consistency::Local));
        let bounded = get(world, node, get_request("short", Consistency::Bounded));
        let (local, bounded) = join(local, bounded).await;
        ensure!(bounded.result.is_err(), "n{node} served a BOUNDED read");
        let local = succeeded(local)?;
        let state = answer(&local).state();
        // A jump of the wall clock may as well be a step, which must not expire anything.
        ensure!(
            state == State::Miss || freeze == Freeze::Hypervisor,
            "the expired value is {state:?} on n{node}"
        );
        let lag = local
            .replica
            .and_then(|replica| replica.replica_lag_ms)
            .map(ms);
        ensure!(
            lag.is_none_or(|lag| lag >= FROZEN_FOR),
            "n{node} states a lag of {lag:?}"
        );
        world.heal();
        world.settle().await;
    }
    Ok(())
}

/// Log time must not stand still until the corrected clocks have caught up with it.
pub(super) fn all_clocks_corrected(setup: &mut Setup, world: World, offset_ms: i64) -> Script {
    setup.plan.clock_offsets = vec![offset_ms; NODES.len()];
    script(world, async move {
        set_for_an_hour(world).await?;
        for node in NODES {
            let ahead = ahead_of_clock_ms(world, node).await?;
            ensure!(ahead.abs() <= TOLERANCE_MS, "n{node} is {ahead} ms ahead");
        }
        for node in NODES {
            world.set_clock(node, 0);
        }
        time_advances(world).await.context("after the correction")?;
        restart_all(world).await;
        time_advances(world).await.context("after a restart")?;
        let old = leader(world).await;
        let new = all_but(old)[0];
        transfer(world, old, new).await?;
        time_advances(world).await.context("after a transfer")?;

        let status = world.on(new, |node| async move { Ok(node.replicas.status().await) });
        let status = succeeded(status.await)?;
        let shard = status.per_shard.first().context("no shard in the status")?;
        let ahead = shard.log_time_ahead_ms;
        ensure!(
            (offset_ms - 60_000..offset_ms).contains(&ahead),
            "the status reports log time {ahead} ms ahead"
        );
        Ok(())
    })
}

/// A replica that is cut off does not slow down with a leader that corrects its time, and runs ahead.
/// Its ReadIndex round spans the partition, so the response's delay is unknown.
pub(super) fn read_on_a_replica_that_ran_ahead(setup: &mut Setup, world: World) -> Script {
    const KEY: &str = "aging";
    setup.plan.clock_offsets = vec![HOUR_MS; NODES.len()];
    script(world, async move {
        let leader = leader(world).await;
        succeeded(set(world, leader, set_request(KEY, None)).await)?;
        for node in NODES {
            world.set_clock(node, 0);
        }
        sleep(ms(2_000)).await;
        let follower = all_but(leader)[0];
        world.partition(&[follower]);
        let outage = async {
            sleep(ms(800)).await;
            world.heal();
        };
        let first = join(read(world, follower, KEY), outage).await.0?.age_ms;
        let second = read(world, leader, KEY).await?.age_ms;
        ensure!(first <= second, "the age fell from {first} to {second} ms");
        Ok(())
    })
}

pub(super) async fn expiry_during_an_outage(world: World) -> anyhow::Result<()> {
    const TTL: Duration = Duration::from_secs(5);
    const LEVELS: [Consistency; 4] = [
        Consistency::Local,
        Consistency::Session,
        Consistency::Bounded,
        Consistency::Linearizable,
    ];
    for (key, down) in [("no quorum", &NODES[1..]), ("all down", &NODES[..])] {
        let token = succeeded(set(world, 0, set_request(key, Some(TTL))).await)?.token;
        for node in NODES {
            let request = GetRequest {
                token: token.clone(),
                ..get_request(key, Consistency::Session)
            };
            let state = answer(&succeeded(get(world, node, request).await)?).state();
            ensure!(state == State::Fresh, "{key} is {state:?} on n{node}");
        }
        for &node in down {
            world.stop(node).await;
        }
        sleep(TTL * 2).await;
        let readers = NODES
            .into_iter()
            .flat_map(|node| LEVELS.map(|level| stays_expired(world, node, key, level)));
        let starts = join_all(down.iter().map(|&node| world.start(node)));
        join(try_join_all(readers), starts).await.0?;
    }
    Ok(())
}

/// Reads a key every millisecond until the node has been current for a while.
async fn stays_expired(
    world: World,
    node: NodeId,
    key: &str,
    level: Consistency,
) -> anyhow::Result<()> {
    let (deadline, mut current) = (world.time() + TIMEOUT, 0);
    while current < 20 {
        ensure!(world.time() < deadline, "n{node} did not become current");
        if let Ok(response) = get(world, node, get_request(key, level)).await.result {
            let state = answer(&response).state();
            ensure!(
                state == State::Miss,
                "a {level:?} read on n{node} found the expired key `{key}` {state:?}"
            );
            let lag_ms = response.replica.and_then(|replica| replica.replica_lag_ms);
            current += usize::from(lag_ms.is_some_and(|lag_ms| lag_ms < 1_000));
        }
        sleep(ms(1)).await;
    }
    Ok(())
}

async fn set_for_an_hour(world: World) -> anyhow::Result<()> {
    let request = set_request("hour", Some(Duration::from_secs(3_600)));
    succeeded(set(world, 0, request).await)?;
    Ok(())
}

/// Checks on each node that the long-lived key is fresh, and that a short TTL lasts as requested.
async fn time_advances(world: World) -> anyhow::Result<()> {
    let checks = NODES.map(|node| async move {
        let state = read(world, node, "hour").await?.state();
        ensure!(state == State::Fresh, "`hour` is {state:?} on n{node}");
        let (key, began) = (format!("short/{node}"), world.time());
        succeeded(set(world, node, set_request(&key, Some(SHORT_TTL))).await)?;
        // Log time runs at most a tenth faster or slower than true time.
        let expected = SHORT_TTL * 8 / 10..SHORT_TTL * 12 / 10;
        while read(world, node, &key).await?.state() == State::Fresh {
            let lived = world.time() - began;
            ensure!(lived < expected.end, "{key} is fresh after {lived:?}");
            sleep(ms(20)).await;
        }
        let lived = world.time() - began;
        ensure!(lived >= expected.start, "{key} expired after {lived:?}");
        Ok(())
    });
    try_join_all(checks).await?;
    Ok(())
}

/// Returns how far the time by which a node judges expiry is ahead of the node's wall clock.
pub(super) async fn ahead_of_clock_ms(world: World, node: NodeId) -> anyhow::Result<i64> {
    let ahead = world.on(node, |node| async move {
        let now = node.replicas.replica(0).map_or(0, |replica| replica.now());
        Ok(now.cast_signed() - node.clock.wall_ms().cast_signed())
    });
    succeeded(ahead.await)
}

async fn restart_all(world: World) {
    for node in NODES {
        world.stop(node).await;
    }
    for node in NODES {
        world.start(node).await;
    }
    world.settle().await;
}
