//! Defines the writes that the workloads make, and checks a crashed cluster against them.
//!
//! Writes are numbered from 1 and made one at a time, so the data must equal the result of all
//! acknowledged writes and perhaps the next one.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use bytes::Bytes;
use holdfast_proto::{
    Key, ShardId,
    peer::{Delete, IncompleteRecord, Vote, command::Op},
    v1::RequestId,
};
use rand::{RngExt as _, SeedableRng as _, distr::Alphanumeric, rngs::StdRng};

use super::{
    Checked,
    cluster::{Cluster, block_on, name},
    workloads::Workload,
};
use crate::{
    Replicas, Stores,
    cluster::identity::{IdentityFile, STAGING_DIR, read_identity},
    runtime::failpoint::mark,
    state::{
        State,
        hash::{self, HashSum},
        record,
    },
    storage::LogMark,
    tests::group::set,
};

const KEYS: u64 = 23;

/// The acknowledgements that the workload had received before the crash.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Acknowledged {
    pub(super) writes: u64,
    /// A node, and the term in which it granted a vote for shard 0.
    vote: Option<(usize, u64)>,
    pub(super) is_finished: bool,
}

impl Acknowledged {
    pub(super) fn observe(&mut self, mark: &str) {
        match mark.split(' ').collect::<Vec<_>>()[..] {
            ["written", number] => self.writes = number.parse().unwrap(),
            ["voted", node, term] => {
                self.vote = Some((node.parse().unwrap(), term.parse().unwrap()));
            }
            ["finished"] => self.is_finished = true,
            _ => {}
        }
    }
}

/// Makes the next `count` writes after `writes`, and marks each acknowledgement.
pub(super) async fn write(cluster: &Cluster, writes: &mut u64, count: u64) -> Checked {
    for number in *writes + 1..=*writes + count {
        let (shard, key) = locate(number, cluster.shards);
        let op = match value(number) {
            Some(value) => set(&key, &value),
            None => Op::Delete(Delete { key: key.into() }),
        };
        let id = RequestId {
            client: Bytes::from_static(&[1; 16]),
            seq: number,
            done_below: number,
        };
        cluster.write(shard, op, Some(id)).await?;
        mark(&format!("written {number}"));
        *writes = number;
    }
    Ok(())
}

/// Restarts the crashed cluster in `root`, as an operator would, and checks its data.
pub(super) fn verify(workload: Workload, root: &Path, acknowledged: Acknowledged) -> Checked {
    let mut cluster = workload.cluster(root)?;
    if matches!(workload, Workload::Restore | Workload::Recover) {
        complete_command(workload, root, &cluster.data_dir(0), acknowledged)?;
    }
    for node in cluster.nodes() {
        check_stores(&cluster, workload, node, acknowledged)
            .map_err(|error| format!("{}: {error}", name(node)))?;
    }
    block_on(async {
        let result = restart(&mut cluster, workload, acknowledged.writes).await;
        cluster.stop_all().await;
        result
    })
}

/// Returns the shard and the key of a write.
fn locate(number: u64, shards: u32) -> (ShardId, String) {
    let key = (number % KEYS) as u32;
    (key % shards, format!("key-{key}"))
}

/// Returns `None` for a delete. The large values go to blob files.
fn value(number: u64) -> Option<String> {
    let len = if number.is_multiple_of(3) {
        12_000
    } else {
        200
    };
    let letters = StdRng::seed_from_u64(number).sample_iter(Alphanumeric);
    (!number.is_multiple_of(7)).then(|| letters.take(len).map(char::from).collect())
}

/// Returns the numbers of writes, up to `last`, after which a shard has exactly this state's data.
fn matching_prefixes(state: &State, shards: u32, last: u64) -> Checked<Vec<u64>> {
    let is_here = |(shard, key): (ShardId, String)| (shard == state.shard()).then_some(key);
    let mut stored = BTreeMap::new();
    for key in (0..KEYS).filter_map(|number| is_here(locate(number, shards))) {
        let value = read(state, &key)?;
        stored.extend(value.map(|value| (key, value)));
    }
    let (mut expected, mut matching) = (BTreeMap::new(), Vec::new());
    for number in 0..=last {
        if let Some(key) = is_here(locate(number, shards)).filter(|_| number > 0) {
            match value(number) {
                Some(value) => expected.insert(key, Bytes::from(value)),
                None => expected.remove(&key),
            };
        }
        matching.extend((expected == stored).then_some(number));
    }
    Ok(matching)
}

fn read(state: &State, key: &str) -> Checked<Option<Bytes>> {
    let view = state.get(&Key::new(key.to_owned())?)?;
    Ok(view.and_then(|view| view.value()))
}

/// Checks that an interrupted restore or recovery left a node that starts with complete data or
/// refuses to start, and runs the command again if necessary.
fn complete_command(
    workload: Workload,
    root: &Path,
    data_dir: &Path,
    acknowledged: Acknowledged,
) -> Checked {
    let cluster = read_identity(data_dir)?.and_then(|identity| identity.cluster);
    let is_recovery = workload == Workload::Recover;
    let is_committed = cluster
        .as_ref()
        .is_some_and(|cluster| !is_recovery || !cluster.predecessors.is_empty());
    if acknowledged.is_finished && !is_committed {
        return Err("the command succeeded, but its result is lost".into());
    }
    let parts = [STAGING_DIR, "log", "state"];
    let has_data = is_recovery || parts.iter().any(|part| data_dir.join(part).exists());
    if cluster.is_none() && has_data && IdentityFile::open(Some(data_dir), &name(0)).is_ok() {
        return Err("the node starts on a half-built data directory".into());
    }
    // An operator who cannot tell how far a recovery came may also just start the node.
    if cluster.is_none() || is_recovery && !acknowledged.is_finished && super::rng().random() {
        workload.run(root, acknowledged.writes)?;
    }
    Ok(())
}

