//! Reads several keys without observing part of a transaction.
//!
//! A replica publishes a transaction key by key, and its sequence counter shows whether a read
//! overlapped with that. Such a read is repeated, and finally runs as a read-only transaction. Only the
//! first attempt may call an upstream. A holder does all this for the keys of its shard.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{
    Token,
    limits::BATCH_BYTES_MAX,
    peer::{ReadRequest, RelayedBatchGet, TxnError, key_reply::Response},
    reason,
    v1::{self, batch_get_result::Result as KeyResult},
};
use holdfast_raft::{ReadRequirement, Route};
use holdfast_request::{Call, auth::Principal};

use super::{
    ReadBatch, ReadPath,
    batch_get::{limit_size, slot},
    forward::Hop,
    freshness::Evaluator,
    options::{ConsistencyParams, FetchOptions, ReadOptions, check},
    storage::response_is_full,
};
use crate::{
    router::Router,
    txn::{Txn, TxnOp, cross_slot},
    write::{Mutation, WriteOrder, WritePath},
};

/// How often the keys are read locally before the read goes through the log.
const LOCAL_ATTEMPTS: usize = 3;
/// How long a repeated read waits for a transaction that is being published.
const PUBLISH_PAUSE: Duration = Duration::from_millis(1);

/// The result of looking up the keys of an atomic read in memory.
pub(crate) struct AtomicLookup {
    /// A pending key has no result.
    results: Vec<v1::BatchGetResult>,
    /// The sum of the sequence counters before the lookup, unless one was odd.
    sequence: Option<u64>,
    hop: Hop,
}

/// Whether the results of one attempt may show part of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Isolation {
    Atomic,
    /// A transaction was published during the read.
    Overlapped,
    /// The leader answered some keys, which this replica's counter does not cover.
    Forwarded,
}

part! {
    /// Repeats the reads of the read path until they are atomic.
    pub struct AtomicReads {
        router: Router,
        evaluator: Arc<Evaluator>,
        reads: Arc<ReadPath>,
        writes: Arc<WritePath>,
    }
}

impl AtomicReads {
    pub(crate) async fn get(
        &self,
        request: v1::AtomicGetRequest,
        call: &Call,
    ) -> Result<v1::AtomicGetResponse, Error> {
        let consistency = ConsistencyParams::from(&request);
        let options = check(&request.keys, consistency)?.with(FetchOptions {
            only_if_cached: true,
            ..FetchOptions::default()
        })?;
        if !self.router.can_combine_keys(&request.keys) {
            return Err(cross_slot());
        }
        let response = self.read_atomically(&request.keys, options, Hop::Allowed, call);
        let response = response.await?;
        let answer = |result: v1::BatchGetResult| match result.result {
            Some(KeyResult::Answer(answer)) => Ok(answer),
            Some(KeyResult::Error(error)) if error.reason == reason::TOO_LARGE => Err(too_large()),
            Some(KeyResult::Error(error)) => Err(Error::from_key_error(error)),
            None => Err(missing_result()),
        };
        let answers = response.results.into_iter().map(answer);
        Ok(v1::AtomicGetResponse {
            answers: answers.collect::<Result<_, _>>()?,
            replica: response.replica,
            token: response.token,
        })
    }

    /// Reads like [`ReadPath::batch_get`], but shows each transaction entirely or not at all. The keys may
    /// belong to different slots, which are then read at different times.
    pub(crate) async fn batch_get(
        &self,
        request: v1::BatchGetRequest,
        only_if_cached: bool,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        let mut options = check(&request.keys, ConsistencyParams::from(&request))?;
        options.fetch.only_if_cached = only_if_cached;
        self.read_atomically(&request.keys, options, Hop::Allowed, call)
            .await
    }

    /// Runs the first stage of [`Self::batch_get`]. `batch` may have answered earlier reads,
    /// but has no pending keys, and reports only this read afterwards.
    pub(crate) fn lookup(
        &self,
        batch: &mut ReadBatch,
        request: &v1::BatchGetRequest,
        principal: &Principal,
    ) -> Result<AtomicLookup, Error> {
        let options = check(&request.keys, ConsistencyParams::from(request))?;
        for shard in &mut batch.shards {
            shard.local_keys = 0;
        }
        self.begin_attempt(batch, &request.keys, options, Hop::Allowed, principal)
    }

