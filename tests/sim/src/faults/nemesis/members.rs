//! Random membership changes, and lost disks.

use std::time::Duration;

use futures::future::join;
use holdfast_proto::peer::ShardPlacement;
use tokio::time::{sleep, timeout};

use super::{Nemesis, aim::AIM_TIMEOUT};
use crate::world::{FaultKind, NodeId};

const REMOVAL_RETRIES: usize = 4;

impl Nemesis {
    pub(super) async fn change_members(self) {
        let world = self.world;
        // Without the wiped node, another change could leave the voters without a quorum for good.
        let began = world.time();
        let has_met_wipe = || world.disturbed(began, world.time(), &[FaultKind::Wipe]);
        if has_met_wipe() {
            return;
        }
        if world.chance(0.4)
            && let Some(node) = world.add_member().await
        {
            if world.chance(0.6) {
                self.promote_new(node).await;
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
        let (mut removed, ()) = join(removal, self.interrupt_removal(node)).await;
        // With placement, an operator repeats the command while the member gives up its replicas.
        let is_leaving = || {
            let leaving = world.shard_map().zip(world.member_id(node));
            leaving.is_some_and(|(map, id)| map.leaving.contains(&id))
        };
        // Other faults often refuse a removal or lose its reply, so the operator repeats it.
        for _ in 0..REMOVAL_RETRIES {
            if removed.is_ok() || is_leaving() {
                break;
            }
            world.pause(500..2000).await;
            if has_met_wipe() {
                return;
            }
            removed = world.remove_member(world.any_node(), node).await;
        }
        while removed.is_err() && is_leaving() {
            if world.chance(0.2) {
                // This cancels the removal.
                _ = world.promote(world.any_node(), node).await;
                return;
            }
            removed = world.remove_member(world.any_node(), node).await;
            world.pause(1..100).await;
        }
        if removed.is_ok() && world.chance(0.5) {
            world.kill(&[node]).await;
        }
    }

    /// Promotes a new member, often while a broken link keeps it from copying some shards.
    async fn promote_new(self, node: NodeId) {
        let world = self.world;
        let leader = world.leader(world.index(world.plan().shards.into()) as u32);
        let source = leader.filter(|&it| Some(it) != world.leader(0) && world.chance(0.5));
        if let Some(source) = source {
            world.cut(source, node);
        }
        world.pause(200..2000).await;
        _ = world.promote(world.any_node(), node).await;
        if source.is_some() {
            world.heal();
        }
    }

    /// Often loses the messages of a voter during the change that demotes it.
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
        // The removal is in the roster before it is in any group.
        let is_early = world.chance(0.5);
        let is_listed = || {
            world
                .node(node)
                .is_some_and(|up| up.replicas.why_retired().is_none())
        };
        let excluded = async {
            while is_voter() && (!is_early || is_listed()) {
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

    /// Replaces a node's disk with an empty one, if the other voters still have a quorum then.
    pub(super) async fn wipe(self) {
        let world = self.world;
        let node = self.target().await;
        let is_changing = [FaultKind::Wipe, FaultKind::Membership];
        let has_all_joined = world
            .nodes()
            .into_iter()
            .all(|one| world.member_id(one).is_some());
        let (Some(voters), Some(old_id)) = (world.agreed_voters(0), world.member_id(node)) else {
            return;
        };
        let keeps_quorum = |shard| {
            let is_spread = |it: ShardPlacement| it.voters.len().min(it.placed_voters.len()) >= 3;
            world.agreed_voters(shard).is_some_and(|it| it.len() >= 3)
                && world.placement(shard).is_none_or(is_spread)
        };
        if !(0..world.plan().shards.into()).all(keeps_quorum)
            || !has_all_joined
            || world.has_leaving_node()
            || world.disturbed(world.time(), world.time(), &is_changing)
        {
            return;
        }
        world.wipe(node);
        // A task of its own, because the replacement must finish even if the nemesis ends first.
        let replacement = tokio::task::spawn_local(async move {
            world.pause(5..1500).await;
            world.replace_wiped(node, old_id).await;
        });
        self.await_writes().await;
        _ = replacement.await;
        if voters.contains(&old_id) && !world.plan().auto_promote {
            world.pause(200..2000).await;
            _ = world.promote(world.any_node(), node).await;
        }
    }
}
