//! The writes of a connection. Consecutive commands share write batches, and keep their order.

use std::{collections::VecDeque, sync::atomic::Ordering};

use bytes::Bytes;
use holdfast_cache::{
    Cache, ExpiryCondition, Mutation, Txn, TxnOp, WriteOrder, WriteResult,
    dispatch::{self, WriteBatch},
};
use holdfast_error::Error;
use holdfast_proto::{
    limits::{DEADLINE_DEFAULT, ENTRY_COMMANDS_MAX, REDIS_TXN_ITEMS_MAX, TXN_BYTES_MAX},
    peer::{TxnError, TxnOpResult, TxnOutcome},
    reason, v1,
};

use super::{Session, WriteQueue, WriteTargets};
use crate::{
    WRITES_IN_FLIGHT_MAX,
    plan::{Plan, PlanReply},
    reply::Reply,
};

/// The writes of one batch. Two batches fit into the limit of all connections.
const BATCH_WRITES_MAX: usize = WRITES_IN_FLIGHT_MAX / 2;
/// A bound on the encoded size of a Set or Delete, without its key and value.
const OP_OVERHEAD_BYTES: usize = 128;

/// The combined result of the writes of one command: all their results, or the first error.
struct CommandWrites {
    result: Result<Vec<WriteResult>, Error>,
    may_be_applied: bool,
}

/// The keys whose later reads must see a mutation.
enum WrittenKeys {
    One(Bytes),
    Many(Vec<Bytes>),
    All,
}

impl Session {
    /// Runs the next commands of `queue` in order, and returns their replies. The reads among them must
    /// have been authorized and charged.
    pub(crate) async fn run_writes(&mut self, queue: &mut WriteQueue) -> Vec<Result<Reply, Error>> {
        let (plans, bytes) = self.next_writes(queue).await;
        if let Err(error) = self.reserve_values(bytes).await {
            return vec![Err(error); plans.len()];
        }
        let (mut replies, mut commands) = (
            Vec::with_capacity(plans.len()),
            Vec::with_capacity(plans.len()),
        );
        for Plan { ops, reply } in plans {
            let is_block = reply.block().is_some();
            replies.push((reply, matches!(ops[..], [TxnOp::Touch { .. }])));
            let is_accepted = !ops.iter().any(TxnOp::is_write);
            let mutations = if is_block {
                vec![txn_of(ops)]
            } else {
                mutations_of(&self.resp.cache, ops)
            };
            commands.push((mutations, is_accepted));
        }
        let results = self.write_all(commands).await.into_iter().zip(replies);
        results
            .map(|(result, (reply, is_touch))| format_writes(&reply, is_touch, result))
            .collect()
    }

    pub(crate) async fn write(&mut self, mutation: Mutation) -> Result<WriteResult, Error> {
        let result = self.write_all(vec![(vec![mutation], false)]).await.pop();
        let written = result.transpose()?.and_then(|mut written| written.pop());
        written.ok_or_else(missing_result)
    }

    /// Commits `parts` in place of `whole`, which is the request that is authorized, charged and recorded. The last
    /// part must span all shards, so that its token covers the others.
    pub(crate) async fn write_in_parts(
        &mut self,
        whole: &Mutation,
        mut parts: Vec<Mutation>,
    ) -> Result<(), Error> {
        // As for other long commands, each batch that commits earns the next one a new deadline.
        let (resp, mut deadline) = (self.resp.clone(), self.deadline.clone());
        let later_batches = (parts.len() / ENTRY_COMMANDS_MAX) as u32;
        self.deadline = resp
            .clock
            .deadline(deadline.left() + DEADLINE_DEFAULT * later_batches);
        let operation = self.begin(whole.method(), whole);
        self.deadline = deadline.clone();
        let (operation, writes) = (operation?, resp.cache.writes());
        let commit = async {
            let mut written = CommandWrites {
                result: Ok(Vec::new()),
                may_be_applied: false,
            };
            while !parts.is_empty() && written.result.is_ok() {
                let batch = parts.drain(..parts.len().min(ENTRY_COMMANDS_MAX)).collect();
                for result in writes.write_batch(batch, WriteOrder::Any, &deadline).await {
                    written.add(result);
                }
                deadline = operation.call().deadline.at_most(DEADLINE_DEFAULT);
            }
            vec![written.finish()]
        };
        let result = operation
            .run_batch(Box::pin(commit))
            .await
            .pop()
            .transpose();
        let result =
            result.and_then(|all| all.and_then(|mut all| all.pop()).ok_or_else(missing_result));
        self.note_result(&WrittenKeys::All, &result);
        result.map(drop)
    }

