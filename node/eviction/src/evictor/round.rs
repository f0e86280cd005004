//! One round of eviction over the shards that this node leads. A first pass over the entries finds
//! the cutoff, and a second evicts those beyond it. A round frees a fixed share of what it
//! scans if enough is evictable, so its cost per evicted entry does not grow with the cache.

use std::{
    collections::{HashMap, HashSet},
    io,
    sync::Arc,
};

use bytes::Bytes;
use holdfast_policy::{Policy, rules::Rules};
use holdfast_proto::{Key, timeline::Millis, v1::Origin};
use holdfast_raft::{EntryInfo, Replica};

use super::{
    Evictor, FetchStatus, Limit, LimitEnforcer,
    rank::{Rank, RankHistogram},
};
use crate::access_times::KeyHash;

/// The keys per commit. Each one that is not in memory is read from disk while other writes wait.
const KEYS_PER_COMMIT: usize = 256;
/// A round spares all values if negative entries make up this fraction of what it has to free.
const NEGATIVE_SHARE: u64 = 4;

pub(super) struct EvictionRound<'a> {
    evictor: &'a Evictor,
    fetches: &'a dyn FetchStatus,
    rules: &'a Rules,
    limit: Limit,
    /// Disjoint prefixes that cover the limit's keys.
    prefixes: Vec<Bytes>,
    warm: HashSet<&'a Key>,
    shards: Vec<LedShard<'a>>,
}

/// A shard as of the start of the round, so that both passes rank its entries alike.
struct LedShard<'a> {
    replica: &'a Arc<Replica>,
    now: Millis,
    /// The upstreams that are paused or whose breaker is not closed.
    failing: Vec<&'a str>,
}

impl<'a> EvictionRound<'a> {
    pub(super) fn new(
        enforcer: &'a LimitEnforcer<'a>,
        limit: Limit,
        led: &'a [Arc<Replica>],
    ) -> Self {
        let (evictor, fetches, rules) = (enforcer.evictor, enforcer.fetches, &*enforcer.rules);
        let prefixes = match limit {
            Limit::Disk => vec![Bytes::new()],
            Limit::Policy(index) => rules.policy_set().stored_prefixes(index),
        };
        let shard = |replica: &'a Arc<Replica>| {
            let upstreams = rules.policies().map(|policy| &*policy.upstream);
            LedShard {
                replica,
                now: replica.now(),
                failing: upstreams
                    .filter(|name| fetches.is_restricted(replica, name))
                    .collect(),
            }
        };
        Self {
            evictor,
            fetches,
            rules,
            limit,
            prefixes,
            warm: rules.policies().flat_map(|policy| &policy.warm).collect(),
            shards: led.iter().map(shard).collect(),
        }
    }

    /// Evicts `bytes`, but leaves `kept_bytes` of evictable values. Returns false if there were not
    /// enough. May evict only negative entries, and leave the rest to another round.
    pub(super) async fn run(&self, bytes: u64, kept_bytes: u64) -> io::Result<bool> {
        let mut histogram = RankHistogram::default();
        for (shard, prefix) in self.ranges() {
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                let page = shard.replica.entry_page(prefix.clone(), from).await?;
                for entry in &page.entries {
                    if let Some(rank) = self.rank(shard, entry) {
                        histogram.add(rank, self.freed_by(entry));
                    }
                }
                next = page.next;
            }
        }
        let negative = histogram.negative_bytes();
        let available = histogram
            .total_bytes()
            .saturating_sub(kept_bytes)
            .max(negative);
        let spares_values = negative > bytes / NEGATIVE_SHARE;
        let mut cutoff =
            histogram.cutoff(bytes.min(if spares_values { negative } else { available }));
        for (shard, prefix) in self.ranges() {
            let (mut next, mut chosen) = (Some(Bytes::new()), Vec::new());
            while let Some(from) = next.filter(|_| !cutoff.is_reached()) {
                let page = shard.replica.entry_page(prefix.clone(), from).await?;
                for entry in page.entries {
                    let rank = self.rank(shard, &entry);
                    if rank.is_some_and(|rank| cutoff.takes(rank, self.freed_by(&entry))) {
                        chosen.push(entry);
                    }
                    if chosen.len() == KEYS_PER_COMMIT {
                        self.commit(shard, std::mem::take(&mut chosen)).await?;
                    }
                }
                next = page.next;
            }
            if !chosen.is_empty() {
                self.commit(shard, chosen).await?;
            }
        }
        Ok(available >= bytes)
    }

    /// Returns each prefix of each shard.
    fn ranges(&self) -> Vec<(&LedShard<'a>, &Bytes)> {
        let mut ranges = Vec::new();
        for shard in &self.shards {
            ranges.extend(self.prefixes.iter().map(|prefix| (shard, prefix)));
        }
        ranges
    }

    /// Returns the bytes that evicting the entry frees under this round's limit.
    fn freed_by(&self, entry: &EntryInfo) -> u64 {
        match self.limit {
            Limit::Disk => entry.bytes,
            Limit::Policy(_) => entry.quota_bytes,
        }
    }

    fn rank(&self, shard: &LedShard<'_>, entry: &EntryInfo) -> Option<Rank> {
        if let Limit::Policy(index) = self.limit
            && self.rules.policy_set().position(&entry.key) != Some(index)
        {
            return None;
        }
        let policy: &Policy = self.rules.leased(&entry.key);
        let is_failing = entry.has_failure || shard.failing.contains(&&*policy.upstream);
        let is_fetched_value = entry.origin == Origin::Fetched && !entry.is_negative;
        let is_protected = is_fetched_value && is_failing || self.warm.contains(&entry.key);
        let access = || self.evictor.access_times.access(KeyHash::of(&entry.key));
        let eviction = self.rules.policy_set().retention(&entry.key).eviction;
        let (refresh, now) = (policy.refresh, shard.now);
        Rank::of(entry, eviction, refresh, is_protected, access, now)
    }

    async fn commit(&self, shard: &LedShard<'_>, chosen: Vec<EntryInfo>) -> io::Result<()> {
        let oldest_fetch = self.fetches.oldest_fetch(shard.replica.shard());
        let evicted = shard.replica.evict(chosen, oldest_fetch).await;
        let mut by_policy: HashMap<Option<usize>, (u64, u64)> = HashMap::new();
        for entry in evicted.map_err(io::Error::other)? {
            let position = self.rules.policy_set().position(&entry.key);
            let (entries, bytes) = by_policy.entry(position).or_default();
            *entries += 1;
            *bytes += entry.bytes;
        }
        for (position, (entries, bytes)) in by_policy {
            let policy = position.and_then(|index| self.rules.policies().nth(index));
            let pattern = policy.map_or_else(String::new, |policy| policy.pattern.to_string());
            let metrics = &self.evictor.metrics;
            metrics.evicted(&pattern, self.limit.name(), entries, bytes);
        }
        Ok(())
    }
}
