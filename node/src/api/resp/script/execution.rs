//! Runs one job on a `Speculation`, on a blocking thread.

use std::{collections::HashSet, time::Duration};

use bytes::Bytes;
use holdfast_proto::{database::Database, peer, reason};
use holdfast_raft::Deadline;
use tokio::{runtime::Handle, sync::oneshot};

use super::{
    job::{Invocation, Job, JobEvent, JobStep, timed_out},
    lua::{self, Program, Stop},
};
use crate::{
    api::resp::{
        numbers,
        plan::Plan,
        reply::Reply,
        table::{self, Kind},
    },
    cache::{Speculation, TxnOp},
    error::{Code, Error},
};

/// The longest run of a job. It leaves time to commit within the default deadline.
const RUN_TIME_MAX: Duration = Duration::from_secs(3);

/// The result of one run, which is valid only if the run's reads are confirmed.
pub(super) struct Execution {
    /// After an error, the job has left no write in the speculation.
    pub(super) replies: Result<Vec<Reply>, Error>,
    /// The keys that it read or wrote, in stored form.
    pub(super) keys: Vec<Bytes>,
}

struct Executor<'a> {
    job: &'a Job,
    speculation: &'a mut Speculation,
    runtime: &'a Handle,
    deadline: Deadline,
    memory_bytes: usize,
    keys: HashSet<Bytes>,
}

/// Runs a job whose scripts may each use `memory_bytes`. All its replies may take half of that.
pub(super) fn run(
    job: &Job,
    speculation: &mut Speculation,
    runtime: &Handle,
    memory_bytes: usize,
) -> Execution {
    let savepoint = speculation.savepoint();
    let mut executor = Executor {
        job,
        speculation,
        runtime,
        deadline: job.deadline.at_most(RUN_TIME_MAX),
        memory_bytes,
        keys: HashSet::new(),
    };
    let replies = executor.steps().map_err(Error::not_applied);
    if replies.is_err() {
        executor.speculation.roll_back(savepoint);
    }
    let mut keys: Vec<_> = executor.keys.into_iter().collect();
    keys.sort_unstable();
    Execution { replies, keys }
}

pub(super) fn too_large() -> Error {
    let message = "the script reads, writes or returns more than one transaction can hold, and wrote nothing; split it into smaller scripts";
    Error::new(reason::TOO_LARGE, message).not_applied()
}

