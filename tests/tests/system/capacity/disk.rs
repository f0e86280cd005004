//! The log and garbage do not fill the disk quota, deleted data returns its space, and a reload
//! changes the quota.

use std::{os::unix::fs::MetadataExt, path::Path};

use anyhow::ensure;
use holdfast_config::Config;
use holdfast_tests::cluster::{Cluster, until};

use super::fill::{fill_quota, noise};
use crate::{in_process, processes};

const MIB: u64 = 1 << 20;
const VALUE_BYTES: usize = 100_000;

fn allocated_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .map(|entry| allocated_bytes(&entry.path()))
            .sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}

async fn until_below(cluster: &Cluster, directory: &str, bytes: u64) -> anyhow::Result<()> {
    let path = cluster.data_dir(0).join(directory);
    let what = format!("{directory} takes less than {bytes} bytes");
    until(&what, async || allocated_bytes(&path) < bytes).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwrites_of_three_times_the_quota_are_accepted() -> anyhow::Result<()> {
    let setup = processes().nodes(1, 1).extra("storage: {max_bytes: 32MiB}");
    let cluster = setup.start().await?;
    let client = cluster.client(0);
    for write in 0..1000 {
        client
            .set(format!("k{}", write % 10), noise(write, VALUE_BYTES))
            .await?;
    }
    until_below(&cluster, "log", 5 * MIB).await?;
    until_below(&cluster, "state", 4 * MIB).await?;
    let read = client.get("k9").await?;
    ensure!(read.answer.value == Some(noise(999, VALUE_BYTES).into()));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scattered_deletes_return_their_space_even_across_a_restart() -> anyhow::Result<()> {
    for restarts in [false, true] {
        let setup = processes().nodes(1, 1).extra("storage: {max_bytes: 64MiB}");
        let mut cluster = setup.start().await?;
        let client = cluster.client(0);
        for key in 0..250 {
            client
                .set(format!("k{key}"), noise(key, VALUE_BYTES))
                .await?;
        }
        let full = allocated_bytes(&cluster.data_dir(0).join("state"));
        ensure!(full > 15 * MIB, "the state takes only {full} bytes");
        for key in (0..250).filter(|key| key % 10 != 0) {
            client.delete(format!("k{key}")).await?;
        }
        if restarts {
            cluster.stop_node(0).await?;
            cluster.start_node(0).await?;
            cluster.ready(0).await?;
        }
        until_below(&cluster, "state", 8 * MIB).await?;
        let client = cluster.client(0);
        for key in (0..250).step_by(10) {
            let read = client.get(format!("k{key}")).await?;
            ensure!(
                read.answer.value == Some(noise(key, VALUE_BYTES).into()),
                "k{key}"
            );
        }
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressible_values_count_with_their_size_on_disk() -> anyhow::Result<()> {
    let setup = processes().nodes(1, 1).extra("storage: {max_bytes: 32MiB}");
    let cluster = setup.start().await?;
    let client = cluster.client(0);
    for key in 0..700 {
        client
            .set(format!("k{key}"), vec![7u8; VALUE_BYTES])
            .await?;
    }
    ensure!(client.get("k0").await?.answer.value.is_some());
    cluster.stop().await
}

fn reload_quota(cluster: &Cluster, node: usize, bytes: u64) -> anyhow::Result<()> {
    let file = Some(cluster.config_file(node));
    let mut config = Config::load(file, std::iter::empty(), &Default::default())?;
    config.storage.max_bytes = Some(bytes);
    Ok(cluster.here(node)?.reload(config)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reloaded_quota_resumes_and_stops_writes() -> anyhow::Result<()> {
    let setup = in_process().shards(2).extra("storage: {max_bytes: 16MiB}");
    let cluster = setup.start().await?;
    let client = cluster.client_of_all();
    let stored = fill_quota(&client, 16 << 20, VALUE_BYTES).await?;
    let leader = cluster.leader().await?;
    let capacity = async || cluster.metric(leader, "holdfast_capacity_bytes", &[]).await;
    let small_capacity = capacity().await?;
    let until_writable = async |status| {
        for node in 0..cluster.len() {
            until("the write probe follows the quota", async || {
                let probe = cluster.admin(node, "/readyz/write").await;
                probe.is_ok_and(|probe| probe.0 == status)
            })
            .await?;
        }
        anyhow::Ok(())
    };

    for node in 0..cluster.len() {
        reload_quota(&cluster, node, 64 * MIB)?;
        let limit = cluster
            .metric(node, "holdfast_disk_limit_bytes", &[])
            .await?;
        assert_eq!(limit, (64 * MIB) as f64);
    }
    until_writable(200).await?;
    until("the capacity grows", async || {
        capacity().await.is_ok_and(|now| now > 3.0 * small_capacity)
    })
    .await?;
    for key in stored..stored + 60 {
        let client = cluster.client(key % cluster.len());
        client
            .set(format!("k{key}"), noise(key, VALUE_BYTES))
            .await?;
    }

    reload_quota(&cluster, cluster.follower().await?, 16 * MIB)?;
    until_writable(503).await?;
    let refused = client.set("new", "value").await;
    ensure!(matches!(
        refused,
        Err(holdfast_client::Error::DiskFull { .. })
    ));
    for key in 0..stored + 60 {
        let read = client.get(format!("k{key}")).await?;
        ensure!(read.answer.value.is_some(), "k{key} is gone");
    }
    cluster.stop().await
}
