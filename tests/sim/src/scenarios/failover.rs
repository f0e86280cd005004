//! With distant voters or slow disks, a cluster keeps a running leader and replaces a killed one
//! within a bound.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::ensure;
use futures::future::{join, try_join_all};
use holdfast_proto::v1::Consistency;
use tokio::time::sleep;

use super::{
    NODES, TIMEOUT, all_but, first_replica, leader, ms,
    requests::{answer, get, get_request, read, set, set_request, succeeded},
    script, transfer,
    writers::Writers,
};
use crate::{
    machine::Freeze,
    world::{NodeId, Script, Setup, World},
};

/// Several times the longest leader lease.
const IDLE: Duration = Duration::from_secs(5);

pub(super) fn distant_voters(setup: &mut Setup, world: World, round_trip: Duration) -> Script {
    setup.plan.latency = round_trip / 2;
    script(world, async move {
        let took = timed_write(world, leader(world).await, "first").await?;
        ensure!(took >= round_trip, "a write took only {took:?}");

        // By then the leader has measured the round trip and adapted the timeouts.
        sleep(IDLE).await;
        without_an_election(world, serves_after_idling(world)).await?;
        writes_are_pipelined(world, round_trip).await?;

        let writers = Writers::new(world);
        let steps = async {
            writers.more(3).await;
            let gap_max = round_trip * 10 + Duration::from_secs(1);
            let killed = kill_leader(world, &writers, gap_max).await?;
            writers.check(all_but(killed)[0]).await
        };
        writers.during(1, steps).await
    })
}

pub(super) async fn distant_follower_reconnects(world: World) -> anyhow::Result<()> {
    let leader = leader(world).await;
    let follower = all_but(leader)[0];
    for other in all_but(follower) {
        world.delay_one_way(follower, other, ms(700));
    }
    world.reset_connections(follower);
    timed_write(world, leader, "after").await?;
    sleep(IDLE * 2).await;
    let reply = get(world, follower, get_request("after", Consistency::Local)).await;
    let value = answer(&succeeded(reply)?).value;
    ensure!(value.is_some(), "n{follower} has not caught up");
    Ok(())
}

/// Checks that a read does not wait for the round of another reader.
pub(super) fn far_reads(setup: &mut Setup, world: World, round_trip: Duration) -> Script {
    const READERS: u32 = 8;
    setup.plan.latency = round_trip / 2;
    script(world, async move {
        sleep(IDLE).await;
        let follower = all_but(leader(world).await)[0];
        timed_write(world, follower, "key").await?;
        let readers = (0..READERS).map(|reader| async move {
            sleep(round_trip * reader / READERS).await;
            let mut took = Vec::new();
            for _ in 0..5 {
                let began = world.time();
                ensure!(read(world, follower, "key").await?.value.is_some());
                took.push(world.time() - began);
            }
            Ok(took)
        });
        let mut took = try_join_all(readers).await?.concat();
        took.sort_unstable();
        let is_one_trip = took[0] >= round_trip && took[took.len() / 2] <= round_trip * 3 / 2;
        ensure!(is_one_trip, "reads took {took:?}");
        Ok(())
    })
}

/// A follower is frozen several times, then its disk is slow, and then it hangs.
pub(super) async fn troubled_follower(world: World) -> anyhow::Result<()> {
    let leader = leader(world).await;
    let follower = all_but(leader)[0];
    let write_and_wait = async |pause| {
        timed_write(world, leader, "key").await?;
        sleep(pause).await;
        anyhow::Ok(())
    };
    let troubles = async {
        for seconds in 1..=5 {
            world.freeze(follower, Freeze::Process);
            write_and_wait(Duration::from_secs(seconds)).await?;
            world.resume(follower);
            write_and_wait(Duration::from_secs(1)).await?;
        }
        world.slow_disk(follower, Some(ms(700)));
        write_and_wait(IDLE).await?;
        world.slow_disk(follower, None);
        world.stall_disk(follower, true);
        write_and_wait(IDLE * 2).await?;
        world.stall_disk(follower, false);
        write_and_wait(IDLE).await?;
        read(world, follower, "key").await.map(drop)
    };
    without_an_election(world, troubles).await
}

