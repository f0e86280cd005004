//! Full disks, including ones filled by other programs, and truncated or corrupted files.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use holdfast_client::{Client, Consistency};
use holdfast_tests::cluster::{Cluster, Setup, until};
use tracing::info;

use crate::{
    operations::conditions::reports,
    processes,
    storage::durability::{is_disk_full, settable},
};

const KEYS: usize = 30;
const DISK_MIB: u32 = 64;

/// Each node on a small file system of its own, which goes with the process.
async fn on_small_disks(setup: Setup) -> anyhow::Result<Cluster> {
    let mut cluster = setup.configure()?;
    for node in 0..cluster.len() {
        start_on_small_disk(&mut cluster, node).await?;
    }
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
    }
    Ok(cluster)
}

pub(crate) async fn start_on_small_disk(cluster: &mut Cluster, node: usize) -> anyhow::Result<()> {
    let data_dir = cluster.data_dir(node).to_owned();
    fs::create_dir_all(&data_dir)?;
    let mount = format!(
        "mount -t tmpfs -o size={DISK_MIB}m holdfast '{}' && exec \"$0\" \"$@\"",
        data_dir.display()
    );
    let wrapper = [
        "unshare",
        "--user",
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        &mount,
    ];
    cluster.start_with(node, &wrapper).await
}

/// A file beside the node's own, on its file system.
fn neighbour(cluster: &Cluster, node: usize) -> anyhow::Result<PathBuf> {
    let pid = cluster.pid(node).context("the node runs")?;
    let root = PathBuf::from(format!("/proc/{pid}/root"));
    let data_dir = cluster.data_dir(node).strip_prefix("/")?;
    ensure!(
        root.join(data_dir).join("log").is_dir(),
        "this test needs user namespaces with mounts: sysctl kernel.unprivileged_userns_clone, or root"
    );
    Ok(root.join(data_dir).join("neighbour"))
}

/// Somebody else takes all that is left, again and again until there is nothing.
pub(crate) fn fill(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let mut file = fs::File::options()
        .create(true)
        .append(true)
        .open(neighbour(cluster, node)?)?;
    let mut written = 0;
    for size in [1 << 20, 4096] {
        let block = vec![7; size];
        while file.write_all(&block).is_ok() {
            written += size;
            ensure!(written <= (DISK_MIB as usize) << 20, "it is no small disk");
        }
    }
    Ok(())
}

fn make_room(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    Ok(fs::remove_file(neighbour(cluster, node)?)?)
}

async fn set_keys(client: &Client) -> anyhow::Result<()> {
    for key in 0..KEYS {
        client.set(format!("k{key}"), vec![7; 1000]).await?;
    }
    Ok(())
}

async fn is_refused(client: &Client) -> bool {
    let refused = client.set("refused", vec![7; 1000]).await.err();
    refused.is_some_and(|error| is_disk_full(&error).is_ok())
}

/// P10: all disks are full to the last byte.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs user namespaces"]
async fn full_disks_reject_only_new_values() -> anyhow::Result<()> {
    let mut cluster = on_small_disks(processes()).await?;
    let client = cluster.client_of_all();
    set_keys(&client).await?;

    info!("--- all disks are full");
    for node in 0..cluster.len() {
        // Else it might give up what it has put aside meanwhile, and that would be taken too.
        cluster.pause(node)?;
        let filled = fill(&cluster, node);
        cluster.resume(node)?;
        filled?;
    }
    for node in 0..cluster.len() {
        let client = cluster.client(node);
        until("values are refused in words", async || {
            is_refused(&client).await
        })
        .await?;
    }
    for key in 0..KEYS {
        let client = cluster.client(key % cluster.len());
        // Leaders may come and go: each wants to hand over to one with more space.
        let answered = until("a read that asks a quorum is answered", async || {
            let read = client
                .get(format!("k{key}"))
                .consistency(Consistency::Linearizable);
            read.await.is_ok_and(|found| found.answer.is_hit())
        });
        let logs = || (0..cluster.len()).map(|node| cluster.log_of(node));
        answered.await.with_context(|| logs().collect::<String>())?;
        client.set("refused", "v").await.expect_err("a value");
        if key % 2 == 0 {
            until("a value is deleted", async || {
                client.delete(format!("k{key}")).await.is_ok()
            })
            .await?;
        }
    }

    info!("--- there is space again");
    for node in 0..cluster.len() {
        make_room(&cluster, node)?;
    }
    settable(&client).await?;
    client.set("k0", "new").await?;
    for key in 1..KEYS {
        let found = client.get(format!("k{key}")).await?.answer.is_hit();
        ensure!(found == (key % 2 == 1), "k{key}: {found}");
    }
    for node in 0..cluster.len() {
        ensure!(cluster.pid(node).is_some());
        ends_well(&mut cluster, node).await?;
    }
    Ok(())
}

