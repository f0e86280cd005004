//! Tests HTTP/2 multiplexing, retries, and that transport logs contain no secrets.

use std::{
    io::Write,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use h2::Reason;
use http::Response;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;
use tracing::{Dispatch, subscriber::DefaultGuard};
use tracing_subscriber::util::SubscriberInitExt;

use super::*;

/// What becomes of one stream.
#[derive(Clone, Copy, PartialEq)]
enum Way {
    Answer,
    /// Not looked at (RFC 9113 §8.7).
    Refuse,
    Fail,
    /// The connection ends.
    Close,
    /// It stays open, without a response.
    Hold,
    /// Half of the body is followed by a reset with NO_ERROR.
    Cut,
}

const STREAMS_MAX: usize = 30;

/// An origin that speaks nothing else.
struct Http2 {
    port: u16,
    connections: Arc<AtomicU64>,
    streams: Arc<AtomicU64>,
}

impl Http2 {
    /// `ways` are of the streams in turn, whatever their connection; then all are answered.
    async fn start(ways: &'static [Way]) -> Self {
        let mut config = server_config(false).unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (connections, streams) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let origin = Self {
            port,
            connections: connections.clone(),
            streams: streams.clone(),
        };
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                connections.fetch_add(1, Ordering::SeqCst);
                let (acceptor, streams) = (acceptor.clone(), streams.clone());
                tokio::spawn(async move {
                    let stream = acceptor.accept(stream).await.ok()?;
                    let mut connection = h2::server::Builder::new()
                        .max_concurrent_streams(STREAMS_MAX as u32)
                        .handshake::<_, Bytes>(stream)
                        .await
                        .ok()?;
                    let mut held = Vec::new();
                    while let Some(Ok((_, mut respond))) = connection.accept().await {
                        let number = streams.fetch_add(1, Ordering::SeqCst) as usize;
                        match ways.get(number).unwrap_or(&Way::Answer) {
                            Way::Answer => {
                                let mut body =
                                    respond.send_response(Response::new(()), false).ok()?;
                                body.send_data("by http/2".into(), true).ok()?;
                            }
                            Way::Refuse => respond.send_reset(Reason::REFUSED_STREAM),
                            Way::Fail => respond.send_reset(Reason::INTERNAL_ERROR),
                            Way::Close => return None,
                            Way::Hold => held.push(respond),
                            Way::Cut => {
                                let mut body =
                                    respond.send_response(Response::new(()), false).ok()?;
                                body.send_data("by ".into(), false).ok()?;
                                // A reset would discard the frames that are not sent yet.
                                tokio::spawn(async move {
                                    tokio::time::sleep(Duration::from_millis(50)).await;
                                    body.send_reset(Reason::NO_ERROR);
                                });
                            }
                        }
                    }
                    Some(())
                });
            }
        });
        origin
    }

    fn client(&self, headers: &[(&str, &str)], secrets: Secrets) -> Http {
        self.client_with(headers, secrets, Verb::Get)
    }

    fn client_with(&self, headers: &[(&str, &str)], secrets: Secrets, verb: Verb) -> Http {
        let mut spec = spec(&format!("https://localhost:{}/{{key}}", self.port), headers);
        spec.tls = trusting(Some(own_root()));
        spec.verb = verb;
        built(spec, &Arc::new(secrets)).unwrap()
    }

    fn counts(&self) -> (u64, u64) {
        let count = |counter: &AtomicU64| counter.load(Ordering::SeqCst);
        (count(&self.connections), count(&self.streams))
    }
}

async fn fetch(http: &Http) -> Result<Bytes, FailureClass> {
    let key = Key::new("a-key-of-nobodys-business").unwrap();
    let fetched = http
        .fetch(FetchParams::of(&key, &[], &HeaderMap::new(), None))
        .await;
    fetched
        .map(|fetched| fetched.into_value().unwrap().body)
        .map_err(|failed| failed.class)
}

#[tokio::test]
async fn many_fetches_share_one_connection() {
    let origin = Http2::start(&[]).await;
    let http = origin.client(&[], Secrets::default());
    assert_eq!(fetch(&http).await.unwrap(), "by http/2");
    let fetches = futures::future::join_all((0..20).map(|_| fetch(&http))).await;
    assert!(fetches.iter().all(Result::is_ok), "{fetches:?}");
    assert_eq!(origin.counts(), (1, 21));
}

#[tokio::test]
async fn full_connection_delays_no_fetch() {
    let origin = Http2::start(&[Way::Hold; STREAMS_MAX]).await;
    let http = origin.client(&[], Secrets::default());
    let mut held = FuturesUnordered::new();
    for streams in 1..=STREAMS_MAX as u64 {
        held.push(fetch(&http));
        while origin.counts().1 < streams {
            let next = futures::StreamExt::next(&mut held);
            let ended = tokio::time::timeout(Duration::from_millis(1), next).await;
            assert!(ended.is_err(), "{ended:?}");
        }
    }
    for _ in 0..2 {
        assert_eq!(fetch(&http).await.unwrap(), "by http/2");
    }
    assert_eq!(origin.counts(), (2, STREAMS_MAX as u64 + 2));
}

