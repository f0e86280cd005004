//! Joins the plans of the commands between MULTI and EXEC, which run as one transaction.

use std::ops::Range;

use holdfast_cache::TxnOp;
use holdfast_error::Error;
use holdfast_proto::{limits::TXN_BYTES_MAX, peer::TxnOpResult, timeline::Millis};

use crate::{
    plan::{Format, Plan, PlanReply},
    reply::Reply,
};

/// The limit on the replies to a transaction's reads of hashes, which can be much larger than the
/// values that they were built from.
const HASH_REPLY_BYTES_MAX: usize = 4 * TXN_BYTES_MAX;

/// Builds the replies to the commands of a block from the results of its operations.
#[derive(Debug, Clone, Default)]
pub(crate) struct BlockReply {
    commands: Vec<CommandReply>,
    /// The keys that its read commands name.
    pub(crate) read_keys: usize,
    /// Its writes that return a value, and its reads of hashes.
    pub(in crate::plan) returned_values: usize,
}

#[derive(Debug, Clone)]
enum CommandReply {
    /// Formats these results of the block.
    Planned(PlanReply, Range<usize>),
    Known(Reply),
}

impl BlockReply {
    /// Returns the operations of the commands, each of which has a plan or already has its reply.
    pub(crate) fn join(commands: impl Iterator<Item = Result<Plan, Reply>>) -> (Vec<TxnOp>, Self) {
        let (mut ops, mut block) = (Vec::new(), Self::default());
        for command in commands {
            let reply = match command {
                Ok(plan) => {
                    if plan.is_write() {
                        block.returned_values += plan.returned_values();
                    } else {
                        block.returned_values += usize::from(plan.reply.reads_hash());
                        block.read_keys += plan.ops.len();
                    }
                    let start = ops.len();
                    ops.extend(plan.ops);
                    CommandReply::Planned(plan.reply, start..ops.len())
                }
                Err(reply) => CommandReply::Known(reply),
            };
            block.commands.push(reply);
        }
        (ops, block)
    }

    /// Formats the reply to each command. `now` is the log time at which they ran.
    pub(crate) fn replies(
        &self,
        results: &[TxnOpResult],
        now: Millis,
    ) -> impl Iterator<Item = Reply> + Send {
        let mut hash_bytes = 0;
        self.commands.iter().map(move |command| {
            let (reply, results) = match command {
                CommandReply::Planned(reply, range) => (reply, results.get(range.clone())),
                CommandReply::Known(reply) => return reply.clone(),
            };
            match results {
                Some(results) if !reply.reads_hash() => reply.format(results, now),
                Some(_) if hash_bytes > HASH_REPLY_BYTES_MAX => Reply::error(format!(
                    "ERR the fields that this transaction returns exceed {HASH_REPLY_BYTES_MAX} bytes; read fewer in one transaction"
                )),
                Some(results) => {
                    let fields = reply.format(results, now);
                    hash_bytes += fields.size();
                    fields
                }
                None => {
                    let error = Error::internal("EXEC failed", "a command has no result");
                    Reply::from(error.maybe_applied())
                }
            }
        })
    }
}

impl From<BlockReply> for PlanReply {
    fn from(block: BlockReply) -> Self {
        Self::of(Format::Block(Box::new(block)))
    }
}
