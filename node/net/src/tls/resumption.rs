//! Lets clients resume their TLS sessions, for as long as a full handshake would succeed too.
//!
//! A resumed session skips the check of the client's certificate and yields new tickets, so it could last
//! for ever. All sessions therefore end together: at a reload, after a day, and when a certificate that a
//! client has presented expires. Their clients then make a full handshake, with their current certificates.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use parking_lot::Mutex;
use rustls::{
    ServerConfig, crypto::ring::Ticketer, pki_types::CertificateDer,
    server::ServerSessionMemoryCache,
};

use super::Certificate;

/// The longest life of a generation. Within it, rustls replaces the ticket key every 6 hours.
const GENERATION_SECONDS: i64 = 24 * 60 * 60;
/// How many sessions are kept for TLS 1.2 clients that take no tickets.
const SESSIONS_MAX: usize = 4096;
/// The same if each session may hold a certificate chain.
const SESSIONS_WITH_CHAINS_MAX: usize = 256;

/// The sessions of one TLS configuration. Ticket keys never leave the process.
#[derive(Debug)]
pub(crate) struct Resumption {
    sessions_max: usize,
    current: Mutex<Arc<SessionGeneration>>,
}

/// Sessions that end together.
#[derive(Debug)]
pub(crate) struct SessionGeneration {
    pub(crate) server: Arc<ServerConfig>,
    /// Unix time in seconds.
    ends_at: AtomicI64,
}

impl Resumption {
    pub(super) fn new(server: ServerConfig, has_client_certificates: bool) -> Self {
        let ended = SessionGeneration {
            server: Arc::new(server),
            ends_at: AtomicI64::new(i64::MIN),
        };
        Self {
            sessions_max: if has_client_certificates {
                SESSIONS_WITH_CHAINS_MAX
            } else {
                SESSIONS_MAX
            },
            current: Mutex::new(Arc::new(ended)),
        }
    }

    /// Returns the generation for a handshake that begins at the Unix time `now`.
    pub(crate) fn generation(&self, now: i64) -> Result<Arc<SessionGeneration>, rustls::Error> {
        let mut current = self.current.lock();
        if now >= current.ends_at.load(Ordering::Relaxed) {
            let mut server = ServerConfig::clone(&current.server);
            server.ticketer = Ticketer::new()?;
            server.session_storage = ServerSessionMemoryCache::new(self.sessions_max);
            *current = Arc::new(SessionGeneration {
                server: Arc::new(server),
                ends_at: AtomicI64::new(now.saturating_add(GENERATION_SECONDS)),
            });
        }
        Ok(current.clone())
    }
}

