//! Counts the keys of one shard's databases.

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{
    database::{DATABASES, Database},
    peer::DatabaseCount,
};
use holdfast_raft::{Replica, ScanContent};

/// Records per storage read.
const SCAN_ROWS: usize = 4_096;

/// The storage reads per shard after which a scan gives up, as it may among deleted entries.
const SCAN_READS_MAX: usize = 8;

/// Returns one shard's counters by database number, or nothing while it is still counting.
pub(super) fn read_counters(replica: &Replica) -> Vec<DatabaseCount> {
    let counters = databases().map(|database| {
        let count = replica.key_count(database)?;
        Some(DatabaseCount {
            keys: count.keys(),
            expiring: count.expiring(),
            mean_expiry_ms: count.mean_ttl(0),
        })
    });
    counters.collect::<Option<_>>().unwrap_or_default()
}

/// Counts the servable values of a database in one shard. Returns `None` if there are too many rows.
pub(super) async fn count_live_keys(
    replica: &Replica,
    database: u32,
) -> Result<Option<u64>, Error> {
    let database = u8::try_from(database).ok().and_then(Database::new);
    let database = database.ok_or_else(|| Error::field("database", "out of range"))?;
    if replica.key_count(database).is_some_and(|it| it.keys() == 0) {
        return Ok(Some(0));
    }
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

pub(crate) fn databases() -> impl Iterator<Item = Database> {
    (0..DATABASES).filter_map(Database::new)
}
