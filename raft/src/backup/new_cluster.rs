//! Turns existing shard states into the states of a new single-node cluster.
//!
//! ```text
//! state   … last entry ─► one more entry, in a new term: this node is the only member
//! log     empty, purged up to that entry; the node has voted for itself in that term
//! ```
//! The result is what a leader would leave after removing all other members and purging its log.
//! Values, versions, timestamps and log time are kept. Revisions skip those that the old cluster may
//! have issued since. The node gets a new incarnation and an unused ID.

use std::{io, sync::Arc};

use holdfast_proto::{
    Revision, ShardId, SlotRule,
    peer::{
        AppliedRecord, ClusterRecord, GroupMember, IdentityRecord, LogId, Member, Membership,
        Predecessor, RosterRecord, Vote, VoterSet,
    },
};

use super::{Founded, FoundedShard};
use crate::{
    cluster::{identity, lineage::epoch},
    error::invalid_data,
    runtime::clock::Clock,
    state::{State, record},
    storage::{Family, LogBatch, LogMark, StateBatch, Stores},
};

/// Creates a cluster with `node` as its only member in `stores`, which have no log yet. `states`
/// are the shards of one cluster in `epoch`, in order. Everything is durable on return except the
/// returned identity, which the caller must write.
pub(super) fn create_cluster(
    stores: &Stores,
    states: Vec<Arc<State>>,
    epoch: u64,
    slot_rule: SlotRule,
    predecessors: Vec<Predecessor>,
    node: Member,
    clock: &Clock,
) -> io::Result<(IdentityRecord, Founded)> {
    let old = states.first().ok_or_else(no_data)?.roster();
    let member = Member {
        id: old.next_id.max(1),
        incarnation: identity::random_id(),
        ..node
    };
    let roster = RosterRecord {
        next_id: member.id + 1,
        members: vec![member.clone()],
        voters: vec![member.id],
        version: old.version + 1,
        removed: Vec::new(),
        placement: None,
    };
    let cluster = ClusterRecord {
        cluster_id: identity::random_cluster_id(),
        epoch: epoch::after(epoch, clock.wall_ms()),
        shards: u32::try_from(states.len()).map_err(io::Error::other)?,
        node_id: member.id,
        founder: false,
        caught_up: true,
        roster: Some(roster),
        predecessors,
        hash_tags: slot_rule.uses_hash_tags(),
        redis_slots: slot_rule == SlotRule::Redis,
    };
    let founded = Founded {
        name: member.name.clone(),
        cluster_id: cluster.cluster_id.clone(),
        epoch: cluster.epoch,
        shards: states
            .iter()
            .map(|state| shard_of(state))
            .collect::<io::Result<_>>()?,
    };

    let revision = first_revision(&founded.shards, epoch, clock)?;

    let mut log = LogBatch::default();
    let owner = ClusterRecord {
        cluster_id: cluster.cluster_id.clone(),
        node_id: member.id,
        ..Default::default()
    };
    log.set_mark(0, LogMark::Cluster, record::encode(&owner));
    for state in states {
        let last = rewrite_state(&state, &cluster, &member, revision)?;
        begin_log(&mut log, state.shard(), last, member.id);
    }
    crate::runtime::failpoint!("new_cluster.states_written");
    stores.open_log()?.write(log, true)?;
    crate::runtime::failpoint!("new_cluster.log_written");
    let identity = IdentityRecord {
        name: member.name,
        incarnation: member.incarnation,
        cluster: Some(cluster),
        ..Default::default()
    };
    Ok((identity, founded))
}

/// Returns the revision at which all shards of the cluster in `epoch` continue.
fn first_revision(shards: &[FoundedShard], epoch: u64, clock: &Clock) -> io::Result<Revision> {
    let highest = shards.iter().map(|shard| shard.revision).max().unwrap_or(0);
    let log_time = shards.iter().map(|shard| shard.log_time).max().unwrap_or(0);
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

/// Durably makes `member` the state's only member, and advances the state to `revision`. Returns the
/// log ID given to that change.
fn rewrite_state(
    state: &State,
    cluster: &ClusterRecord,
    member: &Member,
    revision: Revision,
) -> io::Result<LogId> {
    let applied = state.applied_record();
    let last = applied.last_applied.ok_or_else(no_data)?;
    let entry = LogId {
        term: last.term + 1,
        index: last.index + 1,
    };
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
        ..AppliedRecord::clone(&applied)
    };
    let owner = ClusterRecord {
        cluster_id: cluster.cluster_id.clone(),
        ..Default::default()
    };
    let roster = cluster.roster.clone().unwrap_or_default();
    let mut batch = StateBatch::default();
    batch.put(Family::System, record::APPLIED, record::encode(&applied));
    batch.put(Family::System, record::ROSTER, record::encode(&roster));
    batch.put(Family::System, record::CLUSTER, record::encode(&owner));
    // The majority that this state diverged from no longer exists.
    batch.delete(Family::System, record::DIVERGED);
    let generation = state.generation();
    let store = &generation.store;
    store.write(batch)?;
    store.flush()?;
    Ok(entry)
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
