//! A node that has long had no leader: failover mode, its overlay, and requests that fail at once.

use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use holdfast_proto::{
    Token, reason,
    v1::{self, Consistency, OnBehind, State},
};
use holdfast_tests::{
    cluster::{Cluster, PATIENCE},
    origin::{Answer, Behaviour, Gate, Origin},
    wire::{Wire, WireError, state, text},
};
use tonic::Status;

use crate::{in_process, stored, users};

pub(super) const FAILOVER: &str = "failover: {after: 1s, max_bytes: 1MiB}";
/// Longer than a test waits, so a request that waits for its deadline fails the test.
const DEADLINE: Duration = Duration::from_secs(120);
const OVERLAY_BYTES: &str = "holdfast_failover_overlay_bytes";

/// Starts three nodes with failover mode, whose origin numbers its responses.
pub(super) async fn start(upstream: &str, policy: &str) -> anyhow::Result<(Origin, Cluster)> {
    let origin = Origin::start().await?;
    origin.respond(numbered());
    let policy = format!(", hard_timeout: 60s{policy}");
    let extra = format!("{}\n{FAILOVER}", users(&origin, upstream, &policy));
    let cluster = in_process().in_memory().extra(extra).start().await?;
    Ok((origin, cluster))
}

fn numbered() -> Behaviour {
    Behaviour::compute(|_, number| Answer::text(format!("call {number}")))
}

/// Stops all nodes but the first, and returns a client for it.
async fn lose_quorum(cluster: &mut Cluster) -> anyhow::Result<Wire> {
    for node in 1..cluster.len() {
        cluster.stop_node(node).await?;
    }
    Ok(cluster.wire(0)?.once().within(DEADLINE))
}

pub(super) async fn fail_over(cluster: &mut Cluster) -> anyhow::Result<Wire> {
    let wire = lose_quorum(cluster).await?;
    until_metric(cluster, "holdfast_failover_active", 1.0).await?;
    // The nodes' last election may still count as under way, and a write waits for its end.
    refusal(wire.set("probe", "", None)).await?;
    Ok(wire)
}

pub(super) async fn until_metric(cluster: &Cluster, name: &str, wanted: f64) -> anyhow::Result<()> {
    let has_value = async || {
        let value = cluster.metric(0, name, &[]).await;
        value.is_ok_and(|value| value == wanted)
    };
    cluster.until(name, has_value).await
}

