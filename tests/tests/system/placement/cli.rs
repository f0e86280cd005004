//! The operator's commands for placement.

use anyhow::ensure;
use holdfast_client::Consistency;
use holdfast_tests::cluster::{Cluster, Setup, until};
use serde_json::json;

use super::{holders, placed, start, status, until_settled, until_status};
use crate::{cli::commands::User, in_process};

/// Runs a command that must be refused, and returns its stderr.
async fn refused(user: &User, line: &str) -> anyhow::Result<String> {
    let outcome = user.types(line).await?;
    ensure!(outcome.code == Some(6), "{line}: {outcome:?}");
    Ok(outcome.stderr)
}

/// Waits until `check` fails with this problem.
pub(super) async fn until_check_reports(user: &User, problem: &str) -> anyhow::Result<()> {
    until(problem, async || {
        let outcome = user.types("check").await;
        outcome.is_ok_and(|outcome| outcome.code == Some(8) && outcome.text().contains(problem))
    })
    .await
}

/// Runs a command that waits for moves, and returns its stderr.
fn await_moves(cluster: &Cluster, node: usize, words: &[&str]) -> anyhow::Result<String> {
    let output = cluster.holdfast(node, &[words, &["--within", "150s"]].concat())?;
    ensure!(output.status.success(), "{words:?}: {output:?}");
    Ok(String::from_utf8(output.stderr)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placement_is_enabled_on_a_running_cluster() -> anyhow::Result<()> {
    let setup = in_process().in_memory().nodes(4, 4).shards(3);
    let cluster = setup.start().await?;
    let user = User::of(&cluster, 0);
    for key in 0..20 {
        cluster.client(0).set(format!("key/{key}"), "kept").await?;
    }

    let too_many = refused(&user, "placement set --replicas 5").await?;
    assert!(too_many.contains("has 4 voters"), "{too_many}");
    let not_enabled = refused(&user, "placement pause").await?;
    assert!(not_enabled.contains("not enabled"), "{not_enabled}");
    for line in ["placement set --replicas 4", "placement set --dry-run"] {
        assert_eq!(user.types(line).await?.code, Some(2), "{line}");
    }
    let plan = user.json("placement set --replicas 3 --dry-run").await?;
    assert_eq!((&plan["created"], &plan["deleted"]), (&json!(0), &json!(2)));
    assert_eq!(
        status(&cluster, cluster.leader().await?).await?.placement,
        None
    );
    assert_eq!(user.done("placement status -o raw").await?.text(), "off\n");

    user.json("placement set --replicas 3").await?;
    let settled = until_settled(&cluster, 0).await?;
    assert_eq!(holders(&cluster, &settled, 1).len(), 3);
    let shown = user.json("placement status").await?;
    assert_eq!(shown["placement"]["replicas"], 3);
    assert_eq!(shown["per_shard"][2]["wanted_voters"], 3);
    let table = user.done("placement status").await?.text();
    assert!(table.contains("3 voters per shard"), "{table}");
    for node in 0..cluster.len() {
        let client = cluster.client(node);
        for key in 0..20 {
            let read = client.get(format!("key/{key}"));
            let found = read.consistency(Consistency::Linearizable).await?;
            assert_eq!(found.answer.value.as_deref(), Some(&b"kept"[..]));
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_shard_cannot_be_placed() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().nodes(1, 1).start().await?;
    let why = refused(&User::of(&cluster, 0), "placement set --replicas 3").await?;
    assert!(why.contains("holdfastd reshard"), "{why}");
    cluster.stop().await
}

/// Forms a cluster of three nodes, and then starts a fourth on the memory engine.
async fn start_with_memory_node(setup: Setup) -> anyhow::Result<Cluster> {
    let mut cluster = setup.in_memory().nodes(4, 3).shards(3).configure()?;
    let file = cluster.config_file(3).to_owned();
    let config = std::fs::read_to_string(&file)?.replace(", replicas: 3", "");
    std::fs::write(&file, format!("{config}storage: {{engine: memory}}\n"))?;
    cluster.start_together(&[0, 1, 2]).await?;
    for node in 0..3 {
        cluster.ready(node).await?;
    }
    cluster.start_node(3).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_node_cannot_join_a_placed_cluster() -> anyhow::Result<()> {
    let cluster = start_with_memory_node(in_process().cluster_keys("replicas: 3")).await?;
    let cause = "uses the memory engine";
    until("the node says why it is refused", async || {
        let ready = cluster.admin(3, "/readyz").await;
        ready.is_ok_and(|(_, body)| body.contains(cause))
    })
    .await?;
    let (name, peer) = (cluster.name(3), cluster.addresses(3).peer);
    let add = format!("member add {name} {peer}");
    let why = refused(&User::of(&cluster, 0), &add).await?;
    assert!(why.contains(cause), "{why}");
    assert_eq!(until_settled(&cluster, 0).await?.nodes.len(), 3);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_member_prevents_placement() -> anyhow::Result<()> {
    // Only a founder can have another engine, because a later member starts from a snapshot.
    let mut cluster = in_process().in_memory().nodes(4, 4).shards(3).configure()?;
    let file = cluster.config_file(3).to_owned();
    let config = std::fs::read_to_string(&file)?;
    std::fs::write(&file, format!("{config}storage: {{engine: memory}}\n"))?;
    cluster.start_together(&[0, 1, 2, 3]).await?;
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
    }
    let why = refused(&User::of(&cluster, 0), "placement set --replicas 3").await?;
    let cause = format!("`{}` uses the memory engine", cluster.name(3));
    assert!(why.contains(&cause), "{why}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_reports_its_obstacle_and_waits_for_the_replicas() -> anyhow::Result<()> {
    let cluster = start(placed(in_process().in_memory(), 4, 5)).await?;
    let (user, name) = (User::of(&cluster, 0), cluster.name(3));
    user.json("placement pause").await?;
    until_status(&cluster, 0, "moves are paused", |status| {
        let is_idle = status.per_shard.iter().all(|shard| shard.r#move.is_none());
        is_idle && status.placement.as_ref().is_some_and(|it| it.paused)
    })
    .await?;
    assert_eq!(
        user.done("placement status -o raw").await?.text(),
        "paused\n"
    );

    let progress = refused(&user, &format!("member remove {name}")).await?;
    let cancel = format!("member promote {name}");
    for expected in [cancel.as_str(), "still holds", "moves are paused"] {
        assert!(progress.contains(expected), "{expected}: {progress}");
    }
    let shown = user.json("placement status").await?;
    assert_eq!(shown["placement"]["leaving"], json!([name]));
    until_check_reports(&user, &format!("the removal of {name} is blocked")).await?;
    refused(&user, &format!("check-scale-down {name}")).await?;
    user.json(&cancel).await?;
    until_status(&cluster, 0, "the removal is cancelled", |status| {
        let placement = status.placement.as_ref();
        placement.is_some_and(|it| it.leaving.is_empty())
    })
    .await?;

    user.json("placement resume").await?;
    let progress = await_moves(&cluster, 0, &["member", "remove", name])?;
    assert!(
        progress.ends_with(&format!("removed {name}\n")),
        "{progress}"
    );
    let settled = until_settled(&cluster, 0).await?;
    for shard in 1..5 {
        assert_eq!(holders(&cluster, &settled, shard), [0, 1, 2]);
    }
    let too_few = refused(&user, &format!("member remove {}", cluster.name(2))).await?;
    assert!(too_few.contains("each shard needs 3"), "{too_few}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scale_down_check_removes_members_together() -> anyhow::Result<()> {
    let cluster = start(placed(in_process().in_memory(), 5, 4)).await?;
    let (fourth, fifth) = (cluster.name(3), cluster.name(4));
    let command = ["check-scale-down", "--remove", fourth, fifth, "absent"];
    await_moves(&cluster, 0, &command)?;
    until_status(&cluster, 0, "three remain", |it| it.nodes.len() == 3).await?;
    let settled = until_settled(&cluster, 0).await?;
    for shard in 1..4 {
        assert_eq!(holders(&cluster, &settled, shard), [0, 1, 2]);
    }
    await_moves(&cluster, 0, &command)?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_is_degraded_while_a_shard_lacks_a_voter() -> anyhow::Result<()> {
    let mut cluster = start(placed(in_process().in_memory(), 4, 5)).await?;
    let user = User::of(&cluster, 0);
    let reports = async |code: i32, text: &str| {
        let outcome = user.types("cluster health").await;
        outcome.is_ok_and(|outcome| outcome.code == Some(code) && outcome.text().contains(text))
    };
    until("it is healthy", async || reports(0, "healthy").await).await?;
    user.json("placement pause").await?;
    cluster.stop_node(3).await?;
    until("a voter is down", async || {
        reports(8, "working voters").await
    })
    .await?;

    // The shards stay short of a voter after the removal, because no move starts.
    let removal = format!("member remove {} --force -o json", cluster.name(3));
    until("the member is removed", async || {
        let _ = user.types(&removal).await;
        status(&cluster, 0)
            .await
            .is_ok_and(|it| it.nodes.len() == 3)
    })
    .await?;
    assert!(reports(8, "working voters").await);
    user.json("placement resume").await?;
    until_status(&cluster, 0, "the others hold every shard", |status| {
        (1..5).all(|shard| holders(&cluster, status, shard) == [0, 1, 2])
    })
    .await?;
    until("every shard has its voters", async || {
        !reports(8, "working voters").await
    })
    .await?;
    until("only the cluster's size is reported", async || {
        reports(8, "only 3 of 4 expected voters").await
    })
    .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_reports_a_shard_that_loses_its_holders() -> anyhow::Result<()> {
    let mut cluster = start(placed(in_process().in_memory(), 4, 2)).await?;
    let holders = holders(&cluster, &status(&cluster, 0).await?, 1);
    let other = (0..4).find(|node| !holders.contains(node));
    let other = other.expect("one node lacks the shard");
    let user = User::of(&cluster, other);
    until("check finds nothing", async || {
        user.types("check")
            .await
            .is_ok_and(|outcome| outcome.code == Some(0))
    })
    .await?;

    cluster.stop_node(holders[0]).await?;
    until_check_reports(&user, "shard 1 has only 2 of 3 working voters").await?;
    cluster.stop_node(holders[1]).await?;
    cluster.stop_node(holders[2]).await?;
    until_check_reports(&user, "shards 0, 1 have no leader").await?;
    let name = cluster.name(other);
    let unreachable = format!("shard 1 is unreachable: {name} reaches no holder");
    until_check_reports(&user, &unreachable).await?;
    cluster.stop().await
}
