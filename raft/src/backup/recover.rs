//! Makes a surviving node the first member of a new cluster, keeping all of its data.
//!
//! An acknowledged write may survive only in this log, and this node may not know that it was
//! committed, so the whole log is applied. Unacknowledged writes may take effect too, as they can
//! after any election.
//!
//! With placement, the new cluster starts with the shards that this node has. The others have no holder
//! until `shards` recovers them.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use holdfast_proto::{
    ShardId,
    peer::{ClusterRecord, IdentityRecord, Member, Predecessor, RecoverySource},
};

use super::{
    FoundError, Founded, ProgressFn,
    new_cluster::{OldCluster, create_cluster},
    salvage::{apply_log, copy_state, open_complete},
    staging,
};
use crate::{
    cluster::{
        identity::{LOCK, STAGING_DIR, lock, read_identity},
        lineage::directory,
    },
    error::invalid_data,
    runtime::clock::Clock,
    state::{State, owner, record},
    storage::{Budget, Engine, LogMark, LogStore, Stores},
    transport::Acknowledged,
};

/// The number of consecutive recoveries that a cluster remembers.
const PREDECESSORS_MAX: usize = 8;

/// The result of a recovery.
#[derive(Debug, Clone)]
pub struct Recovered {
    pub founded: Founded,
    /// The cluster that the node belonged to.
    pub old_cluster_id: String,
    /// Warnings for the operator about data that is, or may be, missing.
    pub doubts: Vec<String>,
    /// The directory that holds the node's previous data, or `None` after a dry run, which changes
    /// nothing.
    pub replaced: Option<PathBuf>,
}

/// Whether a recovery is carried out or is a dry run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    CarriedOut,
    Tried,
}

/// How a recovered cluster relates to the cluster that the node belonged to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lineage {
    /// It supersedes that cluster, whose nodes go out of service when they learn of it. If it finds
    /// that it was made from a copy of a node that still runs, it becomes a fork.
    Successor,
    /// It is independent, and that cluster can keep running.
    Fork,
}

/// The result of a recovery, and its effect on the other members. A fork has no effect on them.
#[derive(Debug, Clone)]
pub struct RecoveryReport {
    pub recovered: Recovered,
    /// The names of the learners, which rejoin by themselves.
    pub rejoining: Vec<String>,
    /// The names of the voters, which stay out of service until an operator lets them rejoin.
    pub fenced: Vec<String>,
    /// The data directory is not the one in which the node ran, so the node itself may still exist.
    pub is_copy: bool,
    /// With placement, the shards that the node lacks. They are unavailable until they are recovered.
    pub missing_shards: Vec<ShardId>,
}

/// Makes the node in `data_dir` a single-node cluster that includes every entry in its log and
/// supersedes its previous cluster.
pub fn recover(
    data_dir: &Path,
    recovery: Recovery,
    clock: &Clock,
    progress: impl ProgressFn,
) -> Result<Recovered, FoundError> {
    let report = recover_as(data_dir, Lineage::Successor, recovery, clock, progress)?;
    Ok(report.recovered)
}

/// Like [`recover`], with a choice of lineage.
pub fn recover_as(
    data_dir: &Path,
    lineage: Lineage,
    recovery: Recovery,
    clock: &Clock,
    progress: impl ProgressFn,
) -> Result<RecoveryReport, FoundError> {
    let failed = |error| FoundError::io(data_dir, error);
    if !data_dir.is_dir() {
        let message = format!("data directory {} does not exist", data_dir.display());
        return Err(FoundError::Refused(message));
    }
    let _lock = lock(data_dir)?;
    staging::undo(data_dir).map_err(failed)?;
    let identity = read_identity(data_dir).map_err(failed)?;
    if identity
        .as_ref()
        .is_some_and(|identity| identity.cluster.is_none() && identity.superseded.is_some())
    {
        return Err(FoundError::Refused(format!(
            "this node has set its data aside and has not joined the recovered cluster yet. Do not delete {}: its previous data is in the subdirectory `epoch-N`. If the recovered cluster is lost too, copy that subdirectory and recover the copy",
            data_dir.display()
        )));
    }
    let Some((identity, cluster)) = identity.and_then(|identity| {
        let cluster = identity.cluster.clone()?;
        Some((identity, cluster))
    }) else {
        let message = format!(
            "data directory {} does not belong to a cluster member; there is nothing to recover",
            data_dir.display()
        );
        return Err(FoundError::Refused(message));
    };
    staging::begin(data_dir).map_err(failed)?;
    let recovered = build(
        data_dir,
        &identity,
        &cluster,
        (lineage, recovery),
        clock,
        &progress,
    );
    if recovered.is_err() || recovery == Recovery::Tried {
        staging::undo(data_dir).map_err(failed)?;
    }
    recovered.map_err(failed)
}

