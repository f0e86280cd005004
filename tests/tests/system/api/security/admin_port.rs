//! Data routes on the admin port follow the client port's rules, while probes and metrics stay open.

use std::{fs, sync::Arc};

use holdfast_tests::{
    certificates::{Authority, Identity},
    cluster::{Cluster, until},
    web::Web,
};
use http::{Request, StatusCode};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{Config, Files, Overrides, hash};
use crate::{in_process, operations::reload::change};

const INSECURE: &str = "security: {insecure: true}";
const SCAN: &str = "/v1/kv";
const TOKEN: Option<&str> = Some("Bearer ops-token");

/// One node and its certificates.
struct Fixture {
    files: Files,
    cluster: Cluster,
}

impl Fixture {
    /// Starts a node whose `exposed` listeners bind all interfaces. In `yaml`, `$IDENTITY` is the
    /// node's certificate and key, `$DIR` their directory and `$AUTH` an `auth` section.
    async fn start(files: Files, exposed: &[&str], yaml: &str) -> anyhow::Result<Self> {
        let auth = format!(
            "auth: {{clients: {{ops: {{token_sha256: ['{}'], certificates: [ops.test], read: ['*']}}}}, public: {{read: ['public/*']}}}}",
            hash("ops-token")
        );
        let yaml = yaml
            .replace("$AUTH", &auth)
            .replace("$IDENTITY", "cert: $DIR/node.crt, key: $DIR/node.key")
            .replace("$DIR", &files.path().display().to_string());
        let mut cluster = in_process()
            .in_memory()
            .nodes(1, 1)
            .extra(yaml)
            .configure()?;
        for listener in exposed {
            let address = |ip| format!("{listener}: \"{ip}");
            change(&cluster, &address("127.0.0.1"), &address("0.0.0.0"))?;
        }
        let advertise = format!(
            "advertise: {{client: '{}'}}\nlisten:",
            cluster.addresses(0).client
        );
        change(&cluster, "listen:", &advertise)?;
        cluster.start_node(0).await?;
        let node = Self { files, cluster };
        until("the node accepts writes", async || {
            let status = match node.http().get("/readyz/write").await {
                Ok(response) => Ok(response.status()),
                Err(_) => node.https("/readyz/write", None, None).await,
            };
            status.is_ok_and(|status| status == 200)
        })
        .await?;
        Ok(node)
    }

    fn http(&self) -> Web {
        Web::new(self.cluster.addresses(0).admin)
    }

    fn http_with_token(&self) -> Web {
        self.http().with("authorization", "Bearer ops-token")
    }

