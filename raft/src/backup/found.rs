//! States become the states of another cluster, which has one node.
//!
//! ```text
//! state   … last entry ─► one more, as of a new term: this node alone is the cluster
//! log     empty, purged up to that entry; the vote is this node's own for that term
//! ```
//! It is what a leader would leave that had removed everybody else and then purged its log. Values,
//! versions and instants stay, and so does log time. The node is a new member, of another
//! incarnation, with an id that nobody had.

use std::{io, sync::Arc, time::Duration};

use holdfast_proto::{
    ShardId,
    peer::{
        AppliedRecord, ClusterRecord, GroupMember, IdentityRecord, LogId, Member, Membership,
        RosterRecord, Vote, VoterSet,
    },
};

use super::{Founded, FoundedShard};
use crate::{
    cluster::{identity, identity::draw},
    runtime::clock::Clock,
    state::{State, record},
    storage::{Family, LogBatch, LogMark, StateBatch, Stores},
};

/// A new cluster of the states in `stores`, which have no log yet: they are all of one cluster, by
/// number, and were in `epoch`. `node` is who shall be its first one, as far as it is known. Durable
/// on return, but for the identity that is answered.
pub(super) fn found(
    stores: &Stores,
    states: Vec<Arc<State>>,
    epoch: u64,
    node: Member,
    clock: &Clock,
) -> io::Result<(IdentityRecord, Founded)> {
    let old = states.first().ok_or_else(no_data)?.roster();
    let member = Member {
        id: old.next_id.max(1),
        incarnation: draw(),
        ..node
    };
    let roster = RosterRecord {
        next_id: member.id + 1,
        members: vec![member.clone()],
        voters: vec![member.id],
        version: old.version + 1,
        removed: Vec::new(),
    };
    let cluster = ClusterRecord {
        cluster_id: identity::draw_cluster_id(),
        epoch: epoch_after(epoch, clock),
        shards: u32::try_from(states.len()).map_err(io::Error::other)?,
        node_id: member.id,
        founder: false,
        caught_up: true,
        roster: Some(roster),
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

    let mut log = LogBatch::default();
    let owner = ClusterRecord {
        cluster_id: cluster.cluster_id.clone(),
        node_id: member.id,
        ..Default::default()
    };
    log.set_mark(0, LogMark::Cluster, record::encode(&owner));
    for state in states {
        let last = make_it_the_clusters(&state, &cluster, &member)?;
        begin_log(&mut log, state.shard(), last, member.id);
    }
    stores.open_log()?.write(log, true)?;
    let identity = IdentityRecord {
        name: member.name,
        incarnation: member.incarnation,
        cluster: Some(cluster),
        ..Default::default()
    };
    Ok((identity, founded))
}

/// Later than any that a token may be from: one snapshot may be restored more than once, and what
/// was written in between has been seen as well.
fn epoch_after(epoch: u64, clock: &Clock) -> u64 {
    let now = Duration::from_millis(clock.wall_ms());
    now.as_secs().max(epoch + 1)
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
    io::Error::new(io::ErrorKind::InvalidData, "no cluster data found")
}

/// Durable on return. Answers the id of the entry that says so.
fn make_it_the_clusters(
    state: &State,
    cluster: &ClusterRecord,
    member: &Member,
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
    // There is no majority any more that it could differ from.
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
