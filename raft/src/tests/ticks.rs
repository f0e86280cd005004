//! Tests that an idle shard logs few ticks, and that everything that needs log time still happens.

use std::time::Duration;

use holdfast_proto::{
    Feature,
    peer::{Lifetime, command::Op},
};

use super::group::{Node, PATIENCE, formed, formed_of, nodes, patience, set, stop, value};
use crate::ReadRequirement;

/// Longer than `PATIENCE`, so no test passes by waiting for the next idle tick.
const IDLE_TICK_MS: u64 = 30_000;

async fn until(what: &str, holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, waiting).await.expect(what);
}

/// Moves time to the start of the next interval, and waits for its tick.
async fn pass_idle_tick(node: &Node) {
    let replica = node.replica();
    let next = (replica.now() / IDLE_TICK_MS + 1) * IDLE_TICK_MS;
    let by = Duration::from_millis(next.saturating_sub(replica.now()));
    node.replicas().clock().advance(by);
    until("an idle tick", || replica.applied().log_time >= next).await;
}

/// Starts a sole voter whose next idle tick is a whole interval away.
async fn idle_node() -> Vec<Node> {
    let mut one = nodes(1, 1, 1);
    one[0].options.discover.clear();
    let (nodes, _) = formed_of(one).await;
    let replica = nodes[0].replica();
    until("the level", || {
        replica.feature_level() == Feature::LATEST_LEVEL
    })
    .await;
    pass_idle_tick(&nodes[0]).await;
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_shard_logs_one_tick_per_interval() {
    let nodes = idle_node().await;
    let before = nodes[0].replica().applied().index;
    tokio::time::sleep(Duration::from_secs(4)).await;
    pass_idle_tick(&nodes[0]).await;
    let entries = nodes[0].replica().applied().index - before;
    // A slow disk may add changes of the Raft timeouts.
    assert!((1..=4).contains(&entries), "{entries} entries");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_shard_sweeps_an_entry_when_it_expires() {
    let nodes = idle_node().await;
    let replica = nodes[0].replica();
    let mut op = set("k", "v");
    if let Op::Set(set) = &mut op {
        // Long enough for the sweep to have found the shard idle.
        set.lifetime = Some(Lifetime {
            fresh_ms: 4_000,
            refresh_after_ms: 4_000,
            ..Lifetime::default()
        });
    }
    replica.write(op, None, &patience()).await.expect("written");
    until("the sweep", || replica.expired_entries() == 1).await;
    assert_eq!(value(&replica, "k"), None);
    drop(replica);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn linearizable_read_renews_an_old_stamp() {
    let nodes = idle_node().await;
    let replica = nodes[0].replica();
    nodes[0].replicas().clock().advance(Duration::from_secs(2));
    let read_at = replica.now();
    replica
        .wait_until_seen(&ReadRequirement::Everything, PATIENCE, &patience())
        .await
        .expect("read");
    until("a tick", || replica.applied().log_time >= read_at).await;
    drop(replica);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_shard_repairs_a_diverged_follower() {
    let (nodes, leader) = formed(3).await;
    let replicas: Vec<_> = nodes.iter().map(Node::replica).collect();
    let is_raised = || {
        replicas
            .iter()
            .all(|one| one.feature_level() == Feature::LATEST_LEVEL)
    };
    until("the level", is_raised).await;
    let sum = |node: usize| replicas[node].state().applied_record().hash_sum;
    let odd = (leader + 1) % 3;
    replicas[odd].state().spoil(42);
    assert_ne!(sum(odd), sum(leader));
    for node in &nodes {
        node.replicas().clock().advance(Duration::from_secs(150));
    }
    let is_repaired = || sum(odd) == sum(leader) && !replicas[odd].is_diverged();
    until("the repair", is_repaired).await;
    assert_eq!(sum(odd), sum((leader + 2) % 3));
    drop(replicas);
    stop(nodes).await;
}
