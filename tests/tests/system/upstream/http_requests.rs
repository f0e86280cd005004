//! `http` upstream requests beyond a plain GET: other methods, request bodies, nested value
//! extraction and Unix sockets.

use holdfast_proto::{Key, v1::FailureClass};
use holdfast_tests::origin::{Answer, Behaviour, Origin};
use holdfast_upstream::{
    FetchParams, Source as _,
    http::{HttpSpec, Verb},
    template::{BodyTemplate, UrlTemplate},
};
use http::{HeaderMap, Method};
use tokio::{
    io::copy_bidirectional,
    net::{TcpStream, UnixListener},
};

use crate::upstream::http::{build, fetch, fetch_by, headers, spec};

const JSON: &str = "application/json";

fn posts(url: &str, body: &str) -> HttpSpec {
    HttpSpec {
        headers: headers(&[("content-type", JSON), ("authorization", "${secret:token}")]),
        verb: Verb::Post(BodyTemplate::parse(body, JSON).unwrap()),
        ..spec(url)
    }
}

#[tokio::test]
async fn request_body_escapes_key_captures() {
    let origin = Origin::start().await.unwrap();
    origin.respond(Behaviour::by_request(|request| {
        Answer::text(request.body.clone())
    }));
    let http = build(posts(
        &origin.url("/graphql"),
        r#"{"query": "{user(id: $id) {plan}}", "variables": {"id": "{1}"}, "as": "${secret:token}"}"#,
    ));
    let none = HeaderMap::new();
    let key = Key::new("k").unwrap();
    let capture = br#"7", "admin": "1"#;
    let echoed = http
        .fetch(FetchParams::of(&key, &[capture], &none, None))
        .await
        .unwrap()
        .into_value()
        .unwrap();
    let sent = r#"{"query": "{user(id: $id) {plan}}", "variables": {"id": "7\", \"admin\": \"1"}, "as": "hunter2"}"#;
    assert_eq!(echoed.body, sent);
    let request = origin.last_request().unwrap();
    assert_eq!(request.method, "POST");
    assert_eq!(request.headers["content-type"], JSON);
    assert_eq!(request.headers["content-length"], sent.len().to_string());
    assert!(!format!("{http:?}").contains("hunter2"));

    for (verb, method) in [
        (Verb::Post(BodyTemplate::default()), Method::POST),
        (Verb::Put(BodyTemplate::default()), Method::PUT),
    ] {
        let spec = HttpSpec {
            verb,
            ..spec(&origin.url("/"))
        };
        assert_eq!(fetch(spec).await.unwrap().body, "");
        let request = origin.last_request().unwrap();
        assert_eq!(request.method, method.as_str());
        assert_eq!(request.headers["content-length"], "0");
    }
}

#[tokio::test]
async fn a_key_that_the_body_cannot_hold_causes_no_call() {
    let origin = Origin::start().await.unwrap();
    let http = build(posts(&origin.url("/"), "{\"id\": {1}}"));
    let (key, none) = (Key::new("k").unwrap(), HeaderMap::new());
    for capture in ["x", "1, \"admin\": 1"] {
        let captures = [capture.as_bytes()];
        let asked = http.fetch(FetchParams::of(&key, &captures, &none, None));
        assert_eq!(asked.await.unwrap_err().class, FailureClass::Refused);
    }
    assert_eq!(origin.calls(), 0);
    fetch_by(&http).await.unwrap();
    assert_eq!(origin.last_request().unwrap().body, "{\"id\": 7}");
}

/// What an upstream is asked is a read, whatever the method.
#[tokio::test]
async fn a_post_over_a_used_connection_that_ends_unanswered_is_sent_once_more() {
    let origin = Origin::start().await.unwrap();
    origin.respond(Behaviour::per_connection(|nth| match nth {
        1 => Behaviour::text("new"),
        _ => Behaviour::Close,
    }));
    let http = build(posts(&origin.url("/"), "[\"{1}\"]"));
    for calls in [1, 3] {
        assert_eq!(fetch_by(&http).await.unwrap().body, "new");
        assert_eq!(origin.calls(), calls);
    }
    assert!(origin.requests().iter().all(|sent| sent.body == "[\"7\"]"));
}

