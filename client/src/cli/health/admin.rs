//! Reads `/readyz` from the admin port of a local node whose client port requires a certificate.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    sync::Arc,
};

use holdfast_proto::tls::AnyCertificate;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use tokio::sync::oneshot;

use super::{Health, NOT_READY};

const CLIENT: (&str, u16) = ("HOLDFAST__LISTEN__CLIENT", 7400);
const ADMIN: (&str, u16) = ("HOLDFAST__LISTEN__ADMIN", 7402);

/// Checks the node whose client port is `client`. Returns `None` if its admin port is unknown or
/// does not respond. The caller sets the timeout.
pub(super) async fn check(client: SocketAddr) -> Option<Health> {
    let address = admin_address(client, |name| std::env::var(name).ok())?;
    let (send, health) = oneshot::channel();
    // The thread is detached, so that a silent node cannot delay the exit after a timeout.
    let probe = move || send.send(over_tls(address).or_else(|| over_plain_text(address)));
    std::thread::Builder::new().spawn(probe).ok()?;
    health.await.ok()?
}

/// Returns the loopback admin address that the node's variables or the defaults give. Returns `None`
/// if they give another client port, because the admin port would then be another node's.
fn admin_address(
    client: SocketAddr,
    variable: impl Fn(&str) -> Option<String>,
) -> Option<SocketAddr> {
    let listener = |(name, default_port): (&str, u16)| match variable(name) {
        // The node reads the value as YAML, where it may be quoted.
        Some(text) => text.trim().trim_matches(['"', '\'']).parse().ok(),
        None => Some(SocketAddr::from((Ipv4Addr::LOCALHOST, default_port))),
    };
    let mut admin = listener(ADMIN)?;
    if admin.ip() == Ipv4Addr::UNSPECIFIED {
        admin.set_ip(Ipv4Addr::LOCALHOST.into());
    } else if admin.ip() == Ipv6Addr::UNSPECIFIED {
        admin.set_ip(Ipv6Addr::LOCALHOST.into());
    }
    (listener(CLIENT)?.port() == client.port() && admin.ip().is_loopback()).then_some(admin)
}

fn over_tls(address: SocketAddr) -> Option<Health> {
    let config =
        ClientConfig::builder_with_provider(Arc::new(holdfast_proto::tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .ok()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyCertificate::default()))
            .with_no_client_auth();
    let connection = ClientConnection::new(Arc::new(config), address.ip().into()).ok()?;
    let socket = TcpStream::connect(address).ok()?;
    readyz(StreamOwned::new(connection, socket), address)
}

fn over_plain_text(address: SocketAddr) -> Option<Health> {
    readyz(TcpStream::connect(address).ok()?, address)
}

fn readyz(mut stream: impl Read + Write, address: SocketAddr) -> Option<Health> {
    let request = format!("GET /readyz HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut status_line = [0; 12];
    stream.read_exact(&mut status_line).ok()?;
    match &status_line {
        b"HTTP/1.1 200" => Some(Ok(())),
        b"HTTP/1.1 503" => Some(Err(NOT_READY.to_owned())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_address_is_on_loopback_and_of_the_same_node() {
        for (port, client, admin, expected) in [
            (7400, None, None, Some("127.0.0.1:7402")),
            (7410, None, None, None),
            (7400, Some("0.0.0.0:1"), None, None),
            (1, Some("0.0.0.0:1"), Some("0.0.0.0:2"), Some("127.0.0.1:2")),
            (7400, None, Some("\"[::]:2\""), Some("[::1]:2")),
            (7400, None, Some("192.0.2.1:2"), None),
            (7400, None, Some("invalid"), None),
        ] {
            let variable = |name: &str| {
                let value = if name == CLIENT.0 { client } else { admin };
                value.map(str::to_owned)
            };
            let address = admin_address((Ipv4Addr::LOCALHOST, port).into(), variable);
            let address = address.map(|address| address.to_string());
            assert_eq!(address.as_deref(), expected, "{port} {client:?} {admin:?}");
        }
    }
}
