//! The reads of a connection. They are at least as new as the session's token.

use std::{slice, time::Duration};

use bytes::Bytes;
use futures::TryStreamExt as _;
use holdfast_cache::{
    Cache, PendingRead, Txn, TxnOp,
    dispatch::{
        self, BatchRead, FinishedGet, PendingBatchGet, PendingGet, Read, Reader, SMALL_VALUE_BYTES,
    },
    read::provenance::Provenance,
};
use holdfast_error::{Code, Error};
use holdfast_policy::redis::RedisConsistency;
use holdfast_proto::{ShardId, Token, limits::TXN_BYTES_MAX, peer::TxnOutcome, reason, v1};
use holdfast_raft::Deadline;
use holdfast_request::Delivery;
use holdfast_telemetry::{methods::Method, trace::Trace};

use super::{DISK_TIMEOUT, Session, writes::results_too_large};
use crate::{
    Resp,
    plan::{PlanReply, string_reply, type_name},
    reply::Reply,
};

/// How often a read of several keys is tried locally before it goes through the log.
const LOCAL_ATTEMPTS: usize = 3;

/// The reply to a command that is one Get.
pub(crate) enum ReadReply {
    /// The value, which is fetched from its upstream if it is missing.
    Value,
    /// The reply of a plan that reads one stored entry.
    Stored(PlanReply),
}

impl ReadReply {
    /// Formats the answer, and counts it as a hit or a miss.
    #[inline]
    pub(crate) fn format(&self, resp: &Resp, answer: v1::Answer) -> Reply {
        resp.stats.lookup(answer.value.is_some());
        match self {
            Self::Value => string_reply(answer),
            Self::Stored(reply) => reply.format_answer(answer),
        }
    }
}

impl Session {
    /// Makes later reads at least as new as a reader's ready answers.
    pub(crate) fn saw_answers(&mut self, reader: &Reader<'_>) {
        reader.extend_session(&mut self.token);
    }

    pub(crate) fn with_token(&mut self, mut request: v1::GetRequest) -> v1::GetRequest {
        let keys = slice::from_ref(&request.key);
        request.token = self.read_token(Some(keys));
        request.consistency = self.consistency_for(keys).into();
        request
    }

    /// The session's token suffices for stored values. A holder that may fetch a key must also know that
    /// the read is linearizable, so that it waits for the commit.
    fn consistency_for(&self, keys: &[Bytes]) -> v1::Consistency {
        let cache = &self.resp.cache;
        let holder_may_fetch =
            |key: &Bytes| cache.router().is_remote(key) && cache.rules().fetching(key).is_some();
        if self.resp.settings.consistency == RedisConsistency::Linearizable
            && keys.iter().any(holder_may_fetch)
        {
            v1::Consistency::Linearizable
        } else {
            v1::Consistency::Unspecified
        }
    }

    /// Reads one key for a command that does not send its value as it is.
    pub(crate) async fn get(&mut self, request: v1::GetRequest) -> Result<v1::Answer, Error> {
        // One command may read thousands of keys without a wait.
        tokio::task::coop::consume_budget().await;
        self.until_readable().await?;
        let (resp, admission) = (self.resp.clone(), self.admission());
        let get = {
            let mut reader = Reader::for_session(&resp.cache, &admission);
            match reader.get(self.with_token(request), &Trace::Outside)? {
                Read::Ready(answer) => {
                    self.saw_answers(&reader);
                    return Ok(answer);
                }
                Read::Pending(get) => get,
            }
        };
        let key = get.key().clone();
        let timeout = self.timeout_for(&get);
        let (response, _) = get.run(&resp.cache, admission, timeout).await?;
        if let (Some(read_from), Some(replica)) = (&mut self.read_from, &response.replica)
            && let Some(reached) = resp.cache.tokens().version_token(&key, replica.revision)
        {
            read_from.merge(&reached);
        }
        self.saw(&response.token);
        Ok(response.answer.unwrap_or_default())
    }

    /// Returns the stored entry, without asking an upstream for it.
    pub(crate) async fn look(&mut self, key: &Bytes) -> Result<v1::Answer, Error> {
        let request = v1::GetRequest {
            key: key.clone(),
            only_if_cached: true,
            ..Default::default()
        };
        self.get(request).await
    }

