//! EVAL, EVALSHA and SCRIPT.
//!
//! ```text
//! connection ─► job ─► queue ─► batch ─► execution ─► runner ─► lua
//!                │                └► one Txn, conditional on what the scripts read
//!                └► bulk ─► runner ─► lua
//!                    └► batches of deletes
//! ```
//! A script runs outside the state machine, on a `Speculation`. If a key that it read has changed by the
//! time it commits, it runs again. No reply leaves before the reads behind it are confirmed.
//! A script that only lists and deletes keys, and cannot be one transaction, runs again in `bulk`.

mod batch;
mod bulk;
mod execution;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod job;
mod listing;
mod lua;
mod queue;
mod runner;
mod source;
pub(crate) mod submit;
pub(crate) mod sync;

use std::sync::Arc;

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{database::Database, v1};
use holdfast_raft::task;
use holdfast_telemetry::methods::Method;
use tokio::sync::Semaphore;

use self::{
    bulk::BulkSlots,
    job::{Invocation, JobStep, RunningJobs},
    queue::Queues,
    source::{Script, ScriptCache},
    sync::ScriptSync,
};
use crate::{
    numbers::integer,
    plan::Plan,
    reply::{CommandError, Reply},
    session::Session,
};

/// The interpreters that run at once, each on its own thread and with its own memory limit.
const INTERPRETERS_MIN: usize = 2;
const INTERPRETERS_MAX: usize = 4;
/// Between those bounds, a node has one interpreter for this much of its memory limit.
const LIMIT_BYTES_PER_INTERPRETER: usize = 512 << 20;
/// The Lua heap of an interpreter. Between these bounds, it is a sixteenth of the node's memory limit.
const MEMORY_BYTES_MIN: usize = 16 << 20;
const MEMORY_BYTES_MAX: usize = 64 << 20;
/// The batches that hold values in memory at once. Most of them wait for their commit.
const BATCHES_MAX: usize = 256;

const HELP: [&str; 11] = [
    "SCRIPT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "EXISTS <sha1> [<sha1> ...]",
    "    Report which of the scripts are cached on any node.",
    "FLUSH [ASYNC|SYNC]",
    "    Empty the script cache of every node.",
    "KILL",
    "    Stop this client's slow scripts on this node, and discard their writes.",
    "LOAD <script>",
    "    Cache a script on every node without running it.",
    "HELP",
    "    Print this help.",
];

/// The scripting state of a node.
pub(crate) struct Scripts {
    cache: ScriptCache,
    sync: ScriptSync,
    queues: Queues,
    running: RunningJobs,
    interpreters: Arc<Semaphore>,
    /// The Lua heap of each interpreter.
    memory_bytes: usize,
    batches: Semaphore,
    bulk: BulkSlots,
}

/// A queued command of a transaction that contains a script.
pub(crate) enum Step {
    Plan(Plan),
    Script {
        database: Database,
        /// The command, including its name.
        words: Vec<Bytes>,
    },
    Reply(Reply),
}

/// Answers EVAL, EVALSHA, EVAL_RO, EVALSHA_RO or SCRIPT.
pub(crate) async fn answer(
    session: &mut Session,
    name: &[u8],
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    session.admission().charge(Method::TXN)?;
    let database = session.database;
    match prepare(session, database, name, arguments).await? {
        JobStep::Reply(reply) => Ok(reply),
        step => {
            let replies = submit::run(session, Vec::new(), vec![step]).await?;
            Ok(replies.into_iter().flatten().next().unwrap_or(Reply::Null))
        }
    }
}

/// Runs the commands of an EXEC atomically. Returns `None` if a watched key has changed.
pub(crate) async fn run_transaction(
    session: &mut Session,
    watches: Vec<v1::TxnCompare>,
    steps: Vec<Step>,
) -> Result<Option<Vec<Reply>>, Error> {
    let mut prepared = Vec::with_capacity(steps.len());
    for step in steps {
        if !matches!(step, Step::Reply(_)) {
            session.admission().charge(Method::TXN)?;
        }
        prepared.push(match step {
            Step::Plan(plan) => JobStep::Plan(plan),
            Step::Reply(reply) => JobStep::Reply(reply),
            Step::Script { database, words } => {
                let Some((name, arguments)) = words.split_first() else {
                    continue;
                };
                let name = name.to_ascii_uppercase();
                let step = prepare(session, database, &name, arguments).await;
                step.unwrap_or_else(|error| JobStep::Reply(error.into_reply(&name)))
            }
        });
    }
    submit::run(session, watches, prepared).await
}

/// Resolves the script and the keys of an EVAL, or answers a SCRIPT.
async fn prepare(
    session: &mut Session,
    database: Database,
    name: &[u8],
    arguments: &[Bytes],
) -> Result<JobStep, CommandError> {
    if name == b"SCRIPT" {
        return manage(session, arguments).await.map(JobStep::Reply);
    }
    let [script, key_count, rest @ ..] = arguments else {
        return Err(CommandError::Arguments);
    };
    let key_count = usize::try_from(integer(key_count)?)
        .map_err(|_| CommandError::Message("ERR Number of keys can't be negative"))?;
    let (keys, arguments) = rest
        .split_at_checked(key_count)
        .ok_or(CommandError::Message(
            "ERR Number of keys can't be greater than number of args",
        ))?;
    let script = if name.starts_with(b"EVALSHA") {
        find(session, script).await.ok_or(CommandError::Message(
            "NOSCRIPT No matching script. Please use EVAL.",
        ))?
    } else {
        load(session, script).await?
    };
    let is_read_only = name.ends_with(b"_RO");
    if is_read_only && script.may_write == Some(true) {
        return Err(CommandError::Message(
            "ERR Can not execute a script with write flag using *_ro command.",
        ));
    }
    Ok(JobStep::Script(Invocation {
        is_read_only: is_read_only || script.may_write == Some(false),
        script,
        database,
        keys: keys.to_vec(),
        arguments: arguments.to_vec(),
    }))
}

