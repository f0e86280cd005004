//! Self-signed certificates, virtual hosts, secrets in URLs, and the causes logged for failures.

use super::{
    daemons::{Daemon, self_signed},
    *,
};
use crate::{in_process, processes, refresh::stale::files_with, upstream::auth::Verified};

#[tokio::test]
#[ignore = "needs nginx, openssl"]
async fn self_signed_certificate_works_as_an_upstreams_ca() {
    let directory = tempfile::tempdir().unwrap();
    let [own, other] = ["localhost", "other"].map(|name| self_signed(directory.path(), name));
    let nginx = Daemon::nginx(&own, "return 200 trusted;").await;
    let (by_name, by_address) = (nginx.https_url("/"), format!("https://{}/", nginx.address));
    for (url, ca, expected) in [
        (&by_name, &own.cert, Ok("trusted")),
        (&by_name, &other.cert, Err(FailureClass::Connect)),
        (&by_address, &own.cert, Err(FailureClass::Connect)),
    ] {
        let spec = configured(&format!("url: '{url}', tls: {{ca: {ca:?}}}"));
        assert_eq!(
            body_or_class(spec).await,
            expected.map(Bytes::from),
            "{url} {ca:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs openssl"]
async fn self_signed_certificate_works_as_a_clients_ca() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let own = self_signed(directory.path(), "localhost");
    let extra = format!(
        "tls: {{client: {{cert: {:?}, key: {:?}}}}}",
        own.cert, own.key
    );
    let tls = holdfast_client::Tls::new()
        .ca(std::fs::read(&own.cert)?)
        .server_name("localhost");
    let cluster = in_process()
        .nodes(1, 1)
        .extra(extra)
        .secured(tls, "unused")
        .start()
        .await?;
    cluster.client(0).set("k", "v").await?;
    assert_eq!(
        cluster.client(0).get("k").await?.value(),
        Some(&Bytes::from("v"))
    );
    cluster.stop().await
}

#[tokio::test]
#[ignore = "needs nginx, openssl"]
async fn host_override_applies_to_http2_and_to_the_virtual_hosts_redirects() {
    let directory = tempfile::tempdir().unwrap();
    let own = self_signed(directory.path(), "localhost");
    let server =
        "location /old { return 301 /new; } location /new { return 200 '$host $server_protocol'; }";
    let nginx = Daemon::nginx(&own, server).await;
    let (url, ca) = (nginx.https_url("/old"), &own.cert);
    let spec = configured(&format!(
        "url: '{url}', headers: {{Host: shop.test}}, tls: {{ca: {ca:?}}}"
    ));
    assert_eq!(fetch(spec).await.unwrap().body, "shop.test HTTP/2.0");
}

#[tokio::test]
async fn host_override_is_signed_and_stays_with_its_origin() {
    let (origin, other) = (
        Origin::start().await.unwrap(),
        Origin::start().await.unwrap(),
    );
    origin.respond(Behaviour::redirect(302, other.url("/")));
    let (url, auth) = (origin.url("/"), "{hawk: {id: me, key: '${secret:token}'}}");
    let spec = configured(&format!(
        "url: '{url}', headers: {{host: 'shop.test:81'}}, auth: {auth}"
    ));
    fetch(spec).await.unwrap();
    let request = origin.last_request().unwrap();
    assert_eq!(request.headers["host"], "shop.test:81");
    assert!(Verified::of(&request, "hunter2").is_some());
    assert_eq!(
        other.last_request().unwrap().headers["host"],
        other.address().to_string()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx, openssl"]
async fn failures_log_their_cause_but_no_secret() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let secret = directory.path().join("secret");
    std::fs::write(&secret, "planted&a=b")?;
    let nginx = Daemon::nginx(&self_signed(directory.path(), "localhost"), "").await;
    let (origin, proxy) = (Origin::start().await?, Origin::start().await?);
    proxy.respond(Behaviour::status(407));
    proxy.respond_at(&origin.url("/denied"), Behaviour::status(401));
    let rejection = r#"{"error": "invalid_scope", "error_description": "planted"}"#;
    origin.respond_at(
        "/token",
        Behaviour::Answer(Answer::new(400, "application/json", rejection)),
    );
    origin.respond_at(
        "/unframed",
        Behaviour::Raw("HTTP/1.0 200 OK\r\n\r\nv".into()),
    );
    origin.respond_at("/cut", Behaviour::json("[1,"));
    origin.respond_at("/loop", Behaviour::redirect(302, "/loop?planted"));
    let oauth = format!(
        "auth: {{oauth2: {{token_url: '{}', client_id: me, client_secret: '${{secret:s}}'}}}}",
        origin.url("/token")
    );
    let proxied = format!("proxy: 'http://me:${{secret:s}}@{}'", proxy.address());
    let refused = "the proxy refused the request with status 407";
    let cases = [
        (nginx.https_url("/"), "", "certificate is not trusted"),
        (
            origin.url("/unframed"),
            "unframed: refuse",
            "`unframed: allow`",
        ),
        (origin.url("/cut"), "", "not the expected JSON"),
        (origin.url("/loop"), "", "too many redirects"),
        (
            origin.url("/"),
            oauth.as_str(),
            "token issuer: status 400 (invalid_scope)",
        ),
        (origin.url("/denied"), proxied.as_str(), "from its proxy"),
        (origin.url("/"), proxied.as_str(), refused),
        (nginx.https_url("/"), proxied.as_str(), refused),
    ];
    let (mut upstreams, mut policies) = (String::new(), String::new());
    for (n, (url, settings, _)) in cases.iter().enumerate() {
        upstreams += &format!("  u{n}: {{http: {{url: '{url}?key=${{secret:s}}', {settings}}}}}\n");
        policies += &format!("  - {{match: k{n}, upstream: u{n}}}\n");
    }
    let extra = format!(
        "secrets: {{s: {{file: {secret:?}}}}}\nupstreams:\n{upstreams}policies:\n{policies}"
    );
    let mut cluster = processes().nodes(1, 1).extra(extra).configure()?;
    cluster
        .start_with(0, &["env", "RUST_LOG=debug,openraft=info"])
        .await?;
    cluster.ready(0).await?;
    for (n, &(_, _, cause)) in cases.iter().enumerate() {
        let error = cluster.client(0).get(format!("k{n}")).await.unwrap_err();
        assert!(!format!("{error:?}").contains("planted"));
        let upstream = format!("\"u{n}\"");
        let names_cause = |line: &str| {
            ["WARN", upstream.as_str(), cause]
                .iter()
                .all(|part| line.contains(*part))
        };
        cluster
            .until(cause, async || cluster.log_of(0).lines().any(names_cause))
            .await?;
    }
    assert_eq!(origin.requests()[0].target, "/unframed?key=planted%26a%3Db");
    cluster.stop_node(0).await?;
    let mut leaks = Vec::new();
    files_with(cluster.dir(), "planted", &mut leaks)?;
    assert!(
        leaks.is_empty() && !cluster.log_of(0).contains("planted"),
        "{leaks:?}"
    );
    Ok(())
}
