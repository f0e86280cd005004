//! Opens and deletes a replica on RocksDB while its node serves. `HOLDFAST_CYCLES` sets how often.

use std::{
    cell::Cell,
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use holdfast_proto::{
    Key,
    peer::{ChangePlacement, ShardTarget, command::Op},
};

use super::group::{Node, formed_of, nodes, patience, set, stop, until_async, value};
use crate::{Membership, Replicas};

const CYCLES: usize = 3;
const PAUSE: Duration = Duration::from_millis(5);

/// Requests a target for shard 1 of two, and pauses the planner. Returns true once it is reached.
pub(super) async fn approach(replicas: &Replicas, voters: &[u64], learners: &[u64]) -> bool {
    let first = replicas.first().expect("a member");
    let roster = first.state().roster();
    let map = roster.placement.clone().unwrap_or_default();
    let placement = map.shard(1);
    if let Some(placement) = placement.filter(|it| it.voters == voters && it.learners == learners) {
        return !placement.is_moving();
    }
    let change = ChangePlacement {
        if_version: map.version,
        if_roster_version: roster.version,
        shards: 2,
        paused: true,
        targets: vec![ShardTarget {
            shard: 1,
            voters: voters.to_vec(),
            learners: learners.to_vec(),
        }],
        ..ChangePlacement::default()
    };
    // The next call shows whether it took effect.
    let change = Op::ChangePlacement(change);
    let _ = first.write(change, None, &patience()).await;
    false
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_is_deleted_and_returns_under_load() {
    let cycles = env::var("HOLDFAST_CYCLES").map_or(CYCLES, |count| count.parse().unwrap());
    let (mut nodes, _) = formed_of(nodes(3, 3, 2)).await;
    let (written, hits) = (Cell::new(0), Cell::new(0));
    until_async("a write", async || write_next(&nodes[2], &written).await).await;
    let churn = async {
        let mut most_open = None;
        for _ in 0..cycles {
            delete_replica(&nodes).await;
            let open = || open_files(nodes[2].dir.path()).len();
            let most = *most_open.get_or_insert_with(open);
            until_async("the files to be closed", async || open() <= most).await;
            let before = (written.get(), hits.get());
            return_replica(&nodes, before.0).await;
            let is_loaded = async || written.get() > before.0 && hits.get() > before.1;
            until_async("a write and a read", is_loaded).await;
        }
    };
    tokio::select! {
        () = churn => {}
        () = write_and_read(&nodes[2], &written, &hits) => unreachable!(),
    }

    // The handshake after a restart must not take the deletion for a lost log.
    delete_replica(&nodes).await;
    nodes[2].stop().await;
    nodes[2].start().await;
    return_replica(&nodes, written.get()).await;
    for node in &nodes {
        assert_eq!(*node.replicas().membership().borrow(), Membership::Member);
    }
    stop(nodes).await;
}

/// Takes shard 1 from the last node, and waits until its files are deleted and closed.
async fn delete_replica(nodes: &[Node]) {
    move_shard(nodes, &[]).await;
    let dir = nodes[2].stores.state_dir(1).expect("RocksDB");
    let is_deleted = async || !dir.exists() && open_files(&dir).is_empty();
    until_async("the deletion", is_deleted).await;
    assert!(nodes[2].replicas().replica(1).is_none());
}

/// Makes the last node a learner of shard 1, and checks that it has the write `number`.
async fn return_replica(nodes: &[Node], number: u64) {
    move_shard(nodes, &[nodes[2].replica().node_id()]).await;
    let route = nodes[2].replicas().route_to(1).expect("a member");
    until_async("the replica to serve", async || route.local().is_some()).await;
    assert!(value(&route.local().unwrap(), &key(number)).is_some());
}

async fn move_shard(nodes: &[Node], learners: &[u64]) {
    let voters = [0, 1].map(|node| nodes[node].replica().node_id());
    let is_placed = async || approach(nodes[0].replicas(), &voters, learners).await;
    until_async("the move", is_placed).await;
}

/// Writes through `node`, and reads the first key whenever its own replica serves. Never returns.
async fn write_and_read(node: &Node, written: &Cell<u64>, hits: &Cell<u64>) {
    let (route, first) = (node.replicas().route_to(1).unwrap(), key(1));
    loop {
        write_next(node, written).await;
        // A replica that is closed meanwhile fails the read.
        if let Some(replica) = route.local()
            && let Ok(found) = replica.state().get(&Key::new(first.clone()).unwrap())
        {
            assert!(found.is_some(), "a false miss");
            hits.set(hits.get() + 1);
        }
        assert_eq!(node.replicas().why_retired(), None);
        tokio::time::sleep(PAUSE).await;
    }
}

/// Writes the next key, and returns true once the node's replica, if it serves, has it.
async fn write_next(node: &Node, written: &Cell<u64>) -> bool {
    let (route, number) = (node.replicas().route_to(1).unwrap(), written.get() + 1);
    let (op, deadline) = (set(&key(number), "value"), patience());
    if route.write(op, None, &deadline).await.is_err() {
        return false;
    }
    if number == 1 {
        let is_applied = async || value(&route.local().unwrap(), &key(1)).is_some();
        until_async("the first write", is_applied).await;
    }
    written.set(number);
    true
}

fn key(number: u64) -> String {
    format!("key-{number}")
}

/// Lists the open files under `dir`, without the tables, which grow with the data until they are deleted.
fn open_files(dir: &Path) -> Vec<PathBuf> {
    let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let files = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
    let is_table = |file: &Path| file.extension().is_some_and(|it| it == "sst");
    files
        .filter(|file| file.starts_with(dir) && !is_table(file))
        .collect()
}
