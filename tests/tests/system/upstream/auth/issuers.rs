//! OAuth 2 issuers and resource servers that extend or deviate from RFC 6749.

use super::*;
use crate::upstream::http::{
    configured,
    daemons::{Daemon, self_signed},
    fetch,
};

#[tokio::test]
async fn vendor_token_types_and_status_201_are_accepted() {
    let origin = Origin::start().await.unwrap();
    for (status, kind) in [
        (200, "BearerToken"),
        (200, "Application Access Token"),
        (201, "bearer"),
    ] {
        let body =
            format!(r#"{{"access_token": "t", "token_type": "{kind}", "expires_in": "1799"}}"#);
        origin.respond_at(
            "/token",
            Behaviour::Answer(Answer::new(status, "application/json", body)),
        );
        fetch(with_tokens(&origin, &origin).1).await.unwrap();
        assert_eq!(
            origin.last_request().unwrap().headers["authorization"],
            "Bearer t"
        );
    }
}

#[tokio::test]
async fn resources_are_sent_in_the_form() {
    let (origin, issuer) = (
        Origin::start().await.unwrap(),
        Origin::start().await.unwrap(),
    );
    issuer.respond(issuing());
    let (url, token_url) = (origin.url("/"), issuer.url("/token?v=2"));
    let client =
        format!("token_url: '{token_url}', client_id: me, client_secret: '${{secret:token}}'");
    for (resource, sent) in [
        ("'urn:a&b'", "resource=urn%3Aa%26b"),
        ("[a, b]", "resource=a&resource=b"),
    ] {
        let settings =
            format!("url: '{url}', auth: {{oauth2: {{{client}, resource: {resource}}}}}");
        fetch(configured(&settings)).await.unwrap();
        let request = issuer.last_request().unwrap();
        assert_eq!(request.target, "/token?v=2");
        assert_eq!(
            request.body,
            format!("grant_type=client_credentials&{sent}")
        );
    }
}

#[tokio::test]
#[ignore = "needs nginx, openssl"]
async fn client_certificate_authenticates_to_the_issuer() {
    let (origin, issuer) = (
        Origin::start().await.unwrap(),
        Origin::start().await.unwrap(),
    );
    issuer.respond(issuing());
    let directory = tempfile::tempdir().unwrap();
    let [server, client] = ["localhost", "client"].map(|name| self_signed(directory.path(), name));
    let mutual = format!(
        "ssl_verify_client on; ssl_client_certificate {:?}; location / {{ proxy_pass {}; }}",
        client.cert,
        issuer.url("")
    );
    let nginx = Daemon::nginx(&server, &mutual).await;
    let tls = format!(
        "ca: {:?}, cert: {:?}, key: {:?}",
        server.cert, client.cert, client.key
    );
    let oauth = format!("token_url: '{}', client_id: me", nginx.https_url("/token"));
    let settings = format!(
        "url: '{}', tls: {{{tls}}}, auth: {{oauth2: {{{oauth}}}}}",
        origin.url("/")
    );
    fetch(configured(&settings)).await.unwrap();
    let request = issuer.last_request().unwrap();
    assert_eq!(request.body, "grant_type=client_credentials&client_id=me");
    assert!(!request.headers.contains_key("authorization"));
}

#[tokio::test]
async fn status_403_renews_a_revoked_token_without_flooding_the_issuer() {
    let (origin, issuer) = (
        Origin::start().await.unwrap(),
        Origin::start().await.unwrap(),
    );
    issuer.respond(issuing());
    let clock = Clock::system();
    let http = build_with(with_tokens(&origin, &issuer).1, &Shared::new(clock.clone()));
    fetch_by(&http).await.unwrap();
    origin.respond(Behaviour::by_request(|request| {
        let is_revoked = request.headers["authorization"] == "Bearer token-1";
        Answer::status(if is_revoked { 403 } else { 200 })
    }));
    clock.advance(MINUTE);
    fetch_by(&http).await.unwrap();
    assert_eq!(issuer.calls(), 2);

    origin.respond(Behaviour::status(403));
    for (minutes, tokens) in [(1, 3), (1, 3), (5, 3), (5, 4)] {
        clock.advance(MINUTE * minutes);
        assert_eq!((failure(&http).await.status, issuer.calls()), (403, tokens));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explicit_refresh_ignores_the_issuers_backoff() -> anyhow::Result<()> {
    let (origin, issuer) = (Origin::start().await?, Origin::start().await?);
    origin.respond(Behaviour::text("v"));
    let unavailable = Answer::status(503).header("retry-after", "600");
    issuer.respond(Behaviour::Answer(unavailable));
    let secret = tempfile::NamedTempFile::new()?;
    std::fs::write(&secret, KEY)?;
    let extra = format!(
        "secrets: {{s: {{file: {:?}}}}}\n\
         upstreams: {{u: {{http: {{url: '{}', auth: {{oauth2: \
         {{token_url: '{}', client_id: me, client_secret: '${{secret:s}}'}}}}}}}}}}\n\
         policies: [{{match: '*', upstream: u}}]",
        secret.path(),
        origin.url("/"),
        issuer.url("/token"),
    );
    let cluster = crate::in_process().nodes(1, 1).extra(extra).start().await?;
    let client = cluster.client(0);
    assert!(client.get("a").await.is_err());
    issuer.respond(issuing());
    cluster.advance(Duration::from_secs(2)).await?;
    assert!(client.get("b").await.is_err());
    assert_eq!(issuer.calls(), 1);
    client.refresh("a").wait().await?;
    assert_eq!((issuer.calls(), origin.calls()), (2, 1));
    cluster.stop().await
}
