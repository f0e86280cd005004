//! Runs the commands that MULTI queued.

use bytes::Bytes;
use holdfast_proto::{database::Database, limits::TXN_BYTES_MAX, v1};

use super::immediate;
use crate::{
    cache::{Txn, TxnOp},
    error::Error,
    redis::{
        reply::Reply,
        script::{self, Step},
        session::Session,
        table::Spec,
    },
};

/// The limit on the replies to a transaction's reads of hashes, which can be much larger than the
/// values that they were built from.
const HASH_REPLY_BYTES_MAX: usize = 4 * TXN_BYTES_MAX;

/// The commands between MULTI and EXEC.
#[derive(Default)]
pub(super) struct QueuedCommands {
    /// One for each command.
    steps: Vec<Step>,
    deferred: Vec<DeferredCommand>,
}

/// A command that names no key. It runs after the transaction has committed.
struct DeferredCommand {
    /// The index of its reply.
    position: usize,
    database: Database,
    spec: &'static Spec,
    words: Vec<Bytes>,
}

impl QueuedCommands {
    pub(super) fn push(&mut self, step: Step) {
        self.steps.push(step);
    }

    pub(super) fn defer(&mut self, database: Database, spec: &'static Spec, words: Vec<Bytes>) {
        self.deferred.push(DeferredCommand {
            position: self.steps.len(),
            database,
            spec,
            words,
        });
        self.push(Step::Reply(Reply::Null));
    }

    /// Returns the replies, or `None` if one of the `watches` does not hold. May change the session's
    /// database.
    pub(super) async fn run(
        self,
        session: &mut Session,
        watches: Vec<v1::TxnCompare>,
    ) -> Result<Option<Vec<Reply>>, Error> {
        let is_script = |step: &Step| matches!(step, Step::Script { .. });
        let replies = if self.steps.iter().any(is_script) {
            Box::pin(script::run_transaction(session, watches, self.steps)).await?
        } else {
            run_plans(session, watches, self.steps).await?
        };
        let Some(mut replies) = replies else {
            return Ok(None);
        };
        let mut bytes = 0;
        for command in self.deferred {
            session.database = command.database;
            let reply = if bytes > TXN_BYTES_MAX {
                Reply::error(format!(
                    "ERR not run, because the replies of this transaction exceed {TXN_BYTES_MAX} bytes"
                ))
            } else {
                immediate::answer(session, command.spec, &command.words[1..]).await
            };
            bytes += reply.size();
            if let Some(placeholder) = replies.get_mut(command.position) {
                *placeholder = reply;
            }
        }
        Ok(Some(replies))
    }
}

/// Runs steps without a script as one transaction.
async fn run_plans(
    session: &mut Session,
    watches: Vec<v1::TxnCompare>,
    mut steps: Vec<Step>,
) -> Result<Option<Vec<Reply>>, Error> {
    let (mut ops, mut ranges) = (Vec::new(), Vec::with_capacity(steps.len()));
    for step in &mut steps {
        let start = ops.len();
        if let Step::Plan(plan) = step {
            ops.append(&mut plan.ops);
        }
        ranges.push(start..ops.len());
    }
    let outcome = if watches.is_empty() && !ops.iter().any(TxnOp::is_write) {
        session.read_atomically(ops).await?
    } else {
        Box::pin(session.reserve_for_transaction(&ops)).await?;
        let txn = Txn {
            compare: watches,
            then: ops,
            continue_on_error: true,
            ..Txn::default()
        };
        session.transact(txn).await?
    };
    if !outcome.succeeded {
        return Ok(None);
    }
    let (mut replies, mut bytes) = (Vec::with_capacity(steps.len()), 0);
    for (step, range) in steps.into_iter().zip(ranges) {
        // Formatting thousands of replies must not block other connections.
        tokio::task::coop::consume_budget().await;
        replies.push(match (step, outcome.results.get(range)) {
            (Step::Plan(plan), Some(results)) if !plan.reply.reads_hash() => {
                plan.reply.format(results, outcome.at_ms)
            }
            (Step::Plan(_), Some(_)) if bytes > HASH_REPLY_BYTES_MAX => Reply::error(format!(
                "ERR the fields that this transaction returns exceed {HASH_REPLY_BYTES_MAX} bytes; read fewer in one transaction"
            )),
            (Step::Plan(plan), Some(results)) => {
                let reply = plan.reply.format(results, outcome.at_ms);
                bytes += reply.size();
                reply
            }
            (Step::Reply(reply), _) => reply,
            _ => {
                let error = Error::internal("EXEC failed", "a command has no result");
                return Err(error.maybe_applied());
            }
        });
    }
    Ok(Some(replies))
}
