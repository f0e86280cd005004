//! Invalidate and Delete by tag, by prefix or for all keys are immediate, permanent and cost one
//! command.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use futures::future::try_join_all;
use holdfast_client::{Client, Consistency, Previewed, Scope, State, Token};
use holdfast_proto::reason;
use holdfast_tests::{
    cluster::Cluster,
    origin::{Answer, Behaviour, Origin},
};

use crate::{in_process, users};

const MINUTE: Duration = Duration::from_secs(60);
const KEYS: usize = 300;

fn prefix(prefix: &'static str) -> Scope {
    Scope::Prefix(Bytes::from_static(prefix.as_bytes()))
}

fn tag(tag: &str) -> Scope {
    Scope::Tag(tag.into())
}

/// Half of them in each group, all served for an hour after they are stale.
async fn fill(client: &Client) -> anyhow::Result<()> {
    let sets = (0..KEYS).map(|n| {
        let group = n % 2;
        client
            .set(format!("{group}/{n}"), "v")
            .tag(format!("group:{group}"))
            .ttl(60 * MINUTE)
            .stale_while_revalidate(60 * MINUTE)
            .into_future()
    });
    try_join_all(sets).await?;
    Ok(())
}

/// The states of all keys of a group, as one node shows them.
async fn states(
    client: &Client,
    group: usize,
    consistency: Consistency,
    token: Option<&Token>,
) -> anyhow::Result<Vec<State>> {
    let reads = (0..KEYS).filter(|n| n % 2 == group).map(|n| {
        let mut get = client.get(format!("{group}/{n}")).consistency(consistency);
        if let Some(token) = token {
            get = get.token(token.clone());
        }
        get.into_future()
    });
    let found = try_join_all(reads).await?;
    Ok(found.into_iter().map(|found| found.answer.state).collect())
}

