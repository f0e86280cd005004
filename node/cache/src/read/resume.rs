//! The second stage of the read path: waits for consistency, reads the disk, and waits for upstreams.
//! The pending keys of one shard share one consistency wait and one trip to the disk.

use std::{collections::HashSet, pin::pin, slice, sync::Arc};

use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{BoxFuture, join_all},
};
use holdfast_error::Error;
use holdfast_policy::{redis::RedisConsistency, rules::Rules};
use holdfast_proto::{Key, Token, reason, v1};
use holdfast_raft::{Deadline, ReadRequirement, Replica, Route};
use holdfast_request::Call;
use smallvec::SmallVec;

use super::{
    Lookup, PendingKey, PendingRead, ReadBatch, ReadPath, ShardRead, Stage,
    forward::{Hop, ReadRoute},
    lease::assign_lease_id,
    omit_known_value,
    options::{FetchOptions, ReadOptions},
    provenance::Provenance,
    remote::RemoteGet,
    session::reflects_replica,
    storage::StorageRead,
    wait::{KeyRead, WaitResult},
};
use crate::{relay::while_in_service, router::tokens::ConcurrentWrites};

/// The result for one key, after the key's index in its request.
type KeyResult = (usize, Result<(v1::Answer, Provenance), Error>);

/// What all pending keys of a batch have in common.
#[derive(Clone, Copy)]
struct ReadContext<'a> {
    rules: &'a Rules,
    options: &'a ReadOptions,
    hop: Hop,
    is_linearizable: bool,
    deadline: &'a Deadline,
    storage: &'a StorageRead<'a>,
}

impl ReadPath {
    /// Continues a Get that [`Self::lookup_get`] left pending.
    pub(crate) async fn resume_get(
        &self,
        mut read: PendingRead,
        request: &v1::GetRequest,
        call: &Call,
    ) -> Result<(v1::GetResponse, Provenance), Error> {
        if matches!(read, PendingRead::Flush) {
            let fills = self.refresher.fills();
            Box::pin(fills.flush_keys(vec![&request.key], &call.deadline)).await;
            let mut batch = self.brief_batch();
            batch.flushes_fills = false;
            read = match self.lookup_get(&mut batch, request)? {
                Lookup::Ready(answer) => {
                    return Ok((self.get_response(&batch, answer)?, Provenance::Cache));
                }
                Lookup::Pending(read) => read,
            };
        }
        let (mut response, provenance) = match read {
            PendingRead::Flush => return Err(missing_result()),
            PendingRead::Lease => (
                Box::pin(self.get_leased(request, call)).await?,
                Provenance::Cache,
            ),
            PendingRead::ReadIndex(key) => {
                let mut batch = self.read_batch();
                batch.use_options(request, FetchOptions::of(request)?)?;
                let route = self.router.route_of(&key)?;
                if let Some(replica) = route.local() {
                    let shard = batch.shards.push_mut(ShardRead::new(replica.into_owned()));
                    shard.pending.push(PendingKey {
                        index: 0,
                        key,
                        stage: Stage::Consistency,
                    });
                } else {
                    batch.push_remote(route.shard(), 0);
                }
                self.resume_key(&mut batch, request, call).await?
            }
            PendingRead::Key(mut batch) => self.resume_key(&mut batch, request, call).await?,
            PendingRead::Remote(get) => Box::pin(self.remote.get(get, request, call)).await?,
        };
        if let Some(answer) = &mut response.answer {
            omit_known_value(answer, request);
        }
        Ok((response, provenance))
    }

    async fn get_leased(
        &self,
        request: &v1::GetRequest,
        call: &Call,
    ) -> Result<v1::GetResponse, Error> {
        let mut request = request.clone();
        // Another replica must recognize a lease that the first one acquired.
        assign_lease_id(&mut request);
        if let Some(response) = self.leases.get(&request, &call.deadline).await? {
            return Ok(response);
        }
        let relayed = self.remote.get(RemoteGet::default(), &request, call);
        Ok(Box::pin(relayed).await?.0)
    }

