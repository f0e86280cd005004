//! Runs a script that only lists and deletes keys, and that cannot be one transaction.
//!
//! The script runs to its end before the first key is deleted, so one that reaches a limit writes
//! nothing. The keys are then deleted by name, in batches that no limit refuses for good. Only an
//! outage can leave some of them behind.

use std::{
    collections::{BTreeSet, HashSet},
    pin::pin,
    time::Duration,
};

use bytes::Bytes;
use holdfast_cache::{Cache, Mutation, Txn, TxnOp, WriteOrder, dispatch::WriteBatch};
use holdfast_error::Error;
use holdfast_proto::{
    database::Database,
    limits::DEADLINE_DEFAULT,
    peer::{TxnError, TxnOpResult, TxnOutcome},
    reason,
    timeline::Millis,
};
use tokio::{runtime::Handle, sync::Semaphore};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    job::{Job, JobEvent, JobStep, timed_out},
    listing,
    runner::{KeyAccess, Runner},
};
use crate::{
    Resp, WRITES_IN_FLIGHT_MAX,
    reply::Reply,
    session::{KeyEffect, Session},
};

/// The bulk deletes that hold their keys in memory at once.
const IN_PROGRESS_MAX: usize = 2;
const WAIT_MAX: Duration = Duration::from_secs(20);
const RUN_TIME_MAX: Duration = Duration::from_secs(20);
/// The memory of a collected key, besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;
/// Once this many listed keys are remembered, the next listing replaces them.
const LISTED_KEYS_MAX: usize = 1 << 17;
/// The keys of one commit. All bulk deletes together leave half of the write slots to other clients.
const BATCH_KEYS_MAX: usize = WRITES_IN_FLIGHT_MAX / 2 / IN_PROGRESS_MAX;
/// How long refused batches are retried once some keys have been deleted.
const STALL_MAX: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The limits on a node's concurrent bulk deletes.
pub(super) struct BulkSlots {
    in_progress: Semaphore,
    /// Bulk deletes share one interpreter, so that other scripts keep the rest.
    running: Semaphore,
}

/// The keys that a script has deleted, in stored form.
type DeletedKeys = BTreeSet<Box<[u8]>>;

/// Collects the deletes of a script.
struct DeleteCollector<'a> {
    cache: &'a Cache,
    runtime: &'a Handle,
    keys: DeletedKeys,
    bytes: usize,
    bytes_max: usize,
    /// The hashes of recently listed keys. They exist, which saves a disk read for each.
    listed: HashSet<u64>,
    /// The session token for lookups of keys that are not in `listed`.
    token: Bytes,
    now: Millis,
    /// The error for any other operation.
    refusal: Error,
}

/// Runs the script in `steps` and deletes its keys. `refusal` says why it cannot be one transaction.
pub(super) async fn run(
    session: &mut Session,
    steps: Vec<JobStep>,
    refusal: Error,
) -> Result<Reply, Error> {
    let resp = session.resp.clone();
    let (slots, start_by) = (&resp.scripts.bulk, resp.clock.deadline(WAIT_MAX));
    let in_progress = start_by.limit(slots.in_progress.acquire()).await;
    let _in_progress = in_progress.map_err(|_| timed_out())?;
    let running = start_by.limit(slots.running.acquire()).await;
    let running = running.map_err(|_| timed_out())?;

    session.deadline = resp.clock.deadline(RUN_TIME_MAX);
    let (job, mut events) = Job::new(session, Vec::new(), steps);
    let token = session.read_token(None);
    let (shared, runtime) = (resp.clone(), Handle::current());
    let mut collecting = pin!(resp.scripts.interpret(move || {
        let collected = collect(&shared, &runtime, &job, token, refusal);
        (job, collected)
    }));
    let (mut job, collected) = loop {
        tokio::select! {
            biased;
            ran = &mut collecting => break ran?,
            Some(JobEvent::List(request)) = events.recv() => {
                Box::pin(listing::answer_paced(session, request)).await;
            }
        }
    };
    drop(running);
    let (reply, keys) = collected.map_err(Error::not_applied)?;

    if !job.try_reserve(reply.size()) {
        job.wait_for_buffers().await.map_err(Error::not_applied)?;
    }
    Box::pin(delete_all(session, keys)).await?;
    if let Some(operation) = job.buffers.take() {
        session.keep_buffers(operation);
    }
    Ok(reply)
}

impl BulkSlots {
    pub(super) fn new() -> Self {
        Self {
            in_progress: Semaphore::new(IN_PROGRESS_MAX),
            running: Semaphore::new(1),
        }
    }
}

/// Runs the script on this thread. Returns its reply and the keys to delete.
fn collect(
    resp: &Resp,
    runtime: &Handle,
    job: &Job,
    token: Bytes,
    refusal: Error,
) -> Result<(Reply, DeletedKeys), Error> {
    let Some(invocation) = job.only_script() else {
        return Err(refusal);
    };
    let memory_bytes = resp.scripts.memory_bytes;
    let collector = DeleteCollector {
        cache: &resp.cache,
        runtime,
        keys: DeletedKeys::new(),
        bytes: 0,
        bytes_max: memory_bytes,
        listed: HashSet::new(),
        token,
        now: resp.cache.loader().speculate(Bytes::new()).now(),
        refusal,
    };
    let _running = resp.scripts.running.enter(job);
    let mut runner = Runner::new(job, collector, runtime, job.deadline.clone(), memory_bytes);
    Ok(match runner.script(invocation)? {
        Ok(reply) => (reply, runner.access.keys),
        Err(stop) => (Reply::error(stop.message(memory_bytes)), DeletedKeys::new()),
    })
}

