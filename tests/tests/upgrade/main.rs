//! Nodes of today and of an earlier commit in one cluster and on one disk, as in every upgrade.
//! `make suite NAME=upgrade` builds the earlier ones once, and runs this.

#![forbid(unsafe_code)]

mod applications;
mod placement;
mod proxy;
mod rollback;

use std::path::Path;

use anyhow::{Context, bail, ensure};
use holdfast_client::Consistency;
use holdfast_tests::{
    cluster::{Cluster, Place, Programs, Setup, until},
    writes::Writes,
};
use tracing::info;

use applications::{Applications, upstream};

const TODAY: Programs = Programs {
    holdfastd: env!("CARGO_BIN_EXE_holdfastd-under-test"),
    holdfast: env!("CARGO_BIN_EXE_holdfast-under-test"),
};

const LEVEL: &str = "holdfast_feature_level";
const APPLIED: &str = "holdfast_applied_index";
const INSTALLED: &str = "holdfast_snapshots_installed_total";
const SENT: &str = "holdfast_snapshots_sent_total";
/// Entries that a log keeps for who is behind, and the writes that somebody misses, a few of them in an
/// entry.
const KEPT: u64 = 100;
const MISSED: u64 = 4_000;
const ROUNDS_MAX: usize = 10;
/// A random number says who forms a cluster.
const FORMATIONS_MAX: usize = 30;

/// The programs of the earlier commit.
fn earlier() -> anyhow::Result<Programs> {
    let dir = std::env::var("HOLDFAST_EARLIER");
    let dir = dir.context("HOLDFAST_EARLIER names no programs: run `make suite NAME=upgrade`")?;
    let program = |name| -> &'static str { format!("{dir}/{name}").leak() };
    Ok(Programs {
        holdfastd: program("holdfastd"),
        holdfast: program("holdfast"),
    })
}

fn setup(programs: Programs) -> Setup {
    Setup::new(programs, Place::Processes).in_memory()
}

/// Returns `yaml` with the line that release 0.1.4 needs for today's behaviour.
fn versioned(yaml: &str) -> String {
    format!("version: 2\n{yaml}")
}

/// The feature level that a cluster of these alone is raised to.
async fn level_of(programs: Programs) -> anyhow::Result<f64> {
    let cluster = setup(programs).nodes(1, 1).start().await?;
    let level = raised(&cluster).await?;
    cluster.stop().await?;
    Ok(level)
}

/// Of a cluster of one: it begins at 1 at most, and is raised at once to what its node speaks.
async fn raised(cluster: &Cluster) -> anyhow::Result<f64> {
    let mut level = 0.0;
    until("the feature level is raised", async || {
        level = cluster.metric(0, LEVEL, &[]).await.unwrap_or_default();
        level > 1.0
    })
    .await?;
    Ok(level)
}

/// Waits until every replica on every node has reached `level`. An earlier release, and an upgraded
/// cluster, raise it only after they are ready.
async fn until_raised(cluster: &Cluster, level: f64) -> anyhow::Result<()> {
    let has_level = |line: &str| {
        let value = line
            .rsplit(' ')
            .next()
            .and_then(|it| it.parse::<f64>().ok());
        value.is_some_and(|value| value >= level)
    };
    for node in 0..cluster.len() {
        let what = format!("{} reaches feature level {level}", cluster.name(node));
        until(&what, async || {
            let (_, page) = cluster.admin(node, "/metrics").await.unwrap_or_default();
            let series: Vec<_> = page.lines().filter(|it| it.starts_with(LEVEL)).collect();
            !series.is_empty() && series.into_iter().all(has_level)
        })
        .await?;
    }
    Ok(())
}

/// As a rollout does it: SIGTERM, another program on the same directory and configuration, and on to
/// the next when everybody is well.
async fn replace(cluster: &mut Cluster, node: usize, by: Programs) -> anyhow::Result<()> {
    let ended = cluster.stop_node(node).await?;
    ensure!(ended == Some(0), "it ended with {ended:?}");
    start_as(cluster, node, by).await
}

/// Starts a stopped node with these programs, and waits until the cluster is healthy.
async fn start_as(cluster: &mut Cluster, node: usize, programs: Programs) -> anyhow::Result<()> {
    cluster.use_programs(programs);
    cluster.start_node(node).await?;
    cluster.ready(node).await?;
    let client = cluster.client_of_all();
    until("everybody is well", async || {
        let status = client.cluster().status().await;
        status.is_ok_and(|status| status.problems().is_empty())
    })
    .await
}

