//! Tests of wrong and jumping wall clocks in a cluster that lacks a voter.

use std::time::Duration;

use holdfast_proto::Key;

use super::group::{Node, PATIENCE, leader_of, nodes, patience, set, stop, write_on};
use crate::{Clock, ReadRequirement, storage::Stores};

const MINUTE: Duration = Duration::from_secs(60);
const MINUTE_MS: i64 = 60_000;
/// Far less than any error that these tests provoke.
const TOLERANCE_MS: u64 = 2_000;

/// Voters with a wall clock each.
struct Machines {
    nodes: Vec<Node>,
    clocks: Vec<Clock>,
    /// Advancing it advances all clocks that were derived from it.
    right: Clock,
}

impl Machines {
    async fn start(voters: u32) -> Self {
        Self::start_with(voters, Clock::of_another_machine).await
    }

    /// `clock_of` makes a machine's clock from the right one.
    async fn start_with(voters: u32, clock_of: fn(&Clock) -> Clock) -> Self {
        let (nodes, right) = (nodes(voters as usize, voters, 1), Clock::system());
        let clocks = nodes.iter().map(|_| clock_of(&right)).collect();
        let mut machines = Self {
            nodes,
            clocks,
            right,
        };
        for node in 0..machines.nodes.len() {
            machines.nodes[node].stores = Stores::lasting();
            machines.start_node(node).await;
        }
        for node in 0..machines.nodes.len() {
            machines.nodes[node].member().await;
            machines.assert_time(node, "at the start").await;
        }
        machines
    }

    async fn start_node(&mut self, node: usize) {
        self.nodes[node].start_with(self.clocks[node].clone()).await;
    }

    /// Checks the time that a node has after a round trip to the leader.
    async fn assert_time(&self, node: usize, when: &str) {
        let replica = self.nodes[node].replica();
        replica
            .wait_until_seen(&ReadRequirement::Everything, PATIENCE, &patience())
            .await
            .expect("a leader confirms the read");
        self.assert_near(replica.now(), when);
    }

