//! Classifies commands for batching, and dispatches those that run alone.

mod connection;
mod exec;
mod immediate;
mod introspection;
mod mget;
mod multi;
mod tracking;

use bytes::Bytes;
use holdfast_cache::TxnOp;
use holdfast_proto::{database::Database, v1};

pub(crate) use self::{mget::finish_mget, multi::Transaction};
use crate::{
    input::{CommandKind, ProtocolError},
    plan::{Plan, PlanReply, stored_key},
    reply::Reply,
    session::{ReadReply, Session},
    table::{self, Kind, Spec},
};

pub(crate) enum Command {
    Read(ReadCommand),
    /// An MGET that is one BatchGet of these keys.
    Mget(Vec<Bytes>),
    /// A write, or the EXEC of a block with one.
    Write(Plan),
    /// The EXEC of a block that only reads.
    ReadBlock(Plan),
    /// A command that MULTI has queued, and whose reply waits for its memory.
    Reserve,
    /// A command that runs alone.
    Other(CommandKind, Vec<Bytes>),
    /// A command that has its reply already: it is invalid, or it begins or joins a MULTI block.
    Ready(Reply),
    Malformed(ProtocolError),
}

/// A command that is one Get.
pub(crate) struct ReadCommand {
    pub(crate) key: Bytes,
    with_value: bool,
    pub(crate) reply: ReadReply,
}

impl Command {
    /// Classifies a command, and advances `transaction` if that needs no wait. `words` begins with its
    /// name.
    pub(crate) fn of(
        words: Vec<Bytes>,
        session: &mut Session,
        transaction: &mut Transaction,
    ) -> Self {
        let Ok(spec) = table::check(&words) else {
            return Self::Other(CommandKind::Read, words);
        };
        let (database, in_multi) = (session.database, transaction.is_open());
        if !in_multi && let Some(command) = Self::batched(spec, database, &words[1..]) {
            return command;
        }
        let needs_quorum = match spec.name {
            "MULTI" => return Self::Ready(transaction.begin(session)),
            "EXEC" => match transaction.take_block(database) {
                Some(plan) if plan.is_write() => return Self::Write(plan),
                Some(plan) => return Self::ReadBlock(plan),
                None => true,
            },
            "DISCARD" | "WATCH" | "RESET" | "QUIT" | "SELECT" if in_multi => false,
            _ if in_multi => return transaction.enqueue(session, spec, words),
            "WATCH" | "FLUSHDB" | "FLUSHALL" => true,
            _ => spec.kind == Kind::Script,
        };
        if needs_quorum {
            Self::Other(CommandKind::Write, words)
        } else {
            Self::Other(CommandKind::Read, words)
        }
    }

    /// Returns the keys of a command that can join a read batch.
    pub(crate) fn batch_keys(&self) -> Option<&[Bytes]> {
        match self {
            Self::Read(read) => Some(std::slice::from_ref(&read.key)),
            Self::Mget(keys) => Some(keys),
            _ => None,
        }
    }

    /// Returns the plan of a command that changes nothing, and depends only on keys that it names.
    pub(crate) fn read_plan(&self, database: Database) -> Option<Plan> {
        match self {
            Self::Read(read) => {
                let reply = match &read.reply {
                    ReadReply::Value => PlanReply::GET,
                    ReadReply::Stored(reply) => reply.clone(),
                };
                let keys = std::slice::from_ref(&read.key);
                Some(Plan::reading(keys, read.with_value, reply))
            }
            Self::Mget(keys) => Some(Plan::reading(keys, true, PlanReply::MGET)),
            Self::ReadBlock(plan) => Some(plan.clone()),
            Self::Ready(_) => Some(Plan::empty()),
            Self::Other(_, words) => match table::check(words).ok()? {
                spec if spec.kind == Kind::Read => Plan::new(database, spec, &words[1..]).ok(),
                spec => matches!(spec.name, "PING" | "ECHO").then(Plan::empty),
            },
            Self::Write(_) | Self::Reserve | Self::Malformed(_) => None,
        }
    }

    /// Runs a command outside a batch.
    pub(crate) async fn answer(
        self,
        session: &mut Session,
        transaction: &mut Transaction,
    ) -> Reply {
        match self {
            Self::Other(_, words) => answer_other(session, transaction, words).await,
            Self::Reserve => transaction.reserve(session).await,
            read => Box::pin(read.answer_read(session)).await.0,
        }
    }