async fn lead(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let client = cluster.client_of_all();
    until("it leads", async || {
        if cluster.leader().await.is_ok_and(|leader| leader == node) {
            return true;
        }
        let to = Some(cluster.name(node));
        let _ = client.cluster().transfer_leader(to).await;
        false
    })
    .await
}

/// Each node leads for a while, and answers both command lines.
async fn take_turns(
    cluster: &mut Cluster,
    applications: &mut Applications,
    versions: [Programs; 2],
) -> anyhow::Result<()> {
    for node in 0..cluster.len() {
        lead(cluster, node).await?;
        applications.go_on().await?;
        for programs in versions {
            cluster.use_programs(programs);
            let key = format!("by-hand/{node}");
            for arguments in [
                &["set", &key, "v"][..],
                &["get", &key],
                &["cluster", "status"],
            ] {
                let output = cluster.holdfast(node, arguments)?;
                ensure!(output.status.success(), "{arguments:?}: {output:?}");
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_and_rollback_fail_no_request() -> anyhow::Result<()> {
    let versions = [earlier()?, TODAY];
    let [earlier, today] = versions;
    let (then, now) = (level_of(earlier).await?, level_of(today).await?);
    // What the earlier ones do not speak is written once the last of them is gone: there is no way
    // back from there.
    let replaced = if now > then { 0..2 } else { 0..3 };

    let (origin, configuration) = upstream().await?;
    let mut cluster = setup(earlier).extra(configuration).start().await?;
    until_raised(&cluster, then).await?;
    let mut applications = Applications::start(&cluster, origin).await?;
    for (programs, nodes, level) in [
        (today, replaced.clone(), then),
        (earlier, replaced, then),
        (today, 0..3, now),
    ] {
        for node in nodes {
            info!(node, program = programs.holdfastd, "--- replace");
            replace(&mut cluster, node, programs).await?;
            take_turns(&mut cluster, &mut applications, versions).await?;
        }
        until_raised(&cluster, level).await?;
        let known = cluster.metric(0, LEVEL, &[]).await?;
        ensure!(known == level, "level {known} instead of {level}");
    }
    applications.stop(&cluster).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_of_sixteen_shards_fails_no_request() -> anyhow::Result<()> {
    let level = level_of(TODAY).await?;
    let (origin, configuration) = upstream().await?;
    let setup = setup(earlier()?).shards(16).extra(configuration);
    let mut cluster = setup.start().await?;
    let mut applications = Applications::start(&cluster, origin).await?;
    for node in 0..cluster.len() {
        applications.go_on().await?;
        replace(&mut cluster, node, TODAY).await?;
    }
    until_raised(&cluster, level).await?;
    applications.stop(&cluster).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lone_node_rolls_back_unless_level_was_raised() -> anyhow::Result<()> {
    let earlier = earlier()?;
    let (origin, configuration) = upstream().await?;
    let alone = setup(earlier).nodes(1, 1).extra(configuration);
    let mut cluster = alone.start().await?;
    let then = raised(&cluster).await?;
    let mut applications = Applications::start(&cluster, origin).await?;
    applications.go_on().await?;
    let written = applications.stop(&cluster).await?;

    info!("--- forward");
    replace(&mut cluster, 0, TODAY).await?;
    written.check(&cluster.client(0)).await?;
    cluster.client(0).set("by", "today").await?;
    let now = level_of(TODAY).await?;
    until_raised(&cluster, now).await?;

    info!("--- back");
    ensure!(cluster.stop_node(0).await? == Some(0));
    cluster.use_programs(earlier);
    cluster.start_node(0).await?;
    if now > then {
        let ended = cluster.ended(0).await?;
        ensure!(
            ended.is_some_and(|code| code != 0),
            "it ended with {ended:?}"
        );
        let log = cluster.log_of(0);
        ensure!(log.contains("upgrade this node"), "{log}");
        return Ok(());
    }
    cluster.ready(0).await?;
    written.check(&cluster.client(0)).await?;
    let read = cluster.client(0).get("by").await?;
    ensure!(read.value_str() == Some("today"), "{read:?}");
    cluster.stop().await
}

fn count_blob_files(directory: &Path) -> anyhow::Result<usize> {
    let mut count = 0;
    for entry in directory.read_dir()? {
        let path = entry?.path();
        if path.is_dir() {
            count += count_blob_files(&path)?;
        } else if path.extension().is_some_and(|it| it == "blob") {
            count += 1;
        }
    }
    Ok(count)
}

/// No feature level gates blob files, so the latest release must read them after a rollback.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blob_files_survive_a_rollback() -> anyhow::Result<()> {
    let earlier = earlier()?;
    let mut cluster = setup(earlier).start().await?;
    replace(&mut cluster, 0, TODAY).await?;
    let clients = vec![cluster.client_of_all(); 2];
    let writes = Writes::start(clients, "large/", 64 * 1024, &cluster.clock);
    writes.more(100).await?;
    let written = writes.stop().await;
    let leader = cluster.leader().await?;
    let applied = cluster.metric(leader, APPLIED, &[]).await?;
    until("node 0 has applied every write", async || {
        let own = cluster.metric(0, APPLIED, &[]).await;
        own.is_ok_and(|own| own >= applied)
    })
    .await?;

    ensure!(cluster.stop_node(0).await? == Some(0));
    let blob_files = count_blob_files(&cluster.data_dir(0).join("state"))?;
    ensure!(blob_files > 0, "the node wrote no blob file");
    // Without its peers, the node can serve only what its own files hold.
    for node in [1, 2] {
        cluster.stop_node(node).await?;
    }
    for programs in [earlier, TODAY] {
        cluster.use_programs(programs);
        cluster.start_node(0).await?;
        cluster.ready(0).await?;
        let client = cluster.client(0);
        for key in &written.acknowledged {
            let read = client.get(key).await?.answer.value.unwrap_or_default();
            ensure!(read.starts_with(key.as_bytes()), "{key} has another value");
            ensure!(read.len() == 64 * 1024, "{key} has {} bytes", read.len());
        }
        ensure!(cluster.stop_node(0).await? == Some(0));
    }
    Ok(())
}

/// Stops a node until the log has forgotten what it misses, and starts it again as `programs`: `leader`
/// sends it a snapshot.
async fn fall_behind(
    cluster: &mut Cluster,
    (node, programs): (usize, Programs),
    leader: usize,
) -> anyhow::Result<()> {
    lead(cluster, leader).await?;
    let clients = vec![cluster.client_of_all(); 8];
    let writes = Writes::start(clients, format!("without-{node}/"), 100, &cluster.clock);
    // A log forgets twice a second at most, and nobody says when: it may need another round.
    let mut rounds = 0;
    while cluster.metric(node, INSTALLED, &[]).await? == 0.0 {
        ensure!(rounds < ROUNDS_MAX, "it caught up without a snapshot");
        rounds += 1;
        cluster.stop_node(node).await?;
        writes.more(MISSED).await?;
        let missed = cluster.metric(leader, APPLIED, &[]).await?;
        cluster.use_programs(programs);
        cluster.start_node(node).await?;
        until("it has what it missed", async || {
            let applied = cluster.metric(node, APPLIED, &[]).await;
            applied.is_ok_and(|applied| applied >= missed)
        })
        .await?;
    }
    until("the leader knows that its snapshot arrived", async || {
        let sent = cluster.metric(leader, SENT, &[]).await;
        sent.is_ok_and(|sent| sent > 0.0)
    })
    .await?;
    writes.stop().await.check(&cluster.client(node)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_behind_takes_the_snapshot_of_another_version() -> anyhow::Result<()> {
    let earlier = earlier()?;
    let keeps = format!("storage: {{log_keep_entries: {KEPT}}}");
    let mut cluster = setup(earlier).extra(keeps).start().await?;
    info!("--- today's from an earlier one");
    fall_behind(&mut cluster, (2, TODAY), 0).await?;
    info!("--- an earlier one from today's");
    fall_behind(&mut cluster, (1, earlier), 2).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_nodes_of_both_versions_form_one_cluster() -> anyhow::Result<()> {
    let earlier = earlier()?;
    let common_level = level_of(earlier).await?;
    for _ in 0..FORMATIONS_MAX {
        let mut cluster = setup(earlier).configure()?;
        cluster.start_node(0).await?;
        cluster.use_programs(TODAY);
        for node in [1, 2] {
            cluster.start_node(node).await?;
        }
        for node in 0..cluster.len() {
            cluster.ready(node).await?;
            cluster.client(node).set("k", "v").await?;
        }
        for node in [1, 2] {
            assert_eq!(cluster.metric(node, LEVEL, &[]).await?, common_level);
        }
        for node in 0..cluster.len() {
            let read = cluster
                .client(node)
                .get("k")
                .consistency(Consistency::Linearizable)
                .await?;
            assert_eq!(
                read.answer.version, 3,
                "the founders began at different revisions"
            );
        }
        let is_todays = [1, 2].map(|node| cluster.log_of(node).contains("proposing to form"));
        cluster.stop().await?;
        if is_todays.contains(&true) {
            return Ok(());
        }
    }
    bail!("none of today's proposed in {FORMATIONS_MAX} formations")
}
