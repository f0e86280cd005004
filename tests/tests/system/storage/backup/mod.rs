//! Backup under load, restore into a new cluster, and recovery from a single surviving node.
//! Corrupt or mismatched input is rejected before anything changes.

mod hashes;
#[cfg(target_os = "linux")]
mod owner;
mod promotion;
mod reshard;
mod retention;
mod streams;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_client::{Client, Consistency, StoredEntry};
use holdfast_proto::reason;
use holdfast_raft::Clock;
use holdfast_tests::{cluster::Cluster, writes::Writes};
use serde_json::Value;
use tracing::info;

use crate::{PROGRAMS, cli::configuration, processes};

const REFUSED: Option<i32> = Some(1);
const USAGE: Option<i32> = Some(2);
const STEADY: usize = 300;

/// `holdfastd` with these arguments, for a node that does not run.
fn holdfastd(cluster: &Cluster, node: usize, arguments: &[&str]) -> anyhow::Result<Output> {
    let config = cluster.config_file(node).to_string_lossy();
    let (command, rest) = arguments.split_first().context("no command")?;
    let arguments = [&[*command, "--config", &config], rest].concat();
    Ok(configuration::holdfastd(cluster.dir(), &arguments, &[]).output()?)
}

/// `holdfast cluster recover`, which finds the server in PATH.
fn cluster_recover(cluster: &Cluster, node: usize, arguments: &[&str]) -> anyhow::Result<Output> {
    let programs = cluster.dir().join("programs");
    if !programs.exists() {
        std::fs::create_dir(&programs)?;
        std::os::unix::fs::symlink(PROGRAMS.holdfastd, programs.join("holdfastd"))?;
    }
    let mut command = Command::new(PROGRAMS.holdfast);
    command
        .args(["cluster", "recover", "--config"])
        .arg(cluster.config_file(node))
        .args(arguments)
        .env("PATH", programs);
    Ok(command.output()?)
}

fn output_text(output: &Output) -> String {
    let both = [&output.stdout[..], &output.stderr].concat();
    String::from_utf8_lossy(&both).into_owned()
}

fn succeeded(output: &Output) -> anyhow::Result<String> {
    let text = output_text(output);
    ensure!(output.status.success(), "{text}");
    Ok(text)
}

fn save(cluster: &Cluster, node: usize) -> anyhow::Result<(PathBuf, Value)> {
    let file = cluster.dir().join("snapshot");
    let path = file.to_string_lossy();
    let saved = cluster.holdfast(node, &["-o", "json", "snapshot", "save", &path])?;
    ensure!(saved.status.success(), "{}", output_text(&saved));
    Ok((file, serde_json::from_slice(&saved.stdout)?))
}

fn restore(cluster: &Cluster, node: usize, snapshot: &Path) -> anyhow::Result<Output> {
    let snapshot = snapshot.to_string_lossy();
    holdfastd(cluster, node, &["restore", "--from", &snapshot])
}

/// Values with every kind of time.
async fn write_steady(client: &Client) -> anyhow::Result<()> {
    let hour = Duration::from_secs(3600);
    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(Clock::system().wall_ms());
    let sets = (0..STEADY).map(async |number| {
        let set = client.set(format!("steady/{number}"), format!("value {number}"));
        let set = match number % 4 {
            0 => set,
            1 => set.ttl(hour).stale_if_error(hour),
            2 => set.expires_at(now + hour).tag("a").tag("b"),
            _ => set
                .ttl(hour)
                .stale_while_revalidate(hour)
                .content_type("text/plain"),
        };
        set.await
    });
    let sets = stream::iter(sets).buffer_unordered(16);
    sets.try_for_each(async |_| Ok(())).await?;
    for number in (0..STEADY).step_by(10) {
        client.delete(format!("steady/{number}")).await?;
    }
    client.invalidate("steady/1").await?;
    Ok(())
}

type EntryDump = BTreeMap<Bytes, (Option<Bytes>, u64, StoredEntry)>;

/// Everything under a prefix as a node has it: value and version by a scan, and each entry's times.
async fn shown(client: &Client, prefix: &str) -> anyhow::Result<EntryDump> {
    let scan = client.scan().prefix(prefix).limit(1000);
    let scan = scan.consistency(Consistency::Linearizable).stream();
    let scanned: Vec<_> = scan.try_collect().await?;
    let entries = scanned.into_iter().map(async |scanned| {
        let inspected = client.inspect(&scanned.key).await?;
        let mut entry = inspected.entry.context("no entry")?;
        entry.in_memory = true;
        let answer = scanned.answer;
        anyhow::Ok((scanned.key, (answer.value, answer.version, entry)))
    });
    stream::iter(entries)
        .buffer_unordered(16)
        .try_collect()
        .await
}

