//! Evicts entries through the log when the disks or a policy's quota fill up.
//!
//! A limit covers all shards. When their sum passes it, each leader brings its own shards back to
//! their share of the target. With placement, each shard has its own disk limit instead, which falls
//! before a move if the destination needs room.
//!
//! This file decides when and how much; `crate::usage` measures, and `round` and `rank` choose the entries.

mod rank;
mod round;

use std::{collections::HashMap, slice, sync::Arc, time::Duration};

use futures::FutureExt as _;
use holdfast_policy::rules::{CurrentRules, Rules};
use holdfast_proto::{Revision, ShardId};
use holdfast_raft::{Clock, Quotas, Replica, Replicas, Usage, task};
use holdfast_telemetry::metrics::Metrics;
use tokio::sync::{Notify, watch};

use self::round::EvictionRound;
pub use crate::usage::{disk_capacity, policy_usage};
use crate::{
    access_times::AccessTimes,
    usage::{hurry_usage_reports, maintain_quotas},
};

/// The limits are checked this often while there are writes, and a shard signals those at most this often.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Without writes, the disk capacity can still shrink, a count can finish, or a backoff can end.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Eviction frees space down to this share of the level at which it starts.
const TARGET_PERCENT: u64 = 95;
/// Eviction starts at this share of a policy's quota, so that writes rarely have to wait for it.
const QUOTA_START_PERCENT: u64 = 95;
/// Evictable entries keep this share of the disk capacity. Without it, client values that fill the
/// capacity would leave upstreams uncached while the disk still has room.
const KEPT_PERCENT: u64 = 10;
/// After a round that found too little, the next waits for this multiple of its duration…
const BACKOFF_FACTOR: u32 = 100;
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// …or until usage has grown by this share of the limit.
const BACKOFF_GROWTH_PERCENT: u64 = 2;
/// With placement, the time until the reports show what the other leaders have evicted.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// The state of this node's fetches, on which eviction depends.
pub trait FetchStatus: Sync {
    /// Returns whether the upstream is paused or held, or its breaker is not closed.
    fn is_restricted(&self, replica: &Replica, upstream: &str) -> bool;

    /// Returns the revision at which the oldest running fetch of a shard started.
    fn oldest_fetch(&self, shard: ShardId) -> Option<Revision>;
}

pub struct Evictor {
    replicas: Arc<Replicas>,
    rules: CurrentRules,
    access_times: Arc<AccessTimes>,
    metrics: Arc<Metrics>,
    clock: Clock,
    /// Signals a write to any shard.
    written: Notify,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Limit {
    Disk,
    /// The quota of the declared policy with this index.
    Policy(usize),
}

/// A limit, and its shard if it covers only one.
type LimitScope = (Limit, Option<ShardId>);

/// The logical bytes under one limit.
#[derive(Debug, Clone, Copy)]
struct Fill {
    /// The level at which eviction starts.
    start: u64,
    used: u64,
    shards: u64,
    /// The part of `used` and `shards` that this node leads.
    led_used: u64,
    led_shards: u64,
}

/// The pause after a round that found too little to evict, which keeps a cache full of client
/// values from being scanned over and over.
struct Backoff {
    until: Duration,
    /// The lowest usage since the round.
    used: u64,
    /// The sum of the shards' revisions at the round.
    revisions: Revision,
}

/// The state of the eviction task, for one set of rules.
struct LimitEnforcer<'a> {
    evictor: &'a Evictor,
    fetches: &'a dyn FetchStatus,
    rules: Arc<Rules>,
    quotas: Option<Arc<Quotas>>,
    backoffs: HashMap<LimitScope, Backoff>,
    /// Until when each policy's usage may still count entries that other leaders have evicted.
    outdated_until: HashMap<Limit, Duration>,
}

impl Evictor {
    pub fn new(
        replicas: &Arc<Replicas>,
        rules: &CurrentRules,
        access_times: &Arc<AccessTimes>,
        metrics: &Arc<Metrics>,
        clock: &Clock,
    ) -> Self {
        Self {
            replicas: replicas.clone(),
            rules: rules.clone(),
            access_times: access_times.clone(),
            metrics: metrics.clone(),
            clock: clock.clone(),
            written: Notify::new(),
        }
    }

    /// Tells the replicas which entries may be evicted, so that they can refuse to remove a member
    /// whose other entries would not fit elsewhere.
    pub fn set_rule(&self) {
        let rules = Arc::downgrade(&self.rules);
        self.replicas.set_eviction_rule(move |entry| {
            rules.upgrade().is_some_and(|rules| {
                let retention = rules.load().policy_set().retention(&entry.key);
                rank::is_evictable(entry, retention.eviction, false)
            })
        });
    }

