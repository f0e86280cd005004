//! Rolling restarts, as in an upgrade, are invisible to the client library and to HTTP pools.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use holdfast_tests::{
    cluster::{Cluster, free_ports, until},
    origin::{Behaviour, Origin},
    writes::Writes,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tracing::info;

use crate::processes;

/// How often all nodes are restarted, unless `HOLDFAST_CYCLES` says.
const ROUNDS: usize = 3;

/// Restarts a node and waits until it takes part again, as a rollout does before it goes on.
async fn restart(cluster: &mut Cluster, node: usize) -> anyhow::Result<()> {
    ensure!(cluster.stop_node(node).await? == Some(0));
    cluster.start_node(node).await?;
    cluster.ready(node).await?;
    let client = cluster.client_of_all();
    until("everybody is well", async || {
        let status = client.cluster().status().await;
        status.is_ok_and(|status| status.problems().is_empty())
    })
    .await
}

/// The scenario `write_pause_during_a_rolling_restart` limits how long writes pause.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restarts_fail_no_read_and_no_write() -> anyhow::Result<()> {
    let rounds = crate::from_environment("HOLDFAST_CYCLES").unwrap_or(ROUNDS);
    let mut cluster = processes().in_memory().start().await?;
    let steady = cluster.client(0).set("steady", "v").await?;
    let clients = (0..4).map(|_| cluster.client_of_all()).collect();
    let writes = Writes::start(clients, "k", 100, &cluster.clock);
    let stop = Arc::new(AtomicBool::new(false));
    let readers = (0..4).map(|_| {
        let (client, stop) = (cluster.client_of_all(), stop.clone());
        client.see(&steady.token);
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let read = client.get("steady").await.context("the read failed")?;
                ensure!(read.answer.is_hit(), "{read:?}");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            Ok(())
        })
    });
    let readers: Vec<_> = readers.collect();
    writes.more(100).await?;

    for round in 0..rounds {
        for node in 0..cluster.len() {
            info!(round, node, "--- restart");
            restart(&mut cluster, node).await?;
            writes.more(10).await?;
        }
    }
    stop.store(true, Ordering::Relaxed);
    for reader in readers {
        reader.await??;
    }
    let written = writes.stop().await;
    ensure!(
        written.refused.is_empty() && written.unknown.is_empty(),
        "writes failed: {:?} {:?}",
        written.refused,
        written.unknown
    );
    written.check(&cluster.client(0)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_node_serves_during_endpoints_lag() -> anyhow::Result<()> {
    const LAG: Duration = Duration::from_secs(8);
    let extra = format!("drain: {{endpoints_lag: {}s}}", LAG.as_secs());
    let mut cluster = processes().in_memory().extra(extra).start().await?;
    cluster.use_production_lease();
    let leader = cluster.leader().await?;
    let other = (leader + 1) % 3;
    cluster.client(leader).set("k", "v").await?;
    let name = cluster.name(leader).to_owned();
    let asked = cluster.clock.monotonic();
    // Any node takes it.
    let output = cluster.holdfast(other, &["drain", &name])?;
    ensure!(output.status.code() == Some(0), "{output:?}");
    until("it says that it is not ready", async || {
        matches!(cluster.admin(leader, "/readyz").await, Ok((503, _)))
    })
    .await?;
    cluster
        .client(leader)
        .get("k")
        .await
        .context("it answers on")?;
    cluster.client(leader).set("k", "w").await?;
    ensure!(cluster.ended(leader).await? == Some(0));
    let answered_for = cluster.clock.monotonic() - asked;
    ensure!(answered_for >= LAG, "{answered_for:?}");
    cluster.client(other).set("k", "x").await?;

    let output = cluster.holdfast(other, &["drain", "nobody"])?;
    ensure!(output.status.code() == Some(1), "{output:?}");
    Ok(())
}

/// Sends a HEAD request on a pooled connection, and returns whether the response ends it.
async fn is_told_to_close(stream: &mut TcpStream, path: &str) -> anyhow::Result<bool> {
    let request = format!("HEAD {path} HTTP/1.1\r\nhost: a\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await?.into());
    }
    ensure!(head.starts_with("HTTP/1.1 200"), "{head}");
    Ok(head.contains("connection: close\r\n"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_node_ends_pooled_connections_on_every_http_listener() -> anyhow::Result<()> {
    let (origin, proxy) = (Origin::start().await?, free_ports(1)?[0]);
    origin.respond(Behaviour::text("v"));
    let extra = format!(
        "drain: {{endpoints_lag: 1min}}\nupstreams: {{api: {{http: {{url: '{}'}}}}}}\nproxies: {{api: {{listen: '{proxy}', upstream: api}}}}",
        origin.url("/")
    );
    let mut cluster = processes()
        .in_memory()
        .nodes(1, 1)
        .extra(extra)
        .start()
        .await?;
    cluster.client(0).set("k", "v").await?;
    let node = cluster.addresses(0);
    let mut pool = Vec::new();
    for (address, path) in [
        (node.client, "/v1/kv/k"),
        (proxy, "/a"),
        (node.admin, "/livez"),
    ] {
        let mut stream = TcpStream::connect(address).await?;
        ensure!(!is_told_to_close(&mut stream, path).await?, "{path}");
        pool.push((stream, path));
    }
    ensure!(
        cluster
            .holdfast(0, &["drain", cluster.name(0)])?
            .status
            .success()
    );
    until("the node is not ready", async || {
        matches!(cluster.admin(0, "/readyz").await, Ok((503, _)))
    })
    .await?;
    for (mut stream, path) in pool {
        ensure!(is_told_to_close(&mut stream, path).await?, "{path}");
    }
    cluster.kill(0)
}
