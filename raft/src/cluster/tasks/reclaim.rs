//! Returns disk space after each measurement: keeps the log within its share of the limit, and
//! removes the states' garbage. The two run side by side, because a state can take minutes.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::ShardId;

use super::{Measurement, NodeMaintenance};
use crate::{
    cluster::local::OpenReplicas,
    consensus::log::SpacePurge,
    replica::Replica,
    storage::{
        reclaim::{DiskShare, GarbageLedger, StateSample},
        space::Density,
    },
};

/// The logs of all shards take this fraction of the limit.
const LOG_SHARE: u64 = 8;
/// The log is compacted once this fraction of its files is purged, and at least the minimum.
const PURGED_SHARE: u64 = 8;
const PURGED_BYTES_MIN: u64 = 64 << 10;
/// How long followers may hold so much log that the disk is full. They then get a new snapshot.
const FULL_FOR_FOLLOWERS: Duration = Duration::from_secs(3);
/// How often the files of a state whose entries have not changed are examined.
const SAMPLE_IDLE_EVERY: Duration = Duration::from_secs(10);
/// The same, once its files have stopped changing too.
const SAMPLE_SETTLED_EVERY: Duration = Duration::from_secs(60);

/// A state's ledger, and the monotonic time until which its files count as unchanged.
struct Tracked {
    ledger: GarbageLedger,
    fresh_until: Duration,
}

impl NodeMaintenance {
    pub(crate) async fn keep_space(self: Arc<Self>) {
        tokio::join!(self.keep_log(), self.keep_states());
    }

    async fn keep_log(&self) {
        let mut measured = self.measured.subscribe();
        let mut full_since = None;
        while measured.changed().await.is_ok() {
            let measurement = *measured.borrow_and_update();
            let Some(opened) = self.local.opened() else {
                continue;
            };
            let now = self.local.clock().monotonic();
            full_since =
                (measurement.usage.used_permille >= 1000).then_some(full_since.unwrap_or(now));
            let is_stuck = full_since.is_some_and(|since| now >= since + FULL_FOR_FOLLOWERS);
            let held = opened.routes.held();
            let sizes: Vec<u64> = held.iter().map(|one| one.purger().log_bytes()).collect();
            let mut planned = purges(measurement, &sizes, is_stuck);
            if planned.is_empty() {
                planned = pool_purges(self.local.options().log_kept.bytes, &sizes);
            }
            let purges: Vec<_> = held
                .iter()
                .zip(planned)
                .map(|(replica, limits)| replica.purger().purge_for_space(limits))
                .collect();
            join_all(purges).await;

            let worth = (measurement.log_bytes / PURGED_SHARE).max(PURGED_BYTES_MIN);
            if self.log.purged_bytes() >= worth {
                let log = self.log.clone();
                if let Err(error) = self.on_stores(move || log.compact()).await {
                    tracing::warn!(%error, "compacting the log failed");
                }
                self.remeasure.notify_one();
            }
        }
    }

    async fn keep_states(&self) {
        let mut measured = self.measured.subscribe();
        let mut states = BTreeMap::new();
        while measured.changed().await.is_ok() {
            let usage = measured.borrow_and_update().usage;
            let Some(opened) = self.local.opened() else {
                continue;
            };
            let held = opened.routes.held();
            states.retain(|shard, _| held.iter().any(|replica| replica.shard() == *shard));
            let shards = held.len() as u64;
            let disk = DiskShare::new(usage.limit_bytes, usage.used_permille, shards);
            let data_shards = held
                .iter()
                .filter(|it| opened.has_keys(it.shard()))
                .count()
                .max(1) as u64;
            let (mut is_complete, mut bookkeeping_bytes) = (true, 0);
            for replica in held.iter() {
                replica
                    .quotas()
                    .update_allowance(usage.limit_bytes, data_shards);
                bookkeeping_bytes += replica.state().bookkeeping_bytes();
                is_complete &= matches!(self.sample(replica, disk, &mut states).await, Ok(true));
            }
            if is_complete {
                self.space
                    .set_density(density(&states, disk, bookkeeping_bytes));
            }
            // A compaction needs space before it returns any.
            if !self.space.is_out_of_space() {
                self.reclaim_most(opened, disk, &mut states).await;
            }
        }
    }

