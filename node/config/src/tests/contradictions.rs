//! Settings that are valid alone but conflict with each other.

use holdfast_proto::Key;
use holdfast_upstream::template::UrlTemplate;

use super::{refusals::refused, *};

fn fits(yaml: &str) {
    let loaded = Fixture::new(yaml).load();
    assert!(loaded.is_ok(), "{yaml}\n{}", loaded.unwrap_err());
}

#[test]
fn times_that_contradict_each_other_are_refused_where_one_was_set() {
    let two = |one: &str, other: &str| policy_with(&format!("{one}\n    {other}"));
    // Both set, or one against the default of the other: the line that was written.
    for (yaml, line, expected) in [
        (
            two("hard_timeout: 1ms", "soft_timeout: 5s"),
            9,
            "`soft_timeout` 5s is longer than `hard_timeout` 1ms",
        ),
        (
            policy_with("soft_timeout: 5s"),
            8,
            "longer than `hard_timeout` 4s (default)",
        ),
        (
            policy_with("hard_timeout: 50ms"),
            8,
            "`soft_timeout` 100ms (default) is longer than",
        ),
        (
            two("ttl: 1s", "min_refresh_interval: 1h"),
            9,
            "`min_refresh_interval` 1h is longer than `ttl` 1s",
        ),
        (
            policy_with("min_refresh_interval: 2min"),
            8,
            "longer than `ttl` 1m (default)",
        ),
        (
            two("refresh: never", "eager_refresh_threshold: 0.5"),
            9,
            "cannot be combined with `refresh: never`",
        ),
        (
            two("refresh: by_rate", "eager_refresh_threshold: 0.5"),
            9,
            "cannot be combined with `refresh: by_rate`",
        ),
        (
            two("refresh: always", "eager_refresh_threshold: 0"),
            9,
            "`eager_refresh_threshold: 0` disables the refresh",
        ),
        (
            two("min_ttl: 1h", "max_ttl: 1min"),
            8,
            "`min_ttl` 1h is longer than `max_ttl` 1m",
        ),
        (
            two("min_ttl: 1h", "ttl: 1min"),
            8,
            "`min_ttl` 1h is longer than `ttl` 1m",
        ),
        (
            two("ttl: 1h", "max_ttl: 1min"),
            8,
            "`ttl` 1h is longer than `max_ttl` 1m",
        ),
        (
            two("retry_base: 1h", "retry_cap: 1s"),
            8,
            "`retry_base` 1h is longer than `retry_cap` 1s",
        ),
        (
            policy_with("retry_base: 2min"),
            8,
            "longer than `retry_cap` 1m (default)",
        ),
    ] {
        refused(&yaml, line, expected);
    }
    for fine in [
        two("soft_timeout: 1s", "hard_timeout: 1s"),
        two("ttl: 1s", "min_refresh_interval: 1s"),
        // Defaults give way to what is set.
        policy_with("ttl: 100ms"),
        policy_with("ttl: 1y"),
        policy_with("retry_cap: 10ms"),
        policy_with("min_ttl: 1h"),
        policy_with("max_ttl: 1s"),
    ] {
        fits(&fine);
    }
    let config = load(&policy_with("ttl: 1y"));
    let policy = config.policies.find(b"a/b").unwrap().policy;
    assert_eq!(policy.retry_base(), policy.retry_cap);
}

#[test]
fn upstream_limits_constrain_timeout_and_value_size() {
    let upstream = |lines: &str| format!("{UPSTREAM}    {lines}\n");
    refused(
        &upstream("fetch_timeout: 1s\n    connect_timeout: 2s"),
        6,
        "`upstreams.u.connect_timeout` is longer than `fetch_timeout`",
    );
    refused(&upstream("connect_timeout: 61s"), 5, "is longer than");
    let config = load(&upstream("fetch_timeout: 1s"));
    assert_eq!(http(&config).bounds.connect_timeout, Duration::from_secs(1));
    assert_eq!(http(&config).bounds.time_limit(), Duration::from_secs(1));
    let config = load(&upstream("connect_timeout: 5s"));
    assert_eq!(http(&config).bounds.time_limit(), Duration::from_secs(60));

    let policy = "policies:\n  - match: a/*\n    upstream: u\n    max_value_bytes: 8MiB\n";
    refused(
        &format!("{}{policy}", upstream("max_body_bytes: 1kB")),
        9,
        "exceeds the `max_body_bytes` 1000 of upstream `u` (",
    );
    fits(&format!("{}{policy}", upstream("max_body_bytes: 8MiB")));
    fits(&upstream("max_body_bytes: 1kB"));
}