impl SessionGeneration {
    /// Ends this generation no later than a chain that was accepted in a handshake which began at `now`.
    /// A certificate that had expired by then played no part in that.
    pub(crate) fn end_with(&self, chain: &[CertificateDer<'_>], now: i64) {
        let certificates = chain.iter().filter_map(|der| Certificate::parse(der).ok());
        let expiries = certificates.map(|certificate| certificate.expires_at);
        if let Some(first) = expiries.filter(|at| *at >= now).min() {
            self.ends_at.fetch_min(first, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use rustls::{
        ClientConfig, ClientConnection, Connection, HandshakeKind, ServerConnection,
        SupportedProtocolVersion,
        client::{self, Tls12Resumption},
        version::{TLS12, TLS13},
    };

    use super::*;
    use crate::tls::{self, ClientAuth, ListenerTls};

    /// When the test certificate expires: 2100-01-01.
    const EXPIRY: i64 = 4_102_444_800;
    const VERSIONS: [&SupportedProtocolVersion; 2] = [&TLS12, &TLS13];

    /// One self-signed certificate, for the server and its clients.
    struct Fixture {
        identity: Arc<tls::Identity>,
        roots: Arc<rustls::RootCertStore>,
    }

    impl Fixture {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let [cert_file, key_file] = ["crt", "key"].map(|name| directory.path().join(name));
            let key = rcgen::KeyPair::generate().unwrap();
            let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
            params.not_after = rcgen::date_time_ymd(2100, 1, 1);
            std::fs::write(&cert_file, params.self_signed(&key).unwrap().pem()).unwrap();
            std::fs::write(&key_file, key.serialize_pem()).unwrap();
            Self {
                identity: holdfast_proto::pem::read_identity(&cert_file, &key_file).unwrap(),
                roots: holdfast_proto::pem::read_roots(&cert_file).unwrap(),
            }
        }

        fn listener(&self, clients: ClientAuth) -> ListenerTls {
            tls::for_clients(&self.identity, clients, &[], false).unwrap()
        }

        fn client(&self, version: &'static SupportedProtocolVersion) -> ClientConfig {
            ClientConfig::builder_with_provider(tls::provider())
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(self.roots.clone())
                .with_client_auth_cert(self.identity.chain().to_vec(), self.identity.key())
                .unwrap()
        }
    }

    /// Returns whether any bytes were sent.
    fn transfer(from: &mut Connection, to: &mut Connection) -> bool {
        let mut wire = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut wire).unwrap();
        }
        let mut unread = &wire[..];
        while !unread.is_empty() {
            to.read_tls(&mut unread).unwrap();
            to.process_new_packets().unwrap();
        }
        !wire.is_empty()
    }

    /// Makes a handshake at `now`, and returns whether it resumed a session.
    fn resumes(listener: &ListenerTls, client: &ClientConfig, now: i64) -> bool {
        let generation = listener.sessions.generation(now).unwrap();
        let name = "localhost".try_into().unwrap();
        let client = ClientConnection::new(Arc::new(client.clone()), name).unwrap();
        let server = ServerConnection::new(generation.server.clone()).unwrap();
        let (mut client, mut server) = (Connection::from(client), Connection::from(server));
        while transfer(&mut client, &mut server) | transfer(&mut server, &mut client) {}
        assert!(!server.is_handshaking());
        let chain = server.peer_certificates().unwrap_or_default();
        assert_eq!(!chain.is_empty(), listener.requires_certificate());
        generation.end_with(chain, now);
        server.handshake_kind() == Some(HandshakeKind::Resumed)
    }

    #[test]
    fn session_resumes_after_many_other_handshakes() {
        let fixture = Fixture::new();
        let listener = fixture.listener(ClientAuth::NotRequested);
        let mut without_tickets = fixture.client(&TLS12);
        without_tickets.resumption =
            client::Resumption::default().tls12_resumption(Tls12Resumption::SessionIdOnly);
        let clients = [
            fixture.client(&TLS12),
            fixture.client(&TLS13),
            without_tickets,
        ];
        assert!(clients.iter().all(|client| !resumes(&listener, client, 0)));
        // More than rustls keeps by default. Only TLS 1.2 stores a session beside its ticket.
        for _ in 0..260 {
            assert!(!resumes(&listener, &fixture.client(&TLS12), 0));
        }
        let generation = listener.sessions.generation(0).unwrap();
        assert!(generation.server.ticketer.enabled());
        assert!(clients.iter().all(|client| resumes(&listener, client, 0)));
    }

    #[test]
    fn session_ends_at_a_reload_or_after_a_day() {
        let fixture = Fixture::new();
        for client in VERSIONS.map(|version| fixture.client(version)) {
            let listener = fixture.listener(ClientAuth::NotRequested);
            assert!(!resumes(&listener, &client, 0));
            assert!(resumes(&listener, &client, GENERATION_SECONDS - 1));
            assert!(!resumes(&listener, &client, GENERATION_SECONDS));
            assert!(resumes(&listener, &client, GENERATION_SECONDS));
            let reloaded = fixture.listener(ClientAuth::NotRequested);
            assert!(!resumes(&reloaded, &client, GENERATION_SECONDS));
        }
    }

    #[test]
    fn session_ends_with_the_client_certificate() {
        let fixture = Fixture::new();
        for client in VERSIONS.map(|version| fixture.client(version)) {
            let listener = fixture.listener(ClientAuth::Required(fixture.roots.clone()));
            assert!(!resumes(&listener, &client, EXPIRY - 10));
            assert!(resumes(&listener, &client, EXPIRY - 1));
            assert!(!resumes(&listener, &client, EXPIRY + 1));
            assert!(
                resumes(&listener, &client, EXPIRY + 2),
                "it had expired before"
            );
        }
    }
}
