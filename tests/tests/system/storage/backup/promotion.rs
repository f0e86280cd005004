//! A recovered cluster supersedes its predecessor: learners follow it, and former voters are fenced.

use std::fs;

use anyhow::{Context as _, ensure};
use holdfast_client::Consistency;
use holdfast_tests::{cluster::Cluster, web::Web};
use tracing::info;

use super::{REFUSED, USAGE, cluster_recover, holdfastd, output_text, succeeded};
use crate::processes;

const SUPERSEDED: &str = "superseded by epoch ";

/// Waits until a former voter is fenced, and checks that the operator's commands say why.
async fn until_superseded(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let is_superseded = async || {
        let probe = cluster.admin(node, "/readyz").await;
        matches!(probe, Ok((503, why)) if why.contains(SUPERSEDED))
    };
    cluster.until("the node is fenced", is_superseded).await?;
    for command in [&["cluster", "health"][..], &["check"][..]] {
        let output = cluster.holdfast(node, command)?;
        let text = output_text(&output);
        assert_eq!(output.status.code(), Some(8), "{text}");
        ensure!(text.contains(SUPERSEDED), "{text}");
        ensure!(text.contains("holdfastd rejoin"), "{text}");
        ensure!(!text.contains("has no leader"), "{text}");
    }
    Ok(())
}

/// Waits until the node is a ready member of an epoch after `old`.
async fn until_rejoined(cluster: &Cluster, node: usize, old: u64) -> anyhow::Result<()> {
    let has_rejoined = async || {
        let status = cluster.client(node).cluster().status().await;
        status.is_ok_and(|status| status.epoch > old)
    };
    cluster.until("the node rejoins", has_rejoined).await?;
    cluster.ready(node).await
}

