//! Tests of how a follower tracks its leader.

use holdfast_proto::peer::{Header, Vote};

use super::group::{formed, stop};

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
