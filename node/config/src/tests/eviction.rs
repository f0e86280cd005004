//! The settings of policies that govern storage.

use holdfast_policy::Eviction;
use holdfast_proto::database::Database;

use super::{refusals::refused, *};

#[test]
fn storage_policy_needs_no_upstream_and_keeps_the_defaults() {
    let policies = load(
        "policy_defaults: {ttl: 5min}\npolicies: [{match: a/*, max_bytes: 2MiB}, {match: '*', eviction: all}]\n",
    )
    .policies;
    let settings = |key: &[u8]| {
        let retention = policies.retention(key);
        (retention.eviction, retention.max_bytes)
    };
    assert_eq!(settings(b"a/1"), (Eviction::Refetchable, Some(2 << 20)));
    assert_eq!(settings(b"b"), (Eviction::All, None));
    assert!(policies.of(b"b").is_none(), "it has no upstream");
    assert_eq!(policies.leased(b"b").ttl.as_secs(), 300);
}

#[test]
fn default_eviction_also_covers_keys_without_a_policy() {
    let policies = load(
        "policy_defaults: {eviction: all}\npolicies: [{match: a/*, eviction: never}, {match: b/*, leases: true}]\n",
    )
    .policies;
    assert_eq!(policies.retention(b"a/1").eviction, Eviction::Never);
    assert_eq!(policies.retention(b"b/1").eviction, Eviction::All);
    assert_eq!(policies.retention(b"c").eviction, Eviction::All);
    let defaults_only = load("policy_defaults: {eviction: all}\n").policies;
    assert!(defaults_only.evicts_client_values());
}

#[test]
fn ineffective_storage_settings_are_refused() {
    let policy = |lines: &str| format!("policies:\n  - match: a/*\n    {lines}\n");
    refused(&policy("eviction: lru"), 3, "refetchable");
    refused(&policy("max_bytes: 10B"), 3, "must be from 1024");
    refused(
        &policy("eviction: all\n    ttl: 1h"),
        4,
        "`ttl` has no effect on values that clients Set",
    );
    refused("policy_defaults:\n  max_bytes: 1MiB\n", 2, "`max_bytes`");
}

#[test]
fn only_policies_for_all_databases_match_outside_database_0() {
    let policies = load(&format!(
        "{UPSTREAM}policies:\n- {{match: '*', eviction: never}}\n- {{match: a/*, upstream: u, databases: all, max_value_bytes: 2MiB}}\n"
    ))
    .policies;
    let stored = |name: &'static str| Database::new(3).unwrap().stored(&name.into());
    assert_eq!(policies.position(b"a/1"), Some(0));
    assert_eq!(policies.position(&stored("a/1")), Some(1));
    assert_eq!(policies.position(&stored("b/1")), None);
    assert!(policies.of(&stored("a/1")).is_none(), "it has no upstream");
    assert_eq!(policies.for_write(&stored("a/1")).max_value_bytes, 2 << 20);
}

/// Every setting is either refused or changes what the configuration yields.
#[test]
fn no_policy_setting_is_dropped() {
    let settings = [
        "warm: [a/1]",
        "tags: [t]",
        "max_bytes: 1MiB",
        "ttl: 7s",
        "min_ttl: 7s",
        "max_ttl: 7s",
        "origin: ignore",
        "ttl_jitter: 0.5",
        "eager_refresh_threshold: 0.5",
        "min_refresh_interval: 7s",
        "refresh: always",
        "priority: high",
        "read: network_first",
        "min_recheck_interval: 7s",
        "fetch_on_miss: async",
        "placeholder: p",
        "stale_while_revalidate: 7s",
        "stale_if_error: 7s",
        "keep: 7s",
        "soft_timeout: 1s",
        "hard_timeout: 7s",
        "negative_ttl: 7s",
        "on_not_found: negative",
        "error_ttl: 7s",
        "retry_base: 7s",
        "retry_multiplier: 7",
        "retry_cap: 7s",
        "max_value_bytes: 2MiB",
        "redact_keys: true",
        "accept: [text/plain]",
        "on_empty: error",
        "databases: all",
    ];
    // Each kind of policy, and how many of the settings it accepts.
    for (kind, wanted) in [
        ("upstream: u", settings.len()),
        ("leases: true", 21),
        ("eviction: all", 5),
    ] {
        let yaml = |more: &str| format!("{UPSTREAM}policies: [{{match: a/*, {kind}{more}}}]");
        let bare = format!("{:?}", load(&yaml("")).policies);
        let mut accepted = 0;
        for setting in settings {
            match Fixture::new(&yaml(&format!(", {setting}"))).load() {
                Ok(config) => {
                    assert_ne!(format!("{:?}", config.policies), bare, "{kind}, {setting}");
                    accepted += 1;
                }
                Err(error) => {
                    let (name, _) = setting.split_once(':').unwrap();
                    assert!(error.to_string().contains(&format!("`{name}`")), "{error}");
                }
            }
        }
        assert_eq!(accepted, wanted, "{kind}");
    }
}
