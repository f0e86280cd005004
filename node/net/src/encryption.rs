//! Accepts a connection as TLS or plaintext. In permissive mode the first byte decides.

use std::io;

use rustls::{
    CertificateError, HandshakeKind,
    pki_types::{CertificateDer, UnixTime},
};
use tokio::{
    io::{ReadHalf, WriteHalf},
    net::tcp::{OwnedReadHalf, OwnedWriteHalf},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::either::Either;

use crate::{
    TcpStream,
    tls::{Certificate, ListenerTls},
};

/// The first byte of every TLS connection: the content type of a handshake record.
const HANDSHAKE: u8 = 22;

pub type MaybeTlsStream = Either<TcpStream, TlsStream<TcpStream>>;
pub type StreamReader = Either<OwnedReadHalf, ReadHalf<MaybeTlsStream>>;
pub type StreamWriter = Either<OwnedWriteHalf, WriteHalf<MaybeTlsStream>>;

/// Splits a stream. Only the halves of a TLS stream share a lock.
pub fn split(stream: MaybeTlsStream) -> (StreamReader, StreamWriter) {
    #[cfg(not(holdfast_sim))]
    if let Either::Left(plain) = stream {
        let (reader, writer) = plain.into_split();
        return (Either::Left(reader), Either::Left(writer));
    }
    let (reader, writer) = tokio::io::split(stream);
    (Either::Right(reader), Either::Right(writer))
}

/// Returns the stream and the client's certificate, if it presented one.
pub(crate) async fn accept(
    stream: TcpStream,
    tls: Option<&ListenerTls>,
) -> io::Result<(MaybeTlsStream, Option<Certificate>)> {
    let Some(tls) = tls else {
        return Ok((Either::Left(stream), None));
    };
    if tls.or_plain && !speaks_tls(&stream).await? {
        return Ok((Either::Left(stream), None));
    }
    // Certificates are verified against this clock too.
    let now = UnixTime::now().as_secs().cast_signed();
    let sessions = tls.sessions.generation(now).map_err(io::Error::other)?;
    let stream = TlsAcceptor::from(sessions.server.clone())
        .accept(stream)
        .await?;
    let is_resumed = stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed);
    let wire = Either::Right(stream);
    sessions.end_with(chain(&wire), now);
    // A generation misses the chain of a handshake that failed after its ticket was sent.
    if is_resumed && !chain(&wire).is_empty() && !tls.trusts(chain(&wire)) {
        return Err(io::Error::other(
            "the certificate of a resumed session is no longer valid",
        ));
    }
    let shown = chain(&wire).first();
    let certificate = shown.map(|der| Certificate::parse(der)).transpose();
    let certificate = certificate.map_err(io::Error::other)?;
    Ok((wire, certificate))
}

/// Returns the certificate chain that the client presented, leaf first.
pub(crate) fn chain(wire: &MaybeTlsStream) -> &[CertificateDer<'static>] {
    match wire {
        Either::Left(_) => &[],
        Either::Right(stream) => stream.get_ref().1.peer_certificates().unwrap_or_default(),
    }
}

async fn speaks_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(stream.peek(&mut first).await? == 0 || first[0] == HANDSHAKE)
}

/// Describes a failed handshake for an operator.
pub(crate) fn why(error: &io::Error) -> String {
    let of_tls = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match of_tls {
        Some(rustls::Error::InvalidMessage(_)) => "the remote side is not using TLS".to_owned(),
        Some(rustls::Error::AlertReceived(alert)) => {
            format!(
                "the remote side rejected this node's certificate or aborted the handshake (TLS alert {alert:?})"
            )
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(why))) => {
            format!("invalid remote certificate: {}", why.0)
        }
        Some(rustls::Error::InvalidCertificate(why)) => {
            format!("invalid remote certificate: {why}")
        }
        Some(error) => error.to_string(),
        None => error.to_string(),
    }
}
