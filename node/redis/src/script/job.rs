//! A script or transaction on its way from a connection to its commit.
//!
//! The connection and the batch race to claim a job, so that a timeout says truthfully whether the
//! job may have been applied:
//!
//! ```text
//! WITHDRAWN ◄── the deadline passes ── WAITING ◄── conflict ──► COMMITTING
//! ```

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use holdfast_cache::{Cache, TxnOp};
use holdfast_error::Error;
use holdfast_proto::{Token, database::Database, reason, v1};
use holdfast_raft::Deadline;
use holdfast_request::{Admission, Operation};
use holdfast_telemetry::methods::Method;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{listing::ListRequest, source::Script};
use crate::{
    plan::Plan,
    reply::Reply,
    session::{KeyEffect, Session, TrackedReads},
};

/// The keys of a job that decide its queue and its turn.
pub(super) const QUEUE_KEYS_MAX: usize = 64;
/// SCRIPT KILL spares a script that has run for less than this.
const KILLABLE_AFTER: Duration = Duration::from_millis(100);
/// Replies and writes up to this size reserve no buffer space; the number of connections bounds them.
const SMALL_OUTPUT_BYTES: usize = 16 << 10;

pub(crate) const WAITING: u8 = 0;
const COMMITTING: u8 = 1;
pub(crate) const WITHDRAWN: u8 = 2;

pub(super) struct Job {
    pub(super) steps: Vec<JobStep>,
    pub(super) watches: Vec<v1::TxnCompare>,
    /// The first keys that it declared, or that it used in its last run, in stored form.
    pub(super) keys: Vec<Bytes>,
    /// The session token of its connection. A run on an older state would only conflict.
    pub(super) token: Token,
    pub(super) admission: Admission,
    /// Set if its client keeps the replies. The commit confirms each read after its key was tracked.
    pub(super) tracked_reads: Option<Arc<TrackedReads>>,
    pub(super) deadline: Deadline,
    pub(super) control: Arc<JobControl>,
    /// It must commit without other jobs, so that a failure is its own.
    pub(super) runs_alone: bool,
    /// Its commits that failed because a key had changed.
    pub(super) conflicts: usize,
    pub(super) catch_up: CatchUp,
    /// Holds the buffer space of its writes and replies. A job in a queue holds none.
    pub(super) buffers: Option<Arc<Operation>>,
    /// The buffer space that an earlier run did not get. The job waits for it before it runs again.
    wanted_bytes: usize,
    pub(super) connection: mpsc::Sender<JobEvent>,
}

/// Whether the replicas have the writes that were acknowledged before a job began. No commit confirms a
/// listing, so a script that deletes what a lagging replica lists would leave keys behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CatchUp {
    Untried,
    /// A short wait did not suffice. The job may list keys, but must wait before it uses any.
    Pending,
    Done,
}

pub(super) enum JobStep {
    Plan(Plan),
    Script(Invocation),
    Reply(Reply),
}

/// One EVAL or EVALSHA.
pub(super) struct Invocation {
    pub(super) script: Arc<Script>,
    pub(super) database: Database,
    pub(super) keys: Vec<Bytes>,
    pub(super) arguments: Vec<Bytes>,
    pub(super) is_read_only: bool,
}

/// One reply per step, or `None` if a watched key has changed.
pub(super) type JobResult = Result<Option<Vec<Reply>>, Error>;

/// A message to the connection that submitted a job.
pub(super) enum JobEvent {
    /// The script called a command that lists keys, which needs the connection's session.
    List(ListRequest),
    /// The job wrote nothing, and its script must run as a bulk delete. `refusal` says why it cannot
    /// be one transaction.
    NeedsBulk { steps: Vec<JobStep>, refusal: Error },
    /// Later reads of `keys` must be at least as new as `token`.
    Finished {
        result: JobResult,
        keys: Vec<(Bytes, KeyEffect)>,
        token: Token,
        buffers: Option<Arc<Operation>>,
    },
}

/// The state of a job that other tasks change.
#[derive(Default)]
pub(super) struct JobControl {
    phase: AtomicU8,
    is_killed: AtomicBool,
}

/// The jobs that are running, for SCRIPT KILL.
#[derive(Default)]
pub(super) struct RunningJobs(Mutex<Vec<RunningJob>>);

struct RunningJob {
    client: String,
    killable_at: Deadline,
    control: Arc<JobControl>,
}

/// Removes a job from [`RunningJobs`] when it is dropped.
pub(super) struct RunningGuard<'a>(&'a RunningJobs, &'a Arc<JobControl>);

pub(super) fn timed_out() -> Error {
    let message = "the script did not commit before its deadline, because the node is busy or its keys kept changing; it wrote nothing, so retry it";
    Error::new(reason::OVERLOADED, message).not_applied()
}

fn declared_keys(steps: &[JobStep]) -> Vec<Bytes> {
    let mut keys = Vec::new();
    for step in steps {
        let room = QUEUE_KEYS_MAX - keys.len();
        match step {
            JobStep::Script(call) => {
                let stored = call.keys.iter().map(|key| call.database.stored(key));
                keys.extend(stored.take(room));
            }
            JobStep::Plan(plan) => {
                keys.extend(plan.ops.iter().flat_map(TxnOp::keys).take(room).cloned());
            }
            JobStep::Reply(_) => {}
        }
    }
    keys
}

