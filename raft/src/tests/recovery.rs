//! Tests of which clusters a recovered cluster fences, and of two recoveries of one cluster.

use std::{fs, net::TcpListener, path::Path, time::Duration};

use holdfast_proto::peer::{SourceCheck, Successor};

use super::group::{
    Node, formed, nodes, patience, set, stop, stop_all, until, until_async, write_on,
};
use crate::{
    Clock, Lineage, Recovery,
    cluster::{
        bootstrap::discovery,
        identity::{read_identity, write_identity},
    },
    recover, recover_as,
    storage::{Budget, Engine, Stores},
};

const SOURCE: usize = 2;

/// Starts three voters that have all applied a write and know each other.
async fn original() -> Vec<Node> {
    let (nodes, leader) = formed(3).await;
    write_on(&nodes[leader].replica(), set("k", "v")).await;
    let is_complete = |node: &Node| node.replica().applied().revision > 0;
    until("all have the data", || nodes.iter().all(is_complete)).await;
    nodes
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        if entry.file_name() == "ballast" || entry.file_name() == "snapshots" {
            continue;
        }
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_directory(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

fn recover_node(node: &mut Node) {
    let dir = node.dir.path();
    recover(dir, Recovery::CarriedOut, &Clock::system(), |_, _| {}).unwrap();
    node.stores = Stores::open(Engine::Rocksdb, dir, Budget::default()).unwrap();
}

/// Recovers a copy of a stopped node, as a node with another address.
async fn recovered_copy(source: &Node) -> Node {
    // File times advance in ticks of up to 10 ms, and the copy must be younger than the last write.
    tokio::time::sleep(Duration::from_millis(20)).await;
    let mut copy = nodes(1, 1, 1).remove(0);
    copy.options.name.clone_from(&source.options.name);
    copy_directory(source.dir.path(), copy.dir.path());
    recover_node(&mut copy);
    copy
}

/// Returns how far the node has checked its source, or `None` if it has no predecessor.
fn check(node: &Node) -> Option<SourceCheck> {
    let cluster = node.replicas().local().identity().record().cluster?;
    Some(cluster.predecessors.last()?.source.as_ref()?.check())
}

fn is_fenced(node: &Node) -> bool {
    let why = node.replicas().why_retired();
    why.is_some_and(|why| why.starts_with("superseded by epoch "))
}

/// Waits until the drill has become a fork, and checks that the original is unharmed.
async fn assert_harmless(mut drill: Node, original: &[Node]) {
    until("the drill gives up", || check(&drill).is_none()).await;
    drill.stop().await;
    assert!(!original.iter().any(is_fenced));
    let replica = original[0].replica();
    let is_written = async || {
        replica
            .write(set("k", "w"), None, &patience())
            .await
            .is_ok()
    };
    until_async("the original takes a write", is_written).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drill_spares_a_running_quorum_while_the_source_is_down() {
    let mut original = original().await;
    original[SOURCE].stop().await;
    for takes_its_address in [false, true] {
        let mut drill = recovered_copy(&original[SOURCE]).await;
        if takes_its_address {
            drill.address = original[SOURCE].address;
            drill.options.peer_address = drill.address.to_string();
        }
        drill.start().await;
        assert_harmless(drill, &original[..SOURCE]).await;
    }
    stop(original).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drill_waits_for_a_source_that_returns_last() {
    let mut original = original().await;
    stop_all(&mut original).await;
    let mut drill = recovered_copy(&original[SOURCE]).await;
    drill.start().await;
    until("it has looked", || {
        check(&drill) == Some(SourceCheck::QuorumLost)
    })
    .await;
    // Time without contact does not count as waiting for the source.
    drill.replicas().clock().advance(Duration::from_secs(3_600));
    for node in &mut original[..SOURCE] {
        node.start().await;
    }
    let has_contact = || original[0].replica().leader().is_some();
    until("the others have a leader", has_contact).await;
    original[SOURCE].start().await;
    assert_harmless(drill, &original).await;
    stop(original).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_ignore_a_successor_whose_source_runs() {
    let mut original = original().await;
    original[SOURCE].stop().await;
    let mut drill = recovered_copy(&original[SOURCE]).await;
    original[SOURCE].start().await;
    // As if a clone of the whole machine had first been started in an isolated network.
    let mut identity = read_identity(drill.dir.path()).unwrap().unwrap();
    let predecessor = &mut identity.cluster.as_mut().unwrap().predecessors[0];
    let source = predecessor.source.as_mut().unwrap();
    source.set_check(SourceCheck::Confirmed);
    write_identity(drill.dir.path(), &identity).unwrap();
    drill.start().await;
    assert_harmless(drill, &original).await;
    stop(original).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_on_another_machine_fences_returning_voters() {
    let mut original = original().await;
    stop_all(&mut original).await;
    let mut successor = recovered_copy(&original[SOURCE]).await;
    successor.start().await;
    until("it has looked", || {
        check(&successor) == Some(SourceCheck::QuorumLost)
    })
    .await;
    for node in &mut original[..SOURCE] {
        node.start().await;
    }
    let is_reported = async || {
        let status = successor.replicas().status().await.nodes.remove(0);
        status
            .problems
            .iter()
            .any(|it| it.contains("not fenced yet"))
    };
    until_async("the old voters are reported", &is_reported).await;
    until("the old voters are fenced", || {
        original[..SOURCE].iter().all(is_fenced)
    })
    .await;
    assert!(!is_reported().await);
    successor.stop().await;
    stop(original).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_successors_are_unhealthy_until_one_stops() {
    let mut nodes = original().await;
    stop_all(&mut nodes).await;
    for node in &mut nodes[1..] {
        recover_node(node);
        node.start().await;
    }
    let has_rival = |node: &Node| node.replicas().has_rival_successor();
    until("they have met", || nodes[1..].iter().all(has_rival)).await;
    let mut advice = Vec::new();
    for node in &nodes[1..] {
        let status = node.replicas().status().await.nodes.remove(0);
        assert!(!status.healthy && !is_fenced(node));
        let (_, conflict) = status.problems[0].split_once(": clusters").unwrap();
        advice.push(conflict.to_owned());
    }
    assert_eq!(advice[0], advice[1]);

    nodes[2].stop().await;
    until("the rival is forgotten", || {
        nodes[1].replicas().clock().advance(Duration::from_secs(10));
        !has_rival(&nodes[1])
    })
    .await;
    stop(nodes).await;
}

/// Announces `successor` to a node. Returns true if the node rejects it as a copy.
async fn is_rejected(from: &Node, to: &Node, successor: &Successor) -> bool {
    let (local, address) = (from.replicas().local(), &to.options.peer_address);
    let response = discovery::announce(&local, address, successor.clone(), patience().left()).await;
    response.unwrap().source_is_live
}

fn knows_a_copy(node: &Node) -> bool {
    let record = node.replicas().local().identity().record();
    !record.copies.is_empty()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_remember_a_copy_while_its_source_is_silent() {
    let mut original = original().await;
    let source = original[SOURCE].replicas().local().identity().record();
    let mut drill = Successor {
        cluster_id: "drill".into(),
        epoch: u64::MAX,
        replaces: vec![source.cluster.unwrap().cluster_id],
        sources: vec![source.incarnation],
        ..Default::default()
    };
    is_rejected(&original[SOURCE], &original[0], &drill).await;
    until("one member knows", || knows_a_copy(&original[0])).await;

    original[SOURCE].stop().await;
    let _silent = TcpListener::bind(original[SOURCE].address).unwrap();
    is_rejected(&original[0], &original[1], &drill).await;
    until("the other learns it", || knows_a_copy(&original[1])).await;

    // An earlier release relays an announcement without its sources.
    drill.sources.clear();
    for (from, to) in [(0, 1), (1, 0)] {
        assert!(is_rejected(&original[from], &original[to], &drill).await);
        assert!(!is_fenced(&original[to]));
    }
    stop(original).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refreshed_copy_is_recognized() {
    let copy = tempfile::tempdir().unwrap();
    fs::create_dir(copy.path().join("log")).unwrap();
    fs::write(copy.path().join("lock"), "").unwrap();
    let mut original = original().await;
    original[SOURCE].stop().await;
    let own = original[SOURCE].dir.path();
    copy_directory(own, copy.path());
    for (dir, expected) in [(copy.path(), true), (own, false)] {
        let clock = Clock::system();
        let report = recover_as(dir, Lineage::Successor, Recovery::Tried, &clock, |_, _| {});
        assert_eq!(report.unwrap().is_copy, expected);
    }
    stop(original).await;
}
