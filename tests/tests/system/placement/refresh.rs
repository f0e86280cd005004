//! Background refresh, change notifications and metrics on nodes that gain, lose or lack a shard.

use std::{fs, path::Path};

use anyhow::{Context as _, ensure};
use holdfast_client::Client;
use holdfast_tests::{
    cluster::until,
    origin::{Answer, Behaviour, Origin},
};

use super::{holders, moves::remove, placed, remote_key, shard_of, start, status, until_status};
use crate::{in_process, stored};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_shard_is_refreshed_and_notified_on_its_new_node() -> anyhow::Result<()> {
    const NEW: usize = 0;
    let (origin, files) = (origin().await?, tempfile::tempdir()?);
    let config = config(&origin, "ttl: 2s, refresh: always", files.path());
    let cluster = start(placed(in_process().in_memory(), 4, 5).extra(config)).await?;
    let before = status(&cluster, NEW).await?;
    let user = remote_key(&cluster, &before, NEW, "user/");
    let shard = shard_of(&before, &user);
    let mut flags = (0..10_000).map(|number| format!("flag/{number}"));
    let flag = flags.find(|key| shard_of(&before, key) == shard);
    let (flag, client) = (flag.context("a key of the shard")?, cluster.client(NEW));
    stored(&client, &user).await?;
    change_file(&client, files.path(), &flag, "before").await?;

    remove(&cluster, NEW, holders(&cluster, &before, shard)[0]).await?;
    let name = cluster.name(NEW);
    client.cluster().transfer_leader(Some(name)).await?;
    until_status(&cluster, NEW, "the new holder leads", |status| {
        status.per_shard[shard as usize].leader == name
    })
    .await?;

    let calls = async || {
        let commits = cluster.metric(NEW, "holdfast_commits_total", &[]).await;
        (commits.unwrap_or(0.0), origin.calls())
    };
    let (commits, fetches) = calls().await;
    until("the new leader refreshes without a reader", async || {
        let now = calls().await;
        now.0 >= commits + 2.0 && now.1 >= fetches + 2
    })
    .await?;
    // Revalidation may pick up the first change. Only a watch can pick up the second.
    for text in ["moved", "watched"] {
        change_file(&client, files.path(), &flag, text).await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_the_shard_triggers_refreshes_and_reports_its_loss() -> anyhow::Result<()> {
    let (origin, files) = (origin().await?, tempfile::tempdir()?);
    let config = config(&origin, "ttl: 1h", files.path());
    let mut cluster = start(placed(in_process().in_memory(), 4, 5).extra(config)).await?;
    let (status, client) = (status(&cluster, 0).await?, cluster.client(0));

    let flag = remote_key(&cluster, &status, 0, "flag/");
    for text in ["first", "second"] {
        change_file(&client, files.path(), &flag, text).await?;
    }
    let user = remote_key(&cluster, &status, 0, "user/");
    stored(&client, &user).await?;
    let calls = origin.calls();
    cluster.wire(0)?.invalidate(&user, None).await?;
    origin.reached(calls + 1).await?;

    let shard = shard_of(&status, &user);
    let label = format!("shard=\"{shard}\"");
    let (_, page) = cluster.admin(0, "/metrics").await?;
    for series in ["holdfast_applied_index", "holdfast_stored_bytes"] {
        ensure!(page.contains(&format!("{series}{{shard=\"0\"}}")), "{page}");
        ensure!(!page.contains(&format!("{series}{{{label}}}")), "{page}");
    }
    let held = cluster.metric(0, "holdfast_replicas_held", &[]).await?;
    assert_eq!(held, 4.0);
    for node in holders(&cluster, &status, shard) {
        cluster.stop_node(node).await?;
    }
    until("the shard is reported as lost", async || {
        cluster.admin(0, "/metrics").await.is_ok_and(|(_, page)| {
            page.contains("holdfast_shards_unreachable 1\n")
                && page.contains(&format!("holdfast_has_leader{{{label}}} 0\n"))
        })
    })
    .await?;
    assert_eq!(cluster.admin(0, "/readyz").await?.0, 200);
    cluster.stop().await
}

async fn origin() -> anyhow::Result<Origin> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, call| Answer::text(call.to_string())));
    Ok(origin)
}

/// Serves `user/*` from the origin under `policy`, and `flag/*` from the files in `directory`.
fn config(origin: &Origin, policy: &str, directory: &Path) -> String {
    let (url, directory) = (origin.url("/{1}"), directory.display());
    format!(
        "upstreams:
  users: {{http: {{url: \"{url}\"}}}}
  flags: {{file: {{path: \"{directory}/{{1}}\"}}}}
policies:
  - {{match: user/*, upstream: users, stale_while_revalidate: 1h, {policy}}}
  - {{match: flag/*, upstream: flags, ttl: 1h}}"
    )
}

/// Replaces a key's file, and waits until the cache stores the new text.
async fn change_file(
    client: &Client,
    directory: &Path,
    key: &str,
    text: &str,
) -> anyhow::Result<()> {
    let next = directory.join("next");
    fs::write(&next, text)?;
    fs::rename(next, directory.join(key.trim_start_matches("flag/")))?;
    until(&format!("`{key}` is `{text}`"), async || {
        let answer = client.get(key).await.map(|found| found.answer);
        answer.is_ok_and(|it| it.stored && it.value.as_deref() == Some(text.as_bytes()))
    })
    .await
}
