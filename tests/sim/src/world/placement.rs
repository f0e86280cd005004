//! Checks the invariants of placement throughout a run, and counts the moves.
//!
//! - A member never forgets its vote in a shard, or the highest index that it applied.
//! - An arriving replica does not vote, campaign or serve.
//! - A shard's holders include every member of a configuration that can still take effect.
//! - No voter of a committed configuration lacks a complete replica.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc, time::Duration};

use holdfast_proto::peer::{ShardMap, ShardPlacement, Vote};
use holdfast_raft::{Replica, Replicas, sim::Configuration};

use super::{NodeId, World};

#[derive(Default)]
struct Monitor {
    /// The newest that any node has had.
    map: Option<Arc<ShardMap>>,
    /// Each shard's latest configuration that any replica has known to be committed.
    committed: BTreeMap<u32, Configuration>,
    /// By member ID and shard.
    holdings: BTreeMap<(u64, u32), Holding>,
    /// The last time at which a replica was in service, by node and shard.
    served_at: BTreeMap<(NodeId, u32), Duration>,
    roster_version: u64,
    /// The members of the newest roster, each with the index of shard 0 by which it was admitted.
    admissions: BTreeMap<u64, u64>,
    /// The last time at which a node's log of shard 0 lacked an admission, by node and member ID.
    missed_at: BTreeMap<(NodeId, u64), Duration>,
}

/// What a member has had of a shard.
#[derive(Default)]
struct Holding {
    stage: Stage,
    was_complete: bool,
    vote: Vote,
    applied: u64,
    /// The vote and the applied index at the last deletion, before which they were synced.
    durable: (Vote, u64),
    /// The last time at which the member's requests for the shard went to other holders.
    routed_at: Option<Duration>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Absent,
    Arriving,
    Complete,
    /// The replica is closed, but its state still exists.
    Closed,
}

thread_local! {
    static MONITOR: RefCell<Monitor> = RefCell::default();
}

impl World {
    /// Returns the newest map that any node has had.
    pub(crate) fn shard_map(self) -> Option<Arc<ShardMap>> {
        MONITOR.with_borrow(|monitor| monitor.map.clone())
    }

    /// Returns `None` for a shard that follows the roster.
    pub(crate) fn placement(self, shard: u32) -> Option<ShardPlacement> {
        self.shard_map()?.shard(shard).cloned()
    }

    /// Returns true if a member has had a complete replica of the shard.
    pub(crate) fn has_held(self, member: u64, shard: u32) -> bool {
        MONITOR.with_borrow(|monitor| {
            let holding = monitor.holdings.get(&(member, shard));
            holding.is_some_and(|holding| holding.was_complete)
        })
    }

    /// Returns true if a replica has been out of service at any time since `since`.
    pub(super) fn has_left_service(self, replica: &Replica, since: Duration) -> bool {
        let routed_at = MONITOR.with_borrow(|monitor| {
            let holding = monitor.holdings.get(&(replica.node_id(), replica.shard()));
            holding.and_then(|holding| holding.routed_at)
        });
        !replica.is_in_service() || routed_at > Some(since)
    }

    /// Returns true if a node's replica has been in service at any time since `since`.
    pub(super) fn has_served(self, node: NodeId, shard: u32, since: Duration) -> bool {
        let served_at = MONITOR.with_borrow(|it| it.served_at.get(&(node, shard)).copied());
        served_at >= Some(since)
    }

    /// Returns true if a node runs, and is in the newest roster that any node has had.
    pub(super) fn is_in_cluster(self, node: NodeId) -> bool {
        let is_listed = |id| MONITOR.with_borrow(|it| it.admissions.contains_key(&id));
        self.running_nodes().contains(&node) && self.member_id(node).is_some_and(is_listed)
    }

    /// Returns true if, at any time since `since`, `node` had not applied shard 0 as far as the
    /// admission of `peer`.
    pub(super) fn missed_admission(self, node: NodeId, peer: NodeId, since: Duration) -> bool {
        let missed_at = |id| MONITOR.with_borrow(|it| it.missed_at.get(&(node, id)).copied());
        self.member_id(peer).and_then(missed_at) >= Some(since)
    }

    /// Checks every running member. Call it between steps.
    pub(crate) fn sample_placement(self) {
        if self.plan().placement.is_none() {
            return;
        }
        let member = |node| Some((node, self.member_id(node)?, self.node(node)?.replicas));
        let members: Vec<_> = self
            .running_nodes()
            .into_iter()
            .filter_map(member)
            .collect();
        MONITOR.with_borrow_mut(|monitor| {
            for (_, _, replicas) in &members {
                monitor.learn(self, replicas);
            }
            for (node, id, replicas) in &members {
                let applied = applied_in_first_shard(replicas);
                for (&member, _) in monitor.admissions.iter().filter(|(_, at)| applied < **at) {
                    monitor.missed_at.insert((*node, member), self.time());
                }
                for shard in 1..replicas.shards() {
                    if let Err(violation) = monitor.check(self, *node, *id, replicas, shard) {
                        self.violation(format_args!("in shard {shard}, n{node} {violation}"));
                    }
                }
            }
        });
    }

    /// Forgets what a member that has just started may have lost with its unsynced writes.
    pub(super) fn forget_unsynced(self, member: u64) {
        MONITOR.with_borrow_mut(|monitor| {
            for (_, holding) in monitor.holdings.range_mut((member, 0)..(member + 1, 0)) {
                (holding.vote, holding.applied) = holding.durable;
                if holding.stage == Stage::Arriving {
                    holding.stage = Stage::Absent;
                }
            }
        });
    }
}

