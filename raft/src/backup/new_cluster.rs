//! Turns existing shard states into the states of a new single-node cluster.
//!
//! ```text
//! state   … last entry ─► one more entry, in a new term: this node is the only member
//! log     empty, purged up to that entry; the node has voted for itself in that term
//! ```
//! The result is what a leader would leave after removing all other members and purging its log.
//! Values, versions, timestamps and log time are kept. Revisions skip those that the old cluster may
//! have issued since. The node gets a new incarnation and an unused ID.
//!
//! A shard map keeps its settings. Each shard is placed on this node or, if it lacks the state, on none.

use std::{io, sync::Arc};

use holdfast_proto::{
    Revision, ShardId, SlotRule,
    peer::{
        AppliedRecord, ClusterRecord, GroupMember, IdentityRecord, LogId, Member, Membership,
        Predecessor, RosterRecord, ShardMap, ShardPlacement, UpstreamRecord, Vote, VoterSet,
    },
    timeline::Millis,
};

use super::{Founded, FoundedShard};
use crate::{
    cluster::{identity, lineage::epoch},
    error::invalid_data,
    runtime::clock::Clock,
    state::{State, record},
    storage::{Family, LogBatch, LogMark, StateBatch, Stores},
};

/// The data of the cluster from which a new one is created.
pub(super) struct OldCluster {
    pub(super) cluster_id: String,
    /// By shard. With a map, all but shard 0 may be missing.
    pub(super) states: Vec<Option<Arc<State>>>,
    /// It may be for another shard count, after `reshard`.
    pub(super) map: Option<ShardMap>,
    /// The new map keeps the pause of `map`, for a restore that goes on once the nodes run.
    pub(super) keeps_pause: bool,
    pub(super) epoch: u64,
    pub(super) slot_rule: SlotRule,
}

/// The change that makes a member the only one of a shard.
pub(super) struct SoleVoter<'a> {
    pub(super) cluster_id: &'a str,
    pub(super) member: &'a Member,
    pub(super) roster: &'a RosterRecord,
    pub(super) entry: LogId,
    pub(super) revision: Revision,
    /// Replaces the state's own record of the upstreams.
    pub(super) upstreams: Option<&'a [UpstreamRecord]>,
}

/// Creates a cluster with `node` as its only member in `stores`, which have no log yet. Everything is
/// durable on return except the returned identity, which the caller must write.
pub(super) fn create_cluster(
    stores: &Stores,
    old: OldCluster,
    predecessors: Vec<Predecessor>,
    node: Member,
    clock: &Clock,
) -> io::Result<(IdentityRecord, Founded)> {
    let OldCluster {
        cluster_id,
        states,
        map,
        keeps_pause,
        epoch,
        slot_rule,
    } = old;
    let first = states.first().and_then(Option::as_ref);
    let old = first.ok_or_else(no_data)?.roster();
    let found = states
        .iter()
        .map(|state| state.as_deref().map(shard_of).transpose());
    let found: Vec<Option<FoundedShard>> = found.collect::<io::Result<_>>()?;
    let member = Member {
        id: old.next_id.max(1),
        incarnation: identity::random_id(),
        ..node
    };
    let placement = map.and_then(|old| {
        Some(ShardMap {
            paused: keeps_pause && old.paused,
            is_restoring: keeps_pause && old.is_restoring,
            ..place_on(member.id, &found, &old)?
        })
    });
    let roster = RosterRecord {
        next_id: member.id + 1,
        members: vec![member.clone()],
        voters: vec![member.id],
        version: old.version + 1,
        removed: Vec::new(),
        placement,
    };
    let cluster = ClusterRecord {
        cluster_id: identity::successor_cluster_id(&cluster_id),
        epoch: epoch::after(epoch, clock.wall_ms()),
        shards: u32::try_from(states.len()).map_err(io::Error::other)?,
        node_id: member.id,
        founder: false,
        caught_up: true,
        roster: Some(roster.clone()),
        predecessors,
        hash_tags: slot_rule.uses_hash_tags(),
        redis_slots: slot_rule == SlotRule::Redis,
    };
    let founded = Founded {
        name: member.name.clone(),
        cluster_id: cluster.cluster_id.clone(),
        epoch: cluster.epoch,
        shards: found.iter().map(|it| it.unwrap_or_default()).collect(),
    };

    let highest = |of: fn(&FoundedShard) -> u64| founded.shards.iter().map(of).max().unwrap_or(0);
    let (revision, log_time) = (highest(|it| it.revision), highest(|it| it.log_time));
    let revision = first_revision(revision, log_time, epoch, clock)?;

    write_shards(
        stores,
        states,
        &cluster.cluster_id,
        &member,
        &roster,
        revision,
    )?;
    let identity = IdentityRecord {
        name: member.name,
        incarnation: member.incarnation,
        cluster: Some(cluster),
        ..Default::default()
    };
    Ok((identity, founded))
}

/// Makes `member` the only one of each state, and then writes the logs that continue them.
fn write_shards(
    stores: &Stores,
    states: Vec<Option<Arc<State>>>,
    cluster_id: &str,
    member: &Member,
    roster: &RosterRecord,
    revision: Revision,
) -> io::Result<()> {
    let mut log = LogBatch::default();
    let owner = ClusterRecord {
        cluster_id: cluster_id.to_owned(),
        node_id: member.id,
        ..Default::default()
    };
    log.set_mark(0, LogMark::Cluster, record::encode(&owner));
    for state in states.into_iter().flatten() {
        let change = SoleVoter {
            cluster_id,
            member,
            roster,
            entry: founding_entry(&shard_of(&state)?),
            revision,
            upstreams: None,
        };
        rewrite_state(&state, &change)?;
        begin_log(&mut log, state.shard(), change.entry, member.id);
    }
    crate::runtime::failpoint!("new_cluster.states_written");
    stores.open_log()?.write(log, true)?;
    crate::runtime::failpoint!("new_cluster.log_written");
    Ok(())
}

