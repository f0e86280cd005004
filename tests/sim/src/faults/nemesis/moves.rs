//! Starts random moves, and interrupts them at a random step.

use std::time::Duration;

use holdfast_proto::{
    peer::{ShardPlacement, ShardTarget},
    v1::SetPlacementRequest,
};
use tokio::time::{sleep, timeout};

use super::{Nemesis, aim::AIM_TIMEOUT};
use crate::world::{Node, NodeId, World};

/// The replacement of one member of a shard by another.
#[derive(Clone, Copy)]
struct Move {
    world: World,
    shard: u32,
    from: u64,
    to: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Recorded,
    Opened,
    Added,
    CaughtUp,
    Switching,
    Removed,
    Placed,
    Deleting,
}

impl Nemesis {
    /// Enables placement, or changes one of its settings.
    pub(super) async fn change_placement(self) {
        let world = self.world;
        let mut request = SetPlacementRequest::default();
        match (world.shard_map(), world.index(4)) {
            (None, _) => request.replicas = Some(3),
            (Some(map), _) if map.paused => request.paused = Some(false),
            (_, 0) => request.paused = Some(true),
            (_, 1) => request.region_copies = Some(world.pick(&[0, 1, 2, 4])),
            _ => request.replicas = Some(world.pick(&[0, 3, 3, 3, 5])),
        }
        _ = world.set_placement(world.any_node(), request).await;
    }

    pub(super) async fn delay_map(self) {
        let node = self.world.any_node();
        self.hold_back_map(node).await;
    }

    pub(super) async fn move_replica(self) {
        let world = self.world;
        let shard = world.range(1..world.plan().shards.into()) as u32;
        let Some(before) = world.placement(shard) else {
            return self.change_placement().await;
        };
        let Some(moving) = Move::start(world, shard, &before).await else {
            return;
        };
        let step = world.pick(&[
            Step::Recorded,
            Step::Opened,
            Step::Added,
            Step::CaughtUp,
            Step::Switching,
            Step::Removed,
            Step::Removed,
            Step::Placed,
            Step::Deleting,
            Step::Deleting,
        ]);
        if !moving.reaches(step).await {
            return;
        }
        world.trace(format_args!("the move of shard {shard} is at {step:?}"));
        let victim = match step {
            Step::Opened | Step::CaughtUp => world.node_of(moving.to),
            Step::Placed => world.node_of(moving.from),
            Step::Deleting => deleting_node(world),
            _ => world.leader(shard),
        };
        let victim = victim.unwrap_or_else(|| world.any_node());
        world.pause(0..6).await;
        match world.index(10) {
            0..3 if step != Step::Deleting => {
                let is_cancelled = world.retarget(target_of(shard, &before)).await;
                world.add("placement.cancellations", is_cancelled.into());
            }
            3..6 if step != Step::Deleting => {
                let now = world.placement(shard).unwrap_or_default();
                Move::start(world, shard, &now).await;
            }
            6 => self.hold_back_map(victim).await,
            7 => _ = world.retarget(target_of(shard, &before)).await,
            _ => {
                let is_deleting = step == Step::Deleting;
                world.add("placement.interrupted_deletions", is_deleting.into());
                world.crash(&[victim]).await;
                world.pause(5..500).await;
                world.start(victim).await;
            }
        }
    }

    async fn hold_back_map(self, node: NodeId) {
        self.world.delay_map(node, true);
        self.hold().await;
        self.world.delay_map(node, false);
    }
}

impl Move {
    /// Replaces a random member of the target, preferably by a former holder. If the shard is on every
    /// member that fits, it loses a learner.
    async fn start(world: World, shard: u32, placement: &ShardPlacement) -> Option<Self> {
        let roster = world.node(world.leader(0)?)?.replicas.applied_roster()?;
        let mut target = target_of(shard, placement);
        let from = world.pick(&Vec::from_iter(placement.target()));
        let votes = target.voters.contains(&from);
        let ids = roster.members.iter().map(|member| member.id);
        let mut free: Vec<u64> = ids.filter(|&id| !placement.targets(id)).collect();
        free.retain(|id| !votes || roster.voters.contains(id));
        let has_held = |id: &u64| world.has_held(*id, shard);
        if free.iter().any(has_held) && world.chance(0.5) {
            free.retain(has_held);
        }
        let to = (!free.is_empty()).then(|| world.pick(&free));
        let members = if votes {
            to?;
            &mut target.voters
        } else {
            &mut target.learners
        };
        members.retain(|&id| id != from);
        members.extend(to);
        let is_recorded = world.retarget(target).await;
        let to = to.filter(|_| is_recorded)?;
        Some(Self {
            world,
            shard,
            from,
            to,
        })
    }

    async fn reaches(self, step: Step) -> bool {
        let reached = async {
            while self.is_at(step) != Some(true) {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(4 * AIM_TIMEOUT, reached).await.is_ok()
    }

    fn is_at(self, step: Step) -> Option<bool> {
        let Self { world, shard, .. } = self;
        let node = |id| world.node(world.node_of(id)?);
        let group = || world.node(world.leader(shard)?)?.replicas.replica(shard);
        let is_member = |id| group().map(|it| [it.voters(), it.learners()].concat().contains(&id));
        Some(match step {
            Step::Recorded => true,
            Step::Opened => node(self.to)?.replicas.replica(shard).is_some(),
            Step::Added => is_member(self.to)?,
            Step::CaughtUp => !node(self.to)?.replicas.replica(shard)?.is_arriving(),
            Step::Switching => group()?.voters().contains(&self.to) || !is_member(self.from)?,
            Step::Removed => !is_member(self.from)?,
            Step::Placed => !world.placement(shard)?.holders.contains(&self.from),
            // The planner may undo this move before its deletion, so any other will do.
            Step::Deleting => deleting_node(world).is_some(),
        })
    }
}

/// Finds a node that has closed a replica, and still has its state.
fn deleting_node(world: World) -> Option<NodeId> {
    let is_deleting = |node: Node| {
        let replicas = &node.replicas;
        (1..replicas.shards()).any(|it| replicas.replica(it).is_none() && replicas.has_state(it))
    };
    let mut nodes = world.running_nodes().into_iter();
    nodes.find(|&node| world.node(node).is_some_and(is_deleting))
}

fn target_of(shard: u32, placement: &ShardPlacement) -> ShardTarget {
    ShardTarget {
        shard,
        voters: placement.voters.clone(),
        learners: placement.learners.clone(),
    }
}
