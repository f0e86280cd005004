//! The `redis` section.

use holdfast_policy::redis::{RedisConsistency, RedisMode, RedisSettings};

use super::{refusals::refused, *};

#[test]
fn redis_settings_are_off_unless_set_and_need_a_restart() {
    let default = load("redis: {max_staleness: off}\n");
    assert_eq!(default.policies.node.redis, RedisSettings::default());
    let set = load("redis: {mode: cluster, max_staleness: 5s, consistency: linearizable}\n");
    let expected = RedisSettings {
        mode: RedisMode::Cluster,
        max_staleness: Some(Duration::from_secs(5)),
        consistency: RedisConsistency::Linearizable,
    };
    assert_eq!(set.policies.node.redis, expected);
    assert_eq!(default.needs_restart_for(&set), ["`redis`"]);
}

#[test]
fn redis_address_defaults_to_the_listener_or_the_client_host() {
    let advertised = |yaml: &str, bound: &str| {
        let (host, port) = load(yaml).advertised_resp(bound.parse().unwrap());
        format!("{host}:{port}")
    };
    let client = "advertise: {client: 'a:1'}\n";
    assert_eq!(advertised(client, "10.0.0.1:6379"), "10.0.0.1:6379");
    assert_eq!(advertised(client, "0.0.0.0:6379"), "a:6379");
    assert_eq!(advertised("advertise: {resp: 'b:2'}\n", "0.0.0.0:1"), "b:2");
}

#[test]
fn unusable_redis_settings_are_refused() {
    refused(
        "advertise:\n  resp: 0.0.0.0:1\n",
        2,
        "is a wildcard address",
    );
    refused("redis:\n  master_names: [a b]\n", 2, "no spaces");
    refused("redis:\n  mode: sentinel\n", 2, "`standalone` or `cluster`");
    refused("redis:\n  max_staleness: 0s\n", 2, "must be from 1s");
    refused(
        "redis:\n  consistency: strong\n",
        2,
        "`local` or `linearizable`",
    );
}