/// Returns the map in which `member` alone holds the shards that were `found`. One shard needs no map.
fn place_on(member: u64, found: &[Option<FoundedShard>], old: &ShardMap) -> Option<ShardMap> {
    let generations = old.shards.iter().map(|shard| shard.generation);
    let generation = generations.max().unwrap_or(0) + 1;
    let place = |found: &Option<FoundedShard>| {
        let holders = Vec::from_iter(found.map(|_| member));
        ShardPlacement {
            generation,
            placed_generation: generation,
            placed_at: found.as_ref().map(founding_entry),
            voters: holders.clone(),
            placed_voters: holders.clone(),
            holders,
            ..ShardPlacement::default()
        }
    };
    let others = found.iter().skip(1).map(place);
    (found.len() > 1).then(|| ShardMap {
        version: old.version + 1,
        replicas: old.replicas,
        region_copies: old.region_copies,
        paused: false,
        is_restoring: false,
        leaving: Vec::new(),
        shards: [ShardPlacement::default()]
            .into_iter()
            .chain(others)
            .collect(),
    })
}

fn founding_entry(shard: &FoundedShard) -> LogId {
    LogId {
        term: shard.last_applied.term + 1,
        index: shard.last_applied.index + 1,
    }
}

/// Returns the revision at which to continue data that had reached `highest` at `log_time` in `epoch`.
pub(super) fn first_revision(
    highest: Revision,
    log_time: Millis,
    epoch: u64,
    clock: &Clock,
) -> io::Result<Revision> {
    epoch::first_revision(highest, log_time, epoch, clock.wall_ms()).ok_or_else(|| {
        invalid_data(format!(
            "revision {highest} is too high to continue from; export the keys and import them into a new cluster"
        ))
    })
}

fn shard_of(state: &State) -> io::Result<FoundedShard> {
    let applied = state.applied_record();
    Ok(FoundedShard {
        revision: applied.revision,
        last_applied: applied.last_applied.ok_or_else(no_data)?,
        log_time: applied.log_time_ms,
    })
}

fn no_data() -> io::Error {
    invalid_data("no cluster data found")
}

/// Durably applies `change` to the state's store. The `State` itself does not see it.
pub(super) fn rewrite_state(state: &State, change: &SoleVoter<'_>) -> io::Result<()> {
    let &SoleVoter {
        member,
        entry,
        revision,
        ..
    } = change;
    let applied = state.applied_record();
    let membership = Membership {
        configs: vec![VoterSet {
            ids: vec![member.id],
        }],
        members: vec![GroupMember {
            id: member.id,
            member: Some(member.clone()),
        }],
    };
    let applied = AppliedRecord {
        last_applied: Some(entry),
        membership_log_id: Some(entry),
        membership: Some(membership),
        revision,
        // Any key may have changed in the skipped revisions, so older leases and `unchanged_since`
        // comparisons must fail.
        unfenced_revision: revision,
        upstreams: change.upstreams.unwrap_or(&applied.upstreams).to_vec(),
        ..AppliedRecord::clone(&applied)
    };
    let owner = ClusterRecord {
        cluster_id: change.cluster_id.to_owned(),
        ..Default::default()
    };
    let mut roster = change.roster.clone();
    if state.shard() != 0 {
        roster.placement = None;
    }
    let mut batch = StateBatch::default();
    batch.put(Family::System, record::APPLIED, record::encode(&applied));
    batch.put(Family::System, record::ROSTER, record::encode(&roster));
    batch.put(Family::System, record::CLUSTER, record::encode(&owner));
    // The majority that this state diverged from no longer exists.
    batch.delete(Family::System, record::DIVERGED);
    let generation = state.generation();
    let store = &generation.store;
    store.write(batch)?;
    store.flush()
}

fn begin_log(log: &mut LogBatch, shard: ShardId, last: LogId, node_id: u64) {
    let vote = Vote {
        term: last.term,
        voted_for: Some(node_id),
        committed: true,
    };
    log.set_mark(shard, LogMark::Vote, record::encode(&vote));
    log.set_mark(shard, LogMark::Purged, record::encode(&last));
    log.set_mark(shard, LogMark::Committed, record::encode(&last));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_is_rebuilt_for_any_shard_count() {
        let shard = ShardPlacement {
            generation: 8,
            voters: vec![1, 2, 3],
            ..ShardPlacement::default()
        };
        let old = ShardMap {
            version: 20,
            replicas: 3,
            region_copies: 2,
            paused: true,
            is_restoring: true,
            leaving: vec![2],
            shards: vec![ShardPlacement::default(), shard],
        };
        let held = Some(FoundedShard::default());
        assert_eq!(place_on(7, &[held], &old), None);

        let map = place_on(7, &[held, None, held], &old).unwrap();
        assert_eq!((map.version, map.replicas, map.region_copies), (21, 3, 2));
        assert!(!map.paused && !map.is_restoring && map.leaving.is_empty());
        assert!(
            map.placements()
                .all(|(_, it)| it.generation == 9 && !it.is_moving())
        );
        assert!(map.shards[1].holders.is_empty());
        assert_eq!(map.shards[2].voters, [7]);
        assert_eq!(map.shards[2].placed_at, Some(LogId { term: 1, index: 1 }));
    }
}