    /// Runs a command that has a [`Self::read_plan`], outside a read batch. Returns its reply, and the
    /// size of the values if it is a block or one Get of a value.
    pub(crate) async fn answer_read(&self, session: &mut Session) -> (Reply, usize) {
        let mut value_bytes = 0;
        let answered = match self {
            Self::Read(read) => {
                let answer = session.get(read.request()).await;
                answer.map(|answer| {
                    if read.with_value {
                        value_bytes = answer.value.as_ref().map_or(0, Bytes::len);
                    }
                    read.reply.format(&session.resp, answer)
                })
            }
            Self::Mget(keys) => {
                let Plan { ops, reply } = Plan::reading(keys, true, PlanReply::MGET);
                let results = mget::read(session, ops).await;
                results.map(|results| reply.format(&results, 0))
            }
            Self::ReadBlock(plan) => {
                let outcome = Box::pin(session.read_atomically(plan.ops.clone())).await;
                outcome.map(|outcome| {
                    let values = outcome.results.iter().flat_map(|result| &result.value);
                    value_bytes = values.map(Bytes::len).sum();
                    plan.reply.format(&outcome.results, outcome.at_ms)
                })
            }
            Self::Ready(reply) => Ok(reply.clone()),
            Self::Other(_, words) => Ok(match table::check(words) {
                Ok(spec) => immediate::answer(session, spec, &words[1..]).await,
                Err(reply) => reply,
            }),
            Self::Write(_) | Self::Reserve | Self::Malformed(_) => {
                Ok(Reply::error("ERR the command is no read"))
            }
        };
        (answered.unwrap_or_else(Reply::from), value_bytes)
    }

    /// Returns the command if it can join a batch: it is one Get or BatchGet, or it writes.
    fn batched(spec: &Spec, database: Database, arguments: &[Bytes]) -> Option<Self> {
        if let ("GET" | "GETEX", [name]) = (spec.name, arguments) {
            return Some(Self::Read(ReadCommand {
                key: stored_key(database, name)?,
                with_value: true,
                reply: ReadReply::Value,
            }));
        }
        if spec.name == "MGET" {
            return mget::batch_keys(database, arguments).map(Self::Mget);
        }
        if !matches!(spec.kind, Kind::Read | Kind::Write) || mget::handles(spec, arguments) {
            return None;
        }
        let plan = match Plan::new(database, spec, arguments) {
            Ok(plan) => plan,
            Err(reply) => return Some(Self::Ready(reply)),
        };
        if let [
            TxnOp::Get {
                key, with_value, ..
            },
        ] = &plan.ops[..]
            && !plan.reply.needs_expiry_instant()
        {
            return Some(Self::Read(ReadCommand {
                key: key.clone(),
                with_value: *with_value,
                reply: ReadReply::Stored(plan.reply),
            }));
        }
        plan.is_write().then_some(Self::Write(plan))
    }
}

impl ReadCommand {
    pub(crate) fn request(&self) -> v1::GetRequest {
        v1::GetRequest {
            key: self.key.clone(),
            only_if_cached: matches!(self.reply, ReadReply::Stored(_)),
            ..Default::default()
        }
    }
}

/// Runs a [`Command::Other`]. `words` begins with its name.
async fn answer_other(
    session: &mut Session,
    transaction: &mut Transaction,
    words: Vec<Bytes>,
) -> Reply {
    let spec = match table::check(&words) {
        Ok(spec) => spec,
        // A web page can make a browser send commands in the body of an HTTP request.
        Err(_) if is_http(&words[0]) => {
            session.is_closing = true;
            return Reply::error("ERR this port speaks the Redis protocol, not HTTP");
        }
        Err(reply) => {
            // phpredis reads one byte of an error reply to these commands. On an open connection,
            // it would then take each reply for that of the next command.
            session.is_closing |= is_collection_scan(&words[0]);
            return transaction.reject(&words[0], reply);
        }
    };
    match (spec.kind, spec.name) {
        (_, "SELECT") if transaction.is_open() => {
            transaction.enqueue_select(session, spec, words).await
        }
        (Kind::Transaction, name) => {
            let answered = transaction.control(session, name, &words[1..]).await;
            answered.unwrap_or_else(|error| error.into_reply(name.as_bytes()))
        }
        _ => immediate::answer(session, spec, &words[1..]).await,
    }
}

fn is_collection_scan(word: &[u8]) -> bool {
    [b"SSCAN", b"ZSCAN"]
        .iter()
        .any(|name| word.eq_ignore_ascii_case(*name))
}

fn is_http(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"POST") || word.eq_ignore_ascii_case(b"HOST:")
}
