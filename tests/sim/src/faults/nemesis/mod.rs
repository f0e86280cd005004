//! Injects random faults of the planned kinds.

mod aim;
mod machines;
mod members;
mod moves;

use futures::future::{join, join_all};

use crate::{
    machine::Space,
    world::{FaultKind, UpstreamHealth, World},
};

/// A lane spends most of its time waiting for a step or for writes, so one alone completes few moves.
const MOVE_LANES: usize = 3;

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
            nemesis.await_writes().await;
            world.pause(0..pause_max).await;
        }
    };
    // Moves have lanes of their own, so that the other faults hit them.
    let moves = async |_| {
        while world.plan().placement.is_some() {
            world.pause(50..600).await;
            let others = [
                FaultKind::Placement,
                FaultKind::Placement,
                FaultKind::MapDelay,
            ];
            let kind = if world.chance(0.7) {
                FaultKind::Retarget
            } else {
                world.pick(&others)
            };
            nemesis.inject(kind).await;
            nemesis.await_writes().await;
        }
    };
    let move_lanes = join_all((0..MOVE_LANES).map(moves));
    join(join_all((0..lanes).map(lane)), move_lanes).await;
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
            FaultKind::Wipe => self.wipe().await,
            FaultKind::Pause => self.pause_processes().await,
            FaultKind::Suspend => self.suspend().await,
            FaultKind::Partition => self.partition().await,
            FaultKind::BrokenLink => {
                let node = self.target().await;
                if let Some(&other) = self.shuffled_without(node).first() {
                    world.break_link(node, other);
                    self.hold().await;
                    world.heal();
                }
            }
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
            FaultKind::Stall => self.stall().await,
            FaultKind::NearlyFullDisk => self.starve_snapshot().await,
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
            FaultKind::ClockDrift => self.drift().await,
            FaultKind::Membership => self.change_members().await,
            FaultKind::Transfer => {
                let to = world.any_node();
                _ = world.transfer_leader(self.target().await, to).await;
            }
            FaultKind::Placement => self.change_placement().await,
            FaultKind::Retarget => self.move_replica().await,
            FaultKind::MapDelay => self.delay_map().await,
            FaultKind::UpstreamOutage => {
                let slow = UpstreamHealth::Slow(world.millis(100..1500));
                let health = world.pick(&[slow, UpstreamHealth::Down, UpstreamHealth::Hung]);
                world.set_upstream_health(health);
                world.pause(500..5000).await;
                world.set_upstream_health(UpstreamHealth::Up);
            }
        }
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

    /// Waits for as long as a fault lasts. Some faults end before any timeout notices them, and
    /// some outlast an election.
    async fn hold(self) {
        let range = self.world.pick(&[5..200, 200..1500, 1500..5000]);
        self.await_writes().await;
        self.world.pause(range).await;
        self.await_writes().await;
    }

    /// Waits until writes succeed wherever they must, if this run checks that.
    async fn await_writes(self) {
        if self.world.plan().checks_liveness {
            self.world.check_liveness().await;
        }
    }
}
