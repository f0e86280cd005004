//! The `eviction` and `max_bytes` settings of policies.

use super::{refusals::refused, *};
use crate::policy::Eviction;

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
