//! HTTP upstreams behind tinyproxy.

use super::{
    daemons::{Daemon, self_signed},
    *,
};

const AUTHENTICATED: &str = "BasicAuth me hunter2";

fn through(proxy: &Daemon, settings: &str) -> HttpSpec {
    configured(&format!(
        "proxy: 'http://me:${{secret:token}}@{}', {settings}",
        proxy.address
    ))
}

#[tokio::test]
#[ignore = "needs tinyproxy"]
async fn plain_requests_and_token_requests_are_forwarded() {
    let proxy = Daemon::tinyproxy(AUTHENTICATED).await;
    let origin = Origin::start().await.unwrap();
    origin.respond(Behaviour::text("value"));
    origin.respond_at("/token", Behaviour::json(r#"{"access_token": "t"}"#));
    let (url, token_url) = (origin.url("/users/{1}"), origin.url("/token"));
    let oauth =
        format!("token_url: '{token_url}', client_id: me, client_secret: '${{secret:token}}'");
    let http = build(through(
        &proxy,
        &format!("url: '{url}', auth: {{oauth2: {{{oauth}}}}}"),
    ));
    for _ in 0..3 {
        assert_eq!(fetch_by(&http).await.unwrap().body, "value");
    }
    assert_eq!(
        (origin.calls_of("/token"), origin.calls_of("/users/7")),
        (1, 3)
    );
    for request in origin.requests() {
        assert!(
            request.headers["via"]
                .to_str()
                .unwrap()
                .contains("tinyproxy")
        );
    }
}

#[tokio::test]
#[ignore = "needs nginx, tinyproxy, openssl"]
async fn https_reuses_one_verified_tunnel_without_the_proxys_credentials() {
    let proxy = Daemon::tinyproxy(AUTHENTICATED).await;
    let directory = tempfile::tempdir().unwrap();
    let own = self_signed(directory.path(), "localhost");
    let nginx = Daemon::nginx(
        &own,
        "return 200 '$server_protocol [$http_proxy_authorization]';",
    )
    .await;
    let untrusted = format!("url: '{}'", nginx.https_url("/"));
    let http = build(through(
        &proxy,
        &format!("{untrusted}, tls: {{ca: {:?}}}", own.cert),
    ));
    for _ in 0..3 {
        assert_eq!(fetch_by(&http).await.unwrap().body, "HTTP/2.0 []");
    }
    let log = proxy.log();
    assert_eq!(log.matches("CONNECT localhost:").count(), 1, "{log}");
    assert_eq!(
        body_or_class(through(&proxy, &untrusted)).await,
        Err(FailureClass::Connect)
    );
}

#[tokio::test]
#[ignore = "needs tinyproxy"]
async fn host_override_survives_the_proxy() {
    let proxy = Daemon::tinyproxy(AUTHENTICATED).await;
    let origin = Origin::start().await.unwrap();
    let host = format!("localhost:{}", origin.address().port());
    let settings = format!("url: '{}', headers: {{host: '{host}'}}", origin.url("/"));
    fetch(through(&proxy, &settings)).await.unwrap();
    let request = origin.last_request().unwrap();
    assert_eq!(request.headers["host"], host);
    assert!(!request.headers.contains_key("proxy-authorization"));
    assert!(
        proxy
            .log()
            .contains(&format!("CONNECT {}", origin.address()))
    );
}

#[tokio::test]
#[ignore = "needs tinyproxy"]
async fn refusing_or_dead_proxy_is_not_bypassed() {
    let proxy = Daemon::tinyproxy(AUTHENTICATED).await;
    let origin = Origin::start().await.unwrap();
    let anonymous = ["http", "https"].map(|scheme| {
        configured(&format!(
            "url: '{scheme}://{}/', proxy: 'http://{}'",
            origin.address(),
            proxy.address
        ))
    });
    for spec in anonymous.clone() {
        assert_eq!(body_or_class(spec).await, Err(FailureClass::Connect));
    }
    drop(proxy);
    for spec in anonymous {
        assert_eq!(body_or_class(spec).await, Err(FailureClass::Connect));
    }
    assert_eq!(origin.connections(), 0);
}

#[tokio::test]
#[ignore = "needs tinyproxy"]
async fn redirect_to_the_nodes_own_port_is_refused_behind_a_proxy() {
    let proxy = Daemon::tinyproxy(AUTHENTICATED).await;
    let (origin, node) = (
        Origin::start().await.unwrap(),
        Origin::start().await.unwrap(),
    );
    origin.respond(Behaviour::redirect(302, node.url("/")));
    let shared = Shared::new(Clock::system());
    shared.own_listeners().set([node.address()]);
    let http = build_with(
        through(&proxy, &format!("url: '{}'", origin.url("/"))),
        &shared,
    );
    assert_eq!(
        fetch_by(&http).await.unwrap_err().class,
        FailureClass::Redirect
    );
    assert_eq!((origin.calls(), node.connections()), (1, 0));
}
