//! Large reads, large writes and stalled watchers queue within their budgets, and starve nobody.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, future::try_join_all};
use holdfast_client::Scope;
use holdfast_tests::{
    cluster::{Cluster, PATIENCE, Setup},
    speed,
    web::Web,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
};

use crate::{
    api::resp::connection::{RespConnection, RespReply},
    in_process,
};

const MB: usize = 1_000_000;

/// Nodes whose budgets are all near their minimum, at 8 to 13 MiB.
fn small_nodes() -> Setup {
    in_process()
        .resp()
        .extra("memory: {limit: 192MiB, max_bytes: 8MiB}")
}

async fn connect(cluster: &Cluster, node: usize) -> anyhow::Result<RespConnection> {
    RespConnection::open(cluster.addresses(node).resp).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_readers_beyond_the_budgets_are_all_answered() -> anyhow::Result<()> {
    const READERS: usize = 24;
    const BATCH_KEYS: usize = 8;
    let cluster = small_nodes().nodes(1, 1).shards(4).start().await?;
    // Two batches do not fit into memory together.
    let keys: Vec<String> = (0..2 * BATCH_KEYS).map(|n| format!("large/{n}")).collect();
    let value = "v".repeat(MB);
    for key in &keys {
        cluster.client(0).set(key, vec![b'v'; MB]).await?;
    }
    let expected = RespReply::Array(vec![RespReply::Bulk(value); BATCH_KEYS]);
    let read = async |reader: usize| {
        let batch = &keys[reader % 2 * BATCH_KEYS..][..BATCH_KEYS];
        let mget = format!("MGET {}", batch.join(" "));
        let reply = connect(&cluster, 0).await?.call(&mget).await?;
        ensure!(reply == expected, "{:.200}", format!("{reply:?}"));
        anyhow::Ok(())
    };
    try_join_all((0..READERS).map(read)).await?;
    let misses = cluster.metric(0, "holdfast_memory_misses_total", &[]);
    ensure!(misses.await? > 0.0, "nothing was read from disk");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writers_beyond_the_budget_wait_and_keep_their_order() -> anyhow::Result<()> {
    const WRITERS: usize = 16;
    let cluster = small_nodes().start().await?;
    let nodes = [cluster.leader().await?, cluster.follower().await?];
    let value = "v".repeat(MB);
    let write = async |writer: usize| {
        let mut connection = connect(&cluster, nodes[writer % 2]).await?;
        let commands = [
            format!("SET k{writer} {value}"),
            format!("SET k{writer} small"),
            format!("GET k{writer}"),
        ];
        let replies = connection.pipeline(&commands).await?;
        let small = RespReply::Bulk("small".into());
        ensure!(
            replies == [RespReply::Ok, RespReply::Ok, small],
            "{:.200}",
            format!("{replies:?}")
        );
        anyhow::Ok(())
    };
    try_join_all((0..WRITERS).map(write)).await?;

    let put = async |writer: usize| {
        let web = Web::new(cluster.addresses(nodes[0]).client);
        let response = web.put(&format!("/v1/kv/k{writer}"), value.clone()).await?;
        ensure!(response.status().is_success(), "{response:?}");
        anyhow::Ok(())
    };
    try_join_all((0..WRITERS).map(put)).await?;
    cluster.stop().await
}

/// Starts a watch over server-sent events, and reads only the start of the response.
async fn stalled_watcher(cluster: &Cluster) -> anyhow::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(4 << 10)?;
    let mut stream = socket.connect(cluster.addresses(0).client).await?;
    let request = "GET /v1/watch?prefix=w/&with_values=true HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n";
    stream.write_all(request.as_bytes()).await?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).await?;
    ensure!(status.ends_with(b"200"), "{status:?}");
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_watchers_block_neither_reads_nor_other_watchers() -> anyhow::Result<()> {
    const STALLED: usize = 24;
    /// Enough to fill the kernel's buffers for a connection.
    const CHANGES: usize = 8;
    let cluster = small_nodes().nodes(1, 1).start().await?;
    let (client, watcher) = (cluster.client(0), cluster.client(0));
    client.set("other", vec![7_u8; 200_000]).await?;
    let _stalled = try_join_all((0..STALLED).map(|_| stalled_watcher(&cluster))).await?;
    let mut healthy = watcher.watch_many(Scope::All).with_values().stream();
    healthy.next().await.context("the watch has ended")??;

    let limit = speed::limit(Duration::from_secs(2));
    for _ in 0..CHANGES {
        client.set("w/1", vec![7_u8; MB]).await?;
        let read = client.get("other").timeout(limit).await?;
        ensure!(read.answer.is_hit());
        let change = async {
            while healthy
                .next()
                .await
                .context("no message")??
                .events
                .is_empty()
            {}
            anyhow::Ok(())
        };
        tokio::time::timeout(PATIENCE, change).await??;
    }
    cluster.stop().await
}
