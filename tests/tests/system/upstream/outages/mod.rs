//! Every node treats a failing, hanging or paused upstream as such for all its keys. Also covers
//! the operator's status views and controls.

mod breaker;
mod late;
mod status;

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::join_all;
use holdfast_client::{BreakerState, Client, FetchOnMiss, State, Upstream};
use holdfast_proto::reason;
use holdfast_tests::{
    cluster::Cluster,
    origin::{Answer, Behaviour, Origin},
};
use serde_json::Value;
use tokio::time::sleep;

use crate::{cluster, stored, users};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// More than a breaker needs to see.
const KEYS: usize = 40;

pub(super) async fn listed(client: &Client) -> anyhow::Result<Upstream> {
    let listed = client.upstreams().list().await?;
    listed.into_iter().next().context("no upstream")
}

/// On every node.
pub(crate) async fn until_listed(
    cluster: &Cluster,
    is_wanted: impl Fn(&Upstream) -> bool,
) -> anyhow::Result<()> {
    for node in 0..3 {
        cluster
            .until(&format!("node {node} knows of the upstream"), async || {
                let listed = listed(&cluster.client(node)).await;
                listed.is_ok_and(|upstream| is_wanted(&upstream))
            })
            .await?;
    }
    Ok(())
}

pub(crate) async fn until_breaker(cluster: &Cluster, wanted: BreakerState) -> anyhow::Result<()> {
    until_listed(cluster, |upstream| upstream.breaker == wanted).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_breaker_blocks_all_keys_until_recovery() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("good"));
    let policy = ", ttl: 1min, stale_while_revalidate: 0s, stale_if_error: 1d, soft_timeout: 4s";
    let cluster = cluster(users(&origin, "", policy)).await?;
    let clients: Vec<Client> = (0..3).map(|node| cluster.client(node)).collect();
    stored(&clients[0], "user/kept").await?;
    origin.respond(Behaviour::status(503));
    let misses = (0..KEYS).map(|n| clients[n % 3].get(format!("user/{n}")).into_future());
    let failed = join_all(misses)
        .await
        .iter()
        .filter(|read| read.is_err())
        .count();
    assert_eq!(failed, KEYS);
    until_breaker(&cluster, BreakerState::Open).await?;
    // The longer it fails the longer it is left alone: for a second at first.
    cluster.advance(MINUTE).await?;
    cluster
        .until("it is probed, and left alone for ten seconds", async || {
            let _ = clients[0].get("user/probe").await;
            let listed = listed(&clients[0]).await;
            listed.is_ok_and(|upstream| upstream.breaker == BreakerState::Open)
        })
        .await?;
    until_breaker(&cluster, BreakerState::Open).await?;
    // After that minute, each node learns again that any key fails. This also uses up the spot check.
    let calls = origin.calls();
    for n in 0..60 {
        ensure!(clients[n % 3].get(format!("user/later{n}")).await.is_err());
    }
    ensure!(
        origin.calls() <= calls + 9,
        "{} calls",
        origin.calls() - calls
    );

    let calls = origin.calls();
    for client in &clients {
        let error = client.get("user/another").await.unwrap_err();
        assert_eq!(error.reason(), reason::UPSTREAM_FAILED);
        ensure!(error.to_string().contains("BREAKER"), "{error}");
        let get = client.get("user/third").fetch_on_miss(FetchOnMiss::Async);
        let unwaited = get.await?.answer;
        let why = unwaited.last_error.map(|error| error.class);
        assert_eq!(
            (unwaited.state, unwaited.refreshing, why.as_deref()),
            (State::Placeholder, false, Some("BREAKER"))
        );
    }
    assert_eq!(origin.calls(), calls);

    // A value past its windows for waiting is given at once, whoever is asked.
    let value = clients[1].get("user/kept").await?.answer;
    assert_eq!(value.state, State::StaleOnError);
    // It says why there is none better: its own failure, or that nobody asks.
    let error = value.last_error.context("why it is stale")?;
    ensure!(
        ["STATUS", "BREAKER"].contains(&error.class.as_str()),
        "{error:?}"
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn breaker_closes_and_overdue_keys_refresh() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, call| Answer::text(call.to_string())));
    let policy = ", ttl: 10min, refresh: always, retry_base: 1s, retry_cap: 2s";
    let cluster = cluster(users(&origin, "", policy)).await?;
    // A follower may report its reads after the breaker has opened, and one reader is let through by lot.
    let client = cluster.client(cluster.leader().await?);
    let keys: Vec<String> = (0..KEYS).map(|n| format!("user/{n}")).collect();
    let fetched = keys.iter().map(|key| client.get(key).into_future());
    for read in join_all(fetched).await {
        read?;
    }
    origin.respond(Behaviour::status(500));
    cluster.advance(11 * MINUTE).await?;
    until_breaker(&cluster, BreakerState::Open).await?;
    let open_calls = origin.calls();
    sleep(SECOND).await;
    ensure!(
        origin.calls() <= open_calls + 3,
        "nobody asks while it is open"
    );

    origin.respond(Behaviour::text("good again"));
    cluster.advance(11 * SECOND).await?;
    until_breaker(&cluster, BreakerState::Closed).await?;
    cluster
        .until("all of them are refreshed", async || {
            for key in &keys {
                let inspected = client.inspect(key).await;
                if !inspected.is_ok_and(|found| found.answer.state == State::Fresh) {
                    return false;
                }
            }
            true
        })
        .await?;
    cluster.stop().await
}

