//! Upstreams that limit how often they may be called, or how many tokens a client may have.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use futures::future::join_all;
use holdfast_client::{BreakerState, Consistency};
use holdfast_config::Config;
use holdfast_tests::{
    cluster::Cluster,
    origin::{Answer, Behaviour, Origin},
};

use super::{
    outages::until_breaker,
    shards::{keys_of, three_leaders},
};
use crate::{in_process, stored, users};

const PATIENCE: Duration = Duration::from_secs(60);
const FAILOVER: &str = "failover: {after: 1s}";

/// Returns `count` keys of each of the three shards, taking the shards in turn.
async fn spread_keys(cluster: &Cluster, count: usize) -> anyhow::Result<Vec<String>> {
    let mut shards = Vec::new();
    for shard in 0..3 {
        shards.push(keys_of(cluster, shard, count).await?);
    }
    let keys = (0..3 * count).map(|n| shards[n % 3][n / 3].clone());
    Ok(keys.collect())
}

async fn until_node_0_has(cluster: &Cluster, metric: &str, wanted: f64) -> anyhow::Result<()> {
    let has_value = async || {
        let value = cluster.metric(0, metric, &[]).await;
        value.is_ok_and(|value| value == wanted)
    };
    cluster.until(metric, has_value).await
}

/// Leaves node 0 alone, serving all shards in failover mode.
async fn cut_off(cluster: &mut Cluster) -> anyhow::Result<()> {
    for node in 1..3 {
        if cluster.is_running(node) {
            cluster.stop_node(node).await?;
        }
    }
    until_node_0_has(cluster, "holdfast_failover_active", 3.0).await
}

async fn ensure_held(cluster: &Cluster, keys: &[String]) -> anyhow::Result<()> {
    for key in keys {
        let read = cluster.client(0).get(key).timeout(PATIENCE).await;
        let error = read.err().context("the read was refused")?.to_string();
        ensure!(error.contains("BREAKER"), "{error}");
    }
    Ok(())
}