pub(super) async fn slow_disks(
    world: World,
    sync_time: Duration,
    gap_max: Duration,
) -> anyhow::Result<()> {
    for node in NODES {
        world.slow_disk(node, Some(sync_time));
    }
    let took = timed_write(world, leader(world).await, "first").await?;
    ensure!(took >= sync_time, "a write took only {took:?}");

    let writers = Writers::new(world);
    let steps = async {
        for _ in 0..2 {
            writers.more(4).await;
            let writes = async {
                writers.more(20).await;
                Ok(())
            };
            without_an_election(world, writes).await?;
            let killed = kill_leader(world, &writers, gap_max).await?;
            world.start(killed).await;
            writers.more(4).await;
            writers.check(all_but(killed)[0]).await?;
        }
        Ok(())
    };
    writers.during(4, steps).await
}

/// The target dies after it has agreed to take over. The other voters wait out its head start.
pub(super) fn transfer_to_a_dead_voter(setup: &mut Setup, world: World) -> Script {
    setup.plan.latency = ms(20);
    script(world, async move {
        let old = leader(world).await;
        let (replica, dead) = (first_replica(world, old)?, all_but(old)[0]);
        sleep(IDLE).await;
        let (term, began) = (replica.term(), world.time());
        let elect = async {
            sleep(ms(30)).await;
            world.crash(&[dead]).await;
            let is_elected = || replica.leader().is_some_and(|leader| leader.term > term);
            world.until("an election", TIMEOUT, is_elected).await;
            world.time() - began
        };
        let (_, took) = join(transfer(world, old, dead), elect).await;
        ensure!(took >= ms(1_000), "a leader was elected after {took:?}");
        timed_write(world, old, "after").await.map(drop)
    })
}

/// Kills the leader, checks that writes resume within `gap_max`, and returns the killed node.
async fn kill_leader(world: World, writers: &Writers, gap_max: Duration) -> anyhow::Result<NodeId> {
    let killed = leader(world).await;
    let killed_at = world.time();
    world.kill(&[killed]).await;
    writers.more(4).await;
    let gap = writers.longest_gap_since(killed_at);
    ensure!(gap <= gap_max, "no write was acknowledged for {gap:?}");
    Ok(killed)
}

pub(super) async fn without_an_election(
    world: World,
    steps: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let term = || {
        let nodes = NODES.into_iter().filter_map(|node| world.node(node));
        let replicas = nodes.flat_map(|node| node.replicas.held().to_vec());
        // Sorted, so that each shard keeps its highest term.
        let terms = BTreeSet::from_iter(replicas.map(|it| (it.shard(), it.term())));
        BTreeMap::from_iter(terms)
    };
    let before = term();
    steps.await?;
    let after = term();
    ensure!(
        after == before,
        "the term rose from {before:?} to {after:?} while the leader was running"
    );
    Ok(())
}

async fn serves_after_idling(world: World) -> anyhow::Result<()> {
    for round in 0..3 {
        sleep(IDLE).await;
        let key = format!("idle/{round}");
        timed_write(world, leader(world).await, &key).await?;
        for node in NODES {
            let answer = read(world, node, &key).await?;
            ensure!(answer.value.is_some(), "n{node} lacks {key}");
            let knows_leader = world.on(node, |node| async move {
                Ok(node
                    .replicas
                    .held()
                    .iter()
                    .all(|one| one.leader().is_some()))
            });
            ensure!(succeeded(knows_leader.await)?, "n{node} knows no leader");
        }
    }
    Ok(())
}

/// Checks that a write does not wait for the commit of the one just before it.
async fn writes_are_pipelined(world: World, round_trip: Duration) -> anyhow::Result<()> {
    let leader = leader(world).await;
    let writes = (0..16).map(|number| async move {
        sleep(ms(5) * number).await;
        timed_write(world, leader, &format!("pipelined/{number}")).await
    });
    let mut took = try_join_all(writes).await?;
    took.sort_unstable();
    ensure!(
        took[took.len() * 3 / 4] < round_trip * 3 / 2,
        "with a round trip of {round_trip:?}, writes took {took:?}"
    );
    Ok(())
}

async fn timed_write(world: World, node: NodeId, key: &str) -> anyhow::Result<Duration> {
    let reply = set(world, node, set_request(key, None)).await;
    let took = reply.end.time - reply.start.time;
    succeeded(reply)?;
    Ok(took)
}