#[test]
fn a_policy_that_can_never_match_is_refused_by_its_line() {
    let policies = |patterns: &[&str]| {
        let upstream = UPSTREAM.replace("{1}", "{key}");
        let each = |pattern: &&str| format!("- {{upstream: u, match: '{pattern}'}}\n");
        format!(
            "{upstream}policies:\n{}",
            patterns.iter().map(each).collect::<String>()
        )
    };
    refused(
        &policies(&["*", "user/*"]),
        7,
        "`user/*` can never match: the earlier policy `*` (",
    );
    refused(
        &policies(&["a", "user/*", "b", "user/[0-9]/*"]),
        9,
        ":7) matches all",
    );
    refused(&policies(&["same", "same"]), 7, "`same` can never match");
    fits(&policies(&["user/*/profile", "user/*", "*"]));
    // The command line goes over the file.
    let fixture = Fixture::new(&policies(&["user/*"])).overrides(Overrides::default().prepend(
        "--upstream",
        "policies",
        "[{match: 'user/*', upstream: u}]",
    ));
    assert_eq!(fixture.loaded().policies.iter().count(), 2);
}

#[test]
fn implausible_sizes_are_rejected() {
    refused("memory: {max_bytes: 1B}\n", 1, "must be from 8388608 to");
    refused("memory: {max_bytes: 5000TiB}\n", 1, "must be from");
    refused(
        "storage: {max_bytes: 1MiB}\n",
        1,
        "must be from 16777216 to",
    );
    refused(
        "storage: {log_keep_bytes: 1kB}\n",
        1,
        "must be from 8388608",
    );
    fits("memory: {max_bytes: 8MiB}\nstorage: {max_bytes: 0.5GiB, log_keep_bytes: 8MiB}\n");
}

#[test]
fn memory_limit_must_leave_room_beside_the_memory_tier() {
    refused("memory: {limit: 64MiB}\n", 1, "must be from 201326592 to");
    refused(
        "memory:\n  max_bytes: 200MiB\n  limit: 256MiB\n",
        3,
        "must exceed `memory.max_bytes` (200 MiB) by at least 128 MiB",
    );
    fits("memory: {limit: 256MiB, max_bytes: 128MiB}\n");
    fits("memory: {max_bytes: 100TiB}\n");
}

#[test]
fn memory_limit_changes_only_with_a_restart() {
    let [old, new] = ["1GiB", "2GiB"].map(|limit| load(&format!("memory: {{limit: {limit}}}\n")));
    assert_eq!(new.memory.limit, Some(2 << 30));
    assert_eq!(old.needs_restart_for(&new), ["`memory`"]);
}

#[test]
fn invalid_response_filters_are_rejected() {
    let http = |line: &str| format!("{UPSTREAM}      {line}\n");
    for (line, expected) in [
        ("accept_status: [200, 206]", "206 is a partial response"),
        (
            "accept_status: [200, 404]",
            "a whole number from 200 to 299",
        ),
        ("accept_status: [200, 200]", "lists 200 twice"),
        ("accept_status: []", "list at least one status"),
        (
            "unframed: maybe",
            "is not valid; expected `refuse` or `allow`",
        ),
        ("redirects: ['https://h/']", "is not a host name"),
        ("redirects: ['*.example.com']", "is not a host name"),
        ("redirects: [a, A]", "lists `A` twice"),
        (
            "tls: {ca: /nonexistent/ca.pem}",
            "`/nonexistent/ca.pem`: No such file",
        ),
        ("tls: {cert: /nonexistent/a}", "also needs `key`"),
        ("tls: {key: /nonexistent/a}", "also needs `cert`"),
        (
            "tls: {cert: /nonexistent/a, key: /nonexistent/b}",
            "No such file",
        ),
    ] {
        refused(&http(line), 5, expected);
    }
    refused(
        &policy_with("accept: [json]"),
        8,
        "`json` is not a content type",
    );
    refused(
        &policy_with("accept: []"),
        8,
        "list at least one content type",
    );
    refused(
        &policy_with("on_empty: maybe"),
        8,
        "is not valid; expected `store`",
    );
    let config = load(&http("redirects: [CDN.example.com, '[::1]', 192.0.2.1]"));
    assert_eq!(super::http(&config).redirects.len(), 3);
}

