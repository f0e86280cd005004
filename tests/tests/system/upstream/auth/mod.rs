//! Authentication to `http` upstreams with OAuth 2 tokens and Hawk signatures, which the test
//! origin verifies independently.

mod issuers;

use std::{collections::HashMap, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::future::join_all;
use holdfast_proto::v1::FailureClass;
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::until,
    origin::{Answer, Behaviour, Gate, Origin, Request},
};
use holdfast_upstream::{
    FetchFailed, Shared,
    http::{
        Http, HttpSpec,
        spec::auth::{AuthSpec, Hawk, OAuth2, ResponseSigning, SecretIn},
    },
};
use ring::{digest, hmac};
use url::Url;

use crate::upstream::http::{build_with, fetch_by, spec};

const MINUTE: Duration = Duration::from_secs(60);
/// The secret `token` of these tests.
const KEY: &str = "hunter2";

fn with_tokens(origin: &Origin, issuer: &Origin) -> (OAuth2, HttpSpec) {
    let auth = OAuth2 {
        token_url: Url::parse(&issuer.url("/token")).unwrap(),
        client_id: "holdfast".to_owned(),
        client_secret: "token".to_owned(),
        secret_in: SecretIn::Header,
        scope: Some("read:users read:plans".to_owned()),
        audience: None,
        resources: Vec::new(),
        is_shared: true,
    };
    let spec = HttpSpec {
        auth: Some(AuthSpec::OAuth2(auth.clone())),
        ..spec(&origin.url("/users/{1}"))
    };
    (auth, spec)
}

/// `token-1` to the first who asks, and so on, each good for an hour.
fn issuing() -> Behaviour {
    Behaviour::compute(|_, number| {
        let token = format!("\"access_token\": \"token-{number}\"");
        Answer::json(format!(
            "{{{token}, \"token_type\": \"bearer\", \"expires_in\": 3600}}"
        ))
    })
}

async fn failure(http: &Http) -> FetchFailed {
    fetch_by(http).await.unwrap_err()
}

#[tokio::test]
async fn token_is_shared_and_renewed_before_expiry() {
    let (origin, issuer) = (
        Origin::start().await.unwrap(),
        Origin::start().await.unwrap(),
    );
    let (gate, clock) = (Gate::closed(), Clock::system());
    issuer.respond(issuing().after(&gate));
    let (_, spec) = with_tokens(&origin, &issuer);
    let http = Arc::new(build_with(spec, &Shared::new(clock.clone())));
    let shown = || {
        let request = origin.last_request().unwrap();
        request.headers["authorization"]
            .to_str()
            .unwrap()
            .to_owned()
    };
    let fetches: Vec<_> = (0..20)
        .map(|_| {
            let http = http.clone();
            tokio::spawn(async move { fetch_by(&http).await })
        })
        .collect();
    issuer.reached(1).await.unwrap();
    gate.open();
    for fetched in join_all(fetches).await {
        fetched.unwrap().unwrap();
    }
    let all = origin.requests();
    let had_it = |request: &Request| request.headers["authorization"] == "Bearer token-1";
    assert!(all.len() == 20 && all.iter().all(had_it), "{all:?}");
    assert_eq!(issuer.calls(), 1);
    let asked = issuer.last_request().unwrap();
    assert_eq!(asked.method, "POST");
    assert_eq!(
        asked.headers["authorization"],
        "Basic aG9sZGZhc3Q6aHVudGVyMg=="
    );
    let form = "grant_type=client_credentials&scope=read%3Ausers+read%3Aplans";
    assert_eq!(asked.body, form);
    assert!(!format!("{http:?}").contains("hunter2"));

    clock.advance(45 * MINUTE);
    fetch_by(&http).await.unwrap();
    assert_eq!((shown().as_str(), issuer.calls()), ("Bearer token-1", 1));
    clock.advance(5 * MINUTE);
    // Nobody waits for the next one.
    let next = Gate::closed();
    issuer.respond(issuing().after(&next));
    for _ in 0..3 {
        fetch_by(&http).await.unwrap();
        assert_eq!(shown(), "Bearer token-1");
    }
    issuer.reached(2).await.unwrap();
    next.open();
    let is_next = async || {
        fetch_by(&http).await.unwrap();
        shown() == "Bearer token-2"
    };
    until("the next token is shown", is_next).await.unwrap();
    assert_eq!(issuer.calls(), 2);
    // One that has ended is shown to nobody.
    clock.advance(61 * MINUTE);
    fetch_by(&http).await.unwrap();
    assert_eq!((shown().as_str(), issuer.calls()), ("Bearer token-3", 3));
}

