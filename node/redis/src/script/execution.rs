//! Runs one job on a `Speculation`, on a blocking thread.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use holdfast_cache::{Cache, Speculation, TxnOp};
use holdfast_error::Error;
use holdfast_proto::{Token, database::Database, peer::TxnOpResult, reason, timeline::Millis};
use holdfast_raft::Deadline;
use tokio::runtime::Handle;

use super::{
    job::{CatchUp, Job, JobStep, QUEUE_KEYS_MAX, timed_out},
    lua::Stop,
    runner::{KeyAccess, Runner},
};
use crate::{
    reply::Reply,
    session::{KeyEffect, WriteTargets},
};

/// The longest run of a job. It leaves time to commit within the default deadline.
const RUN_TIME_MAX: Duration = Duration::from_secs(3);
/// How long a listing waits for the replicas to catch up, before it uses what they have.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(1);

/// The result of one run, which is valid only if the run's reads are confirmed.
pub(super) struct Execution {
    /// After an error, the job has left no write in the speculation.
    pub(super) replies: Result<Vec<Reply>, Error>,
    /// The keys that it read or wrote, in stored form.
    pub(super) keys: Vec<(Bytes, KeyEffect)>,
    pub(super) fallback: BulkFallback,
    /// It used keys after a listing that may have been outdated, so this run must be discarded.
    pub(super) needs_catch_up: bool,
}

/// Whether a job should run again as a bulk delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BulkFallback {
    Never,
    /// It uses more keys than a turn or a pause protects, so it may never stop conflicting.
    IfStarved,
    /// It failed, because it cannot be one transaction.
    Needed,
}

/// The operations of one job on a speculation.
struct SpeculativeAccess<'a> {
    speculation: &'a mut Speculation,
    cache: &'a Cache,
    catch_up: CatchUp,
    /// The job's token, which covers a catch-up that preceded this run.
    token: &'a Token,
    runtime: &'a Handle,
    deadline: Deadline,
    keys: HashMap<Bytes, KeyEffect>,
    /// The job may run as a bulk delete, and has run no other operation than Delete.
    only_deletes: bool,
}

/// Runs a job whose scripts may each use `memory_bytes`. All its replies may take half of that.
pub(super) fn run(
    job: &Job,
    speculation: &mut Speculation,
    cache: &Cache,
    runtime: &Handle,
    memory_bytes: usize,
) -> Execution {
    let (savepoint, deadline) = (speculation.savepoint(), job.deadline.at_most(RUN_TIME_MAX));
    let access = SpeculativeAccess {
        speculation,
        cache,
        catch_up: job.catch_up,
        token: &job.token,
        runtime,
        deadline: deadline.clone(),
        keys: HashMap::new(),
        only_deletes: job.only_script().is_some(),
    };
    let mut runner = Runner::new(job, access, runtime, deadline.clone(), memory_bytes);
    let replies = run_steps(job, &mut runner, memory_bytes).map_err(Error::not_applied);
    if replies.is_err() {
        runner.access.speculation.roll_back(savepoint);
        runner.access.note_rollback();
    }
    let fallback = match &replies {
        _ if !may_run_in_bulk(&runner) => BulkFallback::Never,
        Ok(_) if runner.access.keys.len() > QUEUE_KEYS_MAX => BulkFallback::IfStarved,
        Err(error) if exceeds_one_txn(error) || deadline.has_passed() => BulkFallback::Needed,
        // A retry would start over, and meet the limit at the same page.
        Err(error) if error.reason() == reason::RATE_LIMITED && !runner.access.keys.is_empty() => {
            BulkFallback::Needed
        }
        _ => BulkFallback::Never,
    };
    let needs_catch_up = runner.access.catch_up == CatchUp::Pending
        && (!runner.access.keys.is_empty() || fallback == BulkFallback::Needed);
    let mut keys: Vec<_> = runner.access.keys.into_iter().collect();
    keys.sort_unstable();
    Execution {
        replies,
        keys,
        fallback,
        needs_catch_up,
    }
}

