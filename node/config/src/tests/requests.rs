//! Request settings of `http` upstreams and of the presets built on them.

use holdfast_upstream::http::spec::auth::{AuthSpec, ResponseSigning};
use http::Method;

use super::{refusals::refused, *};

const POST: &str = "method: POST\n      headers: {content-type: application/json}\n      body:";

/// With one more setting of the upstream, from line 6 on, and the secret `s`.
fn with(line: &str) -> (TempDir, String) {
    upstream(&format!("http:\n      url: http://h/{{1}}\n      {line}"))
}

fn upstream(kind: &str) -> (TempDir, String) {
    let directory = tempfile::tempdir().unwrap();
    let secret = directory.path().join("s");
    std::fs::write(&secret, "hunter2").unwrap();
    let secret = secret.display();
    let yaml = format!("secrets: {{s: {{file: {secret}}}}}\nupstreams:\n  u:\n    {kind}\n");
    (directory, yaml)
}

#[track_caller]
fn wrong(line: &str, at: u64, expected: &str) {
    let (_secrets, yaml) = with(line);
    refused(&yaml, at, expected);
}

#[track_caller]
fn right(line: &str) -> HttpSpec {
    let (_secrets, yaml) = with(line);
    http(&load(&yaml)).clone()
}

#[test]
fn proxy_is_an_http_address_with_a_secret_password() {
    for proxy in [
        "http://p",
        "http://[::1]:3128/",
        "http://a%40b:${secret:s}@p:1",
    ] {
        let spec = right(&format!("proxy: '{proxy}'"));
        assert!(spec.proxy.is_some(), "{proxy}");
    }
    for proxy in [
        "p:3128",
        "socks5://p",
        "https://p",
        "http://",
        "http://p/a",
        "http://{1}",
    ] {
        wrong(
            &format!("proxy: '{proxy}'"),
            6,
            "expected `http://host:port`",
        );
    }
    wrong(
        "proxy: http://u:inline@p",
        6,
        "declare the password in `secrets`",
    );
    wrong(
        "proxy: http://u:${secret:t}@p",
        6,
        "secret `t` is not declared",
    );
    wrong(
        "proxy: http://p\n      unix: /s",
        6,
        "cannot be combined with `unix`",
    );
}

#[test]
fn heroku_preset_takes_a_proxy() {
    let (_secrets, yaml) =
        upstream("heroku: {app: a, token: '${secret:s}', config_vars: [A], proxy: 'http://p:1'}");
    assert!(http(&load(&yaml)).proxy.is_some());
}

#[test]
fn host_override_is_a_fixed_authority() {
    for host in ["", "{1}", "a/b", "u@h", "h:port", "http://h"] {
        wrong(
            &format!("headers: {{host: '{host}'}}"),
            6,
            "expected `name` or `name:port`",
        );
    }
}

#[test]
fn secret_in_a_query_must_be_declared() {
    let (_secrets, yaml) = upstream("http: {url: 'http://h/?key=${secret:t}'}");
    refused(&yaml, 4, "secret `t` is not declared");
}

#[test]
fn a_method_has_a_body_that_its_content_type_allows() {
    wrong(
        "method: HEAD",
        6,
        "`HEAD` is not valid; expected `GET` or `POST` or `PUT`",
    );
    wrong(
        "body: x",
        6,
        "`upstreams.u.http.body` needs `method: POST` or `PUT`",
    );
    wrong("method: GET\n      body: x", 7, "needs `method: POST`");
    wrong(
        "method: PUT\n      body: x",
        7,
        "needs a `content-type` header",
    );
    wrong(
        &format!("{POST} '{{\"a\": '"),
        8,
        "`upstreams.u.http.body`: the content type is JSON",
    );
    wrong(
        &format!("{POST} '{{\"a\": {{0}}}}'"),
        8,
        "`{0}` is not a valid placeholder",
    );
    wrong(
        &format!("{POST} '\"${{secret:t}}\"'"),
        8,
        "secret `t` is not declared",
    );
    assert_eq!(right("method: PUT").verb.method(), Method::PUT);
    let spec = right(&format!("{POST} '{{\"a\": \"{{2}}${{secret:s}}\"}}'"));
    assert_eq!(
        (spec.verb.method(), spec.verb.body().unwrap().captures_max()),
        (Method::POST, 2)
    );

    let (_secrets, yaml) = with(&format!("{POST} '[\"{{2}}\"]'"));
    let policy = "policies:\n  - match: a/*\n    upstream: u\n";
    refused(
        &format!("{yaml}{policy}"),
        10,
        "body: `{2}` is not captured",
    );
}