    /// Commits a transaction. The outcome has all its results.
    pub(crate) async fn transact(&mut self, txn: Txn) -> Result<TxnOutcome, Error> {
        let written = self.write(Mutation::Txn(Box::new(txn))).await?;
        complete(written.txn.ok_or_else(missing_result)?)
    }

    /// Commits the mutations of several commands in order, in as few batches as they fit into. Each
    /// command says whether it has been accepted already.
    async fn write_all(
        &mut self,
        commands: Vec<(Vec<Mutation>, bool)>,
    ) -> Vec<Result<Vec<WriteResult>, Error>> {
        let admission = self.admission();
        let mut queue = VecDeque::with_capacity(commands.iter().map(|(all, _)| all.len()).sum());
        let mut results = Vec::with_capacity(commands.len());
        for (command, (mutations, is_accepted)) in commands.into_iter().enumerate() {
            let accepted = if is_accepted {
                Ok(())
            } else {
                dispatch::accept_all(&admission, &mutations)
            };
            if accepted.is_ok() {
                queue.extend(mutations.into_iter().map(|mutation| (command, mutation)));
            }
            results.push(CommandWrites {
                result: accepted.map(|()| Vec::new()),
                may_be_applied: false,
            });
        }
        while !queue.is_empty() {
            self.commit_batch(&mut queue, &mut results).await;
        }
        results.into_iter().map(CommandWrites::finish).collect()
    }

    /// Commits the first mutations in `queue`, and adds each result to that of its command.
    async fn commit_batch(
        &mut self,
        queue: &mut VecDeque<(usize, Mutation)>,
        results: &mut [CommandWrites],
    ) {
        let resp = self.resp.clone();
        let count = queue.len().min(BATCH_WRITES_MAX);
        let mut acquire = std::pin::pin!(resp.write_slots.acquire_many(count as u32));
        // Waiting behind batches that commit costs no time. In an outage, the writes go on without
        // slots after their deadline, only to fail at once.
        let _slots = loop {
            let commits = resp.commits.load(Ordering::Relaxed);
            let slots = self.deadline.limit(acquire.as_mut()).await;
            if resp.commits.load(Ordering::Relaxed) == commits {
                break slots;
            }
            self.deadline = resp.clock.deadline(DEADLINE_DEFAULT);
            if slots.is_ok() {
                break slots;
            }
        };
        let (admission, timeout) = (self.admission(), Some(self.deadline.left()));
        let (mut batch, mut sent) = (
            WriteBatch::new(WriteOrder::Sequential),
            Vec::with_capacity(count),
        );
        while sent.len() < count
            && let Some((command, mutation)) =
                queue.pop_front_if(|(_, next)| batch.has_room(next, timeout))
        {
            let keys = WrittenKeys::of(&mutation);
            let targets = WriteTargets::of_mutation(&mutation);
            match batch.push(&admission, mutation, timeout) {
                Ok(()) => sent.push((command, keys, targets)),
                Err(error) => results[command].add(Err(error)),
            }
        }
        let committed = batch.commit(&resp.cache).await;
        for ((command, keys, targets), result) in sent.into_iter().zip(committed) {
            self.note_result(&keys, &result);
            for (key, effect) in targets.after_mutation(result.as_ref().ok()) {
                self.invalidate(&key, effect);
            }
            results[command].add(result);
        }
        if !self.has_stalled {
            resp.commits.fetch_add(1, Ordering::Relaxed);
            if !queue.is_empty() {
                self.deadline = resp.clock.deadline(DEADLINE_DEFAULT);
            }
        }
    }

    /// Updates the tokens of the session and the node. A refused `SET NX` does so too, because
    /// clients expect to read the value that defeated it.
    fn note_result(&mut self, keys: &WrittenKeys, result: &Result<WriteResult, Error>) {
        match (keys, result) {
            (WrittenKeys::One(key), Ok(written)) => self.wrote(key, &written.token),
            (WrittenKeys::Many(keys), Ok(written)) => {
                keys.iter().for_each(|key| self.wrote(key, &written.token));
            }
            (WrittenKeys::All, Ok(written)) => self.wrote_all(&written.token),
            (WrittenKeys::One(key), Err(error)) if error.reason() == reason::VERSION_CONFLICT => {
                if let Some(Ok(version)) = error.metadata(reason::VERSION).map(str::parse)
                    && let Some(token) = self.resp.cache.tokens().version_token(key, version)
                {
                    self.wrote(key, &token);
                }
            }
            (_, Err(error)) => self.note_failure(error),
        }
    }
}

