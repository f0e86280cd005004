//! Tests of followers whose disk has no room for a second copy of the state.

use std::{io, time::Duration};

use holdfast_proto::{
    Key,
    peer::{SnapshotFile, SnapshotHeader, Vote},
    v1::Role,
};
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use rand::{RngExt as _, distr::Alphanumeric};
use tokio::time::timeout;

use super::{
    divergence::{are_level, write_until},
    group::{Node, PATIENCE, formed, patience, set, stop, until_async, value},
};
use crate::{
    Clock, ReadRequirement, Recovery, Replica, consensus::log::SpacePurge, recover,
    state::InstallMode, storage::space::small_volume,
};

const KEYS: usize = 20;
const VALUE_BYTES: usize = 100_000;
/// Half of the state.
const TOO_LITTLE: u64 = (KEYS * VALUE_BYTES / 2) as u64;

async fn catch_up(replica: &Replica) {
    until_async("it catches up", async || {
        let (everything, deadline) = (ReadRequirement::Everything, patience());
        let seen = replica.wait_until_seen(&everything, PATIENCE, &deadline);
        seen.await.is_ok() && !replica.must_catch_up()
    })
    .await;
}

async fn write(replica: &Replica, key: &str, value: &str) {
    let written = replica.write(set(key, value), None, &patience()).await;
    written.expect("written");
}

/// Forms three nodes that have flushed the same values. Returns the leader and the two followers.
async fn filled() -> (Vec<Node>, [usize; 3]) {
    let (nodes, leader) = formed(3).await;
    let leads = nodes[leader].replica();
    for key in 0..KEYS {
        let letters = rand::rng().sample_iter(Alphanumeric).take(VALUE_BYTES);
        let letters: String = letters.map(char::from).collect();
        write(&leads, &format!("k{key}"), &letters).await;
    }
    for node in &nodes {
        catch_up(&node.replica()).await;
        node.replica().state().flush().expect("flushed");
    }
    (nodes, [leader, (leader + 1) % 3, (leader + 2) % 3])
}

fn assert_same_values(replica: &Replica, leader: &Replica) {
    for key in (0..KEYS).map(|key| format!("k{key}")) {
        let found = value(replica, &key);
        assert!(found.is_some() && found == value(leader, &key), "{key}");
    }
}

