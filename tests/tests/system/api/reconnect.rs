//! A node without a leader fails writes early, and closes only the connections that it has failed.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use holdfast_proto::reason;
use holdfast_tests::{
    cluster::{PATIENCE, until},
    web::json,
};
use http::{Method, Request, Response, header::CONNECTION};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpStream, time::timeout};

use crate::in_process;

/// A gRPC message that sets `k` to nothing.
const SET: &[u8] = b"\0\0\0\0\x03\x0a\x01k";

type Http1 = http1::SendRequest<Full<Bytes>>;

async fn connect(address: SocketAddr) -> anyhow::Result<Http1> {
    let stream = TokioIo::new(TcpStream::connect(address).await?);
    let (sender, connection) = http1::handshake(stream).await?;
    tokio::spawn(connection);
    Ok(sender)
}

async fn send(sender: &mut Http1, method: Method) -> anyhow::Result<Response<Bytes>> {
    let request = Request::builder().method(method).uri("/v1/kv/k");
    let request = request.header("host", "node").body(Full::default())?;
    sender.ready().await?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaderless_node_closes_failed_connections_and_keeps_readers() -> anyhow::Result<()> {
    let mut cluster = in_process().in_memory().start().await?;
    let client = cluster.client(0);
    client.set("k", "v").timeout(PATIENCE).await?;
    let address = cluster.addresses(0).client;
    let (mut reader, mut writer) = (connect(address).await?, connect(address).await?);
    until("the node has the value", async || {
        let read = send(&mut reader, Method::GET).await;
        read.is_ok_and(|read| read.status() == 200)
    })
    .await?;
    assert_eq!(send(&mut writer, Method::GET).await?.status(), 200);
    cluster.stop_node(1).await?;
    cluster.stop_node(2).await?;
    until("writes fail at once", async || {
        let written = client.set("k", "new").timeout(Duration::from_secs(1)).await;
        written.is_err_and(|error| error.leaderless_for().is_some())
    })
    .await?;

    let refused = send(&mut writer, Method::PUT).await?;
    assert_eq!(json(&refused)?["reason"], reason::NO_LEADER);
    let closes = refused.headers().get(CONNECTION);
    ensure!(closes.is_some_and(|value| value == "close"), "{refused:?}");

    let stream = TokioIo::new(TcpStream::connect(address).await?);
    let (mut grpc, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
    tokio::spawn(connection);
    let writes = async {
        let mut refusals = 0;
        loop {
            let request = Request::post(format!("http://{address}/holdfast.v1.CacheService/Set"))
                .header("content-type", "application/grpc")
                .body(Full::new(Bytes::from_static(SET)))?;
            let Ok(response) = grpc.send_request(request).await else {
                return anyhow::Ok(refusals);
            };
            assert_eq!(response.headers()["holdfast-reason"], reason::NO_LEADER);
            refusals += 1;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let refusals = timeout(PATIENCE, writes).await.context("no GOAWAY")??;
    ensure!(refusals > 0, "the connection ended without a response");

    let read = send(&mut reader, Method::GET).await?;
    ensure!(
        read.status() == 200 && !read.headers().contains_key(CONNECTION),
        "{read:?}"
    );
    cluster.stop().await
}
