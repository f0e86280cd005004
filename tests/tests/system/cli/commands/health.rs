//! Tests `cluster health --self`, the image's health check, against nodes that serve TLS.

use std::{convert::Infallible, process::Command, sync::Arc};

use anyhow::{Context as _, ensure};
use holdfast_tests::{
    certificates::Authority,
    cluster::{Cluster, until},
};
use http::{Request, Response};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use tempfile::TempDir;
use tokio::{net::TcpListener, sync::mpsc};

use super::{holdfast, run};
use crate::{api::security::hash, in_process};

const TLS: &str = "client: {$IDENTITY}";
const MUTUAL: &str = "client: {$IDENTITY, $REQUIRED}";
const MUTUAL_AND_ADMIN: &str = "client: {$IDENTITY, $REQUIRED}, admin: {$IDENTITY}";
const NOT_READY: &str = "degraded: the node cannot serve reads";

/// One node that requires a token. Its certificate is from a private CA and names only `node.test`.
struct TlsNode {
    cluster: Cluster,
    files: TempDir,
}

impl TlsNode {
    /// Starts the first of `voters` nodes, with `tls` as its `tls` section.
    async fn start(tls: &str, voters: usize) -> anyhow::Result<Self> {
        let (files, ca) = (tempfile::tempdir()?, Authority::new("private")?);
        ca.issue(files.path(), "node", &["node.test"])?;
        std::fs::write(files.path().join("ca.crt"), ca.pem())?;
        let tls = tls
            .replace("$IDENTITY", "cert: $DIR/node.crt, key: $DIR/node.key")
            .replace(
                "$REQUIRED",
                "ca: $DIR/ca.crt, client_certificates: required",
            )
            .replace("$DIR", &files.path().display().to_string());
        let yaml = format!(
            "tls: {{{tls}}}\nauth: {{clients: {{ops: {{token_sha256: ['{}'], read: ['*']}}}}}}",
            hash("ops-token")
        );
        let setup = in_process().in_memory().nodes(voters, voters);
        let mut cluster = setup.extra(yaml).configure()?;
        cluster.start_node(0).await?;
        Ok(Self { cluster, files })
    }

    /// Returns the health check with the environment of a container whose ports were moved.
    fn check(&self) -> Command {
        let addresses = self.cluster.addresses(0);
        let mut command = holdfast(["cluster", "health", "--self"]);
        command
            .env("HOLDFAST_ENDPOINTS", addresses.client.to_string())
            .env("HOLDFAST__LISTEN__CLIENT", addresses.client.to_string())
            .env("HOLDFAST__LISTEN__ADMIN", addresses.admin.to_string());
        command
    }
}

/// Waits until the command exits with `code` and prints `text`.
async fn until_reports(command: &mut Command, code: i32, text: &str) -> anyhow::Result<()> {
    let mut last = None;
    let reported = until(text, async || {
        last = run(command, b"").await.ok();
        let ran = last.as_ref();
        ran.is_some_and(|ran| ran.code == Some(code) && ran.text().contains(text))
    })
    .await;
    reported.with_context(|| format!("{command:?}: {last:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ready_tls_node_is_healthy_until_it_stops() -> anyhow::Result<()> {
    for tls in [TLS, MUTUAL, MUTUAL_AND_ADMIN] {
        let node = TlsNode::start(tls, 1).await?;
        let mut check = node.check();
        until_reports(&mut check, 0, "healthy").await.context(tls)?;
        node.cluster.stop().await?;
        assert_eq!(run(&mut check, b"").await?.code, Some(8), "{tls}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unready_tls_node_is_degraded() -> anyhow::Result<()> {
    for tls in [TLS, MUTUAL, MUTUAL_AND_ADMIN] {
        let node = TlsNode::start(tls, 3).await?;
        let mut check = node.check();
        until_reports(&mut check, 8, NOT_READY).await.context(tls)?;
        node.cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_client_port_needs_no_admin_port() -> anyhow::Result<()> {
    for tls in [
        "client: {$IDENTITY}, admin: {$IDENTITY, $REQUIRED}",
        "client: {$IDENTITY, $REQUIRED, mode: permissive}, admin: {$IDENTITY, $REQUIRED}",
    ] {
        let node = TlsNode::start(tls, 1).await?;
        let mut check = node.check();
        until_reports(&mut check, 0, "healthy").await.context(tls)?;
        node.cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_tls_on_both_ports_needs_a_certificate() -> anyhow::Result<()> {
    let tls = "client: {$IDENTITY, $REQUIRED}, admin: {$IDENTITY, $REQUIRED}";
    let node = TlsNode::start(tls, 1).await?;
    let mut check = node.check();
    check
        .env("HOLDFAST_CA", node.files.path().join("ca.crt"))
        .env("HOLDFAST_CERT", node.files.path().join("node.crt"))
        .env("HOLDFAST_KEY", node.files.path().join("node.key"))
        .env("HOLDFAST_SERVER_NAME", "node.test");
    until_reports(&mut check, 0, "healthy").await?;
    let bare = run(&mut node.check(), b"").await?;
    ensure!(
        bare.code == Some(8) && bare.text().contains("--cert and --key"),
        "{bare:?}"
    );
    node.cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explicit_tls_options_keep_verification() -> anyhow::Result<()> {
    let node = TlsNode::start(TLS, 1).await?;
    until_reports(&mut node.check(), 0, "healthy").await?;
    let other = node.files.path().join("other.crt");
    std::fs::write(&other, Authority::new("other")?.pem())?;
    let own = node.files.path().join("ca.crt");
    let https = format!("https://{}", node.cluster.addresses(0).client);
    for (variable, value) in [
        ("HOLDFAST_CA", other.display().to_string()),
        // The certificate does not name 127.0.0.1.
        ("HOLDFAST_CA", own.display().to_string()),
        ("HOLDFAST_ENDPOINTS", https),
    ] {
        let ran = run(node.check().env(variable, &value), b"").await?;
        assert_eq!(ran.code, Some(8), "{value}: {ran:?}");
    }
    node.cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unverified_server_receives_no_token() -> anyhow::Result<()> {
    let files = tempfile::tempdir()?;
    let identity = Authority::new("private")?.issue(files.path(), "node", &["node.test"])?;
    let provider = Arc::new(holdfast_proto::tls::crypto_provider());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from_pem_file(&identity.cert)?],
            PrivateKeyDer::from_pem_file(&identity.key)?,
        )?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let endpoint = listener.local_addr()?.to_string();
    let (send, mut received) = mpsc::channel(1);
    let server = tokio::spawn(async move {
        let stream = acceptor.accept(listener.accept().await?.0).await?;
        let service = service_fn(move |request: Request<Incoming>| {
            let _ = send.try_send(request.headers().clone());
            std::future::ready(Ok::<_, Infallible>(Response::new(String::new())))
        });
        http2::Builder::new(TokioExecutor::new())
            .serve_connection(TokioIo::new(stream), service)
            .await?;
        anyhow::Ok(())
    });

    let mut check = holdfast(["-e", endpoint.as_str(), "cluster", "health", "--self"]);
    let ran = run(check.env("HOLDFAST_TOKEN", "ops-token"), b"").await?;
    server.abort();
    let headers = received.try_recv().with_context(|| format!("{ran:?}"))?;
    ensure!(!headers.contains_key("authorization"), "{headers:?}");
    // An empty response is not a healthy one.
    assert_eq!(ran.code, Some(8), "{ran:?}");
    Ok(())
}
