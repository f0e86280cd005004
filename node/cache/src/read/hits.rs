//! The first stage of every read: recognizes a plain hit, which is an entry that is fresh, not due and
//! served as it is. `freshness` evaluates all other entries.
//!
//! A [`HitBatch`] runs this stage on borrowed keys, for a front end that sends only values. A key that
//! it declines has not been counted, and enters the read path as a request.

use std::{borrow::Cow, cell::Cell, sync::Arc};

use arc_swap::Guard;
use holdfast_fetch::{Refresher, due::is_due};
use holdfast_policy::{
    Read,
    rules::{CurrentRules, FetchingPolicy, Rules},
};
use holdfast_proto::{
    Revision, Token, redis_hash,
    timeline::{Millis, Phase},
};
use holdfast_raft::{InMemory, MemoryProbe, MemoryReader, ReadRequirement, Replica, Route, View};
use holdfast_telemetry::metrics::usage::ReadState;
use smallvec::SmallVec;

use crate::router::Router;

/// The keys whose cache misses overlap.
pub const STAGED_KEYS: usize = 16;

/// Lookups of one session that share a set of policies, and a consistency check in each shard.
pub struct HitBatch<'a> {
    reader: &'a HitReader,
    rules: Guard<Arc<Rules>>,
    requirement: ReadRequirement,
    shards: SmallVec<ShardHits<'a>, 1>,
}

/// A key whose lookup has begun.
pub struct StagedKey<'k> {
    pub key: &'k [u8],
    /// An index into the batch's shards.
    shard: usize,
    probe: MemoryProbe,
    /// The position of the key's policy, if that has an upstream.
    policy: Option<usize>,
}

/// A plain hit, or a miss of a key without an upstream.
pub struct PlainAnswer {
    pub view: Option<View>,
}

struct ShardHits<'a> {
    route: &'a Route,
    replica: Cow<'a, Arc<Replica>>,
    /// The revision and the transaction counter before the first lookup.
    revision: Revision,
    txn_sequence: u64,
    memory: MemoryReader,
    now: Millis,
    /// The last change that the accepted answers reflect.
    required: Cell<Option<Revision>>,
}

part! {
    /// Looks up borrowed keys in the memory of this node.
    pub struct HitReader {
        router: Router,
        rules: CurrentRules,
        refresher: Arc<Refresher>,
    }
}

impl HitReader {
    /// Returns a batch for reads that must be at least as new as `session`.
    #[inline]
    pub fn batch(&self, session: &Token) -> HitBatch<'_> {
        HitBatch {
            reader: self,
            rules: self.rules.load(),
            requirement: if session.is_empty() {
                ReadRequirement::Anything
            } else {
                ReadRequirement::Token(session.clone())
            },
            shards: SmallVec::new(),
        }
    }

    /// Loads the entries of keys into the CPU's cache together, ahead of their lookups.
    pub fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let mut batch = self.batch(&Token::default());
        let staged: SmallVec<_, STAGED_KEYS> = keys.filter_map(|key| batch.stage(key)).collect();
        batch.prefetch(&staged);
    }

    pub fn has_upstream(&self, key: &[u8]) -> bool {
        self.rules.load().policy_set().sourced(key).0.is_some()
    }

    /// Returns whether a key has an upstream, and is not a plain hit now.
    pub fn may_wait_for_upstream(&self, key: &[u8]) -> bool {
        let mut batch = self.batch(&Token::default());
        batch.rules.policy_set().sourced(key).0.is_some()
            && batch
                .stage(key)
                .is_none_or(|staged| batch.look_up(&staged).is_none())
    }
}

/// Returns whether an entry is a plain hit. `fetching` is its key's policy.
#[inline]
pub(super) fn is_plain_hit(
    refresher: &Refresher,
    replica: &Replica,
    fetching: Option<FetchingPolicy<'_>>,
    view: &View,
    now: Millis,
) -> bool {
    !view.is_negative() && is_served_as_stored(refresher, replica, fetching, view, now)
}

/// Returns whether an entry is a plain hit, or a "not found" that would be one if it had a value.
#[inline]
pub(crate) fn is_served_as_stored(
    refresher: &Refresher,
    replica: &Replica,
    fetching: Option<FetchingPolicy<'_>>,
    view: &View,
    now: Millis,
) -> bool {
    if view.phase(now) != Phase::Fresh || refresher.failover().has_outage() {
        return false;
    }
    match fetching {
        None => !view.is_due(now),
        Some(FetchingPolicy { policy, source, .. }) => {
            policy.read != Read::NetworkFirst
                && !is_due(view, policy, now)
                && !source.differs_from(view)
                && !refresher.context().is_failing_over(replica)
        }
    }
}