#[tokio::test]
async fn rejected_token_is_renewed_once() {
    let (origin, issuer) = (
        Origin::start().await.unwrap(),
        Origin::start().await.unwrap(),
    );
    issuer.respond(issuing());
    origin.respond(Behaviour::by_request(
        |request| match request.headers["authorization"].to_str().unwrap() {
            "Bearer token-2" => Answer::text("let in"),
            _ => Answer::status(401),
        },
    ));
    let clock = Clock::system();
    let (_, spec) = with_tokens(&origin, &issuer);
    let http = build_with(spec, &Shared::new(clock.clone()));
    // It was given just now: that it has ended cannot be why.
    assert_eq!(failure(&http).await.status, 401);
    assert_eq!((issuer.calls(), origin.calls()), (1, 1));
    clock.advance(MINUTE);
    assert_eq!(fetch_by(&http).await.unwrap().body, "let in");
    assert_eq!((issuer.calls(), origin.calls()), (2, 3));
    clock.advance(MINUTE);
    origin.respond(Behaviour::status(401));
    assert_eq!(failure(&http).await.status, 401);
    assert_eq!((issuer.calls(), origin.calls()), (3, 5));
    for _ in 0..3 {
        assert_eq!(failure(&http).await.status, 401);
    }
    assert_eq!((issuer.calls(), origin.calls()), (3, 8));
}

#[tokio::test]
async fn issuer_failure_fails_fetch_and_backs_off() {
    let origin = Origin::start().await.unwrap();
    for (behaviour, class, status) in [
        // Not 404: that would say that there is no such value.
        (Behaviour::status(404), FailureClass::Status, 401),
        (Behaviour::status(400), FailureClass::Status, 401),
        (Behaviour::status(503), FailureClass::Status, 503),
        (
            Behaviour::redirect(302, "/token"),
            FailureClass::Status,
            401,
        ),
        (Behaviour::json("{}"), FailureClass::Malformed, 0),
        (
            Behaviour::json("{\"access_token\": \"a\", \"token_type\": \"mac\"}"),
            FailureClass::Malformed,
            0,
        ),
        (Behaviour::Close, FailureClass::Incomplete, 0),
        (Behaviour::Hang, FailureClass::Timeout, 0),
    ] {
        let (issuer, clock) = (Origin::start().await.unwrap(), Clock::system());
        issuer.respond(behaviour.clone());
        let (auth, mut spec) = with_tokens(&origin, &issuer);
        if let Behaviour::Hang = behaviour {
            spec.bounds.fetch_timeout = Duration::from_millis(400);
        }
        spec.auth = Some(AuthSpec::OAuth2(OAuth2 {
            secret_in: SecretIn::Body,
            ..auth
        }));
        let http = build_with(spec, &Shared::new(clock.clone()));
        for _ in 0..4 {
            let failed = failure(&http).await;
            assert_eq!(
                (failed.class, failed.status),
                (class, status),
                "{behaviour:?}"
            );
        }
        assert_eq!((issuer.calls(), origin.calls()), (1, 0), "{behaviour:?}");
        let asked = issuer.last_request().unwrap();
        assert!(
            asked
                .body
                .ends_with(b"&client_id=holdfast&client_secret=hunter2")
        );
        assert!(!asked.headers.contains_key("authorization"));
        clock.advance(Duration::from_millis(1_100));
        failure(&http).await;
        assert_eq!(issuer.calls(), 2, "{behaviour:?}");
        // Twice as long now.
        clock.advance(Duration::from_millis(1_100));
        failure(&http).await;
        assert_eq!(issuer.calls(), 2, "{behaviour:?}");
    }
    assert_eq!(origin.calls(), 0);
}

/// A request whose signature is right, as its origin finds it.
pub(crate) struct Verified<'r> {
    request: &'r Request,
    key: &'r str,
    pub(crate) attributes: HashMap<&'r str, &'r str>,
}

impl<'r> Verified<'r> {
    pub(crate) fn of(request: &'r Request, key: &'r str) -> Option<Self> {
        let attributes = request.headers.get("authorization")?.to_str().ok()?;
        let attributes = attributes.strip_prefix("Hawk ")?.split(", ");
        let attributes = attributes.filter_map(|item| {
            let (name, value) = item.split_once('=')?;
            Some((name, value.trim_matches('"')))
        });
        let found = Self {
            request,
            key,
            attributes: attributes.collect(),
        };
        let content_type = request.headers.get("content-type");
        let content_type = content_type.map_or("", |value| value.to_str().unwrap());
        let hash = payload(content_type, &request.body);
        let is_right = found.attributes["hash"] == hash
            && found.attributes["mac"] == found.mac("header", &hash);
        is_right.then_some(found)
    }