    fn assert_near(&self, time: u64, when: &str) {
        let right = self.right.wall_ms();
        let is_near = time.abs_diff(right) < TOLERANCE_MS;
        assert!(is_near, "{when}, the time is {time} and not {right}");
    }
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = patience();
    while !holds() {
        assert!(!deadline.has_passed(), "never: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_clock_does_not_slow_time_while_a_voter_is_absent() {
    let mut machines = Machines::start(3).await;
    machines.clocks[1].skew_wall_ms(-MINUTE_MS);
    machines.nodes[2].stop().await;
    for _ in 0..2 {
        // The first step outdates the absent voter's last response.
        machines.right.advance(MINUTE);
        machines.assert_time(0, "during the absence").await;
    }
    let leader = leader_of(&machines.nodes).await;
    machines.nodes[leader].replica().hand_over(None).await;
    machines.assert_time(0, "after a transfer").await;
    machines.right.advance(MINUTE);
    machines.assert_time(1, "under the next leader").await;
    machines.start_node(2).await;
    machines.assert_time(2, "after the return").await;
    stop(machines.nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_without_a_voter_ignores_the_wrong_clock() {
    for error_ms in [-MINUTE_MS, MINUTE_MS] {
        let mut machines = Machines::start(3).await;
        machines.clocks[1].skew_wall_ms(error_ms);
        let saved = machines.nodes[1].dir.path().join("clock");
        let is_saved = || {
            let text = std::fs::read_to_string(&saved).unwrap_or_default();
            let correction = text.trim().parse::<i64>();
            correction.is_ok_and(|ms| ms.abs_diff(-error_ms) < TOLERANCE_MS)
        };
        until("the clock's error is saved", is_saved).await;
        for node in &mut machines.nodes {
            node.stop().await;
        }
        // Longer than the error, so that the log rules out neither clock.
        machines.right.advance(10 * MINUTE);
        machines.start_node(0).await;
        machines.start_node(1).await;
        machines.assert_time(0, "after the restart").await;
        stop(machines.nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_without_a_voter_ignores_a_clock_that_was_reset() {
    let mut machines = Machines::start(3).await;
    write_on(&machines.nodes[0].replica(), set("k", "v")).await;
    for node in 0..3 {
        machines.assert_time(node, "before the restart").await;
    }
    for node in &mut machines.nodes {
        node.stop().await;
    }
    machines.right.advance(MINUTE);
    machines.clocks[1].skew_wall_ms(-60 * MINUTE_MS);
    machines.start_node(0).await;
    machines.start_node(1).await;
    machines.assert_time(0, "after the restart").await;
    stop(machines.nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wall_clock_jump_adds_to_the_lag_until_the_next_proof() {
    let mut machines = Machines::start(2).await;
    let bounded = ReadRequirement::Within(MINUTE / 2);
    for (node, clock) in machines.nodes.iter().zip(&machines.clocks) {
        clock.skew_wall_ms(MINUTE_MS);
        node.replica()
            .wait_until_seen(&bounded, PATIENCE, &patience())
            .await
            .expect("a fresh proof");
        clock.skew_wall_ms(-MINUTE_MS);
        assert!(node.replica().has_seen(&bounded), "a step back is no pause");
    }
    machines.nodes[1].stop().await;
    let replica = machines.nodes[0].replica();
    assert!(replica.has_seen(&bounded));
    machines.clocks[0].skew_wall_ms(50);
    assert!(replica.has_seen(&bounded), "a small step keeps the bound");
    machines.clocks[0].skew_wall_ms(2 * MINUTE_MS);
    let lag = replica.lag().expect("a bound");
    assert!((2 * MINUTE..3 * MINUTE).contains(&lag), "{lag:?}");
    assert!(!replica.has_seen(&bounded));
    machines.assert_near(replica.now(), "after the jump");
    drop(replica);
    stop(machines.nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_stamp_after_a_pause_of_all_machines_includes_it() {
    let machines = Machines::start(3).await;
    let leader = leader_of(&machines.nodes).await;
    let replica = machines.nodes[leader].replica();
    // No monotonic clock has counted the pause. The leader's jump comes last, because a follower that
    // responds after it, without the pause, has not been paused.
    for node in [leader + 1, leader + 2, leader] {
        machines.clocks[node % 3].skew_wall_ms(MINUTE_MS);
    }
    machines.right.skew_wall_ms(MINUTE_MS);
    let woke_at = machines.right.wall_ms();
    write_on(&replica, set("lock", "v")).await;
    // The write may have gone to a new leader, and then is not applied here yet.
    let lock = || replica.state().get(&Key::new("lock").unwrap()).unwrap();
    until("the write is applied", || lock().is_some()).await;
    let stamp = lock().unwrap().timeline().fetched_at;
    assert!(
        stamp + TOLERANCE_MS > woke_at,
        "{stamp} is before {woke_at}"
    );
    drop(replica);
    stop(machines.nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_whose_clocks_missed_a_pause_takes_the_followers_time() {
    let machines = Machines::start_with(2, |_| Clock::system()).await;
    let leader = leader_of(&machines.nodes).await;
    let follower = 1 - leader;
    let peers = machines.nodes[follower].replicas().peers();
    let peers = peers.expect("a member");
    until("the follower keeps the time", || peers.own_clock().is_kept).await;
    drop(peers);

    machines.right.advance(MINUTE);
    machines.clocks[follower].advance(MINUTE);
    let replica = machines.nodes[leader].replica();
    let has_caught_up = || replica.now() + TOLERANCE_MS > machines.right.wall_ms();
    until("the leader catches up", has_caught_up).await;
    drop(replica);

    machines.clocks[leader].skew_wall_ms(MINUTE_MS);
    for node in [leader, follower] {
        machines.assert_time(node, "once the clocks agree").await;
    }
    stop(machines.nodes).await;
}
