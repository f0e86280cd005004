//! Evicts entries through the log when the disks or a policy's quota fill up.
//!
//! A limit covers all shards. When their sum passes it, each leader brings its own shards back to
//! their share of the target. This file decides when and how much; `round` and `rank` choose the entries.

mod rank;
mod round;

use std::{collections::HashMap, sync::Arc, time::Duration};

use holdfast_proto::Revision;
use holdfast_raft::{Quotas, Replica, Usage, task};

use self::round::EvictionRound;
use super::Refresher;
use crate::policy::rules::Rules;

/// The limits are checked this often while there are writes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Without writes, the disk capacity can still shrink, a count can finish, or a rest can end.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Eviction frees space down to this share of the level at which it starts.
const TARGET_PERCENT: u64 = 95;
/// Eviction starts at this share of a policy's quota, so that writes rarely have to wait for it.
const QUOTA_START_PERCENT: u64 = 95;
/// Evictable entries keep this share of the disk capacity. Without it, client values that fill the
/// capacity would leave upstreams uncached while the disk still has room.
const KEPT_PERCENT: u64 = 10;
/// After a round that found too little, the next waits for this multiple of its duration…
const REST_FACTOR: u32 = 100;
const REST_MIN: Duration = Duration::from_secs(1);
/// …or until usage has grown by this share of the limit.
const REST_GROWTH_PERCENT: u64 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Limit {
    Disk,
    /// The quota of the declared policy with this index.
    Policy(usize),
}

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
struct Rest {
    until: Duration,
    /// The lowest usage since the round.
    used: u64,
    /// The sum of the shards' revisions at the round.
    revisions: Revision,
}

/// The state of the eviction task, for one set of rules.
struct Evictor {
    rules: Arc<Rules>,
    quotas: Option<Arc<Quotas>>,
    rests: HashMap<Limit, Rest>,
}

impl Refresher {
    pub(super) async fn evict(self: Arc<Self>) {
        if !self.wait_for_membership().await {
            return;
        }
        let mut reconfigured = self.reconfigured.subscribe();
        let mut evictor = Evictor::new(&self);
        loop {
            if self.rules.load().hash() != evictor.rules.hash() {
                evictor = Evictor::new(&self);
            }
            evictor.enforce_limits(&self).await;
            let poll = async {
                tokio::select! {
                    () = task::until_next(IDLE_INTERVAL) => return,
                    () = self.written.notified() => {}
                    _ = reconfigured.changed() => {}
                }
                task::until_next(POLL_INTERVAL).await;
            };
            match &evictor.quotas {
                Some(quotas) => tokio::select! {
                    () = poll => {}
                    () = quotas.pressure() => {}
                },
                None => poll.await,
            }
        }
    }
}

impl Evictor {
    /// Takes the current rules, and gives their quotas to the replicas.
    fn new(refresher: &Refresher) -> Self {
        let rules = refresher.rules.load_full();
        let max_bytes = || rules.policy_set().quotas();
        let quotas = max_bytes().any(|quota| quota.is_some()).then(|| {
            let policies = rules.policy_set().clone();
            Arc::new(Quotas::new(max_bytes(), move |key| policies.position(key)))
        });
        for replica in refresher.replicas.replicas() {
            replica.set_quotas(quotas.clone());
        }
        Self {
            rules,
            quotas,
            rests: HashMap::new(),
        }
    }

    async fn enforce_limits(&mut self, refresher: &Refresher) {
        let shards = refresher.replicas.data_shards();
        let has_keys = |replica: &&Arc<Replica>| shards.contains(&replica.shard());
        let replicas = || refresher.replicas.replicas().filter(has_keys);
        let is_led = |replica: &&Arc<Replica>| replica.leads().is_some() && replica.can_evict();
        let led: Vec<_> = replicas().filter(is_led).collect();
        let Some(first) = led.first() else {
            return;
        };
        let rules = self.rules.clone();
        let quotas = rules
            .policy_set()
            .quotas()
            .enumerate()
            .filter_map(|(index, quota)| {
                let start = percent(quota?, QUOTA_START_PERCENT);
                Some((Limit::Policy(index), start))
            });
        let disk = first.disk_capacity().map(|start| (Limit::Disk, start));
        let limits: Vec<_> = quotas.chain(disk).collect();
        for (limit, start) in limits {
            let (Some(used), Some(led_used)) = (limit.used(replicas()), limit.used(led.clone()))
            else {
                continue;
            };
            if used <= start {
                self.rests.remove(&limit);
                continue;
            }
            let fill = Fill {
                start,
                used,
                shards: replicas().count() as u64,
                led_used,
                led_shards: led.len() as u64,
            };
            self.enforce(refresher, limit, fill, &led).await;
        }
    }

    async fn enforce(
        &mut self,
        refresher: &Refresher,
        limit: Limit,
        fill: Fill,
        led: &[&Arc<Replica>],
    ) {
        let began = refresher.clock.monotonic();
        let revisions = led.iter().map(|replica| replica.applied().revision).sum();
        if let Some(rest) = self.rests.get_mut(&limit) {
            rest.used = rest.used.min(fill.used);
            let has_grown = fill.used - rest.used > percent(fill.start, REST_GROWTH_PERCENT);
            if !has_grown && (began < rest.until || revisions == rest.revisions) {
                return;
            }
        }
        let kept_bytes = match limit {
            Limit::Disk => fill.led_share(percent(fill.start, KEPT_PERCENT)),
            Limit::Policy(_) => 0,
        };
        let round = EvictionRound::new(refresher, &self.rules, limit, led);
        match round.run(fill.excess(), kept_bytes).await {
            Ok(true) => _ = self.rests.remove(&limit),
            Ok(false) => {
                let now = refresher.clock.monotonic();
                let rest = Rest {
                    until: now + REST_MIN.max(now.saturating_sub(began) * REST_FACTOR),
                    used: fill.used,
                    revisions,
                };
                self.rests.insert(limit, rest);
            }
            Err(error) if led.iter().any(|replica| replica.leads().is_none()) => {
                tracing::debug!(%error, "eviction stopped because leadership changed");
            }
            Err(error) => {
                tracing::warn!(%error, limit = limit.name(), "cannot evict entries; retrying");
                tokio::time::sleep(REST_MIN).await;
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
    fn used<'r>(self, replicas: impl IntoIterator<Item = &'r Arc<Replica>>) -> Option<u64> {
        let bytes = |usage: Usage| match self {
            Self::Disk => Some(usage.total_bytes),
            Self::Policy(index) => usage.class_bytes.get(index).copied(),
        };
        let each = replicas.into_iter().map(|replica| bytes(replica.usage()?));
        each.sum()
    }
}

impl Fill {
    /// Returns the bytes that this node has to evict.
    fn excess(&self) -> u64 {
        let target = percent(self.start, TARGET_PERCENT);
        let total = self.used.saturating_sub(target);
        let above_share = self.led_used.saturating_sub(self.led_share(target));
        // Shards below their share contribute too, because the others may have nothing evictable.
        let proportional = scale(total, self.led_used, self.used);
        above_share.max(proportional / 2).min(total)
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