async fn throttled(status: u16) -> anyhow::Result<(Origin, Cluster, Vec<String>)> {
    let origin = Origin::start().await?;
    let answer = Answer::status(status).header("retry-after", "3600");
    origin.respond(Behaviour::Answer(answer));
    let rules = users(&origin, ", breaker: off", ", hard_timeout: 60s");
    let cluster = three_leaders(format!("{rules}\n{FAILOVER}")).await?;
    let keys = spread_keys(&cluster, 3).await?;
    Ok((origin, cluster, keys))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_holds_back_every_leader_and_its_successors() -> anyhow::Result<()> {
    let (origin, mut cluster, keys) = throttled(429).await?;
    let first = cluster.client(0).get(&keys[1]).timeout(PATIENCE).await;
    ensure!(first.is_err());
    until_breaker(&cluster, BreakerState::Open).await?;
    ensure_held(&cluster, &keys[3..]).await?;
    // Far beyond the longest backoff of a key.
    cluster.advance(Duration::from_secs(1_800)).await?;
    ensure_held(&cluster, &keys[3..]).await?;
    cluster.stop_node(2).await?;
    ensure_held(&cluster, &keys[3..]).await?;
    cut_off(&mut cluster).await?;
    ensure_held(&cluster, &keys[3..]).await?;
    assert_eq!(origin.calls(), 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_holds_back_a_node_in_failover_mode() -> anyhow::Result<()> {
    let (origin, mut cluster, keys) = throttled(403).await?;
    cut_off(&mut cluster).await?;
    let first = cluster.client(0).get(&keys[0]).timeout(PATIENCE).await;
    ensure!(first.is_err());
    ensure_held(&cluster, &keys[1..]).await?;
    assert_eq!(origin.calls(), 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resume_ends_the_hold_of_retry_after() -> anyhow::Result<()> {
    let (origin, cluster, keys) = throttled(429).await?;
    let client = cluster.client(0);
    ensure!(client.get(&keys[0]).timeout(PATIENCE).await.is_err());
    until_breaker(&cluster, BreakerState::Open).await?;
    origin.respond(Behaviour::text("v"));
    client.upstreams().resume("users").await?;
    until_breaker(&cluster, BreakerState::Closed).await?;
    client.get(&keys[1]).timeout(PATIENCE).await?;
    assert_eq!(origin.calls(), 2);
    cluster.stop().await
}

async fn read_all(cluster: &Cluster, keys: &[String], timeout: Duration) -> usize {
    let client = cluster.client(0);
    let reads = keys
        .iter()
        .map(|key| client.get(key).timeout(timeout).into_future());
    join_all(reads).await.iter().flatten().count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hourly_limit_allows_a_burst_and_outlasts_reloads_and_leaders() -> anyhow::Result<()> {
    const BRIEFLY: Duration = Duration::from_secs(1);
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("v"));
    let rules = users(&origin, ", rate_limit: 9/h", ", ttl: 5h, hard_timeout: 60s");
    let mut cluster = three_leaders(format!("{rules}\n{FAILOVER}")).await?;
    // One leader may use the whole burst.
    let burst = keys_of(&cluster, 1, 9).await?;
    let others: Vec<String> = (0..9).map(|n| format!("user/other-{n}")).collect();
    assert_eq!(read_all(&cluster, &burst, PATIENCE).await, 9);
    assert_eq!(read_all(&cluster, &others, BRIEFLY).await, 0);

    // Half of the burst has been refilled, but the hour's calls are used up.
    cluster.advance(Duration::from_secs(1_800)).await?;
    reload(&cluster)?;
    assert_eq!(read_all(&cluster, &others, BRIEFLY).await, 0);
    cluster.stop_node(2).await?;
    assert_eq!(read_all(&cluster, &others, BRIEFLY).await, 0);
    cut_off(&mut cluster).await?;
    assert_eq!(read_all(&cluster, &others[..3], BRIEFLY).await, 0);
    assert_eq!(origin.calls(), 9);

    // The other two nodes might be cut off too, so this one gets a third.
    cluster.clock.advance(Duration::from_secs(3_600));
    assert_eq!(read_all(&cluster, &others[..3], PATIENCE).await, 3);
    let one_more = ["user/last".to_owned()];
    assert_eq!(read_all(&cluster, &one_more, BRIEFLY).await, 0);
    assert_eq!(origin.calls(), 12);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_is_configurable_and_refills_at_the_rate() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("v"));
    let rules = users(
        &origin,
        ", rate_limit: 6/h, burst: 2",
        ", ttl: 5h, hard_timeout: 60s",
    );
    let cluster = in_process()
        .in_memory()
        .nodes(1, 1)
        .extra(rules)
        .start()
        .await?;
    let keys: Vec<String> = (0..3).map(|n| format!("user/{n}")).collect();
    assert_eq!(read_all(&cluster, &keys[..2], PATIENCE).await, 2);
    assert_eq!(
        read_all(&cluster, &keys[2..], Duration::from_secs(1)).await,
        0
    );
    cluster.advance(Duration::from_secs(600)).await?;
    assert_eq!(read_all(&cluster, &keys[2..], PATIENCE).await, 1);
    assert_eq!(origin.calls(), 3);
    cluster.stop().await
}

/// Reloads the unchanged configuration on every node.
fn reload(cluster: &Cluster) -> anyhow::Result<()> {
    for node in 0..cluster.len() {
        let file = Some(cluster.config_file(node));
        let config = Config::load(file, std::iter::empty(), &Default::default())?;
        cluster.here(node)?.reload(config)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn min_recheck_interval_bounds_no_cache_and_network_first() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::Answer(Answer::text("v").header("age", "900")));
    let policy = ", ttl: 5h, read: network_first, min_recheck_interval: 10min, \
                  soft_timeout: 60s, hard_timeout: 60s";
    let setup = in_process().in_memory().extra(users(&origin, "", policy));
    let cluster = setup.start().await?;
    stored(&cluster.client(0), "user/1").await?;
    for node in 0..3 {
        let client = cluster.client(node);
        let read = || client.get("user/1").consistency(Consistency::Linearizable);
        read().await?;
        read().no_cache().await?;
    }
    assert_eq!(origin.calls(), 1);

    cluster.advance(Duration::from_secs(601)).await?;
    cluster.client(1).get("user/1").no_cache().await?;
    assert_eq!(origin.calls(), 2);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_and_reloads_share_the_issuers_only_live_token() -> anyhow::Result<()> {
    let (origin, issuer) = (Origin::start().await?, Origin::start().await?);
    let live = Arc::new(AtomicU64::new(0));
    let (issued, accepted) = (live.clone(), live.clone());
    issuer.respond(Behaviour::compute(move |_, number| {
        issued.store(number, Ordering::SeqCst);
        Answer::json(format!(r#"{{"access_token": "t{number}"}}"#))
    }));
    origin.respond(Behaviour::by_request(move |request| {
        let wanted = format!("Bearer t{}", accepted.load(Ordering::SeqCst));
        if request.headers["authorization"] == wanted.as_str() {
            Answer::text("v")
        } else {
            Answer::status(401)
        }
    }));
    let secret = tempfile::NamedTempFile::new()?;
    std::fs::write(&secret, "hunter2")?;
    let rules = format!(
        "secrets: {{s: {{file: {:?}}}}}\n\
         upstreams: {{users: {{fetch_timeout: 60s, http: {{url: '{}', auth: {{oauth2: \
         {{token_url: '{}', client_id: me, client_secret: '${{secret:s}}'}}}}}}}}}}\n\
         policies: [{{match: 'user/*', upstream: users, ttl: 1h, hard_timeout: 60s}}]",
        secret.path(),
        origin.url("/{1}"),
        issuer.url("/token"),
    );
    let mut cluster = three_leaders(rules).await?;
    let keys = spread_keys(&cluster, 8).await?;
    assert_eq!(read_all(&cluster, &keys[..6], PATIENCE).await, 6);
    reload(&cluster)?;
    assert_eq!(read_all(&cluster, &keys[6..12], PATIENCE).await, 6);
    assert_eq!(issuer.calls(), 1);

    // Each revocation costs one new token, with all nodes and with one of them gone.
    for (keys, tokens) in [(&keys[12..18], 2), (&keys[18..], 3)] {
        cluster.advance(Duration::from_secs(60)).await?;
        live.store(0, Ordering::SeqCst);
        if tokens == 3 {
            cluster.stop_node(1).await?;
        }
        assert_eq!(read_all(&cluster, keys, PATIENCE).await, 6);
        assert_eq!(issuer.calls(), tokens);
    }
    cluster.stop().await
}
