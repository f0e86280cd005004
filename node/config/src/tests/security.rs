//! Certificates, tokens and globs, and the errors for invalid ones.

use super::*;

/// A configuration beside a CA, a certificate of it for `a.peers` and `127.0.0.1`, and another's key.
fn fixture(yaml: &str) -> Fixture {
    let fixture = Fixture::new("");
    let directory = fixture.directory.path();
    let write = |name: &str, text: &str| std::fs::write(directory.join(name), text).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let names = vec!["a.peers".to_owned(), "127.0.0.1".to_owned()];
    let certificate = rcgen::CertificateParams::new(names).unwrap();
    // It vouches for itself.
    let pem = certificate.self_signed(&key).unwrap().pem();
    write("tls.crt", &pem);
    write("ca.crt", &pem);
    write("tls.key", &key.serialize_pem());
    write(
        "other.key",
        &rcgen::KeyPair::generate().unwrap().serialize_pem(),
    );
    write("empty", "");
    write("token", "hunter2\n");
    let yaml = yaml.replace("AT", &directory.display().to_string());
    std::fs::write(fixture.file(), yaml).unwrap();
    fixture
}

const FILES: &str = "cert: AT/tls.crt, key: AT/tls.key, ca: AT/ca.crt";

#[test]
fn encrypted_listeners_may_be_open_to_others() {
    let secured = |client: &str, auth: &str| {
        format!(
            "listen: {{client: '192.0.2.1:1', peer: '192.0.2.1:2', admin: '192.0.2.1:3'}}
tls:
  client: {{{client}}}
  peer: {{{FILES}, allowed_names: ['*.peers']}}
  admin: {{cert: AT/tls.crt, key: AT/tls.key}}
{auth}"
        )
    };
    let auth = "auth: {public: {read: ['*']}}";
    let config = fixture(&secured(FILES, auth)).loaded();
    assert!(config.tls.client.is_some() && config.tls.peer.is_some() && config.tls.admin.is_some());
    assert_eq!(config.open_to_all().count(), 0);
    // What is read again when it changes.
    assert!(config.files.iter().any(|file| file.ends_with("ca.crt")));
    assert!(!format!("{config:?}").contains("PRIVATE"));

    let complaints = fixture(&secured(FILES, "")).complaints();
    assert!(
        complaints.contains(
            "`listen.client` 192.0.2.1:1 is not on loopback, which needs `tls.client` and `auth`"
        ),
        "{complaints}"
    );
    assert_eq!(complaints.lines().count(), 1, "{complaints}");
}

#[test]
fn invalid_security_settings_are_reported() {
    let web = "read: ['*'], token_sha256: ['9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08']";
    for (yaml, complaint) in [
        (
            "tls: {client: {cert: AT/none.crt, key: AT/tls.key}}".to_owned(),
            "holdfastd.yaml:1: `tls.client.cert`: `none.crt`: No such file",
        ),
        (
            "tls:\n  client:\n    cert: AT/tls.crt\n    key: AT/none.key".to_owned(),
            "holdfastd.yaml:4: `tls.client.key`: `none.key`: No such file",
        ),
        (
            "tls: {client: {cert: AT/tls.crt, key: AT/other.key}}".to_owned(),
            "`other.key`",
        ),
        (
            "tls: {client: {cert: AT/empty, key: AT/tls.key}}".to_owned(),
            "`empty`: the file contains no valid PEM certificate",
        ),
        (
            "tls: {client: {cert: AT/tls.crt, key: AT/empty}}".to_owned(),
            "`tls.client.key`: `empty`: the file contains no valid PEM private key",
        ),
        (
            "tls: {client: {cert: AT/tls.crt}}".to_owned(),
            "`tls.client.cert` also needs `key`",
        ),
        (
            "tls: {client: {mode: permissive}}".to_owned(),
            "`tls.client` needs `cert` and `key`",
        ),
        (
            "tls: {client: {cert: AT/tls.crt, key: AT/tls.key, client_certificates: required}}"
                .to_owned(),
            "`tls.client.client_certificates` needs `ca`",
        ),
        (
            format!("tls: {{peer: {{{FILES}}}}}"),
            "`tls.peer` needs `allowed_names`",
        ),
        (
            format!("tls: {{peer: {{{FILES}, allowed_names: ['*.other']}}}}"),
            "none of the names in this node's certificate (a.peers, 127.0.0.1)",
        ),
        (
            format!("tls: {{peer: {{{FILES}, allowed_names: ['*']}}}}"),
            "`*` is not a valid certificate name",
        ),
        (
            format!("auth: {{clients: {{web: {{{web}}}, jobs: {{{web}}}}}}}"),
            "clients `web` and `jobs` have the same token",
        ),
        (
            "secrets: {t: {file: AT/token}}
auth: {clients: {a: {tokens: [t]}, b: {tokens: [t]}}}"
                .to_owned(),
            "clients `a` and `b` have the same token",
        ),
        (
            "auth: {clients: {a: {certificates: [x.svc]}, b: {certificates: [X.svc]}}}".to_owned(),
            "clients `a` and `b` have the same certificate name `x.svc`",
        ),
        (
            "auth: {clients: {a: {tokens: [none]}}}".to_owned(),
            "unknown secret",
        ),
        (
            "auth: {clients: {a: {read: ['*']}}}".to_owned(),
            "client `a` has no credentials",
        ),
        (
            "auth: {clients: {a: {token_sha256: [hunter2], read: ['*']}}}".to_owned(),
            "must be 64 hexadecimal digits",
        ),
        (
            "auth: {clients: {a: {certificates: [a], read: ['user/[']}}}".to_owned(),
            "`auth.clients.a.read`: `user/[`: unmatched `[`",
        ),
        (
            "auth: {clients: {a: {certificates: [a], reed: ['*']}}}".to_owned(),
            "did you mean `read`?",
        ),
        (
            "limits: {max_header_bytes: 100B}".to_owned(),
            "must be from 4096 to 1048576 bytes",
        ),
        (
            "limits: {handshake_timeout: 1ms}".to_owned(),
            "must be from 1s to 5m",
        ),
        (
            "logging: {requests: sometimes}".to_owned(),
            "`sometimes` is not valid; expected `errors` or `on` or `off`",
        ),
    ] {
        let complaints = fixture(&yaml).complaints();
        assert!(complaints.contains(complaint), "{yaml}\n{complaints}");
        assert!(!complaints.contains("hunter2"), "{complaints}");
    }
}

