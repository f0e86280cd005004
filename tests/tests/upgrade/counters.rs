//! Redis commands that read and write a key keep working while the cluster lacks transactions.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::ensure;
use holdfast_tests::{
    cluster::{PATIENCE, until},
    origin::{Behaviour, Origin},
};
use redis::{AsyncConnectionConfig, aio::MultiplexedConnection};
use tokio::task::JoinSet;

use super::{TODAY, earlier, lead, level_of, replace, setup, until_raised};

/// The increments that each stage of the upgrade must complete.
const INCREMENTS: usize = 200;

/// The state that the incrementing clients share.
#[derive(Default)]
struct Progress {
    acknowledged: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Progress {
    async fn advance(&self) -> anyhow::Result<()> {
        let count = || self.acknowledged.load(Ordering::Relaxed);
        let target = count() + INCREMENTS;
        until("the counter advances", async || count() >= target).await
    }
}

pub(super) async fn connect(address: SocketAddr) -> anyhow::Result<MultiplexedConnection> {
    let client = redis::Client::open(format!("redis://{address}"))?;
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(PATIENCE))
        .set_response_timeout(Some(PATIENCE));
    let connected = client.get_multiplexed_async_connection_with_config(&config);
    Ok(connected.await?)
}

/// Increments until it is stopped, and returns the replies.
async fn increment(address: SocketAddr, progress: Arc<Progress>) -> anyhow::Result<Vec<usize>> {
    let (mut connection, mut replies) = (connect(address).await?, Vec::new());
    let mut incr = redis::cmd("INCR");
    incr.arg("counter");
    while !progress.is_stopped.load(Ordering::Relaxed) {
        replies.push(incr.query_async::<usize>(&mut connection).await?);
        progress.acknowledged.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(replies)
}

async fn check_single_key_commands(address: SocketAddr) -> anyhow::Result<()> {
    let mut connection = connect(address).await?;
    for (line, wanted) in [
        ("SET k a XX", "nil"),
        ("SET k a EX 1000 GET", "nil"),
        ("APPEND k b", "2"),
        ("SET k c KEEPTTL GET", "ab"),
        ("PERSIST k", "1"),
        ("PERSIST k", "0"),
        ("GETEX k EX 1000", "c"),
        ("GETSET k 41", "c"),
        ("TTL k", "-1"),
        ("INCR k", "42"),
        ("GETDEL k", "42"),
        ("EXISTS k", "0"),
    ] {
        let mut command = redis::Cmd::new();
        for word in line.split(' ') {
            command.arg(word);
        }
        let reply: Option<String> = command.query_async(&mut connection).await?;
        let reply = reply.as_deref().unwrap_or("nil");
        ensure!(reply == wanted, "{line}: {reply}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_counter_is_exact_across_an_upgrade() -> anyhow::Result<()> {
    let earlier = earlier()?;
    let (then, now) = (level_of(earlier).await?, level_of(TODAY).await?);
    let mut cluster = setup(earlier).resp().start().await?;
    until_raised(&cluster, then).await?;
    for node in [0, 1] {
        replace(&mut cluster, node, TODAY).await?;
    }
    for leader in [2, 0] {
        lead(&cluster, leader).await?;
        check_single_key_commands(cluster.addresses(1).resp).await?;
    }

    let (progress, mut clients) = (Arc::new(Progress::default()), JoinSet::new());
    for node in [0, 1, 1] {
        clients.spawn(increment(cluster.addresses(node).resp, progress.clone()));
    }
    progress.advance().await?;
    replace(&mut cluster, 2, TODAY).await?;
    until_raised(&cluster, now).await?;
    progress.advance().await?;
    progress.is_stopped.store(true, Ordering::Relaxed);

    let mut replies = Vec::new();
    while let Some(ended) = clients.join_next().await {
        replies.extend(ended??);
    }
    replies.sort_unstable();
    ensure!(replies.iter().copied().eq(1..=replies.len()), "{replies:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increment_replaces_a_cached_not_found_during_an_upgrade() -> anyhow::Result<()> {
    let (earlier, origin) = (earlier()?, Origin::start().await?);
    origin.respond(Behaviour::status(404));
    let url = origin.url("/{1}");
    let config = format!(
        "upstreams: {{users: {{http: {{url: \"{url}\"}}}}}}
policies: [{{match: user/*, upstream: users, ttl: 1h, negative_ttl: 1h}}]"
    );
    let mut cluster = setup(earlier).extra(config).resp().start().await?;
    until_raised(&cluster, level_of(earlier).await?).await?;
    replace(&mut cluster, 0, TODAY).await?;
    let client = cluster.client(0);
    until("the upstream's answer is cached", async || {
        let has_answered = client.get("user/1").await.is_ok();
        let inspected = client.inspect("user/1").await;
        has_answered && inspected.is_ok_and(|inspected| inspected.entry.is_some())
    })
    .await?;

    let mut connection = connect(cluster.addresses(0).resp).await?;
    let mut incr = redis::cmd("INCR");
    incr.arg("user/1");
    ensure!(incr.query_async::<usize>(&mut connection).await? == 1);
    cluster.stop().await
}