/// Deletes keys in batches. A batch is repeated only if it was certainly not applied, because a late
/// duplicate could delete a value that was written after the script's reply.
async fn delete_all(session: &mut Session, keys: DeletedKeys) -> Result<(), Error> {
    let (resp, total) = (session.resp.clone(), keys.len());
    let (mut waiting, mut next) = (keys.into_iter(), Vec::<Bytes>::new());
    let (mut batch_keys, mut deleted) = (BATCH_KEYS_MAX, 0);
    let mut give_up_at = resp.clock.deadline(DEADLINE_DEFAULT);
    while deleted < total {
        let room = BATCH_KEYS_MAX - next.len();
        next.extend(waiting.by_ref().take(room).map(Bytes::from));
        let batch: Vec<Bytes> = next.drain(..batch_keys.min(next.len())).collect();
        let failed = delete_batch(session, &batch).await;
        let failed_keys: usize = failed.iter().map(|(keys, _)| keys.len()).sum();
        if failed_keys < batch.len() {
            deleted += batch.len() - failed_keys;
            give_up_at = resp.clock.deadline(STALL_MAX);
        }
        if failed.is_empty() {
            batch_keys = BATCH_KEYS_MAX.min(batch_keys + 1);
            continue;
        }
        let unknown = failed.iter().find(|(_, error)| !error.is_not_applied());
        let overdue = failed.first().filter(|_| give_up_at.has_passed());
        if let Some((_, error)) = unknown.or(overdue) {
            return Err(interrupted(error, deleted, total));
        }
        next.extend(failed.iter().flat_map(|(keys, _)| keys.iter().cloned()));
        // A smaller batch may fit into the client's limit on bytes in flight.
        batch_keys = batch_keys.div_ceil(2);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Commits deletes that are authorized already. They do not count towards the rate limit.
/// Returns those that failed.
async fn delete_batch<'a>(session: &mut Session, keys: &'a [Bytes]) -> Vec<(&'a [Bytes], Error)> {
    let resp = session.resp.clone();
    let keys_per_txn = if resp.cache.router().can_combine_keys(keys) {
        keys.len()
    } else {
        1
    };
    let slots = resp
        .write_slots
        .acquire_many((keys.len() / keys_per_txn) as u32);
    let Ok(_slots) = resp.clock.deadline(DEADLINE_DEFAULT).limit(slots).await else {
        return vec![(keys, timed_out())];
    };
    let admission = session.admission();
    let mut batch = WriteBatch::new(WriteOrder::Any);
    let (mut sent, mut failed) = (Vec::new(), Vec::new());
    for group in keys.chunks(keys_per_txn) {
        let txn = Txn {
            then: group.iter().cloned().map(TxnOp::Delete).collect(),
            ..Txn::default()
        };
        let delete = Mutation::Txn(Box::new(txn));
        match batch.push(&admission, delete, Some(DEADLINE_DEFAULT)) {
            Ok(()) => sent.push(group),
            Err(error) => failed.push((group, error.not_applied())),
        }
    }
    let results = batch.commit(&resp.cache).await;
    for (group, result) in sent.into_iter().zip(results) {
        match result {
            Ok(written) => {
                let aborted = written.txn.as_ref().map(TxnOutcome::aborted);
                if aborted == Some(TxnError::Unspecified) {
                    for key in group {
                        session.wrote(key, &written.token);
                        session.invalidate(key, KeyEffect::MaybeChanged);
                    }
                } else {
                    failed.push((group, timed_out()));
                }
            }
            Err(error) => failed.push((group, error)),
        }
    }
    failed
}

fn interrupted(cause: &Error, deleted: usize, total: usize) -> Error {
    if deleted == 0 && cause.is_not_applied() {
        return cause.clone();
    }
    let reason = cause.reason().to_owned();
    let message = format!(
        "the script was interrupted by {reason} after it deleted at least {deleted} of {total} keys; run it again"
    );
    Error::new(reason, message).maybe_applied()
}

impl DeleteCollector<'_> {
    /// Collects a key, and returns whether it had a value.
    fn delete(&mut self, key: Bytes) -> Result<bool, Error> {
        if !self.keys.insert(Box::from(&key[..])) {
            return Ok(false);
        }
        self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        if self.bytes > self.bytes_max {
            let message = format!(
                "the script deletes more than {} keys, whose names exceed its limit of {} MiB, and deleted nothing; delete fewer keys in one script",
                self.keys.len() - 1,
                self.bytes_max >> 20
            );
            return Err(Error::new(reason::TOO_LARGE, message));
        }
        if self.listed.contains(&xxh3_64(&key)) {
            return Ok(true);
        }
        let has_value = self.cache.loader().has_value(key, self.token.clone());
        self.runtime.block_on(has_value)
    }
}

impl KeyAccess for DeleteCollector<'_> {
    fn run(&mut self, ops: Vec<TxnOp>) -> Result<Vec<TxnOpResult>, Error> {
        let mut results = Vec::with_capacity(ops.len());
        for op in ops {
            let TxnOp::Delete(key) = op else {
                return Err(self.refusal.clone());
            };
            results.push(TxnOpResult {
                existed: self.delete(key)?,
                written: true,
                ..TxnOpResult::default()
            });
        }
        Ok(results)
    }

    fn now(&self) -> Millis {
        self.now
    }

    fn note_listing(&mut self, database: Database, reply: &Reply) {
        let Reply::Array(items) = reply else {
            return;
        };
        // SCAN returns a cursor and the names, and KEYS only the names.
        let names = match &items[..] {
            [_, Reply::Array(names)] => names,
            _ => items,
        };
        if self.listed.len() >= LISTED_KEYS_MAX {
            self.listed.clear();
        }
        for name in names {
            if let Reply::Bulk(name) = name {
                self.listed.insert(xxh3_64(&database.stored(name)));
            }
        }
    }
}
