//! A read that joins a fetch during its slow commit gets the value's real age, and is judged by it.
//! A linearizable read waits for the commit instead.

use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::{
    cluster::until,
    origin::{Answer, Behaviour, Origin},
    slow_disk::SlowDisk,
    web::{Web, header},
};

use crate::{
    api::resp::connection::{RespConnection, RespReply},
    processes, users,
};

const SYNC: Duration = Duration::from_millis(1500);
const MAX_AGE: Duration = Duration::from_millis(200);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_during_a_slow_commit_is_judged_by_the_real_age() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, call| Answer::text(call.to_string())));
    origin.respond_at(
        "/aged",
        Behaviour::compute(|_, _| {
            let answer = Answer::text("aged").header("age", "100");
            answer.header("cache-control", "no-store")
        }),
    );
    let config = users(
        &origin,
        "",
        ", ttl: 1h, soft_timeout: 0s, hard_timeout: 20s",
    );
    let setup = processes().in_memory().nodes(2, 1).learners(&[1]);
    let mut cluster = setup.extra(config).configure()?;
    // The cluster's directory may be mounted `noexec`.
    let library_dir = tempfile::tempdir()?;
    let disk = SlowDisk::build(library_dir.path())?;
    let wrapper = disk.wrapper();
    cluster
        .start_with(0, &wrapper.each_ref().map(String::as_str))
        .await?;
    cluster.start_node(1).await?;
    for node in 0..2 {
        cluster.ready(node).await?;
    }
    for node in 0..2 {
        let response = Web::new(cluster.addresses(node).client)
            .get("/v1/kv/user/aged")
            .await?;
        ensure!(
            header(&response, "age").parse::<u64>()? >= 100,
            "{response:?}"
        );
    }

    disk.wait(SYNC)?;
    let clients = [0, 1].map(|node| cluster.client(node));
    let first = clients[0].get("user/1").await?.answer;
    let answered = cluster.clock.monotonic();
    ensure!(!first.stored, "{first:?}");
    until("the value exceeds max_age", async || {
        cluster.clock.monotonic() - answered > 2 * MAX_AGE
    })
    .await?;
    disk.wait(Duration::ZERO)?;
    for client in &clients {
        let joined = client
            .get("user/1")
            .max_age(Duration::from_secs(60))
            .await?
            .answer;
        ensure!(
            joined.value == first.value && joined.age > MAX_AGE,
            "{joined:?}"
        );
    }
    let [leader, learner] = &clients;
    let strict = [
        leader.get("user/1").max_age(MAX_AGE),
        leader.get("user/1").no_cache(),
        learner.get("user/1").max_age(MAX_AGE),
        learner.get("user/1").no_cache(),
    ];
    for found in futures::future::try_join_all(strict.map(IntoFuture::into_future)).await? {
        let answer = found.answer;
        ensure!(
            answer.value.is_some() && answer.value != first.value,
            "{answer:?}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn linearizable_redis_read_waits_for_the_commit_of_its_fetch() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, _| Answer::text("fetched")));
    let config = users(&origin, "", ", ttl: 1h, hard_timeout: 20s");
    let setup = processes().in_memory().nodes(1, 1).resp();
    let setup = setup.extra(config + "\nredis: {consistency: linearizable}");
    let mut cluster = setup.configure()?;
    let library_dir = tempfile::tempdir()?;
    let disk = SlowDisk::build(library_dir.path())?;
    let wrapper = disk.wrapper();
    cluster
        .start_with(0, &wrapper.each_ref().map(String::as_str))
        .await?;
    cluster.ready(0).await?;
    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;

    disk.wait(Duration::from_millis(300))?;
    for (read, key) in [("GET", "user/1"), ("MGET", "user/2")] {
        let fetched = redis.call(&format!("{read} {key}")).await?;
        let exists = redis.call(&format!("EXISTS {key}")).await?;
        ensure!(
            exists == RespReply::Integer(1),
            "{read} gave {fetched:?}, and then EXISTS {exists:?}"
        );
    }
    disk.wait(Duration::ZERO)?;
    cluster.stop().await
}