#[tokio::test]
async fn refused_stream_retries_but_failed_stream_does_not() {
    use Way::{Answer, Close, Fail, Refuse};
    let origin = Http2::start(&[Answer, Refuse, Answer, Close, Answer, Fail]).await;
    let http = origin.client(&[], Secrets::default());
    for streams in [1, 3, 5] {
        assert_eq!(fetch(&http).await.unwrap(), "by http/2");
        assert_eq!(origin.counts().1, streams);
    }
    assert_eq!(fetch(&http).await, Err(FailureClass::Incomplete));
    assert_eq!(origin.counts().1, 6);
    // Nor is one over a connection that was new.
    let origin = Http2::start(&[Close]).await;
    let http = origin.client(&[], Secrets::default());
    assert_eq!(fetch(&http).await, Err(FailureClass::Incomplete));
    assert_eq!(origin.counts().1, 1);
}

#[tokio::test]
async fn body_without_end_stream_is_incomplete() {
    let origin = Http2::start(&[Way::Cut]).await;
    let http = origin.client(&[], Secrets::default());
    assert_eq!(fetch(&http).await, Err(FailureClass::Incomplete));
    assert_eq!(fetch(&http).await.unwrap(), "by http/2");
}

#[tokio::test]
async fn silent_connection_takes_no_new_fetch_but_keeps_its_own() {
    let origin = Http2::start(&[Way::Answer, Way::Hold]).await;
    let http = origin.client(&[], Secrets::default());
    fetch(&http).await.unwrap();
    let mut held = Box::pin(fetch(&http));
    while origin.counts().1 < 2 {
        let ended = tokio::time::timeout(Duration::from_millis(1), &mut held).await;
        assert!(ended.is_err(), "{ended:?}");
    }
    http.clock.advance(Duration::from_secs(10));
    assert_eq!(fetch(&http).await.unwrap(), "by http/2");
    assert_eq!(origin.counts(), (2, 3));
    assert!(futures::poll!(held).is_pending());
}

#[tokio::test]
async fn late_handshake_fails_only_under_an_explicit_timeout() {
    let origin = Http2::start(&[]).await;
    let busy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!(
        "https://localhost:{}/{{key}}",
        busy.local_addr().unwrap().port()
    );
    let timeout = Duration::from_millis(500);
    tokio::spawn(async move {
        while let Ok((mut caller, _)) = busy.accept().await {
            tokio::time::sleep(2 * timeout).await;
            let mut server = TcpStream::connect(("127.0.0.1", origin.port))
                .await
                .unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut caller, &mut server).await });
        }
    });
    for (is_explicit, expected) in [
        (false, Ok("by http/2".into())),
        (true, Err(FailureClass::Connect)),
    ] {
        let mut spec = spec(&url, &[]);
        spec.tls = trusting(Some(own_root()));
        spec.bounds.connect_timeout = timeout;
        spec.bounds.is_connect_timeout_explicit = is_explicit;
        let http = built(spec, &Arc::default()).unwrap();
        assert_eq!(fetch(&http).await, expected);
    }
}

/// All that anybody logs in this thread, as text.
#[derive(Clone, Default)]
pub(super) struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    /// Until the guard is dropped. What is logged by `log`, as rustls does, comes too.
    pub(super) fn listen(&self) -> (DefaultGuard, Dispatch) {
        let writer = self.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::TRACE)
            .with_ansi(false)
            .with_writer(move || writer.clone());
        // While there is one subscriber only, `tracing` switches off for all what a thread without any
        // logs first.
        let second = Dispatch::new(tracing_subscriber::registry());
        (subscriber.finish().set_default(), second)
    }

    pub(super) fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for Log {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(text);
        Ok(text.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// One thread runs both ends, so that all of it is seen.
#[tokio::test]
async fn no_log_of_the_transport_shows_a_credential_or_a_key() {
    let log = Log::default();
    let guard = log.listen();
    let origin = Http2::start(&[Way::Answer, Way::Fail]).await;
    let mut secrets = Secrets::default();
    secrets.insert("token", Secret::new("hunter2-is-planted"));
    let headers = [
        ("authorization", "Bearer ${secret:token}"),
        ("x-key", "{key}"),
    ];
    let mut http = origin.client(&headers, secrets.clone());
    fetch(&http).await.unwrap();
    let body = BodyTemplate::parse("${secret:token} of {key}", "").unwrap();
    http = origin.client_with(&headers, secrets, Verb::Post(body));
    fetch(&http).await.unwrap_err();
    drop(guard);
    let text = log.text();
    for expected in ["h2::", "rustls::", "fetch failed"] {
        assert!(text.contains(expected), "no log line contains {expected}");
    }
    let shows = |hidden: &str| {
        text.lines()
            .filter(|line| line.contains(hidden))
            .collect::<Vec<_>>()
    };
    // Not their bytes either, as arrays of numbers or escaped.
    for hidden in [
        "hunter2",
        "a-key-of-nobodys-business",
        "104, 117, 110, 116, 101, 114, 50",
    ] {
        assert_eq!(shows(hidden), Vec::<&str>::new(), "{hidden}");
    }
}
