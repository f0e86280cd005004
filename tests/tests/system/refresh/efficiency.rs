//! Refreshing is cheap: one upstream call per version, few log bytes, and little work during an
//! outage. Cached values are served across restarts and outages, and refreshing resumes
//! automatically.

use std::{future::IntoFuture, time::Duration};

use anyhow::{Context, ensure};
use futures::{
    future::try_join_all,
    stream::{self, StreamExt, TryStreamExt},
};
use holdfast_client::{BreakerState, Client, Scope, Set, State};
use holdfast_proto::{peer::command::Op, reason, v1};
use holdfast_raft::harness::logged_commands;
use holdfast_tests::{
    cluster::Cluster,
    origin::{Answer, Behaviour, Gate, Origin},
    wire::Wire,
};
use prost::Message as _;
use serde_json::Value;
use tracing::info;

use crate::{
    cluster, from_environment, in_process,
    operations::reload::{change, until_reloaded},
    processes, stored,
    upstream::outages::until_breaker,
    users,
};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// Of the log, more than a tick takes.
const TICK_BYTES: f64 = 64.0;
/// Sets that are under way at one time.
const SETS: usize = 200;
/// Under one tag, unless `HOLDFAST_ENTRIES` says; `make suite NAME=torture` says more.
const ENTRIES: usize = 20_000;

/// The commits of all nodes that came to one of these.
async fn commits(cluster: &Cluster, outcomes: &[&str]) -> anyhow::Result<f64> {
    let mut commits = 0.0;
    for node in 0..cluster.len() {
        for outcome in outcomes {
            let label = format!("outcome=\"{outcome}\"");
            commits += cluster
                .metric(node, "holdfast_commits_total", &[&label])
                .await?;
        }
    }
    Ok(commits)
}

/// How long a node's log is, in entries and in bytes.
async fn log_of(cluster: &Cluster, node: usize) -> anyhow::Result<(f64, f64)> {
    let entries = cluster.metric(node, "holdfast_applied_index", &[]).await?;
    let bytes = "holdfast_log_written_bytes_total";
    Ok((entries, cluster.metric(node, bytes, &[]).await?))
}

/// Until a node's log grows by ticks alone.
async fn until_log_is_idle(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    // Longer than the leader takes to start work on a barrier.
    const QUIET: Duration = Duration::from_millis(1500);
    cluster
        .until("the log is idle", async || {
            let before = log_of(cluster, node).await;
            tokio::time::sleep(QUIET).await;
            let (Ok(before), Ok(now)) = (before, log_of(cluster, node).await) else {
                return false;
            };
            now.1 - before.1 <= (now.0 - before.0) * TICK_BYTES
        })
        .await
}

async fn set_all(sets: impl IntoIterator<Item = Set>) -> anyhow::Result<()> {
    let sets = stream::iter(sets).map(Ok);
    let set = |set: Set| async move { set.timeout(MINUTE).await.map(drop) };
    Ok(sets.try_for_each_concurrent(SETS, set).await?)
}

async fn hand_over(cluster: &Cluster) -> anyhow::Result<()> {
    let (leader, terms) = (cluster.leader().await?, cluster.terms().await?);
    let client = cluster.client(leader);
    client.cluster().transfer_leader(None).await?;
    cluster
        .until("another leads", async || {
            let now = cluster.terms().await;
            now.is_ok_and(|now| now > terms) && cluster.leader().await.is_ok()
        })
        .await
}

// ---- what it costs ----

/// A third of the keys change with each call, a third never do, and a third do not exist.
fn mixed() -> Behaviour {
    Behaviour::compute(
        |path, call| match path.bytes().map(u32::from).sum::<u32>() % 3 {
            0 => Answer::text(call.to_string()),
            1 => Answer::text("always the same"),
            _ => Answer::status(404),
        },
    )
}

