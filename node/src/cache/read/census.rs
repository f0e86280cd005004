//! Counts the keys of a database, and collects the node's figures for Redis's INFO. Nothing here
//! needs a quorum, counts as a read or starts a fetch.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::{
    database::{DATABASES, Database},
    reason,
    timeline::Millis,
    v1,
};
use holdfast_raft::{Deadline, KeyCount, Replica, ScanContent};

use super::options::{ConsistencyParams, ReadOptions};
use crate::{cache::Cache, error::Error, request::Answered};

/// Up to this size a database is scanned, because its counters include expired entries.
const SCANNED_KEYS_MAX: u64 = 10_000;
/// Records per storage read.
const SCAN_ROWS: usize = 4_096;
/// The storage reads per shard after which a scan gives up, as it may among deleted entries.
const SCAN_READS_MAX: usize = 8;
/// How long statistics wait for a follower to apply the writes that it has acknowledged.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(100);

/// The number of keys in a database.
pub(crate) struct DatabaseSize(pub(crate) u64);

impl Answered for DatabaseSize {}

/// Figures that a node knows without reading its storage.
pub(crate) struct NodeFigures {
    /// The cluster time, or the wall clock before the shards are open.
    pub(crate) now: Millis,
    /// Whether the shards are not open yet. A replica that is catching up forwards its reads.
    pub(crate) is_loading: bool,
    /// Whether writes are synced to disk before they are acknowledged.
    pub(crate) is_durable: bool,
    /// The voters besides the leader that have every acknowledged write.
    pub(crate) acknowledging_followers: usize,
    pub(crate) memory_limit: usize,
    /// Whether every key of the client's database may be evicted.
    pub(crate) evicts_all_keys: bool,
    pub(crate) expired_entries: u64,
    pub(crate) evicted_entries: u64,
}

impl Cache {
    /// Counts a database's keys, including the writes that `token` covers. Ignores grants.
    pub(crate) async fn database_size(
        &self,
        database: Database,
        token: Bytes,
        deadline: &Deadline,
    ) -> Result<DatabaseSize, Error> {
        let options = ReadOptions::parse(ConsistencyParams {
            token,
            ..Default::default()
        })?;
        self.peers()?;
        let replicas = self.all_replicas()?;
        for replica in &replicas {
            self.wait_for_local_read(replica, &options, deadline)
                .await?;
        }
        let total = self.key_count(database);
        let is_small = total.is_none_or(|total| total.keys() <= SCANNED_KEYS_MAX);
        let mut size = 0;
        for replica in &replicas {
            let counted = replica.key_count(database).map(|count| count.keys());
            let scanned = if is_small && counted != Some(0) {
                count_live_keys(replica, database).await?
            } else {
                None
            };
            size += scanned.or(counted).ok_or_else(|| {
                let message = "this node is still counting its keys; retry later";
                Error::new(reason::NOT_READY, message)
            })?;
        }
        Ok(DatabaseSize(size))
    }

    /// Returns the counters of the databases that have keys, or nothing while the node is still
    /// counting. Waits briefly for the writes that `token` covers.
    pub(crate) async fn key_counts(&self, token: Bytes) -> Vec<(Database, KeyCount)> {
        let params = ConsistencyParams {
            token,
            on_behind: v1::OnBehind::Serve.into(),
            ..Default::default()
        };
        if let (Ok(options), Ok(replicas)) = (ReadOptions::parse(params), self.all_replicas()) {
            let deadline = self.replicas.clock().deadline(CATCH_UP_TIMEOUT);
            for replica in &replicas {
                // A replica that is behind reports the keys that it has.
                let _ = self.wait_for_local_read(replica, &options, &deadline).await;
            }
        }
        (0..DATABASES)
            .filter_map(Database::new)
            .filter_map(|database| Some((database, self.key_count(database)?)))
            .filter(|(_, count)| count.keys() > 0)
            .collect()
    }

    pub(crate) fn node_figures(&self, database: Database) -> NodeFigures {
        let replicas = || self.replicas.replicas();
        let first = replicas().next();
        let voters = replicas().map(|replica| replica.settled_voters().len());
        NodeFigures {
            now: first.map_or_else(|| self.replicas.clock().wall_ms(), |first| first.now()),
            is_loading: first.is_none(),
            is_durable: self.replicas.is_durable(),
            acknowledging_followers: voters.min().unwrap_or(0) / 2,
            memory_limit: self.replicas.memory_budget().limit,
            evicts_all_keys: self.rules.load().policy_set().evicts_all_keys(database),
            expired_entries: replicas().map(|replica| replica.expired_entries()).sum(),
            evicted_entries: replicas().map(|replica| replica.evicted_entries()).sum(),
        }
    }

    /// Sums a database's counters over all shards. Returns `None` while one is still counting.
    fn key_count(&self, database: Database) -> Option<KeyCount> {
        let mut total = KeyCount::default();
        for replica in self.replicas.replicas() {
            total += replica.key_count(database)?;
        }
        Some(total)
    }
}

/// Counts the servable values of a database in one shard. Returns `None` if there are too many rows.
async fn count_live_keys(replica: &Replica, database: Database) -> Result<Option<u64>, Error> {
    let prefix = database.stored(&Bytes::new());
    let (now, mut from, mut count) = (replica.now(), prefix.clone(), 0);
    for _ in 0..SCAN_READS_MAX {
        let chunk = replica.scan(prefix.clone(), from, SCAN_ROWS, ScanContent::Records);
        let chunk = chunk.await.map_err(|error| Error::disk(&error))?;
        let views = chunk.entries.iter().map(|(_, view)| view);
        let live = views.filter(|view| view.is_live(now) && !view.is_negative());
        count += live.count() as u64;
        match chunk.next {
            Some(next) => from = next,
            None => return Ok(Some(count)),
        }
    }
    Ok(None)
}
