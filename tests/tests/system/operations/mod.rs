//! Operating a cluster: health, probes, services and reflection, metrics, logs, deadlines and
//! shutdown.

pub(crate) mod conditions;
mod deadlines;
mod exposition;
mod logs;
mod metrics;
mod overview;
mod probes;
pub(crate) mod reload;
mod services;
mod stalled_readers;
pub(crate) mod tracing;

use std::{net::SocketAddr, time::Duration};

use ::tracing::info;
use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_proto::v1::Consistency;
use holdfast_tests::{
    cluster::{PATIENCE, http_get, until},
    wire::text,
    writes::Writes,
};
use tokio::task::JoinHandle;
use tonic::{Code, Status, transport::Channel};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use tonic_reflection::pb::v1 as reflection;

use crate::{in_process, processes};

const SERVICES: [&str; 3] = ["", "holdfast.v1.CacheService", "holdfast.v1.ClusterService"];

async fn health(channel: &Channel, service: &str) -> Result<ServingStatus, Status> {
    let request = HealthCheckRequest {
        service: service.to_owned(),
    };
    Ok(HealthClient::new(channel.clone())
        .check(request)
        .await?
        .into_inner()
        .status())
}

async fn until_serving(channel: &Channel, service: &str) -> anyhow::Result<()> {
    until("the node is serving", async || {
        health(channel, service)
            .await
            .is_ok_and(|status| status == ServingStatus::Serving)
    })
    .await
}

