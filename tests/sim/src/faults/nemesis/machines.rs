//! Random faults of processes, disks and clocks.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::{Nemesis, aim::AIM_TIMEOUT};
use crate::{
    machine::{Freeze, Space},
    world::NodeId,
};

impl Nemesis {
    pub(super) async fn crash(self) {
        let world = self.world;
        if world.chance(0.1) {
            world.fail_next_sync(self.target().await);
            return;
        }
        let nodes = self.targets().await;
        if world.chance(0.75) {
            world.crash(&nodes).await;
        } else {
            world.kill(&nodes).await;
        }
        let restart = async |&node: &NodeId| {
            self.hold().await;
            if world.chance(0.15) {
                world.fail_next_sync(node);
            }
            world.start(node).await;
        };
        join_all(nodes.iter().map(restart)).await;
    }

    pub(super) async fn pause_processes(self) {
        let nodes = self.targets().await;
        nodes
            .iter()
            .for_each(|&node| self.world.freeze(node, Freeze::Process));
        self.hold().await;
        nodes.iter().for_each(|&node| self.world.resume(node));
    }

    pub(super) async fn suspend(self) {
        let world = self.world;
        let node = self.target().await;
        world.freeze(node, Freeze::System);
        world.partition(&[node]);
        self.hold().await;
        world.resume(node);
        // A machine wakes before its network does.
        world.pause(0..500).await;
        world.heal();
    }

    pub(super) async fn drift(self) {
        let world = self.world;
        let node = self.target().await;
        // From a poor crystal to a time daemon that slews.
        let ppm = world.pick(&[200, 2_000, 20_000]) * world.pick(&[-1, 1]);
        world.set_drift(node, ppm);
    }

    pub(super) async fn slow_disks(self) {
        let world = self.world;
        let nodes = self.targets().await;
        for &node in &nodes {
            if world.chance(0.3) {
                world.stall_disk(node, true);
            } else {
                world.slow_disk(node, Some(world.millis(20..400)));
            }
        }
        self.hold().await;
        for node in nodes {
            world.slow_disk(node, None);
        }
    }

    /// Stalls one disk once. A leader often fails soon afterwards, while the stall is remembered.
    pub(super) async fn stall(self) {
        let world = self.world;
        let node = self.target().await;
        world.stall_disk(node, true);
        world.pause(500..3000).await;
        self.await_writes().await;
        world.stall_disk(node, false);
        if world.chance(0.5) {
            world.pause(100..2000).await;
            let leader = world.leader(0).unwrap_or(node);
            world.kill(&[leader]).await;
            self.hold().await;
            world.start(leader).await;
        }
    }

    /// Lets a node fall behind the retained log, and leaves it no room for a second copy of its state.
    /// It often loses power while it catches up.
    pub(super) async fn starve_snapshot(self) {
        let world = self.world;
        let node = world.any_node();
        world.kill(&[node]).await;
        world.set_space(node, Space::NearlyFull);
        world.pause(1000..3000).await;
        world.start(node).await;
        let is_installing = || {
            let up = world.node(node);
            up.is_some_and(|up| up.replicas.held().iter().any(|one| one.is_installing()))
        };
        let installs = async {
            while !is_installing() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        if timeout(2 * AIM_TIMEOUT, installs).await.is_ok() && world.chance(0.5) {
            world.pause(0..10).await;
            world.crash(&[node]).await;
            world.start(node).await;
        }
        self.hold().await;
        world.set_space(node, Space::Plenty);
    }
}