pub(super) fn too_large() -> Error {
    let message = "the script reads, writes or returns more than one transaction can hold, and wrote nothing; split it into smaller scripts";
    Error::new(reason::TOO_LARGE, message).not_applied()
}

fn run_steps(
    job: &Job,
    runner: &mut Runner<'_, SpeculativeAccess<'_>>,
    memory_bytes: usize,
) -> Result<Vec<Reply>, Error> {
    let (mut replies, mut bytes) = (Vec::with_capacity(job.steps.len()), 0);
    for step in &job.steps {
        let savepoint = runner.access.speculation.savepoint();
        let reply = match step {
            JobStep::Plan(plan) => runner.plan(plan.clone())?,
            JobStep::Script(invocation) => match runner.script(invocation)? {
                Ok(reply) => reply,
                Err(Stop::Time) if may_run_in_bulk(runner) => return Err(timed_out()),
                Err(stop) => {
                    runner.access.speculation.roll_back(savepoint);
                    runner.access.note_rollback();
                    Reply::error(stop.message(memory_bytes))
                }
            },
            JobStep::Reply(reply) => reply.clone(),
        };
        bytes += reply.size();
        if bytes > memory_bytes / 2 {
            return Err(too_large());
        }
        replies.push(reply);
    }
    Ok(replies)
}

/// Returns whether the job has only listed and deleted keys so far. Listing is never atomic, so such a
/// script cannot depend on a snapshot.
fn may_run_in_bulk(runner: &Runner<'_, SpeculativeAccess<'_>>) -> bool {
    runner.has_listed() && runner.access.only_deletes
}

fn exceeds_one_txn(error: &Error) -> bool {
    [reason::CROSS_SLOT, reason::TOO_LARGE].contains(&error.reason())
}

impl SpeculativeAccess<'_> {
    fn note_rollback(&mut self) {
        for effect in self.keys.values_mut() {
            *effect = KeyEffect::MaybeChanged.min(*effect);
        }
    }
}

impl KeyAccess for SpeculativeAccess<'_> {
    fn run(&mut self, ops: Vec<TxnOp>) -> Result<Vec<TxnOpResult>, Error> {
        self.only_deletes &= ops.iter().all(|op| matches!(op, TxnOp::Delete(_)));
        let keys: Vec<Bytes> = ops.iter().flat_map(TxnOp::keys).cloned().collect();
        if !keys.iter().all(|key| self.speculation.is_loaded(key)) {
            let load = self.speculation.load(&keys, &self.deadline);
            self.runtime.block_on(load)?;
        }
        let targets = WriteTargets::of_ops(&ops);
        let results = self.speculation.run(ops)?;
        let reads = keys.into_iter().map(|key| (key, KeyEffect::Read));
        for (key, effect) in reads.chain(targets.after_ops(&results)) {
            let greatest = self.keys.entry(key).or_insert(effect);
            *greatest = effect.max(*greatest);
        }
        Ok(results)
    }

    fn now(&self) -> Millis {
        self.speculation.now()
    }

    /// Waits only briefly, because a script that only lists keys must work without a quorum.
    fn prepare_listing(&mut self) -> Token {
        match self.catch_up {
            CatchUp::Done => return self.token.clone(),
            CatchUp::Pending => return Token::default(),
            CatchUp::Untried => {}
        }
        let (cache, deadline) = (self.cache, self.deadline.at_most(CATCH_UP_TIME_MAX));
        if cache.router().knows_all_leaders()
            && let Ok(token) = self
                .runtime
                .block_on(cache.loader().catch_up_all(&deadline))
        {
            self.catch_up = CatchUp::Done;
            return token;
        }
        self.catch_up = CatchUp::Pending;
        Token::default()
    }

    /// The commit confirms each result, so a listing is of no use.
    fn note_listing(&mut self, _: Database, _: &Reply) {}
}
