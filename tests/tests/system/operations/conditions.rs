//! `holdfast check` on any node, the overview and the metrics report a condition while its cause
//! lasts, and no longer.

use std::{
    fs,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Context as _;
use futures::TryStreamExt as _;
use holdfast_client::Error;
use holdfast_proto::{
    limits::CLIENT_MESSAGE_BYTES_MAX,
    reason,
    v1::{self, cache_service_client::CacheServiceClient},
};
use holdfast_tests::{
    cluster::{Cluster, PATIENCE},
    origin::{Answer, Behaviour, Origin},
    wire::WireError,
};
use serde_json::Value;

use super::reload::change;
use crate::{in_process, processes, stored, users};

/// Waits until `check` and the overview on `node` both give `verdict` and mention `text`.
pub(crate) async fn reports(
    cluster: &Cluster,
    node: usize,
    verdict: &str,
    text: &str,
) -> anyhow::Result<()> {
    let (what, mut last) = (format!("{verdict}: {text}"), String::new());
    let reported = cluster.until(&what, async || {
        let (Ok(check), Ok((200, overview))) = (
            cluster.holdfast(node, &["check"]),
            cluster.admin(node, "/v1/overview").await,
        ) else {
            return false;
        };
        last = String::from_utf8_lossy(&check.stdout).into_owned();
        let overview: Value = serde_json::from_str(&overview).unwrap();
        check.status.code() == Some(if verdict == "OK" { 0 } else { 8 })
            && last.starts_with(verdict)
            && last.contains(text)
            && overview["verdict"] == verdict
            && overview["findings"].to_string().contains(text)
    });
    let result = reported.await;
    result.with_context(|| last)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_at_its_quota_is_reported_until_it_has_room() -> anyhow::Result<()> {
    let policy = "policies: [{match: 'q/*', max_bytes: 1MiB}]";
    let cluster = in_process().in_memory().extra(policy).start().await?;
    let (leader, follower) = (cluster.leader().await?, cluster.follower().await?);
    let (client, mut keys) = (cluster.client(follower), 0);
    cluster
        .until("a Set is refused", async || {
            keys += 1;
            let set = client.set(format!("q/{keys}"), vec![0u8; 600_000]).await;
            matches!(set, Err(Error::DiskFull { .. }))
        })
        .await?;
    reports(&cluster, follower, "WARNING", "policy q/*: writes").await?;
    let refuses = cluster.metric(leader, "holdfast_policy_refuses_writes", &[]);
    assert_eq!(refuses.await?, 1.0);
    // A rolling restart must not wait for it.
    assert_eq!(cluster.health(follower)?.0, Some(0));

    for key in 1..keys {
        client.delete(format!("q/{key}")).await?;
    }
    reports(&cluster, follower, "OK", "").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_store_and_a_rejected_reload_last_until_a_good_reload() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, _| {
        Answer::text("secret").header("cache-control", "no-store")
    }));
    let extra = users(&origin, "", ", stale_if_error: forever");
    let setup = processes().in_memory().nodes(1, 1).extra(extra);
    let cluster = setup.start().await?;
    cluster.client(0).get("user/1").await?;
    reports(&cluster, 0, "WARNING", "no-store cancels").await?;
    let forbids = cluster.metric(0, "holdfast_upstream_forbids_storing", &[]);
    assert_eq!(forbids.await?, 1.0);

    change(&cluster, "forever", "forever, origin: ignored")?;
    cluster.hang_up(0)?;
    reports(&cluster, 0, "WARNING", "rejected its last reload").await?;

    change(&cluster, "origin: ignored", "origin: ignore")?;
    cluster.hang_up(0)?;
    reports(&cluster, 0, "OK", "").await?;
    stored(&cluster.client(0), "user/1").await?;
    reports(&cluster, 0, "OK", "").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_upstream_with_a_short_runway_is_critical() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("Ada"));
    let extra = users(&origin, "", ", ttl: 2s, stale_if_error: 50min");
    let setup = in_process().in_memory().nodes(1, 1).extra(extra);
    let cluster = setup.start().await?;
    let client = cluster.client(0);
    stored(&client, "user/1").await?;

    client.upstreams().pause("users").await?;
    reports(&cluster, 0, "CRITICAL", "start to run out in").await?;
    let runway = cluster.metric(0, "holdfast_upstream_runway_seconds", &[]);
    let runway = runway.await?;
    assert!((2_900.0..3_003.0).contains(&runway), "{runway}");

    client.upstreams().resume("users").await?;
    reports(&cluster, 0, "OK", "").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_is_not_ready_while_its_snapshots_fail() -> anyhow::Result<()> {
    let extra = "storage: {log_keep_entries: 10}";
    let mut cluster = processes().extra(extra).start().await?;
    let (leader, stuck) = (cluster.leader().await?, cluster.follower().await?);
    cluster.stop_node(stuck).await?;
    // These writes span several of the purges that run twice a second.
    let client = cluster.client(leader);
    for _ in 0..100 {
        client.set("k", "v").await?;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    // A node recreates the directory when it starts, and no snapshot may arrive before it is broken.
    let others = [(stuck + 1) % 3, (stuck + 2) % 3];
    others.iter().try_for_each(|&node| cluster.pause(node))?;
    cluster.start_node(stuck).await?;
    cluster.ready(stuck).await?;
    let snapshots = cluster.data_dir(stuck).join("snapshots");
    fs::remove_dir_all(&snapshots)?;
    fs::write(&snapshots, "a file in place of the directory")?;
    others.iter().try_for_each(|&node| cluster.resume(node))?;

    // No progress message is due during the test, so the node has to notice by itself.
    let watch = v1::WatchRequest {
        target: Some(v1::watch_request::Target::All(true)),
        first_state: true,
        progress_interval: Duration::from_secs(60).try_into().ok(),
        ..Default::default()
    };
    let has_leader = async || {
        let gauge = cluster.metric(stuck, "holdfast_has_leader", &[]).await;
        gauge.is_ok_and(|has_leader| has_leader == 1.0)
    };
    cluster.until("it has a leader", has_leader).await?;
    let mut watcher = CacheServiceClient::new(cluster.channel(stuck));
    let messages = watcher.watch(watch).await?.into_inner();
    let ended = tokio::time::timeout(PATIENCE, messages.try_collect::<Vec<_>>()).await?;
    let error = WireError::of(&ended.err().context("the watch ended without an error")?);
    assert_eq!(error.reason, reason::BEHIND, "{error:?}");
    assert!(error.message.contains("cannot catch up"), "{error:?}");

    let cause = "shard 0: cannot access the snapshot files";
    reports(&cluster, leader, "WARNING", cause).await?;
    let is_ready = async |expected: bool| {
        let probe = cluster.admin(stuck, "/readyz").await;
        let health = cluster.holdfast(stuck, &["cluster", "health", "--self"]);
        probe.is_ok_and(|(code, body)| (code == 200, body.contains(cause)) == (expected, !expected))
            && health.is_ok_and(|health| health.status.success() == expected)
    };
    cluster
        .until("it is not ready", async || is_ready(false).await)
        .await?;
    let gauge = cluster.metric(stuck, "holdfast_replica_is_stuck", &[]);
    assert_eq!(gauge.await?, 1.0);

    fs::remove_file(&snapshots)?;
    cluster
        .until("it is ready", async || is_ready(true).await)
        .await?;
    reports(&cluster, leader, "OK", "").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_clusters_report_a_discover_address_of_the_other() -> anyhow::Result<()> {
    let single = || processes().in_memory().nodes(1, 1).start();
    let (listing, listed) = (single().await?, single().await?);
    let (own, other) = (listing.addresses(0).peer, listed.addresses(0).peer);
    let empty = "discover: []";
    let wrong = format!("discover: ['{other}']");
    change(&listing, empty, &wrong)?;
    listing.hang_up(0)?;
    for (cluster, address) in [(&listing, other), (&listed, own)] {
        reports(cluster, 0, "WARNING", &format!(", at {address}")).await?;
        let foreign = cluster.metric(0, "holdfast_foreign_clusters", &[]);
        assert_eq!(foreign.await?, 1.0);
        // A rolling restart must not wait for it.
        assert_eq!(cluster.health(0)?.0, Some(0));
    }

    change(&listing, &wrong, empty)?;
    listing.hang_up(0)?;
    for cluster in [listing, listed] {
        reports(&cluster, 0, "OK", "").await?;
        cluster.stop().await?;
    }
    Ok(())
}

/// Invalidates a key and takes its lease. Returns the request that removes its value for `reason`.
async fn removal(
    cluster: &Cluster,
    node: usize,
    key: &'static str,
    reason: &str,
) -> anyhow::Result<v1::CompleteLeaseRequest> {
    cluster.client(node).invalidate(key).await?;
    let request = v1::GetRequest {
        key: key.into(),
        lease: true,
        consistency: v1::Consistency::Linearizable.into(),
        ..Default::default()
    };
    let leased = cluster.wire(node)?.send_get(request).await?;
    Ok(v1::CompleteLeaseRequest {
        key: key.into(),
        lease_id: leased.lease.context("no lease")?.id,
        expires_at: Some((UNIX_EPOCH + Duration::from_secs(1)).into()),
        stale_while_revalidate: Some(Default::default()),
        stale_if_error: Some(Default::default()),
        unstorable_reason: reason.to_owned(),
        ..Default::default()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unstorable_result_removes_the_old_value_and_is_reported() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().start().await?;
    let (leader, follower) = (cluster.leader().await?, cluster.follower().await?);
    let client = cluster.client(leader);
    let day = Duration::from_secs(86_400);
    let mut holder = CacheServiceClient::new(cluster.channel(leader));
    for is_overtaken in [false, true] {
        let set = client.set("k", "old").ttl(day);
        set.stale_while_revalidate(day).await?;
        let removal = removal(&cluster, leader, "k", reason::TOO_LARGE).await?;
        // The lease outlasts the transport's refusal.
        let oversized = v1::CompleteLeaseRequest {
            key: removal.key.clone(),
            lease_id: removal.lease_id,
            value: vec![0; CLIENT_MESSAGE_BYTES_MAX].into(),
            ..Default::default()
        };
        let refused = holder.complete_lease(oversized).await.err();
        let refused = WireError::of(&refused.context("it was stored")?);
        assert_eq!(refused.reason, reason::TOO_LARGE);
        if is_overtaken {
            client.invalidate("k").await?;
        }
        assert_eq!(client.get("k").await?.answer.value, Some("old".into()));
        let removed = holder.complete_lease(removal).await?.into_inner();
        assert_eq!(removed.stale, is_overtaken);
        assert_eq!(client.get("k").await?.answer.value, None);
    }
    reports(&cluster, follower, "WARNING", "they are too large").await?;
    let name = "holdfast_unstorable_results_total";
    let counted = cluster.metric(leader, name, &["reason=\"too_large\""]);
    assert_eq!(counted.await?, 2.0);

    cluster.advance(Duration::from_secs(60)).await?;
    reports(&cluster, follower, "OK", "").await?;
    cluster.stop().await
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_admits_the_removal_of_an_old_value() -> anyhow::Result<()> {
    let setup = processes().nodes(1, 1).extra("storage: {max_bytes: 1GiB}");
    let cluster = setup.start().await?;
    let client = cluster.client(0);
    let day = Duration::from_secs(86_400);
    let set = client.set("k", "old").ttl(day);
    set.stale_while_revalidate(day).await?;
    for key in 0..96 {
        client
            .set(
                format!("k{key}"),
                crate::capacity::fill::noise(key, 500_000),
            )
            .await?;
    }
    change(&cluster, "1GiB", "16MiB")?;
    cluster.hang_up(0)?;
    let is_full = async || {
        let replaced = client.set("k0", "").await;
        matches!(replaced, Err(Error::DiskFull { .. }))
    };
    cluster
        .until("even a replacement is refused", is_full)
        .await?;

    let removal = removal(&cluster, 0, "k", reason::DISK_FULL).await?;
    assert_eq!(client.get("k").await?.answer.value, Some("old".into()));
    let mut holder = CacheServiceClient::new(cluster.channel(0));
    holder.complete_lease(removal).await?;
    assert_eq!(client.get("k").await?.answer.value, None);
    cluster.stop().await
}