impl Executor<'_> {
    fn steps(&mut self) -> Result<Vec<Reply>, Error> {
        let (job, mut bytes) = (self.job, 0);
        let mut replies = Vec::with_capacity(job.steps.len());
        for step in &job.steps {
            let reply = match step {
                JobStep::Plan(plan) => self.plan(plan.clone())?,
                JobStep::Script(invocation) => self.script(invocation)?,
                JobStep::Reply(reply) => reply.clone(),
            };
            bytes += reply.size();
            if bytes > self.memory_bytes / 2 {
                return Err(too_large());
            }
            replies.push(reply);
        }
        Ok(replies)
    }

    fn script(&mut self, invocation: &Invocation) -> Result<Reply, Error> {
        let savepoint = self.speculation.savepoint();
        let (control, deadline) = (self.job.control.clone(), self.deadline.clone());
        let interrupt: lua::Interrupt = Box::new(move || {
            let killed = control.is_killed().then_some(Stop::Killed);
            killed.or_else(|| deadline.has_passed().then_some(Stop::Time))
        });
        let program = Program {
            source: &invocation.script.source,
            sha: &invocation.script.sha,
            keys: &invocation.keys,
            arguments: &invocation.arguments,
            memory_bytes: self.memory_bytes,
        };
        let (mut database, mut fatal) = (invocation.database, None);
        let mut commands =
            |words: &[Bytes]| match self.command(words, &mut database, invocation.is_read_only) {
                Ok(reply) => Some(reply),
                Err(error) if concerns_one_command(&error) => Some(Reply::from(error)),
                Err(error) => {
                    fatal = Some(error);
                    None
                }
            };
        let outcome = lua::run(&program, &mut commands, interrupt);
        if let Some(error) = fatal {
            return Err(error);
        }
        Ok(outcome.unwrap_or_else(|stop| {
            self.speculation.roll_back(savepoint);
            Reply::error(stop.message(self.memory_bytes))
        }))
    }

    /// Runs the command of a `redis.call`.
    fn command(
        &mut self,
        words: &[Bytes],
        database: &mut Database,
        is_read_only: bool,
    ) -> Result<Reply, Error> {
        let Some(spec) = words.first().and_then(|name| table::find(name)) else {
            return Ok(unknown_command(words));
        };
        if !spec.accepts(words.len()) {
            let message = "ERR Wrong number of args calling Redis command from script";
            return Ok(Reply::error(message));
        }
        if is_read_only && matches!(spec.kind, Kind::Write) {
            let message = "ERR Write commands are not allowed from read-only scripts.";
            return Ok(Reply::error(message));
        }
        if let Some(plan) = Plan::of(*database, words) {
            return plan.map_or_else(Ok, |plan| self.plan(plan));
        }
        Ok(match (spec.name, &words[1..]) {
            ("PING", []) => Reply::Simple("PONG"),
            ("PING" | "ECHO", [text]) => Reply::Bulk(text.clone()),
            ("TIME", _) => {
                let now = self.speculation.now();
                let parts = [now / 1000, now % 1000 * 1000];
                Reply::Array(parts.map(|part| Reply::text(part.to_string())).into())
            }
            ("SELECT", [index]) => match numbers::database(index) {
                Ok(selected) => {
                    *database = selected;
                    Reply::OK
                }
                Err(error) => error.into_reply(b"SELECT"),
            },
            ("KEYS" | "SCAN" | "DBSIZE" | "RANDOMKEY", arguments) => {
                self.list(*database, spec.name, arguments)?
            }
            _ => Reply::error("ERR This Redis command is not allowed from script"),
        })
    }

    fn plan(&mut self, plan: Plan) -> Result<Reply, Error> {
        let mut results = Vec::new();
        if !plan.ops.is_empty() {
            self.job.admission.authorize_ops(&plan.ops)?;
            let keys: Vec<Bytes> = plan.ops.iter().flat_map(TxnOp::keys).cloned().collect();
            if !keys.iter().all(|key| self.speculation.is_loaded(key)) {
                let load = self.speculation.load(&keys, &self.deadline);
                self.runtime.block_on(load)?;
            }
            results = self.speculation.run(plan.ops)?;
            self.keys.extend(keys);
        }
        let is_aborted = |result: &peer::TxnOpResult| result.error() == peer::TxnError::TxnTooLarge;
        if results.iter().any(is_aborted) {
            return Err(too_large());
        }
        Ok(plan.reply.format(&results, self.speculation.now()))
    }

    /// Has the connection list keys. The listing is neither confirmed nor aware of the job's writes.
    fn list(
        &self,
        database: Database,
        name: &'static str,
        arguments: &[Bytes],
    ) -> Result<Reply, Error> {
        let (reply, replied) = oneshot::channel();
        let event = JobEvent::List {
            database,
            name,
            arguments: arguments.to_vec(),
            reply,
        };
        let sent = self.job.connection.try_send(event);
        sent.map_err(|_| timed_out())?;
        let reply = self.runtime.block_on(self.deadline.limit(replied));
        reply.ok().and_then(Result::ok).ok_or_else(timed_out)
    }
}

/// Returns whether a script may handle an error and go on. Any other error discards the job.
fn concerns_one_command(error: &Error) -> bool {
    matches!(error.code(), Code::PermissionDenied | Code::InvalidArgument)
        && ![reason::CROSS_SLOT, reason::TOO_LARGE].contains(&error.reason())
}

/// Returns Redis's error, followed by the reason if Redis has the command.
fn unknown_command(words: &[Bytes]) -> Reply {
    const MESSAGE: &str = "ERR Unknown Redis command called from script";
    match words.first().and_then(|name| table::unsupported(name)) {
        Some(feature) => Reply::error(format!("{MESSAGE}: Holdfast does not support {feature}")),
        None => Reply::error(MESSAGE),
    }
}
