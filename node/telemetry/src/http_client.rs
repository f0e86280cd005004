//! The HTTP client for OTLP over `http/protobuf`.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_upstream::cause;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use opentelemetry_http::{HttpClient, HttpError};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::runtime::Handle;

const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Why the last request failed. `opentelemetry_otlp` reports only "network error".
pub(crate) type LastError = Arc<Mutex<Option<String>>>;

#[derive(Debug)]
pub(crate) struct CollectorClient {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    /// The batch processor exports from its own thread, outside the runtime.
    runtime: Handle,
    timeout: Duration,
    last_error: LastError,
}

impl CollectorClient {
    /// Creates a client whose requests run on the current runtime.
    pub(crate) fn new(mut tls: ClientConfig, timeout: Duration, last_error: LastError) -> Self {
        // The connector sets its own.
        tls.alpn_protocols.clear();
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .enable_http1()
            .build();
        Self {
            client: Client::builder(TokioExecutor::new()).build(connector),
            runtime: Handle::current(),
            timeout,
            last_error,
        }
    }
}

#[tonic::async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (client, timeout) = (self.client.clone(), self.timeout);
        let exchange = async move {
            let (head, body) = client.request(request.map(Full::new)).await?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?;
            Ok::<_, HttpError>(Response::from_parts(head, body.to_bytes()))
        };
        let task = self
            .runtime
            .spawn(async move { tokio::time::timeout(timeout, exchange).await });
        let result = task.await?.unwrap_or_else(|elapsed| Err(elapsed.into()));
        *self.last_error.lock() = result.as_ref().err().map(|error| cause::chain(&**error));
        result
    }
}