/// Checks the stores before a replay of the log can hide anything.
fn check_stores(
    cluster: &Cluster,
    workload: Workload,
    node: usize,
    acknowledged: Acknowledged,
) -> Checked {
    let stores = cluster.stores(node)?;
    // Opening the log creates it, and a node refuses a log that is older than its identity.
    let has_identity = read_identity(&cluster.data_dir(node))?.is_some();
    let may_drop = has_identity && matches!(workload, Workload::Moved | Workload::Founded);
    for shard in 0..cluster.shards {
        let is_dropped = may_drop && is_dropped(&stores, shard)?;
        if is_dropped || !stores.has_state(shard)? {
            continue;
        }
        let state = State::unloaded(&stores, shard, 1 << 20)?;
        // It serves nothing, and the restart checks that it gets the data back.
        if state.is_discarded() {
            continue;
        }
        check_hash(&state)?;
        if matching_prefixes(&state, cluster.shards, acknowledged.writes + 1)?.is_empty() {
            return Err(format!("the flushed state of shard {shard} matches no log prefix").into());
        }
    }
    if let Some((_, term)) = acknowledged.vote.filter(|(voter, _)| *voter == node) {
        let vote = stores.open_log()?.mark(0, LogMark::Vote)?;
        let vote: Option<Vote> = record::decode_optional("vote", vote)?;
        if vote.is_none_or(|vote| vote.term < term) {
            return Err(format!("the vote granted in term {term} is lost").into());
        }
    }
    Ok(())
}

/// Returns true if a shard's files are to be deleted. Checks that a marked log kept its vote and index.
fn is_dropped(stores: &Stores, shard: ShardId) -> Checked<bool> {
    let log = stores.open_log()?;
    let mark = log.mark(shard, LogMark::Incomplete)?;
    let Some(mark) = record::decode_optional::<IncompleteRecord>("mark", mark)? else {
        return Ok(false);
    };
    if mark.highest_index == 0 || log.mark(shard, LogMark::Vote)?.is_none() {
        return Err(format!("shard {shard} has forgotten its vote or its index").into());
    }
    if mark.is_dropped && log.bounds(shard)?.is_some() {
        return Err(format!("the log of the dropped shard {shard} has entries").into());
    }
    Ok(mark.is_dropped)
}

/// Returns the hash of a state's records. It equals the stored hash only if all column families
/// were flushed at the same log index.
fn check_hash(state: &State) -> Checked<u64> {
    let (applied, actual) = (state.applied_record(), HashSum::of(&*state.store())?.0);
    if applied.hash_version == hash::VERSION && applied.hash_sum != actual {
        let shard = state.shard();
        return Err(format!("the records of shard {shard} do not match its state hash").into());
    }
    Ok(actual)
}

async fn restart(cluster: &mut Cluster, workload: Workload, writes: u64) -> Checked {
    // Any majority must have the acknowledged writes. Forming a cluster takes all nodes.
    let nodes = cluster.nodes();
    let late = (nodes.len() > 2 && writes > 0).then(|| super::rng().random_range(nodes.clone()));
    for node in nodes.filter(|node| Some(*node) != late) {
        cluster.start(node).await?;
    }
    if workload == Workload::Founded {
        super::founding::finish_founding(cluster).await?;
    }
    // This also decides the write that was in flight.
    for shard in 0..cluster.shards {
        cluster.write(shard, set("probe", "value"), None).await?;
    }
    if let Some(node) = late {
        cluster.start(node).await?;
    }
    cluster.settle().await?;

    for replicas in cluster.running() {
        let name = &replicas.options().name;
        for replica in replicas.held().iter() {
            let (shard, state) = (replica.shard(), replica.state());
            let prefixes = matching_prefixes(state, cluster.shards, writes + 1)?;
            if prefixes.last().is_none_or(|last| *last < writes) {
                return Err(format!(
                    "an acknowledged write is lost: shard {shard} of {name} is as after writes {prefixes:?} of {writes}"
                )
                .into());
            }
        }
        if workload == Workload::Migrate {
            check_release_keys(replicas)?;
        }
    }
    for shard in 0..cluster.shards {
        check_replicas_agree(cluster, shard).await?;
    }
    Ok(())
}

/// Compares the replicas at one log index, because the leader's sweeps keep changing the shard.
async fn check_replicas_agree(cluster: &Cluster, shard: ShardId) -> Checked {
    let replicas = || cluster.running().filter_map(|node| node.replica(shard));
    let indexes = || BTreeSet::from_iter(replicas().map(|replica| replica.applied().index));
    let attempt = async || {
        let before = indexes();
        let hashes = replicas().map(|replica| check_hash(replica.state()));
        let hashes: Checked<BTreeSet<u64>> = hashes.collect();
        (before.len() == 1 && indexes() == before).then_some(hashes)
    };
    if cluster.until("one log index", attempt).await??.len() > 1 {
        return Err(format!("the replicas of shard {shard} differ").into());
    }
    Ok(())
}

/// Checks the keys that `tests/fixtures/README.md` describes.
fn check_release_keys(replicas: &Replicas) -> Checked {
    for number in 0..600 {
        let key = format!("k/{{t{}}}/{number}", number % 7);
        let route = replicas.route(key.as_bytes()).ok_or("not a member")?;
        let replica = route.local().ok_or("no replica")?;
        if read(replica.state(), &key)? != Some(key.repeat(9).into()) {
            return Err(format!("the release's key {key} is lost").into());
        }
    }
    Ok(())
}
