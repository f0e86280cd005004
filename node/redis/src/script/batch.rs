//! Runs several jobs on one `Speculation`, and commits them as one transaction.
//!
//! A job never fails because of the others in its batch: it is run again, first or alone. A commit
//! whose outcome is unknown is never repeated.

use std::{sync::Arc, time::Duration};

use holdfast_cache::{Mutation, Speculation, Txn, WriteOrder, dispatch::WriteBatch};
use holdfast_error::{Code, Error};
use holdfast_proto::{Token, peer};
use tokio::runtime::Handle;

use super::{
    execution::{self, BulkFallback, Execution},
    job::{CatchUp, Job, timed_out},
};
use crate::{Resp, reply::Reply, session::KeyEffect};

/// A batch starts no further job after this time, which keeps its turn short.
const RUN_TIME: Duration = Duration::from_millis(100);
/// A batch starts no further job once its replies have this size.
const REPLY_BYTES: usize = 1 << 20;
/// The conflicts after which a job with [`BulkFallback::IfStarved`] stops being a transaction.
const CONFLICTS_BEFORE_BULK: usize = 2;

/// The jobs of a batch after they ran.
struct SpeculativeRun {
    ran: Vec<(Job, Execution)>,
    /// The jobs that are left for the next batch.
    deferred: Vec<Job>,
    txn: Option<Txn>,
}

enum Verdict {
    Committed,
    /// Nothing was written, and the jobs must run again.
    Conflict,
    WatchFailed,
    Failed(Error),
}

/// Runs and commits jobs, and advances `token`. Returns those that have not finished, in order.
pub(super) async fn run(resp: &Arc<Resp>, jobs: Vec<Job>, token: &mut Token) -> Vec<Job> {
    // The commit checks what the jobs read, so only a conflict proves that they need a newer state.
    let floor = if jobs.iter().any(|job| job.conflicts > 0) {
        token.clone()
    } else {
        resp.cache.tokens().without_replaying_shards(token)
    };
    let floor = (!floor.is_empty()).then(|| floor.encode());
    let mut speculation = resp.cache.loader().speculate(floor.unwrap_or_default());
    speculation.max_lag = resp.settings.max_staleness;
    let (shared, runtime) = (resp.clone(), Handle::current());
    let work = move || speculate(&shared, &runtime, speculation, jobs);
    // A panic drops the jobs, which their connections notice.
    let Ok(SpeculativeRun { ran, deferred, txn }) = resp.scripts.interpret(work).await else {
        return Vec::new();
    };
    let verdict = if ran.iter().all(|(job, _)| job.claim()) {
        decide(resp, &ran, txn, token).await
    } else {
        Verdict::Conflict
    };
    // Such an error, like a full disk, may concern only one of the jobs.
    let must_split = ran.len() > 1
        && matches!(&verdict, Verdict::Failed(error) if error.is_not_applied() && !is_outage(error));
    let mut unfinished = Vec::new();
    for (mut job, execution) in ran {
        let Execution {
            replies,
            keys,
            fallback,
            ..
        } = execution;
        match &verdict {
            Verdict::Committed => job.finish(replies.map(Some), keys, token.clone()),
            Verdict::WatchFailed => {
                let watched = job.watches.iter();
                let watched = watched
                    .map(|watch| (watch.key.clone(), KeyEffect::Read))
                    .collect();
                job.finish(Ok(None), watched, token.clone());
            }
            Verdict::Failed(error) if !must_split => job.fail(error.clone()),
            Verdict::Failed(_) | Verdict::Conflict => {
                job.release();
                job.runs_alone |= must_split;
                job.conflicts += usize::from(!must_split);
                if fallback == BulkFallback::IfStarved && job.conflicts >= CONFLICTS_BEFORE_BULK {
                    job.divert_to_bulk(timed_out());
                } else {
                    job.expect_keys(keys);
                    unfinished.push(job);
                }
            }
        }
    }
    unfinished.extend(deferred);
    unfinished
}