    /// Returns the size of a lookup's values, if it has answered every key and is atomic.
    pub(crate) fn complete_bytes(&self, lookup: &AtomicLookup, keys: &[Bytes]) -> Option<usize> {
        let mut bytes = 0;
        for result in &lookup.results {
            let Some(KeyResult::Answer(answer)) = &result.result else {
                return None;
            };
            bytes += answer.value.as_ref().map_or(0, Bytes::len);
        }
        self.is_undisturbed(keys, lookup.sequence).then_some(bytes)
    }

    /// Completes an atomic read after its lookup.
    pub(crate) async fn resume(
        &self,
        mut batch: ReadBatch,
        keys: &[Bytes],
        lookup: AtomicLookup,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        let hop = lookup.hop;
        let (response, isolation) = self.finish_attempt(&mut batch, keys, lookup, call).await?;
        if isolation == Isolation::Atomic {
            return Ok(response);
        }
        Box::pin(self.read_again(keys, response, isolation, batch.options, hop, call)).await
    }

    async fn read_atomically(
        &self,
        keys: &[Bytes],
        options: ReadOptions,
        hop: Hop,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        let mut batch = self.reads.read_batch();
        let has_proxies = !batch.rules.policy_set().node.proxies.is_empty();
        if options.fetch.only_if_cached && hop == Hop::Allowed && has_proxies {
            let fills = self.reads.refresher.fills();
            let keys = keys.iter().map(|key| &key[..]).collect();
            Box::pin(fills.flush_keys(keys, &call.deadline)).await;
            batch = self.reads.read_batch();
        }
        let lookup = self.begin_attempt(&mut batch, keys, options, hop, call.principal())?;
        self.resume(batch, keys, lookup, call).await
    }

    /// Replaces the results of the keys that one transaction may have written together.
    async fn read_again(
        &self,
        keys: &[Bytes],
        mut response: v1::BatchGetResponse,
        mut isolation: Isolation,
        mut options: ReadOptions,
        hop: Hop,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        let groups = self.combinable_groups(keys, &response.results);
        let indexes = groups.concat();
        if indexes.is_empty() {
            return Ok(response);
        }
        for &index in &indexes {
            // The next attempt reserves its own values, and must not wait while it holds these.
            if let Some(KeyResult::Answer(answer)) = &mut response.results[index].result
                && is_replaceable(answer)
            {
                answer.value = None;
            }
        }
        options.fetch.only_if_cached = true;
        // The first attempt's ReadIndex round covers the later ones, if they use the same replicas.
        if options.requirement == ReadRequirement::Everything && !self.router.is_placed() {
            options.requirement = ReadRequirement::Anything;
        }
        let repeated: Vec<Bytes> = indexes.iter().map(|&index| keys[index].clone()).collect();
        let principal = call.principal();
        for _ in 1..LOCAL_ATTEMPTS {
            if isolation == Isolation::Forwarded {
                break;
            }
            if self.sequence_sum(&repeated).is_none() {
                tokio::time::sleep(PUBLISH_PAUSE).await;
            }
            let (mut batch, options) = (self.reads.read_batch(), options.clone());
            let lookup = self.begin_attempt(&mut batch, &repeated, options, hop, principal)?;
            let attempt = self.finish_attempt(&mut batch, &repeated, lookup, call);
            let later;
            (later, isolation) = attempt.await?;
            if isolation == Isolation::Atomic {
                return replace(response, &indexes, later);
            }
        }
        let logged = self.read_through_log(keys, &groups, call).await?;
        replace(response, &indexes, logged)
    }

