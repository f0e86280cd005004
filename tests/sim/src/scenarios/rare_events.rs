//! Produces the events that the fixed set must reach, but that few of its seeds do. Each scenario
//! fails unless it has counted its events.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::{join, join_all};
use tokio::time::sleep;

use super::{
    NODES, TIMEOUT, all_but, leader, ms,
    placement::{holds, place, repeat},
    requests::{read, set, set_request, succeeded},
    script,
    targets::{SHARD, id_of, move_to, pause_planner, request, until_deleted},
    transfer,
    writers::Writers,
};
use crate::{
    workloads::{
        expiry::Expiry, pressure::Pressure, proxy::Proxy, sessions::Sessions, upstream::Upstream,
    },
    world::{NodeId, Script, Setup, Workload, World},
};

/// Follows the runbook for a lost disk, and then removes the new member.
pub(super) fn wiped_voter(setup: &mut Setup, world: World) -> Script {
    setup.plan.auto_promote = false;
    script(world, async move {
        let via = leader(world).await;
        let node = all_but(via)[0];
        let writers = Writers::through(world, vec![via]);
        let steps = async {
            writers.more(10).await;
            let old_id = id_of(world, node)?;
            world.wipe(node);
            writers.more(10).await;
            world.replace_wiped(node, old_id).await;
            repeat(world, async || world.promote(via, node).await).await?;
            writers.check(node).await?;
            repeat(world, async || world.remove_member(via, node).await).await?;
            writers.more(10).await;
            writers.check(via).await
        };
        writers.during(1, steps).await?;
        let events = ["faults.wipe", "cluster.replacements", "cluster.removals"];
        ensure_counted(world, events)
    })
}

/// Cuts the power of all nodes during their syncs, until that has discarded a write.
pub(super) async fn unsynced_writes(world: World) -> anyhow::Result<()> {
    let has_lost = |node| world.machine(node).disk().lost_writes() > 0;
    let writers = Writers::new(world);
    let steps = async {
        while !NODES.into_iter().any(has_lost) {
            writers.more(4).await;
            NODES.iter().for_each(|&node| world.stall_disk(node, true));
            sleep(ms(50)).await;
            world.crash(&NODES).await;
            world.end_all_faults().await;
        }
        world.settle().await;
        writers.check(0).await
    };
    writers.during(3, steps).await
}

/// The destination has opened its replica, and hears of the cancellation late.
pub(super) fn cancelled_move(setup: &mut Setup, world: World) -> Script {
    const DESTINATION: NodeId = 3;
    place(setup, 4, 1);
    script(world, async move {
        start_on_first_three(world).await?;
        request(world, &[0, 1, DESTINATION]).await?;
        let is_open = || holds(world, DESTINATION, SHARD);
        world.until("an empty replica", TIMEOUT, is_open).await;
        // The move cannot finish while the destination's disk hangs.
        world.stall_disk(DESTINATION, true);
        world.delay_map(DESTINATION, true);
        move_to(world, &NODES).await?;
        world.count("placement.cancellations");
        world.end_all_faults().await;
        until_deleted(world, DESTINATION).await;
        ensure_key_everywhere(world).await?;
        ensure_counted(world, ["faults.map_delay"])
    })
}

/// A node loses power after it has closed a replica, and before it has deleted the state.
pub(super) fn interrupted_deletion(setup: &mut Setup, world: World) -> Script {
    const SOURCE: NodeId = 2;
    place(setup, 4, 1);
    script(world, async move {
        start_on_first_three(world).await?;
        // The deletion must last for longer than the step in which this script looks.
        world.slow_disk(SOURCE, Some(ms(20)));
        request(world, &[0, 1, 3]).await?;
        let replicas = world.node(SOURCE).context("the source is down")?.replicas;
        while replicas.replica(SHARD).is_some() {
            sleep(ms(1)).await;
        }
        ensure!(replicas.has_state(SHARD), "the deletion is over");
        drop(replicas);
        world.crash(&[SOURCE]).await;
        world.count("placement.interrupted_deletions");
        world.end_all_faults().await;
        until_deleted(world, SOURCE).await;
        ensure_key_everywhere(world).await
    })
}