    async fn resume_key(
        &self,
        batch: &mut ReadBatch,
        request: &v1::GetRequest,
        call: &Call,
    ) -> Result<(v1::GetResponse, Provenance), Error> {
        let keys = slice::from_ref(&request.key);
        let mut results = self.resume(batch, keys, Hop::Allowed, false, call).await;
        if !batch.remote.is_empty() {
            let get = RemoteGet::after(std::mem::take(&mut batch.revisions));
            return Box::pin(self.remote.get(get, request, call)).await;
        }
        let (answer, provenance) = results.pop().ok_or_else(missing_result)?.1?;
        Ok((self.get_response(batch, answer)?, provenance))
    }

    /// Starts one ReadIndex round per shard for LINEARIZABLE Gets that have arrived. If the future
    /// returns true, `Self::lookup_confirmed` may continue them.
    pub fn read_index(
        &self,
        reads: &[&PendingRead],
        deadline: Deadline,
    ) -> BoxFuture<'static, bool> {
        let mut replicas: Vec<Arc<Replica>> = Vec::new();
        for read in reads {
            let replica = match read {
                PendingRead::ReadIndex(key) => self.router.route(key).and_then(Route::local),
                PendingRead::Key(_)
                | PendingRead::Lease
                | PendingRead::Flush
                | PendingRead::Remote(_) => None,
            };
            let Some(replica) = replica else {
                return std::future::ready(false).boxed();
            };
            if !replicas.iter().any(|known| Arc::ptr_eq(known, &replica)) {
                replicas.push(replica.into_owned());
            }
        }
        self.gate.read_index(replicas, reads.len(), deadline)
    }

    /// Continues a Get after [`Self::read_index`], in a batch that was created after the round.
    pub(crate) fn lookup_confirmed(
        &self,
        batch: &mut ReadBatch,
        read: PendingRead,
        request: &v1::GetRequest,
    ) -> Result<Lookup, Error> {
        let PendingRead::ReadIndex(key) = read else {
            return Ok(Lookup::Pending(read));
        };
        batch.use_options(request, FetchOptions::of(request)?)?;
        let Some(replica) = self.router.route_of(&key)?.local() else {
            return Ok(Lookup::Pending(batch.remote_get()));
        };
        let answer = self.lookup(batch, &replica, 0, key, true);
        Ok(batch.finish_get(answer, request))
    }

    /// Returns the results of the batch's pending keys, in no order. `keys` are all requested keys.
    /// `is_large` means that their values must be reserved even if memory has them. The keys of a
    /// replica that is withdrawn meanwhile get no result, and move to the batch's remote part.
    pub(super) async fn resume(
        &self,
        batch: &mut ReadBatch,
        keys: &[Bytes],
        hop: Hop,
        is_large: bool,
        call: &Call,
    ) -> Vec<KeyResult> {
        let storage = StorageRead::new(&batch.shards, is_large, call);
        let redis = batch.rules.policy_set().node.redis.consistency;
        let context = ReadContext {
            rules: &batch.rules,
            options: &batch.options,
            hop,
            is_linearizable: batch.options.requirement == ReadRequirement::Everything
                || call.is_redis() && redis == RedisConsistency::Linearizable,
            deadline: &call.deadline,
            storage: &storage,
        };
        // A batch that queues here holds no state for each of its shards yet.
        if batch.pending().all(PendingKey::needs_storage) {
            storage.reserve_early().await;
        }
        let mut shards = Vec::new();
        for shard in batch.shards.iter_mut().filter(|it| !it.pending.is_empty()) {
            shard.inherit(&batch.session, &batch.options.requirement);
            shards.push(Box::pin(async move {
                let replica = shard.replica.clone();
                let indexes: SmallVec<usize, 2> =
                    shard.pending.iter().map(|key| key.index).collect();
                let answered = shard.local_keys.saturating_sub(shard.awaiting_upstream());
                let results = {
                    let stages = pin!(self.resume_shard(shard, keys, context));
                    while_in_service(&replica, stages).await
                };
                results.ok_or_else(|| {
                    shard.abandon_pending(answered);
                    (replica.shard(), indexes)
                })
            }));
        }
        let mut results = Vec::new();
        let resumed = join_all(shards).await;
        for shard in resumed {
            match shard {
                Ok(own) if results.is_empty() => results = own,
                Ok(own) => results.extend(own),
                Err((shard, indexes)) => {
                    for index in indexes {
                        batch.push_remote(shard, index);
                    }
                }
            }
        }
        results
    }

    async fn resume_shard(
        &self,
        shard: &mut ShardRead,
        keys: &[Bytes],
        context: ReadContext<'_>,
    ) -> Vec<KeyResult> {
        let mut results = Vec::with_capacity(shard.pending.len());
        // Boxed, because many reads of many shards may queue for the disk at once.
        let is_unconfirmed = |key: &PendingKey| matches!(key.stage, Stage::Consistency);
        if shard.pending.iter().any(is_unconfirmed) {
            Box::pin(self.resume_consistency(shard, context, &mut results)).await;
        }
        self.resume_storage(shard, context, &mut results).await;
        if !shard.pending.is_empty() {
            Box::pin(self.resume_upstream(shard, context, &mut results)).await;
        }
        shard.advance(keys, &results);
        results
    }

    async fn resume_consistency(
        &self,
        shard: &mut ShardRead,
        context: ReadContext<'_>,
        results: &mut Vec<KeyResult>,
    ) {
        let (indexes, keys) = shard.take_pending(|stage| matches!(stage, Stage::Consistency));
        let (gate, options) = (&self.gate, context.options);
        let route = gate.route_read(
            &shard.replica,
            &keys,
            options,
            context.hop,
            context.deadline,
        );
        let error = match route.await {
            Ok(ReadRoute::Leader(response)) => {
                let answers = shard.take_forwarded(response, Provenance::Unknown);
                return results.extend(indexes.into_iter().zip(answers));
            }
            Ok(route) => {
                shard.is_behind = matches!(route, ReadRoute::LocalStale);
                if shard.local_keys == 0 {
                    shard.read_position = shard.replica.read_position();
                }
                let next = |(index, key)| PendingKey {
                    index,
                    key,
                    stage: Stage::Storage,
                };
                return shard
                    .pending
                    .extend(indexes.into_iter().zip(keys).map(next));
            }
            Err(error) => error,
        };
        // An upstream's failure concerns its keys, not the shard.
        if error.metadata(reason::UPSTREAM).is_none() {
            shard.failure = Some(error.clone());
        }
        results.extend(indexes.into_iter().map(|index| (index, Err(error.clone()))));
    }

    async fn resume_storage(
        &self,
        shard: &mut ShardRead,
        context: ReadContext<'_>,
        results: &mut Vec<KeyResult>,
    ) {
        let (indexes, keys) = shard.take_pending(|stage| matches!(stage, Stage::Storage));
        if keys.is_empty() {
            return;
        }
        let views = context.storage.read(&shard.replica, &keys).await;
        shard.now = context.options.now(&shard.replica);
        let (rules, fetch) = (context.rules, &context.options.fetch);
        for ((index, key), view) in indexes.into_iter().zip(keys).zip(views) {
            match view.map(|view| {
                self.evaluator
                    .evaluate_in_session(shard, rules, fetch, &key, view)
            }) {
                Ok(Ok(answer)) => results.push((index, Ok((answer, Provenance::Cache)))),
                Ok(Err(stage)) => shard.pending.push(PendingKey { index, key, stage }),
                Err(error) => results.push((index, Err(error))),
            }
        }
    }

    async fn resume_upstream(
        &self,
        shard: &mut ShardRead,
        context: ReadContext<'_>,
        results: &mut Vec<KeyResult>,
    ) {
        let replica = &shard.replica;
        let mut waits = Vec::with_capacity(shard.pending.len());
        for PendingKey { index, key, stage } in std::mem::take(&mut shard.pending) {
            let Stage::Upstream(wait, reason) = stage else {
                results.push((index, Err(missing_result())));
                continue;
            };
            waits.push(async move {
                let read = KeyRead {
                    router: &self.router,
                    gate: &self.gate,
                    evaluator: &self.evaluator,
                    refresher: &self.refresher,
                    current_rules: &self.rules,
                    key: &key,
                    replica,
                    options: context.options,
                    rules: context.rules,
                    hop: context.hop,
                    is_linearizable: context.is_linearizable,
                    deadline: context.deadline,
                };
                let resolved = read.resolve(*wait, reason).await;
                (index, replica.last_change(&key), resolved)
            });
        }
        let resolved = join_all(waits).await;
        for (index, changed, resolved) in resolved {
            let result = resolved.and_then(|(resolved, provenance)| match resolved {
                WaitResult::Local(answer) => {
                    if reflects_replica(&answer) {
                        // The disk has a write a moment before memory does.
                        shard.require(changed.max(answer.version));
                    }
                    Ok((answer, provenance))
                }
                WaitResult::Leader(response) => {
                    shard.local_keys -= 1;
                    let mut answers = shard.take_forwarded(response, provenance);
                    answers.pop().ok_or_else(missing_result)?
                }
            });
            results.push((index, result));
        }
    }
}

