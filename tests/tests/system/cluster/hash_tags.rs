//! `cluster.slot_rule`: chosen at formation, and kept by joining nodes, restarts, restores and
//! recoveries.

use std::process::Output;

use anyhow::{Context as _, ensure};
use holdfast_client::Consistency;
use holdfast_proto::{
    Slot,
    peer::{
        JoinRequest, Member, join_response, membership_service_client::MembershipServiceClient,
    },
};
use holdfast_tests::cluster::Cluster;

use crate::{
    api::resp::connection::{RespConnection, RespReply},
    cli::configuration::holdfastd,
    in_process, processes,
};

const KEYS: usize = 40;
const TRANSACTION: [&str; 4] = ["MULTI", "SET {user}:a 1", "SET {user}:b 2", "EXEC"];

fn key(number: usize) -> String {
    format!("key:{{{}}}:{number}", number % 8)
}

async fn write_keys(cluster: &Cluster) -> anyhow::Result<()> {
    let client = cluster.client(0);
    for number in 0..KEYS {
        client.set(key(number), number.to_string()).await?;
    }
    Ok(())
}

/// Reads every key on one node, and checks its slot.
async fn check_keys(cluster: &Cluster, node: usize, has_tags: bool) -> anyhow::Result<()> {
    let client = cluster.client(node);
    for number in 0..KEYS {
        let found = client.get(key(number));
        let found = found.consistency(Consistency::Linearizable).await?;
        assert_eq!(found.answer.value, Some(number.to_string().into()));
        let hashed = if has_tags {
            (number % 8).to_string()
        } else {
            key(number)
        };
        let inspected = client.inspect(key(number)).await?;
        assert_eq!(inspected.slot, u32::from(Slot::of(hashed.as_bytes()).0));
    }
    Ok(())
}

async fn exec_tagged_keys(cluster: &Cluster, node: usize) -> anyhow::Result<RespReply> {
    let mut connection = RespConnection::open(cluster.addresses(node).resp).await?;
    let mut replies = connection.pipeline(&TRANSACTION).await?;
    replies.pop().context("no reply")
}

pub(super) fn set_rule(cluster: &Cluster, node: usize, from: &str, to: &str) -> anyhow::Result<()> {
    let config = std::fs::read_to_string(cluster.config_file(node))?;
    ensure!(config.contains(from), "{config}");
    Ok(std::fs::write(
        cluster.config_file(node),
        config.replace(from, to),
    )?)
}

pub(super) fn run_offline(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<()> {
    let config = cluster.config_file(0).to_string_lossy();
    let arguments = [arguments, &["--config", &config]].concat();
    succeeded(&holdfastd(cluster.dir(), &arguments, &[]).output()?)
}

pub(super) fn succeeded(output: &Output) -> anyhow::Result<()> {
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_node_adopts_the_rule_and_an_older_version_is_refused() -> anyhow::Result<()> {
    let setup = in_process().nodes(2, 1).shards(3).hash_tags().resp();
    let mut cluster = setup.configure()?;
    set_rule(&cluster, 1, "hash_tags", "whole_key")?;
    cluster.start_together(&[0]).await?;
    cluster.ready(0).await?;
    write_keys(&cluster).await?;
    cluster.start_node(1).await?;
    cluster.ready(1).await?;
    check_keys(&cluster, 1, true).await?;
    let both = RespReply::Array(vec![RespReply::Ok, RespReply::Ok]);
    assert_eq!(exec_tagged_keys(&cluster, 1).await?, both);

    let address = format!("http://{}", cluster.addresses(0).peer);
    let request = JoinRequest {
        member: Some(Member {
            name: "older".into(),
            incarnation: 7,
            ..Default::default()
        }),
        feature_level: holdfast_proto::feature_level::FLOOR - 1,
        ..Default::default()
    };
    let mut peer = MembershipServiceClient::connect(address).await?;
    let result = peer.join(request).await?.into_inner().result;
    assert!(
        matches!(&result, Some(join_response::Result::Refusal(why)) if why.contains("feature level")),
        "{result:?}"
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn existing_keys_keep_their_slots_when_the_setting_changes() -> anyhow::Result<()> {
    let setup = processes().nodes(1, 1).shards(3).hash_tags().resp();
    let mut cluster = setup.configure()?;
    set_rule(&cluster, 0, "hash_tags", "whole_key")?;
    cluster.start_together(&[0]).await?;
    cluster.ready(0).await?;
    write_keys(&cluster).await?;
    cluster.stop_node(0).await?;

    set_rule(&cluster, 0, "whole_key", "hash_tags")?;
    cluster.start_node(0).await?;
    cluster.ready(0).await?;
    check_keys(&cluster, 0, false).await?;
    cluster.run_background_tasks().await?;
    assert!(cluster.log_of(0).contains("has no effect"));
    let refused = exec_tagged_keys(&cluster, 0).await?;
    assert!(matches!(refused, RespReply::Error(_)), "{refused:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_survives_restart_recovery_and_restore() -> anyhow::Result<()> {
    let mut cluster = processes()
        .nodes(1, 1)
        .shards(3)
        .hash_tags()
        .start()
        .await?;
    write_keys(&cluster).await?;
    let snapshot = cluster.dir().join("snapshot");
    let snapshot = snapshot.to_string_lossy();
    succeeded(&cluster.holdfast(0, &["snapshot", "save", &snapshot])?)?;
    set_rule(&cluster, 0, "hash_tags", "whole_key")?;

    for command in [
        &[][..],
        &["recover", "--yes"],
        &["restore", "--from", &snapshot],
    ] {
        cluster.stop_node(0).await?;
        // Older versions stop at this format byte.
        assert_eq!(std::fs::read(cluster.data_dir(0).join("identity"))?[0], 2);
        if command.contains(&"restore") {
            std::fs::remove_dir_all(cluster.data_dir(0))?;
        }
        if !command.is_empty() {
            run_offline(&cluster, command)?;
        }
        cluster.start_node(0).await?;
        cluster.ready(0).await?;
        check_keys(&cluster, 0, true).await?;
    }
    cluster.stop().await
}
