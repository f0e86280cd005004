//! Tests of how a follower tracks its leader, and of when a leader steps down.

use std::time::Duration;

use holdfast_proto::peer::{Header, ShardBeat, Vote};

use super::group::{
    PATIENCE, formed, formed_of, leader_of, nodes, patience, set, stop, until, value, write_on,
};
use crate::{
    ReadRequirement,
    state::record,
    storage::{LogBatch, LogMark, Stores},
};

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

/// A round that proves who leads asks followers with messages of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_without_proof_keeps_the_leader() {
    let (nodes, leader) = formed(3).await;
    let (leads, follower) = (nodes[leader].replica(), nodes[(leader + 1) % 3].replica());
    let mut known = follower.watch_leader();
    known.wait_for(Option::is_some).await.expect("it hears one");
    let vote = Vote {
        term: leads.term(),
        voted_for: Some(leads.node_id()),
        committed: true,
    };
    let header = Header {
        proof: None,
        ..leads.header(follower.node_id())
    };
    follower.beats().record_append(Some(&vote), Some(&header));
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_steps_down_for_its_own_forgotten_campaign() {
    rejoin_with_later_vote_for_the_leader(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_does_not_resume_its_own_forgotten_term() {
    rejoin_with_later_vote_for_the_leader(true).await;
}

/// Restarts a follower that has voted for the leader in a term that the leader does not remember.
async fn rejoin_with_later_vote_for_the_leader(committed: bool) {
    let mut nodes = nodes(3, 3, 1);
    for node in &mut nodes {
        node.stores = Stores::lasting();
    }
    let (mut nodes, first_leader) = formed_of(nodes).await;
    let late = (first_leader + 1) % 3;
    nodes[late].stop().await;
    // With a shorter log, the follower cannot resolve the conflict by winning an election.
    write_on(&nodes[first_leader].replica(), set("key", "missed")).await;

    let leader = nodes[leader_of(&nodes).await].replica();
    let vote = Vote {
        term: leader.term() + 10,
        voted_for: Some(leader.node_id()),
        committed,
    };
    let mut batch = LogBatch::default();
    batch.set_mark(0, LogMark::Vote, record::encode(&vote));
    let log = nodes[late].stores.open_log().expect("the log is closed");
    log.write(batch, true).expect("the vote is stored");
    drop(log);

    nodes[late].start().await;
    nodes[late].member().await;
    let follower = nodes[late].replica();
    follower
        .wait_until_seen(&ReadRequirement::Everything, PATIENCE, &patience())
        .await
        .expect("the follower catches up");
    assert_eq!(
        value(&follower, "key").as_deref(),
        Some(b"missed".as_slice())
    );
    let elected = follower.some_leader(PATIENCE).await.expect("a leader");
    assert!(elected.term > vote.term, "{elected:?} was not elected");
    drop((leader, follower));
    stop(nodes).await;
}
