//! Removing a leader while the messages that carry the change are lost.

use std::time::Duration;

use holdfast_proto::peer::{ForgetMember, command::Op};

use super::{
    group::{Node, PATIENCE, formed_of, nodes, set, stop, until, value, write_on},
    link::Uplink,
};
use crate::storage::Stores;

/// Removes the leader of two voters, and cuts its uplink as it appends shard 0's final membership.
async fn interrupt_removal(shards: u32) -> (Vec<Node>, Vec<Uplink>, usize) {
    let mut nodes = nodes(2, 2, shards);
    let uplinks = Uplink::install(&mut nodes).await;
    for node in &mut nodes {
        node.stores = Stores::lasting();
    }
    let (nodes, leader) = formed_of(nodes).await;
    let (replicas, replica) = (nodes[leader].replicas(), nodes[leader].replica());
    let name = &nodes[leader].options.name;
    replicas
        .transfer_leader(name)
        .await
        .expect("it leads all shards");

    let (id, observed) = (replica.node_id(), replica.clone());
    let link = &uplinks[leader].state;
    // Lets the new membership show in the metrics before its entry passes.
    link.lock().delay = Duration::from_millis(30);
    link.lock().drops = Some(Box::new(move |_| !observed.voters().contains(&id)));
    write_on(&replica, Op::ForgetMember(ForgetMember { id })).await;
    let survivor = nodes[1 - leader].replica();
    let is_cut = || link.lock().dropped > 0 && survivor.leader().is_none();
    until("the link fails", is_cut).await;
    assert!(survivor.voters().contains(&id), "the change is incomplete");
    (nodes, uplinks, leader)
}

async fn assert_removal_completes(nodes: Vec<Node>, removed: usize) {
    let survivor = nodes[1 - removed].replicas();
    for replica in survivor.held().iter() {
        let leads_alone = || replica.group().members().len() == 1 && replica.leads().is_some();
        until("the survivor leads alone", leads_alone).await;
        let deadline = replica.deadline(PATIENCE);
        replica
            .write(set("k", "v"), None, &deadline)
            .await
            .expect("committed");
        assert!(value(replica, "k").is_some());
    }
    let peers = nodes[removed].replicas().peers().expect("open");
    until("the removed node retires", || peers.is_closed()).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_of_the_leader_of_two_survives_a_lost_message() {
    let (nodes, uplinks, leader) = interrupt_removal(1).await;
    uplinks[leader].state.lock().drops = None;
    assert_removal_completes(nodes, leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_removal_completes_in_every_shard() {
    let (nodes, uplinks, leader) = interrupt_removal(3).await;
    uplinks[leader].state.lock().drops = None;
    assert_removal_completes(nodes, leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_removal_completes_after_both_voters_restart() {
    let (mut nodes, uplinks, leader) = interrupt_removal(1).await;
    for node in &mut nodes {
        node.stop().await;
    }
    uplinks[leader].state.lock().drops = None;
    for node in &mut nodes {
        node.start().await;
    }
    assert_removal_completes(nodes, leader).await;
}
