//! The notes on what `version: 2` would change.

use super::*;

const PROXY: &str = "upstreams: {u: {http: {url: 'http://h'}}}\nproxies: {api: {listen: '127.0.0.1:1', upstream: uMORE}}\n";
const QUERY: &str = "upstreams: {u: {postgres: {url: 'postgres://a@localhost/d', query: 'select 1'}}}\npolicies: [{match: a/*, upstream: uMORE}]\n";

/// Returns the notes on `yaml`, with `setting` in place of `MORE`.
fn notes(yaml: &str, setting: &str) -> String {
    let fixture = Fixture::new(&yaml.replace("MORE", &format!(", {setting}")));
    let (loaded, notes) = Config::check(&fixture.file(), []);
    loaded.unwrap_or_else(|error| panic!("{error}"));
    Vec::from_iter(notes.into_iter().map(|note| note.reason)).join("\n")
}

#[test]
fn the_suggested_setting_ends_its_note() {
    let proxy = PROXY.replace("MORE", "");
    let defaults = format!("{proxy}policy_defaults: {{ttl: 1minMORE}}");
    let whole = format!("{proxy}policies: [{{match: api/*MORE}}]");
    let wider = format!("{proxy}policies: [{{match: '*', upstream: uMORE}}]");
    for (yaml, setting) in [
        (PROXY, "fallback: none"),
        (PROXY, "per_caller: false"),
        (PROXY, "vary_headers: []"),
        (QUERY, "refresh: on_access"),
        (QUERY, "on_not_found: keep_old"),
        (QUERY, "soft_timeout: 100ms"),
        (QUERY, "retry_cap: 60s"),
        (&defaults, "stale_while_revalidate: 10min"),
        (&whole, "stale_while_revalidate: 10min"),
        (&wider, "stale_while_revalidate: 10min"),
    ] {
        let (before, after) = (notes(yaml, ""), notes(yaml, setting));
        assert!(before.contains(setting), "{setting}: {before}");
        let others = before.lines().filter(|note| !note.contains(setting));
        assert!(others.eq(after.lines()), "{setting}: {after}");
    }
}

#[test]
fn only_changes_that_apply_are_noted() {
    for (yaml, setting, word) in [
        (PROXY, "allow_writes: true", "POST"),
        (QUERY, "read: network_first", "hangs"),
        (QUERY, "refresh: by_rate, ttl: 1s", "below 2 s"),
    ] {
        assert!(notes(yaml, setting).contains(word), "{word}");
        assert!(!notes(yaml, "").contains(word), "{word}");
    }
    assert!(!notes(PROXY, "").contains("PostgreSQL"));
    assert!(!notes(QUERY, "").contains("response"));
    assert!(!notes(QUERY, "eager_refresh_threshold: 0.5").contains("by_rate"));
    assert_eq!(notes("policies: [{match: a/*, leases: true}]", ""), "");
}

#[test]
fn a_known_version_ends_the_notes_and_another_is_refused() {
    for version in ["1", "2"] {
        assert_eq!(notes(&format!("version: {version}\n{PROXY}"), ""), "");
    }
    for version in ["0", "3", "2.5", "latest"] {
        refusals::refused(&format!("version: {version}"), 1, "`version`");
    }
}