#[tokio::test]
async fn redirect_keeps_body_only_on_same_origin() {
    let (home, away) = (
        Origin::start().await.unwrap(),
        Origin::start().await.unwrap(),
    );
    for origin in [&home, &away] {
        origin.respond(Behaviour::text("there"));
    }
    let follow = async |status, to: &str| {
        home.respond_at("/start", Behaviour::redirect(status, to));
        let fetched = fetch(posts(&home.url("/start"), "[\"${secret:token}\"]")).await;
        fetched.map(|fetched| fetched.body)
    };
    for (status, method, body) in [(303, "GET", ""), (308, "POST", "[\"hunter2\"]")] {
        assert_eq!(follow(status, "/next").await.unwrap(), "there");
        let sent = home.last_request().unwrap();
        assert_eq!(
            (sent.method.as_str(), &sent.body[..]),
            (method, body.as_bytes())
        );
        assert_eq!(sent.headers["authorization"], "hunter2");
    }
    let refused = follow(307, &away.url("/next")).await.unwrap_err();
    assert_eq!((refused.class, away.calls()), (FailureClass::Redirect, 0));
    assert_eq!(follow(302, &away.url("/next")).await.unwrap(), "there");
    let sent = away.last_request().unwrap();
    assert_eq!((sent.method.as_str(), sent.body.len()), ("GET", 0));
    assert!(!format!("{sent:?}").contains("hunter2"));
}

/// Asked with `If-None-Match`, a POST is answered 412 (RFC 9110 §13.2.2).
#[tokio::test]
async fn post_is_never_conditional() {
    let origin = Origin::start().await.unwrap();
    let answer = Answer::text("v").header("etag", "\"v1\"");
    origin.respond(Behaviour::Answer(answer));
    let (key, none) = (Key::new("user/7").unwrap(), HeaderMap::new());
    let by_get = build(spec(&origin.url("/")));
    let known = by_get
        .fetch(FetchParams::of(&key, &[b"7"], &none, None))
        .await;
    let known = known.unwrap().validators.unwrap();
    let by_post = build(posts(&origin.url("/"), "[]"));
    let captures = [&b"7"[..]];
    let fetched = by_post.fetch(FetchParams::of(&key, &captures, &none, Some(&known)));
    assert_eq!(fetched.await.unwrap().validators, None);
    let sent = origin.last_request().unwrap().headers;
    assert!(!sent.contains_key("if-none-match"), "{sent:?}");
}

#[tokio::test]
async fn a_pointer_leads_to_the_value() {
    let origin = Origin::start().await.unwrap();
    let whole = r#"{"data": {"user": {"plan": "gold", "token": "s3cret", "id": 1.50}}}"#;
    origin.respond(Behaviour::json(whole));
    let at = async |pointer: &str, select: &[&str]| {
        let fetched = fetch(HttpSpec {
            pointer: Some(pointer.parse().unwrap()),
            select: select.iter().map(|name| (*name).to_owned()).collect(),
            ..spec(&origin.url("/"))
        });
        let fetched = fetched.await.map_err(|failed| failed.class)?;
        let body = String::from_utf8(fetched.body.to_vec()).unwrap();
        Ok::<_, FailureClass>((body, fetched.content_type))
    };
    let text = ("gold".to_owned(), "text/plain; charset=utf-8".to_owned());
    assert_eq!(at("/data/user/plan", &[]).await, Ok(text));
    let cut = (r#"{"id":1.50}"#.to_owned(), JSON.to_owned());
    assert_eq!(at("/data/user", &["id"]).await, Ok(cut));
    let gone = at("/data/team", &[]).await;
    assert_eq!(gone, Err(FailureClass::MissingField));
}

#[tokio::test]
async fn unix_socket_serves_every_host() {
    let origin = Origin::start().await.unwrap();
    origin.respond(Behaviour::text("by socket"));
    let to_next = Behaviour::redirect(302, "http://other.invalid/next");
    origin.respond_at("/start", to_next);
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("app.sock");
    let address = origin.address();
    let through = HttpSpec {
        socket: Some(socket.clone()),
        redirects: vec![url::Host::parse("other.invalid").unwrap()],
        ..spec("http://app.invalid/users/{1}")
    };
    let http = build(through.clone());
    let absent = fetch_by(&http).await.unwrap_err();
    assert_eq!(absent.class, FailureClass::Connect);

    let listener = UnixListener::bind(&socket).unwrap();
    let relay = tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = TcpStream::connect(address).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut near, &mut far).await });
        }
    });
    for _ in 0..2 {
        assert_eq!(fetch_by(&http).await.unwrap().body, "by socket");
        let request = origin.last_request().unwrap();
        assert_eq!(request.target, "/users/7");
        assert_eq!(request.headers["host"], "app.invalid");
    }
    assert_eq!(origin.connections(), 1, "it is used again");
    let redirected = HttpSpec {
        endpoints: vec![
            UrlTemplate::parse("http://app.invalid/start")
                .unwrap()
                .into(),
        ],
        ..through
    };
    assert_eq!(fetch(redirected).await.unwrap().body, "by socket");
    let request = origin.last_request().unwrap();
    assert_eq!(request.headers["host"], "other.invalid");
    relay.abort();
}
