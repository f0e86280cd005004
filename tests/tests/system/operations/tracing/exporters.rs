//! The standard OpenTelemetry variables: endpoints, protocols, TLS and the off switches.

use std::io::Read as _;

use super::*;
use crate::upstream::http::daemons::{Daemon, self_signed};

/// Starts a node with `variables` and makes it record a span.
async fn traced_node(variables: &[&str]) -> anyhow::Result<Cluster> {
    let mut cluster = processes().in_memory().nodes(1, 1).configure()?;
    let command = [&["env", "OTEL_BSP_SCHEDULE_DELAY=50"][..], variables].concat();
    cluster.start_with(0, &command).await?;
    cluster.ready(0).await?;
    cluster.client(0).set("k", "v").await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx, openssl"]
async fn both_protocols_export_over_mutual_tls() -> anyhow::Result<()> {
    let (grpc, http) = (Collector::start().await?, Origin::start().await?);
    http.respond(Behaviour::text(""));
    let directory = tempfile::tempdir()?;
    let [server, client] = ["localhost", "client"].map(|name| self_signed(directory.path(), name));
    let routes = format!(
        "ssl_verify_client on; ssl_client_certificate {:?};
         location / {{ grpc_pass {}; }} location /otlp/ {{ proxy_pass {}; }}",
        client.cert,
        grpc.address,
        http.url("")
    );
    let nginx = Daemon::nginx(&server, &routes).await;
    let ca = format!("OTEL_EXPORTER_OTLP_CERTIFICATE={}", server.cert.display());
    let cert = format!(
        "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE={}",
        client.cert.display()
    );
    let key = format!("OTEL_EXPORTER_OTLP_CLIENT_KEY={}", client.key.display());

    let endpoint = format!("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT={}", nginx.https_url(""));
    let node = traced_node(&[&endpoint, &ca, &cert, &key]).await?;
    node.until("spans arrive over gRPC", async || !grpc.all().is_empty())
        .await?;
    node.stop().await?;

    let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT={}", nginx.https_url("/otlp/"));
    let node = traced_node(&[
        &endpoint,
        &ca,
        &cert,
        &key,
        "OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf",
        "OTEL_EXPORTER_OTLP_HEADERS=x-api-key=a%20b",
        "OTEL_EXPORTER_OTLP_COMPRESSION=gzip",
    ])
    .await?;
    http.reached(1).await?;
    let request = http.last_request().context("no export")?;
    assert_eq!(request.target, "/otlp/v1/traces");
    assert_eq!(request.headers["x-api-key"], "a b");
    let mut body = Vec::new();
    flate2::read::GzDecoder::new(&request.body[..]).read_to_end(&mut body)?;
    let export = ExportTraceServiceRequest::decode(&body[..])?;
    let resource = export.resource_spans[0]
        .resource
        .as_ref()
        .context("no resource")?;
    assert_eq!(attribute(&resource.attributes, "service.name"), "holdfastd");
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx, openssl"]
async fn untrusted_collector_is_logged_while_the_node_serves() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let nginx = Daemon::nginx(&self_signed(directory.path(), "localhost"), "").await;
    let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT={}", nginx.https_url(""));
    for protocol in ["grpc", "http/protobuf"] {
        let protocol = format!("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL={protocol}");
        let node = traced_node(&[&endpoint, &protocol]).await?;
        let names_cause =
            |line: &str| line.contains("cannot export spans") && line.contains("certificate");
        node.until("the cause is logged", async || {
            node.log_of(0).lines().any(names_cause)
        })
        .await?;
        node.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn off_switches_stop_the_export() -> anyhow::Result<()> {
    let collector = Collector::start().await?;
    let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT=http://{}", collector.address);
    for switch in ["OTEL_SDK_DISABLED=TRUE", "OTEL_TRACES_EXPORTER=none"] {
        // Stopping flushes any recorded spans.
        traced_node(&[&endpoint, switch])
            .await?
            .stop_node(0)
            .await?;
        ensure!(collector.all().is_empty(), "{switch} exported spans");
    }
    let node = traced_node(&[
        &endpoint,
        "OTEL_SDK_DISABLED=false",
        "OTEL_TRACES_EXPORTER=otlp",
    ])
    .await?;
    node.until("spans arrive", async || !collector.all().is_empty())
        .await?;
    node.stop().await
}