async fn manage(session: &mut Session, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let Some((subcommand, arguments)) = arguments.split_first() else {
        return Err(CommandError::Arguments);
    };
    let resp = session.resp.clone();
    let name = String::from_utf8_lossy(&subcommand[..subcommand.len().min(128)]);
    let is_mode =
        |word: &[u8]| word.eq_ignore_ascii_case(b"SYNC") || word.eq_ignore_ascii_case(b"ASYNC");
    Ok(match (name.to_ascii_lowercase().as_str(), arguments) {
        ("load", [text]) => {
            Reply::text(Box::pin(load_everywhere(session, text)).await?.sha.clone())
        }
        ("exists", [_, ..]) => {
            let is_anonymous = session.admission().principal().is_anonymous();
            let found = Box::pin(sync::exist(
                &resp,
                arguments,
                is_anonymous,
                &session.deadline,
            ))
            .await;
            let replies = found.into_iter().map(|found| Reply::Integer(found.into()));
            Reply::Array(replies.collect())
        }
        ("flush", [] | [_]) if arguments.iter().all(|mode| is_mode(mode)) => {
            session.admission().require_credentials(Method::TXN)?;
            Box::pin(sync::flush(&resp, &session.deadline)).await;
            Reply::OK
        }
        ("flush", _) => Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"),
        ("kill", []) => {
            let admission = session.admission();
            if resp.scripts.running.kill(admission.client_name()) {
                Reply::OK
            } else {
                Reply::error("NOTBUSY No scripts in execution right now.")
            }
        }
        ("help", []) => Reply::Array(HELP.into_iter().map(Reply::Simple).collect()),
        (known @ ("load" | "exists" | "kill" | "help"), _) => Reply::error(format!(
            "ERR wrong number of arguments for 'script|{known}' command"
        )),
        _ => Reply::error(format!("ERR unknown subcommand '{name}'. Try SCRIPT HELP.")),
    })
}

/// Returns the script with this digest, from this node's cache or another member's.
async fn find(session: &mut Session, sha: &Bytes) -> Option<Arc<Script>> {
    let is_anonymous = session.admission().principal().is_anonymous();
    if let Some(script) = session.resp.scripts.cache.get(sha, is_anonymous) {
        return Some(script);
    }
    Box::pin(sync::fetch(
        &session.resp,
        sha,
        is_anonymous,
        &session.deadline,
    ))
    .await
}

/// Caches a script on every member that responds.
async fn load_everywhere(session: &mut Session, text: &Bytes) -> Result<Arc<Script>, CommandError> {
    let is_anonymous = session.admission().principal().is_anonymous();
    let script = load(session, text).await?;
    let (resp, sha) = (&*session.resp, script.sha.as_bytes());
    sync::publish(resp, sha, is_anonymous, &session.deadline).await;
    // A member has reported a flush that this node had missed, and that is dated after this load.
    if resp.scripts.cache.peek(sha).is_none() {
        resp.scripts
            .cache
            .insert(&script, resp.peers.now(), is_anonymous);
        sync::publish(resp, sha, is_anonymous, &session.deadline).await;
    }
    Ok(script)
}

/// Returns the cached script with this text, or compiles and caches it.
async fn load(session: &mut Session, text: &Bytes) -> Result<Arc<Script>, CommandError> {
    if text.len() > lua::SOURCE_BYTES_MAX {
        return Err(CommandError::Text(format!(
            "ERR the script has {} bytes, and the limit is {}; pass data in ARGV",
            text.len(),
            lua::SOURCE_BYTES_MAX
        )));
    }
    let is_anonymous = session.admission().principal().is_anonymous();
    let (scripts, sha) = (&session.resp.scripts, lua::sha1_hex(text));
    let script = if let Some((script, _)) = scripts.cache.peek(sha.as_bytes()) {
        script
    } else {
        let text = text.clone();
        let compile = scripts.interpret(move || Script::compile(sha, &text));
        let compiled = session.deadline.limit(compile).await;
        let script = compiled.map_err(|_| job::timed_out())??;
        Arc::new(script.map_err(CommandError::Text)?)
    };
    scripts
        .cache
        .insert(&script, session.resp.peers.now(), is_anonymous);
    Ok(script)
}

impl Scripts {
    pub(crate) fn new(memory_limit: usize) -> Self {
        let interpreters = memory_limit / LIMIT_BYTES_PER_INTERPRETER;
        let interpreters = interpreters.clamp(INTERPRETERS_MIN, INTERPRETERS_MAX);
        Self {
            cache: ScriptCache::default(),
            sync: ScriptSync::new(),
            queues: Queues::default(),
            running: RunningJobs::default(),
            interpreters: Arc::new(Semaphore::new(interpreters)),
            memory_bytes: (memory_limit / 16).clamp(MEMORY_BYTES_MIN, MEMORY_BYTES_MAX),
            batches: Semaphore::new(BATCHES_MAX),
            bulk: BulkSlots::new(),
        }
    }

    /// Runs `work` off the async threads, when an interpreter is free.
    async fn interpret<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let permit = self.interpreters.clone().acquire_owned().await;
        let result = task::blocking(move || {
            let _permit = permit;
            work()
        });
        let result = result.await;
        result.map_err(|error| Error::internal("a script failed to run", error).not_applied())
    }
}