/// Reads all keys on all nodes, and never finds one cold.
async fn read_all(wires: &[Wire], keys: u64) -> anyhow::Result<()> {
    use v1::State::{Fresh, Negative, Stale};
    for n in 0..keys {
        let key = format!("user/{n}");
        for (state, value) in try_join_all(wires.iter().map(|wire| wire.read(&key))).await? {
            let is_warm = matches!(state, Fresh | Stale | Negative);
            ensure!(is_warm, "{key} is {state:?}: {value}");
        }
    }
    Ok(())
}

/// The test moves the clock, so each key is due exactly once in each round. The simulation's
/// `upstream` workload checks the intervals when a transfer interrupts fetches.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p5_no_redundant_fetch_across_leader_transfer() -> anyhow::Result<()> {
    const KEYS: u64 = 50;
    const COMMITTED: [&str; 3] = ["stored", "revalidated", "negative"];
    let origin = Origin::start().await?;
    origin.respond(mixed());
    let policy = ", ttl: 1h, negative_ttl: 45min, min_refresh_interval: 1s, refresh: on_access";
    let cluster = in_process()
        .in_memory()
        .extra(users(&origin, "", policy))
        .start()
        .await?;
    let wires = cluster.wires()?;
    for round in 1..=5 {
        read_all(&wires, KEYS).await?;
        let calls = round * KEYS;
        let all_are_committed = async || {
            let commits = commits(&cluster, &COMMITTED).await;
            commits.is_ok_and(|commits| commits >= calls as f64)
        };
        cluster
            .until("each call has brought something", all_are_committed)
            .await?;
        if round % 2 == 0 {
            hand_over(&cluster).await?;
        }
        read_all(&wires, KEYS).await?;
        origin.idle().await?;
        assert_eq!(origin.calls(), calls, "in round {round}");
        // The jump can cause an election, after which the fetches in flight would be repeated.
        cluster.client(0).upstreams().pause("users").await?;
        cluster.advance(50 * MINUTE).await?;
        cluster.settle().await?;
        cluster.client(0).upstreams().resume("users").await?;
    }
    cluster.stop().await
}