#[test]
fn json_pointer_and_socket_path_are_validated() {
    wrong("pointer: data/0", 6, "a JSON pointer must start with `/`");
    wrong("pointer: /a~b", 6, "write `~0` for `~`");
    assert_eq!(
        right("pointer: /a/0").pointer,
        Some("/a/0".parse().unwrap())
    );
    wrong(
        "unix: app.sock",
        6,
        "`upstreams.u.http.unix`: expected the absolute path",
    );
    wrong(
        &format!("unix: /{}", "a".repeat(200)),
        6,
        "path must be shorter",
    );
    assert_eq!(right("unix: /run/a").socket, Some("/run/a".into()));
    let endpoints =
        "http:\n      unix: /run/a\n      endpoints: [{url: http://a/}, {url: http://b/}]";
    let (_secrets, yaml) = upstream(endpoints);
    refused(
        &yaml,
        5,
        "`upstreams.u.http.unix` sends all requests to one socket",
    );
}

#[test]
fn auth_needs_one_scheme_without_inline_secrets() {
    const ISSUER: &str = "token_url: http://i/, client_id: me";
    const SECRET: &str = "\"${secret:s}\"";
    wrong(
        "auth: {}",
        6,
        "`upstreams.u.http.auth` needs exactly one of `oauth2`, `hawk` and `aws`",
    );
    let oauth2 = |fields: &str| format!("auth: {{oauth2: {{{fields}}}}}");
    wrong(
        &oauth2(&format!("{ISSUER}, client_secret: hunter2")),
        6,
        "expected `${secret:name}`",
    );
    let (_secrets, inline) = with(&oauth2(&format!("{ISSUER}, client_secret: hunter2")));
    assert!(!Fixture::new(&inline).complaints().contains("hunter2"));
    wrong(
        &oauth2(&format!("{ISSUER}, client_secret: \"${{secret:t}}\"")),
        6,
        "`t` is not declared",
    );
    wrong(
        &oauth2(&format!("client_id: a, client_secret: {SECRET}")),
        6,
        "token_url` is missing",
    );
    let of_key = format!("token_url: \"http://i/{{1}}\", client_id: a, client_secret: {SECRET}");
    wrong(&oauth2(&of_key), 6, "must not contain a placeholder");
    let all = oauth2(&format!(
        "{ISSUER}, client_secret: {SECRET}, secret_in: body, scope: a b"
    ));
    assert!(matches!(right(&all).auth, Some(AuthSpec::OAuth2(_))));
    let twice = format!("{all}\n      headers: {{Authorization: x}}");
    wrong(
        &twice,
        6,
        "sets the `authorization` header, which is also in `headers`",
    );

    let hawk = |fields: &str| format!("auth: {{hawk: {{key: {SECRET}, {fields}}}}}");
    wrong(&hawk("id: 'a\"b'"), 6, "without quotes");
    wrong(
        &hawk("id: a, algorithm: sha1"),
        6,
        "`sha1` is not valid; expected `sha256`",
    );
    match right(&hawk("id: a, verify: true")).auth {
        Some(AuthSpec::Hawk(hawk)) => assert_eq!(hawk.answers, ResponseSigning::Signed),
        other => panic!("{other:?}"),
    }
}

#[test]
fn heroku_requires_app_and_config_vars() {
    let heroku =
        |fields: &str| upstream(&format!("heroku: {{token: \"${{secret:s}}\", {fields}}}"));
    for (fields, expected) in [
        ("config_vars: [A]", "`upstreams.u.heroku.app` is missing"),
        (
            "app: a/b, config_vars: [A]",
            "expected the name or ID of an app",
        ),
        (
            "app: a",
            "`upstreams.u.heroku.config_vars` is missing or empty",
        ),
        ("app: a, config_vars: []", "is missing or empty"),
        ("app: a, config_vars: [A, A]", "lists field `A` twice"),
        (
            "app: a, config_vars: [A], api: 'http://h/?a'",
            "without a query",
        ),
    ] {
        let (_secrets, yaml) = heroku(fields);
        refused(&yaml, 4, expected);
    }
    let (_secrets, yaml) = heroku("app: '{1}', config_vars: [A]");
    let config = load(&yaml);
    assert_eq!(config.upstreams[0].spec.kind().name(), "heroku");
    let url = http(&config).endpoints[0]
        .url
        .fill(b"", &[b"shop"])
        .unwrap();
    assert_eq!(url.as_str(), "https://api.heroku.com/apps/shop/config-vars");
    assert!(!format!("{config:?} {}", config.shown).contains("hunter2"));
}
