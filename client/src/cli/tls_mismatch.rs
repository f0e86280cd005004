//! Detects whether a node uses TLS or plain text, to explain a mismatch. The failed connection
//! itself only shows that it was closed.

use std::time::Duration;

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::failure::Failure;
use crate::error::{CONNECT, CONNECTION};

/// The client connection preface of HTTP/2 (RFC 9113 §3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const TIMEOUT: Duration = Duration::from_millis(500);
/// The first byte of a TLS alert, which a TLS server sends in response to plain text (RFC 8446
/// §5.1).
const ALERT: u8 = 21;
/// The first byte from a plain HTTP/2 server: the high byte of its SETTINGS frame's length.
const SETTINGS: u8 = 0;

/// Adds advice to a connection failure if the client and a node disagree about TLS.
pub(super) async fn explain(failure: Failure, endpoints: &[String], uses_tls: bool) -> Failure {
    let error = match failure {
        Failure::Call(error) => error,
        other => return other,
    };
    if ![CONNECT, CONNECTION].contains(&error.reason()) {
        return error.into();
    }
    for endpoint in endpoints {
        let address = endpoint.trim_start_matches("https://");
        let address = address.trim_start_matches("http://").trim_end_matches('/');
        let advice = match (first_byte(address).await, uses_tls) {
            (Some(ALERT), false) => {
                "uses TLS: pass its CA with --ca or HOLDFAST_CA, or use an https:// endpoint if the system trusts the CA"
            }
            (Some(SETTINGS), true) => {
                "does not use TLS: if that is expected, omit --ca, HOLDFAST_CA and https://"
            }
            _ => continue,
        };
        return error.and(&format!("{address} {advice}")).into();
    }
    error.into()
}

/// Returns the first byte of a node's response to plain HTTP/2.
async fn first_byte(address: &str) -> Option<u8> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        stream.write_all(PREFACE).await.ok()?;
        stream.read_u8().await.ok()
    };
    tokio::time::timeout(TIMEOUT, exchange).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::Error;

    /// Returns the error message for a node that sends `response`.
    async fn message_for(response: &'static [u8], uses_tls: bool) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("https://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(response).await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        });
        let failure = Error::connect("a:1", "it ended", false).into();
        explain(failure, &[endpoint], uses_tls).await.to_string()
    }

    #[tokio::test]
    async fn tls_mismatch_adds_advice() {
        let alert: &[u8] = &[ALERT, 3, 3, 0, 2, 2, 10];
        let settings: &[u8] = &[SETTINGS, 0, 0, 4, 0, 0, 0, 0, 0];
        assert!(
            message_for(alert, false)
                .await
                .contains("uses TLS: pass its CA")
        );
        assert!(
            message_for(settings, true)
                .await
                .contains("does not use TLS")
        );
        for (response, uses_tls) in [(alert, true), (settings, false), (b"SSH-2.0", false)] {
            let message = message_for(response, uses_tls).await;
            assert_eq!(message, "cannot connect to a:1: it ended");
        }
    }
}