pub(super) fn drifting_clocks(setup: &mut Setup, world: World) -> Script {
    let workload = Expiry::new(setup, world);
    script(world, async move {
        let fast = leader(world).await;
        world.set_drift(fast, 20_000);
        world.set_drift(all_but(fast)[0], -20_000);
        run_during(world, &workload, sleep(ms(5_000))).await;
        ensure_counted(world, ["faults.clock_drift"])
    })
}

pub(super) fn cut_off_learner(setup: &mut Setup, world: World) -> Script {
    setup.plan.learners = 1;
    let workload = Sessions::new(setup, world);
    let until_counted = async move |event: &'static str| {
        let is_counted = || world.counted(event) > 0;
        world.until(event, 10 * TIMEOUT, is_counted).await;
    };
    Box::pin(async move {
        let faults = async {
            until_counted("sessions.learner_reads").await;
            world.partition(&[NODES.len()]);
            until_counted("history.stale_reads").await;
            world.heal();
        };
        run_during(world, &workload, faults).await;
    })
}

/// Has no faults, which would exempt most values. One node routes its reads.
pub(super) fn upstream(setup: &mut Setup, world: World) -> Script {
    place(setup, 4, 1);
    let workload = Upstream::with_every_check(setup, world);
    script(world, async move {
        move_to(world, &NODES).await?;
        until_deleted(world, 3).await;
        run_during(world, &workload, sleep(Duration::from_secs(30))).await;
        ensure_counted(world, events_of::<Upstream>())
    })
}

pub(super) fn pressure(setup: &mut Setup, world: World) -> Script {
    let workload = Pressure::with_every_check(setup, world);
    script(world, async move {
        workload.run(world).await;
        workload.verify(world).await;
        // Many scenarios change the leader.
        let checks = events_of::<Pressure>().filter(|event| !event.starts_with("faults."));
        ensure_counted(world, checks)
    })
}

pub(super) fn proxy(setup: &mut Setup, world: World) -> Script {
    let workload = Proxy::with_every_check(setup, world);
    script(world, async move {
        let change_leader = async {
            sleep(Duration::from_secs(72).saturating_sub(world.time())).await;
            let from = leader(world).await;
            world.stop(from).await;
            sleep(ms(2_000)).await;
            world.start(from).await;
        };
        join(workload.run(world), change_leader).await;
        workload.verify(world).await;
        ensure_counted(world, events_of::<Proxy<false>>())
    })
}

/// Runs a workload until `faults` has finished, and verifies it once the cluster has recovered.
async fn run_during(world: World, workload: &impl Workload, faults: impl Future<Output = ()>) {
    let stop = async {
        faults.await;
        world.set_running(false);
    };
    join(workload.run(world), stop).await;
    world.end_all_faults().await;
    world.settle().await;
    workload.verify(world).await;
}

/// Places the shard on the first three nodes, makes n0 lead everything, and writes a key.
async fn start_on_first_three(world: World) -> anyhow::Result<()> {
    pause_planner(world, true).await?;
    move_to(world, &NODES).await?;
    until_deleted(world, 3).await;
    transfer(world, 0, 0).await?;
    succeeded(set(world, 0, set_request("key", None)).await).map(drop)
}

async fn ensure_key_everywhere(world: World) -> anyhow::Result<()> {
    world.settle().await;
    let reads = world.nodes().into_iter();
    for answer in join_all(reads.map(|node| read(world, node, "key"))).await {
        ensure!(answer?.value.is_some(), "a write is lost");
    }
    Ok(())
}

fn events_of<W: Workload>() -> impl Iterator<Item = &'static str> {
    W::MINIMUMS.iter().map(|&(event, _)| event)
}

fn ensure_counted(
    world: World,
    events: impl IntoIterator<Item = &'static str>,
) -> anyhow::Result<()> {
    let missed = events.into_iter().filter(|event| world.counted(event) == 0);
    let missed = Vec::from_iter(missed);
    ensure!(missed.is_empty(), "the scenario did not reach {missed:?}");
    Ok(())
}