    fn begin_attempt(
        &self,
        batch: &mut ReadBatch,
        keys: &[Bytes],
        options: ReadOptions,
        hop: Hop,
        principal: &Principal,
    ) -> Result<AtomicLookup, Error> {
        let sequence = self.sequence_sum(keys);
        batch.set_options(options);
        batch.is_atomic = true;
        let results = self.reads.lookup_keys(batch, keys, principal)?;
        Ok(AtomicLookup {
            results,
            sequence,
            hop,
        })
    }

    async fn finish_attempt(
        &self,
        batch: &mut ReadBatch,
        keys: &[Bytes],
        lookup: AtomicLookup,
        call: &Call,
    ) -> Result<(v1::BatchGetResponse, Isolation), Error> {
        let AtomicLookup {
            results,
            sequence,
            hop,
        } = lookup;
        let response = self.reads.resume_keys(batch, keys, results, hop, call);
        let response = response.await?;
        let isolation = if batch.shards.iter().any(|shard| !shard.forwarded.is_empty()) {
            Isolation::Forwarded
        } else if self.is_undisturbed(keys, sequence) && !batch.has_moved() {
            Isolation::Atomic
        } else {
            Isolation::Overlapped
        };
        Ok((response, isolation))
    }

    /// Returns whether no transaction has been published since `before` was summed.
    fn is_undisturbed(&self, keys: &[Bytes], before: Option<u64>) -> bool {
        before.is_some() && before == self.sequence_sum(keys)
    }

    /// Adds the sequence counters of the keys' local replicas, or returns `None` if one is odd. The counters
    /// only grow, so an equal sum means that none has moved.
    fn sequence_sum(&self, keys: &[Bytes]) -> Option<u64> {
        let has_one_shard = self.router.shards() == 1;
        let count = if has_one_shard { 1 } else { keys.len() };
        keys.iter().take(count).try_fold(0_u64, |sum, key| {
            let replica = self.router.route(key).and_then(Route::local);
            let sequence = replica.map_or(0, |replica| replica.txn_sequence());
            sequence
                .is_multiple_of(2)
                .then(|| sum.wrapping_add(sequence))
        })
    }

    /// Groups the indexes of the answered keys by slot, and omits keys that are alone in theirs.
    fn combinable_groups(&self, keys: &[Bytes], results: &[v1::BatchGetResult]) -> Vec<Vec<usize>> {
        let is_one_group = self.router.can_combine_keys(keys);
        let mut groups: HashMap<_, Vec<usize>> = HashMap::new();
        for (index, (key, result)) in keys.iter().zip(results).enumerate() {
            if matches!(result.result, Some(KeyResult::Answer(_))) {
                let slot = self.router.slot_of(key).filter(|_| !is_one_group);
                groups.entry(slot).or_default().push(index);
            }
        }
        let groups = groups.into_values();
        groups.filter(|group| group.len() > 1).collect()
    }

    /// Reads each group in a transaction. The results are in the order of the groups.
    async fn read_through_log(
        &self,
        keys: &[Bytes],
        groups: &[Vec<usize>],
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        let mut txns = Vec::with_capacity(groups.len());
        for group in groups {
            let gets = group.iter().map(|&index| TxnOp::Get {
                key: keys[index].clone(),
                with_value: true,
                guards_next: false,
            });
            txns.push(Mutation::Txn(Box::new(Txn {
                then: gets.collect(),
                ..Txn::default()
            })));
        }
        let (writes, deadline) = (&self.writes, &call.deadline);
        let committed = Box::pin(writes.write_batch(txns, WriteOrder::Any, deadline)).await;
        let (mut response, mut token) = (v1::BatchGetResponse::default(), Token::default());
        for (group, written) in groups.iter().zip(committed) {
            let written = written?;
            let outcome = written.txn.ok_or_else(missing_result)?;
            if outcome.aborted() != TxnError::Unspecified {
                return Err(too_large());
            }
            for (&index, result) in group.iter().zip(outcome.results) {
                let answer =
                    self.evaluator
                        .txn_answer(keys[index].clone(), result, outcome.at_ms)?;
                response.results.push(slot(KeyResult::Answer(answer)));
            }
            token.merge(&written.token);
            response.replica = Some(written.replica);
        }
        response.token = token.encode();
        Ok(response)
    }