fn request(key: &str) -> v1::GetRequest {
    v1::GetRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

async fn answer(wire: &Wire, key: &str) -> anyhow::Result<v1::Answer> {
    let response = wire.send_get(request(key)).await?;
    response.answer.context("no answer")
}

/// Returns a token of a session that has seen writes which no node has.
pub(super) fn ahead_of(token: &Bytes) -> anyhow::Result<Bytes> {
    let mut token = Token::decode(token).ok().flatten().context("no token")?;
    token.see(0, 1 << 44);
    Ok(token.encode())
}

/// Returns the error of a call that must fail long before its deadline.
async fn refusal<T>(call: impl Future<Output = Result<T, Status>>) -> anyhow::Result<WireError> {
    let result = tokio::time::timeout(PATIENCE, call).await;
    let status = result.context("the call waits")?.err();
    Ok(WireError::of(&status.context("the call succeeded")?))
}

fn check_leaderless(error: &WireError, wanted: &str, at_least_ms: u64) -> anyhow::Result<()> {
    let leaderless_ms = error.metadata(reason::LEADERLESS_MS).parse::<u64>();
    ensure!(
        error.reason == wanted && leaderless_ms.is_ok_and(|ms| ms >= at_least_ms),
        "{error:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p5_failover_fetches_a_missing_key_once_and_the_returning_leader_refreshes_it()
-> anyhow::Result<()> {
    let (origin, mut cluster) = start("", ", ttl: 1h").await?;
    let wire = fail_over(&mut cluster).await?;
    let answers = try_join_all((0..50).map(|_| answer(&wire, "user/7"))).await?;
    for answer in answers {
        ensure!(
            answer.state() == State::Fresh && !answer.stored && answer.version == 0,
            "{answer:?}"
        );
        ensure!(answer.ttl_ms.is_some_and(|ms| ms > 60_000), "{answer:?}");
    }
    assert_eq!(wire.read("user/7").await?.1, "call 1");
    assert_eq!(origin.calls(), 1);

    let bounded = v1::GetRequest {
        consistency: Consistency::Bounded.into(),
        max_staleness: Some(prost_types::Duration {
            seconds: 3_600,
            nanos: 0,
        }),
        on_behind: OnBehind::Serve.into(),
        ..request("user/7")
    };
    let linearizable = v1::GetRequest {
        consistency: Consistency::Linearizable.into(),
        ..request("user/7")
    };
    for strict in [bounded, linearizable] {
        let error = refusal(wire.send_get(strict)).await?;
        check_leaderless(&error, reason::NO_LEADER, 1_000)?;
    }

    cluster.start_together(&[1, 2]).await?;
    until_metric(&cluster, "holdfast_failover_active", 0.0).await?;
    until_metric(&cluster, OVERLAY_BYTES, 0.0).await?;
    let is_refreshed = async || {
        let read = wire.read("user/7").await;
        read.is_ok_and(|(state, value)| state == State::Fresh && value != "call 1")
    };
    cluster.until("the leader refreshes", is_refreshed).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p3_failover_keeps_refreshing_and_keeps_the_value_when_the_upstream_fails()
-> anyhow::Result<()> {
    let (origin, mut cluster) = start("", ", ttl: 1s, stale_while_revalidate: 1h").await?;
    stored(&cluster.client(0), "user/7").await?;
    let wire = fail_over(&mut cluster).await?;

    let gate = Gate::closed();
    origin.respond(Behaviour::text("first").after(&gate));
    let old = answer(&wire, "user/7").await?;
    ensure!(old.stored, "the read waited for the upstream: {old:?}");
    gate.open();
    for value in ["first", "second"] {
        origin.respond(Behaviour::text(value));
        let is_served = async || {
            let read = answer(&wire, "user/7").await;
            read.is_ok_and(|read| !read.stored && read.value.as_deref() == Some(value.as_bytes()))
        };
        cluster.until(value, is_served).await?;
    }

    origin.respond(Behaviour::status(503));
    let has_failed = async || {
        let read = answer(&wire, "user/7").await;
        read.is_ok_and(|read| read.last_error.is_some_and(|error| error.status == 503))
    };
    cluster.until("the failure is reported", has_failed).await?;
    assert_eq!(wire.read("user/7").await?.1, "second");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_serves_a_session_that_is_ahead_unless_it_asks_to_fail() -> anyhow::Result<()> {
    let (_origin, mut cluster) = start("", "").await?;
    let seen = cluster.wire(0)?.set("k", "old", None).await?.token;
    let applied = cluster.wire(0)?;
    applied.get("k", Consistency::Linearizable, &seen).await?;
    let wire = fail_over(&mut cluster).await?;

    let is_stale = |read: &v1::GetResponse| read.replica.as_ref().is_some_and(|at| at.stale);
    let level = wire.get("k", Consistency::Session, &seen).await?;
    ensure!(!is_stale(&level), "{level:?}");
    let token = ahead_of(&seen)?;
    for (key, value) in [("k", "old"), ("user/7", "call 1")] {
        let read = wire.get(key, Consistency::Session, &token).await?;
        ensure!(is_stale(&read) && text(&read) == value, "{read:?}");
    }
    let leased = v1::GetRequest {
        token: token.clone(),
        lease: true,
        ..request("k")
    };
    let read = wire.send_get(leased).await?;
    ensure!(is_stale(&read) && text(&read) == "old", "{read:?}");

    let strict = v1::GetRequest {
        token,
        on_behind: OnBehind::Error.into(),
        ..request("k")
    };
    let error = refusal(wire.send_get(strict)).await?;
    check_leaderless(&error, reason::BEHIND, 1_000)?;
    let error = refusal(wire.set("k", "new", None)).await?;
    check_leaderless(&error, reason::NO_LEADER, 1_000)?;
    assert_eq!(error.metadata(reason::APPLIED), reason::APPLIED_NO);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_honours_no_store_and_caches_not_found() -> anyhow::Result<()> {
    let (origin, mut cluster) = start("", ", ttl: 1h, negative_ttl: 1min").await?;
    stored(&cluster.client(0), "user/private").await?;
    let wire = fail_over(&mut cluster).await?;

    let private = Answer::text("private").header("cache-control", "no-store");
    origin.respond_at("/private", Behaviour::Answer(private));
    let before = origin.calls_of("/private");
    for no_cache in [true, false, false] {
        let get = v1::GetRequest {
            no_cache,
            ..request("user/private")
        };
        assert_eq!(text(&wire.send_get(get).await?), "private");
    }
    assert_eq!(origin.calls_of("/private"), before + 3);

    origin.respond_at("/gone", Behaviour::status(404));
    for _ in 0..3 {
        let read = wire.send_get(request("user/gone")).await?;
        assert_eq!(state(&read), State::Negative);
    }
    assert_eq!(origin.calls_of("/gone"), 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p10_failover_stays_within_its_memory_and_the_upstreams_limits() -> anyhow::Result<()> {
    const VALUE_BYTES: usize = 100_000;
    let (origin, mut cluster) = start(", max_concurrent: 2", ", ttl: 1h").await?;
    let large = Behaviour::text("v".repeat(VALUE_BYTES));
    origin.respond(large.delayed(Duration::from_millis(20)));
    let wire = fail_over(&mut cluster).await?;

    let keys: Vec<String> = (0..30).map(|n| format!("user/{n}")).collect();
    for read in try_join_all(keys.iter().map(|key| answer(&wire, key))).await? {
        assert_eq!(read.value.map(|value| value.len()), Some(VALUE_BYTES));
    }
    assert_eq!(origin.calls(), 30);
    ensure!(origin.calls_open_max() <= 2, "too many concurrent calls");
    let mut kept = 0;
    for key in &keys {
        let cached = v1::GetRequest {
            only_if_cached: true,
            ..request(key)
        };
        kept += usize::from(state(&wire.send_get(cached).await?) == State::Fresh);
    }
    assert_eq!(kept, (1 << 20) / VALUE_BYTES);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_opens_a_breaker_of_its_own() -> anyhow::Result<()> {
    let (origin, mut cluster) = start(", breaker: {calls: 3}", "").await?;
    origin.respond(Behaviour::status(503));
    let wire = fail_over(&mut cluster).await?;
    let mut number = 0;
    let is_open = async || {
        number += 1;
        let error = refusal(wire.send_get(request(&format!("user/{number}")))).await;
        error.is_ok_and(|error| error.metadata(reason::CLASS) == "BREAKER")
    };
    cluster.until("the breaker opens", is_open).await?;
    origin.respond(numbered());
    let is_served = async || answer(&wire, "user/other").await.is_ok();
    cluster.until("a probe succeeds", is_served).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_leaves_a_paused_upstream_alone() -> anyhow::Result<()> {
    let (origin, mut cluster) = start("", "").await?;
    cluster.client(0).upstreams().pause("users").await?;
    let (applied, no_token) = (cluster.wire(0)?, Bytes::new());
    applied
        .get("k", Consistency::Linearizable, &no_token)
        .await?;
    let wire = fail_over(&mut cluster).await?;
    let error = refusal(wire.send_get(request("user/7"))).await?;
    assert_eq!(error.metadata(reason::CLASS), "PAUSED");
    assert_eq!(origin.calls(), 0);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_failover_requests_that_need_a_long_lost_leader_fail_at_once() -> anyhow::Result<()>
{
    let origin = Origin::start().await?;
    let setup = in_process().in_memory().extra(users(&origin, "", ""));
    let mut cluster = setup.start().await?;
    let seen = cluster.wire(0)?.set("k", "old", None).await?.token;
    let wire = lose_quorum(&mut cluster).await?;
    until_metric(&cluster, "holdfast_has_leader", 0.0).await?;

    // This write waits for an election, but not until its deadline.
    let error = refusal(wire.set("k", "new", None)).await?;
    check_leaderless(&error, reason::NO_LEADER, 1_500)?;
    assert_eq!(error.metadata(reason::APPLIED), reason::APPLIED_NO);
    let ahead = ahead_of(&seen)?;
    let has_given_up = async || {
        let error = refusal(wire.get("k", Consistency::Session, &ahead)).await;
        error.is_ok_and(|error| !error.metadata(reason::LEADERLESS_MS).is_empty())
    };
    cluster.until("reads stop waiting", has_given_up).await?;
    for (key, consistency, token, wanted) in [
        ("k", Consistency::Linearizable, &seen, reason::NO_LEADER),
        ("k", Consistency::Session, &ahead, reason::BEHIND),
        ("user/7", Consistency::Local, &seen, reason::NO_LEADER),
    ] {
        let error = refusal(wire.get(key, consistency, token)).await?;
        check_leaderless(&error, wanted, 10_000)?;
    }
    assert_eq!(origin.calls(), 0);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_keeps_to_the_upstreams_rate_limit() -> anyhow::Result<()> {
    let (origin, mut cluster) = start(", rate_limit: 20/s", ", ttl: 1h").await?;
    let wire = fail_over(&mut cluster).await?;
    let keys: Vec<String> = (0..60).map(|n| format!("user/{n}")).collect();
    let began = cluster.clock.monotonic();
    for read in try_join_all(keys.iter().map(|key| answer(&wire, key))).await? {
        assert_eq!(read.state(), State::Fresh);
    }
    // Three seconds, less the calls that may start at once.
    let took = cluster.clock.monotonic() - began;
    ensure!(took >= Duration::from_millis(2_500), "{took:?}");
    assert_eq!(origin.calls(), 60);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_serves_every_shard_and_marks_only_the_one_that_is_behind() -> anyhow::Result<()> {
    const SHARDS: u32 = 4;
    let origin = Origin::start().await?;
    origin.respond(numbered());
    let users = users(&origin, "", ", ttl: 1h, hard_timeout: 60s");
    let setup = in_process().in_memory().shards(SHARDS);
    let mut cluster = setup.extra(format!("{users}\n{FAILOVER}")).start().await?;
    let (applied, no_token) = (cluster.wire(0)?, Bytes::new());
    applied.set("k", "old", None).await?;
    let read = applied.get("k", Consistency::Linearizable, &no_token);
    let ahead = ahead_of(&read.await?.token)?;
    let wire = lose_quorum(&mut cluster).await?;
    until_metric(&cluster, "holdfast_failover_active", f64::from(SHARDS)).await?;

    let keys: Vec<String> = (0..40).map(|n| format!("user/{n}")).collect();
    let batch = cluster.client(0).batch_get(&keys).timeout(PATIENCE);
    batch.await?;
    assert_eq!(origin.calls(), 40);
    let mut stale = 0;
    for key in &keys {
        let read = wire.get(key, Consistency::Session, &ahead).await?;
        assert_eq!(state(&read), State::Fresh);
        stale += usize::from(read.replica.is_some_and(|replica| replica.stale));
    }
    ensure!(0 < stale && stale < keys.len(), "{stale} stale reads");
    assert_eq!(origin.calls(), 40);

    cluster.start_together(&[1, 2]).await?;
    until_metric(&cluster, "holdfast_failover_active", 0.0).await?;
    until_metric(&cluster, OVERLAY_BYTES, 0.0).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_leader_refreshes_a_key_that_was_read_in_failover_mode() -> anyhow::Result<()> {
    let (origin, mut cluster) = start("", ", ttl: 1s, stale_while_revalidate: 1h").await?;
    origin.respond(Behaviour::text("new"));
    let (applied, no_token) = (cluster.wire(0)?, Bytes::new());
    applied.set("user/7", "old", None).await?;
    applied
        .get("k", Consistency::Linearizable, &no_token)
        .await?;
    // Unlike a Get, `inspect` neither counts as a read nor sees the overlay.
    let stored_version = async |wire: &Wire| {
        let inspected = wire.inspect("user/7").await.ok()?;
        inspected.entry.map(|entry| entry.version)
    };
    let wire = fail_over(&mut cluster).await?;
    let old = stored_version(&wire).await.context("the stored entry")?;
    let is_overlaid = async || answer(&wire, "user/7").await.is_ok_and(|read| !read.stored);
    cluster.until("the overlay has it", is_overlaid).await?;
    assert_eq!(stored_version(&wire).await, Some(old));

    cluster.start_together(&[1, 2]).await?;
    let is_refreshed = async || stored_version(&wire).await.is_some_and(|new| new > old);
    cluster.until("the leader refreshes", is_refreshed).await?;
    assert_eq!(wire.read("user/7").await?.1, "new");
    cluster.stop().await
}
