//! Recovering shards that have lost their quorum, and a region in which no node holds every shard.

use std::fs;

use anyhow::{Context as _, ensure};
use holdfast_proto::v1;
use holdfast_tests::cluster::Cluster;

use super::{
    backup::{
        Written, assert_refused, assert_unavailable, check_keys, column, holdfastd, json, save,
        write_keys,
    },
    holders, placed, shard_of, start, until_settled, until_status,
};
use crate::processes;

fn select(written: &Written, is_wanted: impl Fn(&str) -> bool) -> Written {
    let mut selected = written.clone();
    selected.retain(|key, _| is_wanted(key));
    selected
}

async fn remove_forcibly(cluster: &Cluster, lost: &[usize], asked: usize) -> anyhow::Result<()> {
    let client = cluster.client(asked);
    for &node in lost {
        let is_removed = async || {
            let removed = client.cluster().remove_forcibly(cluster.name(node)).await;
            matches!(
                removed,
                Ok(()) | Err(holdfast_client::Error::NoMember { .. })
            )
        };
        cluster
            .until("the lost node is removed", is_removed)
            .await?;
    }
    Ok(())
}

/// Waits until exactly the shards that `is_lost` selects have no leader.
async fn until_leaderless(
    cluster: &Cluster,
    asked: usize,
    is_lost: impl Fn(u32) -> bool,
) -> anyhow::Result<()> {
    let has_settled = |status: &v1::StatusResponse| {
        let is_member = |name: &str| status.nodes.iter().any(|node| node.name == name);
        let mut shards = status.per_shard.iter();
        shards.all(|it| {
            if is_lost(it.shard) {
                it.leader.is_empty()
            } else {
                is_member(&it.leader)
            }
        })
    };
    until_status(
        cluster,
        asked,
        "only the lost shards lack a leader",
        has_settled,
    )
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_continue_from_their_surviving_replicas() -> anyhow::Result<()> {
    let mut cluster = start(placed(processes(), 6, 7)).await?;
    // Balancing must not move the replicas that the test relies on.
    cluster.client(0).cluster().pause_placement().await?;
    let status = until_settled(&cluster, 0).await?;
    let written = write_keys(&cluster.client(0), 100, 64).await?;
    let &[survivor, one, other] = &holders(&cluster, &status, 1)[..] else {
        anyhow::bail!("shard 1 must have three holders: {status:?}");
    };
    let (lost, mut has_lost) = ([one, other], vec![false]);
    for shard in 1..7 {
        let holders = holders(&cluster, &status, shard);
        has_lost.push(lost.iter().all(|node| holders.contains(node)));
    }
    let is_lost = |shard: u32| has_lost[shard as usize];
    let healthy = cluster.holdfast(survivor, &["shard", "recover", "1", "--empty", "--yes"])?;
    assert_refused(&healthy, "shard 1 has a quorum");

    // The survivor has every write so far, and misses the next one.
    for node in 0..cluster.len() {
        check_keys(&cluster.client(node), &written).await?;
    }
    cluster.stop_node(survivor).await?;
    let mut keys = (0..1000).map(|number| format!("late-{number}"));
    let late = keys
        .find(|key| shard_of(&status, key) == 1)
        .context("a key of shard 1")?;
    let lost_version = cluster.client_of(&lost).set(&late, "lost").await?.version;
    for node in lost {
        cluster.kill(node)?;
    }
    cluster.start_node(survivor).await?;
    let client = cluster.client(survivor);
    let is_blocked = async || {
        let plan = client.cluster().recover_shards().shards([1]).plan().await;
        plan.is_ok_and(|plan| {
            plan.blocked
                .iter()
                .any(|it| it.obstacle.contains("--force"))
        })
    };
    cluster
        .until("the silent holders block the recovery", is_blocked)
        .await?;
    remove_forcibly(&cluster, &lost, survivor).await?;
    until_leaderless(&cluster, survivor, is_lost).await?;

    let unharmed = select(&written, |key| !is_lost(shard_of(&status, key)));
    assert!(!unharmed.is_empty() && unharmed.len() < written.len());
    check_keys(&client, &unharmed).await?;
    let planned = json(&cluster, survivor, &["shard", "recover"], 0)?;
    let count = has_lost.iter().filter(|&&is_lost| is_lost).count();
    assert_eq!(column(&planned, "source"), vec!["replica"; count]);
    assert_eq!(planned["shards"][0]["founder"], cluster.name(survivor));
    assert_eq!(
        json(&cluster, survivor, &["shard", "recover"], 0)?["shards"][0],
        planned["shards"][0]
    );

    json(&cluster, survivor, &["shard", "recover", "--yes"], 0)?;
    client.cluster().resume_placement().await?;
    until_settled(&cluster, survivor).await?;
    check_keys(&client, &written).await?;
    assert_eq!(client.get(&late).await?.answer.value, None);
    assert!(client.set(&late, "new").await?.version > lost_version);

    // The other members must not take the founder's new log for a damaged one.
    cluster.kill(survivor)?;
    cluster.start_node(survivor).await?;
    cluster.ready(survivor).await?;
    until_settled(&cluster, survivor).await?;
    check_keys(&cluster.client(survivor), &written).await
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_without_a_survivor_need_a_matching_snapshot_or_consent() -> anyhow::Result<()> {
    let mut cluster = start(placed(processes(), 3, 3)).await?;
    let written = write_keys(&cluster.client(0), 40, 64).await?;
    let status = until_settled(&cluster, 0).await?;
    let snapshot = save(&cluster, 0, "all.snap")?;
    for node in 0..cluster.len() {
        cluster.kill(node)?;
    }
    let resharded = format!("{snapshot}.4");
    holdfast_raft::reshard(snapshot.as_ref(), resharded.as_ref(), 4, None, |_, _, _| {})?;

    let mut restored = placed(processes(), 3, 3).configure()?;
    let output = holdfastd(&restored, 0, &["restore", "--from", &snapshot, "--partial"])?;
    ensure!(output.status.success(), "{output:?}");
    for node in 0..3 {
        restored.start_node(node).await?;
        restored.ready(node).await?;
    }
    let blocked = json(&restored, 0, &["shard", "recover", "--yes"], 8)?;
    assert_eq!(
        blocked["blocked"].as_array().map(Vec::len),
        Some(2),
        "{blocked}"
    );
    let other = restored.holdfast(0, &["shard", "recover", "--from", &resharded, "--yes"])?;
    assert_refused(&other, "the snapshot has 4 shards");

    json(
        &restored,
        0,
        &["shard", "recover", "1", "--from", &snapshot, "--yes"],
        0,
    )?;
    let emptied = json(&restored, 0, &["shard", "recover", "--empty", "--yes"], 0)?;
    assert_eq!(column(&emptied, "source"), ["empty"]);
    until_settled(&restored, 0).await?;
    let client = restored.client(2);
    check_keys(
        &client,
        &select(&written, |key| shard_of(&status, key) == 1),
    )
    .await?;
    let gone = select(&written, |key| shard_of(&status, key) == 2);
    let (key, (_, version)) = gone.first_key_value().context("a key of shard 2")?;
    assert_eq!(client.get(key).await?.answer.value, None);
    assert!(client.set(key, "new").await?.version > *version);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn region_is_promoted_although_no_node_holds_every_shard() -> anyhow::Result<()> {
    let (voters, learners) = ([0, 1, 2], [3, 4, 5]);
    let setup = placed(processes(), 3, 5).nodes(6, 3).learners(&learners);
    let mut cluster = setup
        .regions(&["eu", "eu", "eu", "us", "us", "us"])
        .configure()?;
    for node in voters {
        cluster.start_node(node).await?;
    }
    until_settled(&cluster, 0).await?;
    // Otherwise the first learner to join would get every shard.
    cluster.client(0).cluster().pause_placement().await?;
    for node in learners {
        cluster.start_node(node).await?;
        cluster.ready(node).await?;
    }
    cluster.client(0).cluster().resume_placement().await?;
    let has_copies = |status: &v1::StatusResponse| {
        super::is_settled(status)
            && status.per_shard[1..]
                .iter()
                .all(|it| it.learners.len() == 1)
    };
    let status = until_status(
        &cluster,
        0,
        "the region has a copy of each shard",
        has_copies,
    )
    .await?;
    // Balancing must not move the copies that the test relies on.
    cluster.client(0).cluster().pause_placement().await?;
    let written = write_keys(&cluster.client(0), 60, 64).await?;
    for node in learners {
        check_keys(&cluster.client(node), &written).await?;
    }
    // A region that is cut off reads everything from its own copies.
    for node in voters {
        cluster.pause(node)?;
    }
    for node in learners {
        let client = cluster.client(node);
        for (key, (value, _)) in &written {
            let found = client
                .get(key)
                .consistency(holdfast_client::Consistency::Local)
                .await?;
            assert_eq!(found.answer.value.as_deref(), Some(&value[..]), "{key}");
        }
    }
    for node in voters {
        cluster.kill(node)?;
    }

    let is_on_founder = |key: &str| holders(&cluster, &status, shard_of(&status, key)).contains(&3);
    let (kept, missing) = (
        select(&written, is_on_founder),
        select(&written, |key| !is_on_founder(key)),
    );
    assert!(!kept.is_empty() && !missing.is_empty(), "{status:?}");
    cluster.stop_node(3).await?;
    for node in learners {
        let config = fs::read_to_string(cluster.config_file(node))?;
        fs::write(
            cluster.config_file(node),
            config.replace("role: learner", "role: voter"),
        )?;
    }
    let output = holdfastd(&cluster, 3, &["recover", "--yes"])?;
    ensure!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("not on this node"));
    cluster.start_node(3).await?;
    let has_voters =
        |now: &v1::StatusResponse| now.epoch > status.epoch && now.per_shard[0].voters.len() == 3;
    until_status(&cluster, 3, "the survivors have rejoined", has_voters).await?;
    let client = cluster.client(3);
    check_keys(&client, &kept).await?;
    assert_unavailable(&client, missing.keys().next().context("no key")?).await;

    let recovered = json(&cluster, 3, &["shard", "recover", "--yes"], 0)?;
    let sources = column(&recovered, "source");
    assert!(
        !sources.is_empty() && sources.iter().all(|&it| it == "epoch"),
        "{recovered}"
    );
    until_settled(&cluster, 3).await?;
    for node in learners {
        check_keys(&cluster.client(node), &written).await?;
    }
    Ok(())
}
