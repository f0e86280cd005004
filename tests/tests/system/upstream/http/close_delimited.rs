//! Bodies that end with the connection are accepted by default, unless they are visibly truncated.

use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpListener,
};

use super::{daemons::self_signed, *};

const TEXT: &str = "content-type: text/plain";
const JSON: &str = "content-type: application/json";
const GZIP: &str = "content-encoding: gzip";

fn response(header: &str, body: &[u8]) -> Bytes {
    [
        format!("HTTP/1.1 200 OK\r\n{header}\r\n\r\n").as_bytes(),
        body,
    ]
    .concat()
    .into()
}

async fn respond(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), response: Bytes) {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        request.push(stream.read_u8().await.unwrap());
    }
    stream.write_all(&response).await.unwrap();
    stream.flush().await.unwrap();
}

#[tokio::test]
async fn complete_bodies_are_accepted_and_truncated_ones_fail() {
    let origin = Origin::start().await.unwrap();
    let spec = configured(&format!("url: '{}'", origin.url("/")));
    let fetch = async |header: &str, body: &[u8]| {
        origin.respond(Behaviour::Raw(response(header, body)));
        body_or_class(spec.clone()).await
    };
    assert_eq!(fetch(TEXT, PLAIN).await.unwrap(), PLAIN);
    for (header, body) in [
        (JSON, PLAIN),
        (GZIP, GZIPPED),
        ("content-encoding: zstd", ZSTD),
    ] {
        assert_eq!(fetch(header, body).await.unwrap(), PLAIN);
        for end in 0..body.len() {
            assert!(
                fetch(header, &body[..end]).await.is_err(),
                "{header}: {end} bytes"
            );
        }
    }
    let mislabelled = r#"{"é": [-1.5e3, true, "\u00e9"]}"#.as_bytes();
    for end in 1..mislabelled.len() {
        assert_eq!(
            fetch(TEXT, &mislabelled[..end]).await,
            Err(FailureClass::Incomplete),
            "{end} bytes"
        );
    }
    assert_eq!(fetch(TEXT, b"[section]").await.unwrap(), "[section]");
    assert_eq!(
        fetch("transfer-encoding: gzip", GZIPPED).await,
        Err(FailureClass::Malformed)
    );
}

#[tokio::test]
async fn reset_connection_fails() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let spec = configured(&format!(
        "url: 'http://{}/'",
        listener.local_addr().unwrap()
    ));
    for header in [TEXT, JSON] {
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            respond(&mut stream, response(header, PLAIN)).await;
            stream.set_zero_linger().unwrap();
        };
        let (fetched, ()) = tokio::join!(body_or_class(spec.clone()), serve);
        assert_eq!(fetched, Err(FailureClass::Incomplete), "{header}");
    }
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn tls_needs_close_notify_unless_the_body_proves_itself_complete() {
    let directory = tempfile::tempdir().unwrap();
    let own = self_signed(directory.path(), "127.0.0.1");
    let chain = vec![CertificateDer::from_pem_file(&own.cert).unwrap()];
    let provider = Arc::new(holdfast_proto::tls::crypto_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_file(&own.key).unwrap());
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let spec = configured(&format!(
        "url: 'https://{address}/', tls: {{ca: {:?}}}",
        own.cert
    ));
    for (header, body, notifies, expected) in [
        (TEXT, PLAIN, true, Ok(PLAIN)),
        (TEXT, PLAIN, false, Err(FailureClass::Incomplete)),
        (JSON, PLAIN, false, Ok(PLAIN)),
        (GZIP, GZIPPED, false, Ok(PLAIN)),
        (JSON, &PLAIN[..4], false, Err(FailureClass::Malformed)),
    ] {
        let serve = async {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = acceptor.accept(stream).await.unwrap();
            respond(&mut stream, response(header, body)).await;
            if notifies {
                stream.shutdown().await.unwrap();
            }
        };
        let (fetched, ()) = tokio::join!(body_or_class(spec.clone()), serve);
        assert_eq!(fetched, expected.map(Bytes::from), "{header} {notifies}");
    }
}