async fn barriers(cluster: &Cluster, node: usize) -> anyhow::Result<f64> {
    cluster.metric(node, "holdfast_barriers", &[]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_change_is_visible_on_every_node() -> anyhow::Result<()> {
    let cluster = in_process().shards(3).start().await?;
    let clients: Vec<Client> = (0..3).map(|node| cluster.client(node)).collect();
    for (round, (scope, deletes)) in [
        (tag("group:1"), false),
        (prefix("1/"), false),
        (tag("group:1"), true),
        (prefix("1/"), true),
    ]
    .into_iter()
    .enumerate()
    {
        fill(&clients[0]).await?;
        let preview = clients[2]
            .upstreams()
            .preview(Previewed::Many(scope.clone()));
        clients[2].see(&clients[0].token());
        let preview = preview.await?;
        assert_eq!(
            (preview.entries, preview.fresh, preview.size_bytes),
            (150, 150, 150)
        );
        let target_client = &clients[round % 3];
        let done = match deletes {
            true => target_client.delete_many(scope).await?,
            false => target_client.invalidate_many(scope).await?,
        };
        let wanted = if deletes { State::Miss } else { State::Stale };
        for client in &clients {
            // By the token alone, and by a proof that it is the newest.
            let carried = states(client, 1, Consistency::Session, Some(&done.token)).await?;
            let proven = states(client, 1, Consistency::Linearizable, None).await?;
            for state in carried.into_iter().chain(proven) {
                assert_eq!(state, wanted, "round {round}");
            }
            let others = states(client, 0, Consistency::Linearizable, None).await?;
            ensure!(others.iter().all(|state| *state == State::Fresh));
        }
        let scanned = clients[1].scan().prefix("1/").limit(1_000).await?;
        assert_eq!(scanned.entries.len(), if deletes { 0 } else { 150 });
        // What comes later is another matter.
        clients[2].set("1/1", "new").tag("group:1").await?;
        let new = clients[2].get("1/1").await?;
        assert_eq!(new.answer.state, State::Fresh);
    }
    clients[1].delete_many(Scope::All).await?;
    let left = clients[1].scan().limit(1_000).await?;
    assert_eq!(left.entries.len(), 0);
    cluster.stop().await
}

/// Through a restart of all nodes, and after the barrier is forgotten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_change_outlives_its_barrier() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    let client = cluster.client(1);
    fill(&client).await?;
    client.delete_many(prefix("0/")).await?;
    client.invalidate_many(tag("group:1")).await?;
    for node in 0..3 {
        cluster
            .until("the node has them", async || {
                barriers(&cluster, node)
                    .await
                    .is_ok_and(|count| count == 2.0)
            })
            .await?;
    }
    cluster.advance(11 * MINUTE).await?;
    for node in 0..3 {
        cluster
            .until("they are retired", async || {
                barriers(&cluster, node)
                    .await
                    .is_ok_and(|count| count == 0.0)
            })
            .await?;
    }
    for node in 0..3 {
        let client = cluster.client(node);
        let deleted = states(&client, 0, Consistency::Linearizable, None).await?;
        ensure!(deleted.iter().all(|state| *state == State::Miss));
        let stale = states(&client, 1, Consistency::Linearizable, None).await?;
        ensure!(
            stale.iter().all(|state| *state == State::Stale),
            "{stale:?}"
        );
    }
    cluster.stop().await
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p1_bulk_change_survives_killing_every_node() -> anyhow::Result<()> {
    let mut cluster = crate::processes().start().await?;
    fill(&cluster.client(0)).await?;
    cluster.client(0).delete_many(prefix("0/")).await?;
    cluster.client(1).invalidate_many(tag("group:1")).await?;
    for node in 0..3 {
        cluster.kill(node)?;
    }
    cluster.start_together(&[0, 1, 2]).await?;
    let client = cluster.client(2);
    let deleted = states(&client, 0, Consistency::Linearizable, None).await?;
    ensure!(deleted.iter().all(|state| *state == State::Miss));
    let stale = states(&client, 1, Consistency::Linearizable, None).await?;
    ensure!(stale.iter().all(|state| *state == State::Stale));
    cluster.stop().await
}

/// Though nobody reads them after the Invalidate; what nobody had read stays as it is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tag_invalidate_refreshes_read_keys() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|path, _| Answer::text(path.to_owned())));
    let cluster = crate::cluster(users(
        &origin,
        "",
        ", ttl: 1h, tags: [users], refresh: on_access",
    ))
    .await?;
    let client = cluster.client(1);
    let leader = cluster.client(cluster.leader().await?);
    let keys: Vec<String> = (0..50).map(|n| format!("user/{n}")).collect();
    for key in &keys {
        client.get(key).await?;
    }
    for key in &keys[..25] {
        // A read in the moment of the fetch is one of the value before it.
        cluster
            .until("the leader knows that it was read", async || {
                let read = client.get(key).await;
                let inspected = leader.inspect(key).await;
                let is_read = |why: &String| why.contains("the key was read since the last fetch");
                read.is_ok() && inspected.is_ok_and(|found| found.why.iter().any(is_read))
            })
            .await?;
    }
    let fetched = origin.calls();
    client.invalidate_many(tag("users")).await?;
    cluster
        .until("what was read is fresh again", async || {
            for key in &keys[..25] {
                let inspected = client.inspect(key).await;
                if !inspected.is_ok_and(|found| found.answer.state == State::Fresh) {
                    return false;
                }
            }
            true
        })
        .await?;
    ensure!(origin.calls() >= fetched + 25);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_targets_tags_and_prefixes() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    fill(&cluster.client(0)).await?;
    let run = |arguments: &[&str]| -> anyhow::Result<(i32, String, String)> {
        let output = cluster.holdfast(1, arguments)?;
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        Ok((
            output.status.code().unwrap_or(-1),
            text(&output.stdout),
            text(&output.stderr),
        ))
    };
    let (code, counted, _) = run(&["del", "--prefix", "1/", "--preview", "-o", "json"])?;
    let counted: serde_json::Value = serde_json::from_str(&counted)?;
    assert_eq!((code, &counted["entries"]), (0, &150.into()));
    assert_eq!(counted["examples"][0]["key"], "1/1");
    let client = cluster.client(1);
    assert_eq!(client.get("1/1").await?.answer.state, State::Fresh);

    assert_eq!(run(&["invalidate", "--tag", "group:0"])?.0, 0);
    let token = cluster.client_of_all();
    let stale = token.get("0/0").consistency(Consistency::Linearizable);
    assert_eq!(stale.await?.answer.state, State::Stale);
    assert_eq!(run(&["del", "--all"])?.0, 0);
    assert_eq!(run(&["del", "--all", "--preview", "-o", "raw"])?.1, "0");

    for (arguments, field) in [
        (&["del", "--tag", ""][..], "tag"),
        (&["invalidate", "--prefix", ""], "prefix"),
    ] {
        let (code, _, error) = run(arguments)?;
        ensure!(code == 2 && error.contains(field), "{code}: {error}");
    }
    let long = Scope::Tag("t".repeat(257));
    let error = client.invalidate_many(long).await.unwrap_err();
    assert_eq!(error.reason(), reason::INVALID_FIELD);
    cluster.stop().await
}