/// Be it that the upstream says so, or that it sends the same once more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revalidation_writes_a_small_log_record() -> anyhow::Result<()> {
    const KEYS: usize = 300;
    /// Of one revalidation, beside its key.
    const RECORD_BYTES: usize = 128;
    const KEY_BYTES: usize = "user/000".len();
    /// Of the ticks meanwhile.
    const TICKS_BYTES: f64 = 60.0 * TICK_BYTES;
    let origin = Origin::start().await?;
    let value = Answer::text("a value of some length ".repeat(50)).header("etag", "\"1\"");
    origin.respond(Behaviour::Answer(value.clone()));
    let policy = ", ttl: 1h, refresh: always";
    let cluster = cluster(users(&origin, "", policy)).await?;
    let client = cluster.client(cluster.follower().await?);
    let keys = (0..KEYS).map(|n| format!("user/{n:03}"));
    for key in keys {
        stored(&client, &key).await?;
    }
    let unchanged = Answer::new(304, "text/plain", "").header("etag", "\"1\"");
    origin.respond(Behaviour::compute(move |path, _| {
        match path.ends_with(['0', '2', '4', '6', '8']) {
            true => unchanged.clone(),
            false => value.clone(),
        }
    }));

    let leader = cluster.leader().await?;
    until_log_is_idle(&cluster, leader).await?;
    let revalidated = async || commits(&cluster, &["revalidated"]).await;
    let (before, (_, bytes)) = (revalidated().await?, log_of(&cluster, leader).await?);
    cluster.advance(50 * MINUTE).await?;
    cluster
        .until("all are found to be the same", async || {
            let now = revalidated().await;
            now.is_ok_and(|now| now - before >= KEYS as f64)
        })
        .await?;
    let written = log_of(&cluster, leader).await?.1 - bytes;
    let revalidated = revalidated().await? - before;
    println!("{revalidated} revalidations, {written} bytes");
    let allowed = revalidated * (RECORD_BYTES + KEY_BYTES) as f64 + TICKS_BYTES;
    ensure!(written <= allowed, "{written} bytes, {allowed} may be");
    // Else nothing was counted.
    ensure!(written >= revalidated * KEY_BYTES as f64, "{written} bytes");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tag_of_many_entries_is_invalidated_by_one_small_record() -> anyhow::Result<()> {
    const BYTES: usize = 256;
    const SAMPLED: usize = 101;
    const TAG: &str = "many";
    let entries = from_environment("HOLDFAST_ENTRIES").unwrap_or(ENTRIES);
    let cluster = in_process().in_memory().start().await?;
    let leader = cluster.leader().await?;
    let client = cluster.client(leader);
    let set = |n| {
        let set = client.set(format!("entry/{n}"), "v").tag(TAG);
        set.ttl(60 * MINUTE).stale_while_revalidate(60 * MINUTE)
    };
    set_all((0..entries).map(set)).await?;
    let replica = cluster.here(leader)?.replicas().replica(0);
    let replica = replica.context("the leader has no replica")?;
    let index = replica.log_last_index();
    let revision = client.token().revision(0);

    let done = client.invalidate_many(Scope::Tag(TAG.to_owned())).await?;
    assert_eq!(done.token.revision(0), revision + 1);
    // The leader updates the entries later, with further commands.
    let commands = logged_commands(&replica, index).await?;
    drop(replica);
    let mut barriers = commands
        .iter()
        .filter(|command| matches!(command.op, Some(Op::AddBarrier(_))));
    let barrier = barriers.next().context("the log has no barrier")?;
    ensure!(barrier.encoded_len() <= BYTES, "{barrier:?}");
    assert_eq!(barriers.count(), 0);

    let nodes: Vec<Client> = (0..cluster.len())
        .map(|node| cluster.client(node))
        .collect();
    let reads = (0..entries).step_by(SAMPLED).map(|n| {
        let get = nodes[n % nodes.len()].get(format!("entry/{n}"));
        get.token(done.token.clone()).into_future()
    });
    for found in try_join_all(reads).await? {
        ensure!(found.answer.state == State::Stale, "{:?}", found.answer);
    }
    cluster.stop().await
}

/// Who leads next does not begin anew.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_upstream_bounds_calls_and_log_growth() -> anyhow::Result<()> {
    /// Unless `HOLDFAST_KEYS` says; `make suite NAME=torture` says more.
    const KEYS: usize = 5_000;
    /// Of the log, for each second.
    const RECORDS: f64 = 100.0;
    /// Less than a failure of one key takes.
    const RECORD_BYTES: f64 = 32.0;
    /// How long a breaker is open, and how many calls follow.
    const OPEN: Duration = Duration::from_secs(10);
    const PROBES: u64 = 3;
    let origin = Origin::start().await?;
    origin.respond(Behaviour::status(503));
    let policy = ", ttl: 10min, refresh: always";
    let cluster = in_process()
        .in_memory()
        .extra(users(&origin, "", policy))
        .start()
        .await?;
    let client = cluster.client(cluster.leader().await?);
    let keys: usize = from_environment("HOLDFAST_KEYS").unwrap_or(KEYS);
    set_all((0..keys).map(|n| client.set(format!("user/{n}"), "v"))).await?;

    info!("--- all of them come due");
    cluster.advance(9 * MINUTE).await?;
    until_breaker(&cluster, BreakerState::Open).await?;
    cluster.advance(MINUTE).await?;

    info!("--- the first minute is over");
    let probed = async |times: u32| {
        for _ in 0..times {
            let calls = origin.calls();
            cluster.advance(OPEN + SECOND).await?;
            origin.reached(calls + 1).await?;
            until_breaker(&cluster, BreakerState::Open).await?;
        }
        anyhow::Ok(())
    };

    let leader = cluster.leader().await?;
    let (from, before) = (cluster.clock.monotonic(), log_of(&cluster, leader).await?);
    probed(3).await?;
    let now = log_of(&cluster, leader).await?;
    let seconds = (cluster.clock.monotonic() - from).as_secs_f64();
    let (entries, bytes) = (now.0 - before.0, now.1 - before.1);
    println!("{entries} entries and {bytes} bytes in {seconds} s");
    // An entry may have many records.
    ensure!(
        entries < seconds * RECORDS && bytes < seconds * RECORDS * RECORD_BYTES,
        "{entries} entries and {bytes} bytes in {seconds} s"
    );

    info!("--- another leads");
    origin.idle().await?;
    let terms = cluster.terms().await?;
    let (calls, from) = (origin.calls(), cluster.clock.monotonic());
    hand_over(&cluster).await?;
    probed(2).await?;
    let calls = origin.calls() - calls;
    let elapsed = cluster.clock.monotonic() - from;
    let openings = 1 + elapsed.as_secs() / OPEN.as_secs();
    // An unplanned election can lose an uncommitted verdict, and the next leader probes again.
    let elections = cluster.terms().await?.saturating_sub(terms + 1);
    ensure!(
        (2..=(openings + elections) * PROBES).contains(&calls),
        "{calls} calls in {openings} openings and {elections} unplanned elections"
    );
    cluster.stop().await
}