fn build(
    data_dir: &Path,
    identity: &IdentityRecord,
    cluster: &ClusterRecord,
    (lineage, recovery): (Lineage, Recovery),
    clock: &Clock,
    progress: &impl ProgressFn,
) -> io::Result<RecoveryReport> {
    let open = |dir: &Path| Stores::open(Engine::Rocksdb, dir, Budget::default());
    let (old, new) = (open(data_dir)?, open(&data_dir.join(STAGING_DIR))?);
    let mut doubts = doubts_about(data_dir, identity, cluster);
    let states = salvage_states(data_dir, old, &new, cluster, &mut doubts, progress)?;
    let missing_shards = (0..).zip(&states).filter(|(_, state)| state.is_none());
    let missing_shards = missing_shards.map(|(shard, _)| shard).collect();
    let first = states.first().and_then(Option::as_ref);
    let in_state = first.map(|state| state.roster()).unwrap_or_default();
    let joined_with = cluster.roster.as_ref().and_then(|it| it.placement.clone());

    let known = cluster.roster.iter().flat_map(|roster| &roster.members);
    let me = in_state.members.iter().chain(known);
    let me = me.into_iter().find(|member| member.id == cluster.node_id);
    let is_copy = directory::is_copy(&data_dir.join(LOCK)) || is_younger(data_dir, &states);
    let node = Member {
        name: identity.name.clone(),
        learner_only: false,
        ..me.cloned().unwrap_or_default()
    };
    let (mut former, mut predecessors) = (Vec::<Member>::new(), Vec::new());
    if lineage == Lineage::Successor {
        former.clone_from(&in_state.members);
        former.retain(|member| member.id != cluster.node_id);
        let source = RecoverySource {
            member: Some(Member {
                id: cluster.node_id,
                incarnation: identity.incarnation,
                ..node.clone()
            }),
            voters: in_state.voters.clone(),
            is_copy,
            ..Default::default()
        };
        predecessors = predecessors_after(cluster, former.clone(), source);
    }
    let names = |is_voter: bool| -> Vec<String> {
        let members = former.iter();
        let members = members.filter(|member| in_state.voters.contains(&member.id) == is_voter);
        members.map(|member| member.name.clone()).collect()
    };
    let old = OldCluster {
        cluster_id: cluster.cluster_id.clone(),
        keeps_pause: false,
        states,
        map: in_state.placement.clone().or(joined_with),
        epoch: latest_epoch(identity, cluster),
        slot_rule: cluster.slot_rule(),
    };
    let (founder, founded) = create_cluster(&new, old, predecessors, node, clock)?;
    drop(new);
    let replaced = match recovery {
        Recovery::CarriedOut => staging::commit(data_dir, &founder)?,
        Recovery::Tried => None,
    };
    Ok(RecoveryReport {
        recovered: Recovered {
            founded,
            old_cluster_id: cluster.cluster_id.clone(),
            doubts,
            replaced: replaced.map(|name| data_dir.join(name)),
        },
        rejoining: names(false),
        fenced: names(true),
        is_copy,
        missing_shards,
    })
}

/// Returns the warnings that follow from the node's identity alone.
fn doubts_about(
    data_dir: &Path,
    identity: &IdentityRecord,
    cluster: &ClusterRecord,
) -> Vec<String> {
    let mut doubts = Vec::new();
    if let Some(retired) = &identity.retired {
        doubts.push(format!("the node was out of service: {}", retired.reason));
    }
    let superseded = identity.superseded.as_ref();
    if let Some(earlier) = superseded.and_then(|superseded| superseded.successor.as_ref()) {
        doubts.push(format!(
            "an earlier recovery created cluster {}. Its writes are missing here, and its members are not fenced: if they still run, there will be two clusters",
            earlier.cluster_id
        ));
    }
    if !cluster.founder && !cluster.caught_up {
        doubts.push("the node never caught up after joining".to_owned());
        if !cluster.predecessors.is_empty() {
            doubts.push(format!(
                "if {} has a subdirectory `epoch-N`, a copy of that may be more complete",
                data_dir.display()
            ));
        }
    }
    doubts
}

