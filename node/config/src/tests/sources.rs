//! Which changes of the configuration give a key another source.

use holdfast_policy::{rules::Rules, source::SourceHash};
use holdfast_upstream::Upstreams;

use super::*;

const HTTP: &str = "http: {url: 'http://h/{1}', select: [a], headers: {x-tenant: a, x-key: '${secret:one}', authorization: inline}}";
const POSTGRES: &str = "postgres: {url: 'postgres://u@localhost/db', query: 'SELECT $1'}";
const TAGGED: &str =
    "postgres: {url: 'postgres://u@localhost/db', query: 'SELECT $1', tags_column: t}";

fn source(upstream: &str, from: &str, to: &str) -> SourceHash {
    let yaml = format!(
        "secrets: {{one: {{env: ONE}}, two: {{env: TWO}}}}\nupstreams: {{users: {{{upstream}, max_concurrent: 8}}}}\npolicies: [{{match: 'k/*', upstream: users, ttl: 1h}}]\n"
    );
    assert!(yaml.contains(from), "{from}");
    let fixture = Fixture::new(&yaml.replace(from, to));
    let config = fixture.variable("ONE", "1").variable("TWO", "2").loaded();
    config.policies.sourced(b"k/7").1
}

#[test]
fn another_request_is_another_source() {
    for (upstream, from, to) in [
        (HTTP, "//h/", "//other/"),
        (HTTP, "[a]", "[a, b]"),
        (HTTP, "select: [a]", "select: [a], pointer: /data"),
        (HTTP, "select: [a]", "select: [a], fail_if: [/error]"),
        (HTTP, "select: [a]", "select: [a], fail_if: []"),
        (HTTP, "x-tenant: a", "x-tenant: b"),
        (HTTP, "'k/*'", "'*'"),
        (POSTGRES, "/db", "/other"),
        (POSTGRES, "SELECT $1", "SELECT 1, $1"),
        (POSTGRES, "query:", "tags_column: tags, query:"),
        (TAGGED, "query:", "overflow_tags: [a], query:"),
        ("file: {path: '/a/{1}'}", "/a/", "/b/"),
        ("redis: {url: 'redis://h/0'}", "h/0", "h/1"),
        ("grpc: {url: 'http://h:1'}", "'k/*'", "'*'"),
    ] {
        assert_ne!(source(upstream, "", ""), source(upstream, from, to), "{to}");
    }
}

#[test]
fn credentials_limits_and_names_keep_the_source() {
    for (upstream, from, to) in [
        (HTTP, "env: ONE", "env: TWO"),
        (HTTP, "secret:one", "secret:two"),
        (HTTP, "inline", "rotated"),
        (HTTP, "max_concurrent: 8", "fetch_timeout: 9s"),
        (HTTP, "max_concurrent: 8", "retry_after: key"),
        (HTTP, "ttl: 1h", "ttl: 2h"),
        (HTTP, "users", "renamed"),
        (HTTP, "select: [a]", "select: [a], method: GET"),
        (
            HTTP,
            "http: {url: 'http://h/{1}'",
            "source_id: 'http://h/{1}', http: {url: 'http://moved/{1}'",
        ),
        (
            "file: {path: '/a/{1}'}",
            "path:",
            "close_timeout: 5s, path:",
        ),
        (POSTGRES, "/db", "/db?connect_timeout=1"),
        ("redis: {url: 'redis://h/0'}", "'k/*'", "'*'"),
    ] {
        assert_eq!(source(upstream, "", ""), source(upstream, from, to), "{to}");
    }
}

#[test]
fn policy_hash_leaves_out_sources() {
    let policies = |host: &str| {
        load(&format!("upstreams: {{u: {{http: {{url: 'http://{host}/{{1}}'}}}}}}\npolicies: [{{match: 'k/*', upstream: u}}]\n")).policies
    };
    let hash = |host| Rules::new(policies(host), Upstreams::default()).hash();
    assert_eq!(hash("east"), hash("west"));
}