// ---- while the upstream is gone ----

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_without_upstream_serves_stale_immediately() -> anyhow::Result<()> {
    let mut origin = Origin::start().await?;
    origin.respond(Behaviour::text("fetched"));
    let policy = ", ttl: 1min, stale_while_revalidate: 10min, stale_if_error: 1d";
    let mut cluster = cluster(users(&origin, "", policy)).await?;
    let client = cluster.client(0);
    stored(&client, "user/older").await?;
    origin.stop().await?;
    cluster.advance(15 * MINUTE).await?;
    client.set("user/newer", "set").await?;
    cluster.advance(2 * MINUTE).await?;
    for node in 0..cluster.len() {
        cluster.stop_node(node).await?;
    }

    cluster.start_together(&[0, 1, 2]).await?;
    // The scenario `restart_without_an_upstream_serves_stale_at_once` limits how long these take.
    let first_reads = (0..cluster.len()).map(async |node| {
        cluster.ready(node).await?;
        let wire = cluster.wire(node)?.once();
        anyhow::Ok(try_join_all([wire.read("user/older"), wire.read("user/newer")]).await?)
    });
    for read in try_join_all(first_reads).await? {
        let wanted = [
            (v1::State::StaleOnError, "fetched".to_owned()),
            (v1::State::Stale, "set".to_owned()),
        ];
        assert_eq!(read, wanted);
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_recovers_after_outage_outlasts_stale_windows() -> anyhow::Result<()> {
    const KEYS: usize = 5;
    let mut origin = Origin::start().await?;
    let value = Answer::text("v").header("etag", "\"1\"");
    origin.respond(Behaviour::Answer(value));
    let policy =
        ", ttl: 1min, stale_while_revalidate: 10min, stale_if_error: 1h, keep: 1d, refresh: always";
    let cluster = cluster(users(&origin, "", policy)).await?;
    let client = cluster.client(1);
    for n in 0..KEYS {
        stored(&client, &format!("user/{n}")).await?;
    }

    info!("--- the upstream is gone, for longer than anything is served");
    origin.stop().await?;
    for (minutes, state) in [(5, State::Stale), (54, State::StaleOnError)] {
        cluster.advance(minutes * MINUTE).await?;
        let served = client.get("user/0").await?.answer;
        ensure!(
            served.state == state && served.value.as_deref() == Some(b"v"),
            "{served:?}"
        );
    }
    cluster.advance(3 * MINUTE).await?;
    let error = client.get("user/0").await.unwrap_err();
    assert_eq!(error.reason(), reason::UPSTREAM_FAILED, "{error}");

    info!("--- it is back, and has nothing new");
    origin.respond(Behaviour::Answer(
        Answer::new(304, "text/plain", "").header("etag", "\"1\""),
    ));
    origin.restart()?;
    // By then all that is always refreshed is looked through again.
    cluster.advance(11 * MINUTE).await?;
    for n in 0..KEYS {
        cluster
            .until(&format!("user/{n} is there without a reader"), async || {
                let inspected = client.inspect(format!("user/{n}")).await;
                inspected.is_ok_and(|found| found.answer.state == State::Fresh)
            })
            .await?;
    }
    let found = client.get("user/0").await?.answer;
    ensure!(found.value.as_deref() == Some(b"v"), "{found:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_start_without_their_upstream_and_read_from_it_once_it_is_there() -> anyhow::Result<()>
{
    let mut origin = Origin::start().await?;
    origin.respond(Behaviour::text("there"));
    origin.stop().await?;
    // Which waits until all are ready.
    let cluster = cluster(users(&origin, "", ", ttl: 1h")).await?;
    let failures = || -> anyhow::Result<Vec<String>> {
        let listed = cluster.holdfast(2, &["upstream", "list", "-o", "json"])?;
        let listed: Value = serde_json::from_slice(&listed.stdout)?;
        let nodes = listed["upstreams"][0]["nodes"].as_array();
        let failures = nodes.context("its nodes")?.iter().filter_map(|node| {
            let class = node["last_failure"]["class"].as_str()?;
            (node["calls_failed"].as_u64()? > 0).then(|| class.to_owned())
        });
        Ok(failures.collect())
    };
    assert_eq!(failures()?, [""; 0], "nobody has asked it");
    let client = cluster.client(1);
    let error = client.get("user/7").await.unwrap_err();
    assert_eq!(error.reason(), reason::UPSTREAM_FAILED, "{error}");
    let failures = failures()?;
    ensure!(failures.contains(&"CONNECT".to_owned()), "{failures:?}");

    origin.restart()?;
    cluster
        .until("its value is read", async || {
            let read = client.get("user/7").await;
            read.is_ok_and(|found| found.answer.value.as_deref() == Some(b"there"))
        })
        .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_reader_uses_the_reloaded_upstream() -> anyhow::Result<()> {
    let (old, new) = (Origin::start().await?, Origin::start().await?);
    let gate = Gate::closed();
    old.respond(Behaviour::text("old").after(&gate));
    new.respond(Behaviour::text("new"));
    let extra = format!(
        "upstreams: {{old: {{http: {{url: \"{}\"}}, fetch_timeout: 60s, max_concurrent: 1}}, new: {{http: {{url: \"{}\"}}}}}}\npolicies: [{{match: \"user/*\", upstream: old, ttl: 1h, hard_timeout: 60s}}]",
        old.url("/{1}"),
        new.url("/{1}"),
    );
    let cluster = processes()
        .in_memory()
        .nodes(1, 1)
        .extra(extra)
        .start()
        .await?;
    let client = cluster.client(0);
    let read = |key: &str| tokio::spawn(client.get(key).timeout(MINUTE).into_future());
    let in_flight = read("user/asked");
    old.reached(1).await?;
    let waiting = read("user/waiting");
    cluster
        .until("it waits for its turn", async || {
            let upstream = ["upstream=\"old\""];
            let waiting = cluster.metric(0, "holdfast_flights_waiting", &upstream);
            waiting.await.is_ok_and(|waiting| waiting == 1.0)
        })
        .await?;

    info!("--- the keys are moved to another upstream");
    change(&cluster, "upstream: old", "upstream: new")?;
    cluster.hang_up(0)?;
    until_reloaded(&cluster, 0, "taken", 1.0).await?;
    gate.open();
    for (read, wanted) in [(in_flight, "old"), (waiting, "new")] {
        let answer = read.await??.answer;
        let value = answer.value.as_deref();
        ensure!(value == Some(wanted.as_bytes()), "{wanted}: {answer:?}");
    }
    assert_eq!((old.calls_of("/waiting"), new.calls_of("/asked")), (0, 0));
    cluster.stop().await
}