    /// Brings a state's ledger up to date. Returns false if its entries are not counted yet.
    async fn sample(
        &self,
        replica: &Replica,
        disk: DiskShare,
        states: &mut BTreeMap<ShardId, Tracked>,
    ) -> io::Result<bool> {
        let (state, now) = (replica.state(), self.local.clock().monotonic());
        // A failed sample leaves no ledger, so no step acts on a state that cannot be examined.
        let tracked = states.remove(&replica.shard());
        let Some(stored_bytes) = state.stored_bytes() else {
            return Ok(false);
        };
        let removed_bytes = state.removed_bytes();
        let is_current = |tracked: &Tracked| {
            let last = tracked.ledger.sample();
            now < tracked.fresh_until
                && (last.stored_bytes, last.removed_bytes) == (stored_bytes, removed_bytes)
        };
        let tracked = match tracked {
            Some(tracked) if is_current(&tracked) => tracked,
            outdated => {
                let store = state.store();
                let sample = StateSample {
                    footprint: self.on_stores(move || store.footprint()).await?,
                    stored_bytes,
                    removed_bytes,
                };
                let is_settled = outdated.as_ref().is_some_and(|tracked| {
                    let last = tracked.ledger.sample();
                    (last.footprint, last.stored_bytes, last.removed_bytes)
                        == (sample.footprint, stored_bytes, removed_bytes)
                });
                let fresh_for = if is_settled {
                    SAMPLE_SETTLED_EVERY
                } else {
                    SAMPLE_IDLE_EVERY
                };
                let ledger = match outdated {
                    Some(Tracked { mut ledger, .. }) => {
                        ledger.observe(sample, disk);
                        ledger
                    }
                    None => GarbageLedger::new(sample, disk),
                };
                Tracked {
                    ledger,
                    fresh_until: now + fresh_for,
                }
            }
        };
        states.insert(replica.shard(), tracked);
        Ok(true)
    }

    /// Runs the step that addresses the most garbage. One at a time bounds the temporary space.
    async fn reclaim_most(
        &self,
        opened: &OpenReplicas,
        disk: DiskShare,
        states: &mut BTreeMap<ShardId, Tracked>,
    ) {
        let clock = self.local.clock();
        let now = clock.monotonic();
        let most = states
            .iter()
            .filter_map(|(shard, tracked)| Some((*shard, tracked.ledger.due(disk, now)?)))
            .max_by_key(|(_, (_, garbage_bytes))| *garbage_bytes);
        let Some((shard, (step, garbage_bytes))) = most else {
            return;
        };
        let (Some(replica), Some(tracked)) = (opened.replica(shard), states.get_mut(&shard)) else {
            return;
        };
        tracing::debug!(shard, ?step, garbage_bytes, "reclaiming disk space");
        let store = replica.state().store();
        let reclaimed = self.on_stores(move || store.reclaim(step)).await;
        if let Err(error) = &reclaimed
            && !replica.service().is_closed()
        {
            tracing::warn!(%error, shard, "compaction failed");
        }
        tracked
            .ledger
            .stepped(step, reclaimed.is_ok(), clock.monotonic());
        tracked.fresh_until = Duration::ZERO;
        self.remeasure.notify_one();
    }
}

fn density(
    states: &BTreeMap<ShardId, Tracked>,
    disk: DiskShare,
    bookkeeping_bytes: u64,
) -> Density {
    let (mut logical, mut live) = (0.0, 0.0);
    for Tracked { ledger, .. } in states.values() {
        logical += ledger.sample().stored_bytes as f64 + disk.prior_bytes();
        live += ledger.live_bytes() + disk.prior_bytes();
    }
    Density {
        logical_per_byte: logical / live,
        shards: states.len() as u64,
        bookkeeping_bytes,
    }
}

