//! Runs a script, and the commands that it calls, on a blocking thread.
//!
//! A command's `Reply::Error` is an ordinary error, which the script may handle. An `Err` is a limit or
//! an outage: it ends the script, and the caller must discard the script's writes.

use bytes::Bytes;
use holdfast_cache::TxnOp;
use holdfast_error::{Code, Error};
use holdfast_proto::{
    Token, database::Database, limits::SCAN_LIMIT_MAX, peer::TxnOpResult, timeline::Millis,
};
use holdfast_raft::Deadline;
use tokio::{runtime::Handle, sync::oneshot};

use super::{
    job::{Invocation, Job, JobEvent, timed_out},
    listing::ListRequest,
    lua::{self, Program, Stop},
};
use crate::{
    numbers,
    plan::{Plan, is_limit_error},
    reply::Reply,
    script::listing::limit_error,
    table::{self, Kind},
};

/// After this many listings, SCAN ignores `COUNT` and reads full pages. A page is a request of its
/// own, which costs about the same for 10 keys as for hundreds.
const SMALL_PAGES_MAX: usize = 16;

/// The target of a script's operations.
pub(super) trait KeyAccess {
    /// Runs authorized operations, and returns one result for each.
    fn run(&mut self, ops: Vec<TxnOp>) -> Result<Vec<TxnOpResult>, Error>;

    /// Returns the time at which the operations run.
    fn now(&self) -> Millis;

    /// Prepares for a listing by a script that may write. Returns the token that listings must satisfy.
    fn prepare_listing(&mut self) -> Token {
        Token::default()
    }

    /// Takes note of the reply to a command that lists keys.
    fn note_listing(&mut self, database: Database, reply: &Reply);
}

/// Runs the steps of one job.
pub(super) struct Runner<'a, A> {
    pub(super) access: A,
    job: &'a Job,
    runtime: &'a Handle,
    deadline: Deadline,
    memory_bytes: usize,
    listings: usize,
}

impl<'a, A: KeyAccess> Runner<'a, A> {
    pub(super) fn new(
        job: &'a Job,
        access: A,
        runtime: &'a Handle,
        deadline: Deadline,
        memory_bytes: usize,
    ) -> Self {
        Self {
            access,
            job,
            runtime,
            deadline,
            memory_bytes,
            listings: 0,
        }
    }

    /// Runs a script. Its writes may be kept only if it returns a reply.
    pub(super) fn script(&mut self, invocation: &Invocation) -> Result<Result<Reply, Stop>, Error> {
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
        let mut commands = |words: &[Bytes]| {
            let result = self.command(words, &mut database, invocation.is_read_only);
            match separate_limits(result) {
                Ok(reply) => Some(reply),
                Err(error) => {
                    fatal = Some(error);
                    None
                }
            }
        };
        let outcome = lua::run(&program, &mut commands, interrupt);
        fatal.map_or(Ok(outcome), Err)
    }

    pub(super) fn plan(&mut self, plan: Plan) -> Result<Reply, Error> {
        let mut results = Vec::new();
        if !plan.ops.is_empty() {
            TxnOp::authorize_all(&plan.ops, &self.job.admission)?;
            if let Some(reads) = &self.job.tracked_reads {
                plan.tracked_keys().for_each(|key| reads.track(key));
            }
            results = self.access.run(plan.ops)?;
        }
        Ok(plan.reply.format(&results, self.access.now()))
    }

    /// Returns whether a script has called a command that lists keys.
    pub(super) fn has_listed(&self) -> bool {
        self.listings > 0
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
                let now = self.access.now();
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
                let caught_up = if is_read_only {
                    Token::default()
                } else {
                    self.access.prepare_listing()
                };
                self.list(*database, spec.name, arguments.to_vec(), caught_up)?
            }
            _ => Reply::error("ERR This Redis command is not allowed from script"),
        })
    }

    /// Has the connection list keys. The listing is neither confirmed nor aware of the job's writes.
    fn list(
        &mut self,
        database: Database,
        name: &'static str,
        mut arguments: Vec<Bytes>,
        caught_up: Token,
    ) -> Result<Reply, Error> {
        self.listings += 1;
        // With an even number, an option lacks its value, and that must stay a syntax error.
        if name == "SCAN" && self.listings > SMALL_PAGES_MAX && !arguments.len().is_multiple_of(2) {
            arguments.push(Bytes::from_static(b"COUNT"));
            arguments.push(Bytes::from(SCAN_LIMIT_MAX.to_string()));
        }
        let (reply, replied) = oneshot::channel();
        let event = JobEvent::List(ListRequest {
            database,
            name,
            arguments,
            caught_up,
            reply,
        });
        let sent = self.job.connection.try_send(event);
        sent.map_err(|_| timed_out())?;
        let Ok(Ok(listed)) = self.runtime.block_on(self.deadline.limit(replied)) else {
            return Err(timed_out());
        };
        let listed = listed?;
        self.access.note_listing(database, &listed);
        Ok(listed)
    }
}

/// Makes a refused grant an ordinary error, as in Redis, and a size limit one that ends the script.
fn separate_limits(result: Result<Reply, Error>) -> Result<Reply, Error> {
    match result {
        Ok(Reply::Error(message)) if is_limit_error(&message) => Err(limit_error(&message)),
        Err(error) if error.code() == Code::PermissionDenied => Ok(Reply::from(error)),
        result => result,
    }
}

/// Returns Redis's error, followed by the reason if Redis has the command.
fn unknown_command(words: &[Bytes]) -> Reply {
    const MESSAGE: &str = "Unknown Redis command called from script";
    match words.first().and_then(|name| table::unsupported(name)) {
        Some((code, feature)) => Reply::error(format!(
            "{code} {MESSAGE}: Holdfast does not support {feature}"
        )),
        None => Reply::error(format!("ERR {MESSAGE}")),
    }
}
