//! Data directories written by past releases open with all their data. See `fixtures/README.md`.

use std::{fs, process::Command};

use anyhow::{Context as _, ensure};
use holdfast_client::Consistency;
use holdfast_tests::cluster::Cluster;
use serde_json::{Value, json};

use crate::{PROGRAMS, processes};

pub(super) const RELEASES: [&str; 5] = ["969df4d", "d655ef6", "d46d8a3d", "fb8ae4a5", "5ba76357"];

/// Configures a stopped cluster on the release's data directories.
pub(super) fn unpack(release: &str) -> anyhow::Result<Cluster> {
    let cluster = processes().shards(2).configure()?;
    let path = format!("{}/fixtures/{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let archive = flate2::read::GzDecoder::new(fs::File::open(path)?);
    tar::Archive::new(archive).unpack(cluster.dir())?;
    for node in 0..cluster.len() {
        let stored = cluster.dir().join(format!("n{}", node + 1));
        fs::rename(stored, cluster.data_dir(node))?;
        let file = cluster.config_file(node);
        fs::write(
            file,
            fs::read_to_string(file)?.replace("name: node-", "name: n"),
        )?;
    }
    Ok(cluster)
}

async fn check_contents(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    cluster
        .until("the node has a leader", async || {
            matches!(cluster.admin(node, "/readyz/write").await, Ok((200, _)))
        })
        .await?;
    let client = &cluster.client(node);
    let reads = (0..600).map(|number| async move {
        let key = format!("k/{{t{}}}/{number}", number % 7);
        let found = client
            .get(key.as_str())
            .consistency(Consistency::Linearizable)
            .await?;
        ensure!(
            found.value_str() == Some(&key.repeat(9)),
            "{key}: {found:?}"
        );
        Ok(())
    });
    futures::future::try_join_all(reads).await?;

    let expected: Value = serde_json::from_slice(&fs::read(cluster.dir().join("expected.json"))?)?;
    let named = expected["named"].as_object().context("named keys")?;
    // `timed` has a TTL, so its presence depends on today's date.
    for (key, expected) in named.iter().filter(|(key, _)| *key != "timed") {
        let found = client.get(key.as_str()).await?;
        let actual = json!([found.value_str(), found.answer.version]);
        assert_eq!(actual, json!([expected[0], expected[1]]), "{key}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_data_opens_and_survives_a_kill() -> anyhow::Result<()> {
    for release in RELEASES {
        let mut cluster = unpack(release)?;
        for previous in [None, Some(release)] {
            for node in 0..cluster.len() {
                cluster.start_node(node).await?;
            }
            for node in 0..cluster.len() {
                check_contents(&cluster, node).await.context(release)?;
            }
            let client = cluster.client_of_all();
            assert_eq!(client.get("new").await?.value_str(), previous);
            client.set("new", release).await?;
            for node in 0..cluster.len() {
                cluster.kill(node)?;
            }
        }
        fs::remove_file(cluster.data_dir(0).join("log/SYNCED"))?;
        check_refused(&mut cluster, "SYNCED is missing").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_data_can_be_recovered_from_one_node() -> anyhow::Result<()> {
    for release in RELEASES {
        let mut cluster = unpack(release)?;
        let output = Command::new(PROGRAMS.holdfastd)
            .args(["recover", "--yes", "--config"])
            .arg(cluster.config_file(0))
            .output()?;
        ensure!(output.status.success(), "{release}: {output:?}");
        cluster.start_node(0).await?;
        check_contents(&cluster, 0).await.context(release)?;
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_without_its_log_is_refused_at_every_start() -> anyhow::Result<()> {
    for release in RELEASES {
        let mut cluster = unpack(release)?;
        fs::remove_dir_all(cluster.data_dir(0).join("log"))?;
        check_refused(&mut cluster, "a state but an empty log").await?;
    }
    Ok(())
}

/// Starts the first node twice, as a supervisor would, and requires both starts to fail.
async fn check_refused(cluster: &mut Cluster, message: &str) -> anyhow::Result<()> {
    for _ in 0..2 {
        cluster.start_node(0).await?;
        assert_eq!(cluster.ended(0).await?, Some(1));
        let log = cluster.log_of(0);
        ensure!(log.contains(message), "{log}");
    }
    Ok(())
}
