//! Refusing a request costs at most four times its size, and authentication comes before decoding.

use anyhow::ensure;
use bytes::Bytes;
use holdfast_tests::web::{Web, header};
use http::Response;

use super::hash;
use crate::{in_process, linux::unread_responses::peak_bytes, processes};

const REQUEST_BYTES: usize = 8_000_000;

/// Encodes a length-delimited protobuf field.
fn field(number: u32, content: Vec<u8>) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content, &mut encoded);
    encoded
}

fn empty_items(number: u32) -> Vec<u8> {
    field(number, Vec::new()).repeat(REQUEST_BYTES / 2)
}

fn json(start: &str, item: &str, end: &str) -> Vec<u8> {
    [start, &item.repeat(REQUEST_BYTES / item.len()), end]
        .concat()
        .into_bytes()
}

/// Posts `body`, as a gRPC message if the path names a gRPC service.
async fn post(web: Web, path: &str, body: Vec<u8>) -> anyhow::Result<Response<Bytes>> {
    if !path.contains('.') {
        return web.with("holdfast-timeout", "20s").post(path, body).await;
    }
    let length = u32::try_from(body.len())?.to_be_bytes();
    let web = web
        .http2()
        .with("content-type", "application/grpc")
        .with("grpc-timeout", "20S");
    web.post(path, [&[0][..], &length, &body].concat()).await
}

/// Sends one request to a new node, checks the node's peak memory and returns the response.
async fn post_within_budget(path: &str, body: Vec<u8>) -> anyhow::Result<Response<Bytes>> {
    let cluster = processes().in_memory().nodes(1, 1).start().await?;
    let addresses = cluster.addresses(0);
    let is_peer = path.starts_with("/holdfast.peer.");
    let web = Web::new(if is_peer {
        addresses.peer
    } else {
        addresses.client
    });
    // Pages in the handler's code, which counts as resident memory.
    post(web.clone(), path, Vec::new()).await?;
    let (before, size) = (peak_bytes(&cluster)?, body.len());
    let response = post(web, path, body).await?;
    let growth = peak_bytes(&cluster)?.saturating_sub(before);
    ensure!(
        growth <= 4 * size,
        "{path}: refusing {size} bytes took {growth}"
    );
    cluster.stop().await?;
    Ok(response)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_grpc_lists_are_refused_cheaply() -> anyhow::Result<()> {
    let set = [field(1, b"key".to_vec()), empty_items(7)].concat();
    for (method, message, list) in [
        ("BatchGet", empty_items(1), "keys"),
        ("Set", set.clone(), "tags"),
    ] {
        let path = format!("/holdfast.v1.CacheService/{method}");
        let response = post_within_budget(&path, message).await?;
        ensure!(
            header(&response, "grpc-message").starts_with(list),
            "{response:?}"
        );
    }
    let exchange = "/holdfast.v1.CacheService/Exchange";
    let response = post_within_budget(exchange, empty_items(1)).await?;
    ensure!(response.body().is_empty(), "no call is answered");
    // An invalid call gets its own reply and does not end the stream.
    let response = post_within_budget(exchange, field(1, field(5, set))).await?;
    ensure!(
        String::from_utf8_lossy(response.body()).contains("more than 64"),
        "{response:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_peer_lists_are_refused_cheaply() -> anyhow::Result<()> {
    for (method, list) in [
        ("ReplicaService/ProposeMany", 2),
        ("ReplicaService/Append", 4),
        ("RefreshService/ReportReads", 2),
    ] {
        let path = format!("/holdfast.peer.v1.{method}");
        let response = post_within_budget(&path, empty_items(list)).await?;
        let message = header(&response, "grpc-message");
        ensure!(message.contains("items"), "{response:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_json_bodies_are_refused_cheaply() -> anyhow::Result<()> {
    let long_key = format!("\"{}\",", "k".repeat(10_000));
    for (path, body, status) in [
        ("/v1/batch", json(r#"{"keys":["#, r#"{"k":1},"#, "1]}"), 400),
        (
            "/v1/batch",
            json(r#"{"keys":["#, r#""k","#, r#""k"]}"#),
            400,
        ),
        ("/v1/batch", json(r#"{"keys":["#, &long_key, "1]}"), 413),
        ("/v1/touch", json(r#"{""#, "name", r#"":1}"#), 400),
        (
            "/dache/key",
            json(r#"{"value":["#, r#"{"k":1},"#, "1]}"),
            400,
        ),
        (
            "/dache/key",
            json(r#"{"value":""#, r"one line of a long text\n", r#""}"#),
            413,
        ),
    ] {
        assert_eq!(
            post_within_budget(path, body).await?.status(),
            status,
            "{path}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_names_are_not_echoed() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().nodes(1, 1).start().await?;
    for path in [
        "/holdfast.v1.UpstreamService/Pause",
        "/holdfast.v1.ClusterService/Promote",
    ] {
        let web = Web::new(cluster.addresses(0).client);
        let response = post(web, path, field(1, vec![b'n'; 20_000])).await?;
        ensure!(
            header(&response, "grpc-message").contains("16384"),
            "{response:?}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_requests_are_refused_before_decoding() -> anyhow::Result<()> {
    const UNAUTHENTICATED: &str = "16";
    const INVALID_ARGUMENT: &str = "3";
    for (public, method, rest_path) in [
        ("", "BatchGet", "/v1/batch"),
        (", public: {read: ['public/*']}", "Set", "/v1/touch"),
    ] {
        let auth = format!(
            "auth: {{clients: {{ops: {{token_sha256: ['{}'], read: ['*'], write: ['*']}}}}{public}}}",
            hash("ops-token")
        );
        let mut cluster = in_process()
            .in_memory()
            .nodes(1, 1)
            .extra(auth)
            .configure()?;
        cluster.start_node(0).await?;
        let anonymous = Web::new(cluster.addresses(0).client);
        let ops = anonymous.clone().with("authorization", "Bearer ops-token");
        let grpc_path = format!("/holdfast.v1.CacheService/{method}");
        for (web, code, status) in [
            (anonymous, UNAUTHENTICATED, 401),
            (ops, INVALID_ARGUMENT, 400),
        ] {
            let malformed = vec![0xff; 4];
            let response = post(web.clone(), &grpc_path, malformed.clone()).await?;
            assert_eq!(header(&response, "grpc-status"), code, "{method}");
            assert_eq!(post(web, rest_path, malformed).await?.status(), status);
        }
        cluster.stop().await?;
    }
    Ok(())
}
