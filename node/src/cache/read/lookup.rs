//! Gets that memory answers at once, many at a time: what they have in common is looked up once. LINEARIZABLE
//! ones as well, after a round.
//!
//! Promises the answer that a Get by itself would have, or none at all: then it is to be asked by
//! itself.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_proto::{
    Key, Revision, ShardId, Token,
    limits::BATCH_BYTES_MAX,
    timeline::Millis,
    v1::{self, Consistency, FetchOnMiss},
};
use holdfast_raft::{Deadline, InMemory, Replica, Seen, Standing};

use super::options::FetchOptions;
use crate::{cache::Cache, policy::rules::Rules};

/// One look at memory, for as many reads as come together.
pub(crate) struct Glance<'c> {
    cache: &'c Cache,
    rules: Arc<Rules>,
    /// The replicas have every write that was acknowledged before any of the reads came.
    after_a_round: bool,
    /// The replicas that were looked at.
    shards: Vec<Shard<'c>>,
    /// What the last session had seen: those who come together mostly are one.
    session: (Bytes, Seen),
    /// Of all shards, before the first lookup.
    revisions: Vec<(ShardId, Revision)>,
}

struct Shard<'c> {
    replica: &'c Replica,
    /// Before the first look-up, so that no more is claimed than the answers show.
    standing: Standing,
    now: Millis,
    /// Once it was asked.
    others_judge: Option<bool>,
}

impl Cache {
    /// Waits until what memory says of these keys has every write that was acknowledged before; false if
    /// that takes too long, or cannot be.
    pub(crate) async fn shows_everything(
        &self,
        keys: impl Iterator<Item = &Bytes>,
        patience: &Deadline,
    ) -> bool {
        let mut replicas: Vec<&Arc<Replica>> = Vec::new();
        let mut reads = 0;
        for key in keys {
            let Some(replica) = self.replicas.of_key(key) else {
                return false;
            };
            reads += 1;
            if !replicas.iter().any(|known| Arc::ptr_eq(known, replica)) {
                replicas.push(replica);
            }
        }
        self.metrics.reads_waited("read_index", reads);
        let waits = replicas.iter().map(|replica| async {
            // One that has not caught up since it joined leaves it to its leader.
            replica.has_seen(&Seen::Anything)
                && replica
                    .wait_until_seen(&Seen::Everything, patience.left(), patience)
                    .await
                    .is_ok()
        });
        join_all(waits).await.into_iter().all(|shows| shows)
    }

    /// For LINEARIZABLE reads, after `shows_everything`.
    pub(crate) fn glance_after_a_round(&self) -> Glance<'_> {
        Glance {
            after_a_round: true,
            ..self.glance()
        }
    }

    pub(crate) fn glance(&self) -> Glance<'_> {
        Glance {
            cache: self,
            rules: self.rules.load_full(),
            after_a_round: false,
            shards: Vec::with_capacity(1),
            session: (Bytes::new(), Seen::Anything),
            revisions: self.shard_revisions(),
        }
    }
}