    /// Enforces the limits on a member. `reconfigured` signals new rules and changes of leadership.
    pub async fn run(&self, fetches: &dyn FetchStatus, mut reconfigured: watch::Receiver<()>) {
        loop {
            let enforcer = LimitEnforcer::new(self, fetches);
            let (rules, quotas) = (enforcer.rules.clone(), enforcer.quotas.clone());
            tokio::select! {
                biased;
                () = maintain_quotas(&self.replicas, &rules, quotas.as_ref()).boxed() => {}
                () = enforcer.run(&mut reconfigured) => {}
            }
        }
    }

    /// Wakes [`Self::run`] after the replica's writes, so that it need not poll idle shards.
    pub async fn follow_writes(&self, replica: &Replica) {
        let mut applied = replica.watch_applied();
        let mut revision = replica.applied().revision;
        while applied.changed().await.is_ok() {
            let latest = replica.applied().revision;
            if std::mem::replace(&mut revision, latest) != latest {
                self.written.notify_one();
                task::until_next(POLL_INTERVAL).await;
            }
        }
    }
}

impl<'a> LimitEnforcer<'a> {
    /// Takes the current rules, and gives their quotas to the replicas.
    fn new(evictor: &'a Evictor, fetches: &'a dyn FetchStatus) -> Self {
        let rules = evictor.rules.load_full();
        let max_bytes = || rules.policy_set().quotas();
        let quotas = max_bytes().any(|quota| quota.is_some()).then(|| {
            let policies = rules.policy_set().clone();
            Arc::new(Quotas::new(max_bytes(), move |key| policies.position(key)))
        });
        for replica in evictor.replicas.held().iter() {
            replica.set_quotas(quotas.clone());
        }
        Self {
            evictor,
            fetches,
            rules,
            quotas,
            backoffs: HashMap::new(),
            outdated_until: HashMap::new(),
        }
    }

    /// Enforces the limits until the policies change.
    async fn run(mut self, reconfigured: &mut watch::Receiver<()>) {
        reconfigured.mark_unchanged();
        while self.evictor.rules.load().hash() == self.rules.hash() {
            self.enforce_limits().await;
            let poll = async {
                tokio::select! {
                    () = task::until_next(IDLE_INTERVAL) => return,
                    () = self.evictor.written.notified() => {}
                    _ = reconfigured.changed() => {}
                }
                task::until_next(POLL_INTERVAL).await;
            };
            match &self.quotas {
                Some(quotas) => tokio::select! {
                    () = poll => {}
                    () = quotas.pressure() => hurry_usage_reports(&self.evictor.replicas),
                },
                None => poll.await,
            }
        }
    }

    async fn enforce_limits(&mut self) {
        let (rules, replicas) = (self.rules.clone(), &self.evictor.replicas);
        let (shards, mut led) = (replicas.data_shards(), replicas.serving().to_vec());
        led.retain(|replica| shards.contains(&replica.shard()));
        led.retain(|replica| replica.leads().is_some());
        let Some(first) = led.first() else {
            return;
        };
        let shards = shards.len();
        let quotas: Vec<_> = rules.policy_set().quotas().collect();
        for (index, quota) in quotas.into_iter().enumerate() {
            let Some(quota) = quota else { continue };
            // Another node's shard may stay unknown, so a lower bound has to do.
            let usage = policy_usage(replicas, &rules);
            let used = (usage.is_complete || replicas.is_placed()).then(|| usage.bytes[index]);
            let (limit, start) = (Limit::Policy(index), percent(quota, QUOTA_START_PERCENT));
            let fill = limit.fill(Some(start), used, shards, &led);
            self.enforce((limit, None), fill, &led).await;
        }
        let disk = Limit::Disk;
        if !replicas.is_placed() {
            let used = disk.used(&replicas.held());
            let fill = disk.fill(first.disk_capacity(), used, shards, &led);
            return self.enforce((disk, None), fill, &led).await;
        }
        for replica in &led {
            let (shard, led) = (replica.shard(), slice::from_ref(replica));
            let fill = disk.fill(replicas.shard_capacity(shard), disk.used(led), 1, led);
            self.enforce((disk, Some(shard)), fill, led).await;
        }
    }

