//! The placement settings in the `cluster` section.

use super::{refusals::refused, *};

/// A `cluster` section whose further settings start in line 4.
fn cluster(expect: u32, settings: &str) -> String {
    format!("cluster:\n  expect: {expect}\n  discover: [\"127.0.0.1:7411\"]\n  {settings}\n")
}

#[test]
fn every_node_holds_every_shard_by_default() {
    for yaml in ["", "cluster: {replicas: all}\n"] {
        let placement = load(yaml).placement;
        assert_eq!((placement.replicas, placement.region_copies), (0, 1));
        assert_eq!(placement.move_rate, 64 << 20);
    }
}

#[test]
fn only_the_move_rate_and_discovery_can_be_reloaded() {
    let with = |settings: &str| load(&cluster(5, &format!("shards: 7\n  {settings}")));
    let (three, slow) = (with("replicas: 3"), with("replicas: 3\n  move_rate: 1MiB"));
    assert_eq!(three.placement.replicas, 3);
    assert_eq!(slow.placement.move_rate, 1 << 20);
    assert!(three.needs_restart_for(&slow).is_empty());
    assert!(
        load("")
            .needs_restart_for(&load(&cluster(3, "")))
            .is_empty()
    );
    for changed in ["replicas: 5", "replicas: 3\n  region_copies: 2"] {
        assert_eq!(three.needs_restart_for(&with(changed)), ["`cluster`"]);
    }
}

#[test]
fn impossible_placement_is_refused_with_its_cause() {
    for (settings, cause) in [
        ("replicas: 4", "must be `all`, 3 or 5"),
        ("replicas: some", "must be `all`, 3 or 5"),
        ("replicas: 5\n  shards: 7", "more than `cluster.expect` 3"),
        ("replicas: 3", "needs more than one shard"),
        ("region_copies: 65", "from 0 to 64"),
        ("move_rate: 1KiB", "must be from 65536"),
    ] {
        refused(&cluster(3, settings), 4, cause);
    }
}

#[test]
fn placement_in_memory_is_only_for_development() {
    let yaml = cluster(3, "replicas: 3\n  shards: 7") + "storage: {engine: memory}\n";
    refused(&yaml, 4, "needs `storage.engine: rocksdb`");
    let development = Fixture::new(&yaml).overrides(Overrides::default().for_development());
    assert_eq!(development.load().unwrap().placement.replicas, 3);
}
