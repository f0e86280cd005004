//! On a small node, requests reserve what they need and wait for it, and connections are limited.

use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use holdfast_tests::cluster::Cluster;
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use crate::{
    api::resp::connection::{RespConnection, RespReply},
    processes,
};

/// Starts a node whose budgets are all near their minimum.
async fn small_node(more: &str) -> anyhow::Result<Cluster> {
    let config = format!("memory: {{limit: 192MiB, max_bytes: 64MiB}}\n{more}");
    processes().nodes(1, 1).resp().extra(config).start().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_uploads_hold_up_no_other_write() -> anyhow::Result<()> {
    let cluster = small_node("").await?;
    let address = cluster.addresses(0).resp;
    let mut paused = Vec::new();
    for length in [100_000, 1_000_000, 1_000_000, 8_000_000, 8_000_000] {
        let mut stream = TcpStream::connect(address).await?;
        let start = format!("*5\r\n$3\r\nSET\r\n$4\r\nslow\r\n${length}\r\n");
        stream.write_all(start.as_bytes()).await?;
        stream.write_all(&vec![b'v'; 70_000]).await?;
        paused.push(stream);
    }
    let used = async || {
        let used = cluster.metric(0, "holdfast_memory_budget_used_bytes", &["\"requests\""]);
        used.await.is_ok_and(|used| used > 0.0)
    };
    cluster.until("the uploads have begun", used).await?;

    let set = format!("SET other {} EX 60", "v".repeat(100_000));
    let reply = RespConnection::open(address).await?.call(&set).await?;
    ensure!(reply == RespReply::Ok, "{reply:?}");

    // The write did not wait for a paused upload to time out: the first one still completes.
    paused[0].write_all(&vec![b'v'; 30_000]).await?;
    paused[0].write_all(b"\r\n$2\r\nEX\r\n$2\r\n60\r\n").await?;
    let client = cluster.client(0);
    let is_stored = async || {
        let read = client.get("slow").await;
        read.is_ok_and(|read| read.answer.is_hit())
    };
    cluster.until("the upload is stored", is_stored).await?;
    drop(paused);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trickling_uploads_hold_up_no_other_write() -> anyhow::Result<()> {
    let cluster = small_node("").await?;
    let address = cluster.addresses(0).resp;
    // Their declared lengths take the whole budget for uploads, and its overdraft.
    let mut slow = Vec::new();
    for length in [8_000_000, 6_000_000] {
        let mut stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let start = format!("*3\r\n$3\r\nSET\r\n$4\r\nslow\r\n${length}\r\n");
        stream.write_all(start.as_bytes()).await?;
        stream.write_all(&vec![b'v'; 70_000]).await?;
        slow.push(stream);
    }
    let mut trickle = async |rounds: usize| {
        for _ in 0..rounds {
            for stream in &mut slow {
                stream.write_all(b"v").await?;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        anyhow::Ok(())
    };
    trickle(10).await?;
    let set = format!("SET other {}", "v".repeat(900_000));
    let mut connection = RespConnection::open(address).await?;
    // The trickle ends before the uploads time out.
    let reply = tokio::select! {
        reply = connection.call(&set) => reply?,
        ended = trickle(1_000) => anyhow::bail!("the write waited for the uploads: {ended:?}"),
    };
    ensure!(reply == RespReply::Ok, "{reply:?}");
    drop(slow);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_beyond_the_budget_wait() -> anyhow::Result<()> {
    const CLIENTS: usize = 40;
    let cluster = small_node("").await?;
    let value = "v".repeat(200_000);
    // Each block is large enough to wait both as an upload and in its queue.
    let transact = async |client: usize| {
        let mut commands = vec!["MULTI".to_owned()];
        commands.extend((0..3).map(|n| format!("SET k{client}/{n} {value}")));
        commands.push("EXEC".to_owned());
        let mut connection = RespConnection::open(cluster.addresses(0).resp).await?;
        let replies = connection.pipeline(&commands).await?;
        let committed = RespReply::Array(vec![RespReply::Ok; 3]);
        ensure!(replies.last() == Some(&committed), "{replies:?}");
        anyhow::Ok(())
    };
    try_join_all((0..CLIENTS).map(transact)).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_limit_follows_memory_unless_it_is_set() -> anyhow::Result<()> {
    // The default for this node is 512.
    const ATTEMPTS: usize = 530;
    for (more, is_limited) in [("", true), ("limits: {max_connections: 10000}\n", false)] {
        let cluster = small_node(more).await?;
        let (mut open, mut refused) = (Vec::new(), 0);
        for _ in 0..ATTEMPTS {
            let mut connection = RespConnection::open(cluster.addresses(0).resp).await?;
            refused += usize::from(connection.call("PING").await.is_err());
            open.push(connection);
        }
        ensure!((refused > 0) == is_limited, "{more}: {refused} refused");
        ensure!(cluster.admin(0, "/metrics").await?.0 == 200);
        drop(open);
        cluster.stop().await?;
    }
    Ok(())
}