/// The first few find out; the others do not wait, though each has a key of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upstream_that_hangs_keeps_a_few_readers_waiting_and_no_more() -> anyhow::Result<()> {
    const READERS: usize = 60;
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("good"));
    let policy = ", ttl: 1min, stale_while_revalidate: 0s, stale_if_error: 1d, soft_timeout: 1s";
    let limits = ", fetch_timeout: 60s, max_concurrent: 200";
    let cluster = cluster(users(&origin, limits, policy)).await?;
    let client = cluster.client(2);
    for n in 0..READERS {
        stored(&client, &format!("user/{n}")).await?;
    }
    origin.respond(Behaviour::Hang);
    cluster.advance(2 * MINUTE).await?;
    let waited = async || {
        let why = ["why=\"soft_timeout\""];
        let waited = cluster.metric(2, "holdfast_reads_waited_total", &why);
        anyhow::Ok(waited.await? as usize)
    };
    let (before, began) = (waited().await?, cluster.clock.monotonic());
    for n in 0..READERS {
        let answer = client.get(format!("user/{n}")).await?.answer;
        ensure!(answer.state == State::StaleOnError, "{answer:?}");
    }
    let waited = waited().await? - before;
    // Three find it slow; after that one in ten seconds, as long as each waits for one.
    let allowed = 3 + 1 + (cluster.clock.monotonic() - began).as_secs() as usize / 10;
    ensure!(waited <= allowed, "{waited} waited, {allowed} may");
    ensure!(waited <= READERS / 2, "{waited} of {READERS} waited");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_upstream_gets_no_calls_until_resumed() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, call| Answer::text(call.to_string())));
    let policy = ", ttl: 10min, refresh: always, stale_while_revalidate: 1h";
    let cluster = cluster(users(&origin, "", policy)).await?;
    let client = cluster.client(0);
    stored(&client, "user/7").await?;
    let run = |arguments: &[&str]| -> anyhow::Result<(i32, String, String)> {
        let output = cluster.holdfast(2, arguments)?;
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        let code = output.status.code().unwrap_or(-1);
        Ok((code, text(&output.stdout), text(&output.stderr)))
    };
    let paused = run(&["upstream", "pause", "users"])?;
    ensure!(paused.0 == 0, "{paused:?}");
    until_listed(&cluster, |upstream| upstream.paused).await?;
    let calls = origin.calls();
    cluster.advance(11 * MINUTE).await?;
    let stale = client.get("user/7").await?.answer;
    let why = stale.last_error.map(|error| error.class);
    assert_eq!(
        (stale.state, why.as_deref()),
        (State::Stale, Some("PAUSED"))
    );
    let error = client.get("user/8").await.unwrap_err();
    ensure!(error.to_string().contains("PAUSED"), "{error}");
    let (code, refreshed, _) = run(&["refresh", "user/7", "--wait", "-o", "json"])?;
    let refreshed: Value = serde_json::from_str(&refreshed)?;
    assert_eq!((code, &refreshed["failed"]), (4, &1.into()));
    assert_eq!(refreshed["last_error"]["class"], "PAUSED");
    sleep(SECOND).await;
    assert_eq!(origin.calls(), calls);

    assert_eq!(run(&["upstream", "resume", "users"])?.0, 0);
    cluster
        .until("what came due meanwhile is refreshed", async || {
            let inspected = client.inspect("user/7").await;
            inspected.is_ok_and(|found| found.answer.state == State::Fresh)
        })
        .await?;
    let (code, _, error) = run(&["upstream", "pause", "nobody"])?;
    ensure!(code == 2 && error.contains("nobody"), "{code}: {error}");
    let (code, shown, _) = run(&["upstream", "show", "users", "-o", "json"])?;
    let shown: Value = serde_json::from_str(&shown)?;
    assert_eq!((code, &shown["paused"]), (0, &false.into()));
    assert_eq!(shown["breaker"], "CLOSED");
    let called = shown["nodes"].as_array().context("nodes")?;
    ensure!(
        called.iter().any(|at| !at["last_success"].is_null()),
        "{shown}"
    );
    cluster.stop().await
}

