//! Slow, silent and hostile clients cost a node bounded resources and time, and do not affect other
//! clients. The tests send raw HTTP/2 frames, because no library behaves this way.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, ensure};
use futures::future::join_all;
use holdfast_client::Client;
use holdfast_tests::{
    cluster::{Cluster, Setup},
    frames::{Frames, Kind},
    speed,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tracing::info;

use crate::{api::security::Files, linux::unread_responses::peak_bytes, processes};

const CONNECTIONS_MAX: usize = 200;
const LIMITS: &str = "limits: {max_connections: 200, handshake_timeout: 1s, request_timeout: 1s, send_timeout: 1s}\n";
/// For what `LIMITS` gives a second or a few.
const SOON: Duration = Duration::from_secs(20);
/// How long another client may wait during an attack.
const MEANWHILE: Duration = Duration::from_secs(3);
/// The memory limit for requests and responses in `docs/sizing.md`.
const MEMORY_BYTES_MAX: usize = 512 << 20;

/// One node that is attacked, and somebody who uses it.
struct TargetNode {
    cluster: Cluster,
    client: Client,
    address: SocketAddr,
    memory_before: usize,
}

impl TargetNode {
    async fn start(setup: Setup) -> anyhow::Result<Self> {
        let extra = format!("{}{LIMITS}", setup.extra);
        let cluster = setup.in_memory().nodes(1, 1).extra(extra).start().await?;
        let client = cluster.client(0);
        client.set("k", "v").await?;
        Ok(Self {
            address: cluster.addresses(0).client,
            memory_before: peak_bytes(&cluster)?,
            client,
            cluster,
        })
    }

    /// Others are answered: those who are connected, and those who come.
    async fn serves_others(&self) -> anyhow::Result<()> {
        let limit = speed::limit(MEANWHILE);
        for client in [&self.client, &self.cluster.client(0)] {
            for _ in 0..20 {
                let read = client.get("k").timeout(limit).await;
                ensure!(read.context("a read is blocked")?.answer.is_hit());
                let write = client.set("k", "v").timeout(limit).await;
                write.context("a write is blocked")?;
            }
        }
        Ok(())
    }

    async fn connections(&self) -> anyhow::Result<usize> {
        let labels = ["listener=\"client\""];
        let open = self.cluster.metric(0, "holdfast_connections", &labels);
        Ok(open.await? as usize)
    }

    async fn until_only_others_are_left(&self) -> anyhow::Result<()> {
        let left = async || self.connections().await.is_ok_and(|open| open < 20);
        self.cluster.until("the attackers are gone", left).await
    }

    async fn end(self) -> anyhow::Result<()> {
        self.serves_others().await?;
        let took = peak_bytes(&self.cluster)?.saturating_sub(self.memory_before);
        info!("--- {} MiB at most", took >> 20);
        ensure!(took < MEMORY_BYTES_MAX, "{} MiB", took >> 20);
        self.cluster.stop().await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_handshakes_that_never_end_are_ended() -> anyhow::Result<()> {
    let files = Files::new()?;
    let attacked = TargetNode::start(files.secured(processes())).await?;
    let silent = join_all((0..100).map(|n| async move {
        let mut silent = TcpStream::connect(attacked.address).await?;
        // Nothing, or the beginning of a hello.
        let hello: &[u8] = if n % 2 == 0 {
            &[]
        } else {
            &[22, 3, 1, 1, 0, 1]
        };
        silent.write_all(hello).await?;
        std::io::Result::Ok(silent)
    }));
    let silent: Vec<TcpStream> = silent.await.into_iter().collect::<Result<_, _>>()?;
    attacked.serves_others().await?;
    for mut silent in silent {
        let ended = timeout(SOON, silent.read_to_end(&mut Vec::new())).await;
        let _ = ended.context("a handshake goes on")?;
    }
    attacked.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_are_capped_and_evicted() -> anyhow::Result<()> {
    let attacked = TargetNode::start(processes()).await?;
    let mut idle = Vec::new();
    for n in 0..1_000 {
        // Who is refused at once sees it now or later.
        idle.extend(Frames::connect(attacked.address, 1 << 16).await.ok());
        if n % 250 == 249 {
            let open = attacked.connections().await?;
            ensure!(open <= CONNECTIONS_MAX, "{open} connections");
            attacked.serves_others().await?;
        }
    }
    ensure!(idle.len() > CONNECTIONS_MAX, "only {} came", idle.len());
    attacked.until_only_others_are_left().await?;
    attacked.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_requests_time_out() -> anyhow::Result<()> {
    const CONNECTIONS: usize = 30;
    /// Together more than a node has places for reads.
    const REQUESTS: usize = 250;
    let attacked = TargetNode::start(processes()).await?;
    let mut slow = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut frames = Frames::connect(attacked.address, 1 << 16).await?;
        for _ in 0..REQUESTS {
            frames.get("k", "5M", false).await?;
        }
        slow.push(frames);
    }
    attacked.serves_others().await?;
    for frames in &mut slow {
        // Each is answered that it did not come, though its caller would wait for five minutes.
        let answered = async {
            let mut answers = 0;
            while answers < REQUESTS {
                let (kind, _) = frames.next().await.context("the connection was ended")?;
                answers += usize::from(kind == Kind::Headers);
            }
            anyhow::Ok(())
        };
        timeout(SOON, answered).await.context("a place is kept")??;
    }
    attacked.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn floods_of_headers_are_cut_off() -> anyhow::Result<()> {
    const FLOODS: usize = 20;
    /// A node reads on for a while before it gives up: what it keeps is far less.
    const SENT_MAX: usize = 64 << 20;
    let attacked = TargetNode::start(processes()).await?;
    let filler = "x".repeat(16_000);
    let flood = async || {
        let mut frames = Frames::connect(attacked.address, 1 << 16).await?;
        let stream = frames.begin(&[], false).await?;
        let mut sent = 0;
        while frames.go_on(stream, "x-filler", &filler).await.is_ok() {
            sent += filler.len();
            ensure!(sent < SENT_MAX, "a head without an end is read for ever");
        }
        anyhow::Ok(())
    };
    let floods = join_all((0..FLOODS).map(|_| flood()));
    let (floods, others) = tokio::join!(timeout(SOON, floods), attacked.serves_others());
    others?;
    for flood in floods.context("floods go on")? {
        flood?;
    }

    info!("--- too many headers that do end: this request is refused, and no other");
    let mut frames = Frames::connect(attacked.address, 1 << 16).await?;
    let many: Vec<(&str, &str)> = (0..15).map(|_| ("x-filler", &filler[..1_050])).collect();
    frames.begin(&many, true).await?;
    frames.get("k", "5S", true).await?;
    let mut answered = Vec::new();
    while answered.last() != Some(&(Kind::Data, 3)) {
        let next = timeout(SOON, frames.next()).await?;
        answered.push(next.context("the connection was ended")?);
    }
    ensure!(!answered.contains(&(Kind::Data, 1)), "{answered:?}");
    attacked.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_never_reads_is_disconnected() -> anyhow::Result<()> {
    const CONNECTIONS: usize = 20;
    let attacked = TargetNode::start(processes()).await?;
    attacked.client.set("large", vec![7; 1 << 20]).await?;
    let mut deaf = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut frames = Frames::connect(attacked.address, 0).await?;
        for _ in 0..5 {
            frames.get("large", "1S", true).await?;
        }
        deaf.push(frames);
    }
    attacked.serves_others().await?;
    for frames in &mut deaf {
        let ended = timeout(SOON, frames.until_ended()).await;
        let result = ended.context("who takes nothing stays")?;
        ensure!(!result.contains(&Kind::Data), "it took nothing: {result:?}");
    }
    attacked.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn max_connection_age_fails_no_request() -> anyhow::Result<()> {
    let aging = "limits: {max_connection_age: 1s, max_connection_age_grace: 10s}\n";
    let setup = processes().in_memory().nodes(1, 1).extra(aging);
    let cluster = setup.start().await?;
    // What is sent at the very moment is refused, and the library sends it again.
    let client = cluster.client(0);
    let mut old = Frames::connect(cluster.addresses(0).client, 1 << 16).await?;
    old.get("k", "5S", true).await?;
    let asked_to_leave = async {
        while let Some((kind, _)) = old.next().await {
            if kind == Kind::GoAway {
                return true;
            }
        }
        false
    };
    let used = async {
        for n in 0..400 {
            client.set(format!("k{n}"), "v").await?;
            client.get(format!("k{n}")).await?;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        anyhow::Ok(())
    };
    let (left, used) = tokio::join!(timeout(SOON, asked_to_leave), used);
    ensure!(left?, "the connection ended without a word");
    used.context("a request failed while its connection was replaced")?;
    cluster.stop().await
}