    /// Answers a read that another node forwarded, and does not forward it again. The read is atomic.
    pub async fn read_for_peer(
        &self,
        read: &ReadRequest,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        // The sender expects a leader's answer, which never comes from the overlay.
        let options = ReadOptions::of_peer(read, false)?;
        self.read_atomically(&read.keys, options, Hop::Forwarded, call)
            .await
    }

    pub(crate) async fn serve_batch_get(
        &self,
        relayed: RelayedBatchGet,
        call: &Call,
    ) -> Result<Response, Error> {
        let read = relayed.read.unwrap_or_default();
        let mut options = ReadOptions::of_peer(&read, relayed.allows_overlay)?;
        options.fetch.is_repeat = relayed.is_reserved;
        let (mut batch, keys) = (self.reads.session_batch(), &read.keys);
        let mut response = if relayed.is_atomic {
            let principal = call.principal();
            let lookup = self.begin_attempt(&mut batch, keys, options, Hop::Allowed, principal)?;
            self.resume(batch, keys, lookup, call).await?
        } else {
            self.reads
                .read_keys(&mut batch, keys, options, call)
                .await?
        };
        let (mut bytes, mut is_repeatable) = (0, true);
        for result in &mut response.results {
            let Some(KeyResult::Answer(answer)) = &result.result else {
                continue;
            };
            let size = answer.value.as_ref().map_or(0, Bytes::len) as u64;
            is_repeatable &= answer.stored || size == 0;
            if relayed.is_reserved && size > 0 && bytes > relayed.value_bytes_max {
                *result = slot(KeyResult::Error(response_is_full().into()));
            }
            bytes += size;
        }
        if bytes > relayed.value_bytes_max && is_repeatable && !relayed.is_reserved {
            return Ok(Response::ValueBytes(bytes));
        }
        Ok(Response::BatchGet(response))
    }
}

impl ReadBatch {
    /// Returns whether a replica that answered keys has arrived or was withdrawn during the read. Its
    /// counter then does not cover all the keys of its shard.
    fn has_moved(&self) -> bool {
        let mut answering = self.shards.iter().filter(|own| own.local_keys > 0);
        answering.any(|own| {
            let shard = own.replica.shard();
            !own.replica.is_in_service() || self.remote.iter().any(|part| part.shard == shard)
        })
    }
}

impl AtomicLookup {
    pub(crate) fn into_results(self) -> Vec<v1::BatchGetResult> {
        self.results
    }
}

/// Puts the results of a later attempt at `indexes` of the first response.
fn replace(
    mut first: v1::BatchGetResponse,
    indexes: &[usize],
    later: v1::BatchGetResponse,
) -> Result<v1::BatchGetResponse, Error> {
    if later.results.len() != indexes.len() {
        return Err(missing_result());
    }
    for (&index, result) in indexes.iter().zip(later.results) {
        let keeps_first = matches!(
            (&first.results[index].result, &result.result),
            (Some(KeyResult::Answer(before)), Some(KeyResult::Answer(after)))
                if !is_replaceable(before) && !after.stored
        );
        if !keeps_first {
            first.results[index] = result;
        }
    }
    limit_size(&mut first.results);
    let mut token = Token::decode(&first.token)?.unwrap_or_default();
    token.merge(&Token::decode(&later.token)?.unwrap_or_default());
    first.token = token.encode();
    first.replica = later.replica;
    Ok(first)
}

/// Returns whether a later miss means that the answer's entry is gone. A placeholder, and a fetched
/// value that was not stored or expired on arrival, are misses for every later attempt.
fn is_replaceable(answer: &v1::Answer) -> bool {
    answer.stored && answer.expires_in_ms != Some(0)
}

fn too_large() -> Error {
    let message = format!("the values exceed {BATCH_BYTES_MAX} bytes; request fewer keys");
    Error::too_large("keys", message)
}

fn missing_result() -> Error {
    Error::internal("an atomic read failed", "a key has no result")
}
