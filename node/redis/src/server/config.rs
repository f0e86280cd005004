//! CONFIG GET: the Redis settings that clients and benchmarks check, with the values that describe
//! this node's behaviour.

use bytes::Bytes;
use holdfast_cache::NodeStats;
use holdfast_policy::redis::RedisMode;
use holdfast_proto::database::DATABASES;

use crate::{keyspace::Pattern, reply::Reply};

/// `CONFIG GET pattern [pattern ...]`
pub(super) fn get(node: &NodeStats, mode: RedisMode, patterns: &[Bytes]) -> Reply {
    let (databases, memory_limit) = (DATABASES.to_string(), node.memory_limit.to_string());
    let durable = |yes: &'static str| if node.is_durable { yes } else { "no" };
    let is_cluster = mode == RedisMode::Cluster;
    let mut settings = vec![
        ("appendfsync", durable("always")),
        ("appendonly", durable("yes")),
        ("cluster-enabled", if is_cluster { "yes" } else { "no" }),
        ("databases", databases.as_str()),
        ("latency-monitor-threshold", "0"),
        ("maxmemory", memory_limit.as_str()),
        ("maxmemory-policy", eviction_policy(node)),
        ("notify-keyspace-events", ""),
        ("save", ""),
        ("slowlog-log-slower-than", "-1"),
    ];
    let mut found = Vec::new();
    for text in patterns {
        let pattern = Pattern::parse(&text.to_ascii_lowercase());
        settings.retain(|&(name, value)| {
            let is_match = pattern.matches(name.as_bytes());
            // Redis echoes an exact name as the client spelled it.
            if text.eq_ignore_ascii_case(name.as_bytes()) {
                found.push((Reply::Bulk(text.clone()), Reply::text(value)));
            } else if is_match {
                found.push((Reply::text(name), Reply::text(value)));
            }
            !is_match
        });
    }
    Reply::Pairs(found)
}

/// Returns the Redis policy for the client's database. `noeviction` means that some writes may be
/// refused when storage is full.
pub(super) fn eviction_policy(node: &NodeStats) -> &'static str {
    if node.evicts_all_keys {
        "allkeys-lru"
    } else {
        "noeviction"
    }
}
