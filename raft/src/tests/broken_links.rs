//! Leadership moves to a voter that all members reach when the link between two nodes breaks.

use std::time::Duration;

use super::{
    group::{Node, formed_of, leader_of, nodes, patience, set, stop, value},
    link::{Cut, Uplink},
};
use crate::storage::Stores;

async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = patience();
    while !holds() {
        assert!(!deadline.has_passed(), "never: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn install(nodes: &mut [Node]) -> Vec<Uplink> {
    for node in nodes.iter_mut() {
        node.stores = Stores::lasting();
    }
    Uplink::install(nodes).await
}

fn cut(from: &Uplink, to: &Node, how: Cut) {
    from.state.lock().cuts.insert(to.address, how);
}

/// Returns the number of shards that each node leads.
fn led(nodes: &[Node]) -> Vec<usize> {
    let count = |node: &Node| {
        let replicas = node.replicas().held().to_vec().into_iter();
        replicas.filter(|one| one.leads().is_some()).count()
    };
    nodes.iter().map(count).collect()
}

/// Writes to every shard through `node`, without a retry, and reads the result there.
async fn write_through(node: &Node, text: &str) {
    for replica in node.replicas().held().iter() {
        let deadline = patience();
        let written = replica.write(set("k", text), None, &deadline).await;
        written.expect("the write waits for a leader that it reaches");
        until("the node applies its write", || {
            value(replica, "k").is_some_and(|value| value == text)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_waits_for_leadership_to_leave_a_silent_link() {
    let mut nodes = nodes(3, 3, 1);
    let uplinks = install(&mut nodes).await;
    let (nodes, leader) = formed_of(nodes).await;
    let (apart, between) = ((leader + 1) % 3, (leader + 2) % 3);
    write_through(&nodes[apart], "before").await;
    cut(&uplinks[leader], &nodes[apart], Cut::Hangs);
    cut(&uplinks[apart], &nodes[leader], Cut::Hangs);
    let (replica, old) = (nodes[apart].replica(), nodes[leader].replica().node_id());
    until("the node has lost its leader", || {
        replica.leader().is_none_or(|leader| leader.id != old)
    })
    .await;
    write_through(&nodes[apart], "after").await;
    assert_eq!(leader_of(&nodes).await, between);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_waits_for_leadership_to_leave_a_node_that_its_follower_cannot_dial() {
    let mut nodes = nodes(3, 3, 1);
    let uplinks = install(&mut nodes).await;
    let (nodes, leader) = formed_of(nodes).await;
    let (apart, between) = ((leader + 1) % 3, (leader + 2) % 3);
    write_through(&nodes[apart], "before").await;
    cut(&uplinks[apart], &nodes[leader], Cut::Closes);
    let (peers, old) = (
        nodes[apart].replicas().peers().unwrap(),
        nodes[leader].replica(),
    );
    until("a probe has failed", || peers.link_is_down(old.node_id())).await;
    write_through(&nodes[apart], "after").await;
    assert_eq!(leader_of(&nodes).await, between);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reaching_a_learner_outranks_the_leader_region() {
    let mut nodes = nodes(4, 3, 1);
    let uplinks = install(&mut nodes).await;
    for node in &mut nodes {
        node.options.leader_regions = vec!["home".into()];
    }
    nodes[0].options.region = "home".into();
    let mut learner = nodes.remove(3);
    learner.options.learner_only = true;
    let (nodes, _) = formed_of(nodes).await;
    learner.start().await;
    learner.member().await;
    until("the preferred voter leads", || led(&nodes) == [1, 0, 0]).await;
    cut(&uplinks[0], &learner, Cut::Closes);
    until("another voter leads", || led(&nodes)[1..].contains(&1)).await;
    write_through(&learner, "after").await;
    learner.stop().await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_stay_off_a_broken_link_and_spread_once_it_heals() {
    /// Longer than balancing waits for a voter.
    const STAYS_FOR: Duration = Duration::from_secs(6);
    let mut nodes = nodes(3, 3, 3);
    let uplinks = install(&mut nodes).await;
    let (mut nodes, _) = formed_of(nodes).await;
    until("the leaders are spread", || led(&nodes) == [1, 1, 1]).await;
    nodes[0].stop().await;
    cut(&uplinks[0], &nodes[2], Cut::Closes);
    cut(&uplinks[2], &nodes[0], Cut::Closes);
    nodes[0].start().await;
    until("the voter in between leads", || led(&nodes) == [0, 3, 0]).await;
    let stays = nodes[1].replica().deadline(STAYS_FOR);
    while !stays.has_passed() {
        assert_eq!((led(&nodes)[0], led(&nodes)[2]), (0, 0));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    write_through(&nodes[0], "first").await;
    write_through(&nodes[2], "third").await;
    for uplink in &uplinks {
        uplink.state.lock().cuts.clear();
    }
    until("the leaders are spread again", || led(&nodes) == [1, 1, 1]).await;
    stop(nodes).await;
}
