//! The `redis` section.

use super::{refusals::refused, *};
use crate::policy::redis::{RedisConsistency, RedisMode, RedisSettings};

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
fn unusable_redis_settings_are_refused() {
    refused("redis:\n  mode: sentinel\n", 2, "`standalone` or `cluster`");
    refused("redis:\n  max_staleness: 0s\n", 2, "must be from 1s");
    refused(
        "redis:\n  consistency: strong\n",
        2,
        "`local` or `linearizable`",
    );
}