/// Returns the number of the state's generation. A discard and an install each add one.
fn generation(node: &Node) -> String {
    let pointer = node.dir.path().join("state/0/GENERATION");
    let number = std::fs::read_to_string(pointer).expect("a pointer");
    number.trim().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_discards_its_state_only_without_room_for_two() {
    let (mut nodes, [leader, follower, other]) = filled().await;
    let leads = nodes[leader].replica();
    for (room_bytes, expected) in [(4 * TOO_LITTLE, "2"), (TOO_LITTLE, "4")] {
        // The log advances to an installed snapshot later than the state does.
        let behind = nodes[follower].replica().highest_log_index();
        nodes[follower].stop().await;
        until_async("the log is purged", async || {
            write(&leads, "k0", &"new".repeat(1000)).await;
            // On both, because either may lead when the follower returns.
            let mut are_purged = true;
            for replica in [&leads, &nodes[other].replica()] {
                replica
                    .purger()
                    .purge_for_space(SpacePurge::default())
                    .await;
                let purged = replica.raft().metrics().borrow_watched().purged;
                are_purged &= purged.is_some_and(|purged| purged.index() > behind + 5);
            }
            are_purged
        })
        .await;
        // Opening the log may free space, so the snapshot is held back until then.
        nodes[follower].calls.lock().unknown = Some("InstallSnapshot");
        nodes[follower].start().await;
        small_volume::leave(nodes[follower].dir.path(), room_bytes);
        nodes[follower].calls.lock().unknown = None;
        catch_up(&nodes[follower].replica()).await;
        assert_same_values(&nodes[follower].replica(), &leads);
        assert_eq!(generation(&nodes[follower]), expected);
    }
    drop(leads);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_follower_is_repaired_without_room_for_two() {
    let (nodes, [leader, follower, _]) = filled().await;
    let replicas: Vec<_> = nodes.iter().map(Node::replica).collect();
    small_volume::leave(nodes[follower].dir.path(), TOO_LITTLE * 3 / 2);
    replicas[follower].state().spoil(42);
    write_until(&nodes, || generation(&nodes[follower]) == "3").await;
    let index = replicas[leader].applied().index;
    write_until(&nodes, || are_level(&replicas, index)).await;
    assert_same_values(&replicas[follower], &replicas[leader]);
    drop(replicas);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discarded_replica_votes_but_neither_serves_nor_leads_nor_acknowledges() {
    let (mut nodes, [leader, empty, other]) = filled().await;
    nodes[empty].calls.lock().unknown = Some("InstallSnapshot");
    let state = nodes[empty].replica().state().clone();
    state.discard(u64::MAX, InstallMode::Newer).unwrap();
    drop(state);
    write(&nodes[leader].replica(), "k0", "new").await;
    catch_up(&nodes[other].replica()).await;

    // The leader dies before its snapshot has arrived, and the replica restarts.
    nodes[leader].stop().await;
    nodes[empty].stop().await;
    let (dir, clock) = (nodes[empty].dir.path(), Clock::system());
    let refused = recover(dir, Recovery::Tried, &clock, |_, _| {}).unwrap_err();
    assert!(
        refused.to_string().contains("gave up its state"),
        "{refused}"
    );
    nodes[empty].start().await;
    let (replica, survivor) = (nodes[empty].replica(), nodes[other].replica());
    assert!(replica.is_discarded() && !replica.is_diverged());
    assert!(!replica.has_seen(&ReadRequirement::Anything));
    let read = replica.read(&Key::new("k1".to_owned()).unwrap()).await;
    assert!(read.is_err_and(|error| error.kind() == io::ErrorKind::NotConnected));
    assert!(nodes[empty].replicas().save_snapshot().is_err());

    until_async("the complete replica is elected", async || {
        survivor.role() == Role::Leader
    })
    .await;
    let soon = clock.deadline(Duration::from_secs(1));
    let written = survivor.write(set("early", "v"), None, &soon).await;
    assert!(written.is_err(), "a write was committed on one copy");

    // A leader whose own state is too old for a repair could otherwise never advance it.
    let (too_old, applied) = (SnapshotHeader::default(), replica.applied().index);
    assert!(!replica.snapshots().must_help_leader(applied - 1));
    assert!(replica.snapshots().check_position(&too_old).is_err());
    assert!(replica.snapshots().must_help_leader(applied - 1));
    assert!(!replica.snapshots().must_help_leader(applied));

    nodes[empty].calls.lock().unknown = None;
    catch_up(&replica).await;
    assert_same_values(&replica, &survivor);
    drop((replica, survivor));
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_purged_before_the_state_is_discarded() {
    let (nodes, [_, follower, _]) = filled().await;
    let replica = nodes[follower].replica();
    let file = SnapshotFile {
        size_bytes: u64::MAX,
        ..Default::default()
    };
    let header = SnapshotHeader {
        files: vec![file],
        ..Default::default()
    };
    replica
        .snapshots()
        .purge_unless_fits(&header)
        .await
        .unwrap();
    replica
        .state()
        .discard(u64::MAX, InstallMode::Newer)
        .unwrap();
    until_async("the log is purged", async || {
        replica.purger().log_bytes() < TOO_LITTLE
    })
    .await;
    drop(replica);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_ends_when_its_sender_is_deposed() {
    let (mut nodes, leader) = formed(3).await;
    let replica = nodes[(leader + 1) % 3].replica();
    let vote = Vote {
        term: nodes[leader].replica().term(),
        ..Default::default()
    };
    let header = SnapshotHeader {
        vote: Some(vote),
        ..Default::default()
    };
    {
        let incoming = replica.snapshots();
        let quick = incoming.unless_deposed(&header, std::future::ready(Ok(())));
        assert!(quick.await.is_ok());
        let waiting = incoming.unless_deposed::<()>(&header, std::future::pending());
        let (ended, ()) = tokio::join!(timeout(PATIENCE, waiting), nodes[leader].stop());
        assert!(ended.expect("it ends").is_err());
    }
    drop(replica);
    stop(nodes).await;
}
