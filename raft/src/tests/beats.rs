//! Tests of Beats, which replace the heartbeats of single shards, and of the fallback to those.

use std::{sync::Arc, time::Duration};

use holdfast_proto::peer::{Header, ShardBeat};

use super::group::{
    Node, formed, formed_of, leader_of, nodes, patience, set, stop, value, write_on,
};
use crate::{Replica, consensus::leadership::TRANSFER_HEAD_START, storage::Stores};

/// Longer than a lease, so only Beats can have kept a leader for this long.
const QUIET_FOR: Duration = Duration::from_millis(500);

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = patience();
    while !holds() {
        assert!(!deadline.has_passed(), "never: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn calls(nodes: &[Node], method: &str) -> usize {
    nodes.iter().map(|node| node.calls.lock().of(method)).sum()
}

/// Returns true if the replica has a leader, and was confirmed current within `age`.
fn is_current(replica: &Replica, age: Duration) -> bool {
    replica.leader().is_some() && replica.lag().is_some_and(|lag| lag < age)
}

/// Waits until every replica was confirmed current long after the last heartbeat of any shard.
async fn until_quiet(nodes: &[Node]) {
    let clock = nodes[0].replicas().clock();
    let (mut heartbeats, mut since) = (0, clock.monotonic());
    until("only Beats confirm the replicas", || {
        let (count, now) = (calls(nodes, "Append"), clock.monotonic());
        if count != heartbeats {
            (heartbeats, since) = (count, now);
        }
        let age = (now - since).saturating_sub(QUIET_FOR);
        let mut replicas = nodes
            .iter()
            .flat_map(|node| node.replicas().held().to_vec());
        replicas.all(|replica| is_current(&replica, age))
    })
    .await;
}

/// Starts three nodes whose disks cannot be slow.
async fn sharded(shards: u32) -> Vec<Node> {
    let mut nodes = nodes(3, 3, shards);
    for node in &mut nodes {
        node.stores = Stores::lasting();
    }
    formed_of(nodes).await.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_shards_keep_leaders_and_lag_bounds_without_heartbeats() {
    let nodes = sharded(8).await;
    until_quiet(&nodes).await;
    assert!(calls(&nodes, "Beat") >= 2);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_fail_over_and_become_quiet_while_a_node_is_down() {
    let mut nodes = sharded(6).await;
    until_quiet(&nodes).await;
    let mut down = nodes.remove(0);
    let id = down.replica().node_id();
    down.stop().await;
    let replicas: Vec<Arc<Replica>> = nodes[0].replicas().held().to_vec();
    for replica in &replicas {
        write_on(replica, set("k", "v")).await;
    }
    until("a leader finds the node unreachable", || {
        let mut peers = nodes.iter().filter_map(|node| node.replicas().peers());
        peers.any(|peers| peers.is_unreachable(id))
    })
    .await;
    until_quiet(&nodes).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_follower_catches_up_on_a_quiet_shard() {
    let mut nodes = sharded(1).await;
    until_quiet(&nodes).await;
    let leader = leader_of(&nodes).await;
    let follower = (leader + 1) % 3;
    nodes[follower].stop().await;
    write_on(&nodes[leader].replica(), set("k", "v")).await;
    nodes[follower].start().await;
    nodes[follower].member().await;
    until("every replica has applied the write", || {
        let mut replicas = nodes.iter().map(Node::replica);
        replicas.all(|replica| value(&replica, "k").is_some())
    })
    .await;
    until_quiet(&nodes).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_without_beats_get_heartbeats() {
    let nodes = nodes(3, 3, 1);
    for node in &nodes {
        node.calls.lock().unknown = Some("Beat");
    }
    let (nodes, _) = formed_of(nodes).await;
    until("heartbeats confirm the replicas", || {
        let mut replicas = nodes.iter().map(Node::replica);
        calls(&nodes, "Append") > 80 && replicas.all(|replica| is_current(&replica, QUIET_FOR))
    })
    .await;
    let asked = calls(&nodes, "Beat");
    assert!((1..40).contains(&asked), "{asked} attempts");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_acknowledges_only_the_leader_of_its_stored_vote() {
    let (mut nodes, leader) = formed(2).await;
    let (id, follower) = (
        nodes[leader].replica().node_id(),
        nodes[1 - leader].replica(),
    );
    until("the follower has stored its vote", || {
        follower.campaign().vote().committed
    })
    .await;
    // Alone, the follower cannot win a pre-vote, so its vote stays.
    nodes[leader].stop().await;
    let term = follower.term();
    let is_acknowledged = |from: u64, term: u64| {
        let header = Header {
            from,
            ..Default::default()
        };
        let beat = ShardBeat {
            term,
            ..Default::default()
        };
        follower.beats().answer(&header, &beat).is_some()
    };
    assert!(is_acknowledged(id, term));
    assert!(!is_acknowledged(id, term - 1), "a deposed leader");
    assert!(
        !is_acknowledged(id, term + 1),
        "a vote that it has not stored"
    );
    assert!(!is_acknowledged(id + 7, term), "another node");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_to_a_dead_voter_ends_in_an_election() {
    let (mut nodes, leader) = formed(3).await;
    let (old, dead) = (nodes[leader].replica(), (leader + 1) % 3);
    let (term, id) = (old.term(), nodes[dead].replica().node_id());
    nodes[dead].stop().await;
    let began = old.monotonic();
    old.raft().trigger().transfer_leader(id).await.unwrap();
    until("a leader of a later term", || {
        old.leader().is_some_and(|leader| leader.term > term)
    })
    .await;
    let took = old.monotonic() - began;
    assert!(took >= TRANSFER_HEAD_START, "elected after only {took:?}");
    write_on(&old, set("k", "v")).await;
    stop(nodes).await;
}