async fn ends_well(cluster: &mut Cluster, node: usize) -> anyhow::Result<()> {
    let code = cluster.stop_node(node).await?;
    ensure!(code == Some(0), "{code:?}: {}", cluster.log_of(node));
    Ok(())
}

/// P10: not a byte is left, nor of what was put aside: the engine itself finds no space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs user namespaces"]
async fn nodes_survive_completely_full_disks() -> anyhow::Result<()> {
    let mut cluster = on_small_disks(processes()).await?;
    let client = cluster.client_of_all();
    set_keys(&client).await?;

    // Enough log that a node with a full disk flushes its state in order to purge it. The last
    // applied entry is never purged, so the bytes are spread over several.
    for _ in 0..6 {
        client.set("large", vec![7; 50_000]).await?;
    }
    for node in 0..cluster.len() {
        let client = cluster.client(node);
        client
            .get("large")
            .consistency(Consistency::Linearizable)
            .await?;
    }

    info!("--- what was put aside is taken too");
    for node in 0..cluster.len() {
        // Otherwise it would finish that flush in the space of its ballast.
        cluster.pause(node)?;
        let ballast = neighbour(&cluster, node)?.with_file_name("ballast");
        let (removed, filled) = (fs::remove_file(ballast), fill(&cluster, node));
        cluster.resume(node)?;
        removed?;
        filled?;
        until("space is given up", async || {
            cluster.log_of(node).contains("the disk is full")
        })
        .await?;
        fill(&cluster, node)?;
    }
    for node in 0..cluster.len() {
        // It writes only if there is something to write, and may have put a file away meanwhile.
        until("the engine finds no space", async || {
            let deleted = client.delete("absent").timeout(Duration::from_millis(300));
            let _ = deleted.await;
            fill(&cluster, node).is_ok() && cluster.log_of(node).contains("is waiting for space")
        })
        .await?;
        let read = cluster
            .client(node)
            .get("k1")
            .consistency(Consistency::Local);
        ensure!(read.await?.answer.is_hit(), "reads go on");
    }

    info!("--- there is space again");
    for node in 0..cluster.len() {
        make_room(&cluster, node)?;
    }
    settable(&client).await?;
    for key in 0..KEYS {
        ensure!(
            client.get(format!("k{key}")).await?.answer.is_hit(),
            "k{key} is lost"
        );
    }
    for node in 0..cluster.len() {
        ends_well(&mut cluster, node).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs user namespaces"]
async fn node_without_any_space_is_reported_as_full() -> anyhow::Result<()> {
    let cluster = on_small_disks(processes()).await?;
    let full = cluster.follower().await?;
    until("its reserve is used up", async || {
        fill(&cluster, full).is_ok() && cluster.log_of(full).contains("reserve is used up")
    })
    .await?;
    for node in 0..cluster.len() {
        let mut verdict = String::new();
        until("`check` names the cause", async || {
            let check = fill(&cluster, full).and_then(|()| cluster.holdfast(node, &["check"]));
            verdict = check.map_or_else(
                |error| error.to_string(),
                |check| String::from_utf8_lossy(&check.stdout).into_owned(),
            );
            verdict.contains("its disk is full") && verdict.contains("Remove other files")
        })
        .await
        .with_context(|| verdict.clone())?;
        ensure!(!verdict.contains("Start the node"), "{verdict}");
    }

    make_room(&cluster, full)?;
    reports(&cluster, full, "OK", "").await?;
    cluster.stop().await
}

/// One full disk is one node's trouble, also where leaders are wanted there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs user namespaces"]
async fn leader_with_full_disk_transfers_leadership() -> anyhow::Result<()> {
    /// In which leadership would come back to a voter that is fit for it.
    const COMES_BACK: Duration = Duration::from_secs(7);
    let regions = processes().regions(&["eu", "us", "us"]);
    let cluster = on_small_disks(regions.leader_regions(&["eu"])).await?;
    let client = cluster.client_of_all();
    set_keys(&client).await?;
    let full = 0;
    let leads_there = async || cluster.leader().await.is_ok_and(|leader| leader == full);
    until("the leader is where it is wanted", leads_there).await?;

    info!("--- the leader's disk is full");
    fill(&cluster, full)?;
    until("another one leads", async || {
        cluster.leader().await.is_ok_and(|leader| leader != full)
    })
    .await?;
    let others: Vec<usize> = (0..cluster.len()).filter(|node| *node != full).collect();
    let others = cluster.client_of(&others);
    settable(&others).await?;
    for key in 0..KEYS {
        others.set(format!("more{key}"), vec![7; 20_000]).await?;
    }
    let since = cluster.clock.monotonic();
    while cluster.clock.monotonic() - since < COMES_BACK {
        ensure!(!leads_there().await, "it leads again, and has no room");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let read = cluster
        .client(full)
        .get("k1")
        .consistency(Consistency::Local);
    ensure!(read.await?.answer.is_hit(), "the full node answers reads");

    info!("--- there is space again");
    make_room(&cluster, full)?;
    let last = format!("more{}", KEYS - 1);
    until("the full node has all", async || {
        let read = cluster
            .client(full)
            .get(last.clone())
            .consistency(Consistency::Local);
        read.await.is_ok_and(|read| read.answer.is_hit())
    })
    .await?;
    until("it leads again", leads_there).await
}

/// With the default quota, a full cache takes about half of its volume, so two copies do not fit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs user namespaces"]
async fn follower_of_a_full_cache_catches_up() -> anyhow::Result<()> {
    const VALUE_BYTES: usize = 250_000;
    let cluster = on_small_disks(processes().extra("policy_defaults: {eviction: all}")).await?;
    let leader = cluster.leader().await?;
    let (client, follower) = (cluster.client(leader), (leader + 1) % 3);
    let write = async |keys: std::ops::Range<usize>| {
        for key in keys {
            let mut value = vec![0_u8; VALUE_BYTES];
            rand::fill(&mut value[..]);
            until("a value is stored", async || {
                client.set(format!("k{key}"), value.clone()).await.is_ok()
            })
            .await?;
        }
        anyhow::Ok(())
    };
    write(0..140).await?;
    cluster.pause(follower)?;
    let written = write(140..240).await;
    cluster.resume(follower)?;
    written?;
    client.set("last", "v").await?;

    let reader = cluster.client(follower);
    cluster
        .until("the follower has the last write", async || {
            let read = reader.get("last").consistency(Consistency::Local).await;
            let is_ready = cluster.admin(follower, "/readyz").await;
            read.is_ok_and(|read| read.answer.is_hit())
                && is_ready.is_ok_and(|(status, _)| status == 200)
                && cluster
                    .log_of(follower)
                    .contains("replaced the discarded state")
        })
        .await
}

/// The newest write-ahead file of a node's log.
fn log_file(cluster: &Cluster, node: usize) -> anyhow::Result<PathBuf> {
    let files = fs::read_dir(cluster.data_dir(node).join("log"))?
        .map(|file| Ok(file?.path()))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let logs = files.into_iter().filter(|path| {
        path.extension().is_some_and(|extension| extension == "log")
            && path.metadata().is_ok_and(|file| file.len() > 0)
    });
    logs.max().context("no log")
}

fn cut(path: &Path, bytes: u64) -> anyhow::Result<()> {
    let file = fs::File::options().write(true).open(path)?;
    Ok(file.set_len(file.metadata()?.len() - bytes)?)
}

/// Returns the end of the write-ahead fragment that contains byte `inside`.
fn fragment_end(log: &[u8], inside: usize) -> usize {
    const BLOCK_BYTES: usize = 32 << 10;
    const HEADER_BYTES: usize = 7;
    let mut end = inside / BLOCK_BYTES * BLOCK_BYTES;
    while end <= inside {
        end += HEADER_BYTES + usize::from(u16::from_le_bytes([log[end + 4], log[end + 5]]));
    }
    end
}

/// P1: where there is no copy, what is damaged is never taken for what was never acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_node_does_not_start_on_a_damaged_log() -> anyhow::Result<()> {
    let mut cluster = processes().nodes(1, 1).start().await?;
    set_keys(&cluster.client(0)).await?;
    cluster.kill(0)?;
    let log = log_file(&cluster, 0)?;
    let mut good = fs::read(&log)?;
    let value = good
        .windows(900)
        .rposition(|part| part.iter().all(|byte| *byte == 7))
        .context("the last value")?;
    // An unsynced commit index may follow the last write. A node starts despite damage there.
    good.truncate(fragment_end(&good, value));
    let last = good.len() - 1;
    // The length of the last record is in the header before its payload.
    let key = format!("k{}", KEYS - 1);
    let key = good
        .windows(key.len())
        .rposition(|part| part == key.as_bytes())
        .context("its key")?;
    for at in (key - 60..key + 3).chain([value + 10, last]) {
        let mut damaged = good.clone();
        damaged[at] ^= 4;
        fs::write(&log, damaged)?;
        // Each start must report the damage itself.
        fs::remove_file(cluster.log_file(0))?;
        cluster.start_node(0).await?;
        let ended = cluster.ended(0).await?;
        let text = cluster.log_of(0);
        ensure!(
            ended == Some(1),
            "byte {at}: it ended with {ended:?}: {text}"
        );
        ensure!(
            text.contains("is damaged at byte"),
            "byte {at}: it said {text}"
        );
    }

    info!("--- acknowledged entries are cut off");
    fs::write(&log, &good)?;
    cut(&log, 1)?;
    cluster.start_node(0).await?;
    ensure!(cluster.ended(0).await? == Some(1));
    let text = cluster.log_of(0);
    ensure!(text.contains("this disk lost its last writes"), "{text}");
    Ok(())
}

/// C7: a vote of a node that forgot what it acknowledged could elect a leader without it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_with_truncated_log_abstains_until_repaired() -> anyhow::Result<()> {
    let mut cluster = processes().start().await?;
    set_keys(&cluster.client_of_all()).await?;
    let leader = cluster.leader().await?;
    let [lost, other] = [(leader + 1) % 3, (leader + 2) % 3];
    for node in [leader, lost, other] {
        cluster.kill(node)?;
    }
    cut(&log_file(&cluster, lost)?, 300)?;

    info!("--- with the other one it elects nobody");
    for node in [lost, other] {
        cluster.start_node(node).await?;
    }
    until("it says so", async || {
        cluster.log_of(lost).contains("does not vote until")
    })
    .await?;
    let other_client = cluster.client(other);
    // Ten elections' time: nobody leads, so a write is refused.
    let refused = other_client
        .set("early", "v")
        .timeout(Duration::from_secs(3))
        .await;
    ensure!(refused.is_err(), "somebody was elected");

    info!("--- the third one is back");
    cluster.start_node(leader).await?;
    cluster.ready(lost).await?;
    let client = cluster.client(lost);
    for key in 0..KEYS {
        let read = client
            .get(format!("k{key}"))
            .consistency(Consistency::Local);
        ensure!(read.await?.answer.is_hit(), "k{key} is lost");
    }
    info!("--- and votes");
    cluster.kill(leader)?;
    settable(&client).await
}

/// A log and a state say whose they are.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_clusters_log_or_state_is_refused() -> anyhow::Result<()> {
    let mut here = processes().nodes(1, 1).start().await?;
    let mut there = processes().nodes(1, 1).start().await?;
    for cluster in [&mut here, &mut there] {
        cluster.client(0).set("k", "v").await?;
        cluster.stop_node(0).await?;
    }
    let (mine, theirs) = (here.data_dir(0).to_owned(), there.data_dir(0).to_owned());
    for (part, cause) in [
        ("log", "the log in the data directory belongs to node"),
        ("state", "the state belongs to cluster"),
    ] {
        let aside = here.dir().join("aside");
        fs::rename(mine.join(part), &aside)?;
        fs::rename(theirs.join(part), mine.join(part))?;
        let log = log_of_failed_start(&mut here).await?;
        ensure!(
            log.contains(cause) && log.contains("check `node.data_dir`"),
            "with another's {part} it said {log}"
        );
        fs::rename(mine.join(part), theirs.join(part))?;
        fs::rename(&aside, mine.join(part))?;
    }

    info!("--- the log is gone");
    fs::remove_dir_all(mine.join("log"))?;
    let log = log_of_failed_start(&mut here).await?;
    ensure!(log.contains("a state but an empty log"), "{log}");
    Ok(())
}

/// Starts node 0, checks that it exits with an error, and returns the log of that start alone.
async fn log_of_failed_start(cluster: &mut Cluster) -> anyhow::Result<String> {
    let earlier = cluster.log_of(0).len();
    cluster.start_node(0).await?;
    let code = cluster.ended(0).await?;
    let log = cluster.log_of(0).split_off(earlier);
    ensure!(code.is_some_and(|code| code != 0), "exit {code:?}: {log}");
    Ok(log)
}
