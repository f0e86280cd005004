//! Watches leave a node that has lost the leader.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures::StreamExt as _;
use holdfast_client::Follow;
use holdfast_proto::reason;
use holdfast_tests::{cluster::PATIENCE, web::Web};

use super::{events, next, summaries};
use crate::{linux::regions::apart, processes};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_on_a_cut_off_node_moves_or_fails() -> anyhow::Result<()> {
    let setup = processes().shards(2).regions(&["near", "home", "home"]);
    let (network, cluster) = apart(setup, Duration::from_millis(2)).await?;
    let endpoints = [0, 1, 2].map(|node| cluster.addresses(node).client.to_string());
    let pinned = cluster
        .builder()
        .endpoints([endpoints[0].clone()])
        .follow(Follow::Nobody)
        .build()?;
    let client = cluster
        .builder()
        .endpoints(endpoints)
        .region("near")
        .follow(Follow::Members)
        .build()?;
    let token = client.set("flag", "before").await?.token;

    // No progress message is due during the test, so the node has to notice by itself.
    let minute = Duration::from_secs(60);
    let mut moving = client
        .watch("flag")
        .after(token.clone())
        .progress_interval(minute)
        .stream();
    let stuck = pinned
        .watch("flag")
        .after(token.clone())
        .progress_interval(minute);
    let mut stuck = stuck.timeout(Duration::from_secs(2)).stream();
    let cut_off = next(&mut stuck).await?.replica.node_id;
    assert_eq!(next(&mut moving).await?.replica.node_id, cut_off);
    let near = client.session().near_cache().start();
    let is_cached = async |value: &'static str| {
        near.get("flag").await.is_ok_and(|found| {
            found.is_near
                && found.verified_within.is_some()
                && found.answer.value == Some(value.into())
        })
    };
    cluster
        .until("the value is cached", async || is_cached("before").await)
        .await?;

    network.cut_off(&[0]);
    cluster
        .client_of(&[1, 2])
        .set("flag", "after")
        .timeout(PATIENCE)
        .await?;
    assert_eq!(summaries(&events(&mut moving, 1).await?), ["SET flag"]);
    let ended = tokio::time::timeout(PATIENCE, stuck.next()).await?;
    let error = ended.and_then(Result::err).context("no error")?;
    assert_eq!(error.reason(), reason::BEHIND, "{error}");
    cluster
        .until("the new value is cached", async || is_cached("after").await)
        .await?;

    let web = Web::new(cluster.addresses(0).client);
    assert_eq!(web.get("/v1/watch?key=flag").await?.status(), 503);
    let browser = web.with("last-event-id", &URL_SAFE_NO_PAD.encode(token.encode()));
    let reconnected = browser.get("/v1/watch?key=flag").await?;
    let body = String::from_utf8_lossy(reconnected.body());
    ensure!(
        reconnected.status() == 200 && body.contains("event: error"),
        "{body}"
    );

    let mut stored = pinned.watch("flag").first_state().stream();
    assert_eq!(summaries(&events(&mut stored, 1).await?), ["STORED flag"]);

    network.join();
    cluster
        .until("the node has caught up", async || {
            pinned
                .get("flag")
                .consistency(holdfast_client::Consistency::Linearizable)
                .await
                .is_ok()
        })
        .await?;
    let mut resumed = pinned.watch("flag").after(token).stream();
    assert_eq!(summaries(&events(&mut resumed, 1).await?), ["SET flag"]);
    cluster.stop().await
}
