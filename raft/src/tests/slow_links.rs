//! Replication over links that are slow, or that lose entries while heartbeats pass.

use std::time::Duration;

use holdfast_proto::peer::{SetPace, command::Op};
use rand::distr::{Alphanumeric, SampleString as _};

use super::{
    group::{Node, formed_of, leader_of, nodes, patience, set, stop, value},
    link::Uplink,
};
use crate::{Replica, storage::Stores};

const ONE_MBIT: u32 = 125_000;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the uplinks and the leader too. The lease is long enough that a busy machine causes no election.
async fn start(mut nodes: Vec<Node>) -> (Vec<Node>, Vec<Uplink>, usize) {
    let uplinks = Uplink::install(&mut nodes).await;
    for node in &mut nodes {
        node.stores = Stores::lasting();
    }
    let (nodes, leader) = formed_of(nodes).await;
    let pace = SetPace {
        sync_ms: 0,
        round_trip_ms: 270,
    };
    write(&nodes[leader].replica(), Op::SetPace(pace)).await;
    let leader = leader_of(&nodes).await;
    (nodes, uplinks, leader)
}

async fn write(replica: &Replica, op: Op) {
    let deadline = replica.deadline(TRANSFER_TIMEOUT);
    replica.write(op, None, &deadline).await.expect("committed");
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TRANSFER_TIMEOUT, wait)
        .await
        .expect(what);
}

fn noise(bytes: usize) -> String {
    Alphanumeric.sample_string(&mut rand::rng(), bytes)
}

/// Makes a follower miss `large`, and restarts it with every uplink limited to 1 Mbit/s.
async fn restart_behind(
    nodes: &mut [Node],
    uplinks: &[Uplink],
    leader: usize,
    large: &str,
    purge_log: bool,
) -> usize {
    let (replica, behind) = (nodes[leader].replica(), (leader + 1) % 3);
    nodes[behind].stop().await;
    // Unlike a process that exits, a node stopped in this process keeps its streams open. It
    // would delete the restarted node's snapshot directory when the last of them ends.
    uplinks[leader].state.lock().reset.notify_waiters();
    write(&replica, set("large", large)).await;
    write(&replica, set("last", "v")).await;
    if purge_log {
        replica.purger().purge_for_space(Default::default()).await;
    }
    for uplink in uplinks {
        let mut link = uplink.state.lock();
        (link.bytes_per_second, link.carried_bytes) = (Some(ONE_MBIT), 0);
    }
    nodes[behind].start().await;
    behind
}