/// Copies each shard's state to `new`, and applies its whole log. With placement, a shard that the node
/// lacks is `None`. Closes `old`.
fn salvage_states(
    data_dir: &Path,
    old: Stores,
    new: &Stores,
    cluster: &ClusterRecord,
    doubts: &mut Vec<String>,
    progress: &impl ProgressFn,
) -> io::Result<Vec<Option<Arc<State>>>> {
    let log = old.open_log()?;
    check_owner(log.as_ref(), cluster)?;
    let acknowledged = Acknowledged::default();
    acknowledged.read(data_dir)?;

    let mut states = Vec::new();
    let mut is_placed = cluster.roster.iter().any(|it| it.placement.is_some());
    for shard in 0..cluster.shards.max(1) {
        let is_optional = shard != 0 && is_placed;
        if is_optional && open_complete(&old, log.as_ref(), shard)?.is_none() {
            states.push(None);
            continue;
        }
        let state = copy(&old, new, shard, &data_dir.join(STAGING_DIR), cluster)?;
        crate::runtime::failpoint!("recover.copied");
        if state.is_held() {
            doubts.push(format!(
                "shard {shard}: the node's state had diverged from the majority"
            ));
        }
        apply_log(&state, log.as_ref(), progress)?;
        crate::runtime::failpoint!("recover.applied");
        let last = state.applied().index;
        let elsewhere = acknowledged.furthest(shard).unwrap_or(0);
        let here = log.lost(shard).map_or(0, |lost| lost.acknowledged);
        if let Some(missing) = elsewhere.max(here).checked_sub(last).filter(|&n| n > 0) {
            doubts.push(format!(
                "shard {shard}: this node is missing at least {missing} acknowledged log entries"
            ));
        }
        is_placed |= shard == 0 && state.roster().placement.is_some();
        states.push(Some(state));
    }
    Ok(states)
}

/// Returns true if the log's directory is younger than its last entry. This reveals most copies that
/// have no marked lock file, because no tool preserves a creation time.
fn is_younger(data_dir: &Path, states: &[Option<Arc<State>>]) -> bool {
    let times = states
        .iter()
        .flatten()
        .map(|state| state.applied_record().log_time_ms);
    let written = Duration::from_millis(times.max().unwrap_or(0));
    let created = data_dir
        .join("log")
        .metadata()
        .and_then(|log| log.created());
    created.is_ok_and(|at| at.duration_since(UNIX_EPOCH).is_ok_and(|at| at > written))
}

/// Returns the predecessors of the cluster that supersedes `cluster`.
fn predecessors_after(
    cluster: &ClusterRecord,
    members: Vec<Member>,
    source: RecoverySource,
) -> Vec<Predecessor> {
    let mut predecessors = cluster.predecessors.clone();
    predecessors.push(Predecessor {
        cluster_id: cluster.cluster_id.clone(),
        members,
        source: Some(source),
    });
    let too_many = predecessors.len().saturating_sub(PREDECESSORS_MAX);
    predecessors.split_off(too_many)
}

/// Returns the latest epoch that the node knows of. The new one must be later, even if this
/// machine's clock is behind.
fn latest_epoch(identity: &IdentityRecord, cluster: &ClusterRecord) -> u64 {
    let superseded = identity.superseded.as_ref();
    let successor = superseded.and_then(|superseded| superseded.successor.as_ref());
    successor.map_or(cluster.epoch, |known| known.epoch.max(cluster.epoch))
}

fn check_owner(log: &dyn LogStore, cluster: &ClusterRecord) -> io::Result<()> {
    let owner = log.mark(0, LogMark::Cluster)?;
    let owner: Option<ClusterRecord> = record::decode_optional("log mark", owner)?;
    let is_its = match owner {
        Some(owner) => (&owner.cluster_id, owner.node_id) == (&cluster.cluster_id, cluster.node_id),
        // Logs of the first release have a vote but no owner.
        None => log.mark(0, LogMark::Vote)?.is_some(),
    };
    if is_its {
        Ok(())
    } else {
        Err(invalid_data("the log is empty or belongs to another node"))
    }
}

/// Copies a shard's state to the staging directory, so that the original stays unchanged.
fn copy(
    old: &Stores,
    new: &Stores,
    shard: ShardId,
    staging_dir: &Path,
    cluster: &ClusterRecord,
) -> io::Result<Arc<State>> {
    if !old.has_state(shard)? {
        let message = format!("the state of shard {shard} is missing");
        return Err(invalid_data(message));
    }
    let state = copy_state(old.open_state(shard)?.as_ref(), shard, new, staging_dir)?;
    if state.is_discarded() {
        return Err(invalid_data(format!(
            "this node gave up its state of shard {shard} to make room for a snapshot, which it has not installed. Recover another node, or restore a backup"
        )));
    }
    owner::claim(state.generation().store.as_ref(), &cluster.cluster_id)?;
    Ok(state)
}