#[test]
fn yaml_may_take_on_and_off_for_booleans() {
    use holdfast_request::Logged;
    for (word, expected) in [
        ("on", Logged::On),
        ("off", Logged::Off),
        ("errors", Logged::Errors),
        ("false", Logged::Off),
    ] {
        let config = load(&format!("logging: {{requests: {word}}}\n"));
        assert_eq!(config.logging.requests, expected, "{word}");
    }
}

#[test]
fn displayed_configuration_hides_credentials() {
    let yaml = "
x-shared: {key: hunter2}
secrets: {token: {env: TOKEN}}
upstreams:
  u:
    http:
      url: http://h/{1}?api_key=hunter2
      headers: {authorization: 'Bearer ${secret:token}', x-api-key: hunter2}
auth: {clients: {a: {token_sha256: [HASH], read: ['*']}}}
policies: [{match: 'a/*', upstream: u, ttl: 1min}]
";
    let hash = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";
    let fixture = Fixture::new(&yaml.replace("HASH", hash)).variable("TOKEN", "hunter2");
    let shown = fixture
        .variable("HOLDFAST__READS__SESSION_WAIT", "7s")
        .loaded()
        .shown;
    assert!(
        !shown.contains("hunter2") && !shown.contains(hash),
        "{shown}"
    );
    for kept in ["${secret:token}", "http://h/{1}?", "1min", "7s"] {
        assert!(shown.contains(kept), "{kept}: {shown}");
    }
}

#[test]
fn byte_order_marks_and_trailing_space_are_ignored() {
    let fixture = fixture(&format!(
        "secrets: {{t: {{file: AT/token}}}}\ntls: {{client: {{{FILES}}}}}"
    ));
    let token = fixture.directory.path().join("token");
    std::fs::write(&token, "two  words\n").unwrap();
    for name in ["token", "tls.crt", "tls.key", "ca.crt"] {
        let path = fixture.directory.path().join(name);
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(path, format!("\u{feff}{}", text.replace('\n', " \r\n"))).unwrap();
    }
    let config = fixture.loaded();
    assert_eq!(config.secrets.get("t").unwrap().expose(), "two  words");
    assert!(config.tls.client.is_some());

    std::fs::write(&token, b"\xFF\xFEa\0").unwrap();
    assert_eq!(fixture.loaded().secrets.get("t").unwrap().expose(), "a");
    std::fs::write(&token, b"a\xFF").unwrap();
    assert!(fixture.complaints().contains("line 1 is not UTF-8"));
}

#[test]
fn utf16_files_are_read() {
    let fixture = fixture(&format!("tls: {{client: {{{FILES}}}}}"));
    let pems = ["tls.crt", "tls.key", "ca.crt"].map(|name| fixture.directory.path().join(name));
    for path in pems.into_iter().chain([fixture.file()]) {
        let text = format!("\u{feff}{}", std::fs::read_to_string(&path).unwrap());
        let bytes = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        std::fs::write(path, bytes).unwrap();
    }
    assert!(fixture.loaded().tls.client.is_some());
}

#[test]
fn only_tokens_lose_surrounding_spaces() {
    let fixture = fixture("secrets: {s: {file: AT/secret}}");
    let file = fixture.directory.path().join("secret");
    for text in [" a b\t", "\u{feff} a b\t\r\n", "\n \n a b\t\n  \n"] {
        std::fs::write(&file, text).unwrap();
        let secrets = fixture.loaded().secrets;
        let secret = secrets.get("s").unwrap();
        assert_eq!(
            (secret.expose(), secret.expose_password()),
            ("a b", " a b\t")
        );
        let header =
            holdfast_upstream::template::TextTemplate::parse("Bearer ${secret:s}").unwrap();
        assert_eq!(header.fill(b"", &[], &secrets).unwrap(), "Bearer a b");
    }
    for (text, reason) in [(" \n", "it is empty"), ("a\nb\n", "a line break")] {
        std::fs::write(&file, text).unwrap();
        assert!(fixture.complaints().contains(reason), "{text:?}");
    }
}

#[test]
fn paths_may_start_in_the_home_directory() {
    let home = std::env::home_dir().unwrap();
    let config = load("node: {data_dir: ~/data}\n");
    assert_eq!(config.node.data_dir, home.join("data"));
    let template = holdfast_upstream::template::PathTemplate::parse("~/flags/{1}").unwrap();
    assert_eq!(template.directory(), home.join("flags"));
    let missing = home.join("holdfast-test-missing");
    for yaml in [
        "secrets: {t: {file: ~/holdfast-test-missing}}",
        "tls: {client: {cert: ~/holdfast-test-missing, key: k}}",
    ] {
        let complaints = Fixture::new(yaml).complaints();
        let expected = format!("`{}`: No such file", missing.display());
        assert!(complaints.contains(&expected), "{complaints}");
    }
}
