//! Tests of how a follower tracks its leader.

use std::time::Duration;

use holdfast_proto::peer::{Header, Vote};

use super::group::{formed, formed_of, nodes, stop};
use crate::storage::Stores;

/// A round that proves who leads asks followers with messages of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_without_proof_keeps_the_leader() {
    let (nodes, leader) = formed(3).await;
    let (leads, follower) = (nodes[leader].replica(), nodes[(leader + 1) % 3].replica());
    let mut known = follower.watch_leader();
    known.wait_for(Option::is_some).await.expect("it hears one");
    let vote = Vote {
        term: leads.term(),
        voted_for: Some(leads.peers_identity().node_id),
        committed: true,
    };
    let header = Header {
        proof: None,
        ..leads.header(follower.peers_identity().node_id)
    };
    follower.record_append(Some(&vote), Some(&header));
    assert!(follower.leader().is_some());
    drop((leads, follower));
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_sync_does_not_lengthen_the_vote_timeout() {
    let mut nodes = nodes(2, 2, 1);
    for node in &mut nodes {
        node.stores = Stores::lasting();
    }
    let (nodes, leader) = formed_of(nodes).await;
    let follower = &nodes[1 - leader];
    let peers = follower.replicas().peers().expect("it is a member");
    // Too short to suspend peer traffic.
    let stall = Duration::from_millis(1_900);
    peers.set_sync_times(Duration::ZERO, stall);
    let pace = follower.replica().campaign().own_pace();
    assert!(pace.sync < stall, "{pace}");
    drop(peers);
    stop(nodes).await;
}
