//! Data directories written by past releases open with all their data. See `fixtures/README.md`.

use std::{fs, io, path::Path, process::Command};

use anyhow::{Context as _, ensure};
use holdfast_client::Consistency;
use holdfast_proto::feature_level::FLOOR;
use holdfast_tests::cluster::{Cluster, Setup};
use serde_json::{Value, json};

use crate::{PROGRAMS, processes};

pub(super) const RELEASES: [&str; 7] = [
    "969df4d", "d655ef6", "33c54c02", "d46d8a3d", "fb8ae4a5", "5ba76357", "fcc19799",
];
/// The releases that have a backup.
const SAVED_RELEASES: [&str; 5] = ["33c54c02", "d46d8a3d", "fb8ae4a5", "5ba76357", "fcc19799"];

/// Configures a stopped cluster on the release's data directories.
pub(crate) fn unpack(release: &str) -> anyhow::Result<Cluster> {
    unpack_into(processes().shards(2), release)
}

pub(super) fn unpack_into(setup: Setup, name: &str) -> anyhow::Result<Cluster> {
    let cluster = setup.configure()?;
    tar::Archive::new(open_fixture(&format!("{name}.tar.gz"))?).unpack(cluster.dir())?;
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

fn open_fixture(name: &str) -> io::Result<impl io::Read + use<>> {
    let path = format!("{}/fixtures/{name}", env!("CARGO_MANIFEST_DIR"));
    Ok(flate2::read::GzDecoder::new(fs::File::open(path)?))
}

/// Restores a backup into the only node of `setup`, and starts it.
pub(super) async fn restore(setup: Setup, image: &Path) -> anyhow::Result<Cluster> {
    let mut cluster = setup.nodes(1, 1).configure()?;
    let output = Command::new(PROGRAMS.holdfastd)
        .args(["restore", "--config"])
        .arg(cluster.config_file(0))
        .arg("--from")
        .arg(image)
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    cluster.start_node(0).await?;
    until_writable(&cluster, 0).await?;
    Ok(cluster)
}

pub(super) async fn until_writable(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    cluster
        .until("the node has a leader", async || {
            matches!(cluster.admin(node, "/readyz/write").await, Ok((200, _)))
        })
        .await
}

async fn check_numbered_keys(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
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
    Ok(())
}

async fn check_contents(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    until_writable(cluster, node).await?;
    check_numbered_keys(cluster, node).await?;
    let client = cluster.client(node);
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
async fn released_data_takes_writes_with_one_node_down() -> anyhow::Result<()> {
    for release in RELEASES {
        let mut cluster = unpack(release)?;
        for node in [0, 1] {
            cluster.start_node(node).await?;
        }
        for node in [0, 1] {
            check_contents(&cluster, node).await.context(release)?;
            let levels = cluster.metric(node, "holdfast_feature_level", &[]).await?;
            assert_eq!(levels, f64::from(2 * FLOOR), "{release}");
            cluster.client(node).set("new", release).await?;
        }

        cluster.start_node(2).await?;
        check_contents(&cluster, 2).await.context(release)?;
        let client = cluster.client(2);
        let found = client.get("new").consistency(Consistency::Linearizable);
        assert_eq!(found.await?.value_str(), Some(release));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_backups_restore_and_take_writes() -> anyhow::Result<()> {
    for release in SAVED_RELEASES {
        let mut image = tempfile::NamedTempFile::new()?;
        io::copy(
            &mut open_fixture(&format!("{release}.snap.gz"))?,
            &mut image,
        )?;
        let cluster = restore(processes().shards(2), image.path()).await?;
        check_numbered_keys(&cluster, 0).await.context(release)?;
        cluster.client(0).set("new", release).await?;
        cluster.stop().await?;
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
