//! A minimal HTTP client that sends one request and buffers the whole response.

use std::{net::SocketAddr, time::Duration};

use anyhow::Context as _;
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::Value;
use tokio::net::TcpStream;

const PATIENCE: Duration = Duration::from_secs(20);

/// An HTTP client for one node's client port.
#[derive(Debug, Clone)]
pub struct Web {
    address: SocketAddr,
    headers: Vec<(String, String)>,
    is_http2: bool,
}

impl Web {
    pub fn new(address: SocketAddr) -> Self {
        Self {
            address,
            headers: Vec::new(),
            is_http2: false,
        }
    }

    /// Adds a header to every request.
    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    pub fn http2(self) -> Self {
        Self {
            is_http2: true,
            ..self
        }
    }

    pub async fn get(&self, path: &str) -> anyhow::Result<Response<Bytes>> {
        self.send(Method::GET, path, "").await
    }

    pub async fn put(&self, path: &str, body: impl Into<Bytes>) -> anyhow::Result<Response<Bytes>> {
        self.send(Method::PUT, path, body).await
    }

    pub async fn post(
        &self,
        path: &str,
        body: impl Into<Bytes>,
    ) -> anyhow::Result<Response<Bytes>> {
        self.send(Method::POST, path, body).await
    }

    pub async fn delete(&self, path: &str) -> anyhow::Result<Response<Bytes>> {
        self.send(Method::DELETE, path, "").await
    }

    pub async fn send(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> anyhow::Result<Response<Bytes>> {
        let mut request = Request::builder().method(method);
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        let body = Full::new(body.into());
        let asked = async {
            let stream = TokioIo::new(TcpStream::connect(self.address).await?);
            let answer = if self.is_http2 {
                let request = request
                    .uri(format!("http://{}{path}", self.address))
                    .body(body)?;
                let (mut sender, connection) =
                    http2::handshake(TokioExecutor::new(), stream).await?;
                tokio::spawn(connection);
                sender.send_request(request).await?
            } else {
                let request = request.uri(path).header("host", self.address.to_string());
                let (mut sender, connection) = http1::handshake(stream).await?;
                tokio::spawn(connection);
                sender.send_request(request.body(body)?).await?
            };
            let (head, body) = answer.into_parts();
            let body = body.collect().await?.to_bytes();
            anyhow::Ok(Response::from_parts(head, body))
        };
        let answered = tokio::time::timeout(PATIENCE, asked).await;
        answered.context("an answer in time")?
    }
}

/// Parses the response body as JSON.
pub fn json(answer: &Response<Bytes>) -> anyhow::Result<Value> {
    let text = String::from_utf8_lossy(answer.body());
    serde_json::from_str(&text).with_context(|| format!("{text:?} is no JSON"))
}

/// The value of a response header that is expected to be present.
pub fn header<'a>(answer: &'a Response<Bytes>, name: &str) -> &'a str {
    let found = answer
        .headers()
        .get(name)
        .and_then(|value| value.to_str().ok());
    found.unwrap_or_default()
}
