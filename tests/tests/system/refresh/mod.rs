//! Cluster-wide fetch coalescing, with concurrent readers, refresh-ahead and leader failure.

mod denials;
pub(crate) mod efficiency;
#[cfg(feature = "rocksdb")]
pub(crate) mod failover_clients;
pub(crate) mod fairness;
#[cfg(feature = "rocksdb")]
mod handback;
mod invalidated;
mod known_changes;
pub(crate) mod negative;
pub(crate) mod origin_headers;
#[cfg(feature = "rocksdb")]
pub(crate) mod overdue;
mod read_rates;
pub(crate) mod rejected_values;
pub(crate) mod rules;
#[cfg(feature = "rocksdb")]
mod slow_commits;
mod sources;
pub(crate) mod stale;
#[cfg(feature = "rocksdb")]
pub(crate) mod without_leader;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use holdfast_proto::v1::{Consistency, State};
use holdfast_tests::{
    cluster::{Cluster, PATIENCE},
    origin::{Answer, Behaviour, Gate, Origin},
    wire::{Wire, text},
};
use tokio::task::JoinSet;
use tracing::info;

use crate::{in_process, processes, stored};

/// Upstream `users` behind the keys `user/*`. `policy` is further parameters of its policy.
fn users(origin: &Origin, policy: &str) -> String {
    let url = origin.url("/users/{1}");
    format!(
        "upstreams: {{users: {{http: {{url: \"{url}\"}}, fetch_timeout: 60s}}}}\npolicies: [{{match: \"user/*\", upstream: users, hard_timeout: 60s, {policy}}}]"
    )
}

/// Reads that waited for more than memory, on all running nodes.
async fn waited(cluster: &Cluster) -> anyhow::Result<f64> {
    let mut waited = 0.0;
    for node in (0..cluster.len()).filter(|&node| cluster.is_running(node)) {
        waited += cluster
            .metric(node, "holdfast_reads_waited_total", &[])
            .await?;
    }
    Ok(waited)
}

/// Reads a key without a token, as a client that has seen nothing does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p5_a_thousand_first_reads_over_three_nodes_are_one_call() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let gate = Gate::closed();
    origin.respond(
        Behaviour::compute(|_, number| Answer::text(format!("call {number}"))).after(&gate),
    );
    let cluster = in_process()
        .extra(users(&origin, "ttl: 60s"))
        .start()
        .await?;
    let (before, terms) = (waited(&cluster).await?, cluster.terms().await?);
    let mut readers = JoinSet::new();
    for wire in cluster
        .wires()?
        .into_iter()
        .map(|wire| wire.within(Duration::from_secs(60)))
        .cycle()
        .take(1_000)
    {
        readers.spawn(async move { wire.read("user/7").await });
    }
    cluster
        .until("a thousand readers wait", async || {
            waited(&cluster)
                .await
                .is_ok_and(|waited| waited - before >= 1_000.0)
        })
        .await?;
    gate.open();
    let calls = origin.calls();
    cluster.check_calls(calls, 1, terms).await?;
    while let Some(reader) = readers.join_next().await {
        assert_eq!(reader??, (State::Fresh, format!("call {calls}")));
    }
    assert_eq!(origin.calls(), calls);
    cluster.stop().await
}

