//! Measures how long writes pause when a leader fails. A run prints the longest pause as
//! `write_pause_ms`.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::sleep;

use super::{NODES, all_but, leader, ms, script, writers::Writers};
use crate::world::{NodeId, Script, Setup, World};

const ROUNDS: usize = 5;
/// Longer than a leader waits for its disk before it hands over.
const STALL: Duration = ms(2_500);

#[derive(Debug, Clone, Copy)]
pub(super) enum LeaderFault {
    Kill,
    PowerLoss,
    Stall,
}

pub(super) async fn measure(
    world: World,
    fault: LeaderFault,
    pause_max: Duration,
) -> anyhow::Result<()> {
    let mut longest = Duration::ZERO;
    for _ in 0..ROUNDS {
        longest = longest.max(pause_after(world, fault).await?);
    }
    report(world, longest, pause_max)
}

/// Stops and starts the leader and then each node in turn, while clients write through all of them.
pub(super) async fn rolling_restart(world: World, pause_max: Duration) -> anyhow::Result<()> {
    const STOP_MAX: Duration = Duration::from_secs(10);
    let writers = Writers::new(world);
    let began = world.time();
    let steps = async {
        for node in [leader(world).await].into_iter().chain(NODES) {
            writers.more(4).await;
            let asked = world.time();
            world.stop(node).await;
            let took = world.time() - asked;
            ensure!(took <= STOP_MAX, "n{node} took {took:?} to stop");
            world.start(node).await;
            world.settle().await;
            // A restarted voter does not vote for two leases.
            sleep(ms(1_000)).await;
        }
        report(world, writers.longest_gap_since(began), pause_max)?;
        writers.check(0).await
    };
    writers.during(1, steps).await
}

/// Stalls a follower's disk once, some time before the leader is killed.
pub(super) async fn after_a_past_stall(world: World, pause_max: Duration) -> anyhow::Result<()> {
    let leader = leader(world).await;
    stall_once(world, all_but(leader)[0], leader).await?;
    report(
        world,
        pause_after(world, LeaderFault::Kill).await?,
        pause_max,
    )
}

/// The leader's last append reaches one of four followers. The two other fast ones campaign first, and
/// could win only with the vote of the slow one.
pub(super) fn slow_voter_and_longer_log(setup: &mut Setup, world: World) -> Script {
    setup.plan.voters = 5;
    script(world, async move {
        let leader = leader(world).await;
        let mut behind = world.nodes();
        behind.retain(|&node| node != leader);
        let ahead = behind.remove(0);
        world.slow_disk(behind[0], Some(ms(1_000)));
        let writers = Writers::through(world, vec![ahead]);
        let steps = async {
            // Until the slow voter has measured its disk.
            sleep(ms(5_000)).await;
            let began = world.time();
            for &node in &behind {
                world.cut(leader, node);
            }
            sleep(ms(150)).await;
            world.kill(&[leader]).await;
            writers.more(4).await;
            report(world, writers.longest_gap_since(began), ms(1_200))
        };
        writers.during(1, steps).await
    })
}

/// No other leader can hold a lease, so there is nothing to wait for after a restart.
pub(super) fn sole_voter_restarts(setup: &mut Setup, world: World) -> Script {
    setup.plan.voters = 1;
    script(world, async move {
        stall_once(world, 0, 0).await?;
        world.stop(0).await;
        let (writers, began) = (Writers::through(world, vec![0]), world.time());
        let steps = async {
            world.start(0).await;
            writers.more(1).await;
            report(world, writers.longest_gap_since(began), ms(500))
        };
        writers.during(1, steps).await
    })
}

/// Fails the leader while a client writes through a follower, and repairs it afterwards. Returns the
/// longest time between two acknowledgements.
async fn pause_after(world: World, fault: LeaderFault) -> anyhow::Result<Duration> {
    let leader = leader(world).await;
    let follower = world.pick(&all_but(leader));
    let writers = Writers::through(world, vec![follower]);
    let mut pause = Duration::ZERO;
    let steps = async {
        // Moves the fault against the heartbeats.
        world.pause(100..300).await;
        let began = world.time();
        match fault {
            LeaderFault::Kill => world.kill(&[leader]).await,
            LeaderFault::PowerLoss => world.crash(&[leader]).await,
            LeaderFault::Stall => {
                world.stall_disk(leader, true);
                sleep(STALL + ms(500)).await;
            }
        }
        writers.more(4).await;
        pause = writers.longest_gap_since(began);
        writers.check(follower).await
    };
    writers.during(1, steps).await?;
    world.trace(format_args!("writes paused for {pause:?}"));
    world.end_all_faults().await;
    world.settle().await;
    // A restarted voter does not vote for two leases.
    sleep(ms(1_000)).await;
    Ok(pause)
}

/// Stalls the disk of `node` while a client writes through `via`.
async fn stall_once(world: World, node: NodeId, via: NodeId) -> anyhow::Result<()> {
    let writers = Writers::through(world, vec![via]);
    let steps = async {
        writers.more(4).await;
        world.stall_disk(node, true);
        sleep(STALL).await;
        world.stall_disk(node, false);
        writers.more(4).await;
        Ok(())
    };
    writers.during(1, steps).await?;
    sleep(ms(3_000)).await;
    Ok(())
}

fn report(world: World, pause: Duration, pause_max: Duration) -> anyhow::Result<()> {
    world.add("write_pause_ms", pause.as_millis() as u64);
    ensure!(
        pause <= pause_max,
        "writes paused for {pause:?}, over {pause_max:?}"
    );
    Ok(())
}