    pub(crate) fn timeout_for(&self, get: &PendingGet) -> Option<Duration> {
        let needs_replica = |read: &PendingRead| read.needs_storage() || read.is_remote();
        let least = if get.read().is_some_and(needs_replica) {
            DISK_TIMEOUT
        } else {
            Duration::ZERO
        };
        Some(self.deadline.left().max(least))
    }

    /// Completes a pipelined read that had to wait. Holders may answer the reads of a batch in any
    /// order, so `relayed` collects what they have shown, and a read that is older than that is repeated.
    pub(crate) async fn finish_get(
        &mut self,
        get: Result<FinishedGet, Error>,
        reply: &ReadReply,
        relayed: &mut Token,
    ) -> Result<Reply, Error> {
        let mut get = get?;
        if get.must_repeat(&self.resp.cache, relayed) {
            let token = self.read_token(Some(slice::from_ref(get.key())));
            get.repeat(token);
        }
        let is_remote = get.is_remote();
        let delivery = match reply {
            ReadReply::Value => Delivery::InPlace,
            ReadReply::Stored(_) => Delivery::Copied,
        };
        let (response, provenance, operation) = get.buffer(&self.resp.cache, delivery).await?;
        if is_remote && provenance == Provenance::Cache {
            relayed.merge(&Token::decode(&response.token)?.unwrap_or_default());
        }
        self.saw(&response.token);
        let reply = reply.format(&self.resp, response.answer.unwrap_or_default());
        if reply.size() > SMALL_VALUE_BYTES {
            self.buffered.push(operation);
        }
        Ok(reply)
    }

    /// Looks up the keys of an MGET in memory.
    pub(crate) fn look_up_batch(
        &mut self,
        reader: &mut Reader<'_>,
        keys: Vec<Bytes>,
    ) -> Result<BatchRead, Error> {
        let read = reader.atomic_batch_get(v1::BatchGetRequest {
            token: self.read_token(Some(&keys[..])),
            consistency: self.consistency_for(&keys).into(),
            keys,
            ..Default::default()
        })?;
        self.saw_answers(reader);
        Ok(read)
    }

    /// Completes a read that [`Self::look_up_batch`] left pending.
    pub(crate) async fn finish_batch(
        &mut self,
        read: Box<PendingBatchGet>,
    ) -> Result<Vec<v1::BatchGetResult>, Error> {
        let (admission, timeout) = (self.admission(), self.deadline.left().max(DISK_TIMEOUT));
        let (response, operation) = read.run(&self.resp.cache, admission, Some(timeout)).await?;
        self.saw(&response.token);
        self.hold_until_sent(operation);
        Ok(response.results)
    }

    /// Reads one batch of keys without observing part of a transaction.
    pub(crate) async fn batch_get(
        &mut self,
        keys: &[Bytes],
        only_if_cached: bool,
    ) -> Result<Vec<v1::BatchGetResult>, Error> {
        self.until_readable().await?;
        let request = v1::BatchGetRequest {
            token: self.read_token(Some(keys)),
            consistency: self.consistency_for(keys).into(),
            keys: keys.to_vec(),
            ..Default::default()
        };
        // This batch must not wait for buffer space that an earlier one of its command holds.
        if self.holds_buffers() {
            self.buffered.pop();
        }
        let operation = self.begin(Method::BATCH_GET, &request)?;
        let response =
            dispatch::atomic_batch_get(&self.resp.cache, &operation, &request, only_if_cached)
                .await?;
        self.saw(&response.token);
        self.hold_until_sent(operation);
        Ok(response.results)
    }

    /// Runs operations that only read, without observing part of a transaction. This needs no quorum
    /// unless the replica is far behind, or transactions keep changing the shard meanwhile.
    pub(crate) async fn read_atomically(&mut self, ops: Vec<TxnOp>) -> Result<TxnOutcome, Error> {
        tokio::task::coop::consume_budget().await;
        if ops.is_empty() {
            return Ok(TxnOutcome {
                succeeded: true,
                ..TxnOutcome::default()
            });
        }
        TxnOp::authorize_all(&ops, &self.admission())?;
        self.until_readable().await?;
        let request = v1::BatchGetRequest {
            keys: ops.iter().flat_map(TxnOp::keys).cloned().collect(),
            ..Default::default()
        };
        let token = self.read_token(Some(&request.keys));
        let operation = self.begin(Method::BATCH_GET, &request)?;
        let resp = self.resp.clone();
        let read = Box::pin(async {
            let deadline = &operation.call().deadline;
            let outcome = read_locally(&resp.cache, &request.keys, &ops, token, deadline).await?;
            let bytes = outcome.as_ref().map_or(0, |(it, _)| value_bytes(it));
            if bytes > TXN_BYTES_MAX {
                return Err(results_too_large());
            }
            operation.reserve_response(bytes).await?;
            Ok(outcome)
        });
        let outcome = operation.wait(read).await;
        operation.ended(outcome.as_ref().map_or_else(Error::code, |_| Code::Ok), "");
        let Some((outcome, seen)) = outcome? else {
            drop(operation);
            let txn = Txn {
                then: ops,
                ..Txn::default()
            };
            return self.transact(txn).await;
        };
        self.token.merge(&seen);
        self.hold_until_sent(operation);
        for result in &outcome.results {
            self.resp.stats.lookup(result.existed);
        }
        Ok(outcome)
    }