/// Runs jobs on this thread until the batch is full.
fn speculate(
    resp: &Resp,
    runtime: &Handle,
    mut speculation: Speculation,
    jobs: Vec<Job>,
) -> SpeculativeRun {
    let (mut ran, mut deferred) = (Vec::new(), Vec::new());
    let (until, mut bytes, mut is_full) = (resp.clock.deadline(RUN_TIME), 0, false);
    for mut job in jobs {
        if !job.is_live() {
            job.fail(timed_out());
            continue;
        }
        if is_full {
            deferred.push(job);
            continue;
        }
        let (savepoint, command_bytes) = (speculation.savepoint(), speculation.command_bytes());
        let slow_after = resp.clock.deadline(RUN_TIME);
        let running = resp.scripts.running.enter(&job);
        let execution = execution::run(
            &job,
            &mut speculation,
            &resp.cache,
            runtime,
            resp.scripts.memory_bytes,
        );
        drop(running);
        // Otherwise each retry would make the others wait for it again.
        job.runs_alone |= slow_after.has_passed();
        let reply_bytes: usize = execution.replies.iter().flatten().map(Reply::size).sum();
        let output_bytes = reply_bytes + speculation.command_bytes().saturating_sub(command_bytes);
        bytes += reply_bytes;
        is_full = execution.replies.is_err() || bytes >= REPLY_BYTES || until.has_passed();
        match &execution.replies {
            _ if execution.needs_catch_up => {
                speculation.roll_back(savepoint);
                (job.catch_up, job.runs_alone) = (CatchUp::Pending, true);
                deferred.push(job);
            }
            // The earlier jobs may have used up a limit, or chosen another slot.
            Err(_) if !ran.is_empty() => deferred.push(job),
            Err(error) if execution.fallback == BulkFallback::Needed => {
                job.divert_to_bulk(error.clone());
            }
            Err(error) if is_outage(error) => job.fail(error.clone()),
            _ => {
                if job.try_reserve(output_bytes) {
                    ran.push((job, execution));
                } else {
                    speculation.roll_back(savepoint);
                    deferred.push(job);
                    is_full = true;
                }
            }
        }
    }
    let txn = speculation.into_txn();
    SpeculativeRun { ran, deferred, txn }
}

/// Commits what the jobs did, if their reads and watches still hold.
async fn decide(
    resp: &Resp,
    ran: &[(Job, Execution)],
    txn: Option<Txn>,
    token: &mut Token,
) -> Verdict {
    let Some((job, _)) = ran.iter().max_by_key(|(job, _)| job.deadline.left()) else {
        return Verdict::Committed;
    };
    if txn.is_none() && job.watches.is_empty() {
        return Verdict::Committed;
    }
    // A job with watches is alone in its batch.
    let mut txn = txn.unwrap_or_default();
    txn.compare.extend_from_slice(&job.watches);
    match commit(resp, job, txn, token).await {
        Ok(true) => Verdict::Committed,
        Ok(false) if job.watches.is_empty() => Verdict::Conflict,
        // The outcome does not say which comparison failed.
        Ok(false) => {
            let watches = Txn {
                compare: job.watches.clone(),
                ..Txn::default()
            };
            match commit(resp, job, watches, token).await {
                Ok(true) => Verdict::Conflict,
                Ok(false) => Verdict::WatchFailed,
                Err(error) => Verdict::Failed(error.not_applied()),
            }
        }
        Err(error) => Verdict::Failed(error),
    }
}

/// Commits a transaction whose operations are already authorized. Returns whether its comparisons held.
async fn commit(resp: &Resp, job: &Job, txn: Txn, token: &mut Token) -> Result<bool, Error> {
    // A timeout counts from the arrival of the command.
    let timeout = job.admission.elapsed() + job.deadline.left();
    let mut batch = WriteBatch::new(WriteOrder::Sequential);
    batch.push(&job.admission, Mutation::Txn(Box::new(txn)), Some(timeout))?;
    let missing =
        || Error::internal("a script's commit failed", "it has no result").maybe_applied();
    let written = batch.commit(&resp.cache).await.into_iter().next();
    let written = written.ok_or_else(missing)??;
    token.merge(&written.token);
    let outcome = written.txn.ok_or_else(missing)?;
    if outcome.aborted() != peer::TxnError::Unspecified {
        return Err(execution::too_large());
    }
    Ok(outcome.succeeded)
}

fn is_outage(error: &Error) -> bool {
    matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded)
}
