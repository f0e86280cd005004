//! Runs the commands that MULTI queued.

use bytes::Bytes;
use holdfast_cache::{Txn, TxnOp};
use holdfast_error::Error;
use holdfast_proto::{database::Database, limits::TXN_BYTES_MAX, v1};

use super::immediate;
use crate::{
    plan::{BlockReply, Plan},
    reply::Reply,
    script::{self, Step},
    session::Session,
    table::Spec,
};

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

    /// Returns whether one transaction yields all the replies.
    pub(super) fn is_one_plan(&self) -> bool {
        self.deferred.is_empty() && !self.has_script()
    }

    /// Returns the plan of commands that are [`Self::is_one_plan`].
    pub(super) fn into_plan(self) -> Plan {
        let (ops, block) = join(self.steps);
        let reply = block.into();
        Plan { ops, reply }
    }

    /// Returns the replies, or `None` if one of the `watches` does not hold. May change the session's
    /// database.
    pub(super) async fn run(
        self,
        session: &mut Session,
        watches: Vec<v1::TxnCompare>,
    ) -> Result<Option<Vec<Reply>>, Error> {
        let replies = if self.has_script() {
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

    fn has_script(&self) -> bool {
        let is_script = |step: &Step| matches!(step, Step::Script { .. });
        self.steps.iter().any(is_script)
    }
}

/// Joins steps without a script.
fn join(steps: Vec<Step>) -> (Vec<TxnOp>, BlockReply) {
    BlockReply::join(steps.into_iter().filter_map(|step| match step {
        Step::Plan(plan) => Some(Ok(plan)),
        Step::Reply(reply) => Some(Err(reply)),
        Step::Script { .. } => None,
    }))
}

/// Runs steps without a script as one transaction.
async fn run_plans(
    session: &mut Session,
    watches: Vec<v1::TxnCompare>,
    steps: Vec<Step>,
) -> Result<Option<Vec<Reply>>, Error> {
    for step in &steps {
        if let Step::Plan(plan) = step {
            session.track(plan.tracked_keys());
        }
    }
    let (ops, block) = join(steps);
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
    let mut replies = Vec::new();
    for reply in block.replies(&outcome.results, outcome.at_ms) {
        replies.push(reply);
        // Formatting thousands of replies must not block other connections.
        tokio::task::coop::consume_budget().await;
    }
    Ok(Some(replies))
}
