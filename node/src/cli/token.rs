//! `create-token`, which the Helm chart runs to put a random token into a Kubernetes Secret.
//!
//! A template cannot do that: Argo CD renders it without the cluster, and would get a new token at
//! each sync. An existing token is never replaced, even by a concurrent run.

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use clap::Args;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use serde_json::{Value, json};

use super::process::{CliError, path_parser};

const TIMEOUT: Duration = Duration::from_secs(30);
/// A Secret holds at most 1 MiB, which is sent as Base64.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Args)]
pub(crate) struct CreateToken {
    /// Name of the Secret, which gets the key `token`
    secret: String,
    /// Namespace of the Secret
    #[arg(long)]
    namespace: String,
    /// Host of the Kubernetes API
    #[arg(long, env = "KUBERNETES_SERVICE_HOST")]
    host: String,
    /// Port of the Kubernetes API
    #[arg(long, env = "KUBERNETES_SERVICE_PORT", default_value_t = 443)]
    port: u16,
    /// Directory with the service account's `token` and `ca.crt`
    #[arg(long, value_name = "DIR", default_value = "/var/run/secrets/kubernetes.io/serviceaccount", value_parser = path_parser())]
    account: PathBuf,
}

pub(crate) async fn run(arguments: CreateToken) -> Result<(), CliError> {
    let name = &arguments.secret;
    let outcome = create(&arguments).await.map_err(|error| {
        CliError::Ended(format!(
            "cannot put a token into the Secret `{name}`: {error:#}; create it with `kubectl -n {} create secret generic {name} --from-file=token=FILE`",
            arguments.namespace
        ))
    })?;
    match outcome {
        Outcome::Created => println!("The Secret `{name}` has a new token."),
        Outcome::Kept => println!("The Secret `{name}` already has a token."),
    }
    Ok(())
}

enum Outcome {
    Created,
    Kept,
}

async fn create(arguments: &CreateToken) -> Result<Outcome> {
    let api = SecretApi::new(arguments)?;
    match api.call(Method::GET, "", Bytes::new()).await? {
        (StatusCode::OK, secret) if secret["data"]["token"].is_string() => {
            return Ok(Outcome::Kept);
        }
        (StatusCode::OK | StatusCode::NOT_FOUND, _) => {}
        (status, body) => bail!("the API answered {status}: {}", body["message"]),
    }

    // `rand`'s default generator is cryptographically secure.
    let token = format!(
        "{:032x}{:032x}",
        rand::random::<u128>(),
        rand::random::<u128>()
    );
    // Without the release's labels, no tool prunes the Secret.
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": arguments.secret},
        "data": {"token": STANDARD.encode(token)},
    });
    // A role can restrict a server-side apply to one name, but not a POST. Each run is another
    // manager, so it conflicts with a token that was written in the meantime.
    let query = format!("?fieldManager=holdfast-{:016x}", rand::random::<u64>());
    let body = secret.to_string().into();
    match api.call(Method::PATCH, &query, body).await? {
        (status, _) if status.is_success() => Ok(Outcome::Created),
        (StatusCode::CONFLICT, _) => Ok(Outcome::Kept),
        (status, body) => bail!("the API answered {status}: {}", body["message"]),
    }
}

/// The Kubernetes API of one Secret.
struct SecretApi {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    url: String,
    authorization: String,
}

impl SecretApi {
    fn new(arguments: &CreateToken) -> Result<Self> {
        let CreateToken {
            secret,
            namespace,
            host,
            port,
            account,
        } = arguments;
        let read = |name: &str| {
            let file = account.join(name);
            fs::read_to_string(&file).with_context(|| format!("`{}`", file.display()))
        };
        let mut roots = RootCertStore::empty();
        let authorities = read("ca.crt")?;
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(authorities.as_bytes()).flatten(),
        );
        let provider = Arc::new(holdfast_proto::tls::crypto_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_only()
            .enable_http1()
            .build();
        let server = if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        };
        Ok(Self {
            client: Client::builder(TokioExecutor::new()).build(connector),
            url: format!("https://{server}/api/v1/namespaces/{namespace}/secrets/{secret}"),
            authorization: format!("Bearer {}", read("token")?.trim()),
        })
    }

    /// Returns the status and the body, which is null unless it is JSON.
    async fn call(&self, method: Method, query: &str, body: Bytes) -> Result<(StatusCode, Value)> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{query}", self.url))
            .header(header::AUTHORIZATION, &self.authorization)
            .header(header::CONTENT_TYPE, "application/apply-patch+yaml")
            .body(Full::new(body))?;
        let exchange = async {
            let (head, body) = self.client.request(request).await?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
            anyhow::Ok((
                head.status,
                serde_json::from_slice(&body).unwrap_or_default(),
            ))
        };
        let answer = tokio::time::timeout(TIMEOUT, exchange).await;
        answer.with_context(|| format!("no answer from {}", self.url))?
    }
}
