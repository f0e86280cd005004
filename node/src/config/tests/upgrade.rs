//! The notes on behaviour that has changed since 0.1.0.

use super::*;

const OAUTH2: &str = "http: {url: 'http://h/', auth: {oauth2: {token_url: 'https://h/token', client_id: a, client_secret: '${secret:s}'MORE}}}, retry_after: key";
const SECRETS: &str = "secrets: {s: {env: SECRET}}\n";
const PEERS: &str = "cluster: {expect: 2, discover: ['127.0.0.1:7401', '127.0.0.1:7411']}\n";
const LOW_LIMIT: &str = "policy_defaults: {max_value_bytes: 16KiB}\n";

fn notes_of(fixture: &Fixture) -> Vec<String> {
    let (loaded, notes) = Config::check(&fixture.file(), fixture.environment.clone());
    loaded.unwrap_or_else(|error| panic!("{error}"));
    let notes = notes.iter().map(Problem::to_string);
    notes
        .filter(|note| !note.contains("`version: 2`"))
        .collect()
}

fn notes(yaml: &str) -> Vec<String> {
    notes_of(&Fixture::new(yaml).variable("SECRET", " secret "))
}

fn with_upstream(settings: &str) -> String {
    format!("upstreams:\n  u: {{{settings}}}\npolicies:\n- {{match: a/*, upstream: u}}\n")
}

#[track_caller]
fn assert_one(notes: &[String], expected: &str) {
    assert!(
        matches!(notes, [note] if note.contains(expected)),
        "{expected}: {notes:?}"
    );
}

#[track_caller]
fn assert_silent(yaml: &str) {
    assert_eq!(notes(yaml), Vec::<String>::new(), "{yaml}");
}

#[test]
fn either_suggested_value_ends_the_note() {
    let retry_after = ["retry_after: key", "retry_after: upstream"];
    for (settings, choices) in [
        ("http: {url: 'http://h/{1}'}MORE", retry_after),
        ("grpc: {url: 'http://h:1'}MORE", retry_after),
        (
            "heroku: {app: a, token: '${secret:s}', config_vars: [A]}MORE",
            retry_after,
        ),
        (
            "redis: {url: 'redis://h'}, rate_limit: 600/minMORE",
            ["burst: 1", "burst: 60"],
        ),
        (
            "http: {url: 'http://h/', method: POSTMORE}, retry_after: key",
            ["fail_if: []", "fail_if: [/errors]"],
        ),
        (OAUTH2, ["share_token: false", "share_token: true"]),
        (
            "file: {path: '/srv/{1}'MORE}",
            ["close_timeout: 0s", "close_timeout: 1min"],
        ),
    ] {
        let yaml = with_upstream(settings) + SECRETS + PEERS;
        let found = notes(&yaml.replace("MORE", ""));
        assert_one(&found, "holdfastd.yaml:2: `upstreams.u");
        for choice in choices {
            assert_one(&found, &format!("`{choice}`"));
            assert_silent(&yaml.replace("MORE", &format!(", {choice}")));
        }
    }
}

#[test]
fn unaffected_configurations_have_no_notes() {
    for settings in [
        "redis: {url: 'redis://h'}, rate_limit: 10/s",
        "redis: {url: 'redis://h'}, rate_limit: 1/min",
        "http: {url: 'http://h/', method: PUT}, retry_after: key",
        OAUTH2,
    ] {
        assert_silent(&(with_upstream(&settings.replace("MORE", "")) + SECRETS));
    }
    let proxy = "upstreams: {u: {http: {url: 'http://h'}}}\nproxies: {api: {listen: '127.0.0.1:8080', upstream: u}}\n";
    assert_silent(&format!(
        "{proxy}{LOW_LIMIT}policies: [{{match: api/*, ttl: 5s}}, {{match: '*', max_value_bytes: 1MiB}}]\n"
    ));
    assert_silent("upstreams: {unused: {http: {url: 'http://h/', method: POST}}}\n");
    assert_silent("policy_defaults: {max_value_bytes: 1MiB}\n");
    assert_silent(DEFAULT_YAML);
}

#[test]
fn a_variable_makes_a_setting_explicit() {
    let fixture = Fixture::new(&with_upstream("http: {url: 'http://h/{1}'}"));
    assert_one(&notes_of(&fixture), "retry_after");
    let fixture = fixture.variable("HOLDFAST__UPSTREAMS__U__RETRY_AFTER", "key");
    assert_eq!(notes_of(&fixture), Vec::<String>::new());
}

#[test]
fn a_low_default_value_limit_is_noted_for_keys_without_an_upstream() {
    let all = r#"{match: "*", databases: all, max_value_bytes: 1MiB}"#;
    assert_one(&notes(LOW_LIMIT), all);
    assert_silent(&format!("{LOW_LIMIT}policies: [{all}]\n"));

    for kind in ["leases: true", "eviction: all"] {
        let yaml =
            |more: &str| format!("{LOW_LIMIT}policies: [{{match: a/*, {kind}{more}}}, {all}]\n");
        let found = notes(&yaml(""));
        assert_one(&found, "`a/*`");
        for choice in ["max_value_bytes: 1MiB", "max_value_bytes: 16384B"] {
            assert_one(&found, choice);
            assert_silent(&yaml(&format!(", {choice}")));
        }
    }

    let fetched = with_upstream("redis: {url: 'redis://h'}").replace("a/*", "'*'");
    assert_silent(&format!("{LOW_LIMIT}{fetched}"));
    let with_databases = format!("listen: {{resp: '127.0.0.1:6379'}}\n{LOW_LIMIT}{fetched}");
    assert_one(&notes(&with_databases), all);
    assert_silent(&format!("{with_databases}- {all}\n"));
}

#[test]
fn spaces_in_a_secret_file_are_noted_only_for_a_password() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("secret");
    let secrets = format!("secrets: {{s: {{file: '{}'}}}}\n", file.display());
    let password = with_upstream("redis: {url: 'redis://h', password: '${secret:s}'}");
    let token =
        with_upstream("http: {url: 'http://h/', headers: {key: '${secret:s}'}}, retry_after: key");

    std::fs::write(&file, "hunter2 \n").unwrap();
    let found = notes(&format!("{password}{secrets}"));
    assert_one(&found, "secret `s`");
    assert!(!found[0].contains("hunter2"), "{found:?}");
    assert_silent(&format!("{token}{secrets}"));
    assert_silent(&format!("{password}{SECRETS}"));

    std::fs::write(&file, "hunter2\n").unwrap();
    assert_silent(&format!("{password}{secrets}"));
}