/// Its class and status, when it is tried again, and the key unless the policy hides it; nothing of
/// what the upstream said, nor of what it was asked with.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_fetch_gets_a_line_in_the_log() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let secret = Answer::new(503, "text/plain", "the upstream's own words");
    origin.respond(Behaviour::Answer(secret));
    let url = origin.url("/{1}");
    let extra = format!(
        "upstreams: {{users: {{http: {{url: \"{url}\"}}}}}}\npolicies: [{{match: \"user/*\", upstream: users}}, {{match: \"hidden/*\", upstream: users, redact_keys: true}}]"
    );
    let cluster = crate::processes()
        .in_memory()
        .nodes(1, 1)
        .extra(extra)
        .start()
        .await?;
    for key in ["user/shown", "hidden/nobodys-business"] {
        ensure!(cluster.client(0).get(key).await.is_err());
    }
    let log = cluster.until_logged(0, "xxh3:").await?;
    let lines: Vec<&str> = log
        .lines()
        .filter(|line| line.contains("a fetch failed"))
        .collect();
    assert_eq!(lines.len(), 2, "{log}");
    ensure!(
        lines[0].contains("user/shown") && lines[0].contains("status 503"),
        "{log}"
    );
    ensure!(lines[1].contains("xxh3:"), "{log}");
    for secret in ["nobodys-business", "own words"] {
        ensure!(!log.contains(secret), "{log}");
    }
    cluster.stop().await
}

/// Its readers have it, and each costs a call: who could raise the limit learns of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_value_too_large_to_store_gets_a_line_in_the_log_and_not_for_each_reader()
-> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("more than it may have"));
    let setup = crate::processes().in_memory().nodes(1, 1);
    let extra = users(&origin, "", ", max_value_bytes: 8B");
    let cluster = setup.extra(extra).start().await?;
    let client = cluster.client(0);
    for reads in 1..=7 {
        let answer = client.get("user/7").await?.answer;
        ensure!(answer.is_hit() && !answer.stored, "{answer:?}");
        ensure!(
            origin.calls() >= reads,
            "{} calls for {reads} reads",
            origin.calls()
        );
        // Until then, the next read would share its answer.
        cluster
            .until("the flight has ended", async || {
                let inspected = client.inspect("user/7").await;
                inspected.is_ok_and(|inspected| !inspected.answer.refreshing)
            })
            .await?;
    }
    cluster.run_background_tasks().await?;
    let log = cluster.log_of(0);
    let warnings = |line: &&str| line.contains("too large to store") && line.contains("user/7");
    let (warnings, calls) = (log.lines().filter(warnings).count(), origin.calls());
    assert_eq!(warnings as u32, calls.ilog2() + 1, "of 1, 2, 4, …: {log}");
    let inspected = client.inspect("user/7").await?;
    ensure!(inspected.entry.is_none() && inspected.answer.last_error.is_some());
    let why = inspected.why;
    ensure!(why.iter().any(|why| why.contains("TOO_LARGE")), "{why:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_refetches_fresh_keys_and_optionally_waits() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, call| Answer::text(call.to_string())));
    let policy = ", ttl: 1h, tags: [\"users\"]";
    let cluster = cluster(users(&origin, "", policy)).await?;
    let (client, terms) = (cluster.client(1), cluster.terms().await?);
    for n in 0..5 {
        stored(&client, &format!("user/{n}")).await?;
    }
    client.set("plain", "mine").tag("users").await?;
    let before = client.get("user/1").await?.answer;
    let one = client.refresh("user/1").wait().await?;
    assert_eq!((one.keys, one.refreshed, one.failed), (1, 1, 0));
    // The session has seen it, also where this node has not.
    assert_ne!(client.get("user/1").await?.answer.value, before.value);
    // One that is not stored yet.
    assert_eq!(client.refresh("user/new").wait().await?.refreshed, 1);
    stored(&client, "user/new").await?;
    cluster.check_calls(origin.calls(), 7, terms).await?;

    let many = client
        .refresh_many(holdfast_client::Scope::Tag("users".into()))
        .wait()
        .await?;
    assert_eq!((many.keys, many.refreshed, many.failed), (6, 6, 0));
    let calls = origin.calls();
    let behind = client
        .refresh_many(holdfast_client::Scope::Prefix("user/".into()))
        .await?;
    assert_eq!((behind.keys, behind.refreshed), (6, 0));
    origin.reached(calls + 6).await?;
    let error = client.refresh("plain").await.unwrap_err();
    assert_eq!(error.reason(), reason::INVALID_FIELD);
    cluster.stop().await
}