impl Glance<'_> {
    /// `None` if it would wait for anything, or is wrong.
    #[inline]
    pub(crate) fn get(&mut self, request: &v1::GetRequest) -> Option<v1::Answer> {
        if !is_plain(request) {
            return None;
        }
        let mut answer = self.answer(&request.key, request.consistency, &request.token)?;
        if answer.stored && request.if_version_not == Some(answer.version) {
            answer.value = None;
        }
        Some(answer)
    }

    /// Of each key of a batch that nothing is wrong with; `None` also if their values are more than one
    /// answer holds.
    pub(crate) fn batch(&mut self, request: &v1::BatchGetRequest) -> Option<v1::BatchGetResponse> {
        let v1::BatchGetRequest {
            keys,
            consistency,
            token,
            max_staleness: _,
            on_behind: _,
        } = request;
        let (mut results, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        for key in keys {
            let answer = self.answer(key, *consistency, token)?;
            bytes += answer.value.as_ref().map_or(0, Bytes::len);
            if bytes > BATCH_BYTES_MAX {
                return None;
            }
            let result = Some(v1::batch_get_result::Result::Answer(answer));
            results.push(v1::BatchGetResult { result });
        }
        let (replica, token) = self.position()?;
        Some(v1::BatchGetResponse {
            results,
            replica: Some(replica),
            token,
        })
    }

    #[inline]
    fn answer(&mut self, key: &Bytes, consistency: i32, token: &Bytes) -> Option<v1::Answer> {
        let is_linearizable = consistency == Consistency::Linearizable as i32;
        if consistency == Consistency::Bounded as i32 || is_linearizable != self.after_a_round {
            return None;
        }
        let key = Key::new(key.clone()).ok()?;
        let shard = self.shard_of(&key)?;
        // Also where it does not count: it may be wrong.
        if consistency != Consistency::Local as i32 && self.session.0 != *token {
            let seen = Token::decode(token).ok()?;
            let seen = seen.map_or(Seen::Anything, Seen::Token);
            self.session = (token.clone(), seen);
            if Token::is_from_older_near_cache(token) {
                self.revisions.clear();
            }
        }
        let seen = match consistency == Consistency::Local as i32 || is_linearizable {
            true => &Seen::Anything,
            false => &self.session.1,
        };
        let shard = &mut self.shards[shard];
        if !shard.replica.has_seen(seen) {
            return None;
        }
        // Of the state as it is by now: a snapshot may have taken the place of what the last key was read in, and
        // only the new one has what was just found to be seen.
        let view = match shard.replica.read_in_memory(&key) {
            InMemory::Found(view) => Some(view),
            InMemory::Absent => None,
            InMemory::Unknown => return None,
        };
        // All answers share one revision. Raising it for this key would skip changes to the others.
        if view
            .as_ref()
            .is_some_and(|view| view.version() > shard.standing.revision)
        {
            return None;
        }
        let (cache, policy) = (self.cache, self.rules.policy(&key));
        let (replica, rules, known) = (shard.replica, &self.rules, &mut shard.others_judge);
        let by_others = || *known.get_or_insert_with(|| cache.others_judge(replica, rules));
        let demand = FetchOptions::default();
        let settled = cache.settle_at_once(&key, &demand, policy, shard.now, view, by_others);
        settled.ok()
    }

    /// Who answered, and what the answers reflect. After the last of them.
    pub(crate) fn position(&self) -> Option<(v1::Replica, Bytes)> {
        let told: Vec<(&Replica, Standing)> = self
            .shards
            .iter()
            .map(|shard| (shard.replica, shard.standing))
            .collect();
        let peers = self.cache.peers().ok()?;
        let (replica, token) = self.cache.position(&peers, &told);
        Some((replica, token.with_other_shards(&self.revisions).encode()))
    }

    fn shard_of(&mut self, key: &Key) -> Option<usize> {
        if !self.shards.is_empty() && self.cache.replicas.shards() == 1 {
            return Some(0);
        }
        let replica: &Replica = self.cache.replicas.of_key(key)?;
        let is_it = |shard: &Shard<'_>| std::ptr::eq(shard.replica, replica);
        if let Some(known) = self.shards.iter().position(is_it) {
            return Some(known);
        }
        self.shards.push(Shard {
            replica,
            standing: replica.standing(),
            now: replica.now(),
            others_judge: None,
        });
        Some(self.shards.len() - 1)
    }
}

/// It asks for nothing that memory cannot have.
fn is_plain(request: &v1::GetRequest) -> bool {
    let v1::GetRequest {
        key: _,
        consistency,
        token: _,
        max_staleness: None,
        max_age: None,
        only_if_cached: false,
        no_cache: false,
        if_version_not: _,
        fetch_on_miss,
        lease: false,
        lease_timeout: None,
        request_id: None,
        on_behind,
    } = request
    else {
        return false;
    };
    let is_served_behind = match Consistency::try_from(*consistency) {
        Ok(Consistency::Unspecified | Consistency::Session | Consistency::Local) => 0..=2,
        Ok(Consistency::Linearizable) => 0..=1,
        Ok(Consistency::Bounded) | Err(_) => return false,
    };
    is_served_behind.contains(on_behind) && *fetch_on_miss == FetchOnMiss::Unspecified as i32
}