    /// The signature of an answer that goes with it.
    fn answers(&self, hash: &str) -> String {
        let mac = self.mac("response", hash);
        match hash {
            "" => format!("Hawk mac=\"{mac}\""),
            hash => format!("Hawk mac=\"{mac}\", hash=\"{hash}\""),
        }
    }

    fn mac(&self, kind: &str, hash: &str) -> String {
        let Request { method, target, .. } = self.request;
        let (ts, nonce) = (self.attributes["ts"], self.attributes["nonce"]);
        let host = self.request.headers["host"].to_str().unwrap();
        let (host, port) = host.split_once(':').unwrap();
        let signed =
            format!("hawk.1.{kind}\n{ts}\n{nonce}\n{method}\n{target}\n{host}\n{port}\n{hash}\n\n");
        mac(self.key, &signed)
    }
}

fn mac(key: &str, text: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
    STANDARD.encode(hmac::sign(&key, text.as_bytes()))
}

fn payload(content_type: &str, body: &[u8]) -> String {
    let head = format!("hawk.1.payload\n{content_type}\n");
    let text = [head.as_bytes(), body, b"\n"].concat();
    STANDARD.encode(digest::digest(&digest::SHA256, &text))
}

fn signing(origin: &Origin, answers: ResponseSigning) -> HttpSpec {
    HttpSpec {
        auth: Some(AuthSpec::Hawk(Hawk {
            id: "me".to_owned(),
            key: "token".to_owned(),
            algorithm: hawk::SHA256,
            answers,
        })),
        ..spec(&origin.url("/users/{1}?all=1"))
    }
}

#[tokio::test]
async fn response_with_bad_signature_is_rejected() {
    let origin = Origin::start().await.unwrap();
    let good = payload("text/plain", b"value");
    let other = payload("text/plain", b"other");
    for (key, hash, by_any, by_signed) in [
        (KEY, Some(good.clone()), true, true),
        (KEY, Some(String::new()), true, true),
        (KEY, Some(other), false, false),
        ("another", Some(good), false, false),
        (KEY, None, true, false),
    ] {
        let signs = hash.clone();
        origin.respond(Behaviour::by_request(move |request| {
            let Some(mut verified) = Verified::of(request, KEY) else {
                return Answer::status(403);
            };
            verified.key = key;
            let answer = Answer::new(200, "text/plain; charset=utf-8", "value");
            match &signs {
                Some(hash) => answer.header("server-authorization", verified.answers(hash)),
                None => answer,
            }
        }));
        for (answers, is_taken) in [
            (ResponseSigning::Any, by_any),
            (ResponseSigning::Signed, by_signed),
        ] {
            let http = build_with(signing(&origin, answers), &Shared::new(Clock::system()));
            let fetched = fetch_by(&http).await.map_err(|failed| failed.class);
            let fetched = fetched.map(|value| value.body);
            match is_taken {
                true => assert_eq!(fetched.unwrap(), "value", "{key} {hash:?} {answers:?}"),
                false => assert_eq!(fetched, Err(FailureClass::Malformed), "{key} {hash:?}"),
            }
            assert!(!format!("{http:?}").contains(KEY));
        }
    }
}

#[tokio::test]
async fn a_clock_that_is_off_is_corrected_once_if_the_origin_proves_its_time() {
    let origin = Origin::start().await.unwrap();
    let clock = Clock::system();
    let theirs = clock.of_another_machine();
    theirs.skew_wall_ms(3_600_000);
    let respond = |key: &'static str| {
        let theirs = theirs.clone();
        origin.respond(Behaviour::by_request(move |request| {
            let Some(verified) = Verified::of(request, KEY) else {
                return Answer::status(403);
            };
            let (now, ts) = (theirs.wall_ms() / 1_000, verified.attributes["ts"]);
            if now.abs_diff(ts.parse().unwrap()) <= 60 {
                return Answer::text("in time");
            }
            let tsm = mac(key, &format!("hawk.1.ts\n{now}\n"));
            let attributes = format!("Hawk ts=\"{now}\", tsm=\"{tsm}\", error=\"Stale timestamp\"");
            Answer::status(401).header("www-authenticate", attributes)
        }));
    };
    let http = build_with(signing(&origin, ResponseSigning::Any), &Shared::new(clock));
    respond("another");
    assert_eq!(failure(&http).await.status, 401);
    assert_eq!(origin.calls(), 1, "anybody could have said that");
    respond(KEY);
    for calls in [3, 4] {
        assert_eq!(fetch_by(&http).await.unwrap().body, "in time");
        assert_eq!(origin.calls(), calls);
    }
    // Refused for something else, it is not asked again.
    origin.respond(Behaviour::status(401));
    assert_eq!(failure(&http).await.status, 401);
    assert_eq!(origin.calls(), 5);
}