impl Job {
    /// Creates a job under the session's deadline, and the receiver of its events.
    pub(super) fn new(
        session: &mut Session,
        watches: Vec<v1::TxnCompare>,
        steps: Vec<JobStep>,
    ) -> (Self, mpsc::Receiver<JobEvent>) {
        // There is room for an unanswered `List` and for the last event.
        let (connection, events) = mpsc::channel(2);
        let keys = declared_keys(&steps);
        let token = session.read_token((!keys.is_empty()).then_some(&keys[..]));
        let job = Self {
            keys,
            token: Token::decode(&token).ok().flatten().unwrap_or_default(),
            runs_alone: !watches.is_empty(),
            conflicts: 0,
            catch_up: CatchUp::Untried,
            buffers: None,
            wanted_bytes: 0,
            steps,
            watches,
            admission: session.admission(),
            tracked_reads: session.tracked_reads(),
            deadline: session.deadline.clone(),
            control: Arc::default(),
            connection,
        };
        (job, events)
    }

    /// Returns the script of a job that may run as a bulk delete: one that may write, with neither
    /// other commands nor watches.
    pub(super) fn only_script(&self) -> Option<&Invocation> {
        match (&self.steps[..], &self.watches[..]) {
            ([JobStep::Script(invocation)], []) if !invocation.is_read_only => Some(invocation),
            _ => None,
        }
    }

    /// Returns whether the connection still waits, and the job may still run.
    pub(super) fn is_live(&self) -> bool {
        !self.deadline.has_passed() && !self.connection.is_closed()
    }

    /// Claims the job for a commit. Returns false if the connection has reported that it wrote nothing.
    pub(super) fn claim(&self) -> bool {
        self.control.change(WAITING, COMMITTING)
    }

    /// Undoes [`Self::claim`] after a commit that certainly had no effect.
    pub(super) fn release(&self) {
        self.control.change(COMMITTING, WAITING);
    }

    /// Makes the job's next turn cover the keys that it used, which it need not have declared.
    pub(super) fn expect_keys(&mut self, used: Vec<(Bytes, KeyEffect)>) {
        if !used.is_empty() {
            let keys = used.into_iter().map(|(key, _)| key);
            self.keys = keys.take(QUEUE_KEYS_MAX).collect();
        }
    }

    /// Reserves buffer space for the output of a run, without waiting. If this returns false, the
    /// caller must discard the run.
    pub(super) fn try_reserve(&mut self, bytes: usize) -> bool {
        if bytes <= SMALL_OUTPUT_BYTES {
            return true;
        }
        self.buffers = self.take_operation().ok().filter(|operation| {
            let permit = operation.call().permit();
            permit.is_none_or(|permit| permit.try_reserve_response(bytes).is_ok())
        });
        if self.buffers.is_none() {
            (self.wanted_bytes, self.runs_alone) = (bytes, true);
        }
        self.buffers.is_some()
    }

    /// Waits for the buffer space that [`Self::try_reserve`] did not get, until the deadline.
    pub(super) async fn wait_for_buffers(&mut self) -> Result<(), Error> {
        if self.wanted_bytes > 0 {
            let operation = self.take_operation()?;
            operation.reserve_response(self.wanted_bytes).await?;
            self.buffers = Some(operation);
        }
        Ok(())
    }

    /// Waits for the replicas if an earlier run could not, until the deadline.
    pub(super) async fn wait_for_replicas(&mut self, cache: &Cache) -> Result<(), Error> {
        if self.catch_up == CatchUp::Pending {
            let caught_up = Box::pin(cache.loader().catch_up_all(&self.deadline)).await;
            self.token.merge(&caught_up.map_err(Error::not_applied)?);
            self.catch_up = CatchUp::Done;
        }
        Ok(())
    }

    fn take_operation(&mut self) -> Result<Arc<Operation>, Error> {
        if let Some(operation) = self.buffers.take() {
            return Ok(operation);
        }
        let timeout = self.admission.elapsed() + self.deadline.left();
        Operation::start(self.admission.clone(), Method::TXN, Some(timeout)).map(Arc::new)
    }

    pub(super) fn finish(self, result: JobResult, keys: Vec<(Bytes, KeyEffect)>, token: Token) {
        // This fails only if the connection has stopped waiting.
        let _ = self.connection.try_send(JobEvent::Finished {
            result,
            keys,
            token,
            buffers: self.buffers,
        });
    }

    /// Returns the script to its connection, which runs it as a bulk delete.
    pub(super) fn divert_to_bulk(self, refusal: Error) {
        let steps = self.steps;
        // This fails only if the connection has stopped waiting.
        let _ = self
            .connection
            .try_send(JobEvent::NeedsBulk { steps, refusal });
    }

    pub(super) fn fail(self, error: Error) {
        self.finish(Err(error), Vec::new(), Token::default());
    }
}

impl JobControl {
    pub(super) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Relaxed)
    }

    pub(crate) fn change(&self, from: u8, to: u8) -> bool {
        let (phase, order) = (&self.phase, Ordering::SeqCst);
        phase.compare_exchange(from, to, order, order).is_ok()
    }
}

impl RunningJobs {
    pub(super) fn enter<'a>(&'a self, job: &'a Job) -> RunningGuard<'a> {
        self.0.lock().push(RunningJob {
            client: job.admission.client_name().to_owned(),
            killable_at: job.deadline.at_most(KILLABLE_AFTER),
            control: job.control.clone(),
        });
        RunningGuard(self, &job.control)
    }

    /// Stops a client's slow scripts. Returns whether there were any.
    pub(super) fn kill(&self, client: &str) -> bool {
        let mut found = false;
        for job in self.0.lock().iter() {
            if job.client == client && job.killable_at.has_passed() {
                job.control.is_killed.store(true, Ordering::Relaxed);
                found = true;
            }
        }
        found
    }
}

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        let (jobs, control) = (&self.0.0, self.1);
        jobs.lock()
            .retain(|job| !Arc::ptr_eq(&job.control, control));
    }
}
