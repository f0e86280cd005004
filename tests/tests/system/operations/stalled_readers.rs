//! A node keeps serving, and can stop, while nothing reads its log, its spans or its metrics.

use std::{
    io::{self, BufRead as _, BufReader, PipeReader, Write as _},
    net::SocketAddr,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use holdfast_raft::task::blocking;
use holdfast_tests::{
    cluster::{Cluster, PATIENCE, free_port_and, http_get, until},
    web::Web,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
    time::timeout,
};

use crate::{PROGRAMS, api::security::hash, in_process, processes};

const DROPPED: &str = "holdfast_log_lines_dropped_total";

/// A `holdfastd` whose standard output and error are a pipe that nothing reads.
struct PipedNode(Child);

impl PipedNode {
    /// Starts the process with a full pipe, and returns the pipe's other end.
    fn spawn(level: &str, arguments: &[&str]) -> anyhow::Result<(Self, PipeReader)> {
        let (reader, writer) = io::pipe()?;
        let mut filler = writer.try_clone()?;
        std::thread::spawn(move || filler.write_all(&vec![b'\n'; 1 << 20]));
        let mut command = Command::new(PROGRAMS.holdfastd);
        command.args(arguments).env("RUST_LOG", level);
        command.stdin(Stdio::null()).stdout(writer.try_clone()?);
        Ok((Self(command.stderr(writer).spawn()?), reader))
    }

    fn of(cluster: &Cluster, level: &str) -> anyhow::Result<(Self, PipeReader)> {
        Self::spawn(
            level,
            &["--config", &cluster.config_file(0).to_string_lossy()],
        )
    }

    async fn terminate(&mut self) -> anyhow::Result<Option<i32>> {
        kill_process(Pid::from_child(&self.0), Signal::TERM)?;
        self.exit_code().await
    }

    async fn exit_code(&mut self) -> anyhow::Result<Option<i32>> {
        until("the process exits", async || {
            self.0.try_wait().is_ok_and(|status| status.is_some())
        })
        .await?;
        Ok(self.0.wait()?.code())
    }
}

impl Drop for PipedNode {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn until_writable(admin: SocketAddr) -> anyhow::Result<()> {
    until("the node accepts writes", async || {
        let probe = timeout(Duration::from_secs(1), http_get(admin, "/readyz/write"));
        matches!(probe.await, Ok(Ok((200, _))))
    })
    .await
}

async fn assert_serves(cluster: &Cluster) -> anyhow::Result<()> {
    let serves = async {
        let client = cluster.client(0);
        client.set("k", "v").await?;
        assert_eq!(client.get("k").await?.value_str(), Some("v"));
        assert_eq!(cluster.admin(0, "/livez").await?.0, 200);
        assert_eq!(cluster.admin(0, "/metrics").await?.0, 200);
        anyhow::Ok(())
    };
    timeout(PATIENCE, serves).await?
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_log_drops_and_counts_lines_but_keeps_audit_lines() -> anyhow::Result<()> {
    let config = format!(
        "auth: {{clients: {{app: {{token_sha256: ['{}'], read: [k], write: [k]}}}}}}",
        hash("app-token")
    );
    let mut setup = processes().in_memory().nodes(1, 1).extra(config);
    setup.token = "app-token".into();
    let cluster = setup.configure()?;
    let (_node, pipe) = PipedNode::of(&cluster, "trace")?;
    until_writable(cluster.addresses(0).admin).await?;

    let client = cluster.client(0);
    let overflow = async {
        while cluster.metric(0, DROPPED, &[]).await? == 0.0 {
            for _ in 0..20 {
                client.set("k", "v").await?;
            }
        }
        anyhow::Ok(())
    };
    timeout(PATIENCE, overflow).await??;
    assert_serves(&cluster).await?;
    let rest = Web::new(cluster.addresses(0).client).with("authorization", "Bearer app-token");
    let denied = rest.put("/v1/kv/denied", "v").await?;
    ensure!(denied.status().is_client_error(), "{denied:?}");
    let dropped = cluster.metric(0, DROPPED, &[]).await?;

    let read_log = blocking(move || {
        let (mut is_audited, mut report) = (false, None);
        for line in BufReader::new(pipe).lines() {
            let line = line?;
            if line.is_empty() {
                continue;
            }
            let event: serde_json::Value = serde_json::from_str(&line)?;
            is_audited |= event["target"] == "audit" && line.contains("denied");
            if event["dropped"].is_u64() {
                report = Some(event);
                break;
            }
        }
        anyhow::Ok((is_audited, report))
    });
    let (is_audited, report) = timeout(PATIENCE, read_log).await???;
    let report = report.context("a report of the dropped lines")?;
    ensure!(is_audited && report["audit_dropped"] == 0, "{report}");
    ensure!(report["dropped"].as_f64() >= Some(dropped), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_log_prevents_neither_a_stop_nor_a_fatal_exit() -> anyhow::Result<()> {
    let cluster = processes().in_memory().nodes(1, 1).configure()?;
    let (mut node, _pipe) = PipedNode::of(&cluster, "info")?;
    until_writable(cluster.addresses(0).admin).await?;
    let (mut on_same_ports, _pipe) = PipedNode::of(&cluster, "info")?;
    assert_eq!(on_same_ports.exit_code().await?, Some(1));
    assert_eq!(node.terminate().await?, Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_cluster_stops_although_its_banner_is_not_read() -> anyhow::Result<()> {
    let client = free_port_and(&[1, 2])?;
    let port = client.port().to_string();
    let (mut dev, _pipe) = PipedNode::spawn("info", &["dev", "--nodes", "1", "--port", &port])?;
    until_writable(SocketAddr::new(client.ip(), client.port() + 2)).await?;
    let written = timeout(PATIENCE, async {
        Web::new(client).put("/v1/kv/k", "v").await
    });
    ensure!(written.await??.status().is_success());
    assert_eq!(dev.terminate().await?, Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collector_that_never_reads_delays_no_request() -> anyhow::Result<()> {
    for protocol in ["grpc", "http/protobuf"] {
        let collector = TcpListener::bind("127.0.0.1:0").await?;
        let mut cluster = processes().in_memory().nodes(1, 1).configure()?;
        let command = [
            "env",
            "OTEL_BSP_SCHEDULE_DELAY=10",
            "OTEL_BSP_MAX_QUEUE_SIZE=16",
            "OTEL_EXPORTER_OTLP_TIMEOUT=600000",
            &format!("OTEL_EXPORTER_OTLP_PROTOCOL={protocol}"),
            &format!(
                "OTEL_EXPORTER_OTLP_ENDPOINT=http://{}",
                collector.local_addr()?
            ),
        ];
        cluster.start_with(0, &command).await?;
        cluster.ready(0).await?;
        assert_serves(&cluster).await?;
        let _unread = timeout(PATIENCE, collector.accept()).await??;
        let client = cluster.client(0);
        for _ in 0..100 {
            client.set("k", "v").await?;
        }
        assert_serves(&cluster).await?;
        assert_eq!(cluster.stop_node(0).await?, Some(0), "{protocol}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrapers_that_never_read_delay_no_request() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().nodes(1, 1).start().await?;
    // The responses exceed what the sockets buffer.
    let requests = "GET /metrics HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(400);
    let mut scrapers = Vec::new();
    for _ in 0..4 {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(1024)?;
        let mut scraper: TcpStream = socket.connect(cluster.addresses(0).admin).await?;
        scraper.write_all(requests.as_bytes()).await?;
        timeout(PATIENCE, scraper.readable()).await??;
        scrapers.push(scraper);
    }
    for _ in 0..20 {
        assert_serves(&cluster).await?;
    }
    timeout(PATIENCE, cluster.stop()).await?
}