/// Reads `user/7` on every node until it has the value of this call. Every read must be fresh.
async fn read_until_call(wires: &[Wire], number: u64) -> anyhow::Result<()> {
    let reads = wires.iter().map(async |wire| {
        loop {
            let (state, value) = wire.read("user/7").await?;
            ensure!(state == State::Fresh, "{value} is {state:?}");
            if call(&value) >= number {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    let read = tokio::time::timeout(PATIENCE, try_join_all(reads)).await;
    read.with_context(|| format!("the value of call {number} never arrives"))??;
    Ok(())
}

/// The value is refreshed far ahead, so that it stays fresh however slow the machine is. The scenario
/// `hot_key_is_refreshed_once_per_interval` bounds the interval from both sides.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_key_refreshes_ahead_once_per_cluster() -> anyhow::Result<()> {
    const POLICY: &str = "ttl: 1000s, ttl_jitter: 0, eager_refresh_threshold: 0.001";
    const REFRESHES: u64 = 6;
    /// The policy's second, less a tenth because log time may run faster.
    const INTERVAL_MIN: Duration = Duration::from_millis(900);
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, number| {
        Answer::text(format!("call {number}"))
    }));
    let cluster = in_process()
        .in_memory()
        .extra(users(&origin, POLICY))
        .start()
        .await?;
    let wires = cluster.wires()?;
    read_until_call(&wires, 1).await?;
    for node in 0..cluster.len() {
        stored(&cluster.client(node), "user/7").await?;
    }
    ensure!(origin.calls() == 1, "more than one call for a miss");

    // The first refresh after a miss would come at a random share of the lifetime.
    let start = cluster.clock.monotonic();
    cluster.client(0).refresh("user/7").wait().await?;
    let before = waited(&cluster).await?;
    read_until_call(&wires, 2 + REFRESHES).await?;
    let refreshes = origin.calls() - 2;
    let took = cluster.clock.monotonic() - start;
    ensure!(
        took >= INTERVAL_MIN * u32::try_from(refreshes)?,
        "{refreshes} refreshes in {took:?}"
    );
    let waited = waited(&cluster).await? - before;
    ensure!(waited == 0.0, "{waited} reads waited");
    cluster.stop().await
}

/// The number of the call that brought a value.
fn call(value: &str) -> u64 {
    let number = value.strip_prefix("call ");
    number
        .and_then(|number| number.parse().ok())
        .unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_kill_mid_fetch_fails_no_reader() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let gate = Gate::closed();
    origin.respond(
        Behaviour::compute(|_, number| Answer::text(format!("call {number}"))).after(&gate),
    );
    let mut cluster = processes()
        .extra(users(&origin, "ttl: 60s"))
        .start()
        .await?;
    let terms = cluster.terms().await?;
    let leader = cluster.leader_of(&[0, 1, 2]).await?;
    let followers: Vec<usize> = (0..3).filter(|&node| node != leader).collect();

    info!("--- readers on the followers wait for the leader's fetch");
    let mut readers = JoinSet::new();
    for n in 0..20 {
        let wire = cluster
            .wire(followers[n % 2])?
            .within(Duration::from_secs(60));
        readers.spawn(async move { wire.read("user/7").await });
    }
    origin.reached(1).await.context("the leader fetches")?;
    cluster
        .until("all readers wait", async || {
            waited(&cluster).await.is_ok_and(|waited| waited >= 20.0)
        })
        .await?;
    cluster.check_calls(origin.calls(), 1, terms).await?;

    info!("--- the leader is killed");
    cluster.kill(leader)?;
    origin.reached(2).await.context("the next leader fetches")?;
    gate.open();
    while let Some(reader) = readers.join_next().await {
        let (state, value) = reader??;
        ensure!(state == State::Fresh && call(&value) >= 2, "{value}");
    }
    // In the term of who was killed, and in the next.
    cluster.check_calls(origin.calls(), 2, terms + 1).await
}

/// It still holds the connections of those who asked it. The scenario
/// `new_leader_refetches_soon_after_a_freeze` checks that nobody waits for them to break.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_refetches_when_old_one_freezes() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = processes()
        .extra(users(&origin, "ttl: 60s"))
        .start()
        .await?;
    let terms = cluster.terms().await?;
    let (key, path) = ("user/7", "/users/7");
    let gate = Gate::closed();
    let counted = Behaviour::compute(|_, number| Answer::text(format!("call {number}")));
    origin.respond_at(path, counted.after(&gate));
    let leader = cluster.leader_of(&[0, 1, 2]).await?;
    let before = waited(&cluster).await?;
    let mut readers = JoinSet::new();
    for node in (0..3).filter(|&node| node != leader) {
        let wire = cluster.wire(node)?.within(Duration::from_secs(60));
        readers.spawn(async move { wire.read(key).await });
    }
    cluster
        .until("the leader fetches, and all readers wait", async || {
            let waited = waited(&cluster).await;
            origin.calls_of(path) >= 1 && waited.is_ok_and(|waited| waited - before >= 2.0)
        })
        .await?;

    info!("--- the leader is frozen");
    cluster.pause(leader)?;
    cluster
        .until("the next leader fetches", async || {
            origin.calls_of(path) >= 2
        })
        .await?;
    gate.open();
    while let Some(reader) = readers.join_next().await {
        let (state, value) = reader??;
        ensure!(state == State::Fresh && call(&value) >= 2, "{value}");
    }
    info!("--- it wakes");
    cluster.resume(leader)?;
    for wire in cluster.wires()? {
        let read = wire
            .get(key, Consistency::Linearizable, &Bytes::new())
            .await?;
        ensure!(call(&text(&read)) >= 2, "{read:?}");
    }
    // In the term of who was frozen, and in the next.
    let calls = origin.calls_of(path);
    cluster.check_calls(calls, 2, terms + 1).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalidated_key_refreshes_without_a_reader() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, number| {
        Answer::text(format!("call {number}"))
    }));
    let cluster = in_process()
        .extra(users(&origin, "ttl: 1h"))
        .start()
        .await?;
    let terms = cluster.terms().await?;
    for (node, wire) in cluster.wires()?.into_iter().enumerate() {
        let (key, path) = (format!("user/{node}"), format!("/users/{node}"));
        stored(&cluster.client(node), &key).await?;
        let calls = origin.calls_of(&path);

        info!("--- {key} is invalidated, at any node; its only reader went away before");
        wire.invalidate(&key, None).await?;
        cluster
            .until("the upstream is asked again", async || {
                origin.calls_of(&path) > calls
            })
            .await?;
        let fresh = async || {
            wire.inspect(&key).await.is_ok_and(|seen| {
                seen.answer
                    .is_some_and(|answer| answer.state() == State::Fresh)
            })
        };
        cluster.until("it is fresh again", fresh).await?;
    }
    cluster.check_calls(origin.calls(), 6, terms).await?;
    cluster.stop().await
}