/// Three configured nodes, none of which runs.
fn others(shards: u32) -> anyhow::Result<Cluster> {
    processes().shards(shards).configure()
}

async fn start_all(cluster: &mut Cluster) -> anyhow::Result<()> {
    for node in 0..cluster.len() {
        if !cluster.is_running(node) {
            cluster.start_node(node).await?;
        }
    }
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_under_load_restores_values_and_metadata() -> anyhow::Result<()> {
    let mut cluster = processes().shards(2).start().await?;
    write_steady(&cluster.client_of_all()).await?;
    let before = shown(&cluster.client(0), "steady/").await?;
    ensure!(before.len() == STEADY - STEADY / 10, "{}", before.len());

    info!("--- save while others write");
    let load = Writes::start(
        vec![cluster.client_of_all(); 8],
        "load/",
        500,
        &cluster.clock,
    );
    load.more(500).await?;
    let (_, token) = load.newest().context("no write")?;
    let acknowledged = load.count();
    let follower = cluster.follower().await?;
    let (snapshot, summary) = save(&cluster, follower)?;
    load.more(500).await?;
    let written = load.stop().await;
    let status = cluster.client(0).cluster().status().await?;
    assert_eq!(summary["cluster_id"], *status.cluster_id);
    assert_eq!(summary["may_be_behind"], false);
    for shard in 0..2 {
        let revision = summary["shards"][shard]["revision"]
            .as_u64()
            .context("it")?;
        ensure!(
            revision >= token.revision(u32::try_from(shard)?),
            "{summary}"
        );
    }
    for node in 0..cluster.len() {
        cluster.stop_node(node).await?;
    }

    info!("--- restore, and let two new nodes join");
    let mut restored = others(2)?;
    succeeded(&restore(&restored, 0, &snapshot)?)?;
    restored.start_node(0).await?;
    restored.ready(0).await?;
    assert_eq!(shown(&restored.client(0), "steady/").await?, before);
    start_all(&mut restored).await?;
    let now = restored.client(0).cluster().status().await?;
    ensure!(now.cluster_id != status.cluster_id && now.epoch > status.epoch);
    assert_eq!(now.nodes.len(), 3, "{now:?}");
    for node in 0..3 {
        let client = restored.client(node);
        assert_eq!(shown(&client, "steady/").await?, before, "node {node}");
        let load = client
            .scan()
            .prefix("load/")
            .limit(1000)
            .keys_only()
            .stream();
        let load: Vec<_> = load.try_collect().await?;
        ensure!(load.len() as u64 >= acknowledged, "{} of them", load.len());
        ensure!(load.len() <= written.acknowledged.len() + written.unknown.len());
    }

    info!("--- a token from before");
    let refused = restored.client(0).get("steady/1").token(token).await;
    let refused = refused.err().context("it is refused")?;
    assert_eq!(refused.reason(), reason::TOKEN_EPOCH);
    restored.client(1).set("new", "value").await?;
    restored.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_snapshot_is_rejected_before_restore_writes() -> anyhow::Result<()> {
    let cluster = processes().nodes(1, 1).start().await?;
    cluster.client(0).set("k", "v").await?;
    let piped = cluster.holdfast(0, &["snapshot", "save", "-"])?;
    ensure!(piped.status.success(), "{}", output_text(&piped));
    let file = cluster.dir().join("piped");
    let path = file.to_string_lossy().into_owned();
    let status = |bytes: &[u8]| {
        std::fs::write(&file, bytes)?;
        cluster.holdfast(0, &["snapshot", "status", &path])
    };
    succeeded(&status(&piped.stdout)?)?;

    let empty = others(1)?;
    let made = || empty.data_dir(0).exists();
    let whole = piped.stdout;
    for at in [0, 20, 100, whole.len() / 2, whole.len() - 1] {
        let mut bent = whole.clone();
        bent[at] ^= 4;
        let (inspected, restored) = (status(&bent)?, restore(&empty, 0, &file)?);
        for refused in [inspected, restored] {
            assert_eq!(refused.status.code(), REFUSED, "byte {at}");
            ensure!(
                output_text(&refused).contains("snapshot"),
                "{}",
                output_text(&refused)
            );
        }
        ensure!(!made(), "byte {at}");
    }
    for (bytes, word) in [
        (&whole[..whole.len() / 2], "is truncated"),
        (b"something else", "not a Holdfast snapshot"),
    ] {
        let (inspected, restored) = (status(bytes)?, restore(&empty, 0, &file)?);
        ensure!(
            output_text(&inspected).contains(word),
            "{}",
            output_text(&inspected)
        );
        ensure!(
            output_text(&restored).contains(word),
            "{}",
            output_text(&restored)
        );
        ensure!(!made(), "{word}");
    }
    cluster.stop().await
}

/// The two that are left have not heard of the last writes: one because it was not sent to them, the
/// other because nobody told it that they were committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_survivor_recovers_all_its_data() -> anyhow::Result<()> {
    let mut cluster = processes().start().await?;
    let client = cluster.client_of_all();
    write_steady(&client).await?;
    let old = client.cluster().status().await?;
    let survivor = cluster.leader().await?;
    let lost: Vec<usize> = (0..3).filter(|&node| node != survivor).collect();
    let before = shown(&cluster.client(survivor), "steady/").await?;

    info!("--- a write that only its log has");
    lost.iter().try_for_each(|&node| cluster.pause(node))?;
    let unknown = cluster.client(survivor).set("last", "word").await;
    ensure!(unknown.is_err(), "nobody acknowledged it");
    for node in 0..3 {
        cluster.kill(node)?;
    }

    info!("--- first look, then recover");
    let tried = cluster_recover(&cluster, survivor, &[])?;
    assert_eq!(tried.status.code(), USAGE, "{}", output_text(&tried));
    ensure!(
        output_text(&tried).contains("revision"),
        "{}",
        output_text(&tried)
    );
    let recovered = succeeded(&cluster_recover(&cluster, survivor, &["--yes"])?)?;
    ensure!(recovered.contains("may be lost"), "{recovered}");
    ensure!(recovered.contains(&old.cluster_id), "{recovered}");
    cluster.start_node(survivor).await?;
    cluster.ready(survivor).await?;
    let client = cluster.client(survivor);
    assert_eq!(shown(&client, "steady/").await?, before);
    let last = client
        .get("last")
        .consistency(Consistency::Linearizable)
        .await?;
    assert_eq!(last.answer.value.as_deref(), Some(&b"word"[..]));

    info!("--- a node of the old cluster is fenced");
    cluster.start_node(lost[0]).await?;
    let is_fenced = async || cluster.log_of(lost[0]).contains("superseded by epoch");
    cluster.until("it says why", is_fenced).await?;
    assert_eq!(client.cluster().status().await?.nodes.len(), 1);

    info!("--- new ones join");
    cluster.kill(lost[0])?;
    for &node in &lost {
        std::fs::remove_dir_all(cluster.data_dir(node))?;
    }
    start_all(&mut cluster).await?;
    let now = client.cluster().status().await?;
    ensure!(now.cluster_id != old.cluster_id && now.epoch > old.epoch);
    for &node in &lost {
        assert_eq!(shown(&cluster.client(node), "steady/").await?, before);
    }
    cluster
        .until("they vote", async || {
            let status = client.cluster().status().await;
            status.is_ok_and(|status| status.per_shard[0].voters.len() == 3)
        })
        .await?;
    cluster.kill(survivor)?;
    cluster.client_of(&lost).set("after", "all").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_restore_or_recovery_reports_its_reason() -> anyhow::Result<()> {
    let cluster = processes().nodes(1, 1).start().await?;
    let (snapshot, _) = save(&cluster, 0)?;
    let refused = |output: Output, word: &str| -> anyhow::Result<()> {
        assert_eq!(output.status.code(), REFUSED, "{}", output_text(&output));
        ensure!(
            output_text(&output).contains(word),
            "{}",
            output_text(&output)
        );
        Ok(())
    };
    info!("--- a node runs there");
    refused(restore(&cluster, 0, &snapshot)?, "in use")?;
    refused(holdfastd(&cluster, 0, &["recover", "--yes"])?, "in use")?;
    refused(cluster_recover(&cluster, 0, &["--yes"])?, "in use")?;

    info!("--- there is nothing, or not what it should be");
    let empty = others(1)?;
    refused(restore(&empty, 0, &empty.dir().join("none"))?, "none")?;
    refused(restore(&empty, 0, empty.dir())?, "is not a file")?;
    refused(
        holdfastd(&empty, 0, &["recover", "--yes"])?,
        "does not exist",
    )?;
    std::fs::create_dir(empty.data_dir(0))?;
    refused(
        holdfastd(&empty, 0, &["recover", "--yes"])?,
        "nothing to recover",
    )?;
    std::fs::write(empty.data_dir(0).join("mine"), "data")?;
    refused(restore(&empty, 0, &snapshot)?, "`mine`")?;
    cluster.stop().await
}
