//! The `file` upstream while a writer has a file open.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::symlink,
    path::Path,
    time::Duration,
};

use anyhow::ensure;
use holdfast_tests::cluster::Cluster;

use crate::{in_process, stored};

async fn serve(directory: &Path, settings: &str) -> anyhow::Result<Cluster> {
    let extra = format!(
        "upstreams: {{files: {{file: {{path: \"{}/{{1}}\"{settings}}}, fetch_timeout: 2s}}}}\npolicies: [{{match: \"f/*\", upstream: files, ttl: 1d}}]",
        directory.display()
    );
    in_process().nodes(1, 1).extra(extra).start().await
}

async fn is_served(cluster: &Cluster, key: &str, text: &str) -> bool {
    let client = cluster.client(0);
    let found = client.get(key).await;
    found.is_ok_and(|found| found.answer.value.as_deref() == Some(text.as_bytes()))
}

async fn until_served(cluster: &Cluster, key: &str, text: &str) -> anyhow::Result<()> {
    cluster
        .until(text, async || is_served(cluster, key, text).await)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_file_is_published_only_after_its_close() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    fs::create_dir(path("data"))?;
    fs::write(path("data/a"), "old")?;
    symlink("data/a", path("a"))?;
    fs::write(path("b"), "old")?;
    let mut early = File::create(path("early"))?;
    early.write_all(b"half")?;
    let cluster = serve(directory.path(), "").await?;
    let client = cluster.client(0);
    stored(&client, "f/a").await?;
    stored(&client, "f/b").await?;

    let mut writer = File::create(path("a"))?;
    writer.write_all(b"half")?;
    fs::write(path("b"), "other")?;
    until_served(&cluster, "f/b", "other").await?;
    ensure!(is_served(&cluster, "f/a", "old").await, "after a scan");
    _ = client.refresh("f/a").wait().await;
    ensure!(is_served(&cluster, "f/a", "old").await, "after a refresh");

    let created = File::create(path("created"))?;
    for key in ["f/early", "f/created"] {
        let found = client.get(key).await;
        ensure!(found.is_err(), "{key}: {found:?}");
    }

    writer.write_all(b" and half")?;
    drop((writer, early, created));
    until_served(&cluster, "f/a", "half and half").await?;
    until_served(&cluster, "f/early", "half").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_that_stays_open_is_published_after_close_timeout() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("log");
    fs::write(&path, "old")?;
    let cluster = serve(directory.path(), ", close_timeout: 1h").await?;
    let client = cluster.client(0);
    stored(&client, "f/log").await?;

    let mut writer = File::create(&path)?;
    writer.write_all(b"line")?;
    cluster.advance(Duration::from_secs(30 * 60)).await?;
    _ = client.refresh("f/log").wait().await;
    ensure!(is_served(&cluster, "f/log", "old").await);
    cluster.advance(Duration::from_secs(31 * 60)).await?;
    // Start a scan without waiting for the periodic one.
    fs::write(directory.path().join("other"), "")?;
    until_served(&cluster, "f/log", "line").await?;
    drop(writer);
    cluster.stop().await
}