/// Also one that was due in the same instant: it was read, refreshed and invalidated before the
/// leader looked at the clock again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalidate_right_after_another_is_refreshed_too() -> anyhow::Result<()> {
    const KEYS: usize = 20;
    let origin = Origin::start().await?;
    let cluster = in_process()
        .extra(users(&origin, "ttl: 1h"))
        .start()
        .await?;
    for (node, wire) in cluster.wires()?.into_iter().enumerate() {
        for key in (0..KEYS).map(|n| format!("user/{node}-{n}")) {
            stored(&cluster.client(node), &key).await?;
            wire.invalidate(&key, None).await?;
            wire.invalidate(&key, None).await?;
        }
        let fresh = async || {
            for key in (0..KEYS).map(|n| format!("user/{node}-{n}")) {
                let seen = wire.inspect(&key).await.ok();
                let answer = seen.and_then(|seen| seen.answer);
                if answer.is_none_or(|answer| answer.state() != State::Fresh) {
                    return false;
                }
            }
            true
        };
        cluster
            .until("all are fresh again, and nobody reads them", fresh)
            .await?;
    }
    cluster.stop().await
}

/// Reads all keys through one node, and what was not FRESH of it.
async fn stale_of(wire: &Wire, keys: usize) -> anyhow::Result<Vec<(usize, State)>> {
    let mut stale = Vec::new();
    for n in 0..keys {
        let (state, _) = wire.read(&format!("user/{n}")).await?;
        if state != State::Fresh {
            stale.push((n, state));
        }
    }
    Ok(stale)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_reads_stay_fresh_across_leader_changes() -> anyhow::Result<()> {
    const KEYS: usize = 200;
    let origin = Origin::start().await?;
    let cluster = in_process()
        .extra(users(
            &origin,
            "ttl: 20s, ttl_jitter: 0, refresh: on_access",
        ))
        .start()
        .await?;
    let reader = cluster.wire(cluster.follower().await?)?;
    assert_eq!(stale_of(&reader, KEYS).await?, []);
    assert_eq!(stale_of(&reader, KEYS).await?, []);
    let calls = origin.calls();

    info!("--- three leaders more, and nobody reads");
    for _ in 0..3 {
        let leader = cluster.leader().await?;
        let term = cluster.terms().await?;
        cluster
            .client(leader)
            .cluster()
            .transfer_leader(None)
            .await?;
        cluster
            .until("another leader", async || {
                cluster.terms().await.is_ok_and(|now| now > term)
            })
            .await?;
    }
    cluster
        .until("each key is fetched again", async || {
            (0..KEYS).all(|n| origin.calls_of(&format!("/users/{n}")) >= 2)
        })
        .await?;
    ensure!(calls >= KEYS as u64, "{calls} calls");
    assert_eq!(stale_of(&reader, KEYS).await?, []);
    cluster.stop().await
}

/// Each node is stopped, started and awaited in turn, as a deployment does it, while one of them is
/// read all the time it is there. `on_access` refreshes 4 s ahead, which outlasts a stall of a busy machine.
/// The default leaves 400 ms, so the simulation checks it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_reads_stay_fresh_across_rolling_restart() -> anyhow::Result<()> {
    const KEYS: usize = 200;
    let origin = Origin::start().await?;
    let mut cluster = in_process()
        .extra(users(
            &origin,
            "ttl: 20s, ttl_jitter: 0, refresh: on_access",
        ))
        .start()
        .await?;
    let reader = cluster.follower().await?;
    let wire = cluster.wire(reader)?;
    assert_eq!(stale_of(&wire, KEYS).await?, []);
    // Who has it takes the node out of the readers' rotation.
    let rotation = Arc::new(tokio::sync::Mutex::new(wire));
    let stop = Arc::new(AtomicBool::new(false));
    let reads = tokio::spawn({
        let (rotation, stop) = (rotation.clone(), stop.clone());
        async move {
            let (mut passes, mut stale) = (0, Vec::new());
            while !stop.load(Ordering::Relaxed) || passes <= 20 {
                stale.extend(stale_of(&*rotation.lock().await, KEYS).await?);
                passes += 1;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            anyhow::Ok((passes, stale))
        }
    });
    for node in 0..cluster.len() {
        let out_of_rotation = match node == reader {
            true => Some(rotation.lock().await),
            false => None,
        };
        cluster.stop_node(node).await?;
        cluster.start_node(node).await?;
        cluster.ready(node).await?;
        drop(out_of_rotation);
        let before: Vec<u64> = (0..KEYS)
            .map(|n| origin.calls_of(&format!("/users/{n}")))
            .collect();
        cluster
            .until("each key is fetched again", async || {
                (0..KEYS).all(|n| origin.calls_of(&format!("/users/{n}")) > before[n])
            })
            .await?;
    }
    stop.store(true, Ordering::Relaxed);
    let (passes, stale) = reads.await??;
    ensure!(stale.is_empty(), "{stale:?} in {passes} passes");
    cluster.stop().await
}

/// Its refresh begins no sooner than half its life, and what took longer than its life is fresh
/// when it comes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_upstream_is_not_called_more_often_and_its_values_are_fresh_when_they_come()
-> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("slow").delayed(Duration::from_millis(1_500)));
    let policy = "ttl: 1s, ttl_jitter: 0, min_refresh_interval: 1s";
    let cluster = in_process().extra(users(&origin, policy)).start().await?;
    let wire = cluster.wire(0)?;
    for n in 0..3 {
        let key = format!("user/{n}");
        assert_eq!(wire.read(&key).await?, (State::Fresh, "slow".into()));
        stored(&cluster.client(0), &key).await?;
        let seen = wire.inspect(&key).await?;
        let entry = seen.entry.context("it is stored")?;
        let at = |instant: Option<prost_types::Timestamp>| -> anyhow::Result<i64> {
            let instant = instant.context("no instant")?;
            Ok(instant.seconds * 1_000 + i64::from(instant.nanos) / 1_000_000)
        };
        let (fetched, fresh) = (at(entry.fetched_at)?, at(entry.fresh_until)?);
        let refresh = at(entry.refresh_at)?;
        // The time a node keeps may pass up to a tenth more slowly than the wall clock's.
        ensure!(
            fresh - fetched >= 1_350 + 1_000 && refresh >= fresh,
            "fetched at {fetched}, due at {refresh}, fresh until {fresh}"
        );
    }
    cluster.stop().await
}