impl ShardRead {
    /// Forgets the second stage, so that the response covers only the `answered` keys of the first.
    fn abandon_pending(&mut self, answered: usize) {
        self.pending.clear();
        self.forwarded.clear();
        (self.local_keys, self.is_behind, self.failure) = (answered, false, None);
    }

    /// Removes the keys that are at a stage, and returns them with their indexes.
    fn take_pending(&mut self, is_at: fn(&Stage) -> bool) -> (Vec<usize>, Vec<Key>) {
        let taken = self.pending.extract_if(.., |pending| is_at(&pending.stage));
        taken.map(|pending| (pending.index, pending.key)).unzip()
    }

    /// Keeps the position of the leader's response, and returns its results.
    fn take_forwarded(
        &mut self,
        response: v1::BatchGetResponse,
        provenance: Provenance,
    ) -> Vec<Result<(v1::Answer, Provenance), Error>> {
        let token = match Token::decode(&response.token) {
            Ok(token) => token.unwrap_or_default(),
            Err(invalid) => return vec![Err(invalid.into()); response.results.len()],
        };
        self.forwarded
            .push((response.replica.unwrap_or_default(), token));
        let convert = |result: v1::BatchGetResult| match result.result {
            Some(v1::batch_get_result::Result::Answer(answer)) => Ok((answer, provenance)),
            Some(v1::batch_get_result::Result::Error(error)) => Err(Error::from_key_error(error)),
            None => Err(missing_result()),
        };
        response.results.into_iter().map(convert).collect()
    }

    /// Advances the position over the writes that `results` already show, such as their own fetches.
    fn advance(&mut self, keys: &[Bytes], results: &[KeyResult]) {
        let before = self.read_position.revision;
        let newer = results.iter().filter_map(|(index, result)| {
            let version = result.as_ref().ok()?.0.version;
            (version > before).then_some((&keys[*index], version))
        });
        let newer: Vec<_> = newer.collect();
        let reflected = match (keys, newer.as_slice()) {
            (_, []) => return,
            ([_], [(_, version)]) => *version,
            _ => {
                let requested: HashSet<&[u8]> = keys.iter().map(|key| &key[..]).collect();
                // A repeated key may have two different results.
                if requested.len() < keys.len() {
                    return;
                }
                let mut concurrent = ConcurrentWrites::after(before);
                for (key, version) in newer {
                    concurrent.record(key, version);
                }
                concurrent.watch_start(&self.replica, |key| requested.contains(key))
            }
        };
        self.read_position = self.read_position.showing(reflected);
    }
}

fn missing_result() -> Error {
    Error::internal("a key in the batch has no result", "the result is missing")
}