#[test]
fn an_upstream_has_one_url_or_several_and_the_near_ones_come_first() {
    let http = |line: &str| format!("upstreams:\n  u:\n    http:\n      {line}\n");
    for (line, expected) in [
        ("endpoints: []", "has no `url`"),
        (
            "endpoints: [{region: eu}]",
            "`upstreams.u.http.endpoints[0].url` is missing",
        ),
        (
            "endpoints: [{url: 'ftp://h/'}]",
            "`upstreams.u.http.endpoints[0].url`",
        ),
        (
            "endpoints: [{url: 'http://h/', zone: a}]",
            "unknown key `zone`",
        ),
    ] {
        let complaints = Fixture::new(&http(line)).complaints();
        assert!(complaints.contains(expected), "{complaints}");
    }
    let both = format!("{UPSTREAM}      endpoints: [{{url: 'http://h/'}}]\n");
    let complaints = Fixture::new(&both).complaints();
    assert!(
        complaints.contains("has both `url` and `endpoints`"),
        "{complaints}"
    );

    let endpoints = "endpoints: [{url: 'http://a/'}, {url: 'http://b/', region: us}, {url: 'http://c/', region: eu}, {url: 'http://d/', region: us}]";
    let of = |region: &str| {
        let config = load(&format!("node: {{region: {region}}}\n{}", http(endpoints)));
        let urls = super::http(&config).urls().cloned();
        let host = |url: UrlTemplate| {
            let url = url.fill(&Key::new("k").unwrap(), &[]).unwrap();
            url.host_str().unwrap().to_owned()
        };
        urls.map(host).collect::<String>()
    };
    assert_eq!([of("us"), of("eu"), of("ap")], ["bdac", "cabd", "abcd"]);
}

#[test]
fn default_by_rate_gives_way_to_a_threshold() {
    let threshold = "eager_refresh_threshold: 0.5";
    for (defaults, own, is_by_rate) in [
        ("", "ttl: 1h", true),
        ("", threshold, false),
        ("", "eager_refresh_threshold: 0", false),
        ("eager_refresh_threshold: 0", "ttl: 1h", false),
        ("refresh: on_access", "ttl: 1h", false),
        (threshold, "refresh: by_rate", true),
    ] {
        let policy = policy_with(own);
        let yaml = format!("policy_defaults: {{{defaults}}}\n{policy}");
        let explicit = load(&yaml).policies.explicit(b"a/b");
        assert_eq!(explicit.refreshes_by_rate, is_by_rate, "{yaml}");
    }
}

#[test]
fn other_versions_are_refused() {
    refused(
        "version: 1\n",
        1,
        "write `version: 2` while the nodes still run 0.1.4",
    );
    refused("version: 3\n", 1, "3 is unknown to this release");
    for version in ["0", "'2'", "2.1", "v2"] {
        refused(&format!("version: {version}\n"), 1, "must be 2");
    }
}

#[test]
fn pattern_without_its_proxys_name_gets_a_suggestion() {
    let proxy = "upstreams: {u: {http: {url: 'http://h/'}}}\nproxies: {api: {listen: '127.0.0.1:8080', upstream: u}}";
    for pattern in ["/rates*", "rates*", "http://h/rates*"] {
        let yaml = format!("{proxy}\npolicies: [{{match: '{pattern}', ttl: 1h}}]\n");
        refused(&yaml, 3, "write `api/rates*`");
    }
}

#[test]
fn misspelled_proxy_name_is_corrected() {
    let proxy = "upstreams: {u: {http: {url: 'http://h/'}}}\nproxies: {api: {listen: '127.0.0.1:8080', upstream: u}}";
    for name in ["apo", "aip", "apis", "API"] {
        for settings in ["ttl: 1h", "ttl: 1h, tags: [rates]"] {
            let yaml = format!("{proxy}\npolicies: [{{match: '{name}/rates*', {settings}}}]\n");
            refused(&yaml, 3, "write `api/rates*`");
        }
    }
    let broken = proxy.replace("upstream: u", "upstream: v");
    let yaml = format!("{broken}\npolicies: [{{match: 'apo/rates*', ttl: 1h}}]\n");
    let complaints = Fixture::new(&yaml).complaints();
    assert!(complaints.contains("write `api/rates*`"), "{complaints}");
    // These may well be keys that clients Set.
    load(&format!(
        "{proxy}\npolicies: [{{match: 'app/*', tags: [app]}}]\n"
    ));
}