    async fn https(
        &self,
        path: &str,
        identity: Option<&Identity>,
        authorization: Option<&str>,
    ) -> anyhow::Result<StatusCode> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(
            self.files.ca.pem().as_bytes(),
        )?)?;
        let provider = Arc::new(holdfast_proto::tls::crypto_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let config = match identity {
            Some(Identity { cert, key }) => config.with_client_auth_cert(
                vec![CertificateDer::from_pem_file(cert)?],
                PrivateKeyDer::from_pem_file(key)?,
            )?,
            None => config.with_no_client_auth(),
        };
        let stream = TcpStream::connect(self.cluster.addresses(0).admin).await?;
        let connector = TlsConnector::from(Arc::new(config));
        let stream = connector
            .connect(ServerName::try_from("127.0.0.1")?, stream)
            .await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let mut request = Request::get(path).header("host", "127.0.0.1");
        if let Some(authorization) = authorization {
            request = request.header("authorization", authorization);
        }
        Ok(sender
            .send_request(request.body(String::new())?)
            .await?
            .status())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exposed_port_without_auth_serves_no_data() -> anyhow::Result<()> {
    let yaml = "tls: {admin: {$IDENTITY, mode: permissive}}";
    let node = Fixture::start(Files::new()?, &["admin"], yaml).await?;
    let client = node.cluster.client(0);
    client.set("key", "private").await?;
    for path in [
        "/v1/kv/key",
        SCAN,
        "/v1/inspect/key",
        "/v1/watch?all=true",
        "/v1/cluster",
    ] {
        assert_eq!(node.https(path, None, None).await?, 403, "{path}");
        assert_eq!(node.https(path, None, TOKEN).await?, 403, "{path}");
    }
    assert_eq!(node.http().delete("/v1/kv?all=true").await?.status(), 403);
    assert!(client.get("key").await?.answer.value.is_some());
    for path in ["/livez", "/readyz", "/metrics"] {
        assert_eq!(node.https(path, None, None).await?, 200, "{path}");
    }
    node.cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_forward_works_when_the_client_port_is_open_too() -> anyhow::Result<()> {
    let node = Fixture::start(Files::new()?, &["admin", "client"], INSECURE).await?;
    assert_eq!(node.http().get(SCAN).await?.status(), 200);
    node.cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exposed_port_needs_credentials_and_tls() -> anyhow::Result<()> {
    let yaml = "tls: {client: {$IDENTITY}, admin: {$IDENTITY, mode: permissive}}\n$AUTH";
    let node = Fixture::start(Files::new()?, &["admin"], yaml).await?;
    assert_eq!(node.https(SCAN, None, TOKEN).await?, 200);
    assert_eq!(node.https("/v1/cluster", None, TOKEN).await?, 403);
    assert_eq!(node.https("/v1/kv/public/1", None, None).await?, 401);
    assert_eq!(node.https(SCAN, None, Some("Bearer wrong")).await?, 401);
    assert_eq!(node.http_with_token().get(SCAN).await?.status(), 403);
    node.cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_requirement_applies_after_reload() -> anyhow::Result<()> {
    let yaml = "tls: {client: {$IDENTITY, ca: $DIR/ca.crt, client_certificates: optional}, admin: {$IDENTITY, mode: permissive}}\n$AUTH";
    let files = Files::new()?;
    let ops = files.ca.issue(files.path(), "ops", &["ops.test"])?;
    let expired = files
        .ca
        .issue_expired(files.path(), "expired", &["ops.test"])?;
    let node = Fixture::start(files, &[], yaml).await?;
    assert_eq!(node.http_with_token().get(SCAN).await?.status(), 200);

    change(&node.cluster, "optional", "required")?;
    let config = Config::load(Some(node.cluster.config_file(0)), [], &Overrides::default())?;
    node.cluster.here(0)?.reload(config)?;
    assert_eq!(node.http_with_token().get(SCAN).await?.status(), 401);
    assert_eq!(node.https(SCAN, None, TOKEN).await?, 401);
    assert_eq!(node.https(SCAN, Some(&expired), TOKEN).await?, 401);
    assert_eq!(node.https(SCAN, Some(&ops), TOKEN).await?, 200);
    assert_eq!(node.https("/v1/kv/missing", Some(&ops), None).await?, 404);
    assert_eq!(node.https("/metrics", None, None).await?, 200);
    node.cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scraper_certificate_does_not_identify_a_client() -> anyhow::Result<()> {
    for yaml in [
        "tls: {client: {$IDENTITY, ca: $DIR/ca.crt}, admin: {$IDENTITY, ca: $DIR/scrapers.crt}}\n$AUTH",
        "tls: {client: {$IDENTITY, ca: $DIR/ca.crt}, admin: {$IDENTITY}}\n$AUTH",
        "tls: {client: {$IDENTITY}, admin: {$IDENTITY, ca: $DIR/scrapers.crt}}\n$AUTH",
    ] {
        let (files, scrapers) = (Files::new()?, Authority::new("scrapers")?);
        fs::write(files.path().join("scrapers.crt"), scrapers.pem())?;
        let scraper = scrapers.issue(files.path(), "scraper", &["ops.test"])?;
        let node = Fixture::start(files, &[], yaml).await?;
        assert_eq!(
            node.https("/metrics", Some(&scraper), None).await?,
            200,
            "{yaml}"
        );
        assert_eq!(
            node.https("/v1/kv/key", Some(&scraper), None).await?,
            401,
            "{yaml}"
        );
        node.cluster.stop().await?;
    }
    Ok(())
}
