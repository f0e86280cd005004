//! Classifies commands for batching, and dispatches those that run alone.

mod connection;
mod exec;
mod immediate;
mod introspection;
mod mget;
mod multi;

use bytes::Bytes;
use holdfast_proto::{database::Database, v1};

pub(super) use self::{mget::finish_mget, multi::Transaction};
use super::{
    input::{CommandKind, ProtocolError},
    plan::{Plan, stored_key},
    reply::Reply,
    session::{ReadReply, Session},
    table::{self, Kind, Spec},
};
use crate::cache::TxnOp;

pub(super) enum Command {
    Read(ReadCommand),
    /// An MGET that is one BatchGet of these keys.
    Mget(Vec<Bytes>),
    Write(Plan),
    /// A command that runs alone, through [`answer`].
    Other(CommandKind, Vec<Bytes>),
    Invalid(Reply),
    Malformed(ProtocolError),
}

/// A command that is one Get.
pub(super) struct ReadCommand {
    pub(super) key: Bytes,
    pub(super) reply: ReadReply,
}

impl Command {
    /// Classifies a command. `words` begins with its name.
    pub(super) fn of(words: Vec<Bytes>, database: Database, in_multi: bool) -> Self {
        let Ok(spec) = table::check(&words) else {
            return Self::Other(CommandKind::Read, words);
        };
        if !in_multi && let Some(command) = Self::batched(spec, database, &words[1..]) {
            return command;
        }
        let needs_quorum = match spec.name {
            "EXEC" => true,
            _ if in_multi => false,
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
    pub(super) fn batch_keys(&self) -> Option<&[Bytes]> {
        match self {
            Self::Read(read) => Some(std::slice::from_ref(&read.key)),
            Self::Mget(keys) => Some(keys),
            _ => None,
        }
    }

    /// Returns whether the command may run after later writes of its pipeline, because it changes
    /// nothing and depends only on keys that it names. If so, adds those to `keys`.
    pub(super) fn can_run_late(&self, database: Database, keys: &mut impl Extend<Bytes>) -> bool {
        match self {
            Self::Read(read) => keys.extend([read.key.clone()]),
            Self::Mget(read) => keys.extend(read.iter().cloned()),
            Self::Invalid(_) => {}
            Self::Other(_, words) => match table::find(&words[0]) {
                // Taking every argument for a key can only end a batch early.
                Some(spec) if spec.kind == Kind::Read => {
                    keys.extend(
                        words[1..]
                            .iter()
                            .filter_map(|name| stored_key(database, name)),
                    );
                }
                spec => return spec.is_some_and(|spec| matches!(spec.name, "PING" | "ECHO")),
            },
            Self::Write(_) | Self::Malformed(_) => return false,
        }
        true
    }

    /// Returns the command if it can join a batch: it is one Get or BatchGet, or it writes.
    fn batched(spec: &Spec, database: Database, arguments: &[Bytes]) -> Option<Self> {
        if let ("GET" | "GETEX", [name]) = (spec.name, arguments) {
            return Some(Self::Read(ReadCommand {
                key: stored_key(database, name)?,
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
            Err(reply) => return Some(Self::Invalid(reply)),
        };
        if let [TxnOp::Get { key, .. }] = &plan.ops[..]
            && !plan.reply.needs_expiry_instant()
        {
            return Some(Self::Read(ReadCommand {
                key: key.clone(),
                reply: ReadReply::Stored(plan.reply),
            }));
        }
        plan.is_write().then_some(Self::Write(plan))
    }
}

impl ReadCommand {
    pub(super) fn request(&self) -> v1::GetRequest {
        v1::GetRequest {
            key: self.key.clone(),
            only_if_cached: matches!(self.reply, ReadReply::Stored(_)),
            ..Default::default()
        }
    }
}

/// Runs or queues a command that is not batched. `words` begins with its name.
pub(super) async fn answer(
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
        (_, name) if transaction.is_open() && is_queued(name) => {
            transaction.enqueue(session, spec, words).await
        }
        (Kind::Transaction, name) => {
            let answered = transaction.control(session, name, &words[1..]).await;
            answered.unwrap_or_else(|error| error.into_reply(name.as_bytes()))
        }
        _ => immediate::answer(session, spec, &words[1..]).await,
    }
}

/// Returns whether MULTI queues the command.
fn is_queued(name: &str) -> bool {
    !matches!(
        name,
        "MULTI" | "EXEC" | "DISCARD" | "WATCH" | "RESET" | "QUIT"
    )
}

fn is_collection_scan(word: &[u8]) -> bool {
    [b"SSCAN", b"ZSCAN"]
        .iter()
        .any(|name| word.eq_ignore_ascii_case(*name))
}

fn is_http(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"POST") || word.eq_ignore_ascii_case(b"HOST:")
}