async fn read(cluster: &Cluster, node: usize, key: &str) -> anyhow::Result<Option<String>> {
    let client = cluster.client(node);
    let get = client.get(key).consistency(Consistency::Linearizable);
    Ok(get.await?.value_str().map(str::to_owned))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promoted_region_becomes_fault_tolerant_and_fences_the_old_voters() -> anyhow::Result<()> {
    let (voters, learners) = ([0, 1, 2], [3, 4, 5]);
    let mut cluster = processes()
        .nodes(6, 3)
        .shards(2)
        .learners(&learners)
        .regions(&["eu", "eu", "eu", "us", "us", "us"])
        .in_memory()
        .configure()?;
    for node in 0..cluster.len() {
        // No node can discover the learners.
        let mut config = fs::read_to_string(cluster.config_file(node))?;
        for learner in learners {
            config = config.replace(&format!(", \"{}\"", cluster.addresses(learner).peer), "");
        }
        fs::write(cluster.config_file(node), config)?;
    }
    super::start_all(&mut cluster).await?;
    cluster.client_of(&voters).set("kept", "yes").await?;
    assert_eq!(read(&cluster, 3, "kept").await?.as_deref(), Some("yes"));
    let old = cluster.client(3).cluster().status().await?.epoch;
    let knows_all = async || {
        let status = cluster.client(3).cluster().status().await;
        status.is_ok_and(|status| status.nodes.len() == 6)
    };
    cluster.until("the survivor knows all", knows_all).await?;

    info!("--- the region is lost, with a write that the survivor lacks");
    cluster.stop_node(3).await?;
    cluster.client_of(&voters).set("late", "yes").await?;
    for node in voters {
        cluster.kill(node)?;
    }

    info!("--- the dry run says what will happen");
    let tried = holdfastd(&cluster, 3, &["recover"])?;
    assert_eq!(tried.status.code(), USAGE, "{}", output_text(&tried));
    let tried = output_text(&tried);
    ensure!(tried.contains("may be lost"), "{tried}");
    for (heading, nodes) in [("by themselves", &learners[1..]), ("fenced", &voters[..])] {
        let line = tried.lines().find(|line| line.contains(heading));
        let line = line.with_context(|| format!("no `{heading}` in: {tried}"))?;
        let named = (0..cluster.len()).filter(|&node| line.contains(cluster.name(node)));
        assert_eq!(named.collect::<Vec<_>>(), nodes, "{line}");
    }

    info!("--- the other learners follow, as voters");
    for node in learners {
        let config = fs::read_to_string(cluster.config_file(node))?;
        let config = config.replace("role: learner", "role: voter");
        fs::write(cluster.config_file(node), config)?;
    }
    succeeded(&holdfastd(&cluster, 3, &["recover", "--yes"])?)?;
    cluster.start_node(3).await?;
    for node in learners {
        until_rejoined(&cluster, node, old).await?;
        assert_eq!(read(&cluster, node, "kept").await?.as_deref(), Some("yes"));
        assert_eq!(read(&cluster, node, "late").await?, None);
        let kept = cluster.data_dir(node).join(format!("epoch-{old}/log"));
        ensure!(kept.is_dir(), "{} is missing", kept.display());
    }
    let all_vote = async || {
        let status = cluster.client(3).cluster().status().await;
        status.is_ok_and(|status| status.per_shard.iter().all(|shard| shard.voters.len() == 3))
    };
    cluster.until("three voters", all_vote).await?;
    let refused = holdfastd(&cluster, 4, &["rejoin"])?;
    assert_eq!(refused.status.code(), REFUSED, "{}", output_text(&refused));

    info!("--- the recovered node fails, and the old voters return");
    cluster.kill(3)?;
    cluster.leader_of(&[4, 5]).await?;
    cluster.client_of(&[4, 5]).set("new", "yes").await?;
    for node in voters {
        cluster.start_node(node).await?;
    }
    for node in voters {
        until_superseded(&cluster, node).await?;
    }

    info!("--- one rejoins on request while it runs, and one while it is stopped");
    succeeded(&holdfastd(&cluster, 0, &["rejoin"])?)?;
    cluster.kill(1)?;
    succeeded(&holdfastd(&cluster, 1, &["rejoin"])?)?;
    cluster.start_node(1).await?;
    for node in [0, 1] {
        until_rejoined(&cluster, node, old).await?;
        assert_eq!(read(&cluster, node, "new").await?.as_deref(), Some("yes"));
    }

    info!("--- the third stays fenced, even with no other node to tell it");
    for node in 0..cluster.len() {
        cluster.kill(node)?;
    }
    cluster.start_node(2).await?;
    until_superseded(&cluster, 2).await?;

    info!("--- a second recovery from its data warns about the first");
    cluster.kill(2)?;
    let tried = output_text(&holdfastd(&cluster, 2, &["recover"])?);
    ensure!(tried.contains("there will be two clusters"), "{tried}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_fences_a_running_quorum_but_a_fork_does_not() -> anyhow::Result<()> {
    let (voters, forked, recovered) = ([0, 1, 2], 3, 4);
    let setup = processes().nodes(5, 3).learners(&[forked, recovered]);
    let mut cluster = setup.in_memory().start().await?;

    info!("--- a fork runs at a member's address");
    cluster.stop_node(forked).await?;
    succeeded(&cluster_recover(&cluster, forked, &["--fork", "--yes"])?)?;
    cluster.start_node(forked).await?;
    cluster.ready(forked).await?;
    let have_met = async || {
        let logs = voters.map(|node| cluster.log_of(node)).concat();
        logs.contains("discovered a node of another cluster")
    };
    cluster.until("the clusters have met", have_met).await?;
    cluster.client(forked).set("k", "fork").await?;
    for node in voters {
        cluster.client(node).set("k", "original").await?;
    }
    let copied = read(&cluster, recovered, "k").await?;
    assert_eq!(copied.as_deref(), Some("original"));

    info!("--- a successor runs at a member's address");
    cluster.stop_node(recovered).await?;
    succeeded(&holdfastd(&cluster, recovered, &["recover", "--yes"])?)?;
    cluster.start_node(recovered).await?;
    for node in voters {
        until_superseded(&cluster, node).await?;
        let web = Web::new(cluster.addresses(node).client);
        let write = web.put("/v1/kv/k", "split").await?;
        for refused in [write, web.get("/v1/kv/k").await?] {
            let why = String::from_utf8_lossy(refused.body());
            assert_eq!(refused.status().as_u16(), 503, "{why}");
            ensure!(why.contains(SUPERSEDED), "{why}");
        }
    }
    for (node, value) in [(forked, "fork"), (recovered, "original")] {
        assert_eq!(read(&cluster, node, "k").await?.as_deref(), Some(value));
    }
    cluster.stop().await
}