impl CommandWrites {
    fn add(&mut self, result: Result<WriteResult, Error>) {
        self.may_be_applied |= !result.as_ref().is_err_and(Error::is_not_applied);
        match (&mut self.result, result) {
            (Ok(all), Ok(written)) => all.push(written),
            (Ok(_), Err(error)) => self.result = Err(error),
            (Err(_), _) => {}
        }
    }

    /// A command that failed in part must not be reported as not applied.
    fn finish(self) -> Result<Vec<WriteResult>, Error> {
        match self.result {
            Err(error) if self.may_be_applied => Err(error.maybe_applied()),
            result => result,
        }
    }
}

impl WrittenKeys {
    fn of(mutation: &Mutation) -> Self {
        match (mutation, mutation.key()) {
            (Mutation::Txn(txn), Some(first)) if txn.keys().any(|key| key != first) => {
                Self::Many(txn.keys().cloned().collect())
            }
            (_, Some(key)) => Self::One(key.clone()),
            (_, None) => Self::All,
        }
    }
}

pub(super) fn results_too_large() -> Error {
    let message = format!(
        "the values that it returns exceed {TXN_BYTES_MAX} bytes, or it produces too much data; split it into smaller ones"
    );
    Error::too_large("transaction", message).not_applied()
}

/// Returns the mutations of one command. A plain Set, Delete or Touch needs no transaction.
/// MSET and DEL are split if their keys cannot form one.
fn mutations_of(cache: &Cache, ops: Vec<TxnOp>) -> Vec<Mutation> {
    if ops.len() <= 1 || ops.iter().all(is_plain) && !fits_one_txn(cache, &ops) {
        ops.into_iter().map(mutation_of).collect()
    } else {
        vec![txn_of(ops)]
    }
}

fn is_plain(op: &TxnOp) -> bool {
    match op {
        TxnOp::Set {
            if_present,
            keep_ttl,
            ..
        } => !if_present && !keep_ttl,
        TxnOp::Touch { when, .. } => *when == ExpiryCondition::default(),
        TxnOp::Delete(_) => true,
        _ => false,
    }
}

fn fits_one_txn(cache: &Cache, ops: &[TxnOp]) -> bool {
    let keys = || ops.iter().flat_map(TxnOp::keys);
    let values = ops.iter().map(|op| match op {
        TxnOp::Set { request, .. } => request.value.len() + OP_OVERHEAD_BYTES,
        _ => OP_OVERHEAD_BYTES,
    });
    ops.len() <= REDIS_TXN_ITEMS_MAX
        && keys().map(Bytes::len).chain(values).sum::<usize>() <= TXN_BYTES_MAX
        && cache.router().can_combine_keys(keys())
}

fn mutation_of(op: TxnOp) -> Mutation {
    match (is_plain(&op), op) {
        (true, TxnOp::Set { request, .. }) => Mutation::Set(*request),
        (true, TxnOp::Touch { request, .. }) => Mutation::Touch(*request),
        (true, TxnOp::Delete(key)) => Mutation::Delete(v1::DeleteRequest {
            target: Some(v1::delete_request::Target::Key(key)),
            ..Default::default()
        }),
        (_, op) => txn_of(vec![op]),
    }
}

fn txn_of(ops: Vec<TxnOp>) -> Mutation {
    Mutation::Txn(Box::new(Txn {
        then: ops,
        continue_on_error: true,
        ..Txn::default()
    }))
}

/// Formats the results of a command's mutations, which are one transaction or plain writes.
fn format_writes(
    reply: &PlanReply,
    is_touch: bool,
    result: Result<Vec<WriteResult>, Error>,
) -> Result<Reply, Error> {
    let mut written = match result {
        Err(error) if error.reason() == reason::VERSION_CONFLICT => {
            let skipped = TxnOpResult {
                existed: true,
                ..TxnOpResult::default()
            };
            return Ok(reply.format(&[skipped], 0));
        }
        result => result?,
    };
    if let Some(outcome) = written.first_mut().and_then(|only| only.txn.take()) {
        let outcome = complete(outcome)?;
        return Ok(reply.format(&outcome.results, outcome.at_ms));
    }
    let results = written.iter().map(|one| TxnOpResult {
        existed: one.existed,
        written: one.existed || !is_touch,
        ..TxnOpResult::default()
    });
    Ok(reply.format(&results.collect::<Vec<_>>(), 0))
}

/// Fails for an outcome without results. Only its size can abort a Redis transaction.
fn complete(outcome: TxnOutcome) -> Result<TxnOutcome, Error> {
    if outcome.aborted() != TxnError::Unspecified {
        Err(results_too_large())
    } else if outcome.results_dropped {
        Err(missing_result())
    } else {
        Ok(outcome)
    }
}

fn missing_result() -> Error {
    Error::internal("a write has no reply", "its result is missing").maybe_applied()
}
