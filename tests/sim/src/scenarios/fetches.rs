//! When the cluster fetches, and how long its readers wait: for a hot key, after a leader freezes,
//! after a restart, and in a flood of misses.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::{join_all, try_join_all};
use holdfast_proto::v1::{Consistency, GetResponse, State};
use tokio::{task::spawn_local, time::sleep};

use super::{
    NODES, TIMEOUT, all_but, leader, ms,
    requests::{answer, get, get_request, set, set_request, succeeded},
    script,
};
use crate::{
    machine::Freeze,
    workloads::upstream::origin::{Behaviour, Origin},
    world::{NodeId, Reply, Script, Setup, UpstreamHealth, World},
};

const KEY: &str = "users/hot";
/// A read that takes longer has waited for more than its node's memory and disk.
const LOCAL_READ_MAX: Duration = ms(10);

/// Readers on every node cause one refresh at 80% of each lifetime, and never wait for it.
pub(super) fn hot_key(setup: &mut Setup, world: World) -> Script {
    const INTERVAL: Duration = ms(1_600);
    const REFRESHES: usize = 10;
    let origin = declare(setup, world, "users", 1, "ttl: 2s, refresh: on_access");
    script(world, async move {
        read_first(world, KEY).await?;
        let fetches = origin.fetches(KEY).len();
        ensure!(fetches == 1, "a miss caused {fetches} fetches");
        while origin.fetches(KEY).len() <= REFRESHES {
            read_fresh(world, KEY).await?;
            sleep(ms(50)).await;
        }
        // The first refresh after a miss comes sooner.
        for pair in origin.fetches(KEY)[1..].windows(2) {
            let interval = pair[1].start - pair[0].start;
            ensure!(
                interval.abs_diff(INTERVAL) <= INTERVAL / 10,
                "the value was refreshed after {interval:?}"
            );
        }
        Ok(())
    })
}

/// The followers' connections to the frozen leader stay open, and nobody waits for them to break.
pub(super) fn frozen_leader(setup: &mut Setup, world: World) -> Script {
    const REFETCH_WITHIN: Duration = ms(3_000);
    let origin = declare(setup, world, "users", 1, "ttl: 1min, hard_timeout: 1min");
    script(world, async move {
        let frozen = leader(world).await;
        world.set_upstream_health(UpstreamHealth::Slow(ms(500)));
        let reads = all_but(frozen).into_iter();
        let reads = join_all(reads.map(|node| long_read(world, node, KEY.to_owned())));
        let freeze = async {
            let fetches = || origin.fetches(KEY).len();
            world.until("a fetch", TIMEOUT, || fetches() == 1).await;
            world.freeze(frozen, Freeze::Process);
            let what = "the next leader's fetch";
            world.until(what, REFETCH_WITHIN, || fetches() > 1).await;
        };
        for reply in tokio::join!(reads, freeze).0 {
            let state = answer(&succeeded(reply)?).state();
            ensure!(state == State::Fresh, "{KEY} is {state:?}");
        }
        Ok(())
    })
}

pub(super) fn restart_without_an_upstream(setup: &mut Setup, world: World) -> Script {
    const FIRST_READ_MAX: Duration = ms(1_000);
    const NEWER: &str = "users/newer";
    let windows = "ttl: 1s, stale_while_revalidate: 8s, stale_if_error: 1d";
    declare(setup, world, "users", 1, windows);
    script(world, async move {
        read_first(world, KEY).await?;
        world.set_upstream_health(UpstreamHealth::Down);
        sleep(ms(9_000)).await;
        succeeded(set(world, 0, set_request(NEWER, None)).await)?;
        sleep(ms(1_200)).await;
        join_all(NODES.map(|node| world.stop(node))).await;
        join_all(NODES.map(|node| world.start(node))).await;
        leader(world).await;
        for (key, wanted) in [(KEY, State::StaleOnError), (NEWER, State::Stale)] {
            let reads = NODES.map(|node| read(world, node, key, wanted, FIRST_READ_MAX));
            try_join_all(reads).await?;
        }
        Ok(())
    })
}

