//! Reads the shards that this node had in the cluster's predecessors, from its `epoch-N` directories.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use holdfast_proto::{
    ShardId,
    peer::{Entry, ShardCopy},
};
use parking_lot::Mutex;

use super::{BUDGET, position};
use crate::{
    backup::salvage::{apply_log, copy_state, open_complete},
    cluster::{identity::read_identity, local::LocalNode},
    error::invalid_data,
    state::{State, record},
    storage::{Engine, LogStore, Stores, copies::KeptCopies},
    transport::Acknowledged,
};

/// An epoch's directory and its number.
type Epoch = (PathBuf, u64);

/// All methods block.
pub(in crate::backup) struct EpochArchive {
    local: Arc<LocalNode>,
    /// What each directory has of a shard, which never changes. The lock also keeps a database from being
    /// opened twice.
    known: Mutex<BTreeMap<(PathBuf, ShardId), Option<ShardCopy>>>,
}

impl EpochArchive {
    pub(super) fn new(local: Arc<LocalNode>) -> Self {
        Self {
            local,
            known: Mutex::default(),
        }
    }

    /// Returns the newest complete copy of each of these shards that has one, and its directory.
    pub(super) fn find(
        &self,
        shards: &[ShardId],
    ) -> io::Result<BTreeMap<ShardId, (PathBuf, ShardCopy)>> {
        let (mut known, mut newest) = (self.known.lock(), BTreeMap::new());
        for (dir, epoch) in self.epochs()? {
            let is_new = |shard: &ShardId| !known.contains_key(&(dir.clone(), *shard));
            let new: Vec<ShardId> = shards.iter().copied().filter(is_new).collect();
            // An error must not pass for the lack of a source, which may make the shard start empty.
            let copies = describe(&dir, epoch, &new).map_err(|error| {
                let dir = dir.display();
                invalid_data(format!(
                    "cannot read {dir}: {error}; move it away to do without it"
                ))
            })?;
            known.extend(
                new.into_iter()
                    .map(|shard| (dir.clone(), shard))
                    .zip(copies),
            );
            for &shard in shards {
                if let Some(&Some(copy)) = known.get(&(dir.clone(), shard)) {
                    newest.insert(shard, (dir.clone(), copy));
                }
            }
        }
        Ok(newest)
    }

    /// Copies the newest state of a shard into `new`, which is in `work`, and applies its whole log.
    pub(super) fn salvage(
        &self,
        shard: ShardId,
        new: &Stores,
        work: &Path,
    ) -> io::Result<Arc<State>> {
        let found = self.find(&[shard])?.remove(&shard);
        let (dir, _) = found.ok_or_else(|| invalid_data("no `epoch-N` directory has the shard"))?;
        let _alone = self.known.lock();
        let old = Stores::open(Engine::Rocksdb, &dir, BUDGET)?;
        let state = copy_state(old.open_state(shard)?.as_ref(), shard, new, work)?;
        apply_log(&state, old.open_log()?.as_ref(), &|_, _| {})?;
        Ok(state)
    }

    /// Lists the directories of the cluster's predecessors, oldest first.
    fn epochs(&self) -> io::Result<Vec<Epoch>> {
        let cluster = self.local.identity().record().cluster;
        let (Some(data_dir), Some(cluster)) = (self.local.durable_dir(), cluster) else {
            return Ok(Vec::new());
        };
        let mut epochs = Vec::new();
        for dir in KeptCopies::find(data_dir)?.epochs {
            if let Some(old) = read_identity(&dir)?.and_then(|identity| identity.cluster)
                && cluster
                    .predecessors
                    .iter()
                    .any(|it| it.cluster_id == old.cluster_id)
            {
                epochs.push((dir, old.epoch));
            }
        }
        Ok(epochs)
    }
}

fn describe(dir: &Path, epoch: u64, shards: &[ShardId]) -> io::Result<Vec<Option<ShardCopy>>> {
    if shards.is_empty() {
        return Ok(Vec::new());
    }
    let stores = Stores::open(Engine::Rocksdb, dir, BUDGET)?;
    let (log, acknowledged) = (stores.open_log()?, Acknowledged::default());
    acknowledged.read(dir)?;
    let mut copies = Vec::new();
    for &shard in shards {
        let state = open_complete(&stores, log.as_ref(), shard)?;
        let furthest = acknowledged.furthest(shard).unwrap_or(0);
        let copy = state.map(|state| copy_of(&state, log.as_ref(), epoch, furthest));
        copies.push(copy.transpose()?);
    }
    Ok(copies)
}

fn copy_of(state: &State, log: &dyn LogStore, epoch: u64, furthest: u64) -> io::Result<ShardCopy> {
    let (applied, last) = (state.applied_record(), log.last(state.shard())?);
    let last: Option<Entry> = record::decode_optional("log entry", last.map(|(_, entry)| entry))?;
    let logged = last.and_then(|entry| entry.log_id);
    let last = std::cmp::max_by_key(logged, applied.last_applied, |id| position(*id));
    Ok(ShardCopy {
        epoch,
        last,
        log_time_ms: applied.log_time_ms,
        missing_entries: furthest.saturating_sub(position(last).1),
    })
}