/// Returns a purge for each of the logs, whose sizes are given, or none while they fit. All shrink
/// by the same factor, so that they release the files that they share.
fn purges(measurement: Measurement, sizes: &[u64], is_stuck: bool) -> Vec<SpacePurge> {
    let Measurement { usage, log_bytes } = measurement;
    let (limit, retained) = (usage.limit_bytes, sizes.iter().sum::<u64>());
    // The log yields to the states when they need its share.
    let room = limit.saturating_sub(usage.used_bytes.saturating_sub(log_bytes));
    let share = (limit / LOG_SHARE).min(room / 2);
    // The rest of the share is for the WAL and for purged entries.
    if retained <= share / 8 * 5 {
        return Vec::new();
    }
    let factor = (share / 8 * 3) as f64 / retained as f64;
    let spares_followers = !is_stuck || retained <= limit / LOG_SHARE;
    let shards = sizes.len() as u64;
    let lag_bytes = if spares_followers { limit / 4 } else { 0 };
    let purge = |bytes: &u64| SpacePurge {
        keep_bytes: (*bytes as f64 * factor) as u64,
        lag_bytes: (lag_bytes as f64 * *bytes as f64 / retained as f64) as u64,
        spares_snapshots: spares_followers,
        min_bytes: (limit / 256).clamp(PURGED_BYTES_MIN, 16 << 20) / shards,
    };
    sizes.iter().map(purge).collect()
}

/// Returns a purge for each of the logs if together they exceed `pool_bytes`. The largest are cut to
/// one size, so a single busy shard can use nearly all of the pool.
fn pool_purges(pool_bytes: u64, sizes: &[u64]) -> Vec<SpacePurge> {
    // Each replica already keeps its own log within the pool.
    if sizes.len() < 2 || sizes.iter().sum::<u64>() <= pool_bytes {
        return Vec::new();
    }
    let mut ascending = sizes.to_vec();
    ascending.sort_unstable();
    // A purge costs each shard a flush, so it frees a quarter of the pool at once.
    let (mut left, mut keep_bytes) = (pool_bytes / 4 * 3, 0);
    for (smaller, size) in ascending.into_iter().enumerate() {
        keep_bytes = left / (sizes.len() - smaller) as u64;
        left -= size.min(keep_bytes);
    }
    let purge = SpacePurge {
        keep_bytes,
        lag_bytes: pool_bytes,
        spares_snapshots: true,
        min_bytes: (keep_bytes / PURGED_SHARE).max(PURGED_BYTES_MIN),
    };
    vec![purge; sizes.len()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::space::DiskUsage;

    const MIB: u64 = 1 << 20;

    /// Plans purges on a disk of 1,024 MiB.
    fn planned(state_mib: u64, log_mib: [u64; 2], is_stuck: bool) -> Vec<SpacePurge> {
        let sizes = log_mib.map(|mib| mib * MIB);
        let log_bytes: u64 = sizes.iter().sum();
        let usage = DiskUsage {
            used_bytes: state_mib * MIB + log_bytes,
            limit_bytes: 1024 * MIB,
            ..DiskUsage::default()
        };
        purges(Measurement { usage, log_bytes }, &sizes, is_stuck)
    }

    fn kept_mib(purges: &[SpacePurge]) -> Vec<u64> {
        purges.iter().map(|purge| purge.keep_bytes / MIB).collect()
    }

    #[test]
    fn logs_shrink_together_to_their_share() {
        assert!(planned(600, [40, 20], false).is_empty());
        assert_eq!(kept_mib(&planned(600, [144, 48], false)), [36, 12]);
    }

    #[test]
    fn largest_logs_shrink_to_fit_the_pool() {
        let kept = |sizes: [u64; 3]| kept_mib(&pool_purges(400 * MIB, &sizes.map(|mib| mib * MIB)));
        assert!(kept([380, 10, 10]).is_empty());
        assert_eq!(kept([390, 10, 10]), [280; 3]);
        assert_eq!(kept([200, 20, 300]), [140; 3]);
        assert!(pool_purges(MIB, &[2 * MIB]).is_empty());
    }

    #[test]
    fn log_yields_to_a_state_that_fills_the_disk() {
        assert_eq!(kept_mib(&planned(1024, [4, 4], false)), [0, 0]);
    }

    #[test]
    fn followers_lose_their_entries_only_if_those_keep_the_disk_full() {
        assert!(planned(600, [400, 24], false)[0].spares_snapshots);
        assert!(planned(1024, [4, 4], true)[0].spares_snapshots);
        assert!(!planned(600, [400, 24], true)[0].spares_snapshots);
    }
}