impl PlainAnswer {
    /// Returns the length of the value, or `None` if that is a Redis hash.
    #[inline]
    pub fn string_bytes(&self) -> Option<usize> {
        match &self.view {
            Some(view) if view.content_type() == redis_hash::CONTENT_TYPE => None,
            view => Some(view.as_ref().map_or(0, View::value_len)),
        }
    }
}

impl HitBatch<'_> {
    /// Begins the lookup of a valid key. Returns `None` if its replica is behind the session, or on
    /// another node.
    #[inline]
    pub fn stage<'k>(&mut self, key: &'k [u8]) -> Option<StagedKey<'k>> {
        let route = self.reader.router.route(key)?;
        let known = self
            .shards
            .iter()
            .position(|shard| std::ptr::eq(shard.route, route));
        let shard = known.unwrap_or(self.shards.len());
        if known.is_none() {
            let replica = route.local()?;
            if !replica.has_seen(&self.requirement) {
                return None;
            }
            self.shards.push(ShardHits {
                route,
                revision: replica.applied().revision,
                txn_sequence: replica.txn_sequence(),
                memory: replica.memory_reader(),
                now: replica.now(),
                required: Cell::new(None),
                replica,
            });
        }
        let probe = self.shards[shard].memory.probe(key);
        let policy = self.rules.fetching(key).map(|it| it.position);
        Some(StagedKey {
            key,
            shard,
            probe,
            policy,
        })
    }

    #[inline]
    pub fn prefetch(&self, keys: &[StagedKey<'_>]) {
        let (shards, reads) = (&self.shards[..], self.reader.refresher.reads());
        for staged in keys {
            reads.prefetch(staged.key, staged.policy.is_some());
        }
        MemoryReader::prefetch(
            keys.iter()
                .map(|key| (&shards[key.shard].memory, &key.probe)),
        );
    }

    /// Returns a key's answer if it is plain. Has no effect until [`Self::accept`].
    #[inline]
    pub fn look_up(&self, staged: &StagedKey<'_>) -> Option<PlainAnswer> {
        let (shard, key) = (&self.shards[staged.shard], staged.key);
        let (refresher, rules) = (&*self.reader.refresher, &**self.rules);
        match shard.memory.peek(&staged.probe, key) {
            // A newer entry may belong to a batch of writes that is only partly in memory.
            InMemory::Found(view) if view.version() <= shard.revision => {
                let policies = rules.policy_set();
                let fetching = staged.policy.and_then(|at| policies.fetching_at(at));
                is_plain_hit(refresher, &shard.replica, fetching, &view, shard.now)
                    .then_some(PlainAnswer { view: Some(view) })
            }
            InMemory::Absent => {
                let has_upstream =
                    staged.policy.is_some() || refresher.judged_by(&shard.replica, rules).is_some();
                (!has_upstream).then_some(PlainAnswer { view: None })
            }
            InMemory::Found(_) | InMemory::Unknown => None,
        }
    }

    /// Returns the time at which a key is evaluated.
    #[inline]
    pub fn now(&self, staged: &StagedKey<'_>) -> Millis {
        self.shards[staged.shard].now
    }

    /// Returns whether the answers so far show each transaction entirely or not at all.
    pub fn is_atomic(&self) -> bool {
        self.shards.iter().all(|shard| {
            shard.txn_sequence.is_multiple_of(2)
                && shard.txn_sequence == shard.replica.txn_sequence()
        })
    }

    /// Counts an answer as served: for eviction, for refreshes, for its upstream, and in the session.
    #[inline]
    pub fn accept(&self, staged: &StagedKey<'_>, answer: &PlainAnswer) {
        let (shard, key) = (&self.shards[staged.shard], staged.key);
        let changed = match &answer.view {
            Some(view) => {
                shard.memory.count_hit(&staged.probe, key);
                let reads = self.reader.refresher.reads();
                reads.note_hit(
                    &shard.replica,
                    key,
                    view,
                    staged.policy.is_some(),
                    shard.now,
                );
                if let Some(reads) = staged.policy.and_then(|at| self.rules.policy_reads(at)) {
                    reads.count(ReadState::Fresh, key);
                }
                view.changed()
            }
            None => shard.memory.last_removal(key),
        };
        shard.required.set(shard.required.get().max(Some(changed)));
    }

    /// Makes `session` require what the accepted answers reflect.
    pub fn extend_session(&self, session: &mut Token) {
        for ShardHits {
            replica, required, ..
        } in &self.shards
        {
            if let Some(required) = required.get()
                && (session.is_empty() || required > session.revision(replica.shard()))
                && let Some(peers) = self.reader.router.peers()
            {
                let mut token = Token::new(peers.identity().epoch);
                token.see(replica.shard(), required.min(replica.visible()));
                session.merge(&token);
            }
        }
    }
}
