//! Changes that a node sees in failover mode, during the mode and after a leader's return.

use std::fs;

use anyhow::ensure;
use bytes::Bytes;
use holdfast_proto::v1::{self, Consistency, State};
use holdfast_tests::{
    cluster::Cluster,
    origin::{Behaviour, Origin},
    wire::text,
};

use super::without_leader::{FAILOVER, fail_over, until_metric};
use crate::{in_process, stored, users};

const POLICY: &str =
    ", ttl: 1h, stale_while_revalidate: 1h, on_not_found: negative, hard_timeout: 60s";

/// Starts three durable nodes, and stores `keys` on the first.
async fn start(upstream: &str, keys: &[&str]) -> anyhow::Result<Cluster> {
    let setup = in_process().extra(format!("{upstream}\n{FAILOVER}"));
    let cluster = setup.start().await?;
    for key in keys {
        stored(&cluster.client(0), key).await?;
    }
    Ok(cluster)
}

fn no_cache(key: &str) -> v1::GetRequest {
    v1::GetRequest {
        key: key.to_owned().into(),
        no_cache: true,
        ..Default::default()
    }
}

/// Waits until a node that never had the overlay serves `value` as stale.
async fn until_stale(cluster: &Cluster, key: &str, value: &str) -> anyhow::Result<()> {
    let wire = cluster.wire(1)?;
    let is_stale = async || {
        let read = wire.read(key).await;
        read.is_ok_and(|(state, found)| state == State::Stale && found == value)
    };
    cluster.until(key, is_stale).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlay_outlives_failover_mode_while_the_upstream_is_down() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("old"));
    let keys = ["user/replaced", "user/deleted", "user/large"];
    let mut cluster = start(&users(&origin, "", POLICY), &keys).await?;
    let wire = fail_over(&mut cluster).await?;

    origin.respond(Behaviour::text("new"));
    origin.respond_at("/deleted", Behaviour::status(404));
    // It does not fit into the overlay.
    origin.respond_at("/large", Behaviour::text("v".repeat(1 << 20)));
    for key in keys.into_iter().chain(["user/added"]) {
        wire.send_get(no_cache(key)).await?;
    }
    origin.respond(Behaviour::status(503));
    for path in ["/deleted", "/large"] {
        origin.respond_at(path, Behaviour::status(503));
    }

    cluster.start_together(&[1, 2]).await?;
    until_metric(&cluster, "holdfast_failover_active", 0.0).await?;
    let read = wire.read("user/replaced").await?;
    ensure!(read.0 != State::Fresh || read.1 == "new", "{read:?}");
    until_stale(&cluster, "user/replaced", "new").await?;
    until_stale(&cluster, "user/added", "new").await?;
    until_stale(&cluster, "user/large", "old").await?;
    let (other, no_token) = (cluster.wire(1)?.once(), Bytes::new());
    other.get("k", Consistency::Linearizable, &no_token).await?;
    ensure!(other.inspect("user/deleted").await?.entry.is_none());
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_many_replaced_keys_invalidate_the_whole_shard() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("old"));
    // Their list is larger than a quarter of the overlay.
    let keys: Vec<String> = (0..240).map(|n| format!("user/{n:01000}")).collect();
    let mut cluster = start(&users(&origin, "", POLICY), &["user/unread"]).await?;
    let client = cluster.client(0);
    futures::future::try_join_all(keys.iter().map(|key| stored(&client, key))).await?;
    cluster.wire(0)?.set("plain", "kept", None).await?;
    let wire = fail_over(&mut cluster).await?;

    origin.respond(Behaviour::text("new"));
    for key in &keys {
        assert_eq!(text(&wire.send_get(no_cache(key)).await?), "new");
    }
    origin.respond(Behaviour::status(503));
    cluster.start_together(&[1, 2]).await?;
    until_stale(&cluster, "user/unread", "old").await?;
    assert_eq!(wire.read("plain").await?, (State::Fresh, "kept".to_owned()));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_follows_change_notifications() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let file = |name: &str| directory.path().join(name);
    for name in ["replaced", "deleted"] {
        fs::write(file(name), "old")?;
    }
    let upstream = format!(
        "upstreams: {{files: {{file: {{path: '{}/{{1}}'}}}}}}\npolicies: [{{match: 'file/*', upstream: files, ttl: 1h}}]",
        directory.path().display()
    );
    let mut cluster = start(&upstream, &[]).await?;
    let wire = fail_over(&mut cluster).await?;
    for key in ["file/replaced", "file/deleted"] {
        assert_eq!(wire.read(key).await?.1, "old");
    }

    fs::write(file("next"), "new")?;
    fs::rename(file("next"), file("replaced"))?;
    fs::remove_file(file("deleted"))?;
    let has_followed = async || {
        let (replaced, deleted) = (
            wire.read("file/replaced").await,
            wire.read("file/deleted").await,
        );
        replaced.is_ok_and(|(state, value)| state == State::Fresh && value == "new")
            && deleted.is_ok_and(|(state, _)| state == State::Negative)
    };
    cluster.until("both changes arrive", has_followed).await?;
    cluster.stop().await
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handback_spares_a_later_write_and_delete() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("old"));
    let setup = crate::processes()
        .regions(&["near", "home", "home"])
        .extra(format!("{}\n{FAILOVER}", users(&origin, "", POLICY)));
    let round_trip = std::time::Duration::from_millis(2);
    let (network, cluster) = crate::linux::regions::apart(setup, round_trip).await?;
    let keys = ["user/written", "user/deleted", "user/large"];
    for key in keys {
        stored(&cluster.client(0), key).await?;
    }

    network.cut_off(&[0]);
    until_metric(&cluster, "holdfast_failover_active", 1.0).await?;
    cluster.leader_of(&[1, 2]).await?;
    origin.respond(Behaviour::text("new"));
    origin.respond_at("/large", Behaviour::text("v".repeat(1 << 20)));
    let (alone, majority) = (cluster.wire(0)?, cluster.wire(1)?);
    for key in keys {
        alone.send_get(no_cache(key)).await?;
    }
    assert_eq!(alone.read("user/written").await?.1, "new");
    origin.respond(Behaviour::status(503));
    origin.respond_at("/large", Behaviour::status(503));
    majority.set("user/written", "later", None).await?;
    majority.delete("user/deleted", None).await?;

    network.join();
    // This invalidation is the handback's last step.
    until_stale(&cluster, "user/large", "old").await?;
    let no_token = Bytes::new();
    for wire in [alone, majority] {
        wire.get("k", Consistency::Linearizable, &no_token).await?;
        let written = wire.read("user/written").await?;
        assert_eq!(written, (State::Fresh, "later".to_owned()));
        ensure!(wire.inspect("user/deleted").await?.entry.is_none());
    }
    cluster.stop().await
}
