//! Checks one node with the standard gRPC health service, which requires no credentials.
//!
//! A container's health check has no options, so it knows neither the node's CA nor the name in its
//! certificate. [`over_local_tls`] therefore skips verification, but only on loopback, and on
//! connections of its own that never carry credentials.

mod admin;

use std::{
    error::Error as _,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use holdfast_proto::tls::AnyCertificate;
use tonic::transport::{ClientTlsConfig, Endpoint};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
    health_client::HealthClient,
};

use super::output::time;
use crate::{
    Client,
    transport::{retry::CallKind, stub::timed},
};

const NOT_READY: &str = "the node cannot serve reads; see /readyz on its admin port for the cause";

/// `Ok` if the node can serve reads, otherwise a description of the problem.
pub(super) type Health = Result<(), String>;

/// Checks the client's endpoint with the client's own security settings.
pub(super) async fn check(client: &Client) -> Health {
    let call = client.call(
        CallKind::Read,
        client.deadline(None),
        |wire, left| async move {
            // The empty service name stands for the whole node.
            let request = timed(HealthCheckRequest::default(), left);
            HealthClient::new(wire.channel()).check(request).await
        },
    );
    from_response(call.await.map_err(|error| error.to_string())?)
}

/// Checks a node that serves TLS on loopback, without verifying its certificate. Returns `None` if
/// the endpoint is not on loopback or does not use TLS.
pub(super) async fn over_local_tls(endpoint: &str, timeout: Duration) -> Option<Health> {
    let address = loopback(endpoint)?;
    let checked = tokio::time::timeout(timeout, check_unverified(address)).await;
    let timed_out = || format!("{address} did not respond within {}", time(timeout));
    checked.unwrap_or_else(|_| Some(Err(timed_out())))
}

async fn check_unverified(address: SocketAddr) -> Option<Health> {
    // TLS comes first, because a node that requires it logs a warning about plain text.
    let verifier = Arc::new(AnyCertificate::default());
    let tls = Endpoint::from_shared(format!("https://{address}")).ok()?;
    let tls = tls.tls_config_with_verifier(ClientTlsConfig::new(), verifier.clone());
    if let Some(health) = request(tls.ok()?).await {
        return Some(health);
    }
    if !verifier.saw_certificate() {
        return None;
    }
    // The node wants a client certificate. In permissive mode it also accepts plain text.
    let plain = Endpoint::from_shared(format!("http://{address}")).ok()?;
    if let Some(health) = request(plain).await {
        return Some(health);
    }
    let refused = || {
        format!(
            "{address} closed the TLS connection, and the node's admin port was not reached; if the node requires a client certificate, pass --ca, --cert and --key"
        )
    };
    let health = admin::check(address).await;
    Some(health.unwrap_or_else(|| Err(refused())))
}

/// Sends one health request without credentials. Returns `None` if the connection fails.
async fn request(endpoint: Endpoint) -> Option<Health> {
    let mut client = HealthClient::new(endpoint.connect().await.ok()?);
    match client.check(HealthCheckRequest::default()).await {
        Ok(response) => Some(from_response(response.into_inner())),
        // Only a transport error has a source; any other status is the node's response.
        Err(status) if status.source().is_some() => None,
        Err(status) => Some(Err(status.message().to_owned())),
    }
}

fn from_response(response: HealthCheckResponse) -> Health {
    match response.status() {
        ServingStatus::Serving => Ok(()),
        _ => Err(NOT_READY.to_owned()),
    }
}

/// Returns the address of an endpoint that is on loopback and has no scheme. Names are not resolved,
/// so DNS cannot turn verification off.
fn loopback(endpoint: &str) -> Option<SocketAddr> {
    let address: SocketAddr = match endpoint.strip_prefix("localhost:") {
        Some(port) => (Ipv4Addr::LOCALHOST, port.parse().ok()?).into(),
        None => endpoint.parse().ok()?,
    };
    address.ip().is_loopback().then_some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verification_is_skipped_only_on_loopback() {
        for (endpoint, expected) in [
            ("127.0.0.1:7400", Some("127.0.0.1:7400")),
            ("localhost:1", Some("127.0.0.1:1")),
            ("[::1]:1", Some("[::1]:1")),
            ("192.0.2.1:7400", None),
            ("0.0.0.0:7400", None),
            ("localhost.test:7400", None),
            ("https://127.0.0.1:7400", None),
            ("http://127.0.0.1:7400", None),
        ] {
            let address = loopback(endpoint).map(|address| address.to_string());
            assert_eq!(address.as_deref(), expected, "{endpoint}");
        }
    }
}