/// Lets a follower fetch a large value at 1 Mbit/s. Returns the number of snapshots it received.
async fn catch_up(purge_log: bool) -> usize {
    let (mut nodes, uplinks, leader) = start(nodes(3, 3, 1)).await;
    let (large, link) = (noise(1 << 20), &uplinks[leader].state);
    let behind = restart_behind(&mut nodes, &uplinks, leader, &large, purge_log).await;
    let follower = nodes[behind].replica();
    until("the follower catches up", || {
        value(&follower, "last").is_some()
    })
    .await;

    assert!(value(&follower, "large").is_some_and(|value| value == large));
    let carried = link.lock().carried_bytes;
    assert!(
        (large.len()..2 * large.len()).contains(&carried),
        "{carried} bytes"
    );
    let snapshots = nodes[behind].calls.lock().of("InstallSnapshot");
    stop(nodes).await;
    snapshots
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_catches_up_from_the_log_at_one_mbit() {
    assert_eq!(catch_up(false).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_catches_up_from_a_snapshot_at_one_mbit() {
    assert_eq!(catch_up(true).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_snapshot_stops_using_the_link() {
    let (mut nodes, uplinks, leader) = start(nodes(3, 3, 1)).await;
    let large = noise(1 << 20);
    let behind = restart_behind(&mut nodes, &uplinks, leader, &large, true).await;
    let carried = || uplinks[leader].state.lock().carried_bytes;
    until("the snapshot is in flight", || carried() > 50_000).await;
    assert!(nodes[leader].replica().hand_over(None).await.is_some());
    let follower = nodes[behind].replica();
    until("the follower catches up", || {
        value(&follower, "last").is_some()
    })
    .await;
    assert!(carried() < large.len() * 3 / 4, "{} bytes", carried());
    stop(nodes).await;
}

/// Both copies share the uplink, so the commit takes longer than the stall timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_on_a_slow_link_commits_a_large_value_and_keeps_its_term() {
    let (nodes, uplinks, leader) = start(nodes(3, 3, 1)).await;
    let replica = nodes[leader].replica();
    let term = replica.term();
    uplinks[leader].state.lock().bytes_per_second = Some(ONE_MBIT);
    write(&replica, set("large", &noise(1 << 20))).await;
    assert_eq!(replica.term(), term);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_forwards_a_large_value_over_a_slow_link() {
    let (nodes, uplinks, leader) = start(nodes(2, 2, 1)).await;
    uplinks[1 - leader].state.lock().bytes_per_second = Some(ONE_MBIT);
    let large = noise(700_000);
    write(&nodes[1 - leader].replica(), set("large", &large)).await;
    assert!(value(&nodes[leader].replica(), "large").is_some_and(|value| value == large));
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_does_not_resend_entries_that_followers_have() {
    const VALUE_BYTES: usize = 1 << 20;
    let (nodes, uplinks, leader) = start(nodes(2, 2, 1)).await;
    let (old, new) = (nodes[leader].replica(), nodes[1 - leader].replica());
    write(&old, set("large", &noise(VALUE_BYTES))).await;
    assert_eq!(old.hand_over(None).await, Some(new.node_id()));
    write(&new, set("small", "v")).await;
    let carried = uplinks[1 - leader].state.lock().carried_bytes;
    assert!((1..VALUE_BYTES / 2).contains(&carried), "{carried} bytes");
    stop(nodes).await;
}

/// Gives the leader an entry that its uplink loses on every attempt.
async fn block_replication(leader: &Replica, uplink: &Uplink) {
    let has_value = |data: &[u8]| data.windows(64).any(|run| run == [b'x'; 64]);
    uplink.state.lock().drops = Some(Box::new(has_value));
    let soon = leader.deadline(Duration::from_secs(2));
    let blocked = leader
        .write(set("blocked", &"x".repeat(50_000)), None, &soon)
        .await;
    assert!(!blocked.expect_err("no quorum has it").not_applied());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_cannot_replicate_is_replaced_and_returns_only_on_request() {
    let (nodes, uplinks, leader) = start(nodes(3, 3, 1)).await;
    let old = nodes[leader].replica();
    block_replication(&old, &uplinks[leader]).await;
    until("another voter leads", || {
        old.leader().is_some_and(|leader| !leader.is_self)
    })
    .await;
    write(&old, set("small", "v")).await;
    let new = nodes[leader_of(&nodes).await].replica();
    assert_eq!(value(&new, "blocked"), None);
    assert!(!new.campaign().could_lead(old.node_id()).await);
    assert_eq!(new.offer_leadership(old.node_id()).await, None);

    // The operator repairs the link, and does not have to wait.
    uplinks[leader].state.lock().drops = None;
    let name = nodes[leader].options.name.clone();
    let elected = nodes[leader].replicas().transfer_leader(&name).await;
    assert_eq!(elected.expect("transferred"), name);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_leader_without_a_successor_resumes_when_the_link_recovers() {
    let (nodes, uplinks, leader) = start(nodes(2, 2, 1)).await;
    let replica = nodes[leader].replica();
    block_replication(&replica, &uplinks[leader]).await;
    until("the lease lapses", || replica.leader().is_none()).await;
    uplinks[leader].state.lock().drops = None;
    replica
        .write(set("small", "v"), None, &patience())
        .await
        .expect("committed");
    assert!(value(&replica, "blocked").is_some());
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_responds_but_receives_no_entries_is_reported() {
    let mut nodes = nodes(2, 1, 1);
    nodes[1].options.learner_only = true;
    let uplinks = Uplink::install(&mut nodes).await;
    nodes[0].options.discover.clear();
    for node in &mut nodes {
        node.start().await;
        node.member().await;
    }
    let has_value = |data: &[u8]| data.windows(64).any(|run| run == [b'x'; 64]);
    uplinks[0].state.lock().drops = Some(Box::new(has_value));
    write(&nodes[0].replica(), set("blocked", &"x".repeat(500))).await;
    let is_reported = async {
        loop {
            let status = nodes[1].replicas().status().await;
            let mut problems = status.nodes.iter().flat_map(|node| &node.problems);
            if problems.any(|problem| problem.contains("it has received no entries of shard 0 for"))
            {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(TRANSFER_TIMEOUT, is_reported)
        .await
        .expect("the leader reports the stall");
    stop(nodes).await;
}