impl Monitor {
    fn learn(&mut self, world: World, replicas: &Replicas) {
        let version = |map: &Option<Arc<ShardMap>>| map.as_ref().map_or(0, |map| map.version);
        let roster = replicas.applied_roster().unwrap_or_default();
        // The founders' roster has version 0.
        if roster.version > self.roster_version || self.admissions.is_empty() {
            let applied = applied_in_first_shard(replicas);
            let admission = |id| (id, self.admissions.get(&id).copied().unwrap_or(applied));
            self.admissions = roster.members.iter().map(|it| admission(it.id)).collect();
            self.roster_version = roster.version;
        }
        if let Some(map) = &roster.placement
            && map.version > version(&self.map)
        {
            for (shard, new) in map.placements() {
                if self.map.as_ref().and_then(|old| old.shard(shard)) != Some(new) {
                    world.trace(format_args!("shard {shard} has {new:?}"));
                }
            }
            self.map = Some(Arc::new(map.clone()));
        }
        for replica in &replicas.held()[1..] {
            let known = self.committed.entry(replica.shard()).or_default();
            let [committed, _] = replica.configurations_after(known.position);
            if let Some(committed) = committed {
                *known = committed;
            }
        }
    }

    fn check(
        &mut self,
        world: World,
        node: NodeId,
        id: u64,
        replicas: &Replicas,
        shard: u32,
    ) -> Result<(), String> {
        let replica = replicas.replica(shard);
        let holding = self.holdings.entry((id, shard)).or_default();
        let stage = match &replica {
            Some(replica) if replica.is_arriving() => Stage::Arriving,
            Some(_) => Stage::Complete,
            None if replicas.has_state(shard) => Stage::Closed,
            None => Stage::Absent,
        };
        holding.check_log(replicas, shard, stage)?;
        holding.advance(world, node, shard, stage);
        let serves = replicas.route_to(shard).and_then(|route| route.local());
        if serves.is_none() {
            holding.routed_at = Some(world.time());
        } else {
            self.served_at.insert((node, shard), world.time());
        }
        if serves.is_some_and(|replica| replica.is_arriving()) {
            return Err("serves from an arriving replica".into());
        }
        let Some(committed) = self.committed.get(&shard) else {
            return Ok(());
        };
        let placement = self.map.as_ref().and_then(|map| map.shard(shard));
        // A recovery replaces its founder's replica.
        let is_recovered = placement.is_some_and(|it| it.pending_founder().is_some());
        if committed.voters.contains(&id) && stage != Stage::Complete && !is_recovered {
            return Err(format!(
                "votes in {committed:?}, with a replica that is {stage:?}"
            ));
        }
        match (placement, replica) {
            (Some(placement), Some(replica)) => check_holders(placement, committed, &replica),
            _ => Ok(()),
        }
    }
}

impl Holding {
    fn check_log(&mut self, replicas: &Replicas, shard: u32, stage: Stage) -> Result<(), String> {
        let Some(vote) = replicas.stored_vote(shard) else {
            return Ok(());
        };
        let before = std::mem::replace(&mut self.vote, vote);
        // Following a term's leader replaces the vote of that term.
        let has_changed_sides = vote.term == before.term
            && vote.voted_for != before.voted_for
            && before.voted_for.is_some()
            && !vote.committed;
        if vote.term < before.term || has_changed_sides {
            return Err(format!("had {before:?}, and now has {vote:?}"));
        }
        if [self.stage, stage] == [Stage::Arriving; 2] && vote != before && !vote.committed {
            return Err(format!("cast {vote:?} with an arriving replica"));
        }
        let highest = replicas.highest_log_index(shard).unwrap_or(0);
        if highest < self.applied {
            let applied = self.applied;
            return Err(format!(
                "has applied {applied}, but states the index {highest}"
            ));
        }
        // A snapshot is applied before the log knows of it, and is lost with a closing replica.
        if let Some(replica) = replicas.replica(shard) {
            let logged = replica.applied().index.min(replica.log_last_index());
            self.applied = self.applied.max(logged);
        }
        Ok(())
    }

    fn advance(&mut self, world: World, node: NodeId, shard: u32, stage: Stage) {
        let before = std::mem::replace(&mut self.stage, stage);
        if before == stage {
            return;
        }
        world.trace(format_args!(
            "the replica of shard {shard} on n{node} is {stage:?}"
        ));
        match (before, stage) {
            (Stage::Arriving, Stage::Complete) => {
                world.count("placement.moves");
                world.add("placement.returns", self.was_complete.into());
            }
            (Stage::Complete | Stage::Closed, Stage::Absent) => {
                world.count("placement.deletions");
                self.durable = (self.vote, self.applied);
            }
            _ => {}
        }
        self.was_complete |= stage == Stage::Complete;
    }
}

fn applied_in_first_shard(replicas: &Replicas) -> u64 {
    replicas.first().map_or(0, |first| first.applied().index)
}

fn check_holders(
    placement: &ShardPlacement,
    committed: &Configuration,
    replica: &Replica,
) -> Result<(), String> {
    // An entry that ranks below a committed one can never be committed.
    let placed_at = placement.placed_at.map(|id| (id.term, id.index));
    let [_, pending] = replica.configurations_after(committed.position.max(placed_at));
    for configuration in [committed].into_iter().chain(&pending) {
        let is_holder = |id| placement.holders.contains(id);
        if !configuration.members.iter().all(is_holder) {
            return Err(format!(
                "knows {configuration:?}, but the map has {placement:?}"
            ));
        }
    }
    Ok(())
}
