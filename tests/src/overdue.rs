//! A node whose index holds millions of overdue refreshes, as after an hour without a quorum.

use std::path::Path;

use holdfast_raft::{Budget, Engine, Family, StateBatch, Stores};

use crate::{
    cluster::{Cluster, Setup},
    origin::Origin,
};

const OVERDUE: u64 = 5_000_000;
const A_BATCH: u64 = 100_000;
/// In the due index: a refresh.
const REFRESH: u8 = b'r';
const FORMAT: u8 = 1;

/// Starts one such node on RocksDB. It fetches `user/*` from the origin, with a TTL of 6 s.
pub async fn start(setup: Setup, origin: &Origin) -> anyhow::Result<Cluster> {
    let rules = format!(
        "upstreams: {{users: {{http: {{url: \"{}\"}}}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl: 6s, ttl_jitter: 0}}]",
        origin.url("/{1}")
    );
    let mut cluster = setup.nodes(1, 1).extra(rules).start().await?;
    cluster.stop_node(0).await?;
    plant(cluster.data_dir(0), cluster.clock.wall_ms())?;
    cluster.start_node(0).await?;
    cluster.ready(0).await?;
    Ok(cluster)
}

/// Rows of keys that were to be refreshed in the last hour.
fn plant(data_dir: &Path, now: u64) -> anyhow::Result<()> {
    let stores = Stores::open(Engine::Rocksdb, data_dir, Budget::default())?;
    let state = stores.open_state(0)?;
    let hour_ago = now - 3_600_000;
    for first in (0..OVERDUE).step_by(A_BATCH as usize) {
        let mut batch = StateBatch::default();
        for n in first..first + A_BATCH {
            let at = hour_ago + n * 3_500_000 / OVERDUE;
            let mut row = vec![REFRESH];
            row.extend_from_slice(&at.to_be_bytes());
            row.extend_from_slice(format!("user/{n}").as_bytes());
            batch.put(Family::Due, row, &[FORMAT][..]);
        }
        state.write(batch)?;
    }
    state.flush()?;
    Ok(())
}
