//! Counts the keys of a database, and collects the node's statistics for Redis's INFO. Nothing here
//! needs a quorum, counts as a read or starts a fetch.

use std::time::Duration;

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{
    ShardId,
    database::Database,
    peer::{CountKeys, DatabaseCount, query_shard_request::Query},
    reason,
    timeline::Millis,
    v1,
};
use holdfast_raft::{Deadline, Route};
use holdfast_request::Answered;

use crate::{
    facade::Cache,
    fanout::{counts::databases, query::ShardAnswer},
    read::options::{ConsistencyParams, ReadOptions},
};

/// Up to this size a database is scanned, because its counters include expired entries.
const SCANNED_KEYS_MAX: u64 = 10_000;
/// How long statistics wait for the holders of other shards.
const STATISTICS_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of keys in a database.
pub struct DatabaseSize(pub u64);

impl Answered for DatabaseSize {}

/// Statistics that a node knows without reading its storage.
pub struct NodeStats {
    /// The cluster time, or the wall clock before the shards are open.
    pub now: Millis,
    /// Whether the shards are not open yet. A replica that is catching up forwards its reads.
    pub is_loading: bool,
    /// Whether writes are synced to disk before they are acknowledged.
    pub is_durable: bool,
    /// The voters besides the leader that have every acknowledged write.
    pub acknowledging_followers: usize,
    pub memory_limit: usize,
    /// Whether every key of the client's database may be evicted.
    pub evicts_all_keys: bool,
    pub expired_entries: u64,
    pub evicted_entries: u64,
}

impl Cache {
    /// Counts a database's keys, including the writes that `token` covers. Ignores grants. With
    /// `shards`, counts only their keys.
    pub async fn database_size(
        &self,
        database: Database,
        shards: Option<&[ShardId]>,
        token: Bytes,
        deadline: &Deadline,
    ) -> Result<DatabaseSize, Error> {
        let options = ReadOptions::parse(ConsistencyParams {
            token,
            ..Default::default()
        })?;
        self.router().require_peers()?;
        let (fanout, query) = (self.fanout(), Query::CountKeys(CountKeys::default()));
        let counters = fanout.query_all(shards, &query, &options, deadline);
        let counters = counters.await?;
        let total = total_count(&counters, database);
        let mut scans = Vec::new();
        if total.is_none_or(|total| total.keys <= SCANNED_KEYS_MAX) {
            let query = Query::CountLiveKeys(database.number().into());
            let counts = fanout.query_all(shards, &query, &options, deadline);
            scans = counts.await?;
        }
        let mut size = 0;
        for (index, shard) in counters.iter().enumerate() {
            let counted = count_of(shard, database).map(|count| count.keys);
            let scanned = scans.get(index).and_then(|scan| scan.response.live_keys);
            size += scanned.or(counted).ok_or_else(|| {
                let message = "this node is still counting its keys; retry later";
                Error::new(reason::NOT_READY, message)
            })?;
        }
        Ok(DatabaseSize(size))
    }

    /// Returns the counters of the databases that have keys, or nothing while a shard is still being
    /// counted or is out of reach. Waits briefly for the writes that `token` covers.
    pub async fn key_counts(&self, token: Bytes) -> Vec<(Database, DatabaseCount)> {
        let params = ConsistencyParams {
            token,
            on_behind: v1::OnBehind::Serve.into(),
            ..Default::default()
        };
        let options = ReadOptions::parse(params).unwrap_or_default();
        let deadline = self.router().clock().deadline(STATISTICS_TIMEOUT);
        let query = Query::CountKeys(CountKeys {
            is_best_effort: true,
        });
        let counters = self.fanout().query_all(None, &query, &options, &deadline);
        let counters = counters.await.unwrap_or_default();
        databases()
            .filter_map(|database| Some((database, total_count(&counters, database)?)))
            .filter(|(_, count)| count.keys > 0)
            .collect()
    }

    pub fn node_stats(&self, database: Database) -> NodeStats {
        let router = self.router();
        let (first, held) = (router.first(), router.held());
        let voters = router.data_routes().unwrap_or_default().iter().map(voters);
        NodeStats {
            now: first.map_or_else(|| router.clock().wall_ms(), |first| first.now()),
            is_loading: first.is_none(),
            is_durable: router.is_durable(),
            acknowledging_followers: voters.min().unwrap_or(0) / 2,
            memory_limit: router.memory_budget().limit,
            evicts_all_keys: self.rules().policy_set().evicts_all_keys(database),
            expired_entries: held.iter().map(|replica| replica.expired_entries()).sum(),
            evicted_entries: held.iter().map(|replica| replica.evicted_entries()).sum(),
        }
    }
}

/// Sums a database's counters over the shards. Returns `None` while one is still counting.
fn total_count(shards: &[ShardAnswer], database: Database) -> Option<DatabaseCount> {
    let (mut total, mut expiry_sum) = (DatabaseCount::default(), 0);
    for shard in shards {
        let count = count_of(shard, database)?;
        total.keys += count.keys;
        total.expiring += count.expiring;
        expiry_sum += u128::from(count.expiring) * u128::from(count.mean_expiry_ms);
    }
    let mean = expiry_sum.checked_div(total.expiring.into());
    total.mean_expiry_ms = mean.and_then(|mean| mean.try_into().ok()).unwrap_or(0);
    Some(total)
}

fn count_of(shard: &ShardAnswer, database: Database) -> Option<&DatabaseCount> {
    let counters = &shard.response.key_counts;
    counters.get(usize::from(database.number()))
}

/// Returns the number of a shard's committed voters, or 0 if no holder has reported it.
fn voters(route: &Route) -> usize {
    match route.local() {
        Some(replica) => replica.settled_voters().len(),
        None => route.report().map_or(0, |report| report.voters.len()),
    }
}
