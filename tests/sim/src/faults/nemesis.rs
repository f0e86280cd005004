//! Injects random faults of the planned kinds. It favours leaders, and the moment after a write was
//! acknowledged.

use std::time::Duration;

use futures::future::{join, join_all};
use tokio::time::{sleep, timeout};

use crate::{
    machine::Space,
    world::{FaultKind, NodeId, UpstreamHealth, World},
};

/// How long the nemesis waits for the moment at which it aims a fault.
const AIM_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
struct Nemesis {
    world: World,
    /// The largest clock offset of this run, in milliseconds.
    clock_offset_max: u64,
}

/// Injects faults until the future is dropped. Some may still be in effect then.
pub(crate) async fn run(world: World) {
    let nemesis = Nemesis {
        world,
        clock_offset_max: world.pick(&[50, 50, 300, 300, 1000, 3000, 10_000, 90_000]),
    };
    // Each lane injects one fault at a time, so faults overlap if there are several.
    let lanes = world.pick(&[1, 2, 2, 3]);
    let pause_max = world.pick(&[800, 1500, 3000]) * lanes;
    let lane = async |_| {
        world.pause(500..2000).await;
        loop {
            nemesis.inject(world.pick(&world.plan().faults)).await;
            world.pause(0..pause_max).await;
        }
    };
    join_all((0..lanes).map(lane)).await;
}

impl Nemesis {
    async fn inject(self, kind: FaultKind) {
        let world = self.world;
        match kind {
            FaultKind::Crash => self.crash().await,
            FaultKind::Restart => {
                let node = self.target().await;
                world.stop(node).await;
                self.hold().await;
                world.start(node).await;
            }
            FaultKind::Partition => self.partition().await,
            FaultKind::OneWayPartition => {
                for (from, to) in self.links().await {
                    world.cut(from, to);
                }
                self.hold().await;
                world.heal();
            }
            FaultKind::Delay => {
                let most = world.pick(&[30, 150, 800]);
                for (from, to) in self.links().await {
                    world.delay_one_way(from, to, world.millis(most / 3..most));
                }
                self.hold().await;
                world.heal();
            }
            FaultKind::Reset => {
                for _ in 0..world.range(1..5) {
                    world.reset_connections(self.target().await);
                    world.pause(1..150).await;
                }
            }
            FaultKind::SlowDisk => self.slow_disks().await,
            FaultKind::FullDisk => {
                let nodes = self.targets().await;
                let space = world.pick(&[Space::Low, Space::Low, Space::Exhausted]);
                nodes.iter().for_each(|&node| world.set_space(node, space));
                self.hold().await;
                nodes.iter().for_each(|&node| world.fill_disk(node, false));
            }
            FaultKind::ClockStep => {
                let most = self.clock_offset_max;
                let offset = world.range(1..most) as i64 * world.pick(&[-1, 1]);
                for node in self.targets().await {
                    world.set_clock(node, offset);
                }
            }
            FaultKind::Membership => self.change_members().await,
            FaultKind::Transfer => {
                let to = world.any_node();
                _ = world.transfer_leader(self.target().await, to).await;
            }
            FaultKind::UpstreamOutage => {
                let slow = UpstreamHealth::Slow(world.millis(100..1500));
                let health = world.pick(&[slow, UpstreamHealth::Down, UpstreamHealth::Hung]);
                world.set_upstream_health(health);
                world.pause(500..5000).await;
                world.set_upstream_health(UpstreamHealth::Up);
            }
        }
    }