/// One upstream hangs, and another gets half as many misses again as its 32 concurrent calls can serve.
pub(super) fn flood(setup: &mut Setup, world: World) -> Script {
    const HANGING: usize = 1_000;
    const MISSES: usize = 2_500;
    const HOUR_MS: u64 = 3_600_000;
    const OTHER_MISS_MAX: Duration = ms(100);
    declare(setup, world, "users", 400, "ttl: 4s, hard_timeout: 5s");
    declare(
        setup,
        world,
        "hangs",
        HOUR_MS,
        "ttl: 1h, hard_timeout: 1min",
    );
    declare(setup, world, "works", 1, "ttl: 1h");
    script(world, async move {
        read_first(world, KEY).await?;
        let miss = |upstream: &str, number: usize| {
            let node = NODES[number % NODES.len()];
            spawn_local(long_read(world, node, format!("{upstream}/{number}")))
        };
        let hanging = Vec::from_iter((0..HANGING).map(|number| miss("hangs", number)));
        let mut misses = Vec::new();
        let flood = async {
            for number in 0..MISSES {
                misses.push(miss("users", number));
                sleep(ms(4)).await;
            }
        };
        let others = async {
            for (number, node) in NODES.into_iter().cycle().enumerate() {
                read_fresh(world, KEY).await?;
                let key = format!("works/{number}");
                read(world, node, &key, State::Fresh, OTHER_MISS_MAX).await?;
                sleep(ms(100)).await;
            }
            anyhow::Ok(())
        };
        tokio::select! {
            () = flood => {}
            failed = others => failed?,
        }
        let waiting = hanging.iter().filter(|read| !read.is_finished()).count();
        ensure!(waiting > HANGING / 2, "only {waiting} misses still hang");
        hanging.iter().for_each(|task| task.abort());
        let replies = try_join_all(misses).await?;
        let answered = replies.iter().filter(|reply| reply.result.is_ok()).count();
        ensure!(
            (MISSES / 4..MISSES).contains(&answered),
            "{answered} of {MISSES} misses were answered"
        );
        Ok(())
    })
}

/// Declares an upstream for the keys under its name. Each call returns a new value.
pub(super) fn declare(
    setup: &mut Setup,
    world: World,
    name: &str,
    latency_max_ms: u64,
    policy: &str,
) -> Origin {
    let behaviour = Behaviour {
        latency_max_ms,
        value_bytes: 0,
        changes: 1.0,
        irregular: 0.0,
        allows_no_store: false,
    };
    setup.policy(format!(
        "{{match: '{name}/*', upstream: {name}, ttl_jitter: 0, {policy}}}"
    ));
    Origin::declare(setup, world, name, "", behaviour)
}

/// Misses a key on every node at once, and waits until they have stored it.
async fn read_first(world: World, key: &str) -> anyhow::Result<()> {
    try_join_all(NODES.map(|node| read(world, node, key, State::Fresh, TIMEOUT))).await?;
    sleep(ms(50)).await;
    Ok(())
}

async fn read_fresh(world: World, key: &str) -> anyhow::Result<()> {
    let reads = NODES.map(|node| read(world, node, key, State::Fresh, LOCAL_READ_MAX));
    try_join_all(reads).await.map(drop)
}

async fn read(
    world: World,
    node: NodeId,
    key: &str,
    wanted: State,
    limit: Duration,
) -> anyhow::Result<()> {
    let reply = get(world, node, get_request(key, Consistency::Session)).await;
    let took = reply.end.time - reply.start.time;
    let state = answer(&succeeded(reply).context(key.to_owned())?).state();
    ensure!(
        state == wanted && took <= limit,
        "{key} was {state:?} on n{node} after {took:?}, but should be {wanted:?} within {limit:?}"
    );
    Ok(())
}

/// Reads with a deadline that leaves the end of the wait to the policy.
async fn long_read(world: World, node: NodeId, key: String) -> Reply<GetResponse> {
    let request = get_request(&key, Consistency::Session);
    let reply = world.request(node, 2 * TIMEOUT, |cache, call| async move {
        cache.get(request, &call).await
    });
    reply.await
}