/// All that a health watch is told, once it has ended. It has begun when this returns, on a node
/// that is serving.
async fn watch_health(channel: &Channel) -> anyhow::Result<JoinHandle<Vec<ServingStatus>>> {
    until_serving(channel, "").await?;
    let mut watch = HealthClient::new(channel.clone())
        .watch(HealthCheckRequest::default())
        .await?
        .into_inner();
    let mut statuses = vec![
        watch
            .message()
            .await?
            .context("a health watch says at once how it is")?
            .status(),
    ];
    Ok(tokio::spawn(async move {
        while let Ok(Some(update)) = watch.message().await {
            statuses.push(update.status());
        }
        statuses
    }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_ignores_quorum_loss_but_reports_shutdown() -> anyhow::Result<()> {
    let mut cluster = in_process().start().await?;
    let survivor = cluster.follower().await?;
    let token = cluster.wire(survivor)?.set("k", "kept", None).await?.token;
    let wire = cluster.wire(survivor)?.once();
    ensure!(text(&wire.get("k", Consistency::Session, &token).await?) == "kept");
    let door = cluster.channel(survivor);
    for service in SERVICES {
        until_serving(&door, service).await?;
    }
    ensure!(
        health(&door, "holdfast.peer.v1.ReplicaService")
            .await
            .is_err_and(|status| status.code() == Code::NotFound)
    );
    let watched = watch_health(&door).await?;

    info!("--- two of three are gone");
    for node in (0..3).filter(|&node| node != survivor) {
        cluster.stop_node(node).await?;
    }
    cluster
        .until("nobody leads", async || {
            matches!(cluster.admin(survivor, "/readyz/write").await, Ok((503, _)))
        })
        .await?;
    for service in SERVICES {
        ensure!(
            health(&door, service).await? == ServingStatus::Serving,
            "`{service}` is not serving"
        );
    }
    for consistency in [Consistency::Local, Consistency::Session] {
        ensure!(
            text(&wire.get("k", consistency, &Bytes::new()).await?) == "kept",
            "{consistency:?}"
        );
    }

    info!("--- it stops");
    cluster.stop_node(survivor).await?;
    let error = tokio::time::timeout(PATIENCE, watched)
        .await
        .context("the watch outlives the node")??;
    ensure!(
        error == [ServingStatus::Serving, ServingStatus::NotServing],
        "a watch was told {error:?}"
    );
    Ok(())
}

/// Status and body of `/readyz` for as long as anybody answers. `/livez` has to be 200 as often.
async fn last_probes(admin: SocketAddr) -> anyhow::Result<Vec<(u16, String)>> {
    let mut probes = Vec::new();
    while let Ok((status, body)) = http_get(admin, "/readyz").await {
        probes.push((status, body));
        match http_get(admin, "/livez").await {
            Ok((status, _)) => ensure!(status == 200, "/livez answered {status}"),
            Err(_) => break,
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(probes)
}

/// The scenario `write_pause_during_a_rolling_restart` limits the time to stop, and the pause in writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_leader_turns_unready_transfers_then_closes() -> anyhow::Result<()> {
    let mut cluster = processes().start().await?;
    let leader = cluster.leader_of(&[0, 1, 2]).await?;
    let others: Vec<usize> = (0..3).filter(|&node| node != leader).collect();
    let writes = Writes::start(
        vec![cluster.client_of(&others); 4],
        "k",
        100,
        &cluster.clock,
    );
    writes.more(50).await?;

    info!("--- streams without an end, and watches everywhere");
    let door = cluster.channel(leader);
    let watched = watch_health(&door).await?;
    let mut watched_others = Vec::new();
    for &node in &others {
        watched_others.push(watch_health(&cluster.channel(node)).await?);
    }
    let list = reflection::server_reflection_request::MessageRequest::ListServices(String::new());
    let request = reflection::ServerReflectionRequest {
        message_request: Some(list),
        ..Default::default()
    };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut client =
        reflection::server_reflection_client::ServerReflectionClient::new(door.clone());
    let mut answers = client.server_reflection_info(requests).await?.into_inner();
    answers.message().await?.context("reflection answers")?;

    info!("--- SIGTERM");
    let admin = cluster.addresses(leader).admin;
    let (stopped, probes) = tokio::join!(cluster.stop_node(leader), last_probes(admin));
    let code = stopped?;
    ensure!(
        code == Some(0),
        "it exited with {code:?}: {}",
        cluster.log_of(leader)
    );
    writes.more(50).await?;

    info!("--- not ready as long as it was there, and alive");
    let probes = probes?;
    let first = probes
        .iter()
        .position(|(status, _)| *status == 503)
        .with_context(|| format!("it was ready to the end: {probes:?}"))?;
    for (status, body) in &probes[first..] {
        ensure!(
            *status == 503 && body.contains("[-]running failed: the node is stopping\n"),
            "it was ready again: {status} {body}"
        );
    }
    let error = tokio::time::timeout(PATIENCE, watched)
        .await
        .context("a health watch outlives the node")??;
    ensure!(
        error == [ServingStatus::Serving, ServingStatus::NotServing],
        "a health watch was told {error:?}"
    );
    let rest = tokio::time::timeout(PATIENCE, answers.message())
        .await
        .context("a stream outlives the node")?;
    ensure!(!matches!(rest, Ok(Some(_))), "a stream went on");

    info!("--- in that order");
    let log = cluster.log_of(leader);
    let events: Vec<serde_json::Value> = log
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<_, _>>()?;
    let at = |message: &str| {
        events
            .iter()
            .rposition(|event| event["message"] == message)
            .with_context(|| format!("it never said `{message}`:\n{log}"))
    };
    // The last leader that it knows of is another one.
    ensure!(
        at("stopping")? < at("leader elected")? && at("leader elected")? < at("stopped")?,
        "{log}"
    );

    info!("--- nobody else noticed");
    cluster.leader_of(&others).await?;
    let written = writes.stop().await;
    for &node in &others {
        written.check(&cluster.client(node)).await?;
    }
    for (&node, watched) in others.iter().zip(watched_others) {
        cluster.stop_node(node).await?;
        let error = tokio::time::timeout(PATIENCE, watched)
            .await
            .context("a health watch outlives the node")??;
        ensure!(
            error == [ServingStatus::Serving, ServingStatus::NotServing],
            "{} told a watch {error:?}",
            cluster.name(node)
        );
    }
    Ok(())
}

/// They would take the engine's static objects from under a compaction, which aborts the process.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[test]
fn the_server_ends_without_running_exit_handlers() -> anyhow::Result<()> {
    let runs_them = |program: &str, argument: &str| {
        let mut command = std::process::Command::new(program);
        let ended = command.arg(argument).env("LD_DEBUG", "libs").output()?;
        ensure!(ended.status.success() && !ended.stdout.is_empty());
        Ok(String::from_utf8_lossy(&ended.stderr).contains("calling fini"))
    };
    ensure!(
        runs_them(crate::PROGRAMS.holdfast, "errors")?,
        "the dynamic linker does not report them"
    );
    ensure!(!runs_them(crate::PROGRAMS.holdfastd, "default-config")?);
    Ok(())
}