    async fn crash(self) {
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
            world.start(node).await;
        };
        join_all(nodes.iter().map(restart)).await;
    }

    async fn partition(self) {
        let world = self.world;
        let node = self.target().await;
        let others = self.shuffled_without(node);
        let (some, _) = others.split_at(world.index(others.len().max(1)));
        match world.index(4) {
            0 => world.partition(&[some, &[node]].concat()),
            // The remaining nodes reach both sides, so views of who is alive differ.
            1 if !some.is_empty() => world.separate(&[node], some),
            _ => world.partition(&[node]),
        }
        self.hold().await;
        world.heal();
    }

    async fn slow_disks(self) {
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

    async fn change_members(self) {
        let world = self.world;
        if world.chance(0.4)
            && let Some(node) = world.add_member().await
        {
            if world.chance(0.6) {
                world.pause(200..2000).await;
                _ = world.promote(world.any_node(), node).await;
            }
            return;
        }
        let node = match world.leader(0) {
            Some(leader) if world.chance(0.7) => leader,
            _ => world.any_node(),
        };
        // A node that has yet to join could do so after its removal.
        let has_joined = world
            .node(node)
            .is_some_and(|node| node.replicas.shards() > 0);
        if !has_joined || world.nodes().len() == 1 {
            _ = world.promote(world.any_node(), node).await;
            return;
        }
        let removal = world.remove_member(world.any_node(), node);
        let (removed, ()) = join(removal, self.interrupt_removal(node)).await;
        if removed.is_ok() && world.chance(0.5) {
            world.kill(&[node]).await;
        }
    }

    /// Often loses the messages of a voter just as it appends the membership that excludes it.
    async fn interrupt_removal(self, node: NodeId) {
        let world = self.world;
        let shard = world.index(world.plan().shards.into()) as u32;
        let is_voter = || {
            let replica = world.node(node).and_then(|up| up.replicas.replica(shard));
            replica.is_some_and(|replica| replica.voters().contains(&replica.node_id()))
        };
        if !is_voter() || world.chance(0.3) {
            return;
        }
        // Keeps the entry in flight for longer than it takes to notice it.
        for other in self.shuffled_without(node) {
            world.delay(node, other, world.millis(10..40));
        }
        let excluded = async {
            while is_voter() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        if timeout(3 * AIM_TIMEOUT, excluded).await.is_ok() {
            world.partition(&[node]);
            world.reset_connections(node);
            world.pause(500..4000).await;
        }
        world.heal();
    }

    /// Waits for as long as a fault lasts. Some faults end before any timeout notices them, and
    /// some outlast an election.
    async fn hold(self) {
        let range = self.world.pick(&[5..200, 200..1500, 1500..5000]);
        self.world.pause(range).await;
    }

    /// Picks a node, possibly after waiting for an acknowledgement.
    async fn target(self) -> NodeId {
        let world = self.world;
        if world.chance(0.5)
            && let Some(node) = world.next_acknowledgement(AIM_TIMEOUT).await
            && world.chance(0.3)
        {
            return node;
        }
        let shard = world.index(world.plan().shards.into()) as u32;
        match world.leader(shard) {
            Some(leader) if world.chance(0.6) => leader,
            _ => world.any_node(),
        }
    }

    /// Picks one node, a majority, or all nodes.
    async fn targets(self) -> Vec<NodeId> {
        let first = self.target().await;
        let mut nodes = self.shuffled_without(first);
        let others = nodes.len();
        nodes.truncate(self.world.pick(&[0, 0, 0, others.div_ceil(2), others]));
        nodes.push(first);
        nodes
    }

    /// Picks one direction of one link, or of all links of a node.
    async fn links(self) -> Vec<(NodeId, NodeId)> {
        let node = self.target().await;
        let mut others = self.shuffled_without(node);
        if self.world.chance(0.4) {
            others.truncate(1);
        }
        let is_outgoing = self.world.chance(0.5);
        let link = |other| {
            if is_outgoing {
                (node, other)
            } else {
                (other, node)
            }
        };
        others.into_iter().map(link).collect()
    }

    fn shuffled_without(self, node: NodeId) -> Vec<NodeId> {
        let mut others = self.world.nodes();
        others.retain(|&other| other != node);
        others.sort_by_cached_key(|_| self.world.range(0..u64::MAX));
        others
    }
}