    pub(crate) async fn inspect(
        &mut self,
        key: &Bytes,
        consistency: v1::Consistency,
    ) -> Result<v1::InspectResponse, Error> {
        if consistency == v1::Consistency::Linearizable {
            // The request has a ReadIndex round of its own.
            self.until_loaded().await?;
        } else {
            self.until_readable().await?;
        }
        let request = v1::InspectRequest {
            key: key.clone(),
            consistency: consistency.into(),
            token: self.read_token(Some(slice::from_ref(key))),
            ..Default::default()
        };
        let operation = self.begin(Method::of("/holdfast.v1.CacheService/Inspect"), &request)?;
        let read = self
            .resp
            .cache
            .inspect_on_replica(request, operation.call());
        operation.run(Box::pin(read)).await
    }

    /// Returns one page of keys with their types, and the cursor for the next.
    pub(crate) async fn scan(
        &mut self,
        request: v1::ScanRequest,
        shards: Option<&[ShardId]>,
    ) -> Result<(Vec<(Bytes, &'static str)>, Bytes), Error> {
        self.until_readable().await?;
        let token = self.read_token(None);
        let request = v1::ScanRequest { token, ..request };
        let operation = self.begin(Method::of("/holdfast.v1.CacheService/Scan"), &request)?;
        let page = Box::pin(
            self.resp
                .cache
                .scan_shards(shards, request, operation.call()),
        );
        let mut messages = operation.run_stream(page).await?;
        let (mut keys, mut next) = (Vec::new(), Bytes::new());
        while let Some(message) = messages.try_next().await? {
            for entry in message.entries {
                let answer = entry.answer.unwrap_or_default();
                keys.push((entry.key, type_name(&answer.content_type)));
            }
            next = message.next_cursor;
        }
        Ok((keys, next))
    }
}

/// Returns `None` if the replica is far behind, or transactions were applied during every attempt. The
/// token covers what a holder has shown, because the next read may go to one that is further behind.
async fn read_locally(
    cache: &Cache,
    keys: &[Bytes],
    ops: &[TxnOp],
    token: Bytes,
    deadline: &Deadline,
) -> Result<Option<(TxnOutcome, Token)>, Error> {
    let is_far_behind = |key: &Bytes| cache.tokens().is_far_behind(key, &token);
    if keys.first().is_some_and(is_far_behind) {
        return Ok(None);
    }
    for _ in 0..LOCAL_ATTEMPTS {
        let mut speculation = cache.loader().speculate(token.clone());
        match speculation.load(keys, deadline).await {
            // This loads every value, whereas the state machine loads only those that it returns.
            Err(error) if error.reason() == reason::TOO_LARGE => break,
            loaded => loaded?,
        }
        if speculation.is_load_atomic() {
            let outcome = TxnOutcome {
                succeeded: true,
                results: speculation.run(ops.to_vec())?,
                at_ms: speculation.now(),
                ..TxnOutcome::default()
            };
            let remote = keys.first().filter(|key| cache.router().is_remote(key));
            let seen =
                remote.and_then(|key| cache.tokens().version_token(key, speculation.read_at(key)?));
            return Ok(Some((outcome, seen.unwrap_or_default())));
        }
        tokio::task::yield_now().await;
    }
    Ok(None)
}

fn value_bytes(outcome: &TxnOutcome) -> usize {
    let results = outcome.results.iter();
    results
        .flat_map(|result| &result.value)
        .map(Bytes::len)
        .sum()
}
