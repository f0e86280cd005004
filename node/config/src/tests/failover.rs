//! The `failover` section.

use holdfast_policy::rules::Rules;
use holdfast_upstream::Upstreams;

use super::{refusals::refused, *};

#[test]
fn failover_is_off_unless_set_and_can_be_reloaded() {
    let (off, on) = (load(""), load("failover: {after: 10s, max_bytes: 64MiB}\n"));
    assert_eq!(off.failover_after(), None);
    assert_eq!(on.failover_after(), Some(Duration::from_secs(10)));
    assert_eq!(on.policies.node.failover.max_bytes, Some(64 << 20));
    assert!(off.needs_restart_for(&on).is_empty());
    let hash = |config: Config| Rules::new(config.policies, Upstreams::default()).hash();
    assert_eq!(hash(off), hash(on), "nodes may differ in it");
}

#[test]
fn unusable_failover_settings_are_refused() {
    refused("failover:\n  after: 0s\n", 2, "must be from 1s");
    refused("failover:\n  after: 10\n", 2, "needs a unit");
    refused("failover:\n  max_bytes: 1KiB\n", 2, "must be from 1048576");
    refused(
        "memory: {limit: 256MiB}\nfailover:\n  max_bytes: 1GiB\n",
        3,
        "at most a quarter of `memory.limit` (256 MiB)",
    );
}
