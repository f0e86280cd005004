//! A holder that fetches for another node's linearizable Redis read waits for the commit.

use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::{
    origin::{Answer, Behaviour, Origin},
    slow_disk::SlowDisk,
};

use super::{holders, placed, remote_key, status, until_settled};
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    processes, users,
};

const NODES: usize = 4;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routed_redis_read_waits_for_the_commit_of_its_fetch() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, _| Answer::text("fetched")));
    let config = users(
        &origin,
        "",
        ", ttl: 1h, soft_timeout: 0s, hard_timeout: 20s",
    );
    let setup = placed(processes().in_memory(), NODES, 2).resp();
    let setup = setup.extra(config + "\nredis: {consistency: linearizable}");
    let mut cluster = setup.configure()?;
    let library_dir = tempfile::tempdir()?;
    let disk = SlowDisk::build(library_dir.path())?;
    let wrapper = disk.wrapper();
    for node in 0..NODES {
        let wrapper = wrapper.each_ref().map(String::as_str);
        cluster.start_with(node, &wrapper).await?;
    }
    cluster.settle().await?;
    until_settled(&cluster, 0).await?;
    cluster.settle().await?;
    let status = status(&cluster, 0).await?;
    let holders = holders(&cluster, &status, 1);
    let reader = (0..NODES).find(|node| !holders.contains(node));
    let reader = reader.expect("a shard has three holders");
    let mut redis = RespConnection::open(cluster.addresses(reader).resp).await?;

    disk.wait(Duration::from_millis(300))?;
    for read in ["GET", "MGET"] {
        let key = remote_key(&cluster, &status, reader, &format!("user/{read}"));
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
