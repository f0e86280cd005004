//! Wall clocks that are wrong or jump, in a cluster that lacks a voter or was paused.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_proto::v1::Consistency;
use holdfast_raft::ReadRequirement;
use tokio::time::sleep;

use super::{
    NODES, TIMEOUT,
    clocks::ahead_of_clock_ms,
    first_replica, leader, ms,
    requests::{get, get_request, read, set, set_request, succeeded},
    script,
};
use crate::{
    machine::Freeze,
    world::{NodeId, Script, Setup, World},
};

pub(super) const MINUTE_MS: i64 = 60_000;
const MINUTE: Duration = Duration::from_secs(60);
/// Far less than any error that these scenarios provoke.
const TOLERANCE_MS: u64 = 500;

/// A node has saved the error of its clock, and restarts with only one other voter.
pub(super) async fn restart_with_a_known_error(world: World, error_ms: i64) -> anyhow::Result<()> {
    world.set_clock(1, error_ms);
    let file = world.machine(1).data_dir().join("clock");
    let is_saved = || {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        (text.trim().parse::<i64>()).is_ok_and(|ms| ms.abs_diff(-error_ms) < TOLERANCE_MS)
    };
    world.until("the error is saved", TIMEOUT, is_saved).await;
    restart_without_a_voter(world, error_ms).await
}

/// Sets the clock of n1 during the outage. That outlasts an error of a minute, so that the log rules
/// out neither clock.
pub(super) async fn restart_without_a_voter(world: World, error_ms: i64) -> anyhow::Result<()> {
    for node in NODES {
        world.stop(node).await;
    }
    sleep(2 * MINUTE).await;
    world.set_clock(1, error_ms);
    world.start(0).await;
    world.start(1).await;
    ensure_true_time(world, 0).await
}

pub(super) fn jump_adds_to_the_lag(setup: &mut Setup, world: World) -> Script {
    setup.plan.voters = 2;
    script(world, async move {
        let bounded = ReadRequirement::Within(MINUTE / 2);
        for node in [0, 1] {
            world.set_clock(node, MINUTE_MS);
            let proven = get(world, node, get_request("key", Consistency::Bounded));
            succeeded(proven.await)?;
            world.set_clock(node, 0);
            let has_seen = first_replica(world, node)?.has_seen(&bounded);
            ensure!(has_seen, "n{node} takes a step back for a pause");
        }
        world.stop(1).await;
        let replica = first_replica(world, 0)?;
        world.set_clock(0, 50);
        ensure!(replica.has_seen(&bounded), "a small step ends the bound");
        world.set_clock(0, 50 + 2 * MINUTE_MS);
        let lag = replica.lag().context("no lag")?;
        let is_counted = (2 * MINUTE..3 * MINUTE).contains(&lag) && !replica.has_seen(&bounded);
        ensure!(is_counted, "the lag is {lag:?} after a jump");
        ensure_own_time_is_true(world, 0).await
    })
}

/// No monotonic clock counts the pause.
pub(super) async fn all_machines_paused(world: World) -> anyhow::Result<()> {
    let leader = leader(world).await;
    (NODES.into_iter()).for_each(|node| world.freeze(node, Freeze::Hypervisor));
    sleep(MINUTE).await;
    NODES.into_iter().for_each(|node| world.resume(node));
    let woke_at = world.time();
    succeeded(set(world, leader, set_request("lock", None)).await)?;
    sleep(ms(2_000)).await;
    ensure_true_time(world, leader).await?;
    let age = ms(read(world, leader, "lock").await?.age_ms);
    let age_max = world.time() - woke_at + ms(TOLERANCE_MS);
    ensure!(age < age_max, "the first write is already {age:?} old");
    Ok(())
}

/// None of the leader's clocks counts the pause, until its wall clock is corrected.
pub(super) fn leader_missed_a_pause(setup: &mut Setup, world: World) -> Script {
    setup.plan.voters = 2;
    script(world, async move {
        let leader = leader(world).await;
        let follower = 1 - leader;
        // The follower learns the cluster's time first.
        sleep(ms(2_000)).await;
        world.freeze(leader, Freeze::Hypervisor);
        world.freeze(follower, Freeze::System);
        sleep(MINUTE).await;
        world.set_clock(leader, -MINUTE_MS);
        world.resume(leader);
        world.resume(follower);
        sleep(ms(2_000)).await;
        ensure_own_time_is_true(world, leader).await?;
        world.set_clock(leader, 0);
        ensure_true_time(world, leader).await?;
        ensure_true_time(world, follower).await
    })
}

/// Checks the time that a node has after a round trip to the leader.
pub(super) async fn ensure_true_time(world: World, node: NodeId) -> anyhow::Result<()> {
    read(world, node, "key").await?;
    ensure_own_time_is_true(world, node).await
}

async fn ensure_own_time_is_true(world: World, node: NodeId) -> anyhow::Result<()> {
    let ahead = ahead_of_clock_ms(world, node).await? + world.machine(node).clock_skew_ms();
    let is_true = ahead.unsigned_abs() < TOLERANCE_MS;
    ensure!(is_true, "n{node} is {ahead} ms ahead");
    Ok(())
}
