//! Maps command names to their implementations, and tells which commands can be batched.

use bytes::Bytes;
use holdfast_proto::v1;

use super::{
    handshake,
    input::CommandKind,
    keys, multi,
    parser::ProtocolError,
    reply::{CommandError, Reply},
    session::{Session, WriteResult},
    strings,
};
use crate::{cache::Mutation, error::Error};

/// How much of an unknown command its error repeats.
const TOLD_WORDS: usize = 8;
const TOLD_BYTES: usize = 128;

pub(super) enum Command {
    Read(ReadCommand),
    Write(WriteCommand),
    /// A command that runs alone, through [`answer`].
    Other(CommandKind, Vec<Bytes>),
    Invalid(Reply),
    Malformed(ProtocolError),
}

/// A command that is one Get.
pub(super) struct ReadCommand {
    pub(super) key: Bytes,
    only_if_cached: bool,
    pub(super) reply: ReadReply,
}

/// A command that writes without reading first.
pub(super) struct WriteCommand {
    pub(super) mutations: Vec<Mutation>,
    pub(super) reply: WriteReply,
}

pub(super) type ReadReply = fn(v1::Answer) -> Reply;
pub(super) type WriteReply = fn(WriteResult) -> Result<Reply, Error>;

impl Command {
    /// Classifies a command. `words` begins with its name.
    pub(super) fn of(words: Vec<Bytes>, in_multi: bool) -> Self {
        if in_multi {
            return Self::Other(CommandKind::Read, words);
        }
        let (name, arguments) = (words[0].to_ascii_uppercase(), &words[1..]);
        let batched = match strings::batched(&name, arguments) {
            Ok(None) => keys::batched(&name, arguments),
            batched => batched,
        };
        let kind = match (batched, name.as_slice()) {
            (Ok(Some(command)), _) => return command,
            (Err(refused), _) => return Self::Invalid(refused.into_reply(&name)),
            (
                Ok(None),
                b"SET" | b"GETSET" | b"GETEX" | b"GETDEL" | b"INCR" | b"DECR" | b"INCRBY"
                | b"DECRBY" | b"APPEND" | b"PERSIST",
            ) => CommandKind::Write,
            (Ok(None), _) => CommandKind::Read,
        };
        Self::Other(kind, words)
    }

    /// Returns a read that fetches a missing value from its upstream.
    pub(super) fn get(key: &Bytes, reply: ReadReply) -> Self {
        Self::Read(ReadCommand {
            key: key.clone(),
            only_if_cached: false,
            reply,
        })
    }

    /// Returns a read of what is stored.
    pub(super) fn look(key: &Bytes, reply: ReadReply) -> Self {
        Self::Read(ReadCommand {
            key: key.clone(),
            only_if_cached: true,
            reply,
        })
    }

    pub(super) fn write(mutations: impl IntoIterator<Item = Mutation>, reply: WriteReply) -> Self {
        Self::Write(WriteCommand {
            mutations: mutations.into_iter().collect(),
            reply,
        })
    }
}

impl ReadCommand {
    pub(super) fn request(&self) -> v1::GetRequest {
        v1::GetRequest {
            key: self.key.clone(),
            only_if_cached: self.only_if_cached,
            ..Default::default()
        }
    }
}

/// Runs a command that is not batched. `words` begins with its name.
pub(super) async fn answer(session: &mut Session, words: &[Bytes]) -> Reply {
    let name = words[0].to_ascii_uppercase();
    if let Some(reply) = multi::intercept(session, &name) {
        return reply;
    }
    let arguments = &words[1..];
    let answered: Result<Reply, CommandError> =
        match name.as_slice() {
            b"HELLO" | b"AUTH" | b"CLIENT" | b"PING" | b"ECHO" | b"QUIT" | b"SELECT" | b"RESET"
            | b"COMMAND" | b"INFO" | b"READONLY" | b"READWRITE" | b"ROLE" | b"CONFIG"
            | b"CLUSTER" => handshake::answer(session, &name, arguments),
            b"DEL" | b"UNLINK" | b"EXISTS" | b"TOUCH" | b"TYPE" | b"TTL" | b"PTTL"
            | b"EXPIRETIME" | b"PEXPIRETIME" | b"EXPIRE" | b"PEXPIRE" | b"EXPIREAT"
            | b"PEXPIREAT" | b"PERSIST" | b"SCAN" => keys::answer(session, &name, arguments).await,
            b"GET" | b"SET" | b"SETNX" | b"SETEX" | b"PSETEX" | b"GETSET" | b"GETEX"
            | b"GETDEL" | b"MGET" | b"MSET" | b"STRLEN" | b"INCR" | b"DECR" | b"INCRBY"
            | b"DECRBY" | b"APPEND" => strings::answer(session, &name, arguments).await,
            // A browser's, for the page of some site: what follows would be commands of its making.
            b"POST" | b"HOST:" => {
                session.is_closing = true;
                return Reply::error("ERR this port speaks the Redis protocol, not HTTP");
            }
            _ => return unknown(words),
        };
    answered.unwrap_or_else(|refused| refused.into_reply(&name))
}

/// Word for word as Redis: clients look for it.
fn unknown(words: &[Bytes]) -> Reply {
    let shown = |word: &Bytes| {
        let word = &word[..word.len().min(TOLD_BYTES)];
        String::from_utf8_lossy(word).into_owned()
    };
    let arguments: Vec<String> = words[1..]
        .iter()
        .take(TOLD_WORDS)
        .map(|word| format!("'{}' ", shown(word)))
        .collect();
    Reply::error(format!(
        "ERR unknown command '{}', with args beginning with: {}",
        shown(&words[0]),
        arguments.concat()
    ))
}