    /// Runs a round if `fill` is known and above its limit.
    async fn enforce(&mut self, scope: LimitScope, fill: Option<Fill>, led: &[Arc<Replica>]) {
        let (Some(fill), (limit, _)) = (fill, scope) else {
            return;
        };
        if fill.used <= fill.start {
            self.backoffs.remove(&scope);
            return;
        }
        let began = self.evictor.clock.monotonic();
        let revisions = led.iter().map(|replica| replica.applied().revision).sum();
        if let Some(backoff) = self.backoffs.get_mut(&scope) {
            backoff.used = backoff.used.min(fill.used);
            let has_grown = fill.used - backoff.used > percent(fill.start, BACKOFF_GROWTH_PERCENT);
            if !has_grown && (began < backoff.until || revisions == backoff.revisions) {
                return;
            }
        }
        let kept_bytes = match limit {
            Limit::Disk => fill.led_share(percent(fill.start, KEPT_PERCENT)),
            Limit::Policy(_) => 0,
        };
        // On outdated reports, every leader would go on until it had evicted the whole excess.
        let outdated_until = self.outdated_until.get(&limit);
        let is_outdated = outdated_until.is_some_and(|&until| began < until);
        let bytes = if is_outdated {
            fill.above_share()
        } else {
            fill.excess()
        };
        if is_outdated && bytes == 0 {
            return;
        }
        if limit != Limit::Disk && self.evictor.replicas.is_placed() {
            self.outdated_until.insert(limit, began + REPORT_DELAY);
        }
        let round = EvictionRound::new(self, limit, led);
        match round.run(bytes, kept_bytes).await {
            Ok(true) => _ = self.backoffs.remove(&scope),
            Ok(false) => {
                let now = self.evictor.clock.monotonic();
                let backoff = Backoff {
                    until: now + BACKOFF_MIN.max(now.saturating_sub(began) * BACKOFF_FACTOR),
                    used: fill.used,
                    revisions,
                };
                self.backoffs.insert(scope, backoff);
            }
            Err(error) if led.iter().any(|replica| replica.leads().is_none()) => {
                tracing::debug!(%error, "eviction stopped because leadership changed");
            }
            Err(error) => {
                tracing::warn!(%error, limit = limit.name(), "cannot evict entries; retrying");
                tokio::time::sleep(BACKOFF_MIN).await;
            }
        }
    }
}

impl Limit {
    /// Returns the label in metrics.
    fn name(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Policy(_) => "policy",
        }
    }

    /// Returns the bytes that the replicas hold under this limit, once all are counted.
    fn used(self, replicas: &[Arc<Replica>]) -> Option<u64> {
        let bytes = |usage: Usage| match self {
            Self::Disk => Some(usage.total_bytes),
            Self::Policy(index) => usage.class_bytes.get(index).copied(),
        };
        let each = replicas.iter().map(|replica| bytes(replica.usage()?));
        each.sum()
    }

    /// Returns the fill of `shards` shards that include `led`, if all of its sizes are known.
    fn fill(
        self,
        start: Option<u64>,
        used: Option<u64>,
        shards: usize,
        led: &[Arc<Replica>],
    ) -> Option<Fill> {
        Some(Fill {
            start: start?,
            used: used?,
            shards: shards as u64,
            led_used: self.used(led)?,
            led_shards: led.len() as u64,
        })
    }
}

impl Fill {
    /// Returns the bytes that this node has to evict.
    fn excess(&self) -> u64 {
        let total = self.total_excess();
        // Shards below their share contribute too, because the others may have nothing evictable.
        let proportional = scale(total, self.led_used, self.used);
        self.above_share().max(proportional / 2).min(total)
    }

    /// Returns the part of the excess by which this node's shards exceed their share of the target.
    fn above_share(&self) -> u64 {
        let share = self.led_share(percent(self.start, TARGET_PERCENT));
        self.led_used.saturating_sub(share).min(self.total_excess())
    }

    fn total_excess(&self) -> u64 {
        self.used
            .saturating_sub(percent(self.start, TARGET_PERCENT))
    }

    fn led_share(&self, bytes: u64) -> u64 {
        scale(bytes, self.led_shards, self.shards)
    }
}

fn percent(bytes: u64, percent: u64) -> u64 {
    scale(bytes, percent, 100)
}

fn scale(bytes: u64, part: u64, whole: u64) -> u64 {
    let scaled = u128::from(bytes) * u128::from(part) / u128::from(whole.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_leader_evicts_its_share() {
        let excess = |led_used, led_shards| {
            let fill = Fill {
                start: 4_000,
                used: 4_200,
                shards: 4,
                led_used,
                led_shards,
            };
            fill.excess()
        };
        assert_eq!(excess(4_200, 4), 400, "down to 95 %");
        assert_eq!(excess(1_050, 1), 100);
        assert_eq!(excess(3_000, 1), 400, "never more than all have to");
        assert_eq!(excess(840, 1), 40, "progress even below its share");
    }
}
