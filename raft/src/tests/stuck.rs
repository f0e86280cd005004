//! Tests of replicas that hear a leader and cannot catch up.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::group::{Node, PATIENCE, formed, formed_of, nodes, set, stop, write_on};
use crate::Replica;

async fn until(what: &str, holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE * 2, waiting).await.expect(what);
}

fn is_stuck(node: &Node, shard: u32) -> bool {
    node.replicas().why_stuck(shard).is_some()
}

fn is_withdrawn(node: &Node) -> bool {
    node.replicas().why_withdrawn().is_some()
}

/// Suspends apply on a replica, and commits an entry that it then lacks.
async fn hold(replica: &Replica, leader: &Replica) {
    until("the feature level rises", || replica.can_touch()).await;
    replica.state().hold(true);
    write_on(leader, set("k", "v")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_follower_withdraws_until_it_has_caught_up() {
    let (nodes, leader) = formed(3).await;
    let (held, other) = (&nodes[(leader + 1) % 3], &nodes[(leader + 2) % 3]);
    hold(&held.replica(), &nodes[leader].replica()).await;
    until("it withdraws", || is_withdrawn(held)).await;
    assert!(!is_withdrawn(other) && !is_withdrawn(&nodes[leader]));

    let status = other.replicas().status().await;
    let mut listed = status.nodes.iter();
    let listed = listed.find(|node| node.name == held.options.name).unwrap();
    let problem = "it cannot catch up with shard 0: it applies its log too slowly";
    let mut problems = listed.problems.iter();
    assert!(problems.any(|said| said.starts_with(problem)), "{listed:?}");

    held.replica().state().hold(false);
    until("it returns", || !is_withdrawn(held) && !is_stuck(held, 0)).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_stay_ready_while_all_of_them_are_stuck() {
    let (nodes, _) = formed_of(nodes(3, 3, 3)).await;
    let replica = |node: usize, shard: u32| nodes[node].replicas().replica(shard).unwrap();
    let led_by = |node: usize| (0..3).find(|&shard| replica(node, shard).leads().is_some());
    until("each node leads a shard", || {
        (0..3).all(|node| led_by(node).is_some())
    })
    .await;
    // Each node is stuck in the shard of the next one.
    let shards = [1, 2, 0].map(|next| led_by(next).unwrap());
    for (node, shard) in shards.into_iter().enumerate() {
        hold(&replica(node, shard), &replica((node + 1) % 3, shard)).await;
    }
    until("all are stuck and ready", || {
        (0..3).all(|node| is_stuck(&nodes[node], shards[node]) && !is_withdrawn(&nodes[node]))
    })
    .await;

    replica(0, shards[0]).state().hold(false);
    until("the others withdraw", || {
        nodes[1..].iter().all(is_withdrawn)
    })
    .await;
    assert!(!is_withdrawn(&nodes[0]));
    stop(nodes).await;
}
